//! Judges the attempts of one slot. The outcome of a deploy and the conditions of a service both
//! come from here, so they cannot disagree.
//!
//! Invariant: an attempt that was stopped, or that lacked its node, is no failure. One that lacks
//! its image or its link does not end: its node keeps it waiting.

use skep_model::{Attempt, MONITOR_NANOS, Millis, Observed, PERIOD_MS_MIN, ServiceSpec, TaskState};

/// This many failures in a row are a crash loop. Fewer are common while a database starts.
const CRASHES_MIN: u32 = 3;
/// A failure after a run of this many ms continues no series.
const CRASH_RUN_MS: u64 = 600_000;
/// The least time for which a task must run to end a crash loop, in ms.
const RECOVERY_MS: u64 = 15_000;

/// What one attempt says about its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Worked,
    Failed,
    /// It has not ended, or something else ended it.
    Unknown,
}

/// The attempts of one slot, over all its tasks of the service's current spec.
pub(crate) struct SlotHistory<'a> {
    spec: &'a ServiceSpec,
    /// The slot's current task, once its node has reported it.
    current: Option<&'a Observed>,
    /// Failures since an attempt last worked.
    pub(crate) failures: u32,
    /// The last of them, unless its node has dropped it.
    pub(crate) last_failure: Option<&'a Attempt>,
}

impl<'a> SlotHistory<'a> {
    /// `earlier` are the slot's tasks before `current`, oldest first.
    pub(crate) fn new(
        spec: &'a ServiceSpec,
        earlier: impl Iterator<Item = &'a Observed>,
        current: Option<&'a Observed>,
    ) -> Self {
        let mut history = Self {
            spec,
            current,
            failures: 0,
            last_failure: None,
        };
        for task in earlier.chain(current) {
            history.add(task);
        }
        history
    }

    fn add(&mut self, task: &'a Observed) {
        let mut number = 0;
        for attempt in &task.attempts {
            // A node drops old attempts, but their numbers remain. They are taken to have ended as
            // the next one did.
            let count = attempt.number.saturating_sub(number);
            number = attempt.number;
            match self.outcome(attempt) {
                Outcome::Failed => {
                    self.failures = self.failures.saturating_add(count);
                    self.last_failure = Some(attempt);
                }
                Outcome::Worked => {
                    self.failures = 0;
                    self.last_failure = None;
                }
                // With a task history of one, no ended attempt is ever seen.
                Outcome::Unknown if is_only_start(task) && !self.may_exit() => {
                    self.failures = self.failures.saturating_add(count.saturating_sub(1));
                }
                Outcome::Unknown => {}
            }
        }
    }

    fn outcome(&self, attempt: &Attempt) -> Outcome {
        let ran_ms = run_ms(attempt);
        // A restart of its node's agent has erased the attempt's times.
        let is_untimed = attempt.has_run() && attempt.ended == Some(Millis(0));
        match attempt.status.state {
            TaskState::Complete if self.may_exit() => Outcome::Worked,
            _ if is_untimed => Outcome::Unknown,
            TaskState::Complete if ran_ms < PERIOD_MS_MIN => Outcome::Failed,
            TaskState::Complete => Outcome::Worked,
            _ if attempt.has_failed() && ran_ms < CRASH_RUN_MS => Outcome::Failed,
            _ if ran_ms >= self.proof_ms() => Outcome::Worked,
            _ => Outcome::Unknown,
        }
    }

    /// Returns whether an exit with 0 is the task's way to work.
    fn may_exit(&self) -> bool {
        self.is_exhausted() || self.spec.mode.is_job() || self.spec.task_template.is_periodic()
    }

    /// Returns whether the restart policy allows no further attempt.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.current.is_some_and(|task| task.is_exhausted)
    }

    pub(crate) fn latest(&self) -> Option<&'a Attempt> {
        self.current?.latest()
    }

    pub(crate) fn last_ended(&self) -> Option<&'a Attempt> {
        let mut attempts = self.current?.attempts.iter();
        attempts.rfind(|attempt| attempt.status.state.is_terminal())
    }

    /// Returns whether the task has done its work and exited, as it is meant to.
    pub(crate) fn has_completed(&self) -> bool {
        let ended = self.last_ended();
        self.may_exit() && ended.is_some_and(|attempt| attempt.status.state == TaskState::Complete)
    }

    /// Returns how long an attempt must run to prove the slot, in ms.
    fn proof_ms(&self) -> u64 {
        let monitor = self
            .spec
            .update_config
            .as_ref()
            .map(|config| config.monitor);
        let monitor = monitor.filter(|nanos| *nanos > 0).unwrap_or(MONITOR_NANOS);
        let monitor_ms = Millis(0).plus_nanos(monitor).0;
        let least_ms = match self.failures {
            CRASHES_MIN.. => monitor_ms.max(RECOVERY_MS),
            _ => monitor_ms,
        };
        // It must also clearly outlast the attempt that failed.
        least_ms + 2 * self.last_failure.map_or(0, run_ms)
    }

    /// Returns when the slot's task will have run for long enough, if it runs.
    pub(crate) fn proven_at(&self) -> Option<Millis> {
        let running = self.latest();
        let running = running.filter(|attempt| attempt.status.state == TaskState::Running)?;
        let since = running.running_since;
        Some(since.map_or(Millis(0), |since| since.plus(self.proof_ms())))
    }

    /// Returns whether the slot's task runs, and has done so for long enough.
    pub(crate) fn is_proven(&self, now: Millis) -> bool {
        self.proven_at().is_some_and(|time| time <= now)
    }

    /// Returns whether an attempt runs that may be the first to complete.
    pub(crate) fn is_at_work(&self, now: Millis) -> bool {
        self.latest().is_some_and(Attempt::has_process)
            && !self.has_completed()
            && !self.is_crash_loop(now)
    }

    pub(crate) fn is_crash_loop(&self, now: Millis) -> bool {
        self.failures >= CRASHES_MIN && !self.is_exhausted() && !self.is_proven(now)
    }
}

/// Returns whether all that is known of a task is an attempt that does not run yet.
fn is_only_start(task: &Observed) -> bool {
    task.attempts.len() == 1 && task.state() < TaskState::Running
}

/// Returns how long an ended attempt ran, in ms.
fn run_ms(attempt: &Attempt) -> u64 {
    let times = attempt.ended.zip(attempt.running_since);
    times.map_or(0, |(ended, since)| ended.since(since))
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskState::{Complete, Failed, Ready, Rejected, Running, Shutdown};
    use skep_model::{NODE_DOWN_ERROR, RestartPolicy, SECOND, TaskStatus};

    /// Each attempt's state, its error, and the seconds for which it ran.
    type Script<'a> = &'a [(TaskState, &'a str, u64)];

    /// Returns the task, and the time at which its script ends.
    fn play(script: Script<'_>) -> (Observed, Millis) {
        let mut task = Observed::default();
        let mut now = Millis(1_000);
        for (number, (state, error, seconds)) in (1..).zip(script) {
            let started = now;
            now = now.plus(seconds * 1_000);
            task.attempts.push(Attempt {
                number,
                status: TaskStatus {
                    state: *state,
                    err: (*error).to_owned(),
                    ..TaskStatus::default()
                },
                running_since: (!matches!(state, Ready | Rejected)).then_some(started),
                ended: state.is_terminal().then_some(now),
                ..Attempt::default()
            });
        }
        (task, now)
    }

    #[test]
    fn a_crash_loop_is_three_failures_of_the_task_itself() {
        let crash = |seconds| (Failed, "task: non-zero exit (1)", seconds);
        let exit = |seconds| (Complete, "", seconds);
        let runs = |seconds| (Running, "", seconds);
        let waits = (Ready, "", 0);
        let power_cut = (Failed, NODE_DOWN_ERROR, 1);
        let stopped = (Shutdown, "task: restarted", 1);
        let refused = (Rejected, "exec: no such file", 0);
        #[rustfmt::skip]
        let table: &[(&str, i64, Script<'_>, bool)] = &[
            ("two crashes", 5, &[crash(1), crash(1), waits], false),
            ("three crashes", 5, &[crash(1), crash(1), crash(1), waits], true),
            ("late crashes", 5, &[crash(90), crash(90), crash(90), waits], true),
            ("rare crashes", 5, &[crash(700), crash(700), crash(700), waits], false),
            ("no start", 5, &[refused, refused, refused], true),
            ("runs no longer than before", 5, &[crash(20), crash(20), crash(20), runs(30)], true),
            ("recovered", 5, &[crash(1), crash(1), crash(1), runs(20)], false),
            ("exits at once", 5, &[exit(1), exit(1), exit(1), waits], true),
            ("exits after its work", 5, &[exit(12), exit(12), exit(12), waits], false),
            ("a poller", 15, &[exit(1), exit(1), exit(1), waits], false),
            ("a poller that fails", 15, &[crash(1), crash(1), crash(1), waits], true),
            ("power cuts", 5, &[power_cut, power_cut, power_cut, waits], false),
            ("restarts on request", 5, &[stopped, stopped, stopped, waits], false),
            ("a power cut in a loop", 5, &[crash(1), crash(1), power_cut, crash(1), waits], true),
        ];
        for (case, delay_seconds, script, is_loop) in table {
            let mut spec = ServiceSpec::default();
            spec.task_template.restart_policy = Some(RestartPolicy {
                delay: Some(delay_seconds * SECOND),
                ..RestartPolicy::default()
            });
            let (task, now) = play(script);
            let history = SlotHistory::new(&spec, std::iter::empty(), Some(&task));
            assert_eq!(history.is_crash_loop(now), *is_loop, "{case}");
        }
    }
}
