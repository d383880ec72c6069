//! Tracks which assignment set and bulletin the leader has sent to each node, and which the node
//! has acknowledged. Updates are sent immediately and retried with exponential backoff. The caller
//! builds the messages.
//!
//! Invariant: a node is sent only what changed for it, and nothing more once it has acknowledged
//! that. Unaffected nodes cost nothing.

use crate::model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Initial retry interval in milliseconds. Doubles with each retry.
const PAUSE_MS_MIN: u64 = 500;
/// Maximum retry interval in milliseconds. A node that is down for days costs one attempt per
/// interval.
const PAUSE_MS_MAX: u64 = 30_000;
/// A node counts as silent after this many milliseconds without a response, which covers six
/// attempts.
const SILENT_MS: u64 = 30_000;
/// The same timeout for a node without a connection, in milliseconds. A reachable node connects
/// within two dials. A restarting node is back sooner, or else all nodes detect it as down.
const UNREACHED_MS: u64 = 6_000;
/// Connections per second that a leader on a small machine can open. When thousands of idle
/// connections must be reopened, many nodes respond late only because of this limit.
const DIALS_PER_S: u64 = 200;

/// Conservative estimate of the bulletins that a leader can encode, encrypt and send per
/// millisecond. After a broadcast it pauses for the estimated duration, so that a hundred
/// consecutive changes become a few bulletins per node. A node with new assignments is updated
/// immediately.
const BULLETINS_PER_MS: u64 = 20;

/// The updates to send to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lack {
    pub(crate) node: NodeId,
    pub(crate) assignment: bool,
    pub(crate) bulletin: bool,
}

/// The desired and acknowledged log index of one kind of update.
#[derive(Clone, Copy, Debug, Default)]
struct Level {
    wanted: u64,
    had: u64,
    /// The update has been sent since its last change.
    is_said: bool,
}

impl Level {
    fn is_lacking(self) -> bool {
        self.had < self.wanted
    }
    fn want(&mut self, index: u64) {
        if index > self.wanted {
            self.wanted = index;
            self.is_said = false;
        }
    }
}

#[derive(Debug, Default)]
struct Line {
    assignment: Level,
    bulletin: Level,
    again_at: Option<Millis>,
    pause_ms: u64,
    /// When the oldest unanswered update was sent.
    asked_at: Option<Millis>,
    /// When the node becomes silent if it has no connection.
    missed_at: Option<Millis>,
    is_silent: bool,
}

impl Line {
    fn is_lacking(&self) -> bool {
        self.assignment.is_lacking() || self.bulletin.is_lacking()
    }
    fn say_all(&mut self) {
        self.assignment.is_said = false;
        self.bulletin.is_said = false;
    }
}

/// The delivery state of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Told {
    lines: BTreeMap<NodeId, Line>,
    /// Nodes that may have unsent updates.
    fresh: BTreeSet<NodeId>,
    /// Nodes that lack only a bulletin, which can wait until `rests_until`.
    patient: BTreeSet<NodeId>,
    rests_until: Millis,
    /// Index of every node's `again_at`.
    timers: BTreeSet<(Millis, NodeId)>,
}

impl Told {
    /// Adds a node that needs both its assignments and a bulletin.
    pub(crate) fn add(&mut self, node: &NodeId, index: u64) {
        self.want_assignment(node, index);
        self.want_bulletin(node, index);
    }

    pub(crate) fn remove(&mut self, node: &NodeId) {
        self.fresh.remove(node);
        self.patient.remove(node);
        let again_at = self.lines.remove(node).and_then(|line| line.again_at);
        if let Some(at) = again_at {
            self.timers.remove(&(at, node.clone()));
        }
    }

    /// Records that the node's assignments changed at `index`.
    pub(crate) fn want_assignment(&mut self, node: &NodeId, index: u64) {
        let line = self.lines.entry(node.clone()).or_default();
        line.assignment.want(index);
        self.fresh.insert(node.clone());
    }

    /// Records that the node's bulletin changed at `index`.
    pub(crate) fn want_bulletin(&mut self, node: &NodeId, index: u64) {
        let line = self.lines.entry(node.clone()).or_default();
        line.bulletin.want(index);
        self.fresh.insert(node.clone());
    }

    /// Records that every node's assignments or bulletin changed at `index`.
    pub(crate) fn want_all(&mut self, index: u64, is_assignment: bool) {
        for line in self.lines.values_mut() {
            match is_assignment {
                true => line.assignment.want(index),
                false => line.bulletin.want(index),
            }
        }
        self.fresh.extend(self.lines.keys().cloned());
    }

    /// Records the versions that a node reports having. Lower versions than before are accepted
    /// too, because the node may have lost state.
    pub(crate) fn has(&mut self, node: &NodeId, generation: u64, bulletin: u64) {
        let Some(line) = self.lines.get_mut(node) else {
            return;
        };
        if generation < line.assignment.had {
            line.assignment.is_said = false;
        }
        if bulletin < line.bulletin.had {
            line.bulletin.is_said = false;
        }
        line.assignment.had = generation;
        line.bulletin.had = bulletin;
        line.pause_ms = 0;
        (line.asked_at, line.missed_at, line.is_silent) = (None, None, false);
        if line.is_lacking() {
            self.fresh.insert(node.clone());
        } else if let Some(at) = line.again_at.take() {
            self.timers.remove(&(at, node.clone()));
        }
    }

    /// Schedules a resend after a new connection to `node`, because messages in flight may be lost.
    pub(crate) fn linked(&mut self, node: &NodeId) {
        if let Some(line) = self.lines.get_mut(node) {
            line.say_all();
            line.pause_ms = 0;
            self.fresh.insert(node.clone());
        }
    }

    /// Schedules the retries that are due, and returns the nodes that have just become silent.
    /// `is_linked` returns true for connected nodes.
    pub(crate) fn wake(&mut self, now: Millis, is_linked: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let mut silent = Vec::new();
        while let Some((_, node)) = self.next_timer(now) {
            if let Some(line) = self.lines.get_mut(&node) {
                line.again_at = None;
                line.say_all();
                let silent_at = match is_linked(&node) {
                    true => line.asked_at.map(|at| at.plus(SILENT_MS)),
                    false => line.missed_at,
                };
                if silent_at.is_some_and(|at| at <= now)
                    && !std::mem::replace(&mut line.is_silent, true)
                {
                    silent.push(node.clone());
                }
                self.fresh.insert(node);
            }
        }
        silent
    }

    /// Removes and returns the next expired timer.
    fn next_timer(&mut self, now: Millis) -> Option<(Millis, NodeId)> {
        let is_due = self.timers.first().is_some_and(|(at, _)| *at <= now);
        is_due.then(|| self.timers.pop_first())?
    }

    /// Returns the time of the next retry or deferred bulletin.
    pub(crate) fn due(&self) -> Option<Millis> {
        let rest = Some(self.rests_until).filter(|_| !self.patient.is_empty());
        let again = self.timers.first().map(|(at, _)| *at);
        rest.into_iter().chain(again).min()
    }

    /// Returns the updates to send now, and marks them as sent.
    pub(crate) fn take(&mut self, now: Millis) -> Vec<Lack> {
        let mut lacks = Vec::new();
        let is_resting = now < self.rests_until;
        if !is_resting {
            self.fresh.append(&mut self.patient);
        }
        let mut bulletins = 0;
        let fresh = std::mem::take(&mut self.fresh);
        let missed_at = now.plus(patience_ms(fresh.len()));
        for node in fresh {
            let Some(line) = self.lines.get_mut(&node) else {
                continue;
            };
            let due = |level: Level| level.is_lacking() && !level.is_said;
            let (assignment, bulletin) = (due(line.assignment), due(line.bulletin));
            if !assignment && !bulletin {
                continue;
            }
            if is_resting && !assignment {
                self.patient.insert(node);
                continue;
            }
            bulletins += u64::from(bulletin);
            line.assignment.is_said |= assignment;
            line.bulletin.is_said |= bulletin;
            line.asked_at.get_or_insert(now);
            let missed_at = *line.missed_at.get_or_insert(missed_at);
            line.pause_ms = (line.pause_ms * 2).clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
            let mut again_at = now.plus(line.pause_ms);
            if now < missed_at {
                // Many consecutive changes lengthen the backoff, so wake up in time for the
                // deadline.
                again_at = again_at.min(missed_at);
            }
            if let Some(before) = line.again_at.replace(again_at) {
                self.timers.remove(&(before, node.clone()));
            }
            self.timers.insert((again_at, node.clone()));
            lacks.push(Lack {
                node,
                assignment,
                bulletin,
            });
        }
        let rests_until = now.plus(bulletins / BULLETINS_PER_MS);
        self.rests_until = self.rests_until.max(rests_until);
        lacks
    }
}

/// Returns the connection timeout in ms when `nodes` nodes are contacted at once.
fn patience_ms(nodes: usize) -> u64 {
    let dials_ms = nodes as u64 / DIALS_PER_S * 1_000;
    (UNREACHED_MS + dials_ms).min(SILENT_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lack(node: &str, assignment: bool, bulletin: bool) -> Lack {
        Lack {
            node: node.into(),
            assignment,
            bulletin,
        }
    }

    #[test]
    fn updates_are_resent_until_acknowledged() {
        let mut told = Told::default();
        told.add(&"a".into(), 5);
        told.add(&"b".into(), 5);
        let now = Millis(1000);
        let both = [lack("a", true, true), lack("b", true, true)];
        assert_eq!(told.take(now), both);
        assert_eq!(told.take(now), []);
        told.has(&"a".into(), 5, 5);
        told.want_assignment(&"a".into(), 7);
        assert_eq!(told.take(now), [lack("a", true, false)], "only what is new");
        told.has(&"a".into(), 8, 5);
        let due = told.due().unwrap();
        told.wake(due, |_| true);
        assert_eq!(told.take(due), [lack("b", true, true)], "again");
        told.linked(&"b".into());
        assert_eq!(told.take(due), [lack("b", true, true)], "at once");
        told.has(&"b".into(), 7, 5);
        assert_eq!(told.due(), None);
        told.has(&"b".into(), 0, 5);
        assert_eq!(told.take(due), [lack("b", true, false)], "it has forgotten");
    }

    #[test]
    fn an_unresponsive_node_is_silent_until_it_responds() {
        let (mut told, node) = (Told::default(), NodeId::from("a"));
        told.add(&node, 5);
        let mut now = Millis(1000);
        for index in [6, 7] {
            let (begun, mut silent) = (now, Vec::new());
            while silent.is_empty() {
                told.take(now);
                now = told.due().unwrap();
                silent = told.wake(now, |_| true);
            }
            assert_eq!(silent, std::slice::from_ref(&node));
            assert!((SILENT_MS..2 * SILENT_MS).contains(&now.since(begun)));
            told.take(now);
            now = told.due().unwrap();
            assert!(told.wake(now, |_| true).is_empty(), "it is said once");
            told.has(&node, 5, 5);
            told.want_assignment(&node, index);
        }
    }

    #[test]
    fn an_unconnected_node_becomes_silent_sooner() {
        let (mut told, node) = (Told::default(), NodeId::from("a"));
        told.add(&node, 5);
        let begun = Millis(1000);
        for index in 6..20 {
            told.take(begun);
            told.want_assignment(&node, index);
        }
        let (mut now, mut silent) = (begun, Vec::new());
        while silent.is_empty() {
            told.take(now);
            now = told.due().unwrap();
            silent = told.wake(now, |_| false);
        }
        assert_eq!((silent, now.since(begun)), (vec![node], UNREACHED_MS));
    }

    #[test]
    fn the_connection_timeout_grows_with_the_number_of_nodes() {
        let (mut told, begun) = (Told::default(), Millis(1000));
        for number in 0..2_000 {
            told.add(&NodeId(format!("n{number}")), 5);
        }
        let (mut now, mut silent) = (begun, Vec::new());
        while silent.is_empty() {
            told.take(now);
            now = told.due().unwrap();
            silent = told.wake(now, |_| false);
        }
        assert_eq!((silent.len(), now.since(begun)), (2_000, 16_000));
        assert_eq!(patience_ms(16_000), SILENT_MS);
    }

    #[test]
    fn consecutive_changes_are_batched_into_one_bulletin() {
        let (mut told, now) = (Told::default(), Millis(1000));
        let nodes: Vec<NodeId> = (0..1000).map(|of| format!("n{of}").into()).collect();
        for node in &nodes {
            told.add(node, 5);
        }
        assert_eq!(told.take(now).len(), 1000);
        nodes.iter().for_each(|node| told.has(node, 5, 5));
        for index in 6..50 {
            told.want_all(index, false);
            assert_eq!(told.take(now), [], "not so soon");
        }
        told.want_assignment(&nodes[7], 50);
        assert_eq!(told.take(now), [lack("n7", true, true)], "it is waited for");
        let due = told.due().unwrap();
        assert!(now < due && due <= now.plus(200));
        assert_eq!(told.take(due).len(), 999);
    }
}
