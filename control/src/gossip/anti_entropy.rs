//! Anti-entropy, which repairs missed updates. Two nodes compare a root hash, then one hash per
//! bucket, then the entries of the buckets that differ.
//!
//! Invariant: two nodes with the same state exchange one short message, regardless of cluster size.
//! A digest covers the live members and the versions of their records. Dead members are left out,
//! so that they eventually expire everywhere.

use super::drop_counters::Why;
use super::identity::Identity;
use super::message::{BUCKETS, Entry, Say};
use super::record::Stamp;
use super::swim::is_down;
use super::{Gossip, NODES_MAX};
use crate::model::{Millis, NodeId};
use crate::wire::Contact;
use foca::Member;
use std::collections::{BTreeMap, BTreeSet};

/// Interval between comparisons with a random neighbour, in ms.
const QUIET_EVERY: u64 = 30_000;
/// The comparison interval within [`LATELY`] of a change, in ms.
const BUSY_EVERY: u64 = 5_000;
/// How long a change counts as recent, in ms.
const LATELY: u64 = 20_000;
/// Expected number of members that compare at once with a member that came up.
const GREETERS: usize = 6;
/// Minimum interval between such comparisons on one node, in ms. Many members may come up at once.
const REST: u64 = 250;
/// Maximum number of entries in a response. The rest follow in the next comparison.
const ENTRIES_MAX: usize = 8_192;

#[derive(Default)]
pub(super) struct Sync {
    at: Option<Millis>,
    changed_at: Option<Millis>,
    greeted_at: Option<Millis>,
}

impl Sync {
    pub(super) fn due(&self) -> Option<Millis> {
        self.at
    }

    pub(super) fn stop(&mut self) {
        self.at = None;
    }

    pub(super) fn something_changed(&mut self, now: Millis) {
        self.changed_at = Some(now);
        let soon = now.plus(BUSY_EVERY);
        if self.at.is_some_and(|at| at > soon) {
            self.at = Some(soon);
        }
    }

    fn every(&self, now: Millis) -> u64 {
        let is_busy = self.changed_at.is_some_and(|at| now.since(at) < LATELY);
        if is_busy { BUSY_EVERY } else { QUIET_EVERY }
    }
}

impl Gossip {
    /// Handles a member that came up. A few random members compare with it at once, and a node that
    /// was alone always does. This gives a new node the full state and reconciles the sides of a
    /// partition.
    pub(super) fn compare_with_new(&mut self, now: Millis, contact: Contact) {
        self.sync.something_changed(now);
        self.sync.at.get_or_insert(now.plus(BUSY_EVERY));
        let is_rested = self.sync.greeted_at.is_none_or(|at| now.since(at) >= REST);
        if is_rested && self.random.below(self.active.len()) < GREETERS {
            self.sync.greeted_at = Some(now);
            let root = root(&self.buckets());
            self.say(contact, &Say::Root(root));
        }
    }

    pub(super) fn compare_if_due(&mut self, now: Millis) {
        if self.sync.at.is_none_or(|at| at > now) {
            return;
        }
        self.sync.at = None;
        let near = self.swim.neighbours();
        if near.is_empty() {
            return;
        }
        let contact = near[self.random.below(near.len())].contact();
        self.drop_strangers();
        let every = self.sync.every(now);
        let jitter = self.random.below(every as usize / 4) as u64;
        self.sync.at = Some(now.plus(every - every / 8 + jitter));
        let root = root(&self.buckets());
        self.say(contact, &Say::Root(root));
    }

    pub(super) fn hear(&mut self, now: Millis, from: &NodeId, said: Say) {
        match said {
            Say::News(deltas) => self.take_deltas(now, from, deltas, true),
            Say::Records(deltas) => self.take_deltas(now, from, deltas, false),
            Say::Want(mut nodes) => {
                nodes.truncate(NODES_MAX);
                self.send_records(from, nodes);
            }
            Say::Root(theirs) => {
                let own = self.buckets();
                if root(&own) != theirs {
                    self.answer(from, &Say::Buckets(own.to_vec()));
                }
            }
            Say::Buckets(theirs) => self.hear_buckets(from, &theirs),
            Say::Entries { buckets, entries } => {
                self.hear_entries(now, from, &entries);
                self.answer_entries(from, &buckets, &entries);
            }
            Say::Lacking(entries) => self.hear_entries(now, from, &entries),
            Say::Down(mut members) => {
                members.retain(|member| is_down(member) && member.id().node != self.me);
                members.retain(|member| self.swim.known(&member.id().node).is_some());
                let members = self.vet(now, from, members);
                self.swim.learn(now, &members);
            }
            Say::Superseded(known) => {
                self.claim(now, &known);
                if let Some(contact) = self.contact(from).cloned() {
                    self.greet_later(now, contact);
                }
            }
            Say::Translated(seen) => self.hear_translated(from, seen),
            Say::LastHeard { node, ago_ms } => self.note_witness(now, node, ago_ms),
        }
    }

    fn hear_buckets(&mut self, from: &NodeId, theirs: &[u64]) {
        let own = self.buckets();
        let mut buckets = Vec::new();
        let mut entries = Vec::new();
        if theirs.len() != BUCKETS {
            self.refused.note(Why::Unreadable, from);
            return;
        }
        let mut lines: BTreeMap<usize, Vec<Entry>> = BTreeMap::new();
        for line in self.lines() {
            lines.entry(bucket(&line.id.node)).or_default().push(line);
        }
        for n in (0..BUCKETS).filter(|n| own[*n] != theirs[*n]) {
            if entries.len() < ENTRIES_MAX {
                buckets.push(n as u8);
                entries.extend(lines.remove(&n).unwrap_or_default());
            }
        }
        if !buckets.is_empty() {
            self.answer(from, &Say::Entries { buckets, entries });
        }
    }

    /// Merges a peer's entries: learns the live members, requests records that are newer there, and
    /// sends those that are newer here.
    fn hear_entries(&mut self, now: Millis, from: &NodeId, entries: &[Entry]) {
        let known: BTreeMap<NodeId, Member<Identity>> = self
            .swim
            .everyone()
            .map(|member| (member.id().node.clone(), member.clone()))
            .collect();
        let (mut alive, mut down) = (Vec::new(), Vec::new());
        let (mut wanted, mut newer) = (Vec::new(), Vec::new());
        let mut room = NODES_MAX.saturating_sub(known.len());
        for entry in entries.iter().take(ENTRIES_MAX) {
            let node = &entry.id.node;
            if self.removed.contains(node) {
                continue;
            }
            if *node == self.me {
                self.claim(now, &entry.id);
            } else {
                match known.get(node) {
                    Some(member) if is_down(member) && !entry.id.replaces(member.id()) => {
                        down.push(member.clone());
                        continue;
                    }
                    Some(member) if !entry.id.replaces(member.id()) => {}
                    None if room == 0 => continue,
                    known => {
                        room -= usize::from(known.is_none());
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
        let alive = self.vet(now, from, alive);
        self.swim.learn(now, &alive);
        if !down.is_empty() {
            self.answer(from, &Say::Down(down));
        }
        self.ask(now, from, wanted);
        self.send_records(from, newer);
    }

    /// Sends the entries in these buckets that the peer lacks or has in an older version.
    fn answer_entries(&mut self, from: &NodeId, buckets: &[u8], entries: &[Entry]) {
        let buckets: BTreeSet<usize> = buckets.iter().map(|n| usize::from(*n)).collect();
        let theirs: BTreeMap<&NodeId, &Identity> = entries
            .iter()
            .map(|entry| (&entry.id.node, &entry.id))
            .collect();
        let mut lines = self.lines();
        lines.retain(|line| {
            let is_newer = theirs
                .get(&line.id.node)
                .is_none_or(|id| line.id.replaces(id));
            is_newer && buckets.contains(&bucket(&line.id.node))
        });
        lines.truncate(ENTRIES_MAX);
        if !lines.is_empty() {
            // The peer then requests the records that it lacks.
            self.answer(from, &Say::Lacking(lines));
        }
    }

    fn answer(&mut self, to: &NodeId, said: &Say) {
        if let Some(contact) = self.contact(to).cloned() {
            self.say(contact, said);
        }
    }

    /// Returns the digest entries of all live members, including this node.
    fn lines(&self) -> Vec<Entry> {
        let all = self.swim.active().chain([self.swim.me()]);
        let all = all.filter(|id| !self.removed.contains(&id.node));
        all.map(|id| Entry {
            id: id.clone(),
            stamp: self.stamp(&id.node),
        })
        .collect()
    }

    fn buckets(&self) -> [u64; BUCKETS] {
        let mut buckets = [0u64; BUCKETS];
        let all = self.swim.active().chain([self.swim.me()]);
        for id in all.filter(|id| !self.removed.contains(&id.node)) {
            let stamp = self.stamp(&id.node);
            let line = hash([
                id.node.0.as_bytes(),
                &id.incarnation.to_le_bytes(),
                &id.life.to_le_bytes(),
                &stamp.epoch.to_le_bytes(),
                &stamp.version.to_le_bytes(),
            ]);
            // A sum does not depend on the order.
            let bucket = &mut buckets[bucket(&id.node)];
            *bucket = bucket.wrapping_add(line);
        }
        buckets
    }

    fn stamp(&self, node: &NodeId) -> Stamp {
        self.records
            .get(node)
            .map_or(Stamp::default(), |record| record.stamp)
    }

    /// Drops the records of nodes that SWIM no longer tracks.
    fn drop_strangers(&mut self) {
        let known: BTreeSet<&NodeId> = self
            .swim
            .everyone()
            .map(|member| &member.id().node)
            .chain([&self.me])
            .collect();
        let strangers: Vec<NodeId> = self
            .records
            .keys()
            .filter(|node| !known.contains(node))
            .cloned()
            .collect();
        for node in strangers {
            self.drop_record(&node);
        }
    }
}

fn root(buckets: &[u64; BUCKETS]) -> u64 {
    let bytes: Vec<u8> = buckets.iter().flat_map(|sum| sum.to_le_bytes()).collect();
    hash([&bytes[..]])
}

fn bucket(node: &NodeId) -> usize {
    (hash([node.0.as_bytes()]) % BUCKETS as u64) as usize
}

/// Computes an FNV-1a hash, which is the same on every architecture. It is not collision-resistant,
/// but an attacker could only hide updates from itself.
fn hash<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut sum = 0xcbf2_9ce4_8422_2325u64;
    for byte in pieces.into_iter().flatten() {
        sum = (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    // Mix in the upper bits, which are better distributed than the lower ones.
    sum ^ (sum >> 29)
}
