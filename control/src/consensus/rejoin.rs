//! The part of `Consensus` that drives the incarnation handshake. It sends and handles handshake
//! messages, and applies the voting restrictions under which a restarted member rejoins.
//!
//! Invariant: while this member is unverified, the `raft` crate receives no input.

use super::*;

impl Consensus {
    /// Returns this member's term, log position and voters, for a handshake message.
    pub(super) fn standing(&self) -> Standing {
        let raft = &self.raw.raft;
        let log = &raft.raft_log;
        // Report only persisted entries, because the others can still be lost.
        let durable = log.persisted;
        Standing {
            term: raft.term,
            last_term: self.term_at(durable),
            last_index: durable,
            commit: log.committed,
            commit_term: self.term_at(log.committed),
            voters: self.raw.store().members().voters.clone(),
        }
    }

    /// Returns the term of the entry at `index`, or 0 if it is unknown.
    fn term_at(&self, index: u64) -> u64 {
        self.raw.raft.raft_log.term(index).unwrap_or_default()
    }

    pub(super) fn ask_around(&mut self) {
        if self.greeter.is_in_doubt() {
            let own = self.standing();
            for peer in self.greeter.unheard(self.raft_id(), &own) {
                self.ask(peer);
            }
        }
    }

    /// Requests the current incarnation of `peer`.
    pub(super) fn ask(&mut self, peer: u64) {
        if let Some(ask) = self.greeter.ask(peer) {
            self.greet(peer, ask);
        }
    }

    fn greet(&mut self, peer: u64, ask: Ask) {
        let greet = Greet {
            life: self.greeter.life(),
            nonce: ask.nonce,
            answer: ask.answer,
            standing: self.standing(),
        };
        self.outbox.push((peer, encode(&Envelope::Greet(greet))));
    }

    pub(super) fn greeted(&mut self, from: u64, greet: &Greet) {
        let greeted = self.greeter.greeted(from, greet);
        if let Some(reply) = greeted.reply {
            self.greet(from, reply);
        }
        if greeted.is_answer {
            self.compare(from, &greet.standing);
            // This response may be the first to list the other voters.
            self.ask_around();
            self.reconsider();
        }
        if greeted.is_new_life {
            self.timeouts.restarted(from);
            self.forget_progress(from);
        }
    }

    /// Resets the leader's replication progress for `peer`, whose new incarnation may have lost
    /// entries.
    fn forget_progress(&mut self, peer: u64) {
        let raft = &mut self.raw.raft;
        if raft.state != StateRole::Leader || self.restoring.is_some() {
            return;
        }
        let next = raft.raft_log.last_index() + 1;
        let Some(progress) = raft.mut_prs().get_mut(peer) else {
            return;
        };
        progress.matched = 0;
        progress.committed_index = 0;
        progress.pending_snapshot = 0;
        progress.become_probe();
        progress.next_idx = next;
        progress.resume();
        self.snapshots.remove(&peer);
        self.raw.raft.send_append(peer);
    }

    /// Ends the unverified state if enough peers have responded, and applies the voting
    /// restrictions.
    pub(super) fn reconsider(&mut self) {
        let own = self.standing();
        let me = self.raft_id();
        let Some(terms) = self.greeter.judge(me, &own) else {
            return;
        };
        let raft = &mut self.raw.raft;
        if terms.term > raft.term {
            raft.become_follower(terms.term, 0);
        }
        if raft.vote == 0 {
            // Vote for itself so that no other candidate gets its vote in this term.
            raft.vote = me;
        }
        self.floor = Some(terms.floor).filter(|floor| *floor > (own.last_term, own.last_index));
        self.bound_ticks = 0;
    }

    /// Restarts verification after `BOUND_TICKS` ticks with a vote floor and no election timer
    /// reset, because no remaining candidate may be able to reach the floor.
    pub(super) fn tick_bound(&mut self) {
        if self.floor.is_none() || self.raw.raft.election_elapsed == 0 {
            self.bound_ticks = 0;
            return;
        }
        self.bound_ticks += 1;
        if self.bound_ticks >= BOUND_TICKS {
            self.floor = None;
            self.greeter.doubt();
            self.ask_around();
        }
    }

    /// Detects that a member that considers itself the only voter was restored from an old disk
    /// image: a peer reports an entry that was committed with this member as a voter, but that this
    /// member lacks.
    fn compare(&mut self, from: u64, theirs: &Standing) {
        let me = self.raft_id();
        let own = self.raw.store();
        let is_sole = own.members().voters == [me];
        let was_more = theirs.voters.len() > 1 && theirs.voters.contains(&me);
        if !is_sole || !was_more || theirs.commit <= self.found || theirs.commit_term == 0 {
            return;
        }
        let is_forced = own.members_index() >= theirs.commit;
        if is_forced || theirs.commit < self.raw.raft.raft_log.first_index() {
            return;
        }
        if self.term_at(theirs.commit) != theirs.commit_term {
            self.contradict(from, theirs.commit, theirs.commit_term);
        }
    }

    /// Marks this member as stale because its log has diverged from the committed log. Returns the
    /// reason.
    pub(super) fn contradict(&mut self, from: u64, index: u64, term: u64) -> String {
        let reason = format!(
            "member {from} and others committed entry {index} in term {term}, but this \
             member has something else at that index: its disk predates the commit, or \
             the cluster lost more disks than it can tolerate"
        );
        self.stale = Some(reason.clone());
        reason
    }
}
