//! Judges a new binary on one node, from the beats that it sends while it works in the swarm.
//!
//! Each beat counts as one interval of work, and all other time counts against the timeout. So a
//! stall of the link does not restart the trial, and a binary that hangs or keeps dropping out
//! fails within the sum of the timeout and the monitoring period.
//!
//! Invariant: a site's manager keeps no binary that cannot take the site's orders, because nobody
//! could send it another.

use skep_model::{Millis, UpgradeSpec};

/// The least time between two beats, in ms. Binaries of all versions rely on it.
pub const BEAT_INTERVAL_MS: u64 = 1000;
/// The byte that a binary sends as its beat.
pub const BEAT: u8 = 1;
/// The beat of a binary that also takes its site's orders. Versions without sites never send it.
pub const SITE_BEAT: u8 = 2;

/// The state of one trial.
#[derive(Clone, Debug)]
pub struct Trial {
    started: Millis,
    timeout_ms: u64,
    monitor_ms: u64,
    worked_ms: u64,
    needs_site_beats: bool,
    /// The last beat did not count, because it was no [`SITE_BEAT`].
    lacks_orders: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Open,
    Passed,
    TimedOut,
}

impl Trial {
    pub fn new(now: Millis, spec: &UpgradeSpec) -> Self {
        Self {
            started: now,
            timeout_ms: u64::from(spec.timeout_seconds) * 1000,
            monitor_ms: u64::from(spec.monitor_seconds) * 1000,
            worked_ms: 0,
            needs_site_beats: false,
            lacks_orders: false,
        }
    }

    /// Begins the trial on a manager of a site.
    pub fn of_site(now: Millis, spec: &UpgradeSpec) -> Self {
        Self {
            needs_site_beats: true,
            ..Self::new(now, spec)
        }
    }

    /// Counts a byte that the new binary has sent, if it proves enough.
    pub fn receive(&mut self, beat: u8) {
        self.lacks_orders = self.needs_site_beats && beat != SITE_BEAT;
        if !self.lacks_orders {
            self.beat();
        }
    }

    /// Returns whether the new binary works in its swarm, but not for its site.
    pub fn lacks_orders(&self) -> bool {
        self.lacks_orders
    }

    /// Records that the new binary has worked in the swarm for another interval.
    pub fn beat(&mut self) {
        self.worked_ms += BEAT_INTERVAL_MS;
    }

    pub fn verdict(&self, now: Millis) -> Verdict {
        if self.worked_ms >= self.monitor_ms {
            Verdict::Passed
        } else if now.since(self.started) > self.worked_ms + self.timeout_ms {
            Verdict::TimedOut
        } else {
            Verdict::Open
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict and its second, for a binary that beats in the seconds given by `works`.
    fn judge(works: impl Fn(u64) -> bool) -> (Verdict, u64) {
        let mut trial = Trial::new(Millis(0), &UpgradeSpec::default());
        let mut verdicts = (1..).map(|second| {
            if works(second) {
                trial.beat();
            }
            (trial.verdict(Millis(second * 1000)), second)
        });
        verdicts.find(|(it, _)| *it != Verdict::Open).unwrap()
    }

    #[test]
    fn a_binary_passes_after_a_slow_start_or_a_stall() {
        assert_eq!(judge(|_| true), (Verdict::Passed, 15));
        assert_eq!(judge(|second| second > 60), (Verdict::Passed, 75));
        assert_eq!(judge(|it| !(5..25).contains(&it)), (Verdict::Passed, 35));
    }

    #[test]
    fn a_site_counts_only_the_beats_of_a_binary_that_takes_its_orders() {
        let spec = UpgradeSpec::default();
        let plain = Trial::new(Millis(0), &spec);
        let of_site = Trial::of_site(Millis(0), &spec);
        for (mut trial, beat, verdict) in [
            (plain.clone(), BEAT, Verdict::Passed),
            (plain, SITE_BEAT, Verdict::Passed),
            (of_site.clone(), BEAT, Verdict::TimedOut),
            (of_site, SITE_BEAT, Verdict::Passed),
        ] {
            (0..61).for_each(|_| trial.receive(beat));
            assert_eq!(trial.verdict(Millis(61_000)), verdict, "{trial:?}");
            assert_eq!(trial.lacks_orders(), verdict == Verdict::TimedOut);
        }
    }

    #[test]
    fn a_binary_fails_if_it_never_joins_hangs_or_keeps_dropping_out() {
        assert_eq!(judge(|_| false), (Verdict::TimedOut, 61));
        assert_eq!(judge(|second| second < 15), (Verdict::TimedOut, 75));
        assert_eq!(judge(|second| second % 10 == 0), (Verdict::TimedOut, 67));
    }
}
