//! Applies the results of a task's health check.
//!
//! Invariant: a task of a Compose project is stopped for its health only if it has been healthy, and
//! will be restarted. A first start or an import may be slow, and a stop may leave its data half written.

use super::{Moment, Run, restart};
use skep_model::{
    FIRST_CHECK_MS, Health, Millis, NEVER_HEALTHY_ERROR, TaskState, UNHEALTHY_ERROR, is_compose,
};

impl Run {
    pub(super) fn on_health(&mut self, at: Moment, health: Health) {
        let Some(last) = self.observed.attempts.last_mut() else {
            return;
        };
        // An unhealthy task is about to be stopped, and must not become a backend again.
        if last.health == Health::Unhealthy && self.stop_reason.is_some() {
            return;
        }
        let before = std::mem::replace(&mut last.health, health);
        let has_run = last.has_run();
        self.is_changed = true;
        match health {
            Health::None | Health::Healthy => {
                last.running_since.get_or_insert(at.now);
                self.unstarted = 0;
                self.overdue_at = None;
                if !has_run {
                    self.advance_state(at, TaskState::Running, self.running_message());
                    self.show_held_back();
                }
            }
            Health::Starting => {}
            Health::Unhealthy
                if has_run && self.would_restart(at.now)
                    || !is_compose(&self.assigned.service_labels) =>
            {
                self.stop_reason = Some("dockerexec: unhealthy container");
            }
            Health::Unhealthy if has_run || before == Health::Unhealthy => {}
            Health::Unhealthy => {
                self.overdue_at = Some(at.now.plus(FIRST_CHECK_MS));
                self.set_wait_reason(UNHEALTHY_ERROR.to_owned());
            }
        }
    }

    fn would_restart(&self, now: Millis) -> bool {
        let policy = self.assigned.task.restart_policy.as_ref();
        restart::allows_restart(policy, TaskState::Failed, &self.restarts, now)
    }

    /// Returns true for a project's task that runs on although it is not healthy.
    pub(in crate::worker) fn runs_unhealthy(&self) -> bool {
        let is_waiting = self
            .observed
            .latest()
            .is_some_and(|last| match last.status.state {
                TaskState::Starting => last.health != Health::None,
                TaskState::Running => last.health == Health::Unhealthy,
                _ => false,
            });
        is_waiting
            && self.assigned.is_live()
            && !self.must_stop()
            && is_compose(&self.assigned.service_labels)
    }

    pub(super) fn note_overdue_health(&mut self, now: Millis) {
        if self.overdue_at.take_if(|due| *due <= now).is_some() {
            self.set_wait_reason(NEVER_HEALTHY_ERROR.to_owned());
        }
    }
}
