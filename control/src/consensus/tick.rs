//! Raft timers, counted in ticks of 100 ms.
//!
//! Invariant: a tick that [`Consensus::quiet_ticks`] predicted only advances counters, so the
//! caller need not wake up for it.

use super::*;

impl Consensus {
    /// Advances the election and heartbeat timers by one tick (100 ms). `timeout_ticks` is a random
    /// value from [`ELECTION_TICKS`] and becomes the election timeout if the timer was just reset.
    /// A single manager needs no ticks.
    pub fn tick(&mut self, timeout_ticks: usize) {
        self.writing_ticks += usize::from(self.last_write > self.last_stored);
        let is_sole_leader = self.is_alone() && self.is_leader();
        if is_sole_leader || self.restoring.is_some() || self.stale.is_some() {
            return;
        }
        if self.handshake.is_unverified() {
            let own = self.log_position();
            for peer in self.handshake.tick(self.raft_id(), &own) {
                self.request_handshake(peer);
            }
            self.finish_verification();
            return;
        }
        self.tick_links();
        self.tick_vote_floor();
        self.tick_snapshots();
        let raft = &mut self.raw.raft;
        if raft.election_elapsed == 0 {
            let timeout = timeout_ticks.clamp(*ELECTION_TICKS.start(), *ELECTION_TICKS.end());
            raft.set_randomized_election_timeout(timeout);
        }
        let is_due = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        let is_blocked = self.vote_floor.is_some() || self.last_write > self.last_stored;
        if raft.state == StateRole::Leader {
            self.extend_leadership();
        } else if is_due && (self.extend_election() || is_blocked) {
            // Do not campaign before the log has reached the vote floor and is durable.
            return;
        }
        self.raw.tick();
    }

    /// Ends a split vote early: of two candidates in one term, the one with the
    /// lower id campaigns again at its next tick, not after a whole timeout.
    pub(super) fn break_tie(&mut self, message: &Message) {
        let raft = &mut self.raw.raft;
        let is_rival =
            message.msg_type == MessageType::MsgRequestVote as i32 && message.term == raft.term;
        if raft.state == StateRole::Candidate && is_rival && raft.id < message.from {
            raft.election_elapsed = raft.randomized_election_timeout() - 1;
            self.timeouts.end_extension();
        }
    }

    /// Returns how many of the next ticks only advance counters. The caller may deliver them in a
    /// batch, but before any later input.
    pub fn quiet_ticks(&self) -> usize {
        let is_counting = self.handshake.is_unverified()
            || self.vote_floor.is_some()
            || self.restoring.is_some()
            || self.timeouts.is_unconfirmed
            || !self.snapshots_in_flight.is_empty();
        if is_counting {
            return 0;
        }
        let raft = &self.raw.raft;
        let elapsed = raft.election_elapsed;
        let left = match raft.state {
            StateRole::Leader => {
                let until_heartbeat = raft.heartbeat_timeout() - raft.heartbeat_elapsed();
                until_heartbeat.min(raft.election_timeout().saturating_sub(elapsed))
            }
            // The next tick picks the election timeout, so assume the minimum.
            _ if elapsed == 0 => *ELECTION_TICKS.start(),
            _ => raft.randomized_election_timeout().saturating_sub(elapsed),
        };
        left.saturating_sub(1)
    }
}
