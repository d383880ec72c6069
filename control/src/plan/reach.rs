//! The leader's view of node liveness: current state, time of the last change and recent outages.
//!
//! Invariant: none of this is replicated. A new leader starts with [`Reach::Unknown`] for every
//! node.

use crate::model::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How long an outage counts against a node, in milliseconds. After ten minutes without one, a node
/// is stable.
const FALLS_MS: u64 = 600_000;

/// Number of outages remembered per node. The longest hold is reached with fewer.
const FALLS_MAX: usize = 8;

/// How long a node is ranked last after its second outage, in milliseconds. Doubles with each
/// further outage. A single reboot does not count as flapping.
const HOLD_MS_MIN: u64 = 10_000;

/// Longest hold, in milliseconds.
const HOLD_MS_MAX: u64 = 300_000;

/// A node's liveness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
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
struct Track {
    reach: Reach,
    /// When `reach` last changed.
    since: Millis,
    /// It has been up since its last outage.
    was_up: bool,
    /// When it went down or its link stalled, oldest first.
    falls: VecDeque<Millis>,
    /// Assignments that were never delivered to the node.
    untaken: BTreeSet<AssignmentId>,
    /// The assignment generation in the node's last report. The leader itself sends no report.
    generation: Option<u64>,
    /// [`Reaches::mark`] at its last change.
    mark: u64,
}

impl Track {
    fn fall(&mut self, now: Millis) {
        if std::mem::take(&mut self.was_up) {
            self.falls.push_back(now);
            if self.falls.len() > FALLS_MAX {
                self.falls.pop_front();
            }
        }
    }
}

/// The leader's view of all nodes. The engine creates an empty one when this node becomes leader,
/// updates it with [`Reaches::note`] and drops it when leadership is lost.
#[derive(Clone, Debug, Default)]
pub struct Reaches {
    tracks: BTreeMap<NodeId, Track>,
    /// Counts changes.
    mark: u64,
}

impl Reaches {
    /// Sets the liveness of `node`. Idempotent.
    ///
    /// The caller must not respond to reports from a `Down` node, because its fenced tasks are
    /// rescheduled when the lease from the last response expires. Mark the node `Up` before
    /// accepting a report.
    pub fn note(&mut self, now: Millis, node: &NodeId, reach: Reach) {
        let is_same = self
            .tracks
            .get(node)
            .is_some_and(|track| track.reach == reach);
        if is_same {
            return;
        }
        self.mark += 1;
        let track = self.tracks.entry(node.clone()).or_default();
        track.mark = self.mark;
        if reach == Reach::Down {
            track.fall(now);
        }
        track.was_up |= reach == Reach::Up;
        track.reach = reach;
        track.since = now;
    }

    /// Counts a stall of the node's link as an outage, unless it already made the node `Down`.
    pub(crate) fn note_stall(&mut self, now: Millis, node: &NodeId) {
        if let Some(track) = self.tracks.get_mut(node) {
            track.fall(now);
        }
    }

    /// Sets the assignments that were never delivered to `node`, which other nodes can reach but
    /// the leader cannot. They may be rescheduled. Call after [`Reaches::note`].
    pub fn note_untaken(&mut self, node: &NodeId, untaken: BTreeSet<AssignmentId>) {
        if let Some(track) = self.tracks.get_mut(node)
            && track.untaken != untaken
        {
            self.mark += 1;
            track.mark = self.mark;
            track.untaken = untaken;
        }
    }

    /// Returns true if the assignment was never delivered to its node.
    pub fn is_untaken(&self, of: &Assignment) -> bool {
        let track = of.node.as_ref().and_then(|node| self.tracks.get(node));
        track.is_some_and(|track| track.untaken.contains(&of.id))
    }

    /// Records the log index of the assignments that `node` reports having, and returns the
    /// previous one.
    pub fn note_generation(&mut self, node: &NodeId, generation: u64) -> u64 {
        let track = self.tracks.entry(node.clone()).or_default();
        track.generation.replace(generation).unwrap_or(0)
    }

    /// Returns true if the node's last report predates the assignment's latest change.
    pub fn is_unheard(&self, of: &Assignment) -> bool {
        let track = of.node.as_ref().and_then(|node| self.tracks.get(node));
        let generation = track.and_then(|track| track.generation);
        generation.is_some_and(|generation| generation < of.meta.version.index)
    }

    /// Drops a removed node.
    pub fn forget(&mut self, node: &NodeId) {
        self.tracks.remove(node);
    }

    /// Drops the nodes for which `is_kept` returns false.
    pub fn retain(&mut self, mut is_kept: impl FnMut(&NodeId) -> bool) {
        self.tracks.retain(|node, _| is_kept(node));
    }

    /// Returns a counter that increases with each change.
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// Returns the nodes that changed after `mark`.
    pub fn changed_since(&self, mark: u64) -> impl Iterator<Item = &NodeId> {
        let changed = self.tracks.iter().filter(move |(_, of)| of.mark > mark);
        changed.map(|(node, _)| node)
    }

    pub fn of(&self, node: &NodeId) -> Reach {
        self.tracks.get(node).map_or(Reach::Unknown, |of| of.reach)
    }

    /// Returns when the node came up, if it is up.
    pub fn up_since(&self, node: &NodeId) -> Option<Millis> {
        let up = self.tracks.get(node).filter(|of| of.reach == Reach::Up);
        up.map(|track| track.since)
    }

    /// Returns when the node went down, if it is down.
    pub fn down_since(&self, node: &NodeId) -> Option<Millis> {
        let down = self.tracks.get(node).filter(|of| of.reach == Reach::Down);
        down.map(|track| track.since)
    }

    /// Returns the number of the node's outages within `FALLS_MS`.
    pub fn falls(&self, node: &NodeId, now: Millis) -> usize {
        let falls = self.tracks.get(node).map(|track| track.falls.iter());
        let lately = |fall: &&Millis| now.since(**fall) < FALLS_MS;
        falls.into_iter().flatten().filter(lately).count()
    }

    /// Returns until when a node with repeated outages is ranked last for new tasks, or `None` if
    /// it is not.
    pub fn held_until(&self, node: &NodeId, now: Millis) -> Option<Millis> {
        let track = self.tracks.get(node)?;
        if track.reach != Reach::Up {
            return None;
        }
        let falls = self.falls(node, now);
        let doublings = u32::try_from(falls.checked_sub(2)?).unwrap_or(u32::MAX);
        let hold = HOLD_MS_MIN.saturating_mul(1 << doublings.min(16));
        let until = track.since.plus(hold.min(HOLD_MS_MAX));
        (until > now).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flapping_node_is_ranked_last_for_increasing_periods() {
        let (mut reaches, node) = (Reaches::default(), NodeId::from("n"));
        assert_eq!(reaches.of(&node), Reach::Unknown);
        let mut now = Millis(1_000);
        let mut holds = Vec::new();
        for _ in 0..9 {
            reaches.note(now, &node, Reach::Up);
            let until = reaches.held_until(&node, now).unwrap_or(now);
            holds.push(until.since(now));
            now = now.plus(1_000);
            reaches.note(now, &node, Reach::Down);
            assert_eq!(reaches.held_until(&node, now), None, "nothing to hold");
        }
        let wanted = [0, 0, 10, 20, 40, 80, 160, 300, 300];
        assert_eq!(holds, wanted.map(|seconds| seconds * 1000));
        now = now.plus(FALLS_MS);
        reaches.note(now, &node, Reach::Up);
        assert_eq!(reaches.held_until(&node, now), None, "it was long ago");
    }
}
