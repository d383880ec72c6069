//! Slows gossip down while the swarm is overloaded (Lifeguard's local health multiplier: Dadgar,
//! Phillips and Currey, 2018).
//!
//! At fixed timeouts, a late answer starts a suspicion, every member spreads it and its refutation,
//! and that work makes more answers late.
//!
//! Invariant: only a sign of life slows gossip, so dead members are detected as fast as ever.

/// A swarm of fewer members cannot overload itself, and keeps its timeouts.
pub(super) const MEMBERS_MIN: usize = 8;
const FACTOR_MAX: u64 = 8;
/// What a late event adds to the score. A punctual answer takes 1 off.
const LATE_SCORE: u64 = 2;

#[derive(Default)]
pub(super) struct Pace {
    score: u64,
}

impl Pace {
    /// Notes that this node woke up late, or that a member answered a probe late.
    pub(super) fn note_late(&mut self) {
        self.score = (self.score + LATE_SCORE).min(FACTOR_MAX * LATE_SCORE);
    }

    pub(super) fn note_punctual(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Returns the factor for all of gossip's intervals and timeouts. One late event leaves it at 1.
    pub(super) fn factor(&self, members: usize) -> u64 {
        match members {
            MEMBERS_MIN.. => (self.score / LATE_SCORE).max(1),
            _ => 1,
        }
    }
}
