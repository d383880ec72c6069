//! Anti-entropy, which repairs missed updates. Two nodes compare a root hash, then one hash per
//! bucket, then the entries of the buckets that differ.
//!
//! Invariant: two nodes with the same state exchange one short message, regardless of cluster size.
//! A digest covers the live members and the versions of their records. Dead members are left out,
//! so that they eventually expire everywhere.

use super::drop_counters::DropReason;
use super::identity::Identity;
use super::message::{BUCKETS, DigestEntry, GossipMessage};
use super::record::Stamp;
use super::swim::is_down;
use super::{Gossip, NODES_MAX};
use crate::wire::Contact;
use foca::Member;
use skep_model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Interval between comparisons with a random partner, in ms.
const IDLE_INTERVAL_MS: u64 = 30_000;
/// The comparison interval within [`RECENT_MS`] of a change, in ms.
const BUSY_INTERVAL_MS: u64 = 5_000;
/// How long a change counts as recent, in ms.
const RECENT_MS: u64 = 20_000;
/// Expected number of members that start an anti-entropy exchange as soon as a member comes up.
const JOIN_SYNC_PEERS: usize = 6;
/// Minimum interval between such comparisons on one node, in ms. Many members may come up at once.
const JOIN_SYNC_GAP_MS: u64 = 250;
/// A comparison with a trusted member waits this many ms for each member. The trusted members
/// together then get at most 50 a second.
const TRUSTED_MS_PER_MEMBER: u64 = 20;
/// Maximum number of entries in a response. The rest follow in the next comparison.
const ENTRIES_MAX: usize = 8_192;

#[derive(Default)]
pub(super) struct AntiEntropy {
    next_at: Option<Millis>,
    /// When to compare with a trusted member.
    trusted_at: Option<Millis>,
    changed_at: Option<Millis>,
    join_synced_at: Option<Millis>,
}

impl AntiEntropy {
    pub(super) fn due(&self) -> Option<Millis> {
        self.next_at.into_iter().chain(self.trusted_at).min()
    }

    pub(super) fn stop(&mut self) {
        self.next_at = None;
        self.trusted_at = None;
    }

    pub(super) fn record_change(&mut self, now: Millis, slowdown: u64) {
        self.changed_at = Some(now);
        let soon = now.plus(self.interval_ms(now, slowdown));
        if self.next_at.is_some_and(|at| at > soon) {
            self.next_at = Some(soon);
        }
    }

    fn interval_ms(&self, now: Millis, slowdown: u64) -> u64 {
        let is_busy = self.changed_at.is_some_and(|at| now.since(at) < RECENT_MS);
        if is_busy {
            (BUSY_INTERVAL_MS * slowdown).min(RECENT_MS)
        } else {
            IDLE_INTERVAL_MS
        }
    }
}

impl Gossip {
    /// Handles a member that came up. A few random members compare with it at once, and a node that
    /// was alone always does. This gives a new node the full state and reconciles the sides of a
    /// partition.
    pub(super) fn sync_with_new_member(&mut self, now: Millis, contact: Contact) {
        self.anti_entropy.record_change(now, self.swim.slowdown());
        self.anti_entropy
            .next_at
            .get_or_insert(now.plus(BUSY_INTERVAL_MS));
        let is_allowed = self
            .anti_entropy
            .join_synced_at
            .is_none_or(|at| now.since(at) >= JOIN_SYNC_GAP_MS);
        if is_allowed && self.random.below(self.active.len()) < JOIN_SYNC_PEERS {
            self.anti_entropy.join_synced_at = Some(now);
            let root = root_hash(&self.bucket_hashes());
            self.send(contact, &GossipMessage::RootHash(root));
        }
        // The comparison that has just run left out this member's record, because the member was
        // down. In an overload, the record can wait for the regular one.
        if !is_allowed && self.swim.slowdown() == 1 {
            let soon = Some(now.plus(JOIN_SYNC_GAP_MS));
            self.anti_entropy.next_at = self.anti_entropy.next_at.min(soon);
        }
    }

    pub(super) fn sync_with_trusted_soon(&mut self, now: Millis) {
        let wait_ms = TRUSTED_MS_PER_MEMBER * self.swim.len() as u64 * self.swim.slowdown();
        self.anti_entropy
            .trusted_at
            .get_or_insert(now.plus(wait_ms));
    }

    pub(super) fn sync_if_due(&mut self, now: Millis) {
        if self
            .anti_entropy
            .trusted_at
            .take_if(|at| *at <= now)
            .is_some()
        {
            let mut trusted = self.trusted_members();
            if !trusted.is_empty() {
                let contact = trusted.swap_remove(self.random.below(trusted.len()));
                self.send(
                    contact,
                    &GossipMessage::RootHash(root_hash(&self.bucket_hashes())),
                );
            }
        }
        if self.anti_entropy.next_at.is_none_or(|at| at > now) {
            return;
        }
        self.anti_entropy.next_at = None;
        let partners = self.swim.partners();
        if partners.is_empty() {
            return;
        }
        let contact = partners[self.random.below(partners.len())].contact();
        self.drop_orphan_records();
        let interval = self.anti_entropy.interval_ms(now, self.swim.slowdown());
        let jitter = self.random.below(interval as usize / 4) as u64;
        self.anti_entropy.next_at = Some(now.plus(interval - interval / 8 + jitter));
        let root = root_hash(&self.bucket_hashes());
        self.send(contact, &GossipMessage::RootHash(root));
    }

    pub(super) fn handle_message(&mut self, now: Millis, from: &NodeId, message: GossipMessage) {
        match message {
            GossipMessage::Updates(deltas) => self.merge_deltas(now, from, deltas, true),
            GossipMessage::Records(deltas) => self.merge_deltas(now, from, deltas, false),
            GossipMessage::RequestRecords(mut nodes) => {
                nodes.truncate(NODES_MAX);
                self.send_records(from, nodes);
            }
            GossipMessage::RootHash(theirs) => {
                let own = self.bucket_hashes();
                if root_hash(&own) != theirs {
                    self.reply(from, &GossipMessage::Buckets(own.to_vec()));
                }
            }
            GossipMessage::Buckets(theirs) => self.handle_buckets(from, &theirs),
            GossipMessage::Entries { buckets, entries } => {
                self.merge_entries(now, from, &entries);
                self.send_missing_entries(from, &buckets, &entries);
            }
            GossipMessage::MissingEntries(entries) => self.merge_entries(now, from, &entries),
            GossipMessage::Down(mut members) => {
                members.retain(|member| is_down(member) && member.id().node != self.me);
                members.retain(|member| self.swim.member(&member.id().node).is_some());
                let members = self.filter_untrusted(now, from, members);
                self.swim.merge_members(now, &members);
            }
            GossipMessage::Superseded(known) => {
                self.handle_claim(now, &known);
                if let Some(contact) = self.contact(from).cloned() {
                    self.announce_after_renewal(now, contact);
                }
            }
            GossipMessage::NatDetected(translation) => self.handle_nat_notice(from, translation),
            GossipMessage::LastHeard { node, ago_ms } => self.record_witness(now, node, ago_ms),
        }
    }

    fn handle_buckets(&mut self, from: &NodeId, theirs: &[u64]) {
        let own = self.bucket_hashes();
        let mut buckets = Vec::new();
        let mut entries = Vec::new();
        if theirs.len() != BUCKETS {
            self.drops.record(DropReason::Unreadable, from);
            return;
        }
        let mut local: BTreeMap<usize, Vec<DigestEntry>> = BTreeMap::new();
        for item in self.digest_entries() {
            local
                .entry(bucket_of(&item.id.node))
                .or_default()
                .push(item);
        }
        for n in (0..BUCKETS).filter(|n| own[*n] != theirs[*n]) {
            if entries.len() < ENTRIES_MAX {
                buckets.push(n as u8);
                entries.extend(local.remove(&n).unwrap_or_default());
            }
        }
        if !buckets.is_empty() {
            self.reply(from, &GossipMessage::Entries { buckets, entries });
        }
    }

    /// Merges a peer's entries: learns the live members, requests records that are newer there, and
    /// sends those that are newer here.
    fn merge_entries(&mut self, now: Millis, from: &NodeId, entries: &[DigestEntry]) {
        let known: BTreeMap<NodeId, Member<Identity>> = self
            .swim
            .all_members()
            .map(|member| (member.id().node.clone(), member.clone()))
            .collect();
        let mut alive = Vec::new();
        let mut down = Vec::new();
        let mut wanted = Vec::new();
        let mut newer = Vec::new();
        let mut capacity = NODES_MAX.saturating_sub(known.len());
        for entry in entries.iter().take(ENTRIES_MAX) {
            let node = &entry.id.node;
            if self.removed.contains(node) {
                continue;
            }
            if *node == self.me {
                self.handle_claim(now, &entry.id);
            } else {
                match known.get(node) {
                    Some(member) if is_down(member) && !entry.id.replaces(member.id()) => {
                        down.push(member.clone());
                        continue;
                    }
                    Some(member) if !entry.id.replaces(member.id()) => {}
                    None if capacity == 0 => continue,
                    known => {
                        capacity -= usize::from(known.is_none());
                        alive.push(Member::alive(entry.id.clone()));
                    }
                }
            }
            let own = self.stamp(node);
            if entry.stamp > own {
                wanted.push(node.clone());
            } else if entry.stamp < own {
                newer.push(node.clone());
            }
        }
        let alive = self.filter_untrusted(now, from, alive);
        self.swim.merge_members(now, &alive);
        if !down.is_empty() {
            self.reply(from, &GossipMessage::Down(down));
        }
        self.request_records(now, from, wanted);
        self.send_records(from, newer);
    }

    /// Sends the entries in these buckets that the peer lacks or has in an older version.
    fn send_missing_entries(&mut self, from: &NodeId, buckets: &[u8], entries: &[DigestEntry]) {
        let buckets: BTreeSet<usize> = buckets.iter().map(|n| usize::from(*n)).collect();
        let theirs: BTreeMap<&NodeId, &Identity> = entries
            .iter()
            .map(|entry| (&entry.id.node, &entry.id))
            .collect();
        let mut local = self.digest_entries();
        local.retain(|item| {
            let is_newer = theirs
                .get(&item.id.node)
                .is_none_or(|id| item.id.replaces(id));
            is_newer && buckets.contains(&bucket_of(&item.id.node))
        });
        local.truncate(ENTRIES_MAX);
        if !local.is_empty() {
            // The peer then requests the records that it lacks.
            self.reply(from, &GossipMessage::MissingEntries(local));
        }
    }

    fn reply(&mut self, to: &NodeId, message: &GossipMessage) {
        if let Some(contact) = self.contact(to).cloned() {
            self.send(contact, message);
        }
    }

    /// Returns the digest entries of all live members, including this node.
    fn digest_entries(&self) -> Vec<DigestEntry> {
        let all = self.swim.active().chain([self.swim.me()]);
        let all = all.filter(|id| !self.removed.contains(&id.node));
        all.map(|id| DigestEntry {
            id: id.clone(),
            stamp: self.stamp(&id.node),
        })
        .collect()
    }

    fn bucket_hashes(&self) -> [u64; BUCKETS] {
        let mut buckets = [0u64; BUCKETS];
        let all = self.swim.active().chain([self.swim.me()]);
        for id in all.filter(|id| !self.removed.contains(&id.node)) {
            let stamp = self.stamp(&id.node);
            let item = hash([
                id.node.0.as_bytes(),
                &id.incarnation.to_le_bytes(),
                &id.boot_id.to_le_bytes(),
                &stamp.epoch.to_le_bytes(),
                &stamp.version.to_le_bytes(),
            ]);
            // A sum does not depend on the order.
            let bucket = &mut buckets[bucket_of(&id.node)];
            *bucket = bucket.wrapping_add(item);
        }
        buckets
    }

    fn stamp(&self, node: &NodeId) -> Stamp {
        self.records
            .get(node)
            .map_or(Stamp::default(), |record| record.stamp)
    }

    /// Drops the records of nodes that SWIM no longer tracks.
    fn drop_orphan_records(&mut self) {
        let known: BTreeSet<&NodeId> = self
            .swim
            .all_members()
            .map(|member| &member.id().node)
            .chain([&self.me])
            .collect();
        let orphans: Vec<NodeId> = self
            .records
            .keys()
            .filter(|node| !known.contains(node))
            .cloned()
            .collect();
        for node in orphans {
            self.drop_record(&node);
        }
    }
}

fn root_hash(buckets: &[u64; BUCKETS]) -> u64 {
    let bytes: Vec<u8> = buckets.iter().flat_map(|sum| sum.to_le_bytes()).collect();
    hash([&bytes[..]])
}

fn bucket_of(node: &NodeId) -> usize {
    (hash([node.0.as_bytes()]) % BUCKETS as u64) as usize
}

/// Computes an FNV-1a hash, which is the same on every architecture. It is not collision-resistant,
/// but an attacker could only hide updates from itself.
fn hash<'a>(slices: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut sum = 0xcbf2_9ce4_8422_2325u64;
    for byte in slices.into_iter().flatten() {
        sum = (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // Mix in the upper bits, which are better distributed than the lower ones.
    sum ^ (sum >> 29)
}
