//! Direct pings beside SWIM's random probes.
//!
//! They notice within a fraction of a second that a node's stall is over, and
//! they check what an untrusted member says about other nodes.
//!
//! Invariant: under [`Gossip::trust_only`], only a trusted member or a node's own
//! silence marks that node down, and only they or the node itself change its
//! address.

use super::identity::Identity;
use super::message::GossipMessage;
use super::neighbours::PARTNERS;
use super::swim::is_down;
use super::{Gossip, NODES_MAX, PROBE_MS};
use crate::stalls::STALL_MS_MAX;
use crate::wire::Contact;
use foca::{Member, State};
use skep_model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Interval between pings of one node, in ms.
const PING_INTERVAL_MS: u64 = 200;
/// Maximum number of nodes pinged at the same time.
const TARGETS_MAX: usize = 128;
/// An unknown node is pinged only while there are fewer ping targets than this in total, because a
/// malicious member can invent unknown nodes.
const UNKNOWN_TARGETS_MAX: usize = 32;
/// In a large swarm, a node verifies this many claims at once, and then one in each interval.
const VERIFY_BURST: u64 = 4;
const VERIFY_INTERVAL_MS: u64 = 2_000;
/// An untrusted member may raise this node's SWIM incarnation up to here. Near
/// the end of its range the node could not refute a suspicion any more.
const INCARNATION_MAX: foca::Incarnation = 10_000;

struct PingTarget {
    contact: Contact,
    next_at: Millis,
    until: Millis,
    /// It is up here, and is declared down unless it answers in time.
    is_suspect: bool,
}

#[derive(Default)]
pub(super) struct Pings {
    targets: BTreeMap<NodeId, PingTarget>,
    /// When each node's last datagram arrived here.
    received_at: BTreeMap<NodeId, Millis>,
    /// When each node's last datagram arrived at another member, as reported by that member.
    witnessed_at: BTreeMap<NodeId, Millis>,
    /// One of these times has changed for a node that is down.
    has_changed: bool,
    /// Each verification moves this on by its interval.
    verifying_until: Millis,
    /// `None`: every member is trusted.
    trusted: Option<BTreeSet<NodeId>>,
}

impl Pings {
    pub(super) fn due(&self) -> Option<Millis> {
        let targets = self.targets.values();
        targets.map(|it| it.next_at.min(it.until)).min()
    }

    pub(super) fn remove(&mut self, node: &NodeId) {
        self.targets.remove(node);
        self.received_at.remove(node);
        self.witnessed_at.remove(node);
    }

    pub(super) fn cancel(&mut self, node: &NodeId) {
        self.targets.remove(node);
    }

    pub(super) fn stop(&mut self) {
        self.targets.clear();
    }

    pub(super) fn trusts(&self, node: &NodeId) -> bool {
        self.trusted.as_ref().is_none_or(|all| all.contains(node))
    }

    fn start(&mut self, now: Millis, contact: Contact, duration_ms: u64, is_suspect: bool) {
        if self.targets.len() < TARGETS_MAX {
            let entry = self.targets.entry(contact.node.clone());
            entry.or_insert(PingTarget {
                contact,
                next_at: now,
                until: now.plus(duration_ms),
                is_suspect,
            });
        }
    }
}

impl Gossip {
    /// Accepts claims about other nodes only from these members; `None`: from all.
    pub(crate) fn trust_only(&mut self, trusted: Option<BTreeSet<NodeId>>) {
        self.pings.trusted = trusted;
    }

    /// Returns the number that a node's process drew at its start.
    pub(crate) fn boot_id(&self, node: &NodeId) -> u32 {
        if self.swim.me().node == *node {
            return self.swim.me().boot_id;
        }
        self.swim
            .member(node)
            .map_or(0, |member| member.id().boot_id)
    }

    /// Returns the members that have missed a probe, and are not down yet.
    pub(crate) fn suspects(&self) -> BTreeSet<NodeId> {
        let suspects = self
            .swim
            .all_members()
            .filter(|it| it.state() == State::Suspect);
        let reported = self.pings.targets.iter().filter(|(_, it)| it.is_suspect);
        let all = suspects
            .map(|it| &it.id().node)
            .chain(reported.map(|it| it.0));
        all.cloned().collect()
    }

    /// Asks a node for a datagram.
    pub(crate) fn ping(&mut self, now: Millis, node: &NodeId) {
        if let Some(to) = self.contact(node).map(Identity::placeholder) {
            self.swim.announce(now, to);
            self.process_swim_output(now);
        }
    }

    /// Returns the minimum time from a node's failure until it is declared down, in ms.
    pub(crate) fn detection_ms(&self) -> u64 {
        PROBE_MS + self.swim.suspicion_ms()
    }

    /// Returns the factor by which an overload lengthens gossip's timeouts.
    pub(crate) fn slowdown(&self) -> u64 {
        self.swim.slowdown()
    }

    /// Returns when a node's last datagram arrived here or at a witness.
    pub(crate) fn last_received(&self, node: &NodeId) -> Option<Millis> {
        let both = [&self.pings.received_at, &self.pings.witnessed_at];
        both.iter().filter_map(|it| it.get(node).copied()).max()
    }

    /// Returns whether [`Gossip::last_received`] has changed for a node that is down.
    pub(crate) fn take_received_changed(&mut self) -> bool {
        std::mem::take(&mut self.pings.has_changed)
    }

    /// Follows up on a node that went down: reports to the managers when its last datagram arrived
    /// here, and pings it for as long as a stall can last. Among the workers, only those that it
    /// recently contacted do so, which keeps the traffic constant.
    pub(crate) fn watch_for_return(&mut self, now: Millis, node: &NodeId, managers: &[NodeId]) {
        let ago_ms = self.pings.received_at.get(node).map(|at| now.since(*at));
        let ago_ms = ago_ms.filter(|ago_ms| *ago_ms <= STALL_MS_MAX);
        if let Some(ago_ms) = ago_ms {
            let message = GossipMessage::LastHeard {
                node: node.clone(),
                ago_ms,
            };
            let up = managers.iter().filter_map(|it| self.active.get(it));
            let messages = up.map(|to| (to.clone(), message.encode()));
            self.out.messages.extend(messages);
        }
        let should_ping =
            ago_ms.is_some() || managers.contains(&self.me) || managers.contains(node);
        if let Some(contact) = self.contact(node).filter(|_| should_ping).cloned() {
            self.pings.start(now, contact, STALL_MS_MAX, false);
        }
    }

    /// Notes a datagram that `from` sent itself.
    pub(super) fn record_received(&mut self, now: Millis, from: &NodeId) {
        let pings = &mut self.pings;
        if let Some(at) = pings.received_at.get_mut(from) {
            *at = now;
        } else if pings.received_at.len() < NODES_MAX {
            pings.received_at.insert(from.clone(), now);
        }
        if self.active.contains_key(from) {
            pings.cancel(from)
        } else {
            pings.has_changed = true;
        }
    }

    pub(super) fn record_witness(&mut self, now: Millis, node: NodeId, ago_ms: u64) {
        if self.contacts.contains_key(&node) {
            self.pings.has_changed = true;
            let at = self.pings.witnessed_at.entry(node).or_default();
            *at = Millis(now.0.saturating_sub(ago_ms)).max(*at);
        }
    }

    pub(super) fn ping_if_due(&mut self, now: Millis) {
        let expired = self.pings.targets.extract_if(.., |_, it| it.until <= now);
        for (node, target) in expired {
            // Unsent pings mean that this process was stalled.
            if target.is_suspect && target.next_at >= target.until {
                self.swim.declare_down(now, &node);
            }
        }
        for target in self.pings.targets.values_mut() {
            if target.next_at <= now {
                target.next_at = now.plus(PING_INTERVAL_MS * self.swim.slowdown());
                self.swim
                    .announce(now, Identity::placeholder(&target.contact));
            }
        }
    }

    /// Returns the part of `members` that `from` is trusted with, and starts to
    /// check the rest.
    pub(super) fn filter_untrusted(
        &mut self,
        now: Millis,
        from: &NodeId,
        mut members: Vec<Member<Identity>>,
    ) -> Vec<Member<Identity>> {
        if self.pings.trusts(from) {
            return members;
        }
        members.retain(|member| {
            let node = &member.id().node;
            if *node == self.me {
                return self.accept_own_update(now, member);
            }
            if node != from && !self.removed.contains(node) {
                self.verify_claim(now, member);
            }
            node == from
        });
        members
    }

    /// Returns true if an untrusted update about this node may be passed to `foca`. `foca` stops
    /// answering probes once this node is reported down, so this node renews its identity instead.
    fn accept_own_update(&mut self, now: Millis, member: &Member<Identity>) -> bool {
        let is_refutable = !is_down(member) && member.incarnation() < INCARNATION_MAX;
        if !is_refutable && member.state() != State::Alive && member.id() == self.swim.me() {
            self.schedule_renewal(now);
        }
        is_refutable
    }

    /// Verifies a claim about a node by pinging that node directly.
    fn verify_claim(&mut self, now: Millis, claim: &Member<Identity>) {
        let node = &claim.id().node;
        // Its silence would prove nothing.
        if self.is_out_of_reach(node) {
            return;
        }
        let known = self.swim.member(node).map(Member::id);
        if known.is_some_and(|known| known.replaces(claim.id())) {
            return;
        }
        let is_newer = known.is_none_or(|known| claim.id().replaces(known));
        let received_at = self.pings.received_at.get(node);
        if received_at.is_some_and(|at| now.since(*at) < PROBE_MS) {
            return;
        }
        // Never at the claimed address if one is known: the dial would fail.
        let contact = self.contact(node).cloned();
        let (contact, duration_ms, is_suspect) = match (claim.state(), contact) {
            _ if self.pings.targets.contains_key(node) => return,
            (State::Alive, Some(contact)) if is_newer => (contact, PING_INTERVAL_MS, false),
            (State::Alive, None) if is_newer && self.pings.targets.len() < UNKNOWN_TARGETS_MAX => {
                (claim.id().contact(), PING_INTERVAL_MS, false)
            }
            (State::Suspect | State::Down, Some(contact)) if self.is_up(node) => {
                (contact, self.swim.suspicion_ms(), true)
            }
            _ => return,
        };
        if self.may_verify(now, claim) {
            self.pings.start(now, contact, duration_ms, is_suspect);
        }
    }

    /// Limits the rate of verifications in a large swarm, where each member would otherwise connect
    /// to every other at once. A comparison with a trusted member settles the remaining claims.
    fn may_verify(&mut self, now: Millis, claim: &Member<Identity>) -> bool {
        let is_trusted = self.pings.trusts(&self.me);
        if is_trusted || self.swim.len() < PARTNERS || self.trusted_members().is_empty() {
            return true;
        }
        // Only a likely failure is worth a new connection, and an overload makes false suspicions.
        let is_urgent = claim.state() != State::Alive && self.swim.slowdown() == 1;
        if !is_urgent && !self.swim.is_neighbour(claim.id()) {
            self.sync_with_trusted_soon(now);
            return false;
        }
        let interval_ms = VERIFY_INTERVAL_MS * self.swim.slowdown();
        let busy_until = self.pings.verifying_until.max(now).plus(interval_ms);
        let is_allowed = busy_until.since(now) <= VERIFY_BURST * interval_ms;
        if is_allowed {
            self.pings.verifying_until = busy_until;
        } else {
            self.sync_with_trusted_soon(now)
        }
        is_allowed
    }

    /// Returns the trusted members that are up, unless all are trusted.
    pub(super) fn trusted_members(&self) -> Vec<Contact> {
        let trusted = self.pings.trusted.iter().flatten();
        trusted
            .filter_map(|it| self.active.get(it))
            .cloned()
            .collect()
    }
}
