//! The other nodes' claims, and when a silent holder counts as lost.
//!
//! Invariant: silence counts only while gossip doubts the node too, so one broken path moves nothing.

use super::{Claim, Claims, Link, Local, Plan, TARGETS_MAX, Target};
use crate::gossip::Gossip;
use crate::stalls::{STALL_MS_MAX, Stalls};
use skep_model::{Millis, NodeId, ServiceId};
use std::collections::{BTreeMap, BTreeSet};

/// A suspect on a steady link is lost after pings for this long, in ms.
const PINGING_MS: u64 = 750;
/// It must also have sent nothing for this long, in ms. VRRP waits for 3,600.
const SILENCE_MS: u64 = 2_500;
/// The wait if all nodes fall silent at once, in ms. This node's own link has probably stalled.
const OWN_STALL_MS: u64 = 4_500;
/// The wait on a link that stalls, in ms. The stalls of its two ends can add up.
const STALLING_MS: u64 = 10_000;
/// A node that is heard and still down cannot hear. It is lost after this many times the wait.
const DEAF_FACTOR: u64 = 4;
/// Gaps in all incoming datagrams, and for how long after each a silence proves nothing, in ms.
const GAPS_MS: [(u64, u64); 2] = [(2_000, SILENCE_MS), (1_000, PINGING_MS)];
/// Larger claims are ignored, in bytes.
const CLAIMS_BYTES_MAX: usize = TARGETS_MAX * 512;

#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) claims: Claims,
    /// The labelled services of which it has a healthy task.
    pub(super) serves: BTreeSet<ServiceId>,
    /// Since when it is suspected or down.
    pub(super) doubted_at: Option<Millis>,
    pub(super) stalls: Stalls,
}

#[derive(Debug, Default)]
pub(super) struct Peers {
    pub(super) all: BTreeMap<NodeId, Peer>,
    received_at: Millis,
    recovering_until: Millis,
}

impl Peers {
    /// Decodes a node's record again.
    pub(super) fn read(&mut self, gossip: &Gossip, plan: &Plan, node: &NodeId) {
        let Some(record) = gossip.record(node) else {
            return drop(self.all.remove(node));
        };
        let peer = self.all.entry(node.clone()).or_default();
        let bytes = record
            .floating_claims()
            .filter(|it| it.len() <= CLAIMS_BYTES_MAX);
        let mut claims: Claims = bytes
            .and_then(|it| crate::codec::decode(it).ok())
            .unwrap_or_default();
        if claims.stations.is_empty() {
            // Its agent is starting, and its kernel may still answer.
            claims.stations = std::mem::take(&mut peer.claims.stations);
        }
        if gossip.is_up(node) && !gossip.is_from_current_start(node, record) {
            claims.targets.clear();
        }
        peer.claims = claims;
        let serving = record.body().endpoints.into_values().filter(|it| it.serves);
        peer.serves = serving
            .map(|it| it.service)
            .filter(|it| plan.has(it))
            .collect();
    }

    pub(super) fn update_doubts(
        &mut self,
        now: Millis,
        gossip: &Gossip,
        suspects: &BTreeSet<NodeId>,
    ) {
        for (node, peer) in &mut self.all {
            let is_doubted = !gossip.is_up(node) || suspects.contains(node);
            peer.doubted_at = is_doubted.then(|| peer.doubted_at.unwrap_or(now));
        }
    }

    pub(super) fn claims_to(
        &self,
        target: &Target,
    ) -> impl Iterator<Item = (&NodeId, &Claim)> + Clone {
        let all = self.all.iter();
        all.filter_map(move |(node, it)| Some((node, it.claims.targets.get(target)?)))
    }

    pub(super) fn answers(&self, node: &NodeId) -> bool {
        self.all.get(node).is_some_and(|it| it.doubted_at.is_none())
    }

    /// Returns whether this node, or one that is up, has a healthy task of `service`.
    pub(super) fn is_served(
        &self,
        gossip: &Gossip,
        local: &Local<'_>,
        service: &ServiceId,
    ) -> bool {
        let mut serving = self
            .all
            .iter()
            .filter(|(_, it)| it.serves.contains(service));
        local.serves.contains(service)
            || serving.any(|(node, _)| gossip.is_up(node) && (local.is_trusted)(node, service))
    }

    pub(super) fn on_datagram(&mut self, now: Millis) {
        let gap_ms = now.since(std::mem::replace(&mut self.received_at, now));
        if let Some((_, wait_ms)) = GAPS_MS.iter().find(|(min, _)| gap_ms >= *min) {
            self.recovering_until = self.recovering_until.max(now.plus(*wait_ms));
        }
    }

    /// Returns whether no node has answered the latest pings.
    pub(super) fn is_alone(&self, now: Millis) -> bool {
        now.since(self.received_at) >= PINGING_MS
    }

    /// Returns whether another node fell silent at about the time that `node` did.
    pub(super) fn left_in_company(&self, node: &NodeId) -> bool {
        let Some(at) = self.all.get(node).and_then(|it| it.doubted_at) else {
            return false;
        };
        let times = self.all.values().filter_map(|it| it.doubted_at);
        times
            .filter(|it| it.0.abs_diff(at.0) <= STALL_MS_MAX)
            .count()
            > 1
    }

    /// Returns whether the holder `node` is lost. `may_stall` describes this node's link.
    pub(super) fn is_lost(
        &self,
        now: Millis,
        gossip: &Gossip,
        (node, claim): (&NodeId, &Claim),
        may_stall: bool,
    ) -> bool {
        let Some((peer, since)) = self.all.get(node).and_then(|it| Some((it, it.doubted_at?)))
        else {
            return false;
        };
        let was_there = |it: &&Peer| it.doubted_at.is_none_or(|at| since.since(at) < SILENCE_MS);
        let is_alone = self.is_alone(now);
        let stalls = claim.link == Link::Wireless || peer.stalls.longest_ms(now).is_some();
        let wait_ms = if stalls || is_alone && may_stall {
            STALLING_MS
        } else if is_alone && self.all.values().filter(was_there).count() > 1 {
            OWN_STALL_MS
        } else {
            PINGING_MS * gossip.slowdown()
        };
        let silence_ms = wait_ms.max(SILENCE_MS);
        let is_silent = gossip
            .last_received(node)
            .is_none_or(|at| now.since(at) >= silence_ms);
        let waited_ms = now.since(since);
        waited_ms >= DEAF_FACTOR * silence_ms
            || waited_ms >= wait_ms && is_silent && now >= self.recovering_until
    }
}
