//! The restart policy of a service's task, with Docker's defaults.
//!
//! It does not know what a task is; it sees how one ended and when.

use crate::model::*;

/// Between the end of one attempt and the start of the next, unless the
/// service says otherwise: Docker's.
pub(super) const DELAY_NANOS: i64 = 5 * SECOND;

/// An attempt that never came to run is not tried again sooner than this,
/// whatever the policy's delay: it would spin. Doubled each time, up to
/// [`UNSTARTED_MS_MAX`].
const UNSTARTED_MS_MIN: u64 = 100;
const UNSTARTED_MS_MAX: u64 = 30_000;

/// An attempt that ends sooner has crashed at its start, in ms: Docker's value.
const CRASH_MS: u64 = 10_000;
/// The least pause after each crash in a row, in ms; the last one repeats. A task
/// that was killed a few times is still replaced at once.
const CRASH_PAUSES_MS: [u64; 8] = [0, 0, 0, 500, 2_000, 8_000, 30_000, 60_000];
/// The least time between two starts of a task that keeps ending soon after
/// [`CRASH_MS`], in ms. A restart writes about 200 kB, so this is 36 MB an hour.
const CYCLE_MS: u64 = 20_000;
/// Such short runs in a row that are restarted at once.
const SHORT_RUNS_FREE: usize = 3;

/// Slows a crash loop down, whatever the policy's delay, to spare the disk.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    crashes: usize,
    short_runs: usize,
}

impl Backoff {
    /// Counts an attempt that ran for so long, and returns the least pause, in ms.
    pub(super) fn pause_ms(&mut self, ran_ms: u64) -> u64 {
        if ran_ms < CRASH_MS {
            let pause_ms = CRASH_PAUSES_MS[self.crashes];
            self.crashes = (self.crashes + 1).min(CRASH_PAUSES_MS.len() - 1);
            return pause_ms;
        }
        self.crashes = 0;
        self.short_runs = if ran_ms < CYCLE_MS {
            self.short_runs + 1
        } else {
            0
        };
        match self.short_runs > SHORT_RUNS_FREE {
            true => CYCLE_MS - ran_ms,
            false => 0,
        }
    }
}

/// Whether another attempt is made, `restarts` being when earlier ones were.
pub(super) fn allows(
    policy: Option<&RestartPolicy>,
    ended: TaskState,
    restarts: &[Millis],
    now: Millis,
) -> bool {
    let policy = policy.cloned().unwrap_or_default();
    match policy.condition.unwrap_or_default() {
        RestartCondition::None => return false,
        RestartCondition::OnFailure if ended == TaskState::Complete => return false,
        RestartCondition::OnFailure | RestartCondition::Any => {}
    }
    let attempts_max = policy.max_attempts.unwrap_or(0);
    if attempts_max == 0 {
        return true;
    }
    let window_nanos = policy.window.unwrap_or(0);
    let counted = restarts
        .iter()
        .filter(|at| window_nanos <= 0 || at.plus_nanos(window_nanos) > now)
        .count();
    (counted as u64) < attempts_max
}

/// How long after its end an attempt is followed by the next.
pub(super) fn delay_nanos(policy: Option<&RestartPolicy>) -> i64 {
    policy
        .and_then(|policy| policy.delay)
        .unwrap_or(DELAY_NANOS)
}

/// The least pause after the `failures`-th attempt in a row that never ran.
pub(super) fn unstarted_ms(failures: u32) -> u64 {
    let doubled = UNSTARTED_MS_MIN.saturating_mul(1 << failures.saturating_sub(1).min(16));
    doubled.min(UNSTARTED_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(condition: RestartCondition, max: u64, window_s: i64) -> RestartPolicy {
        RestartPolicy {
            condition: Some(condition),
            delay: None,
            max_attempts: Some(max),
            window: Some(window_s * SECOND),
        }
    }

    #[test]
    fn condition_looks_at_how_it_ended() {
        use RestartCondition::*;
        let table = [
            (None, TaskState::Failed, false),
            (None, TaskState::Complete, false),
            (OnFailure, TaskState::Complete, false),
            (OnFailure, TaskState::Failed, true),
            (OnFailure, TaskState::Rejected, true),
            (Any, TaskState::Complete, true),
            (Any, TaskState::Failed, true),
        ];
        for (condition, ended, wanted) in table {
            let policy = policy(condition, 0, 0);
            assert_eq!(
                allows(Some(&policy), ended, &[], Millis(0)),
                wanted,
                "{condition:?} {ended:?}"
            );
        }
        assert!(allows(Option::None, TaskState::Complete, &[], Millis(0)));
    }

    #[test]
    fn attempts_are_counted_within_the_window_only() {
        let (now, failed) = (Millis(100_000), TaskState::Failed);
        let at = [Millis(10_000), Millis(95_000)];
        let ever = policy(RestartCondition::Any, 2, 0);
        assert!(!allows(Some(&ever), failed, &at, now));
        let lately = policy(RestartCondition::Any, 2, 30);
        assert!(allows(Some(&lately), failed, &at, now));
        let strict = policy(RestartCondition::Any, 1, 30);
        assert!(!allows(Some(&strict), failed, &at, now));
    }

    #[test]
    fn a_crash_loop_restarts_at_most_190_times_an_hour() {
        for ran_ms in [0, 900, 9_999, 10_000, 15_000, 20_000] {
            let (mut backoff, mut elapsed, mut restarts) = (Backoff::default(), 0, 0);
            while elapsed < 3_600_000 {
                elapsed += ran_ms + backoff.pause_ms(ran_ms);
                restarts += 1;
            }
            assert!(restarts <= 190, "{restarts} runs of {ran_ms} ms");
            assert_eq!(backoff.pause_ms(CYCLE_MS), 0, "it ran for a while");
        }
    }

    #[test]
    fn an_attempt_that_never_ran_is_not_spun() {
        let pauses: Vec<u64> = (1..=12).map(unstarted_ms).collect();
        assert_eq!(pauses[..3], [100, 200, 400]);
        assert_eq!(pauses[11], UNSTARTED_MS_MAX);
    }
}
