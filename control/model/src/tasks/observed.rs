//! The observed state of a node's assignments. The node owns this record, and it never goes into
//! the log.

use crate::*;

/// Maximum attempts kept per slot when task history is unlimited, so that a node's record stays
/// bounded.
pub const ATTEMPTS_MAX: usize = 100;

/// One attempt to run an assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Derived from the assignment and the attempt number by [`TaskId::of`].
    pub task: TaskId,
    /// From 1.
    pub number: u32,
    pub created_at: WallTime,
    pub status: TaskStatus,
    pub health: Health,
    pub addresses: Vec<Address>,
    /// When it started running, on the monotonic clock of the node that holds this record.
    pub running_since: Option<Millis>,
    /// When it ended, on the same clock. In both fields, `Millis(0)` means long ago, on a clock
    /// that has since been reset.
    pub ended: Option<Millis>,
}

impl Attempt {
    /// Returns true if the attempt is known to have started running.
    pub fn has_run(&self) -> bool {
        self.running_since.is_some()
    }
    /// Like `has_run`, but also true if the attempt ended in a way that only a started container
    /// can. A restarted node does not know whether such an attempt ever reached `Running`.
    pub fn may_have_run(&self) -> bool {
        self.has_run()
            || match self.status.state {
                TaskState::Complete => true,
                TaskState::Failed => self.status.error() != Some(TaskError::StartFailed),
                _ => false,
            }
    }
    /// Returns true if its process runs, even if no health check has passed yet.
    pub fn has_process(&self) -> bool {
        let container = self.status.container.as_ref();
        match self.status.state {
            TaskState::Starting => container.is_some_and(|container| container.pid != 0),
            state => state == TaskState::Running,
        }
    }
    /// Returns true if the attempt failed or was rejected, as opposed to being stopped on request
    /// or by its node going down.
    pub fn has_failed(&self) -> bool {
        matches!(self.status.state, TaskState::Failed | TaskState::Rejected)
            && self.status.error() != Some(TaskError::NodeDown)
    }
}

/// The observed state of one assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    /// Oldest first; only the last may be alive. Never empty once the node
    /// has accepted the assignment.
    pub attempts: Vec<Attempt>,
    /// The restart policy allows no further attempt.
    pub is_exhausted: bool,
    /// All of its containers have been removed.
    pub is_gone: bool,
}

impl Observed {
    pub fn latest(&self) -> Option<&Attempt> {
        self.attempts.last()
    }
    /// Returns the state of the latest attempt, or `Assigned` if there is none.
    pub fn state(&self) -> TaskState {
        self.latest()
            .map_or(TaskState::Assigned, |attempt| attempt.status.state)
    }
    pub fn is_running(&self) -> bool {
        self.state() == TaskState::Running
    }
    /// Returns true if a process of the task is known to have existed, healthy or not.
    pub fn has_started(&self) -> bool {
        let mut attempts = self.attempts.iter();
        attempts.any(|it| it.may_have_run() || it.health != Health::None)
    }
    /// Returns true if the latest attempt is running, or about to.
    pub fn is_active(&self) -> bool {
        matches!(self.state(), TaskState::Starting | TaskState::Running)
    }
    pub fn has_failed(&self) -> bool {
        self.attempts.iter().any(Attempt::has_failed)
    }
    /// Returns when the first attempt began to run, or ended without that. One that its node's
    /// reboot cut short says nothing of the task, so the next one counts.
    pub fn settled_at(&self) -> Option<Millis> {
        let is_cut_short = |it: &Attempt| {
            let state = it.status.state;
            state.is_terminal() && state != TaskState::Complete && !it.has_failed()
        };
        let attempts = self.attempts.iter();
        let mut telling = attempts.filter(|it| self.is_exhausted || !is_cut_short(it));
        telling.find_map(|it| it.running_since.or(it.ended))
    }
    /// Returns when the running attempt will have run for `nanos`.
    pub fn outlasts_at(&self, nanos: i64) -> Option<Millis> {
        let latest = self.latest().filter(|_| self.is_running())?;
        Some(latest.running_since?.plus_nanos(nanos))
    }
    /// Resets the monotonic timestamps to `Millis(0)` after a restart, because a reboot may have
    /// reset the clock.
    pub fn forget_clock(&mut self) {
        for attempt in &mut self.attempts {
            attempt.running_since = attempt.running_since.map(|_| Millis(0));
            attempt.ended = attempt.ended.map(|_| Millis(0));
        }
    }
}
