//! Tracks the liveness and addresses of other nodes, from connections and gossip. This state is
//! never persisted.
//!
//! Invariant: a node with no information is `Unknown` for a grace period before it becomes `Down`,
//! so that a new observer does not declare live nodes dead.

use crate::model::*;
use crate::touched::Touched;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// How long a node with no information stays `Unknown` before it becomes `Down`, in milliseconds.
/// Nodes need time to find a new leader, and gossip needs two rounds.
const GRACE_MS: u64 = 10_000;

/// How long a node that announced a restart stays `Unknown`, in milliseconds. An agent upgrade
/// takes a second or two, and a reboot from a slow SD card takes half a minute.
const BACK_SOON_MS: u64 = 30_000;

/// Time for gossip to report the tasks that a node accepted just before the leader lost its
/// connection, in milliseconds. Updates arrive within a second, and lost ones with the next
/// comparison of records.
const HEARSAY_MS: u64 = 6_000;

/// Maximum number of nodes learned from gossip, which can name nodes that do not exist. At the
/// limit, down nodes are evicted.
const HEARD_MAX: usize = 16_384;

/// Maximum number of tracked duplicate node keys. More suggest a batch of cloned disks, for which
/// one message is enough.
const DOUBLES_MAX: usize = 64;
/// How long a duplicate key is reported after both hosts were last seen, in milliseconds. The newer
/// host goes silent once it learns of the conflict.
const DOUBLE_MS: u64 = 3_600_000;

/// This node's view of the other nodes' liveness.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    own: Option<NodeId>,
    links: BTreeMap<NodeId, SocketAddr>,
    /// Node addresses from gossip. While gossip is active, it also determines which nodes are up.
    heard: BTreeMap<NodeId, SocketAddr>,
    is_gossiping: bool,
    /// Nodes whose key is used by two hosts, with the expiry of the warning and both addresses.
    doubles: BTreeMap<NodeId, (Millis, [SocketAddr; 2])>,
    up: BTreeSet<NodeId>,
    /// Nodes that announced their departure or were detected as down.
    gone: BTreeSet<NodeId>,
    /// Nodes that announced a restart, with the deadline for their return.
    expected: BTreeMap<NodeId, Millis>,
    /// Nodes that stopped responding, with the time until which they keep their tasks.
    missed: BTreeMap<NodeId, Millis>,
    /// Nodes that do not respond to this node as leader, even if others can reach them.
    silent: BTreeSet<NodeId>,
    /// Silent nodes that recently lost their connection, with the time until which gossip may still
    /// report what they received.
    hearsay: BTreeMap<NodeId, Millis>,
    /// End of the grace period in which nodes with no information are `Unknown`.
    grace_until: Option<Millis>,
    /// Nodes whose state or address may have changed since the last `take_touched`.
    touched: Touched,
}

impl Reach {
    /// Creates the initial view of `node`, in which only the node itself is up.
    pub(crate) fn of(node: Option<NodeId>) -> Self {
        let mut reach = Self::default();
        reach.become_node(node);
        reach
    }
    /// Resets the view and sets this node's id.
    pub(crate) fn become_node(&mut self, own: Option<NodeId>) {
        *self = Self {
            up: own.iter().cloned().collect(),
            own,
            touched: Touched::all(),
            ..Self::default()
        };
    }

    /// Starts the grace period and marks all nodes as changed.
    pub(crate) fn watch(&mut self, now: Millis) {
        self.touched = Touched::all();
        self.grace_until = Some(now.plus(GRACE_MS));
    }

    /// Records a connection to `node`. Returns true if this marks the node as up.
    pub(crate) fn link(&mut self, node: NodeId, addr: SocketAddr) -> bool {
        self.links.insert(node.clone(), addr);
        self.hearsay.remove(&node);
        if self.silent.contains(&node) {
            self.touch(&node);
        }
        if self.is_gossiping {
            return false;
        }
        self.touch(&node);
        self.gone.remove(&node);
        self.up.insert(node)
    }

    /// Makes gossip, instead of connections, the source of liveness.
    pub(crate) fn gossips(&mut self) {
        self.is_gossiping = true;
    }

    /// Records that gossip reports `node` as up at `addr`. Returns true if its state or address
    /// changed.
    pub(crate) fn hear(&mut self, node: NodeId, addr: SocketAddr) -> bool {
        self.touch(&node);
        self.gone.remove(&node);
        self.missed.remove(&node);
        let is_new = self.up.insert(node.clone());
        if self.heard.len() >= HEARD_MAX && !self.heard.contains_key(&node) {
            let up = &self.up;
            self.heard.retain(|node, _| up.contains(node));
            self.gone.clear();
        }
        let before = self.heard.insert(node.clone(), addr);
        if before.is_some_and(|before| before != addr)
            && let Some(link) = self.links.get_mut(&node)
        {
            // A connection migrates to the new address without any event.
            *link = addr;
        }
        before != Some(addr) || is_new
    }

    /// Records that two hosts use the key of `node`.
    pub(crate) fn note_double(&mut self, now: Millis, node: NodeId, addrs: [SocketAddr; 2]) {
        if self.doubles.len() < DOUBLES_MAX || self.doubles.contains_key(&node) {
            self.doubles.insert(node, (now.plus(DOUBLE_MS), addrs));
        }
    }

    /// Records whether `node` has announced a restart. Returns true if that changed.
    pub(crate) fn expect(&mut self, now: Millis, node: &NodeId, is_back_soon: bool) -> bool {
        if self.expected.contains_key(node) == is_back_soon || self.own.as_ref() == Some(node) {
            return false;
        }
        self.touch(node);
        match is_back_soon {
            true => drop(self.expected.insert(node.clone(), now.plus(BACK_SOON_MS))),
            false => drop(self.expected.remove(node)),
        }
        true
    }

    /// Records whether `node` fails to respond to this node as leader.
    pub(crate) fn note_silent(&mut self, now: Millis, node: &NodeId, is_silent: bool) {
        let is_news = match is_silent {
            true => self.silent.insert(node.clone()),
            false => self.silent.remove(node),
        };
        if !is_news {
            return;
        }
        if is_silent && !self.is_linked(node) {
            self.hearsay.insert(node.clone(), now.plus(HEARSAY_MS));
        } else {
            self.hearsay.remove(node);
        }
        self.touch(node);
    }
    /// Returns true if other nodes can reach `node` but this one cannot.
    pub(crate) fn is_silent(&self, node: &NodeId) -> bool {
        self.silent.contains(node) && self.is_up(node)
    }
    /// Like `is_silent`, but also certain that the node never received the assignments that it has
    /// not reported. While a connection exists, they may still arrive.
    pub(crate) fn is_lost(&self, node: &NodeId) -> bool {
        let may_have_it = self.is_linked(node) || self.hearsay.contains_key(node);
        self.is_silent(node) && !may_have_it && !self.expected.contains_key(node)
    }
    /// Clears the silent nodes when another node becomes leader, which detects them itself.
    pub(crate) fn forget_silent(&mut self) {
        self.silent.clear();
        self.hearsay.clear();
    }

    /// Returns true if there is a connection to `node`.
    pub(crate) fn is_linked(&self, node: &NodeId) -> bool {
        self.links.contains_key(node)
    }
    /// Returns the node's address according to gossip.
    pub(crate) fn heard(&self, node: &NodeId) -> Option<SocketAddr> {
        self.heard.get(node).copied()
    }

    /// Records that the last connection to `node` closed. Returns true if this marks the node as
    /// gone.
    pub(crate) fn unlink(&mut self, now: Millis, node: &NodeId) -> bool {
        if self.links.remove(node).is_some() && self.silent.contains(node) {
            self.hearsay.insert(node.clone(), now.plus(HEARSAY_MS));
        }
        !self.is_gossiping && self.leave(node)
    }

    /// Marks `node` as gone. Returns true if it was up.
    pub(crate) fn leave(&mut self, node: &NodeId) -> bool {
        let is_news = self.own.as_ref() != Some(node) && self.up.remove(node);
        if is_news {
            self.touch(node);
            self.gone.insert(node.clone());
        }
        is_news
    }

    /// Keeps an unresponsive node `Unknown` until at least `until`, so that its tasks are not
    /// rescheduled. Returns true if its state changes.
    pub(crate) fn miss(&mut self, node: &NodeId, until: Millis) -> bool {
        if !self.gone.contains(node) {
            return false;
        }
        let before = self.missed.get(node).copied();
        self.missed.insert(
            node.clone(),
            before.map_or(until, |before| before.max(until)),
        );
        if before.is_none() {
            self.touch(node);
        }
        before.is_none()
    }

    /// Returns whether a node was up and is not any more.
    pub(crate) fn is_gone(&self, node: &NodeId) -> bool {
        self.gone.contains(node)
    }

    /// Drops all state about `node`, unless it is this node.
    pub(crate) fn forget(&mut self, node: &NodeId) {
        if self.own.as_ref() != Some(node) {
            self.touch(node);
            self.links.remove(node);
            self.heard.remove(node);
            self.doubles.remove(node);
            self.expected.remove(node);
            self.missed.remove(node);
            self.silent.remove(node);
            self.hearsay.remove(node);
            self.up.remove(node);
            self.gone.remove(node);
        }
    }

    /// Expires deadlines. Returns true if that may have changed a node's state.
    pub(crate) fn wake(&mut self, now: Millis) -> bool {
        self.doubles.retain(|_, (until, _)| *until > now);
        let mut over: Vec<NodeId> = Vec::new();
        for waits in [&mut self.expected, &mut self.missed, &mut self.hearsay] {
            let ended = waits.extract_if(.., |_, until| *until <= now);
            over.extend(ended.map(|(node, _)| node));
        }
        over.iter().for_each(|node| self.touch(node));
        let is_grace_over = self.grace_until.is_some_and(|until| until <= now);
        if is_grace_over {
            self.touched = Touched::all();
            self.grace_until = None;
        }
        is_grace_over || !over.is_empty()
    }

    pub(crate) fn due(&self) -> Option<Millis> {
        let doubles = self.doubles.values().map(|(until, _)| *until);
        let waits = [&self.expected, &self.missed, &self.hearsay];
        let waits = waits.into_iter().flat_map(BTreeMap::values).copied();
        doubles.chain(waits).chain(self.grace_until).min()
    }

    /// Returns the nodes whose state or address may have changed since the last call.
    pub(crate) fn take_touched(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }
    fn touch(&mut self, node: &NodeId) {
        if !self.touched.all && !self.touched.nodes.contains(node) {
            self.touched.nodes.insert(node.clone());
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
        let link = self.links.get(node);
        link.or_else(|| self.heard.get(node)).copied()
    }

    pub(crate) fn state(&self, node: &NodeId) -> NodeState {
        if self.expected.contains_key(node) || self.is_silent(node) {
            // This applies even while the node is still up, so that it gets no new tasks.
            NodeState::Unknown
        } else if self.is_up(node) {
            NodeState::Ready
        } else if self.missed.contains_key(node) {
            NodeState::Unknown
        } else if self.gone.contains(node) || self.grace_until.is_none() {
            NodeState::Down
        } else {
            NodeState::Unknown
        }
    }

    /// Returns the human-readable status message for the node's state.
    pub(crate) fn message(&self, node: &NodeId) -> String {
        if let Some((_, [one, other])) = self.doubles.get(node) {
            return format!(
                "two boards have its key, at {one} and {other}: the younger is refused until it gets an identity of its own"
            );
        }
        match self.state(node) {
            NodeState::Down => "heartbeat failure".into(),
            NodeState::Unknown if self.expected.contains_key(node) => {
                "its agent was stopped and said that it is back soon: its tasks stay meanwhile"
                    .into()
            }
            NodeState::Unknown if self.is_silent(node) => {
                "it does not answer the leader, though other nodes reach it: it gets no new tasks until the network between the two is right"
                    .into()
            }
            NodeState::Unknown if self.missed.contains_key(node) => {
                "it does not answer: its tasks stay in case the link has only stalled".into()
            }
            NodeState::Unknown => "node is not heard of yet since this manager leads".into(),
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
        let (mut reach, node) = (Reach::default(), NodeId::from("n"));
        reach.hear(node.clone(), addr());
        assert_eq!(reach.state(&node), NodeState::Ready);
        reach.take_touched();
        reach.note_silent(Millis(0), &node, true);
        assert_eq!(reach.state(&node), NodeState::Unknown);
        assert!(reach.message(&node).contains("does not answer the leader"));
        assert!(!reach.take_touched().is_empty());
        reach.note_silent(Millis(0), &node, false);
        assert_eq!(reach.state(&node), NodeState::Ready);
        reach.note_silent(Millis(0), &node, true);
        reach.leave(&node);
        assert_eq!(reach.state(&node), NodeState::Down);
    }

    #[test]
    fn a_silent_node_is_lost_only_after_gossip_had_time_to_report() {
        let (mut reach, node) = (Reach::default(), NodeId::from("n"));
        reach.gossips();
        reach.hear(node.clone(), addr());
        reach.link(node.clone(), addr());
        reach.note_silent(Millis(0), &node, true);
        assert_eq!(reach.due(), None, "what was said may yet arrive");
        reach.unlink(Millis(1_000), &node);
        let due = Millis(1_000).plus(HEARSAY_MS);
        assert_eq!((reach.due(), reach.is_lost(&node)), (Some(due), false));
        reach.take_touched();
        assert!(reach.wake(due) && reach.is_lost(&node));
        assert!(!reach.take_touched().is_empty());
        assert_eq!((reach.due(), reach.wake(due)), (None, false));
        reach.link(node.clone(), addr());
        assert!(!reach.is_lost(&node), "it may get something again");
        reach.unlink(due, &node);
        reach.note_silent(due, &node, false);
        assert_eq!(reach.due(), None);
    }

    #[test]
    fn down_nodes_are_evicted_at_the_gossip_limit() {
        let (mut reach, real) = (Reach::default(), NodeId::from("real"));
        reach.hear(real.clone(), addr());
        for number in 0..=HEARD_MAX {
            let invented = NodeId(format!("n{number}"));
            reach.hear(invented.clone(), addr());
            reach.leave(&invented);
        }
        assert!(reach.heard.len() < HEARD_MAX && reach.gone.len() < HEARD_MAX);
        assert_eq!(reach.heard(&real), Some(addr()));
    }
}
