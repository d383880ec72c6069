//! Slows gossip down while the swarm is overloaded (Lifeguard's local health multiplier: Dadgar,
//! Phillips and Currey, 2018).
//!
//! At fixed timeouts, a late answer starts a suspicion, every member spreads it and its refutation,
//! and that work makes more answers late.
//!
//! Invariant: only a sign of life slows gossip, so dead members are detected as fast as ever.

use std::time::Duration;

/// A swarm of fewer members cannot overload itself, and keeps its timeouts.
pub(crate) const MEMBERS_MIN: usize = 8;
const FACTOR_MAX: u64 = 8;
/// What a late event adds to the score. A punctual answer takes 1 off.
const LATE_SCORE: u64 = 2;
/// The factor falls while the timeout is this many round trips long.
const MARGIN: u64 = 4;

#[derive(Default)]
pub(super) struct Pace {
    score: u64,
}

impl Pace {
    /// Notes that this node woke up late, or that a member answered a probe late.
    pub(super) fn note_late(&mut self) {
        self.score = (self.score + LATE_SCORE).min(FACTOR_MAX * LATE_SCORE);
    }

    /// Notes an answer within the lengthened timeout. It ends the overload only with a wide margin:
    /// a factor that is just enough leaves a third of the probes late.
    pub(super) fn note_answer(&mut self, rtt: Duration, normal_timeout: Duration) {
        let factor = (self.score / LATE_SCORE / MARGIN).max(1);
        if rtt <= normal_timeout * factor as u32 {
            self.score = self.score.saturating_sub(1);
        }
    }

    /// Returns the factor for all of gossip's intervals and timeouts. One late event leaves it at 1.
    pub(super) fn factor(&self, members: usize) -> u64 {
        match members {
            MEMBERS_MIN.. => (self.score / LATE_SCORE).max(1),
            _ => 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_factor_falls_only_as_far_as_the_round_trips_allow() {
        for (rtt_ms, factor) in [(1, 1), (300, 1), (500, 7), (2_000, 8)] {
            let mut pace = Pace::default();
            (0..20).for_each(|_| pace.note_late());
            for _ in 0..20 {
                pace.note_answer(Duration::from_millis(rtt_ms), Duration::from_millis(300));
            }
            assert_eq!(pace.factor(100), factor, "{rtt_ms} ms");
            assert_eq!(pace.factor(MEMBERS_MIN - 1), 1);
        }
    }
}
