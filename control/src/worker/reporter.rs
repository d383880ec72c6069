//! Sends a node's status reports to the leader. Changes go out immediately, with one report in
//! flight at a time, and are retried until acknowledged.
//!
//! Invariant: unacknowledged content is always resent. A new leader, or one that has lost track,
//! gets a full report. Nothing is sent while nothing changes.

use crate::wire::{Report, ReportAck};
use skep_model::*;
use std::collections::BTreeSet;

/// Initial retry interval in milliseconds: several round trips on a slow link. Doubles with each
/// retry.
const RETRY_MS_MIN: u64 = 500;
/// Maximum retry interval in milliseconds. A returning leader gets a report within this time, even
/// if its return goes undetected.
const RETRY_MS_MAX: u64 = 15_000;

/// The node's current state, from which a report is built.
pub(crate) struct ReportInput<'a> {
    pub(crate) description: &'a NodeDescription,
    pub(crate) role: NodeRole,
    pub(crate) generation: u64,
    pub(crate) info_version: u64,
    /// Lists every assignment that has observed state.
    pub(crate) all_ids: &'a dyn Fn() -> Vec<AssignmentId>,
    pub(crate) observed: &'a dyn Fn(&AssignmentId) -> Option<Observed>,
    pub(crate) load: &'a dyn Fn(&AssignmentId) -> Option<TaskLoad>,
}

/// Tracks the report in flight and the changes not yet sent.
#[derive(Debug, Default)]
pub(crate) struct Reporter {
    leader: Option<NodeId>,
    number: u64,
    pending: Changes,
    in_flight: Option<InFlight>,
    retry_ms: u64,
}

/// The changes that a report covers.
#[derive(Debug, Default)]
struct Changes {
    is_full: bool,
    has_description: bool,
    /// The node's assignment generation, cluster info version or role may have changed.
    has_versions: bool,
    changed: BTreeSet<AssignmentId>,
}

/// The report that waits for its acknowledgement.
#[derive(Debug)]
struct InFlight {
    number: u64,
    changes: Changes,
    sent_at: Millis,
    retry_at: Millis,
}

/// Returns true if report `number` was superseded by report `by`, sent later by the same process.
pub(crate) fn is_superseded(number: u64, by: u64) -> bool {
    let start = number >> u32::BITS;
    start != 0 && start == by >> u32::BITS && number < by
}

impl Reporter {
    /// `nonce` is a random value that distinguishes this process's reports and acknowledgements
    /// from those of an earlier process.
    pub(crate) fn new(nonce: u64) -> Self {
        Self {
            number: nonce << u32::BITS,
            ..Self::default()
        }
    }

    /// Sets the leader to report to. The next report is a full one.
    pub(crate) fn set_leader(&mut self, leader: Option<NodeId>) {
        self.leader = leader;
        self.in_flight = None;
        self.retry_ms = 0;
        self.pending = Changes {
            is_full: true,
            ..Changes::default()
        };
    }

    pub(crate) fn leader(&self) -> Option<&NodeId> {
        self.leader.as_ref()
    }

    pub(crate) fn mark_observed(&mut self, id: &AssignmentId) {
        self.pending.changed.insert(id.clone());
    }
    pub(crate) fn mark_description(&mut self) {
        self.pending.has_description = true;
    }
    pub(crate) fn mark_versions(&mut self) {
        self.pending.has_versions = true;
    }

    /// Resends immediately if the new connection is to the leader. The report in flight may be
    /// lost, and this node may now have a certificate with a different role.
    pub(crate) fn on_connected(&mut self, node: &NodeId) {
        if self.leader.as_ref() == Some(node) {
            self.retry_ms = 0;
            self.requeue();
            self.mark_versions();
        }
    }

    /// Handles an acknowledgement. Returns the report's send time if it is the one in flight.
    pub(crate) fn on_ack(&mut self, ack: ReportAck) -> Option<Millis> {
        if ack.wants_whole {
            self.pending.is_full = true;
        }
        let is_acked = |flight: &&mut InFlight| flight.number == ack.number;
        let sent_at = self.in_flight.as_mut().filter(is_acked)?.sent_at;
        self.in_flight = None;
        self.retry_ms = 0;
        Some(sent_at)
    }

    /// Requeues the report in flight if its retry is due. Returns true if so.
    pub(crate) fn retry_if_due(&mut self, now: Millis) -> bool {
        let is_due = |flight: &InFlight| flight.retry_at <= now;
        let is_due = self.in_flight.as_ref().is_some_and(is_due);
        if is_due {
            self.requeue();
        }
        is_due
    }

    /// Returns true if the retry interval has reached its maximum without a response.
    pub(crate) fn is_at_max_backoff(&self) -> bool {
        self.retry_ms >= RETRY_MS_MAX
    }

    /// Returns the time of the next retry.
    pub(crate) fn next_retry(&self) -> Option<Millis> {
        self.in_flight.as_ref().map(|flight| flight.retry_at)
    }

    /// Returns the next report and its recipient, if there are changes and no report is in flight.
    pub(crate) fn next_report(
        &mut self,
        now: Millis,
        input: &ReportInput<'_>,
    ) -> Option<(NodeId, Report)> {
        let leader = self.leader.clone()?;
        if self.in_flight.is_some() || self.pending.is_empty() {
            return None;
        }
        let mut changes = std::mem::take(&mut self.pending);
        self.number += 1;
        let ids = if changes.is_full {
            (input.all_ids)()
        } else {
            changes.changed.iter().cloned().collect()
        };
        changes.changed = ids.iter().cloned().collect();
        let load = |id: &AssignmentId| Some((id.clone(), (input.load)(id)?));
        let loads = ids.iter().filter_map(load).collect();
        let observed = ids.into_iter().map(|id| {
            let observed = (input.observed)(&id);
            (id, observed)
        });
        let has_description = changes.is_full || changes.has_description;
        let report = Report {
            number: self.number,
            is_whole: changes.is_full,
            description: has_description.then(|| input.description.clone()),
            role: input.role,
            generation: input.generation,
            bulletin: input.info_version,
            seen: observed.collect(),
            now,
            loads,
        };
        self.retry_ms = (self.retry_ms * 2).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
        self.in_flight = Some(InFlight {
            number: self.number,
            changes,
            sent_at: now,
            retry_at: now.plus(self.retry_ms),
        });
        Some((leader, report))
    }

    fn requeue(&mut self) {
        let Some(flight) = self.in_flight.take() else {
            return;
        };
        let unacked = flight.changes;
        self.pending.is_full |= unacked.is_full;
        self.pending.has_description |= unacked.has_description;
        self.pending.has_versions |= unacked.has_versions;
        self.pending.changed.extend(unacked.changed);
    }
}

impl Changes {
    fn is_empty(&self) -> bool {
        !self.is_full && !self.has_description && !self.has_versions && self.changed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_report(reporter: &mut Reporter, now: u64) -> Option<Report> {
        let input = ReportInput {
            description: &NodeDescription::default(),
            role: NodeRole::Worker,
            generation: 3,
            info_version: 2,
            all_ids: &|| vec!["a".into(), "b".into()],
            observed: &|id| (id.as_str() != "b").then(Observed::default),
            load: &|id| (id.as_str() == "a").then(TaskLoad::default),
        };
        let (to, report) = reporter.next_report(Millis(now), &input)?;
        assert_eq!(to.as_str(), "m");
        Some(report)
    }

    fn ack(number: u64, wants_full: bool) -> ReportAck {
        ReportAck {
            term: 1,
            number,
            wants_whole: wants_full,
        }
    }

    #[test]
    fn unacknowledged_reports_are_resent() {
        let mut reporter = Reporter::default();
        assert_eq!(next_report(&mut reporter, 0), None, "there is no leader");
        reporter.set_leader(Some("m".into()));
        let first = next_report(&mut reporter, 0).unwrap();
        assert!(first.is_whole && first.description.is_some());
        assert_eq!((first.seen.len(), first.loads.len()), (2, 1));
        reporter.mark_observed(&"c".into());
        assert_eq!(next_report(&mut reporter, 1), None, "one at a time");
        reporter.on_ack(ack(first.number, false));
        let second = next_report(&mut reporter, 2).unwrap();
        assert_eq!((second.is_whole, second.seen.len()), (false, 1));
        assert!(reporter.retry_if_due(reporter.next_retry().unwrap()));
        reporter.mark_observed(&"b".into());
        let third = next_report(&mut reporter, 600).unwrap();
        assert_eq!(third.seen.len(), 2, "the unacknowledged and the new");
        assert_eq!(
            third.seen[0],
            ("b".into(), None),
            "it has no observed state"
        );
        reporter.on_ack(ack(second.number, false));
        assert!(reporter.next_retry().is_some(), "an older ack is ignored");
        reporter.on_ack(ack(third.number, false));
        assert_eq!(
            (next_report(&mut reporter, 700), reporter.next_retry()),
            (None, None)
        );
        reporter.on_connected(&"m".into());
        let fourth = next_report(&mut reporter, 800);
        assert!(fourth.is_some(), "reports again on a new connection");
    }

    #[test]
    fn a_full_report_is_sent_when_the_leader_requests_one() {
        let mut reporter = Reporter::default();
        reporter.set_leader(Some("m".into()));
        let first = next_report(&mut reporter, 0).unwrap();
        reporter.on_ack(ack(first.number, true));
        assert!(next_report(&mut reporter, 1).unwrap().is_whole);
    }
}
