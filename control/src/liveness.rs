//! Tracks the liveness and addresses of other nodes, from connections and gossip. This state is
//! never persisted.
//!
//! Invariant: a node with no information is `Unknown` for a grace period before it becomes `Down`,
//! so that a new observer does not declare live nodes dead.

use skep_model::dirty_nodes::DirtyNodes;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// How long a node with no information stays `Unknown` before it becomes `Down`, in milliseconds.
/// Nodes need time to find a new leader, and gossip needs two rounds.
const GRACE_MS: u64 = 10_000;

/// How long a node that announced a restart stays `Unknown`, in milliseconds. An agent upgrade
/// takes a second or two, and a reboot from a slow SD card takes half a minute.
const RESTART_GRACE_MS: u64 = 30_000;

/// Time for gossip to report the tasks that a node accepted just before the leader lost its
/// connection, in milliseconds. Updates arrive within a second, and lost ones with the next
/// comparison of records.
const GOSSIP_WAIT_MS: u64 = 6_000;

/// Maximum number of nodes learned from gossip, which can name nodes that do not exist. At the
/// limit, down nodes are evicted.
const GOSSIP_NODES_MAX: usize = 16_384;

/// Maximum number of tracked duplicate node keys. More suggest a batch of cloned disks, for which
/// one message is enough.
const DUPLICATES_MAX: usize = 64;
/// How long a duplicate key is reported after both hosts were last seen, in milliseconds. The newer
/// host goes silent once it learns of the conflict.
const DUPLICATE_TTL_MS: u64 = 3_600_000;

/// This node's view of the other nodes' liveness.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    own_id: Option<NodeId>,
    connections: BTreeMap<NodeId, SocketAddr>,
    /// Node addresses from gossip. While gossip is active, it also determines which nodes are up.
    gossip_addrs: BTreeMap<NodeId, SocketAddr>,
    is_gossiping: bool,
    /// Nodes whose key is used by two hosts, with the expiry of the warning and both addresses.
    duplicates: BTreeMap<NodeId, (Millis, [SocketAddr; 2])>,
    up: BTreeSet<NodeId>,
    /// Nodes that announced their departure or were detected as down.
    gone: BTreeSet<NodeId>,
    /// Nodes that announced a restart, with the deadline for their return.
    restarting: BTreeMap<NodeId, Millis>,
    /// Nodes that stopped responding, with the time until which they keep their tasks.
    stalled: BTreeMap<NodeId, Millis>,
    /// Nodes that do not respond to this node as leader, even if others can reach them.
    silent: BTreeSet<NodeId>,
    /// Silent nodes that recently lost their connection, with the time until which gossip may still
    /// report what they received.
    awaiting_gossip: BTreeMap<NodeId, Millis>,
    /// End of the grace period in which nodes with no information are `Unknown`.
    grace_until: Option<Millis>,
    /// What an overload adds to `restarting`, `awaiting_gossip` and `grace_until`, in milliseconds.
    overload_ms: u64,
    /// Nodes whose state or address may have changed since the last `take_dirty`.
    dirty: DirtyNodes,
}

impl Liveness {
    /// Creates the initial view of `node`, in which only the node itself is up.
    pub(crate) fn new(node: Option<NodeId>) -> Self {
        let mut liveness = Self::default();
        liveness.reset(node);
        liveness
    }
    /// Resets the view and sets this node's id.
    pub(crate) fn reset(&mut self, own_id: Option<NodeId>) {
        *self = Self {
            up: own_id.iter().cloned().collect(),
            own_id,
            dirty: DirtyNodes::all(),
            ..Self::default()
        };
    }

    /// Starts the grace period and marks all nodes as changed.
    pub(crate) fn start_grace(&mut self, now: Millis) {
        self.dirty = DirtyNodes::all();
        self.grace_until = Some(now.plus(GRACE_MS));
    }

    /// Records a connection to `node`. Returns true if this marks the node as up.
    pub(crate) fn on_connected(&mut self, node: NodeId, addr: SocketAddr) -> bool {
        self.connections.insert(node.clone(), addr);
        self.awaiting_gossip.remove(&node);
        if self.silent.contains(&node) {
            self.mark_dirty(&node);
        }
        if self.is_gossiping {
            return false;
        }
        self.mark_dirty(&node);
        self.gone.remove(&node);
        self.up.insert(node)
    }

    /// Makes gossip, instead of connections, the source of liveness.
    pub(crate) fn use_gossip(&mut self) {
        self.is_gossiping = true;
    }

    /// Records that gossip reports `node` as up at `addr`. Returns true if its state or address
    /// changed.
    pub(crate) fn on_gossip_up(&mut self, node: NodeId, addr: SocketAddr) -> bool {
        self.mark_dirty(&node);
        self.gone.remove(&node);
        self.stalled.remove(&node);
        let is_new = self.up.insert(node.clone());
        if self.gossip_addrs.len() >= GOSSIP_NODES_MAX && !self.gossip_addrs.contains_key(&node) {
            let up = &self.up;
            self.gossip_addrs.retain(|node, _| up.contains(node));
            self.gone.clear();
        }
        let before = self.gossip_addrs.insert(node.clone(), addr);
        if before.is_some_and(|before| before != addr)
            && let Some(link) = self.connections.get_mut(&node)
        {
            // A connection migrates to the new address without any event.
            *link = addr;
        }
        before != Some(addr) || is_new
    }

    /// Records that two hosts use the key of `node`.
    pub(crate) fn record_duplicate(&mut self, now: Millis, node: NodeId, addrs: [SocketAddr; 2]) {
        if self.duplicates.len() < DUPLICATES_MAX || self.duplicates.contains_key(&node) {
            self.duplicates
                .insert(node, (now.plus(DUPLICATE_TTL_MS), addrs));
        }
    }

    /// Records whether `node` has announced a restart. Returns true if that changed.
    pub(crate) fn set_restarting(
        &mut self,
        now: Millis,
        node: &NodeId,
        is_restarting: bool,
    ) -> bool {
        if self.restarting.contains_key(node) == is_restarting || self.own_id.as_ref() == Some(node)
        {
            return false;
        }
        self.mark_dirty(node);
        if is_restarting {
            self.restarting
                .insert(node.clone(), now.plus(RESTART_GRACE_MS));
        } else {
            self.restarting.remove(node);
        }
        true
    }

    /// Records whether `node` fails to respond to this node as leader.
    pub(crate) fn set_silent(&mut self, now: Millis, node: &NodeId, is_silent: bool) {
        let is_changed = if is_silent {
            self.silent.insert(node.clone())
        } else {
            self.silent.remove(node)
        };
        if !is_changed {
            return;
        }
        if is_silent && !self.is_connected(node) {
            self.awaiting_gossip
                .insert(node.clone(), now.plus(GOSSIP_WAIT_MS));
        } else {
            self.awaiting_gossip.remove(node);
        }
        self.mark_dirty(node);
    }
    /// Returns true if other nodes can reach `node` but this one cannot.
    pub(crate) fn is_silent(&self, node: &NodeId) -> bool {
        self.silent.contains(node) && self.is_up(node)
    }
    /// Like `is_silent`, but also certain that the node never received the assignments that it has
    /// not reported. While a connection exists, they may still arrive.
    pub(crate) fn is_cut_off(&self, node: &NodeId) -> bool {
        let may_receive = self.is_connected(node) || self.awaiting_gossip.contains_key(node);
        self.is_silent(node) && !may_receive && !self.restarting.contains_key(node)
    }
    /// Clears the silent nodes when another node becomes leader, which detects them itself.
    pub(crate) fn clear_silent(&mut self) {
        self.silent.clear();
        self.awaiting_gossip.clear();
    }

    /// Returns true if there is a connection to `node`.
    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        self.connections.contains_key(node)
    }
    /// Returns the node's address according to gossip.
    pub(crate) fn gossip_addr(&self, node: &NodeId) -> Option<SocketAddr> {
        self.gossip_addrs.get(node).copied()
    }

    /// Records that the last connection to `node` closed. Returns true if this marks the node as
    /// gone.
    pub(crate) fn on_disconnected(&mut self, now: Millis, node: &NodeId) -> bool {
        if self.connections.remove(node).is_some() && self.silent.contains(node) {
            self.awaiting_gossip
                .insert(node.clone(), now.plus(GOSSIP_WAIT_MS));
        }
        !self.is_gossiping && self.mark_gone(node)
    }

    /// Marks `node` as gone. Returns true if it was up.
    pub(crate) fn mark_gone(&mut self, node: &NodeId) -> bool {
        let is_changed = self.own_id.as_ref() != Some(node) && self.up.remove(node);
        if is_changed {
            self.mark_dirty(node);
            self.gone.insert(node.clone());
        }
        is_changed
    }

    /// Keeps an unresponsive node `Unknown` until at least `until`, so that its tasks are not
    /// rescheduled. Returns true if its state changes.
    pub(crate) fn mark_stalled(&mut self, node: &NodeId, until: Millis) -> bool {
        if !self.gone.contains(node) {
            return false;
        }
        let before = self.stalled.get(node).copied();
        self.stalled.insert(
            node.clone(),
            before.map_or(until, |before| before.max(until)),
        );
        if before.is_none() {
            self.mark_dirty(node);
        }
        before.is_none()
    }

    /// Moves to `until` each expired deadline of a stalled node that `is_chosen`.
    pub(crate) fn postpone(
        &mut self,
        now: Millis,
        until: Millis,
        is_chosen: impl Fn(&NodeId) -> bool,
    ) {
        for (node, deadline) in &mut self.stalled {
            if *deadline <= now && is_chosen(node) {
                *deadline = until;
            }
        }
    }

    /// Keeps `nodes` `Unknown` until they are up, or until `until`.
    pub(crate) fn wait_for(&mut self, nodes: Vec<NodeId>, until: Millis) {
        self.dirty = DirtyNodes::all();
        let deadlines = nodes.into_iter().map(|node| (node, until));
        self.stalled.extend(deadlines);
    }

    /// Returns whether a node was up and is not any more.
    pub(crate) fn is_gone(&self, node: &NodeId) -> bool {
        self.gone.contains(node)
    }

    /// Drops all state about `node`, unless it is this node.
    pub(crate) fn remove(&mut self, node: &NodeId) {
        if self.own_id.as_ref() != Some(node) {
            self.mark_dirty(node);
            self.connections.remove(node);
            self.gossip_addrs.remove(node);
            self.duplicates.remove(node);
            self.restarting.remove(node);
            self.stalled.remove(node);
            self.silent.remove(node);
            self.awaiting_gossip.remove(node);
            self.up.remove(node);
            self.gone.remove(node);
        }
    }

    /// Expires deadlines. Returns true if that may have changed a node's state.
    ///
    /// An overload delays all news of a node, so each wait lasts `overload_ms` longer. The deadline
    /// of a stalled node already allows for that.
    pub(crate) fn expire(&mut self, now: Millis, overload_ms: u64) -> bool {
        self.overload_ms = overload_ms;
        self.duplicates.retain(|_, (until, _)| *until > now);
        let mut expired: Vec<NodeId> = Vec::new();
        for (deadlines, extra_ms) in [
            (&mut self.restarting, overload_ms),
            (&mut self.stalled, 0),
            (&mut self.awaiting_gossip, overload_ms),
        ] {
            let ended = deadlines.extract_if(.., |_, until| until.plus(extra_ms) <= now);
            expired.extend(ended.map(|(node, _)| node));
        }
        expired.iter().for_each(|node| self.mark_dirty(node));
        let is_grace_over = self
            .grace_until
            .is_some_and(|until| until.plus(overload_ms) <= now);
        if is_grace_over {
            self.dirty = DirtyNodes::all();
            self.grace_until = None;
        }
        is_grace_over || !expired.is_empty()
    }

    pub(crate) fn next_deadline(&self) -> Option<Millis> {
        let duplicates = self.duplicates.values().map(|(until, _)| *until);
        let lengthened = [&self.restarting, &self.awaiting_gossip]
            .into_iter()
            .flat_map(BTreeMap::values)
            .chain(&self.grace_until)
            .map(|until| until.plus(self.overload_ms));
        let stalled = self.stalled.values().copied();
        duplicates.chain(lengthened).chain(stalled).min()
    }

    /// Returns the nodes whose state or address may have changed since the last call.
    pub(crate) fn take_dirty(&mut self) -> DirtyNodes {
        std::mem::take(&mut self.dirty)
    }
    fn mark_dirty(&mut self, node: &NodeId) {
        if !self.dirty.all && !self.dirty.nodes.contains(node) {
            self.dirty.nodes.insert(node.clone());
        }
    }

    pub(crate) fn is_up(&self, node: &NodeId) -> bool {
        self.up.contains(node)
    }
    pub(crate) fn is_down(&self, node: &NodeId) -> bool {
        self.state(node) == NodeState::Down
    }
    /// Returns the node's latest address, from its connection or else from gossip.
    pub(crate) fn addr(&self, node: &NodeId) -> Option<SocketAddr> {
        let link = self.connections.get(node);
        link.or_else(|| self.gossip_addrs.get(node)).copied()
    }

    pub(crate) fn state(&self, node: &NodeId) -> NodeState {
        if self.restarting.contains_key(node) || self.is_silent(node) {
            // This applies even while the node is still up, so that it gets no new tasks.
            NodeState::Unknown
        } else if self.is_up(node) {
            NodeState::Ready
        } else if self.stalled.contains_key(node) {
            NodeState::Unknown
        } else if self.gone.contains(node) || self.grace_until.is_none() {
            NodeState::Down
        } else {
            NodeState::Unknown
        }
    }

    /// Returns the human-readable status message for the node's state.
    pub(crate) fn message(&self, node: &NodeId) -> String {
        if let Some((_, [one, other])) = self.duplicates.get(node) {
            return format!(
                "two hosts have its key, at {one} and {other}: the newer one is rejected until it gets an identity of its own"
            );
        }
        match self.state(node) {
            NodeState::Down => "heartbeat failure".into(),
            NodeState::Unknown if self.restarting.contains_key(node) => {
                "its agent was stopped and will be back soon: its tasks stay meanwhile"
                    .into()
            }
            NodeState::Unknown if self.is_silent(node) => {
                "it does not answer the leader, though other nodes reach it: it gets no new tasks until the network between the two is right"
                    .into()
            }
            NodeState::Unknown if self.stalled.contains_key(node) && !self.is_gone(node) => {
                "no contact since this manager started: its tasks stay for a minute, in case it is still booting".into()
            }
            NodeState::Unknown if self.stalled.contains_key(node) => {
                "it does not answer: its tasks stay in case the link has only stalled".into()
            }
            NodeState::Unknown => "no contact with the node since this manager became leader".into(),
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr() -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], 2377))
    }

    #[test]
    fn a_node_that_does_not_respond_to_the_leader_is_unknown() {
        let mut liveness = Liveness::default();
        let node = NodeId::from("n");
        liveness.on_gossip_up(node.clone(), addr());
        assert_eq!(liveness.state(&node), NodeState::Ready);
        liveness.take_dirty();
        liveness.set_silent(Millis(0), &node, true);
        assert_eq!(liveness.state(&node), NodeState::Unknown);
        assert!(
            liveness
                .message(&node)
                .contains("does not answer the leader")
        );
        assert!(!liveness.take_dirty().is_empty());
        liveness.set_silent(Millis(0), &node, false);
        assert_eq!(liveness.state(&node), NodeState::Ready);
        liveness.set_silent(Millis(0), &node, true);
        liveness.mark_gone(&node);
        assert_eq!(liveness.state(&node), NodeState::Down);
    }

    #[test]
    fn a_silent_node_is_lost_only_after_gossip_had_time_to_report() {
        let mut liveness = Liveness::default();
        let node = NodeId::from("n");
        liveness.use_gossip();
        liveness.on_gossip_up(node.clone(), addr());
        liveness.on_connected(node.clone(), addr());
        liveness.set_silent(Millis(0), &node, true);
        assert_eq!(
            liveness.next_deadline(),
            None,
            "assignments may still arrive"
        );
        liveness.on_disconnected(Millis(1_000), &node);
        let due = Millis(1_000).plus(GOSSIP_WAIT_MS);
        assert_eq!(
            (liveness.next_deadline(), liveness.is_cut_off(&node)),
            (Some(due), false)
        );
        assert!(!liveness.expire(due, 5_000), "an overload delays gossip");
        assert_eq!(liveness.next_deadline(), Some(due.plus(5_000)));
        liveness.take_dirty();
        assert!(liveness.expire(due, 0) && liveness.is_cut_off(&node));
        assert!(!liveness.take_dirty().is_empty());
        assert_eq!(
            (liveness.next_deadline(), liveness.expire(due, 0)),
            (None, false)
        );
        liveness.on_connected(node.clone(), addr());
        assert!(
            !liveness.is_cut_off(&node),
            "it can receive assignments again"
        );
        liveness.on_disconnected(due, &node);
        liveness.set_silent(due, &node, false);
        assert_eq!(liveness.next_deadline(), None);
    }

    #[test]
    fn down_nodes_are_evicted_at_the_gossip_limit() {
        let mut liveness = Liveness::default();
        let real = NodeId::from("real");
        liveness.on_gossip_up(real.clone(), addr());
        for number in 0..=GOSSIP_NODES_MAX {
            let fake = NodeId(format!("n{number}"));
            liveness.on_gossip_up(fake.clone(), addr());
            liveness.mark_gone(&fake);
        }
        assert!(
            liveness.gossip_addrs.len() < GOSSIP_NODES_MAX
                && liveness.gone.len() < GOSSIP_NODES_MAX
        );
        assert_eq!(liveness.gossip_addr(&real), Some(addr()));
    }
}
