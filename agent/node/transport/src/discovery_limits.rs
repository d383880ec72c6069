//! When a node may send mDNS queries and responses.
//!
//! Every member answers a query, and every member receives each answer. So among many members, one
//! dead node would keep the LAN busy, and dials that time out in an overload would add to it.
//!
//! Invariant: a manager always answers, since a node that has just booted knows no one else.

use skep_model::NodeId;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Minimum interval between this node's queries.
const QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between this node's responses.
const RESPONSE_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a worker in a crowd.
const CROWD_RESPONSE_INTERVAL: Duration = Duration::from_secs(120);
/// This many members that have answered are a crowd, for [`CROWD_TIME`].
const CROWD_MEMBERS: usize = 16;
const CROWD_TIME: Duration = Duration::from_secs(600);
/// Responses to clients' own ports in one [`RESPONSE_INTERVAL`].
const DIRECT_RESPONSES_MAX: u32 = 32;

#[derive(Default)]
pub(crate) struct SendLimits {
    queried_at: Option<Instant>,
    /// One for each name, so that queries for one cannot suppress the responses for the other.
    responded_at: [Option<Instant>; 3],
    /// When the current interval of direct responses began, and how many it has had.
    direct: (Option<Instant>, u32),
    responders: BTreeSet<NodeId>,
    crowd_until: Option<Instant>,
}

impl SendLimits {
    pub(crate) fn note_response(&mut self, now: Instant, from: NodeId) {
        self.responders.insert(from);
        if self.responders.len() >= CROWD_MEMBERS {
            self.responders.clear();
            self.crowd_until = Some(now + CROWD_TIME);
        }
    }

    /// Lifts the limits, because nothing has been sent from a new address.
    pub(crate) fn note_address_change(&mut self) {
        self.queried_at = None;
        self.responded_at = [None; 3];
    }

    pub(crate) fn may_query(&mut self, now: Instant) -> bool {
        is_due(&mut self.queried_at, now, QUERY_INTERVAL)
    }

    pub(crate) fn may_respond_directly(&mut self, now: Instant) -> bool {
        let (since, count) = &mut self.direct;
        *count = if is_due(since, now, RESPONSE_INTERVAL) {
            0
        } else {
            *count + 1
        };
        *count < DIRECT_RESPONSES_MAX
    }

    /// Notes a query for the cluster (`name` 0) or for managers (1, 2). In a crowd, the first kind
    /// counts as this node's own (RFC 6762, 7.3).
    pub(crate) fn may_respond(&mut self, now: Instant, name: usize, is_manager: bool) -> bool {
        let is_crowd = self.crowd_until.is_some_and(|until| now < until);
        if is_crowd && name == 0 {
            self.queried_at = Some(now);
        }
        let interval = if is_crowd && !is_manager {
            CROWD_RESPONSE_INTERVAL
        } else {
            RESPONSE_INTERVAL
        };
        is_due(&mut self.responded_at[name], now, interval)
    }
}

/// Returns true and updates `last` if `interval` has elapsed since then.
fn is_due(last: &mut Option<Instant>, now: Instant, interval: Duration) -> bool {
    let is_due = last.is_none_or(|last| now - last >= interval);
    if is_due {
        *last = Some(now);
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_members_that_miss_one_send_about_a_packet_a_second() {
        let mut nodes: Vec<_> = (0..100).map(|_| SendLimits::default()).collect();
        let start = Instant::now();
        let mut sent = [0; 100];
        for tick in 0..6_000 {
            let now = start + Duration::from_millis(tick * 100);
            let asker = 1 + tick as usize % 99;
            if !nodes[asker].may_query(now) {
                continue;
            }
            sent[asker] += 1;
            for n in (0..100).filter(|n| *n != asker) {
                if nodes[n].may_respond(now, 0, n == 0) {
                    sent[n] += 1;
                    nodes
                        .iter_mut()
                        .for_each(|it| it.note_response(now, n.to_string().into()));
                }
            }
        }
        assert!(sent[0] >= 50, "the manager answers each query: {sent:?}");
        assert!(sent.iter().sum::<u32>() < 700, "{sent:?}");
    }
}
