//! Tracks which assignment set and cluster info the leader has sent to each node, and which the
//! node has acknowledged. Updates are sent immediately and retried with exponential backoff. The
//! caller builds the messages.
//!
//! Invariant: a node is sent only what changed for it, and nothing more once it has acknowledged
//! that. Unaffected nodes cost nothing.

use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Initial retry interval in milliseconds. Doubles with each retry.
const RETRY_MS_MIN: u64 = 500;
/// Maximum retry interval in milliseconds. A node that is down for days costs one attempt per
/// interval.
const RETRY_MS_MAX: u64 = 30_000;
/// A node counts as silent after this many milliseconds without a response, which covers six
/// attempts.
const SILENCE_TIMEOUT_MS: u64 = 30_000;
/// The same timeout for a node without a connection, in milliseconds. A reachable node connects
/// within two dials. A restarting node is back sooner, or else all nodes detect it as down.
const CONNECT_TIMEOUT_MS: u64 = 6_000;
/// Connections per second that a leader on a small machine can open. When thousands of idle
/// connections must be reopened, many nodes respond late only because of this limit.
const DIALS_PER_S: u64 = 200;

/// Conservative estimate of the info messages that a leader can encode, encrypt and send per
/// millisecond. After a broadcast it pauses for the estimated duration, so that a hundred
/// consecutive changes become a few messages per node. A node with new assignments is updated
/// immediately.
const INFOS_PER_MS: u64 = 20;

/// The updates to send to one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PendingUpdates {
    pub(crate) node: NodeId,
    pub(crate) assignment: bool,
    pub(crate) info: bool,
}

/// The desired and acknowledged log index of one kind of update.
#[derive(Clone, Copy, Debug, Default)]
struct AckedVersion {
    desired: u64,
    acked: u64,
    /// The update has been sent since its last change.
    is_sent: bool,
}

impl AckedVersion {
    fn is_behind(self) -> bool {
        self.acked < self.desired
    }
    fn advance(&mut self, index: u64) {
        if index > self.desired {
            self.desired = index;
            self.is_sent = false;
        }
    }
}

#[derive(Debug, Default)]
struct DeliveryState {
    assignment: AckedVersion,
    info: AckedVersion,
    retry_at: Option<Millis>,
    retry_ms: u64,
    /// When the oldest unanswered update was sent.
    first_sent_at: Option<Millis>,
    /// When the node becomes silent if it has no connection.
    connect_deadline: Option<Millis>,
    is_silent: bool,
}

impl DeliveryState {
    fn is_behind(&self) -> bool {
        self.assignment.is_behind() || self.info.is_behind()
    }
    fn mark_unsent(&mut self) {
        self.assignment.is_sent = false;
        self.info.is_sent = false;
    }
}

/// The delivery state of all nodes.
#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    nodes: BTreeMap<NodeId, DeliveryState>,
    /// Nodes that may have unsent updates.
    dirty: BTreeSet<NodeId>,
    /// Nodes that lack only cluster info, which can wait until `throttled_until`.
    deferred: BTreeSet<NodeId>,
    throttled_until: Millis,
    /// Index of every node's `retry_at`.
    timers: BTreeSet<(Millis, NodeId)>,
}

impl Dispatcher {
    /// Adds a node that needs both its assignments and the cluster info.
    pub(crate) fn add(&mut self, node: &NodeId, index: u64) {
        self.queue_assignments(node, index);
        self.queue_info(node, index);
    }

    pub(crate) fn remove(&mut self, node: &NodeId) {
        self.dirty.remove(node);
        self.deferred.remove(node);
        let retry_at = self.nodes.remove(node).and_then(|state| state.retry_at);
        if let Some(at) = retry_at {
            self.timers.remove(&(at, node.clone()));
        }
    }

    /// Records that the node's assignments changed at `index`.
    pub(crate) fn queue_assignments(&mut self, node: &NodeId, index: u64) {
        let state = self.nodes.entry(node.clone()).or_default();
        state.assignment.advance(index);
        self.dirty.insert(node.clone());
    }

    /// Records that the node's cluster info changed at `index`.
    pub(crate) fn queue_info(&mut self, node: &NodeId, index: u64) {
        let state = self.nodes.entry(node.clone()).or_default();
        state.info.advance(index);
        self.dirty.insert(node.clone());
    }

    /// Records that every node's assignments or cluster info changed at `index`.
    pub(crate) fn queue_all(&mut self, index: u64, is_assignment: bool) {
        for state in self.nodes.values_mut() {
            if is_assignment {
                state.assignment.advance(index)
            } else {
                state.info.advance(index)
            }
        }
        self.dirty.extend(self.nodes.keys().cloned());
    }

    /// Records the versions that a node reports having. Lower versions than before are accepted
    /// too, because the node may have lost state.
    pub(crate) fn on_ack(&mut self, node: &NodeId, generation: u64, info: u64) {
        let Some(state) = self.nodes.get_mut(node) else {
            return;
        };
        if generation < state.assignment.acked {
            state.assignment.is_sent = false;
        }
        if info < state.info.acked {
            state.info.is_sent = false;
        }
        state.assignment.acked = generation;
        state.info.acked = info;
        state.retry_ms = 0;
        state.first_sent_at = None;
        state.connect_deadline = None;
        state.is_silent = false;
        if state.is_behind() {
            self.dirty.insert(node.clone());
        } else if let Some(at) = state.retry_at.take() {
            self.timers.remove(&(at, node.clone()));
        }
    }

    /// Returns the version of the cluster info that a node has reported, unless it has none.
    pub(crate) fn acked_info(&self, node: &NodeId) -> Option<u64> {
        Some(self.nodes.get(node)?.info.acked).filter(|version| *version > 0)
    }

    /// Schedules a resend after a new connection to `node`, because messages in flight may be lost.
    pub(crate) fn on_connected(&mut self, node: &NodeId) {
        if let Some(state) = self.nodes.get_mut(node) {
            state.mark_unsent();
            state.retry_ms = 0;
            self.dirty.insert(node.clone());
        }
    }

    /// Schedules the retries that are due, and returns the nodes that have just become silent.
    /// `is_connected` returns true for connected nodes.
    pub(crate) fn expire_timers(
        &mut self,
        now: Millis,
        is_connected: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let mut silent = Vec::new();
        while let Some((_, node)) = self.next_timer(now) {
            if let Some(state) = self.nodes.get_mut(&node) {
                state.retry_at = None;
                state.mark_unsent();
                let silent_at = if is_connected(&node) {
                    state.first_sent_at.map(|at| at.plus(SILENCE_TIMEOUT_MS))
                } else {
                    state.connect_deadline
                };
                if silent_at.is_some_and(|at| at <= now)
                    && !std::mem::replace(&mut state.is_silent, true)
                {
                    silent.push(node.clone());
                }
                self.dirty.insert(node);
            }
        }
        silent
    }

    /// Removes and returns the next expired timer.
    fn next_timer(&mut self, now: Millis) -> Option<(Millis, NodeId)> {
        let is_due = self.timers.first().is_some_and(|(at, _)| *at <= now);
        is_due.then(|| self.timers.pop_first())?
    }

    /// Returns the time of the next retry or deferred cluster info.
    pub(crate) fn next_deadline(&self) -> Option<Millis> {
        let throttle = (!self.deferred.is_empty()).then_some(self.throttled_until);
        let retry = self.timers.first().map(|(at, _)| *at);
        throttle.into_iter().chain(retry).min()
    }

    /// Returns the updates to send now, and marks them as sent.
    pub(crate) fn take_pending(&mut self, now: Millis) -> Vec<PendingUpdates> {
        let mut pending = Vec::new();
        let is_throttled = now < self.throttled_until;
        if !is_throttled {
            self.dirty.append(&mut self.deferred);
        }
        let mut infos = 0;
        let dirty = std::mem::take(&mut self.dirty);
        let deadline = now.plus(connect_timeout_ms(dirty.len()));
        for node in dirty {
            let Some(state) = self.nodes.get_mut(&node) else {
                continue;
            };
            let due = |version: AckedVersion| version.is_behind() && !version.is_sent;
            let assignment = due(state.assignment);
            let info = due(state.info);
            if !assignment && !info {
                continue;
            }
            if is_throttled && !assignment {
                self.deferred.insert(node);
                continue;
            }
            infos += u64::from(info);
            state.assignment.is_sent |= assignment;
            state.info.is_sent |= info;
            state.first_sent_at.get_or_insert(now);
            let deadline = *state.connect_deadline.get_or_insert(deadline);
            state.retry_ms = (state.retry_ms * 2).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
            let mut retry_at = now.plus(state.retry_ms);
            if now < deadline {
                // Many consecutive changes lengthen the backoff, so wake up in time for the
                // deadline.
                retry_at = retry_at.min(deadline);
            }
            if let Some(before) = state.retry_at.replace(retry_at) {
                self.timers.remove(&(before, node.clone()));
            }
            self.timers.insert((retry_at, node.clone()));
            pending.push(PendingUpdates {
                node,
                assignment,
                info,
            });
        }
        let throttled_until = now.plus(infos / INFOS_PER_MS);
        self.throttled_until = self.throttled_until.max(throttled_until);
        pending
    }
}

/// Returns the connection timeout in ms when `nodes` nodes are contacted at once.
fn connect_timeout_ms(nodes: usize) -> u64 {
    let dials_ms = nodes as u64 / DIALS_PER_S * 1_000;
    (CONNECT_TIMEOUT_MS + dials_ms).min(SILENCE_TIMEOUT_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(node: &str, assignment: bool, info: bool) -> PendingUpdates {
        PendingUpdates {
            node: node.into(),
            assignment,
            info,
        }
    }

    #[test]
    fn updates_are_resent_until_acknowledged() {
        let mut dispatcher = Dispatcher::default();
        dispatcher.add(&"a".into(), 5);
        dispatcher.add(&"b".into(), 5);
        let now = Millis(1000);
        let both = [pending("a", true, true), pending("b", true, true)];
        assert_eq!(dispatcher.take_pending(now), both);
        assert_eq!(dispatcher.take_pending(now), []);
        dispatcher.on_ack(&"a".into(), 5, 5);
        dispatcher.queue_assignments(&"a".into(), 7);
        assert_eq!(
            dispatcher.take_pending(now),
            [pending("a", true, false)],
            "only what is new"
        );
        dispatcher.on_ack(&"a".into(), 8, 5);
        let due = dispatcher.next_deadline().unwrap();
        dispatcher.expire_timers(due, |_| true);
        assert_eq!(
            dispatcher.take_pending(due),
            [pending("b", true, true)],
            "again"
        );
        dispatcher.on_connected(&"b".into());
        assert_eq!(
            dispatcher.take_pending(due),
            [pending("b", true, true)],
            "at once"
        );
        dispatcher.on_ack(&"b".into(), 7, 5);
        assert_eq!(dispatcher.next_deadline(), None);
        dispatcher.on_ack(&"b".into(), 0, 5);
        assert_eq!(
            dispatcher.take_pending(due),
            [pending("b", true, false)],
            "the node lost its state"
        );
    }

    #[test]
    fn an_unresponsive_node_is_silent_until_it_responds() {
        let mut dispatcher = Dispatcher::default();
        let node = NodeId::from("a");
        dispatcher.add(&node, 5);
        let mut now = Millis(1000);
        for index in [6, 7] {
            let start = now;
            let mut silent = Vec::new();
            while silent.is_empty() {
                dispatcher.take_pending(now);
                now = dispatcher.next_deadline().unwrap();
                silent = dispatcher.expire_timers(now, |_| true);
            }
            assert_eq!(silent, std::slice::from_ref(&node));
            assert!((SILENCE_TIMEOUT_MS..2 * SILENCE_TIMEOUT_MS).contains(&now.since(start)));
            dispatcher.take_pending(now);
            now = dispatcher.next_deadline().unwrap();
            assert!(
                dispatcher.expire_timers(now, |_| true).is_empty(),
                "reported only once"
            );
            dispatcher.on_ack(&node, 5, 5);
            dispatcher.queue_assignments(&node, index);
        }
    }

    #[test]
    fn an_unconnected_node_becomes_silent_sooner() {
        let mut dispatcher = Dispatcher::default();
        let node = NodeId::from("a");
        dispatcher.add(&node, 5);
        let start = Millis(1000);
        for index in 6..20 {
            dispatcher.take_pending(start);
            dispatcher.queue_assignments(&node, index);
        }
        let mut now = start;
        let mut silent = Vec::new();
        while silent.is_empty() {
            dispatcher.take_pending(now);
            now = dispatcher.next_deadline().unwrap();
            silent = dispatcher.expire_timers(now, |_| false);
        }
        assert_eq!((silent, now.since(start)), (vec![node], CONNECT_TIMEOUT_MS));
    }

    #[test]
    fn the_connection_timeout_grows_with_the_number_of_nodes() {
        let mut dispatcher = Dispatcher::default();
        let start = Millis(1000);
        for number in 0..2_000 {
            dispatcher.add(&NodeId(format!("n{number}")), 5);
        }
        let mut now = start;
        let mut silent = Vec::new();
        while silent.is_empty() {
            dispatcher.take_pending(now);
            now = dispatcher.next_deadline().unwrap();
            silent = dispatcher.expire_timers(now, |_| false);
        }
        assert_eq!((silent.len(), now.since(start)), (2_000, 16_000));
        assert_eq!(connect_timeout_ms(16_000), SILENCE_TIMEOUT_MS);
    }

    #[test]
    fn consecutive_changes_are_batched_into_one_bulletin() {
        let mut dispatcher = Dispatcher::default();
        let now = Millis(1000);
        let nodes: Vec<NodeId> = (0..1000)
            .map(|number| format!("n{number}").into())
            .collect();
        for node in &nodes {
            dispatcher.add(node, 5);
        }
        assert_eq!(dispatcher.take_pending(now).len(), 1000);
        nodes.iter().for_each(|node| dispatcher.on_ack(node, 5, 5));
        for index in 6..50 {
            dispatcher.queue_all(index, false);
            assert_eq!(dispatcher.take_pending(now), [], "not so soon");
        }
        dispatcher.queue_assignments(&nodes[7], 50);
        assert_eq!(
            dispatcher.take_pending(now),
            [pending("n7", true, true)],
            "assignments are not throttled"
        );
        let due = dispatcher.next_deadline().unwrap();
        assert!(now < due && due <= now.plus(200));
        assert_eq!(dispatcher.take_pending(due).len(), 999);
    }
}
