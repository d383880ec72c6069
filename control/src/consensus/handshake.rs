//! Incarnation handshake between Raft peers.
//!
//! Each process start picks a random incarnation number. Members exchange Raft messages only
//! between incarnations that have completed a handshake: one side sends a fresh nonce, which only
//! the peer's current incarnation can echo. Messages from or to earlier incarnations are dropped.
//!
//! Invariant: a peer's incarnation is accepted only when it echoes a nonce of this incarnation, and
//! an unverified incarnation neither votes nor acknowledges entries.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of tracked peers. Several times the size of any sensible Raft group.
const PEERS_MAX: usize = 64;

/// Ticks that an unverified member waits for all other members before it settles for a quorum.
/// Longer than any election round and than any message is in flight.
const VERIFY_TIMEOUT_TICKS: usize = 20;

/// Interval between handshake requests while unverified, in ticks.
const RETRY_TICKS: usize = 3;

/// The term increase when a member may have voted in a term that no reachable peer knows. A random
/// amount of up to the same size is added, because the member may have made such a jump before and
/// lost the record. A term lasts most of a second at least, so no cluster uses this many in a
/// hundred years.
const TERM_JUMP: u64 = 1 << 32;

/// Returns a term that no member has reached. `entropy` must be random.
fn jump_term(term: u64, entropy: u32) -> u64 {
    let ahead = TERM_JUMP + u64::from(entropy);
    term.saturating_add(ahead)
}

/// Returns the term for a member that forces a new single-member cluster. The others may have
/// jumped ahead with `jump_term`, and a node that followed one of them ignores leaders of lower
/// terms, so the result exceeds a hundred such jumps.
pub(super) fn forced_term(term: u64, entropy: u32) -> u64 {
    jump_term(term.saturating_add(256 * TERM_JUMP), entropy)
}

/// Returns the first term after a restore. It exceeds a dozen uses of `forced_term`, which the lost
/// cluster may have made after the backup.
pub(super) fn restored_term(term: u64, entropy: u32) -> u64 {
    forced_term(term.saturating_add(4096 * TERM_JUMP), entropy)
}

/// A message between Raft members.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Envelope {
    #[serde(rename = "Greet")]
    Hello(Hello),
    /// An encoded `raft` message, with the incarnations of the sender and the recipient.
    Raft {
        from: u32,
        to: u32,
        #[serde(with = "skep_model::serde_bytes")]
        message: Vec<u8>,
    },
}

/// A handshake message. It carries the sender's incarnation and may request the recipient's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    #[serde(rename = "life")]
    pub(super) incarnation: u32,
    /// The value that the recipient must echo in `echo`, or 0 if no response is requested.
    pub(super) nonce: u32,
    /// The echoed nonce of the recipient, or 0 if this is not a response.
    #[serde(rename = "answer")]
    pub(super) echo: u32,
    #[serde(rename = "standing")]
    pub(super) position: LogPosition,
}

/// A member's term and log position. They are durable, or will be before the member sends anything
/// else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition {
    pub(super) term: u64,
    pub(super) last_term: u64,
    pub(super) last_index: u64,
    pub(super) commit: u64,
    /// The term of the entry at `commit`, or 0 if it is no longer known.
    pub(super) commit_term: u64,
    pub(super) voters: Vec<u64>,
}

impl LogPosition {
    fn last_entry(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

/// The voting restrictions that an unverified member accepts in order to rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VoteLimits {
    /// The member grants no vote in this term or an earlier one.
    pub(super) term: u64,
    /// The member votes only for candidates whose log reaches this (term, index).
    pub(super) floor: (u64, u64),
}

/// Handshake state for one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The peer's confirmed incarnation.
    incarnation: Option<u32>,
    /// The nonce of the outstanding request, or 0.
    pending_nonce: u32,
    /// The log position that the peer has reported since this member became unverified.
    position: Option<LogPosition>,
}

#[derive(Debug, Default)]
struct Verification {
    ticks: usize,
    /// The value of `ticks` when the responders first formed a majority together with this member.
    bare_majority_at: Option<usize>,
}

/// The result of handling a handshake message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HelloOutcome {
    pub(super) reply: Option<Nonces>,
    /// The peer has a new incarnation, so its recorded replication progress is out of date.
    pub(super) is_new_incarnation: bool,
    /// The message echoed the outstanding nonce, so its log position is current.
    pub(super) is_response: bool,
}

/// The nonce fields of an outgoing handshake message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Nonces {
    pub(super) nonce: u32,
    pub(super) echo: u32,
}

/// This incarnation's handshake state with all peers.
#[derive(Debug)]
pub(super) struct Handshake {
    incarnation: u32,
    last_nonce: u32,
    peers: BTreeMap<u64, Peer>,
    verification: Option<Verification>,
}

impl Handshake {
    /// Creates the state for a new incarnation. `entropy` must be random.
    pub(super) fn new(entropy: u64, is_unverified: bool) -> Self {
        Self {
            incarnation: (entropy as u32).max(1),
            last_nonce: (entropy >> 32) as u32,
            peers: BTreeMap::new(),
            verification: is_unverified.then(Verification::default),
        }
    }

    pub(super) fn incarnation(&self) -> u32 {
        self.incarnation
    }
    pub(super) fn is_unverified(&self) -> bool {
        self.verification.is_some()
    }
    /// Returns the confirmed incarnation of `peer`.
    pub(super) fn peer_incarnation(&self, peer: u64) -> Option<u32> {
        self.peers.get(&peer)?.incarnation
    }

    /// Marks this member as unverified again, as after a restart.
    pub(super) fn mark_unverified(&mut self) {
        self.verification = Some(Verification::default());
        for peer in self.peers.values_mut() {
            peer.position = None;
        }
    }

    /// Returns a request for the incarnation of `peer`, or `None` if the peer table is full.
    pub(super) fn request(&mut self, peer: u64) -> Option<Nonces> {
        let nonce = self.next_nonce();
        let peer = self.peer(peer)?;
        if peer.pending_nonce == 0 {
            peer.pending_nonce = nonce;
        }
        Some(Nonces {
            nonce: peer.pending_nonce,
            echo: 0,
        })
    }

    pub(super) fn handle_hello(&mut self, from: u64, hello: &Hello) -> HelloOutcome {
        let nonce = self.next_nonce();
        let is_unverified = self.verification.is_some();
        let Some(peer) = self.peer(from) else {
            return HelloOutcome::default();
        };
        let mut outcome = HelloOutcome::default();
        if hello.echo != 0 && hello.echo == peer.pending_nonce {
            outcome.is_response = true;
            outcome.is_new_incarnation = peer.incarnation != Some(hello.incarnation);
            peer.incarnation = Some(hello.incarnation);
            peer.pending_nonce = 0;
            peer.position = is_unverified.then(|| hello.position.clone());
        }
        if hello.nonce != 0 {
            let is_known = peer.incarnation == Some(hello.incarnation);
            if !is_known && peer.pending_nonce == 0 {
                peer.pending_nonce = nonce;
            }
            outcome.reply = Some(Nonces {
                nonce: if is_known { 0 } else { peer.pending_nonce },
                echo: hello.nonce,
            });
        }
        outcome
    }

    /// Advances by one tick and returns the peers to send a request to. `own` is this member's log
    /// position.
    pub(super) fn tick(&mut self, me: u64, own: &LogPosition) -> Vec<u64> {
        let Some(verification) = &mut self.verification else {
            return Vec::new();
        };
        verification.ticks += 1;
        if verification.ticks % RETRY_TICKS != 1 {
            return Vec::new();
        }
        self.pending_voters(me, own)
    }

    /// Returns the other voters that have not reported their log position.
    pub(super) fn pending_voters(&self, me: u64, own: &LogPosition) -> Vec<u64> {
        let voters = self.voters(own).iter().copied();
        voters
            .filter(|id| *id != me && self.reported_position(*id).is_none())
            .collect()
    }

    /// Ends the unverified state and returns the voting restrictions if enough voters have
    /// responded. An overload lengthens the wait before a term jump by `overload_ticks`.
    pub(super) fn try_verify(
        &mut self,
        me: u64,
        own: &LogPosition,
        overload_ticks: usize,
    ) -> Option<VoteLimits> {
        let voters = self.voters(own);
        if voters.is_empty() {
            return None;
        }
        let others = voters.iter().filter(|id| **id != me);
        let needed = others.clone().count();
        let responded = others
            .filter(|id| self.reported_position(**id).is_some())
            .count();
        let majority = voters.len() / 2 + 1;
        // A member with no state does not count itself: it needs a majority of other voters.
        let is_blank = own.voters.is_empty();
        let is_certain = responded == needed || responded >= majority;
        let is_voter = voters.contains(&me);
        let is_enough = is_certain || (is_voter && !is_blank && responded + 1 >= majority);
        let verification = self.verification.as_mut().filter(|_| is_enough)?;
        let wait_ends_at = if responded == needed {
            0
        } else if is_certain {
            VERIFY_TIMEOUT_TICKS
        } else {
            // A term jump deposes the leader. A member that boots may reach nobody for a long time,
            // so the other voters get their time to respond only once it has reached some.
            let since = verification
                .bare_majority_at
                .get_or_insert(verification.ticks);
            *since + VERIFY_TIMEOUT_TICKS + overload_ticks
        };
        if verification.ticks < wait_ends_at {
            return None;
        }
        let reported = || {
            self.peers
                .values()
                .filter_map(|peer| peer.position.as_ref())
        };
        let term = reported()
            .map(|reported| reported.term)
            .fold(own.term, u64::max);
        let floor = reported()
            .map(LogPosition::last_entry)
            .fold(own.last_entry(), Ord::max);
        self.verification = None;
        Some(VoteLimits {
            term: if is_certain {
                term
            } else {
                jump_term(term, self.incarnation)
            },
            floor,
        })
    }

    /// Returns the voters as known to the member with the highest commit index.
    fn voters<'a>(&'a self, own: &'a LogPosition) -> &'a [u64] {
        let reported = self
            .peers
            .values()
            .filter_map(|peer| peer.position.as_ref());
        let newest = reported.fold(own, |newest, reported| {
            let is_newer = reported.commit > newest.commit || newest.voters.is_empty();
            if is_newer { reported } else { newest }
        });
        &newest.voters
    }

    fn reported_position(&self, peer: u64) -> Option<&LogPosition> {
        self.peers.get(&peer)?.position.as_ref()
    }

    fn peer(&mut self, id: u64) -> Option<&mut Peer> {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&id) {
            return None;
        }
        Some(self.peers.entry(id).or_default())
    }

    /// Removes former members once the peer table is more than half full.
    pub(super) fn prune(&mut self, is_member: impl Fn(u64) -> bool) {
        if self.peers.len() > PEERS_MAX / 2 {
            self.peers.retain(|id, _| is_member(*id));
        }
    }

    fn next_nonce(&mut self) -> u32 {
        self.last_nonce = self.last_nonce.wrapping_add(1).max(1);
        self.last_nonce
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_term_exceeds_a_hundred_term_jumps() {
        let others = (0..100).fold(7, |term, _| jump_term(term, u32::MAX));
        assert!(forced_term(7, 0) > others);
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Envelope>("raft-envelope");
    }
}
