//! Which nodes are in reach, and where: what connections and gossip say.
//!
//! **Invariant:** what this node has heard nothing about is unknown for a
//! while, and only then down: whoever begins to look must not take the living
//! for dead. Nothing here is ever written down.

use crate::model::*;
use crate::touched::Touched;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// How long nodes that are not heard of are unknown and not yet down, in
/// milliseconds: they need to find a new leader, and gossip needs two rounds.
const GRACE_MS: u64 = 10_000;

/// How long a node that said that it is back soon is neither up nor down, in
/// milliseconds: an agent is replaced in a second or two, and a board with a
/// slow card boots in half a minute.
const BACK_SOON_MS: u64 = 30_000;

/// How long it may take until others bring word of what a node took up just
/// before the leader lost it, in milliseconds: news are there within a second,
/// and what got lost of them with the next comparison of records.
const HEARSAY_MS: u64 = 6_000;

/// Nodes that gossip spoke of; with more, those that are down are forgotten.
/// Somebody may invent some.
const HEARD_MAX: usize = 16_384;

/// Nodes whose key two boards have: more are a broken batch of cards, which
/// one message is enough for.
const DOUBLES_MAX: usize = 64;
/// For how long it is said that two boards have one key, since both were heard
/// last, in milliseconds: the younger is silent once it knows.
const DOUBLE_MS: u64 = 3_600_000;

/// What is known of the others.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    own: Option<NodeId>,
    links: BTreeMap<NodeId, SocketAddr>,
    /// Where gossip says that nodes are; it says then, too, who is up.
    heard: BTreeMap<NodeId, SocketAddr>,
    is_gossiping: bool,
    /// Two boards have its key; it is said until then.
    doubles: BTreeMap<NodeId, (Millis, [SocketAddr; 2])>,
    up: BTreeSet<NodeId>,
    /// Said itself that it goes, or was seen to be gone.
    gone: BTreeSet<NodeId>,
    /// Said that it is back soon, and is waited for until then.
    expected: BTreeMap<NodeId, Millis>,
    /// Fell silent, and keeps its tasks until then.
    missed: BTreeMap<NodeId, Millis>,
    /// Answer nothing to this node, which leads, whoever else reaches them.
    silent: BTreeSet<NodeId>,
    /// Of those, who has no connection since a moment ago: until then others may
    /// bring word of what arrived.
    hearsay: BTreeMap<NodeId, Millis>,
    /// Until then, who is not heard of is unknown.
    grace_until: Option<Millis>,
    /// Whose state or address may be another one since somebody asked.
    touched: Touched,
}

impl Reach {
    /// What `node` knows at its start.
    pub(crate) fn of(node: Option<NodeId>) -> Self {
        let mut reach = Self::default();
        reach.become_node(node);
        reach
    }
    /// This node is that one, or none.
    pub(crate) fn become_node(&mut self, own: Option<NodeId>) {
        *self = Self {
            up: own.iter().cloned().collect(),
            own,
            touched: Touched::all(),
            ..Self::default()
        };
    }

    /// It begins to matter who is there.
    pub(crate) fn watch(&mut self, now: Millis) {
        self.touched = Touched::all();
        self.grace_until = Some(now.plus(GRACE_MS));
    }

    /// A connection to it is up. Returns whether that is news.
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

    /// Gossip says who is there from now on.
    pub(crate) fn gossips(&mut self) {
        self.is_gossiping = true;
    }

    /// Gossip says that it is up, and where. Returns whether that is news.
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
            // A connection moves along, and nobody says so.
            *link = addr;
        }
        before != Some(addr) || is_new
    }

    /// Two boards have its key.
    pub(crate) fn note_double(&mut self, now: Millis, node: NodeId, addrs: [SocketAddr; 2]) {
        if self.doubles.len() < DOUBLES_MAX || self.doubles.contains_key(&node) {
            self.doubles.insert(node, (now.plus(DOUBLE_MS), addrs));
        }
    }

    /// It says whether it is back soon. Returns whether that may matter.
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

    /// Whether it answers this node, which leads.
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
    /// Whether others reach it, and this node does not.
    pub(crate) fn is_silent(&self, node: &NodeId) -> bool {
        self.silent.contains(node) && self.is_up(node)
    }
    /// The same, and what it has not been heard to have it never got. With a
    /// connection it may yet arrive.
    pub(crate) fn is_lost(&self, node: &NodeId) -> bool {
        let may_have_it = self.is_linked(node) || self.hearsay.contains_key(node);
        self.is_silent(node) && !may_have_it && !self.expected.contains_key(node)
    }
    /// Another node leads, and finds out for itself.
    pub(crate) fn forget_silent(&mut self) {
        self.silent.clear();
        self.hearsay.clear();
    }

    /// Whether there is a connection to it.
    pub(crate) fn is_linked(&self, node: &NodeId) -> bool {
        self.links.contains_key(node)
    }
    /// Where gossip says that it is.
    pub(crate) fn heard(&self, node: &NodeId) -> Option<SocketAddr> {
        self.heard.get(node).copied()
    }

    /// The last connection to it is gone. Returns whether that is news.
    pub(crate) fn unlink(&mut self, now: Millis, node: &NodeId) -> bool {
        if self.links.remove(node).is_some() && self.silent.contains(node) {
            self.hearsay.insert(node.clone(), now.plus(HEARSAY_MS));
        }
        !self.is_gossiping && self.leave(node)
    }

    /// It goes on purpose. Returns whether that is news.
    pub(crate) fn leave(&mut self, node: &NodeId) -> bool {
        let is_news = self.own.as_ref() != Some(node) && self.up.remove(node);
        if is_news {
            self.touch(node);
            self.gone.insert(node.clone());
        }
        is_news
    }

    /// Keeps a silent node `Unknown`, and its tasks in place, at least until then.
    /// Returns whether its state changes.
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

    /// Forgets a node.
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

    /// A time to wait may be over. Returns whether one is just now.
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

    /// Whose state or address may be another one since the last call.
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
    /// Where packets of it came from last.
    pub(crate) fn addr(&self, node: &NodeId) -> Option<SocketAddr> {
        let link = self.links.get(node);
        link.or_else(|| self.heard.get(node)).copied()
    }

    pub(crate) fn state(&self, node: &NodeId) -> NodeState {
        if self.expected.contains_key(node) || self.is_silent(node) {
            // Also while nobody misses it yet: nothing new is to go there.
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

    /// What there is to say about that state, for people.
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
    fn who_does_not_answer_the_leader_gets_nothing_new() {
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
    fn who_is_silent_is_lost_once_others_had_the_time_to_speak_of_it() {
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
    fn who_is_made_up_is_forgotten_again() {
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
