//! Disseminates record changes: publishes this node's own and forwards those of other nodes.
//!
//! Invariants: a change is published at once, and further changes within [`PUBLISH_INTERVAL_MS`]
//! are batched. Each node forwards a change for a bounded number of rounds, and never to a peer
//! that is known to have it.

use super::drop_counters::DropReason;
use super::message::{GossipMessage, MESSAGE_TARGET_BYTES};
use super::record::{Delta, MergeOutcome, Record, Stamp, changed_keys};
use super::{Gossip, NODES_MAX};
use crate::codec::gossip_parts::PartKey;
use crate::wire::Body;
use skep_model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Minimum interval between publications of this node's record, in ms.
const PUBLISH_INTERVAL_MS: u64 = 200;
/// Interval between forwarding rounds, in ms.
const ROUND_INTERVAL_MS: u64 = 100;
/// While changes keep coming, rounds are one interval apart for each of this many members, so that
/// a message carries more changes.
const MEMBERS_PER_INTERVAL: u64 = 25;
const INTERVALS_MAX: u64 = 4;
/// After a quiet time, this many rounds follow each other at the normal interval.
const BURST_ROUNDS: u64 = 6;
/// Number of members that each round forwards to.
const FAN_OUT: usize = 3;
/// A delta covers the changes of this period, in ms, so that a peer that missed the previous delta
/// can still apply it.
const WINDOW_MS: u64 = 3_000;
/// Maximum number of changes in the window. With more, the window shrinks.
const WINDOW_CHANGES_MAX: usize = 32;
/// A repair of at most this many records is forwarded like new changes.
const REPAIRED_MAX: usize = 16;
/// Minimum interval between requests for the same full record, in ms.
const REQUEST_RETRY_MS: u64 = 1_000;

/// A record change that is being forwarded.
struct Broadcast {
    delta: Delta,
    rounds: u32,
    /// The members that are known to have it.
    informed: BTreeSet<NodeId>,
}

pub(super) struct Broadcaster {
    epoch: u64,
    /// The published body of this node's record.
    published: Body,
    /// The body to publish next.
    staged: Option<Body>,
    publish_at: Option<Millis>,
    published_at: Option<Millis>,
    /// Recent versions of this epoch, each with its time and changed parts.
    history: VecDeque<(u64, Millis, Vec<PartKey>)>,
    broadcasts: BTreeMap<NodeId, Broadcast>,
    round_at: Option<Millis>,
    /// Each round moves this on by the interval of sustained changes.
    busy_until: Millis,
    /// When each node's full record was last requested.
    requested_at: BTreeMap<NodeId, Millis>,
}

impl Broadcaster {
    /// Creates the state. `boot_id` must differ for every start of this node.
    pub(super) fn new(epoch: u32, boot_id: u32) -> Self {
        Self {
            epoch: u64::from(epoch) << 32 | u64::from(boot_id),
            published: Body::default(),
            staged: None,
            publish_at: None,
            published_at: None,
            history: VecDeque::new(),
            broadcasts: BTreeMap::new(),
            round_at: None,
            busy_until: Millis(0),
            requested_at: BTreeMap::new(),
        }
    }

    pub(super) fn due(&self) -> Option<Millis> {
        self.publish_at.into_iter().chain(self.round_at).min()
    }

    pub(super) fn stop(&mut self) {
        self.broadcasts.clear();
        self.publish_at = None;
        self.round_at = None;
    }
}

impl Gossip {
    /// Sets the body of this node's record. Does nothing if it is unchanged.
    pub fn set_own(&mut self, now: Millis, body: Body) {
        let has_published = self.records.contains_key(&self.me);
        let published = has_published.then_some(&self.broadcaster.published);
        let last = self.broadcaster.staged.as_ref().or(published);
        if self.has_left || last == Some(&body) {
            return;
        }
        // A node without VXLAN may be behind a router that admits only peers that the node has
        // contacted.
        self.swim.set_includes_all(body.condition.lacks_vxlan);
        let is_exiting = body.is_back_soon;
        self.broadcaster.staged = Some(body);
        self.schedule_publish(now);
        if is_exiting {
            // Publish now, because the agent is about to exit.
            self.broadcaster.publish_at = Some(now);
        }
        self.process_swim_output(now);
    }

    /// Sets [`Body::floating_claims`] alone.
    pub(crate) fn set_floating_claims(&mut self, now: Millis, floating_claims: Vec<u8>) {
        let staged = self.broadcaster.staged.as_ref();
        let latest = staged.unwrap_or(&self.broadcaster.published);
        if latest.floating_claims != floating_claims && !self.has_left {
            self.broadcaster.staged = Some(Body {
                floating_claims,
                ..latest.clone()
            });
            self.schedule_publish(now);
        }
    }

    /// Returns whether `record` was signed by the process that now runs on `node`.
    pub(crate) fn is_from_current_start(&self, node: &NodeId, record: &Record) -> bool {
        record.stamp.epoch & u64::from(u32::MAX) == u64::from(self.boot_id(node))
    }

    /// Publishes and forwards changes if either is due.
    pub(super) fn broadcast_if_due(&mut self, now: Millis) {
        if self.broadcaster.publish_at.is_some_and(|at| at <= now) {
            self.broadcaster.publish_at = None;
            self.publish(now);
        }
        if self.broadcaster.round_at.is_some_and(|at| at <= now) {
            self.broadcaster.round_at = None;
            self.forward_round(now);
        }
    }

    /// Merges deltas received from `from`. If `should_forward`, they are forwarded.
    pub(super) fn merge_deltas(
        &mut self,
        now: Millis,
        from: &NodeId,
        deltas: Vec<Delta>,
        should_forward: bool,
    ) {
        let mut gaps = Vec::new();
        let mut has_lost_state = false;
        // A record that was missing here may be missing elsewhere too, unless this node lacked
        // many.
        let should_forward = should_forward || deltas.len() <= REPAIRED_MAX;
        for delta in deltas {
            if self.removed.contains(&delta.node) {
                continue;
            }
            if delta.node == self.me {
                self.handle_own_delta(now, from, &delta, &mut gaps);
                continue;
            }
            let local = self.records.get(&delta.node);
            if local.is_none() && self.records.len() >= NODES_MAX {
                self.drops.record(DropReason::TooManyNodes, from);
                continue;
            }
            match Record::merge(&*self.keys, local, &delta) {
                MergeOutcome::Updated(record) => {
                    self.store_record(now, from, delta, *record, should_forward)
                }
                MergeOutcome::Stale => {
                    let is_known = local.is_some_and(|local| local.stamp == delta.stamp);
                    // The owner sent an outdated version of its own record, so it has lost its
                    // state.
                    has_lost_state |= !is_known && delta.node == *from;
                    if is_known
                        && let Some(broadcast) = self.broadcaster.broadcasts.get_mut(&delta.node)
                    {
                        broadcast.informed.insert(from.clone());
                    }
                }
                MergeOutcome::Gap => gaps.push(delta.node),
                MergeOutcome::Invalid => self.drops.record(DropReason::BadRecord, from),
            }
        }
        if has_lost_state {
            self.send_records(from, [from.clone()]);
        }
        self.request_records(now, from, gaps);
    }

    /// Sends full records, split into messages of bounded size.
    pub(super) fn send_records(&mut self, to: &NodeId, nodes: impl IntoIterator<Item = NodeId>) {
        let Some(contact) = self.contact(to).cloned() else {
            return;
        };
        let mut deltas = Vec::new();
        let mut size = 0;
        for node in nodes {
            let Some(record) = self.records.get(&node) else {
                continue;
            };
            let delta = record.full_delta(&node);
            size += delta.estimated_len();
            deltas.push(delta);
            if size >= MESSAGE_TARGET_BYTES {
                self.send(
                    contact.clone(),
                    &GossipMessage::Records(std::mem::take(&mut deltas)),
                );
                size = 0;
            }
        }
        if !deltas.is_empty() {
            self.send(contact, &GossipMessage::Records(deltas));
        }
    }

    /// Requests full records, each at most once per `REQUEST_RETRY_MS`.
    pub(super) fn request_records(&mut self, now: Millis, peer: &NodeId, mut nodes: Vec<NodeId>) {
        let requested = &mut self.broadcaster.requested_at;
        requested.retain(|_, at| now.since(*at) < REQUEST_RETRY_MS);
        nodes.retain(|node| {
            !requested.contains_key(node) && requested.insert(node.clone(), now).is_none()
        });
        if let Some(contact) = self.contact(peer).cloned()
            && !nodes.is_empty()
        {
            self.send(contact, &GossipMessage::RequestRecords(nodes));
        }
    }

    pub(super) fn drop_record(&mut self, node: &NodeId) {
        self.broadcaster.broadcasts.remove(node);
        if self.records.remove(node).is_some() {
            self.out.changed.insert(node.clone());
        }
    }

    fn store_record(
        &mut self,
        now: Millis,
        from: &NodeId,
        delta: Delta,
        record: Record,
        should_forward: bool,
    ) {
        let node = delta.node.clone();
        self.records.insert(node.clone(), record);
        self.out.changed.insert(node);
        self.anti_entropy.record_change(now, self.swim.slowdown());
        if should_forward {
            let informed = BTreeSet::from([from.clone(), delta.node.clone()]);
            let first = self.next_round(now, ROUND_INTERVAL_MS / 2);
            self.queue_broadcast(first, delta, informed);
        }
    }

    /// Handles a delta of this node's own record. If it is newer than the local one, it comes from
    /// an earlier run, and this node starts a higher epoch. Only records with this node's signature
    /// count, so that no peer can inflate its epoch.
    fn handle_own_delta(
        &mut self,
        now: Millis,
        from: &NodeId,
        delta: &Delta,
        gaps: &mut Vec<NodeId>,
    ) {
        let own = self.records.get(&self.me);
        let is_same = own.is_some_and(|own| *own.signature == *delta.signature);
        let stamp = own.map_or(Stamp::default(), |own| own.stamp);
        if is_same || delta.stamp < stamp {
            return;
        }
        match Record::merge(&*self.keys, None, delta) {
            MergeOutcome::Updated(_) => {
                self.duplicates.record_signed(delta.stamp.epoch);
                if delta.stamp.epoch >= self.broadcaster.epoch {
                    let above = (delta.stamp.epoch >> 32).saturating_add(1) << 32;
                    self.broadcaster.epoch = above | u64::from(self.swim.me().boot_id);
                }
                self.broadcaster.history.clear();
                self.schedule_publish(now);
            }
            MergeOutcome::Gap => gaps.push(delta.node.clone()),
            MergeOutcome::Stale | MergeOutcome::Invalid => {
                self.drops.record(DropReason::BadRecord, from)
            }
        }
    }

    fn schedule_publish(&mut self, now: Millis) {
        let earliest = self
            .broadcaster
            .published_at
            .map(|at| at.plus(PUBLISH_INTERVAL_MS * self.swim.slowdown()));
        let at = earliest.map_or(now, |at| at.max(now));
        self.broadcaster.publish_at.get_or_insert(at);
    }

    fn publish(&mut self, now: Millis) {
        let local = self.records.get(&self.me);
        // If no body was set yet, publish the empty one, which retracts the record of an earlier
        // run.
        if let Some(staged) = self.broadcaster.staged.take() {
            self.broadcaster.published = staged;
        }
        let body = &self.broadcaster.published;
        let last = local.map_or(Stamp::default(), |local| local.stamp);
        let epoch = self.broadcaster.epoch;
        let is_new_epoch = local.is_none() || last.epoch != epoch;
        let version = if is_new_epoch { 1 } else { last.version + 1 };
        let record = Record::sign(&*self.keys, &self.me, Stamp { epoch, version }, body);
        let keys = match local {
            Some(local) => changed_keys(&local.parts(), &record.parts()),
            None => Vec::new(),
        };
        if !is_new_epoch && keys.is_empty() {
            return;
        }
        self.broadcaster.published_at = Some(now);
        let delta = self.broadcaster.delta(now, &self.me, &record, keys);
        self.records.insert(self.me.clone(), record);
        self.anti_entropy.record_change(now, self.swim.slowdown());
        self.queue_broadcast(now, delta, BTreeSet::from([self.me.clone()]));
    }

    fn queue_broadcast(&mut self, first: Millis, delta: Delta, informed: BTreeSet<NodeId>) {
        // With three rounds, a node hears of a change from three in four of its partners, and with
        // two from half of them. Digest comparison repairs a miss.
        let is_small = self.active.len() <= FAN_OUT * FAN_OUT;
        let rounds = if is_small || self.swim.slowdown() > 1 {
            2
        } else {
            3
        };
        let node = delta.node.clone();
        let broadcast = Broadcast {
            delta,
            rounds,
            informed,
        };
        self.broadcaster.broadcasts.insert(node, broadcast);
        self.broadcaster.round_at.get_or_insert(first);
    }

    /// Forwards pending changes to a few partners that may lack them.
    fn forward_round(&mut self, now: Millis) {
        let partners = self.swim.partners();
        if partners.is_empty() {
            // A member that comes up later gets the changes through digest comparison.
            self.broadcaster.broadcasts.clear();
            return;
        }
        let first = self.random.below(partners.len());
        let mut messages = Vec::new();
        for partner in partners[first..].iter().chain(&partners[..first]) {
            let node = &partner.node;
            if messages.len() >= FAN_OUT {
                break;
            }
            let mut deltas = Vec::new();
            let mut size = 0;
            for broadcast in self.broadcaster.broadcasts.values_mut() {
                if size < MESSAGE_TARGET_BYTES && broadcast.informed.insert(node.clone()) {
                    size += broadcast.delta.estimated_len();
                    deltas.push(broadcast.delta.clone());
                }
            }
            if !deltas.is_empty() {
                messages.push((partner.contact(), GossipMessage::Updates(deltas).encode()));
            }
        }
        self.out.messages.extend(messages);
        let busy_from = self.broadcaster.busy_until.max(now);
        self.broadcaster.busy_until = busy_from.plus(ROUND_INTERVAL_MS * self.size_factor());
        self.broadcaster.broadcasts.retain(|_, broadcast| {
            broadcast.rounds -= 1;
            broadcast.rounds > 0
        });
        if !self.broadcaster.broadcasts.is_empty() {
            self.broadcaster.round_at = Some(self.next_round(now, ROUND_INTERVAL_MS));
        }
    }

    /// Returns the time of the next round, which normally follows after `wait_ms`.
    fn next_round(&self, now: Millis, wait_ms: u64) -> Millis {
        let sustained_ms = ROUND_INTERVAL_MS * self.size_factor();
        let busy_ms = self.broadcaster.busy_until.since(now);
        let owed_ms = busy_ms
            .saturating_sub(BURST_ROUNDS * sustained_ms)
            .min(sustained_ms);
        now.plus(owed_ms.max(wait_ms * self.swim.slowdown()))
    }

    fn size_factor(&self) -> u64 {
        ((self.active.len() as u64 + 1) / MEMBERS_PER_INTERVAL).clamp(1, INTERVALS_MAX)
    }

    /// Returns how many times as long a change may take to spread as in a small, idle swarm.
    pub(crate) fn spread_factor(&self) -> u64 {
        self.size_factor().max(self.swim.slowdown())
    }
}

impl Broadcaster {
    /// Returns a delta of the changes within the window, or the full record if that is smaller.
    fn delta(&mut self, now: Millis, me: &NodeId, record: &Record, keys: Vec<PartKey>) -> Delta {
        let full = record.full_delta(me);
        let version = record.stamp.version;
        if version == 1 {
            self.history.clear();
            return full;
        }
        self.history.push_back((version, now, keys));
        while self.history.len() > 1
            && self.history.front().is_some_and(|(_, at, _)| {
                now.since(*at) > WINDOW_MS || self.history.len() > WINDOW_CHANGES_MAX
            })
        {
            self.history.pop_front();
        }
        let since = self.history.front().map_or(0, |(first, _, _)| first - 1);
        let changed: BTreeSet<&PartKey> =
            self.history.iter().flat_map(|(_, _, keys)| keys).collect();
        let mut parts = record.parts();
        let parts = changed
            .into_iter()
            .map(|key| (key.clone(), parts.remove(key)));
        let delta = record.delta(me, since, parts);
        if delta.estimated_len() < full.estimated_len() {
            delta
        } else {
            full
        }
    }
}
