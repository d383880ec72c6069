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
        self.writing_ticks += usize::from(self.wanted > self.stored);
        let needs_nobody = self.is_alone() && self.is_leader();
        if needs_nobody || self.restoring.is_some() || self.stale.is_some() {
            return;
        }
        if self.greeter.is_in_doubt() {
            let own = self.standing();
            for peer in self.greeter.tick(self.raft_id(), &own) {
                self.ask(peer);
            }
            self.reconsider();
            return;
        }
        self.tick_links();
        self.tick_bound();
        self.tick_snapshots();
        let raft = &mut self.raw.raft;
        if raft.election_elapsed == 0 {
            let timeout = timeout_ticks.clamp(*ELECTION_TICKS.start(), *ELECTION_TICKS.end());
            raft.set_randomized_election_timeout(timeout);
        }
        let is_due = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        let is_bound = self.floor.is_some() || self.wanted > self.stored;
        if raft.state == StateRole::Leader {
            self.extend_leadership();
        } else if is_due && (self.extend_election() || is_bound) {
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
        }
    }

    /// Returns how many of the next ticks only advance counters. The caller may deliver them in a
    /// batch, but before any later input.
    pub fn quiet_ticks(&self) -> usize {
        let is_counting = self.greeter.is_in_doubt()
            || self.floor.is_some()
            || self.restoring.is_some()
            || self.timeouts.is_unconfirmed
            || !self.snapshots.is_empty();
        if is_counting {
            return 0;
        }
        let raft = &self.raw.raft;
        let passed = raft.election_elapsed;
        let left = match raft.state {
            StateRole::Leader => {
                let pulse = raft.heartbeat_timeout() - raft.heartbeat_elapsed();
                pulse.min(raft.election_timeout().saturating_sub(passed))
            }
            // The next tick picks the election timeout, so assume the minimum.
            _ if passed == 0 => *ELECTION_TICKS.start(),
            _ => raft.randomized_election_timeout().saturating_sub(passed),
        };
        left.saturating_sub(1)
    }
}
