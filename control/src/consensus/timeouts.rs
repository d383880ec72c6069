//! Extends the election and check-quorum timeouts on links that stall, and in an overload.
//!
//! Leader and followers exchange a heartbeat every 400 ms, so each sees the
//! stalls of its link. After a stall, a follower waits longer before it
//! campaigns and a leader waits longer before it steps down. A waiting follower
//! still votes, so one bad link does not slow the election of the others.
//!
//! In an overload, a candidate also waits longer for its votes.
//!
//! Invariant: [`Consensus::has_lease`] ends when a leader without an extension
//! would have stepped down, so fencing does not depend on the extension.

use super::*;
use crate::stalls::Stalls;
use skep_model::Millis;
use std::collections::BTreeSet;

/// The length of a tick, in ms.
pub(crate) const TICK_MS: u64 = 100;
/// A gap of more than two heartbeats counts as a stall, in ms.
const STALL_MS_MIN: u64 = 2 * HEARTBEAT_TICKS as u64 * TICK_MS;
/// A timeout is extended by this multiple of the longest recent stall.
const STALL_FACTOR: u64 = 2;
/// Maximum extension of a timeout, in ms.
const EXTENSION_MS_MAX: u64 = 6_000;
/// Further extension for each step by which an overload has slowed gossip, in ms. A new leader would
/// be as slow, and would have to hear from every node again.
const OVERLOAD_EXTENSION_MS: u64 = 3_000;
/// Maximum size of `own_reads`. Reads pending when leadership is lost are never confirmed.
const OWN_READS_MAX: usize = 64;
/// A quorum read renews the lease if it is confirmed within this time, in ms.
const READ_MS_MAX: u64 = *ELECTION_TICKS.start() as u64 * TICK_MS;

#[derive(Debug, Default)]
struct Link {
    last_received: Option<Millis>,
    /// A heartbeat or its response is missing.
    is_overdue: bool,
    stalls: Stalls,
}

#[derive(Debug, Default)]
pub(super) struct Timeouts {
    /// A clock that advances only with ticks.
    now: Millis,
    links: BTreeMap<u64, Link>,
    /// How long the current timeout has been extended, in ms.
    extended_ms: u64,
    /// The extension that the current overload allows, in ms.
    overload_ms: u64,
    /// How long this member has campaigned without a break, over all its attempts, in ms.
    campaign_ms: u64,
    /// This leader has missed a quorum check and has not been confirmed since.
    pub(super) is_unconfirmed: bool,
    /// The quorum read that would confirm this leader, and when it was sent.
    read: Option<(u64, Millis)>,
    /// The most recent reads that this module started itself.
    own_reads: BTreeSet<u64>,
}

impl Timeouts {
    /// Notes a Raft message from a peer.
    pub(super) fn record_message(&mut self, peer: u64) {
        let link = self.links.entry(peer).or_default();
        let before = link.last_received.replace(self.now);
        if std::mem::take(&mut link.is_overdue)
            && let Some(before) = before
        {
            link.stalls.record(self.now, self.now.since(before));
        }
    }

    /// Notes that a peer has restarted, so its silence was no stall.
    pub(super) fn record_restart(&mut self, peer: u64) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.last_received = None;
            link.is_overdue = false;
        }
    }

    /// Notes that a quorum has confirmed a read. Returns whether this module sent it.
    pub(super) fn confirm_read(&mut self, read: u64) -> bool {
        let is_fresh = |(number, at)| number == read && self.now.since(at) <= READ_MS_MAX;
        if self.read.is_some_and(is_fresh) {
            self.is_unconfirmed = false;
            self.read = None;
        }
        self.own_reads.remove(&read)
    }

    /// Returns the extension that the current overload allows, in ticks.
    pub(super) fn overload_ticks(&self) -> usize {
        (self.overload_ms / TICK_MS) as usize
    }

    /// Uses up the extension of the current timeout.
    pub(super) fn end_extension(&mut self) {
        self.extended_ms = u64::MAX;
    }

    /// Extends a candidate's timeout by a tick, in an overload. The limit is the length of the
    /// campaign before this extension. That includes the round trip of the pre-vote and doubles with
    /// each attempt, so a lost vote costs little where messages are fast.
    fn extend_candidacy(&mut self) -> bool {
        self.extend(&[]) && self.extended_ms <= self.campaign_ms / 2
    }

    /// Extends the current timeout by a tick. Returns false once the extension
    /// exceeds the limit, which grows with recent stalls of the links to `peers`.
    fn extend(&mut self, peers: &[u64]) -> bool {
        let links = peers.iter().filter_map(|peer| self.links.get(peer));
        let longest = links.filter_map(|it| it.stalls.longest_ms(self.now)).max();
        let allowed = (STALL_FACTOR * longest.unwrap_or(0)).min(EXTENSION_MS_MAX);
        self.extended_ms = self.extended_ms.saturating_add(TICK_MS);
        self.extended_ms <= allowed + self.overload_ms
    }
}

impl Consensus {
    /// Returns whether this member is the leader and a quorum has responded recently. Only then may
    /// it renew the leases of fenced tasks, or plan.
    pub(crate) fn has_lease(&self) -> bool {
        self.is_leader() && !self.timeouts.is_unconfirmed
    }

    /// Sets the factor by which an overload has slowed gossip.
    pub(crate) fn set_slowdown(&mut self, factor: u64) {
        self.timeouts.overload_ms = factor.saturating_sub(1) * OVERLOAD_EXTENSION_MS;
    }

    /// Advances the clock by a tick, and marks the peers that are overdue.
    pub(super) fn tick_links(&mut self) {
        let raft = &self.raw.raft;
        let timeouts = &mut self.timeouts;
        let now = timeouts.now.plus(TICK_MS);
        timeouts.now = now;
        timeouts.links.retain(|peer, link| {
            if raft.state == StateRole::Leader || raft.leader_id == *peer {
                link.is_overdue |= link
                    .last_received
                    .is_some_and(|at| now.since(at) > STALL_MS_MIN);
            } else if !link.is_overdue {
                link.last_received = None;
            }
            raft.prs().get(*peer).is_some()
        });
        timeouts.campaign_ms = match raft.state {
            StateRole::PreCandidate | StateRole::Candidate => timeouts.campaign_ms + TICK_MS,
            StateRole::Follower | StateRole::Leader => 0,
        };
        if raft.election_elapsed == 0 {
            timeouts.extended_ms = 0;
        }
        if raft.state != StateRole::Leader {
            timeouts.is_unconfirmed = false;
            timeouts.read = None;
        }
    }

    /// Returns true if this member is to wait another tick for its leader or its votes,
    /// although its election timeout is over.
    pub(super) fn extend_election(&mut self) -> bool {
        let raft = &mut self.raw.raft;
        let extends = match raft.state {
            // A leader that has stepped down expects no heartbeat, and its followers have extended
            // their timeouts for it. So it starts the next election on time.
            StateRole::Follower if raft.leader_id == 0 && raft.vote == raft.id => false,
            StateRole::Follower => self.timeouts.extend(&[raft.leader_id]),
            // A candidate that starts over discards the votes that are on their way, so it would
            // never win while a round trip takes longer than its timeout.
            StateRole::Candidate => self.timeouts.extend_candidacy(),
            // A late pre-vote still counts in the next attempt, which is for the same term.
            StateRole::PreCandidate | StateRole::Leader => false,
        };
        if extends {
            // `raft` refuses to vote until the election timeout has elapsed.
            raft.election_elapsed = raft.election_elapsed.max(raft.election_timeout());
        }
        extends
    }

    /// Postpones a quorum check that this leader would fail in the next tick.
    pub(super) fn extend_leadership(&mut self) {
        let voters = self.voters().to_vec();
        let raft = &mut self.raw.raft;
        let is_active =
            |id: &&u64| **id == raft.id || raft.prs().get(**id).is_some_and(|it| it.recent_active);
        let has_quorum = voters.iter().filter(is_active).count() > voters.len() / 2;
        let is_due = raft.election_elapsed + 1 >= raft.election_timeout();
        if is_due && !has_quorum && self.timeouts.extend(&voters) {
            raft.election_elapsed = raft.election_timeout() - 2;
            self.timeouts.is_unconfirmed = true;
            return;
        }
        // The responses that arrive after a stall may be seconds old.
        let now = self.timeouts.now;
        let is_read_pending =
            (self.timeouts.read).is_some_and(|(_, at)| now.since(at) <= READ_MS_MAX);
        if self.timeouts.is_unconfirmed && has_quorum && !is_read_pending {
            self.timeouts.read = self.read().ok().map(|number| (number, now));
            let own_reads = &mut self.timeouts.own_reads;
            own_reads.extend(self.timeouts.read.map(|(number, _)| number));
            if own_reads.len() > OWN_READS_MAX {
                own_reads.pop_first();
            }
        }
    }
}
