//! Finds the members that are *out of reach*: other members keep them up, but they never answer
//! this node, as when both are behind NAT.
//!
//! Invariants: gossip sends such a member nothing but a ping at growing intervals, because each
//! datagram would start a handshake. SWIM still probes it through members that answer, so its death
//! is detected as fast as any other.

use super::Gossip;
use super::identity::{Identity, NodeKey};
use skep_model::{Millis, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A member that has missed a probe is pinged this often before it counts as out of reach.
const TRIAL_PINGS: u8 = 3;
/// Interval between those pings, in ms. Together they outlast the detection of a dead member.
const TRIAL_INTERVAL_MS: u64 = 2_500;
/// The longest pause between two pings of a member that is out of reach, in ms. A handshake that
/// nobody answers takes about 7 kB.
const PAUSE_MS_MAX: u64 = 300_000;
/// Maximum number of such members that a node's record names.
const NAMED_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Reach {
    /// The members that have sent something since they last missed a probe.
    answering: BTreeSet<NodeKey>,
    silent: BTreeMap<NodeKey, Silence>,
    /// Members out of reach whose ping is in the current output.
    pinged: BTreeSet<NodeKey>,
    has_changed: bool,
}

struct Silence {
    node: NodeId,
    /// Each pause is as long as the time since then.
    since: Millis,
    next_at: Millis,
    trial_pings: u8,
    is_out_of_reach: bool,
}

impl Reach {
    pub(super) fn due(&self) -> Option<Millis> {
        self.silent.values().map(|silence| silence.next_at).min()
    }

    pub(super) fn is_answering(&self, member: NodeKey) -> bool {
        self.answering.contains(&member)
    }

    pub(super) fn is_out_of_reach(&self, member: NodeKey) -> bool {
        self.silent
            .get(&member)
            .is_some_and(|silence| silence.is_out_of_reach)
    }

    pub(super) fn has_any_out_of_reach(&self) -> bool {
        self.out_of_reach().next().is_some()
    }

    pub(super) fn note_missed_probe(&mut self, now: Millis, member: &Identity) {
        self.answering.remove(&member.key);
        self.silent.entry(member.key).or_insert_with(|| Silence {
            node: member.node.clone(),
            since: now,
            next_at: now.plus(TRIAL_INTERVAL_MS),
            trial_pings: 0,
            is_out_of_reach: false,
        });
    }

    /// Ends a member's trial, because its death explains its silence. A member that was out of
    /// reach stays so, or the announcements to it would start the handshakes again.
    pub(super) fn note_down(&mut self, member: NodeKey) {
        self.answering.remove(&member);
        if self.is_out_of_reach(member) {
            self.has_changed = true;
        } else {
            self.silent.remove(&member);
        }
    }

    /// Starts the pauses from the beginning, because the member or this node may be somewhere else.
    pub(super) fn retry_soon(&mut self, now: Millis, is_affected: impl Fn(NodeKey) -> bool) {
        for (member, silence) in &mut self.silent {
            if silence.is_out_of_reach && is_affected(*member) {
                silence.since = now;
                silence.next_at = now;
                self.has_changed = true;
            }
        }
    }

    pub(super) fn remove(&mut self, member: NodeKey) {
        self.answering.remove(&member);
        self.has_changed |= self.silent.remove(&member).is_some();
    }

    pub(super) fn stop(&mut self) {
        self.silent.clear();
    }

    fn out_of_reach(&self) -> impl Iterator<Item = &NodeId> {
        let judged = self
            .silent
            .values()
            .filter(|silence| silence.is_out_of_reach);
        judged.map(|silence| &silence.node)
    }
}

impl Gossip {
    /// Returns true if `node` answers other members, or did until it went down, but not this node.
    pub(crate) fn is_out_of_reach(&self, node: &NodeId) -> bool {
        let reach = &self.swim.reach;
        reach.has_any_out_of_reach() && reach.is_out_of_reach(NodeKey::new(node))
    }

    /// Returns the first members that are out of reach, for this node's record.
    pub(crate) fn named_out_of_reach(&self) -> Vec<NodeId> {
        let up = self
            .swim
            .reach
            .out_of_reach()
            .filter(|node| self.is_up(node));
        up.take(NAMED_MAX).cloned().collect()
    }

    /// Returns whether [`Gossip::named_out_of_reach`] may have changed.
    pub(crate) fn take_reach_changed(&mut self) -> bool {
        std::mem::take(&mut self.swim.reach.has_changed)
    }

    /// Notes that `node` itself has sent something to this node, or has connected to it.
    pub(super) fn note_answer(&mut self, node: &NodeId) {
        let member = NodeKey::new(node);
        let reach = &mut self.swim.reach;
        // Only known members, so that the set is as bounded as they are.
        if self.active.contains_key(node) {
            reach.answering.insert(member);
        }
        if reach
            .silent
            .remove(&member)
            .is_some_and(|silence| silence.is_out_of_reach)
        {
            self.on_reach_changed(node.clone());
        }
    }

    /// Pings the silent members that are due, and judges those whose trial is over.
    pub(super) fn check_reach_if_due(&mut self, now: Millis) {
        let trial_interval_ms = TRIAL_INTERVAL_MS * self.swim.slowdown();
        let reach = &mut self.swim.reach;
        let mut to_ping = Vec::new();
        let mut judged = Vec::new();
        for (member, silence) in &mut reach.silent {
            if silence.next_at > now {
                continue;
            }
            let pause_ms = now
                .since(silence.since)
                .clamp(trial_interval_ms, PAUSE_MS_MAX);
            if silence.is_out_of_reach {
                silence.next_at = now.plus(pause_ms);
                reach.pinged.insert(*member);
                to_ping.push(silence.node.clone());
            } else if silence.trial_pings < TRIAL_PINGS {
                silence.trial_pings += 1;
                silence.next_at = now.plus(trial_interval_ms);
                to_ping.push(silence.node.clone());
            } else {
                silence.is_out_of_reach = true;
                silence.next_at = now.plus(pause_ms);
                judged.push(silence.node.clone());
            }
        }
        for node in to_ping {
            match self.contact(&node).map(Identity::placeholder) {
                Some(to) => self.swim.announce(now, to),
                None => self.swim.reach.remove(NodeKey::new(&node)),
            }
        }
        for node in judged {
            log::warn!("node {node} is up, but this node cannot reach it");
            self.on_reach_changed(node);
        }
    }

    /// Drops from the output what is for members out of reach, except their pings.
    pub(super) fn withhold_from_unreached(&mut self) {
        let reach = &mut self.swim.reach;
        let pinged = std::mem::take(&mut reach.pinged);
        if !reach.has_any_out_of_reach() {
            return;
        }
        for output in [&mut self.out.datagrams, &mut self.out.messages] {
            output.retain(|(to, _)| {
                let member = NodeKey::new(&to.node);
                !reach.is_out_of_reach(member) || pinged.contains(&member)
            });
        }
    }

    fn on_reach_changed(&mut self, node: NodeId) {
        self.swim.reach.has_changed = true;
        self.swim.reselect_partners();
        self.out.changed.insert(node);
    }
}
