//! Disseminates record changes: publishes this node's own and forwards those of other nodes.
//!
//! Invariants: a change is published at once, and further changes within [`PUBLISH_EVERY`] are
//! batched. Each node forwards a change for a bounded number of rounds, and never to a peer that is
//! known to have it.

use super::drop_counters::Why;
use super::message::{MESSAGE_FULL, Say};
use super::record::{Body, Delta, Key, Merged, Record, Stamp, difference};
use super::{Gossip, NODES_MAX};
use crate::model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Minimum interval between publications of this node's record, in ms.
const PUBLISH_EVERY: u64 = 200;
/// Interval between forwarding rounds, in ms.
const ROUND_EVERY: u64 = 100;
/// Number of members that each round forwards to.
const FAN_OUT: usize = 3;
/// A delta covers the changes of this period, in ms, so that a peer that missed the previous delta
/// can still apply it.
const WINDOW: u64 = 3_000;
/// Maximum number of changes in the window. With more, the window shrinks.
const WINDOW_CHANGES_MAX: usize = 32;
/// A repair of at most this many records is forwarded like new changes.
const REPAIRED_MAX: usize = 16;
/// Minimum interval between requests for the same full record, in ms.
const ASK_AGAIN: u64 = 1_000;

/// A record change that is being forwarded.
struct Rumor {
    delta: Delta,
    rounds: u32,
    /// The members that are known to have it.
    told: BTreeSet<NodeId>,
}

pub(super) struct Spread {
    epoch: u64,
    /// The published body of this node's record.
    said: Body,
    /// The managers that this node vouches for.
    managers: Vec<NodeId>,
    /// The body to publish next.
    staged: Option<Body>,
    publish_at: Option<Millis>,
    published_at: Option<Millis>,
    /// Recent versions of this epoch, each with its time and changed parts.
    history: VecDeque<(u64, Millis, Vec<Key>)>,
    rumors: BTreeMap<NodeId, Rumor>,
    round_at: Option<Millis>,
    /// When each node's full record was last requested.
    asked: BTreeMap<NodeId, Millis>,
}

impl Spread {
    /// Creates the state. `life` must differ for every start of this node.
    pub(super) fn new(epoch: u32, life: u32) -> Self {
        Self {
            epoch: u64::from(epoch) << 32 | u64::from(life),
            said: Body::default(),
            managers: Vec::new(),
            staged: None,
            publish_at: None,
            published_at: None,
            history: VecDeque::new(),
            rumors: BTreeMap::new(),
            round_at: None,
            asked: BTreeMap::new(),
        }
    }

    pub(super) fn due(&self) -> Option<Millis> {
        self.publish_at.into_iter().chain(self.round_at).min()
    }

    pub(super) fn stop(&mut self) {
        self.rumors.clear();
        (self.publish_at, self.round_at) = (None, None);
    }
}

impl Gossip {
    /// Sets the body of this node's record. Does nothing if it is unchanged.
    pub fn set_own(&mut self, now: Millis, body: Body) {
        let has_said = self.records.contains_key(&self.me);
        let said = has_said.then_some(&self.spread.said);
        let last = self.spread.staged.as_ref().or(said);
        if self.has_left || last == Some(&body) {
            return;
        }
        // A node without VXLAN may be behind a router that admits only peers that the node has
        // contacted.
        self.swim.widen(body.condition.lacks_vxlan);
        let are_last_words = body.is_back_soon;
        self.spread.staged = Some(body);
        self.publish_soon(now);
        if are_last_words {
            // Publish now, because the agent is about to exit.
            self.spread.publish_at = Some(now);
        }
        self.settle(now);
    }

    /// Names the swarm's managers in this node's record, for workers that were away.
    pub(crate) fn vouch_for(&mut self, now: Millis, managers: Vec<NodeId>) {
        if self.spread.managers != managers && !self.has_left {
            self.spread.managers = managers;
            self.publish_soon(now);
        }
    }

    /// Publishes and forwards changes if either is due.
    pub(super) fn spread_if_due(&mut self, now: Millis) {
        if self.spread.publish_at.is_some_and(|at| at <= now) {
            self.spread.publish_at = None;
            self.publish(now);
        }
        if self.spread.round_at.is_some_and(|at| at <= now) {
            self.spread.round_at = None;
            self.round(now);
        }
    }

    /// Merges deltas received from `from`. If `is_news`, they are forwarded.
    pub(super) fn take_deltas(
        &mut self,
        now: Millis,
        from: &NodeId,
        deltas: Vec<Delta>,
        is_news: bool,
    ) {
        let mut gaps = Vec::new();
        let mut forgotten = false;
        // A record that was missing here may be missing elsewhere too, unless this node lacked
        // many.
        let is_news = is_news || deltas.len() <= REPAIRED_MAX;
        for delta in deltas {
            if self.removed.contains(&delta.node) {
                continue;
            }
            if delta.node == self.me {
                self.hear_of_own(now, from, &delta, &mut gaps);
                continue;
            }
            let had = self.records.get(&delta.node);
            if had.is_none() && self.records.len() >= NODES_MAX {
                self.refused.note(Why::Crowded, from);
                continue;
            }
            match Record::merge(&*self.keys, had, &delta) {
                Merged::News(record) => self.keep(now, from, delta, *record, is_news),
                Merged::Old => {
                    let is_known = had.is_some_and(|had| had.stamp == delta.stamp);
                    // The owner sent an outdated version of its own record, so it has lost its
                    // state.
                    forgotten |= !is_known && delta.node == *from;
                    if is_known && let Some(rumor) = self.spread.rumors.get_mut(&delta.node) {
                        rumor.told.insert(from.clone());
                    }
                }
                Merged::Gap => gaps.push(delta.node),
                Merged::Bad => self.refused.note(Why::Record, from),
            }
        }
        if forgotten {
            self.send_records(from, [from.clone()]);
        }
        self.ask(now, from, gaps);
    }

    /// Sends full records, split into messages of bounded size.
    pub(super) fn send_records(&mut self, to: &NodeId, nodes: impl IntoIterator<Item = NodeId>) {
        let Some(contact) = self.contact(to).cloned() else {
            return;
        };
        let (mut deltas, mut weight) = (Vec::new(), 0);
        for node in nodes {
            let Some(record) = self.records.get(&node) else {
                continue;
            };
            let delta = record.whole(&node);
            weight += delta.weight();
            deltas.push(delta);
            if weight >= MESSAGE_FULL {
                self.say(contact.clone(), &Say::Records(std::mem::take(&mut deltas)));
                weight = 0;
            }
        }
        if !deltas.is_empty() {
            self.say(contact, &Say::Records(deltas));
        }
    }

    /// Requests full records, each at most once per `ASK_AGAIN`.
    pub(super) fn ask(&mut self, now: Millis, whom: &NodeId, mut nodes: Vec<NodeId>) {
        let asked = &mut self.spread.asked;
        asked.retain(|_, at| now.since(*at) < ASK_AGAIN);
        nodes.retain(|node| !asked.contains_key(node) && asked.insert(node.clone(), now).is_none());
        if let Some(contact) = self.contact(whom).cloned()
            && !nodes.is_empty()
        {
            self.say(contact, &Say::Want(nodes));
        }
    }

    pub(super) fn drop_record(&mut self, node: &NodeId) {
        self.spread.rumors.remove(node);
        if self.records.remove(node).is_some() {
            self.out.changed.insert(node.clone());
        }
    }

    fn keep(&mut self, now: Millis, from: &NodeId, delta: Delta, record: Record, is_news: bool) {
        let node = delta.node.clone();
        self.records.insert(node.clone(), record);
        self.out.changed.insert(node);
        self.sync.something_changed(now);
        if is_news {
            let told = BTreeSet::from([from.clone(), delta.node.clone()]);
            self.pass_on(now.plus(ROUND_EVERY / 2), delta, told);
        }
    }

    /// Handles a delta of this node's own record. If it is newer than the local one, it comes from
    /// an earlier run, and this node starts a higher epoch. Only records with this node's signature
    /// count, so that no peer can inflate its epoch.
    fn hear_of_own(&mut self, now: Millis, from: &NodeId, delta: &Delta, gaps: &mut Vec<NodeId>) {
        let own = self.records.get(&self.me);
        let is_same = own.is_some_and(|own| *own.signature == *delta.signature);
        let stamp = own.map_or(Stamp::default(), |own| own.stamp);
        if is_same || delta.stamp < stamp {
            return;
        }
        match Record::merge(&*self.keys, None, delta) {
            Merged::News(_) => {
                self.twins.note_signed(delta.stamp.epoch);
                if delta.stamp.epoch >= self.spread.epoch {
                    let above = (delta.stamp.epoch >> 32).saturating_add(1) << 32;
                    self.spread.epoch = above | u64::from(self.swim.me().life);
                }
                self.spread.history.clear();
                self.publish_soon(now);
            }
            Merged::Gap => gaps.push(delta.node.clone()),
            Merged::Old | Merged::Bad => self.refused.note(Why::Record, from),
        }
    }

    fn publish_soon(&mut self, now: Millis) {
        let earliest = self.spread.published_at.map(|at| at.plus(PUBLISH_EVERY));
        let at = earliest.map_or(now, |at| at.max(now));
        self.spread.publish_at.get_or_insert(at);
    }

    fn publish(&mut self, now: Millis) {
        let had = self.records.get(&self.me);
        // If no body was set yet, publish the empty one, which retracts the record of an earlier
        // run.
        if let Some(staged) = self.spread.staged.take() {
            self.spread.said = staged;
        }
        let body = &self.spread.said;
        let last = had.map_or(Stamp::default(), |had| had.stamp);
        let epoch = self.spread.epoch;
        let is_new_epoch = had.is_none() || last.epoch != epoch;
        let version = if is_new_epoch { 1 } else { last.version + 1 };
        let record = Record::sign(
            &*self.keys,
            &self.me,
            Stamp { epoch, version },
            body,
            &self.spread.managers,
        );
        let keys = match had {
            Some(had) => difference(&had.parts(), &record.parts()),
            None => Vec::new(),
        };
        if !is_new_epoch && keys.is_empty() {
            return;
        }
        self.spread.published_at = Some(now);
        let delta = self.spread.delta(now, &self.me, &record, keys);
        self.records.insert(self.me.clone(), record);
        self.sync.something_changed(now);
        self.pass_on(now, delta, BTreeSet::from([self.me.clone()]));
    }

    fn pass_on(&mut self, first: Millis, delta: Delta, told: BTreeSet<NodeId>) {
        // Three rounds reach about 50 nodes. Digest comparison repairs the remaining ones.
        let mut rounds = 2;
        let mut reached = FAN_OUT * FAN_OUT;
        while reached < self.active.len() {
            reached *= 2 * FAN_OUT;
            rounds += 1;
        }
        let node = delta.node.clone();
        let rumor = Rumor {
            delta,
            rounds,
            told,
        };
        self.spread.rumors.insert(node, rumor);
        self.spread.round_at.get_or_insert(first);
    }

    /// Forwards pending changes to a few neighbours that may lack them.
    fn round(&mut self, now: Millis) {
        let near = self.swim.neighbours();
        if near.is_empty() {
            // A member that comes up later gets the changes through digest comparison.
            self.spread.rumors.clear();
            return;
        }
        // In a small cluster, try every neighbour in turn. In a large one, random picks soon find
        // one that lacks the change.
        let tries = near.len().min(4 * FAN_OUT);
        let is_small = near.len() == tries;
        let first = self.random.below(near.len());
        let mut told = BTreeSet::new();
        let mut messages = Vec::new();
        for n in 0..tries {
            let pick = if is_small {
                (first + n) % near.len()
            } else {
                self.random.below(near.len())
            };
            let node = &near[pick].node;
            if told.len() >= FAN_OUT || told.contains(node) {
                continue;
            }
            let (mut deltas, mut weight) = (Vec::new(), 0);
            for rumor in self.spread.rumors.values_mut() {
                if weight < MESSAGE_FULL && rumor.told.insert(node.clone()) {
                    weight += rumor.delta.weight();
                    deltas.push(rumor.delta.clone());
                }
            }
            if !deltas.is_empty() {
                told.insert(node.clone());
                messages.push((near[pick].contact(), Say::News(deltas).bytes()));
            }
        }
        self.out.messages.extend(messages);
        self.spread.rumors.retain(|_, rumor| {
            rumor.rounds -= 1;
            rumor.rounds > 0
        });
        if !self.spread.rumors.is_empty() {
            self.spread.round_at = Some(now.plus(ROUND_EVERY));
        }
    }
}

impl Spread {
    /// Returns a delta of the changes within the window, or the full record if that is smaller.
    fn delta(&mut self, now: Millis, me: &NodeId, record: &Record, keys: Vec<Key>) -> Delta {
        let whole = record.whole(me);
        let version = record.stamp.version;
        if version == 1 {
            self.history.clear();
            return whole;
        }
        self.history.push_back((version, now, keys));
        while self.history.len() > 1
            && self.history.front().is_some_and(|(_, at, _)| {
                now.since(*at) > WINDOW || self.history.len() > WINDOW_CHANGES_MAX
            })
        {
            self.history.pop_front();
        }
        let since = self.history.front().map_or(0, |(first, _, _)| first - 1);
        let changed: BTreeSet<&Key> = self.history.iter().flat_map(|(_, _, keys)| keys).collect();
        let mut parts = record.parts();
        let parts = changed
            .into_iter()
            .map(|key| (key.clone(), parts.remove(key)));
        let delta = record.delta(me, since, parts);
        if delta.weight() < whole.weight() {
            delta
        } else {
            whole
        }
    }
}
