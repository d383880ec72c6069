//! Leaderless gossip: SWIM membership, and a signed record per node that every node stores.
//!
//! Members probe each other with datagrams (`swim`). Each node publishes one record (`record`).
//! Changes go at once to a few random members, which forward them for a few rounds (`broadcast`).
//! Periodic digest comparisons with a random member repair missed updates (`anti_entropy`). In a
//! large cluster, each node does all this with a fixed subset of the members (`neighbours`), and
//! more slowly in an overload (`pace`). It leaves out those that it cannot reach (`reach`).
//!
//! Invariants: a record is accepted only if its owner signed it, and a datagram only if its source
//! matches the sender that the transport authenticated. Idle traffic does not grow with the
//! cluster. The module does no I/O: time, randomness and bytes are arguments.
//!
//! The engine passes the authenticated sender as `from`, calls [`Gossip::wake`] at [`Gossip::due`],
//! and calls [`Gossip::take`] after every call.

mod anti_entropy;
mod broadcast;
mod drop_counters;
mod duplicate_id;
mod identity;
mod message;
mod nat;
mod neighbours;
mod pace;
mod pings;
mod reach;
mod record;
mod relays;
mod suspicion;
mod swim;
mod swim_codec;

pub use crate::wire::{Body, Condition, Endpoint, IMAGES_MAX, Images, Load};
pub use duplicate_id::DuplicateNode;
pub use nat::NatMapping;
pub(crate) use pace::MEMBERS_MIN as OVERLOAD_MEMBERS_MIN;
pub use record::{Keys, Record, Stamp};
pub(crate) use swim::PROBE_MS;

use crate::codec::gossip_parts;
use crate::wire::Contact;
use anti_entropy::AntiEntropy;
use broadcast::Broadcaster;
use drop_counters::{DropCounters, DropReason};
use duplicate_id::DuplicateDetector;
use foca::{Member, OwnedNotification, State};
use identity::{Identity, NodeKey};
use message::GossipMessage;
use nat::NatDetector;
use pings::Pings;
use skep_model::random::Random;
use skep_model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use swim::Swim;

/// Maximum number of tracked nodes, including dead ones. Limits what a malicious member can invent.
const NODES_MAX: usize = 16_384;
/// Minimum interval between identity renewals, in ms. Otherwise two nodes with the same key would
/// outbid each other at network speed.
const RENEW_INTERVAL_MS: u64 = 500;
/// Interval between announcements to nodes that are not up, in ms. They let the sides of a
/// partition find each other again.
const ANNOUNCE_INTERVAL_MS: u64 = 8_000;
/// The announcement interval while more nodes are down than up, in ms.
const ANNOUNCE_FAST_INTERVAL_MS: u64 = 2_000;
/// Range of the random `boot_id` number, which takes three bytes in every datagram.
const BOOT_ID_RANGE: usize = 1 << 20;
/// The step by which a renewal follows a forged incarnation. Much larger than what other members
/// accept in the same time.
const CLAIM_STEP: u64 = 1 << 32;
/// Number of times that a node ID alternates between two `boot_id` numbers before it is reported as
/// cloned.
const FLIPS_MAX: u32 = 4;

/// The output of gossip: data to send and observed changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipOutput {
    /// Datagrams to send, each at most [`crate::wire::DATAGRAM_MAX`] bytes.
    pub datagrams: Vec<(Contact, Vec<u8>)>,
    /// Payloads to send as [`crate::wire::Message::Gossip`].
    pub messages: Vec<(Contact, Vec<u8>)>,
    /// Members that came up, or changed their address while up.
    pub up: Vec<Contact>,
    /// Members that went down, with true for a graceful leave. A node is listed only in `up` or
    /// `down`, according to its current state.
    pub down: Vec<(NodeId, bool)>,
    /// Nodes whose record changed or was removed.
    pub changed: BTreeSet<NodeId>,
    /// Set if another node has this node's key.
    pub twin: Option<DuplicateNode>,
    /// Nodes whose key is used by two hosts, with both addresses.
    pub cloned: Vec<(NodeId, [SocketAddr; 2])>,
}

/// This node's gossip state.
pub struct Gossip {
    me: NodeId,
    started_at: Millis,
    swim: Swim,
    keys: Box<dyn Keys>,
    random: Random,
    /// The nodes to announce to: those that were ever up, and those passed to `announce`.
    contacts: BTreeMap<NodeId, Contact>,
    /// The members that are up.
    active: BTreeMap<NodeId, Contact>,
    removed: BTreeSet<NodeId>,
    records: BTreeMap<NodeId, Record>,
    broadcaster: Broadcaster,
    anti_entropy: AntiEntropy,
    announce_at: Option<Millis>,
    /// The highest incarnation that any peer has claimed for this node's ID.
    max_claimed: u64,
    renew_at: Option<Millis>,
    renewed_at: Option<Millis>,
    /// Peers to announce to after the renewal, because they consider this node dead or know another
    /// identity for it.
    pending_announces: BTreeMap<NodeId, Contact>,
    duplicates: DuplicateDetector,
    /// Per node ID: its previous `boot_id`, and how often it has alternated between two.
    flips: BTreeMap<NodeId, (u32, u32)>,
    nat: NatDetector,
    pings: Pings,
    has_left: bool,
    drops: DropCounters,
    out: GossipOutput,
}

impl Gossip {
    /// Creates the gossip state. `epoch` counts this node's starts. Pass 0 if that is unknown, and
    /// the peers will correct it.
    pub fn new(now: Millis, me: Contact, epoch: u32, seed: [u8; 32], keys: Box<dyn Keys>) -> Self {
        let mut random = Random::new(seed);
        let mut swim_seed = [0u8; 32];
        for chunk in swim_seed.chunks_mut(8) {
            chunk.copy_from_slice(&random.next_u64().to_le_bytes());
        }
        let identity = Identity {
            // Zero is reserved for placeholder identities.
            boot_id: 1 + random.below(BOOT_ID_RANGE) as u32,
            ..Identity::placeholder(&me)
        };
        Self {
            me: me.node,
            started_at: now,
            keys,
            random,
            contacts: BTreeMap::new(),
            active: BTreeMap::new(),
            removed: BTreeSet::new(),
            records: BTreeMap::new(),
            broadcaster: Broadcaster::new(epoch, identity.boot_id),
            swim: Swim::new(identity, Random::new(swim_seed)),
            anti_entropy: AntiEntropy::default(),
            announce_at: None,
            max_claimed: 0,
            renew_at: None,
            renewed_at: None,
            pending_announces: BTreeMap::new(),
            duplicates: DuplicateDetector::default(),
            flips: BTreeMap::new(),
            nat: NatDetector::default(),
            pings: Pings::default(),
            has_left: false,
            drops: DropCounters::default(),
            out: GossipOutput::default(),
        }
    }

    /// Announces this node to a member known from a join or the leader, unless it is already up at
    /// that address. The announcement is repeated until the member responds.
    pub fn announce(&mut self, now: Millis, contact: &Contact) {
        if contact.node == self.me || self.has_left || self.removed.contains(&contact.node) {
            return;
        }
        let known = self.contacts.insert(contact.node.clone(), contact.clone());
        if self.active.get(&contact.node) == Some(contact) {
            return;
        }
        if known.as_ref() != Some(contact) || !self.active.contains_key(&contact.node) {
            self.swim.announce(now, Identity::placeholder(contact));
        }
        self.process_swim_output(now);
    }

    /// Handles a new connection to a member. If the member was up at another address, the two
    /// exchange identities: both may have moved, and a node that moved sends no probes until a peer
    /// contacts it.
    pub fn linked(&mut self, now: Millis, contact: &Contact) {
        self.nat.on_connected(&contact.node);
        self.note_answer(&contact.node);
        match self.active.get(&contact.node) {
            None => self.announce(now, contact),
            Some(known) if known.addr != contact.addr && !self.has_left => {
                self.swim.announce(now, Identity::placeholder(contact));
                self.process_swim_output(now);
            }
            Some(_) => {}
        }
    }

    /// Handles a datagram whose sender the transport has authenticated as `from`.
    pub fn datagram(&mut self, now: Millis, from: &NodeId, bytes: &[u8]) {
        if self.has_left || self.removed.contains(from) {
            return;
        }
        let Some(packet) = Swim::parse(bytes) else {
            return self.drops.record(DropReason::Unreadable, from);
        };
        if packet.src.node != *from {
            return self.drops.record(DropReason::Forged, from);
        }
        if *from == self.me {
            self.handle_claim(now, &packet.src);
            return self.process_swim_output(now);
        }
        self.record_received(now, from);
        self.note_answer(from);
        let capacity = NODES_MAX.saturating_sub(self.swim.len());
        if packet.members.len() >= capacity && self.has_unknown_members(&packet) {
            return self.drops.record(DropReason::TooManyNodes, from);
        }
        for member in packet.members.iter().filter(|member| is_up(member)) {
            if member.id().node == self.me {
                self.handle_claim(now, member.id());
            }
        }
        let known = self.swim.member(from).map(Member::id);
        if let Some(known) = known.filter(|known| known.replaces(&packet.src)) {
            // The sender uses an outdated identity, which no member accepts. Notify it.
            let message = GossipMessage::Superseded(known.clone());
            self.send(packet.src.contact(), &message);
            return self.process_swim_output(now);
        }
        let me = self.swim.me();
        let was = me.incarnation;
        // `foca` silently drops datagrams for this node's earlier identity, so two nodes that both
        // moved would consider each other dead.
        let addressee = packet.addressee.as_ref();
        let is_for_old_identity = addressee.is_some_and(|id| id.node == me.node && me.replaces(id));
        if packet.declares_down && !self.pings.trusts(from) {
            // `foca` would stop answering probes until the renewal.
            if !is_for_old_identity {
                self.schedule_renewal(now);
            }
        } else {
            let members = self.filter_untrusted(now, from, packet.members.clone());
            self.swim.handle_datagram(now, bytes, &packet, &members);
        }
        self.process_swim_output(now);
        if is_for_old_identity || self.renew_at.is_some() || self.swim.me().incarnation != was {
            self.announce_after_renewal(now, packet.src.contact());
        }
    }

    /// Handles a message whose sender the transport has authenticated as `from`.
    pub fn message(&mut self, now: Millis, from: &NodeId, bytes: &[u8]) {
        if self.has_left || self.removed.contains(from) {
            return;
        }
        self.note_answer(from);
        match GossipMessage::decode(bytes) {
            Some(message) => self.handle_message(now, from, message),
            None => self.drops.record(DropReason::Unreadable, from),
        }
        self.process_swim_output(now);
    }

    /// Runs the timers. Call it at [`Gossip::due`]. Harmless at any other time.
    pub fn wake(&mut self, now: Millis) {
        if self.has_left {
            return;
        }
        self.swim.wake(now);
        if self.announce_at.is_some_and(|at| at <= now) {
            self.announce_at = None;
            self.announce_to_missing(now);
        }
        self.ping_if_due(now);
        self.check_reach_if_due(now);
        self.sync_if_due(now);
        self.process_swim_output(now);
    }

    /// Returns when to call [`Gossip::wake`], or `None` if there are no other nodes.
    pub fn due(&self) -> Option<Millis> {
        let timers = [
            self.swim.due(),
            self.broadcaster.due(),
            self.anti_entropy.due(),
            self.pings.due(),
            self.swim.reach.due(),
            self.announce_at,
            self.renew_at,
        ];
        timers.into_iter().flatten().min()
    }

    /// Changes this node's advertised address.
    pub fn moved(&mut self, now: Millis, addr: SocketAddr) {
        if self.has_left || self.swim.me().addr == addr {
            return;
        }
        let me = Identity {
            addr,
            incarnation: self.next_incarnation(),
            ..self.swim.me().clone()
        };
        self.renewed_at = Some(now);
        self.swim.change_identity(now, me);
        self.swim.reach.retry_soon(now, |_| true);
        self.process_swim_output(now);
    }

    /// Announces a graceful leave to the other members. Nothing is sent or received afterwards.
    pub fn leave(&mut self, now: Millis) {
        if self.has_left {
            return;
        }
        let me = Identity {
            incarnation: self.next_incarnation(),
            is_leaving: true,
            ..self.swim.me().clone()
        };
        self.swim.change_identity(now, me);
        self.swim.leave(now);
        self.process_swim_output(now);
        self.has_left = true;
        self.broadcaster.stop();
        self.anti_entropy.stop();
        self.pings.stop();
        self.swim.reach.stop();
        self.announce_at = None;
        self.renew_at = None;
    }

    /// Marks a member as gone after it announced its leave outside gossip, in case its leave
    /// datagrams were lost. If it is still alive, it receives the update and refutes it.
    pub fn farewell(&mut self, now: Millis, node: &NodeId) {
        let known = self.swim.member(node).filter(|known| is_up(known));
        if let Some(known) = known.map(Member::id).filter(|_| !self.has_left) {
            let contact = known.contact();
            // Use the same identity as its leave datagrams. Otherwise those would make it come up
            // and go down again.
            let gone = Identity {
                incarnation: known.incarnation.saturating_add(1),
                is_leaving: true,
                ..known.clone()
            };
            self.swim.merge_members(now, &[Member::down(gone)]);
            self.swim.announce(now, Identity::placeholder(&contact));
            self.process_swim_output(now);
        }
    }

    /// Drops all state of a node that was removed from the cluster, and ignores it from now on.
    pub fn forget(&mut self, now: Millis, node: &NodeId) {
        if *node == self.me || !self.removed.insert(node.clone()) {
            return;
        }
        self.contacts.remove(node);
        self.flips.remove(node);
        self.nat.remove(node);
        self.pings.remove(node);
        self.swim.reach.remove(NodeKey::new(node));
        self.drop_record(node);
        self.swim.remove(now, node);
        self.process_swim_output(now);
    }

    /// Accepts removed nodes again once they have rejoined.
    pub fn readmit(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.removed.retain(|node| !is_member(node));
    }

    /// Returns the output since the last call.
    pub fn take(&mut self) -> GossipOutput {
        self.withhold_from_unreached();
        std::mem::take(&mut self.out)
    }

    /// Returns a node's last known address, whether or not it is up.
    pub fn contact(&self, node: &NodeId) -> Option<&Contact> {
        self.active.get(node).or_else(|| self.contacts.get(node))
    }

    /// Returns the members that are up, excluding this node.
    pub fn members(&self) -> impl Iterator<Item = &Contact> {
        self.active.values()
    }

    pub fn is_up(&self, node: &NodeId) -> bool {
        self.active.contains_key(node)
    }

    /// Returns a node's record. Also covers this node and nodes that are down.
    pub fn record(&self, node: &NodeId) -> Option<&Record> {
        self.records.get(node)
    }

    /// Returns the newest Raft log format version that a node announces it can read.
    pub fn reads(&self, node: &NodeId) -> u16 {
        self.record(node).map_or(0, |record| {
            record.numeric_part(gossip_parts::MAX_LOG_VERSION)
        })
    }

    /// Returns the log format version that a manager needs but cannot read, or 0.
    pub fn lacks(&self, node: &NodeId) -> u16 {
        self.record(node).map_or(0, |record| {
            record.numeric_part(gossip_parts::REQUIRED_LOG_VERSION)
        })
    }

    /// Returns true if the node has announced that its agent is restarting.
    pub fn is_back_soon(&self, node: &NodeId) -> bool {
        self.record(node)
            .is_some_and(|record| record.part(gossip_parts::RESTARTING).is_some())
    }

    pub fn records(&self) -> impl Iterator<Item = (&NodeId, &Record)> {
        self.records.iter()
    }

    /// Processes the output of SWIM until there is none left.
    fn process_swim_output(&mut self, now: Millis) {
        loop {
            let output = self.swim.take();
            if output.notifications.is_empty() && output.datagrams.is_empty() {
                break;
            }
            self.out.datagrams.extend(output.datagrams);
            for notification in output.notifications {
                self.handle_notification(now, notification);
            }
            self.renew_if_due(now);
        }
        self.renew_if_due(now);
        let has_missing = self.contacts.len() > self.active.len();
        if self.announce_at.is_none() && has_missing && !self.has_left {
            let missing = self.contacts.len() - self.active.len();
            let is_urgent = missing > self.active.len();
            let interval = if is_urgent {
                ANNOUNCE_FAST_INTERVAL_MS
            } else {
                ANNOUNCE_INTERVAL_MS
            };
            let jitter = self.random.below(500) as u64;
            self.announce_at = Some(now.plus(interval + jitter));
        }
        self.broadcast_if_due(now);
        self.out.datagrams.extend(self.swim.take().datagrams);
    }

    fn handle_notification(&mut self, now: Millis, notification: OwnedNotification<Identity>) {
        match notification {
            OwnedNotification::MemberUp(id) => self.on_member_up(now, &id),
            OwnedNotification::MemberDown(id) => self.on_member_down(&id),
            OwnedNotification::Rename(old, new) => {
                self.record_flip(&old, &new);
                let active = self.active.get(&new.node);
                if active.is_some_and(|contact| contact.addr != new.addr) {
                    self.on_member_up(now, &new);
                }
            }
            // This node was wrongly declared dead.
            OwnedNotification::Defunct if !self.swim.me().is_leaving => self.schedule_renewal(now),
            OwnedNotification::Defunct
            | OwnedNotification::Active
            | OwnedNotification::Idle
            | OwnedNotification::Rejoin(_) => {}
        }
    }

    fn on_member_up(&mut self, now: Millis, id: &Identity) {
        if self.removed.contains(&id.node) {
            return self.swim.remove(now, &id.node);
        }
        self.pings.cancel(&id.node);
        self.swim.reach.retry_soon(now, |member| member == id.key);
        let contact = id.contact();
        // Nodes passed to `announce` are known to exist. Limit the number of others.
        if self.contacts.len() < NODES_MAX || self.contacts.contains_key(&id.node) {
            self.contacts.insert(id.node.clone(), contact.clone());
        }
        if self
            .active
            .insert(id.node.clone(), contact.clone())
            .is_none()
        {
            self.sync_with_new_member(now, contact.clone());
        }
        self.out.down.retain(|(node, _)| *node != id.node);
        self.out.up.retain(|known| known.node != id.node);
        self.out.up.push(contact);
    }

    fn on_member_down(&mut self, id: &Identity) {
        if self.active.remove(&id.node).is_none() {
            return;
        }
        self.pings.cancel(&id.node);
        self.swim.reach.note_down(id.key);
        if id.is_leaving {
            self.contacts.remove(&id.node);
        }
        self.out.up.retain(|known| known.node != id.node);
        self.out.down.push((id.node.clone(), id.is_leaving));
    }

    /// Announces this node to a few random nodes that are not up.
    fn announce_to_missing(&mut self, now: Millis) {
        const BATCH: usize = 2;
        let missing = self.contacts.len().saturating_sub(self.active.len());
        for _ in 0..BATCH.min(missing) {
            let pick = self.random.below(missing);
            let mut absent = self.contacts.values();
            let contact = absent
                .by_ref()
                .filter(|contact| !self.active.contains_key(&contact.node))
                .nth(pick);
            if let Some(contact) = contact {
                self.swim.announce(now, Identity::placeholder(contact));
            }
        }
    }

    /// Handles an identity that a peer reports for this node's ID.
    fn handle_claim(&mut self, now: Millis, claim: &Identity) {
        if claim.node != self.me {
            return;
        }
        let me = self.swim.me();
        let duplicate = self
            .duplicates
            .handle_claim(now, self.started_at, me, claim);
        if claim.replaces(me) {
            let is_other_boot = ![0, me.boot_id].contains(&claim.boot_id);
            let limit = identity::max_plausible(me.incarnation, CLAIM_STEP);
            self.max_claimed = self.max_claimed.max(claim.incarnation.min(limit));
            self.schedule_renewal(now);
            // Fetch the record signed by that identity, which shows whether it is a clone.
            let partners = self.swim.partners();
            if is_other_boot && !partners.is_empty() {
                let peer = partners[self.random.below(partners.len())].node.clone();
                self.request_records(now, &peer, vec![self.me.clone()]);
            }
        }
        if duplicate.is_some() {
            self.out.twin = duplicate;
        }
    }

    fn schedule_renewal(&mut self, now: Millis) {
        let earliest = self.renewed_at.map_or(now, |at| at.plus(RENEW_INTERVAL_MS));
        self.renew_at.get_or_insert(earliest.max(now));
    }

    fn renew_if_due(&mut self, now: Millis) {
        if self.has_left || self.renew_at.is_none_or(|at| at > now) {
            return;
        }
        self.renew_at = None;
        self.renewed_at = Some(now);
        let me = Identity {
            incarnation: self.next_incarnation(),
            ..self.swim.me().clone()
        };
        self.swim.change_identity(now, me);
        for (_, contact) in std::mem::take(&mut self.pending_announces) {
            self.swim.announce(now, Identity::placeholder(&contact));
        }
    }

    /// Returns an incarnation above every claimed one, including forged ones.
    fn next_incarnation(&self) -> u64 {
        let last = self.swim.me().incarnation.max(self.max_claimed);
        last.saturating_add(1)
    }

    /// Announces this node's identity to `contact`, after the renewal if one is pending.
    fn announce_after_renewal(&mut self, now: Millis, contact: Contact) {
        if self.renew_at.is_some() {
            self.pending_announces.insert(contact.node.clone(), contact);
        } else {
            self.swim.announce(now, Identity::placeholder(&contact));
            self.process_swim_output(now);
        }
    }

    /// Counts how often a node ID alternates between two `boot_id` numbers, to detect clones.
    fn record_flip(&mut self, old: &Identity, new: &Identity) {
        let is_full = self.flips.len() >= NODES_MAX && !self.flips.contains_key(&new.node);
        if old.boot_id == new.boot_id || is_full || self.removed.contains(&new.node) {
            return;
        }
        let flips = self
            .flips
            .entry(new.node.clone())
            .or_insert((old.boot_id, 0));
        if flips.0 != new.boot_id {
            *flips = (old.boot_id, flips.1.min(1));
            return;
        }
        *flips = (old.boot_id, flips.1 + 1);
        if flips.1 >= FLIPS_MAX {
            flips.1 = 0;
            let both = [old.addr, new.addr];
            self.out.cloned.push((new.node.clone(), both));
        }
    }

    fn has_unknown_members(&self, packet: &swim::SwimPacket) -> bool {
        let mut named = packet.members.iter().map(Member::id).chain([&packet.src]);
        named.any(|id| self.swim.member(&id.node).is_none())
    }

    fn send(&mut self, to: Contact, message: &GossipMessage) {
        self.out.messages.push((to, message.encode()));
    }
}

fn is_up(member: &Member<Identity>) -> bool {
    member.state() != State::Down
}

#[cfg(test)]
mod tests;
