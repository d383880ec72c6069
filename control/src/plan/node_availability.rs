//! The leader's view of node liveness: current state, time of the last change and recent outages.
//!
//! Invariant: none of this is replicated. A new leader starts with [`NodeLiveness::Unknown`] for
//! every node.

use skep_model::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How long an outage counts against a node, in milliseconds. After ten minutes without one, a node
/// is stable.
const OUTAGE_WINDOW_MS: u64 = 600_000;

/// Number of outages remembered per node. The longest penalty is reached with fewer.
const OUTAGES_MAX: usize = 8;

/// How long a node is ranked last after its second outage, in milliseconds. Doubles with each
/// further outage. A single reboot does not count as flapping.
const PENALTY_MS_MIN: u64 = 10_000;

/// Longest time that a node is ranked last, in milliseconds.
const PENALTY_MS_MAX: u64 = 300_000;

/// A node's liveness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeLiveness {
    /// The leader lacks information. The node keeps its tasks but gets no new ones.
    #[default]
    Unknown,
    /// The node is reachable and its full report has been processed.
    Up,
    /// The node's tasks are rescheduled.
    Down,
}

/// What the leader knows of one node.
#[derive(Clone, Debug, Default)]
struct NodeRecord {
    liveness: NodeLiveness,
    /// When `liveness` last changed.
    since: Millis,
    /// It has been up since its last outage.
    was_up: bool,
    /// When it went down or its link stalled, oldest first.
    outages: VecDeque<Millis>,
    /// Assignments that were never delivered to the node.
    undelivered: BTreeSet<AssignmentId>,
    /// The assignment generation in the node's last report. The leader itself sends no report.
    generation: Option<u64>,
    storage: Option<Arc<NodeStorage>>,
    /// [`LivenessTracker::version`] at its last change.
    version: u64,
}

impl NodeRecord {
    fn record_outage(&mut self, now: Millis) {
        if std::mem::take(&mut self.was_up) {
            self.outages.push_back(now);
            if self.outages.len() > OUTAGES_MAX {
                self.outages.pop_front();
            }
        }
    }
}

/// The leader's view of all nodes. The engine creates an empty one when this node becomes leader,
/// updates it with [`LivenessTracker::note`] and drops it when leadership is lost.
#[derive(Clone, Debug, Default)]
pub struct LivenessTracker {
    records: BTreeMap<NodeId, NodeRecord>,
    /// The nodes that have reported copies of replicated volumes.
    holders: BTreeSet<NodeId>,
    /// Counts changes.
    version: u64,
}

impl LivenessTracker {
    /// Sets the liveness of `node`. Idempotent.
    ///
    /// The caller must not respond to reports from a `Down` node, because its fenced tasks are
    /// rescheduled when the lease from the last response expires. Mark the node `Up` before
    /// accepting a report.
    pub fn note(&mut self, now: Millis, node: &NodeId, liveness: NodeLiveness) {
        let is_same = self
            .records
            .get(node)
            .is_some_and(|record| record.liveness == liveness);
        if is_same {
            return;
        }
        self.version += 1;
        let record = self.records.entry(node.clone()).or_default();
        record.version = self.version;
        if liveness == NodeLiveness::Down {
            record.record_outage(now);
        }
        record.was_up |= liveness == NodeLiveness::Up;
        record.liveness = liveness;
        record.since = now;
    }

    /// Counts a stall of the node's link as an outage, unless it already made the node `Down`.
    pub(crate) fn record_stall(&mut self, now: Millis, node: &NodeId) {
        if let Some(record) = self.records.get_mut(node) {
            record.record_outage(now);
        }
    }

    /// Sets the assignments that were never delivered to `node`, which other nodes can reach but
    /// the leader cannot. They may be rescheduled. Call after [`LivenessTracker::note`].
    pub fn note_untaken(&mut self, node: &NodeId, undelivered: BTreeSet<AssignmentId>) {
        if let Some(record) = self.records.get_mut(node)
            && record.undelivered != undelivered
        {
            self.version += 1;
            record.version = self.version;
            record.undelivered = undelivered;
        }
    }

    /// Returns true if the assignment was never delivered to its node.
    pub fn is_untaken(&self, task: &Assignment) -> bool {
        let record = task.node.as_ref().and_then(|node| self.records.get(node));
        record.is_some_and(|record| record.undelivered.contains(&task.id))
    }

    /// Records the log index of the assignments that `node` reports having, and returns the
    /// previous one.
    pub fn note_generation(&mut self, node: &NodeId, generation: u64) -> u64 {
        let record = self.records.entry(node.clone()).or_default();
        record.generation.replace(generation).unwrap_or(0)
    }

    /// Returns true if the node's last report predates the assignment's latest change.
    pub fn is_unheard(&self, task: &Assignment) -> bool {
        let record = task.node.as_ref().and_then(|node| self.records.get(node));
        let generation = record.and_then(|record| record.generation);
        generation.is_some_and(|generation| generation < task.meta.version.index)
    }

    /// Records the storage that a node has reported with its description, or that it has not.
    pub(crate) fn note_storage(&mut self, node: &NodeId, storage: Option<Arc<NodeStorage>>) {
        self.version += 1;
        let record = self.records.entry(node.clone()).or_default();
        record.version = self.version;
        if storage
            .iter()
            .flat_map(|it| &it.copies)
            .any(|it| !it.is_empty())
        {
            self.holders.insert(node.clone())
        } else {
            self.holders.remove(node)
        };
        record.storage = storage;
    }

    pub(crate) fn holders(&self) -> impl Iterator<Item = (&NodeId, &replication::CopyReports)> {
        self.holders
            .iter()
            .filter_map(|node| Some((node, self.storage(node)?.copies.as_ref()?)))
    }

    pub(crate) fn storage(&self, node: &NodeId) -> Option<&NodeStorage> {
        self.records.get(node)?.storage.as_deref()
    }

    pub(crate) fn has_disk_error(&self, node: &NodeId) -> bool {
        self.storage(node).is_some_and(|it| it.disk_error.is_some())
    }

    /// Drops a removed node.
    pub fn forget(&mut self, node: &NodeId) {
        self.holders.remove(node);
        self.version += u64::from(self.records.remove(node).is_some());
    }

    /// Drops the nodes for which `is_kept` returns false.
    pub fn retain(&mut self, mut is_kept: impl FnMut(&NodeId) -> bool) {
        self.records.retain(|node, _| is_kept(node));
    }

    /// Returns a counter that increases with each change.
    pub fn mark(&self) -> u64 {
        self.version
    }

    /// Returns the nodes that changed after `version`.
    pub fn changed_since(&self, version: u64) -> impl Iterator<Item = &NodeId> {
        let changed = self
            .records
            .iter()
            .filter(move |(_, record)| record.version > version);
        changed.map(|(node, _)| node)
    }

    pub fn of(&self, node: &NodeId) -> NodeLiveness {
        self.records
            .get(node)
            .map_or(NodeLiveness::Unknown, |record| record.liveness)
    }

    /// Returns when the node came up, if it is up.
    pub fn up_since(&self, node: &NodeId) -> Option<Millis> {
        let up = self
            .records
            .get(node)
            .filter(|it| it.liveness == NodeLiveness::Up);
        up.map(|record| record.since)
    }

    /// Returns when the node went down, if it is down.
    pub fn down_since(&self, node: &NodeId) -> Option<Millis> {
        let down = self
            .records
            .get(node)
            .filter(|it| it.liveness == NodeLiveness::Down);
        down.map(|record| record.since)
    }

    /// Returns the number of the node's outages within `OUTAGE_WINDOW_MS`.
    pub fn falls(&self, node: &NodeId, now: Millis) -> usize {
        let outages = self.records.get(node).map(|record| record.outages.iter());
        let is_recent = |outage: &&Millis| now.since(**outage) < OUTAGE_WINDOW_MS;
        outages.into_iter().flatten().filter(is_recent).count()
    }

    /// Returns until when a node with repeated outages is ranked last for new tasks, or `None` if
    /// it is not.
    pub fn held_until(&self, node: &NodeId, now: Millis) -> Option<Millis> {
        let record = self.records.get(node)?;
        if record.liveness != NodeLiveness::Up {
            return None;
        }
        let outages = self.falls(node, now);
        let doublings = u32::try_from(outages.checked_sub(2)?).unwrap_or(u32::MAX);
        let penalty = PENALTY_MS_MIN.saturating_mul(1 << doublings.min(16));
        let until = record.since.plus(penalty.min(PENALTY_MS_MAX));
        (until > now).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flapping_node_is_ranked_last_for_increasing_periods() {
        let mut tracker = LivenessTracker::default();
        let node = NodeId::from("n");
        assert_eq!(tracker.of(&node), NodeLiveness::Unknown);
        let mut now = Millis(1_000);
        let mut penalties = Vec::new();
        for _ in 0..9 {
            tracker.note(now, &node, NodeLiveness::Up);
            let until = tracker.held_until(&node, now).unwrap_or(now);
            penalties.push(until.since(now));
            now = now.plus(1_000);
            tracker.note(now, &node, NodeLiveness::Down);
            assert_eq!(
                tracker.held_until(&node, now),
                None,
                "a down node has no penalty"
            );
        }
        let expected = [0, 0, 10, 20, 40, 80, 160, 300, 300];
        assert_eq!(penalties, expected.map(|seconds| seconds * 1000));
        now = now.plus(OUTAGE_WINDOW_MS);
        tracker.note(now, &node, NodeLiveness::Up);
        assert_eq!(tracker.held_until(&node, now), None, "old outages expire");
    }
}
