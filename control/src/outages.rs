//! Decides how long a silent node keeps its tasks.
//!
//! Gossip declares a node down after about 2.3 s, and routing reacts at once.
//! Replacing tasks cannot be undone, so it waits until the silence has lasted
//! longer than a Wi-Fi stall, and longer still on a link that has stalled before.
//!
//! Invariant: the deadline of an outage only moves later, and is bounded.

use crate::gossip::PROBE_MS;
use crate::stalls::{STALL_MS_MAX, Stalls};
use skep_model::{Millis, NodeId};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Silence that a link without recent stalls may have, in ms: a stall of 4 s and
/// the ping that ends it. With a probe period and a task's start it is under 6 s.
const STEADY_SILENCE_MS: u64 = 4_500;
/// A link with recent stalls may be silent for this multiple of the longest one,
/// within [`STALLING_SILENCE_MS`].
const STALL_FACTOR: u64 = 3;
const STALLING_SILENCE_MS: RangeInclusive<u64> = 10_000..=30_000;
/// Time for other nodes to report when they last received a datagram from the silent node, in ms.
const PEER_REPORT_MS: u64 = 500;
/// Extra time for a node that sends datagrams again to rejoin gossip, in ms.
const REJOIN_MS: u64 = 2_000;
/// A gap in all incoming datagrams after which this node's own link is taken to
/// have stalled, in ms. A connected node gets one in every probe period.
const LOCAL_STALL_MS: u64 = 2_000;
/// A shorter gap, which may have hidden the return of another node, in ms.
const LOCAL_GAP_MS: u64 = 1_000;
/// Maximum number of nodes with a history. Needed because gossip can name nodes that do not exist.
const NODES_MAX: usize = 16_384;

/// A node that gossip has declared down.
#[derive(Debug)]
struct Outage {
    down_at: Millis,
    /// The latest time at which the first failed probe can have been sent.
    started_at: Millis,
    /// Identifies the node's process.
    incarnation: u32,
    /// When this node's own link last recovered during the outage.
    recovered_at: Option<Millis>,
}

/// How a node's last outage ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutageEnd {
    pub(crate) silence_ms: u64,
    pub(crate) has_restarted: bool,
    /// The link stalled, and this node's own link did not.
    pub(crate) is_remote_stall: bool,
}

/// The current outages, and what earlier ones showed about each link.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    current: BTreeMap<NodeId, Outage>,
    stalls: BTreeMap<NodeId, Stalls>,
    /// The stalls of all links combined.
    combined_stalls: Stalls,
    received_at: Option<Millis>,
    /// When the last gap of at least [`LOCAL_GAP_MS`] ended.
    gap_ended_at: Option<Millis>,
    recovered_at: Option<Millis>,
}

impl Outages {
    /// Notes a datagram from any node. Returns true if it ends a stall of this
    /// node's own link, which restarts the deadlines (Lifeguard's local health).
    pub(crate) fn on_datagram(&mut self, now: Millis) -> bool {
        let Some(previous) = self.received_at.replace(now) else {
            return false;
        };
        if now.since(previous) >= LOCAL_GAP_MS {
            self.gap_ended_at = Some(now);
        }
        if !(LOCAL_STALL_MS..=STALL_MS_MAX).contains(&now.since(previous)) {
            return false;
        }
        self.recovered_at = Some(now);
        for outage in self.current.values_mut() {
            if outage.down_at >= previous && outage.recovered_at.is_none() {
                outage.recovered_at = Some(now);
            }
        }
        true
    }

    /// Begins an outage that gossip took at least `detection_ms` to notice.
    pub(crate) fn begin(
        &mut self,
        now: Millis,
        node: &NodeId,
        incarnation: u32,
        detection_ms: u64,
    ) {
        if self.current.len() >= NODES_MAX {
            self.current.pop_first();
        }
        let started_at = Millis(now.0.saturating_sub(detection_ms));
        let outage = Outage {
            down_at: now,
            started_at,
            incarnation,
            recovered_at: self.recovered_at.filter(|at| *at > started_at),
        };
        self.current.insert(node.clone(), outage);
    }

    /// Ends the outage of a node that is up again.
    pub(crate) fn end(
        &mut self,
        now: Millis,
        node: &NodeId,
        incarnation: u32,
    ) -> Option<OutageEnd> {
        let outage = self.current.remove(node)?;
        let silence_ms = now.since(outage.started_at);
        let has_restarted = incarnation != outage.incarnation;
        let is_stall = !has_restarted && self.combined_stalls.record(now, silence_ms);
        if is_stall {
            if self.stalls.len() >= NODES_MAX {
                self.stalls.pop_first();
            }
            let stalls = self.stalls.entry(node.clone()).or_default();
            stalls.record(now, silence_ms);
        }
        Some(OutageEnd {
            silence_ms,
            has_restarted,
            is_remote_stall: is_stall && outage.recovered_at.is_none(),
        })
    }

    pub(crate) fn remove(&mut self, node: &NodeId) {
        self.current.remove(node);
        self.stalls.remove(node);
    }

    /// Returns a lower bound on how long a node has been silent, in ms.
    pub(crate) fn silence_ms(&self, now: Millis, node: &NodeId) -> Option<u64> {
        Some(now.since(self.current.get(node)?.started_at))
    }

    /// Returns whether any link has stalled recently.
    pub(crate) fn has_stalls(&self, now: Millis) -> bool {
        self.combined_stalls.longest_ms(now).is_some()
    }

    /// Returns true if a stall of this node's own link, which began during the outage of `node`,
    /// may be hiding that node's return.
    pub(crate) fn may_hide_return(&self, now: Millis, node: &NodeId) -> bool {
        let Some(outage) = self.current.get(node) else {
            return false;
        };
        let Some(received_at) = self.received_at else {
            return false;
        };
        let is_in_gap = (PEER_REPORT_MS..STEADY_SILENCE_MS).contains(&now.since(received_at));
        let is_after_gap = self
            .gap_ended_at
            .is_some_and(|at| now.since(at) < REJOIN_MS);
        received_at > outage.started_at
            && now.since(outage.started_at) <= STALL_MS_MAX
            && (is_in_gap || is_after_gap)
    }

    /// Returns the nodes that keep their tasks for now, and until when.
    /// `last_seen` gives the time of a node's last datagram to any member.
    pub(crate) fn deadlines(
        &self,
        now: Millis,
        last_seen: impl Fn(&NodeId) -> Option<Millis>,
    ) -> Vec<(NodeId, Millis)> {
        let is_recent = |it: &&Outage| now.since(it.down_at) <= STALL_MS_MAX;
        let is_single = self.current.values().filter(is_recent).count() == 1;
        let all = self.current.iter().map(|(node, outage)| {
            let stalls = self.stalls.get(node);
            let longest = stalls.and_then(|stalls| stalls.longest_ms(outage.down_at));
            // The other nodes' reports are missing if one of them is silent too, or if this node's
            // own link has brought nothing since the first failed probe.
            let is_link_up = self.received_at > Some(outage.started_at);
            let has_reports = is_single && is_link_up;
            (node, outage.deadline(longest, last_seen(node), has_reports))
        });
        let future = all.filter(|(_, until)| *until > now);
        future.map(|(node, until)| (node.clone(), until)).collect()
    }
}

impl Outage {
    /// Returns when the node loses its tasks. `has_reports` means that every other node can
    /// report on it to this one.
    fn deadline(
        &self,
        stall_ms: Option<u64>,
        last_seen_at: Option<Millis>,
        has_reports: bool,
    ) -> Millis {
        let (min, max) = STALLING_SILENCE_MS.into_inner();
        let allowed = stall_ms.map_or(STEADY_SILENCE_MS, |longest| {
            (STALL_FACTOR * longest).clamp(min, max)
        });
        let started_at = match (self.recovered_at, last_seen_at) {
            (Some(recovered_at), _) => recovered_at,
            // The first failed probe can come seconds late, as targets are random.
            // The node's own probes are regular, so the last one dates the silence.
            (None, Some(last_seen_at)) if has_reports => {
                self.started_at.min(last_seen_at.plus(PROBE_MS))
            }
            (None, _) => self.started_at,
        };
        // A probe can fail on one path alone, so the silence begins no earlier than the node's last
        // datagram to any member. The limit keeps the deadline bounded.
        let heard_at = last_seen_at.unwrap_or_default().min(self.down_at);
        let deadline = started_at
            .max(heard_at)
            .plus(allowed)
            .max(self.down_at.plus(PEER_REPORT_MS));
        if last_seen_at.is_some_and(|last_seen_at| last_seen_at > self.down_at) {
            deadline.plus(REJOIN_MS)
        } else {
            deadline
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DETECTION_MS: u64 = 2_250;

    fn deadline(outages: &Outages, now: u64, node: &str, last_seen_at: u64) -> Option<u64> {
        let all = outages.deadlines(Millis(now), |_| Some(Millis(last_seen_at)));
        let found = all.into_iter().find(|(id, _)| id.as_str() == node);
        found.map(|(_, until)| until.0)
    }

    #[test]
    fn a_late_detection_does_not_delay_the_deadline() {
        let mut outages = Outages::default();
        outages.on_datagram(Millis(13_500));
        outages.begin(Millis(14_000), &"a".into(), 1, DETECTION_MS);
        assert_eq!(deadline(&outages, 14_000, "a", 10_000), Some(15_250));
        // The second silent node may have received the first one's last datagram.
        outages.begin(Millis(14_100), &"b".into(), 1, DETECTION_MS);
        assert_eq!(deadline(&outages, 14_100, "a", 10_000), Some(16_250));
    }

    #[test]
    fn a_node_that_hears_nobody_counts_from_its_first_failed_probe() {
        let mut outages = Outages::default();
        outages.on_datagram(Millis(11_000));
        outages.begin(Millis(14_000), &"a".into(), 1, DETECTION_MS);
        assert_eq!(deadline(&outages, 14_000, "a", 10_000), Some(16_250));
    }

    #[test]
    fn the_silence_begins_no_earlier_than_the_last_datagram() {
        for silent_nodes in [&["a"][..], &["a", "b"]] {
            let mut outages = Outages::default();
            for node in silent_nodes {
                outages.begin(Millis(12_250), &NodeId::from(*node), 1, DETECTION_MS);
            }
            for heard_at in [10_000, 11_500, 12_250] {
                let expected = heard_at + STEADY_SILENCE_MS;
                assert_eq!(deadline(&outages, 13_000, "a", heard_at), Some(expected));
            }
        }
    }

    #[test]
    fn a_stall_extends_the_next_deadline_and_a_restart_does_not() {
        for (incarnation, expected) in [(1, 112_000), (2, 104_500)] {
            let mut outages = Outages::default();
            let node = NodeId::from("a");
            outages.begin(Millis(12_250), &node, 1, DETECTION_MS);
            let ended = outages.end(Millis(14_000), &node, incarnation).unwrap();
            assert_eq!(
                (ended.silence_ms, ended.is_remote_stall),
                (4_000, incarnation == 1)
            );
            outages.begin(Millis(102_250), &node, incarnation, DETECTION_MS);
            assert_eq!(deadline(&outages, 102_250, "a", 100_000), Some(expected));
        }
    }

    #[test]
    fn a_local_link_stall_is_not_counted_against_other_nodes() {
        let mut outages = Outages::default();
        let node = NodeId::from("a");
        assert!(!outages.on_datagram(Millis(10_000)));
        outages.begin(Millis(12_250), &node, 1, DETECTION_MS);
        assert!(outages.on_datagram(Millis(14_000)));
        assert_eq!(deadline(&outages, 14_000, "a", 10_000), Some(18_500));
        assert!(
            !outages
                .end(Millis(14_100), &node, 1)
                .unwrap()
                .is_remote_stall
        );
    }

    #[test]
    fn a_node_that_sends_datagrams_but_never_rejoins_still_times_out() {
        let mut outages = Outages::default();
        outages.begin(Millis(12_250), &"a".into(), 1, DETECTION_MS);
        assert_eq!(deadline(&outages, 16_000, "a", 16_000), Some(18_750));
        assert_eq!(deadline(&outages, 19_000, "a", 19_000), None);
    }
}
