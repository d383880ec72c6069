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
const DOUBT_TICKS: usize = 20;

/// Interval between handshake requests while unverified, in ticks.
const ASK_TICKS: usize = 3;

/// The term increase when a member may have voted in a term that no reachable peer knows. A random
/// amount of up to the same size is added, because the member may have made such a jump before and
/// lost the record. A term lasts most of a second at least, so no cluster uses this many in a
/// hundred years.
const TERMS_NEVER_REACHED: u64 = 1 << 32;

/// Returns a term that no member has reached. `word` must be random.
fn term_ahead(term: u64, word: u32) -> u64 {
    let ahead = TERMS_NEVER_REACHED + u64::from(word);
    term.saturating_add(ahead)
}

/// Returns the term for a member that forces a new single-member cluster. The others may have
/// jumped ahead with `term_ahead`, and a node that followed one of them ignores leaders of lower
/// terms, so the result exceeds a hundred such jumps.
pub(super) fn term_forced(term: u64, word: u32) -> u64 {
    term_ahead(term.saturating_add(256 * TERMS_NEVER_REACHED), word)
}

/// A message between Raft members.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Envelope {
    Greet(Greet),
    /// An encoded `raft` message, with the incarnations of the sender and the recipient.
    Raft {
        from: u32,
        to: u32,
        #[serde(with = "crate::bytes")]
        message: Vec<u8>,
    },
}

/// A handshake message. It carries the sender's incarnation and may request the recipient's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greet {
    pub(super) life: u32,
    /// The value that the recipient must echo in `answer`, or 0 if no response is requested.
    pub(super) nonce: u32,
    /// The echoed nonce of the recipient, or 0 if this is not a response.
    pub(super) answer: u32,
    pub(super) standing: Standing,
}

/// A member's term and log position. They are durable, or will be before the member sends anything
/// else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Standing {
    pub(super) term: u64,
    pub(super) last_term: u64,
    pub(super) last_index: u64,
    pub(super) commit: u64,
    /// The term of the entry at `commit`, or 0 if it is no longer known.
    pub(super) commit_term: u64,
    pub(super) voters: Vec<u64>,
}

impl Standing {
    fn end(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

/// The voting restrictions that an unverified member accepts in order to rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Terms {
    /// The member grants no vote in this term or an earlier one.
    pub(super) term: u64,
    /// The member votes only for candidates whose log reaches this (term, index).
    pub(super) floor: (u64, u64),
}

/// Handshake state for one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The peer's confirmed incarnation.
    life: Option<u32>,
    /// The nonce of the outstanding request, or 0.
    asked: u32,
    /// The log position that the peer has reported since this member became unverified.
    standing: Option<Standing>,
}

#[derive(Debug, Default)]
struct Doubt {
    ticks: usize,
}

/// The result of handling a handshake message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Greeted {
    pub(super) reply: Option<Ask>,
    /// The peer has a new incarnation, so its recorded replication progress is out of date.
    pub(super) is_new_life: bool,
    /// The message echoed the outstanding nonce, so its log position is current.
    pub(super) is_answer: bool,
}

/// The nonce fields of an outgoing handshake message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ask {
    pub(super) nonce: u32,
    pub(super) answer: u32,
}

/// This incarnation's handshake state with all peers.
#[derive(Debug)]
pub(super) struct Greeter {
    life: u32,
    nonces: u32,
    peers: BTreeMap<u64, Peer>,
    doubt: Option<Doubt>,
}

impl Greeter {
    /// Creates the state for a new incarnation. `word` must be random.
    pub(super) fn new(word: u64, is_in_doubt: bool) -> Self {
        Self {
            life: (word as u32).max(1),
            nonces: (word >> 32) as u32,
            peers: BTreeMap::new(),
            doubt: is_in_doubt.then(Doubt::default),
        }
    }

    pub(super) fn life(&self) -> u32 {
        self.life
    }
    pub(super) fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }
    /// Returns the confirmed incarnation of `peer`.
    pub(super) fn life_of(&self, peer: u64) -> Option<u32> {
        self.peers.get(&peer)?.life
    }

    /// Marks this member as unverified again, as after a restart.
    pub(super) fn doubt(&mut self) {
        self.doubt = Some(Doubt::default());
        for peer in self.peers.values_mut() {
            peer.standing = None;
        }
    }

    /// Returns a request for the incarnation of `peer`, or `None` if the peer table is full.
    pub(super) fn ask(&mut self, peer: u64) -> Option<Ask> {
        let fresh = self.fresh();
        let peer = self.peer(peer)?;
        if peer.asked == 0 {
            peer.asked = fresh;
        }
        Some(Ask {
            nonce: peer.asked,
            answer: 0,
        })
    }

    pub(super) fn greeted(&mut self, from: u64, greet: &Greet) -> Greeted {
        let fresh = self.fresh();
        let is_in_doubt = self.doubt.is_some();
        let Some(peer) = self.peer(from) else {
            return Greeted::default();
        };
        let mut greeted = Greeted::default();
        if greet.answer != 0 && greet.answer == peer.asked {
            greeted.is_answer = true;
            greeted.is_new_life = peer.life != Some(greet.life);
            peer.life = Some(greet.life);
            peer.asked = 0;
            peer.standing = is_in_doubt.then(|| greet.standing.clone());
        }
        if greet.nonce != 0 {
            let is_known = peer.life == Some(greet.life);
            if !is_known && peer.asked == 0 {
                peer.asked = fresh;
            }
            greeted.reply = Some(Ask {
                nonce: if is_known { 0 } else { peer.asked },
                answer: greet.nonce,
            });
        }
        greeted
    }

    /// Advances by one tick and returns the peers to send a request to. `own` is this member's log
    /// position.
    pub(super) fn tick(&mut self, me: u64, own: &Standing) -> Vec<u64> {
        let Some(doubt) = &mut self.doubt else {
            return Vec::new();
        };
        doubt.ticks += 1;
        if doubt.ticks % ASK_TICKS != 1 {
            return Vec::new();
        }
        self.unheard(me, own)
    }

    /// Returns the other voters that have not reported their log position.
    pub(super) fn unheard(&self, me: u64, own: &Standing) -> Vec<u64> {
        let voters = self.voters(own).iter().copied();
        voters
            .filter(|id| *id != me && self.said(*id).is_none())
            .collect()
    }

    /// Ends the unverified state and returns the voting restrictions if enough voters have
    /// responded.
    pub(super) fn judge(&mut self, me: u64, own: &Standing) -> Option<Terms> {
        let doubt = self.doubt.as_ref()?;
        let voters = self.voters(own);
        if voters.is_empty() {
            return None;
        }
        let others = voters.iter().filter(|id| **id != me);
        let needed = others.clone().count();
        let heard = others.filter(|id| self.said(**id).is_some()).count();
        let majority = voters.len() / 2 + 1;
        // A member with no state does not count itself: it needs a majority of other voters.
        let is_blank = own.voters.is_empty();
        let is_certain = heard == needed || heard >= majority;
        let is_voter = voters.contains(&me);
        let is_enough = is_certain || (is_voter && !is_blank && heard + 1 >= majority);
        if heard < needed && (doubt.ticks < DOUBT_TICKS || !is_enough) {
            return None;
        }
        let said = || {
            self.peers
                .values()
                .filter_map(|peer| peer.standing.as_ref())
        };
        let term = said().map(|said| said.term).fold(own.term, u64::max);
        let floor = said().map(Standing::end).fold(own.end(), Ord::max);
        self.doubt = None;
        Some(Terms {
            term: if is_certain {
                term
            } else {
                term_ahead(term, self.life)
            },
            floor,
        })
    }

    /// Returns the voters as known to the member with the highest commit index.
    fn voters<'a>(&'a self, own: &'a Standing) -> &'a [u64] {
        let said = self
            .peers
            .values()
            .filter_map(|peer| peer.standing.as_ref());
        let newest = said.fold(own, |newest, said| {
            let is_newer = said.commit > newest.commit || newest.voters.is_empty();
            if is_newer { said } else { newest }
        });
        &newest.voters
    }

    fn said(&self, peer: u64) -> Option<&Standing> {
        self.peers.get(&peer)?.standing.as_ref()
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

    fn fresh(&mut self) -> u32 {
        self.nonces = self.nonces.wrapping_add(1).max(1);
        self.nonces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forced_term_exceeds_a_hundred_term_jumps() {
        let others = (0..100).fold(7, |term, _| term_ahead(term, u32::MAX));
        assert!(term_forced(7, 0) > others);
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
