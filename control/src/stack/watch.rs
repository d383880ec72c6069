//! Decides the outcome of one stack's current revision from what its services do over time.
//!
//! A revision that is deployed stays on *probation* for ten minutes. A crash loop that begins in
//! that time still fails it.
//!
//! Invariants:
//! - No time limit runs while the stack lacks a node or a link, and a crash in that time fails
//!   nothing.
//! - The same holds while a step runs, and no rollback begins then. It would end a migration
//!   halfway, and start the earlier release on that data.

use super::progress::{Evidence, Rollbacks, Survey};
use skep_model::stack::{
    RevisionStatus, ServicePhase, ServiceProgress, StackContent, StackRollout,
};
use skep_model::{Millis, TaskId};

/// How long a rollout with a crash loop may go without progress, in ms.
const CRASH_WAIT_MS: u64 = 15_000;
/// The same while another service is starting, which the crashing one may need.
const DEPENDENCY_WAIT_MS: u64 = 300_000;
/// How long a rollout may wait for a node that fits, in ms.
const PLACEMENT_WAIT_MS: u64 = 90_000;
/// How long any rollout may go without progress, in ms. It covers a large image on Wi-Fi.
const PROGRESS_WAIT_MS: u64 = 1_800_000;
/// A failed revision that then works for this many ms counts as deployed.
const RECOVERY_MS: u64 = 60_000;
const PROBATION_MS: u64 = 600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Deploying,
    Probation,
    Failed,
}

/// What the leader records of a revision.
#[derive(Debug)]
pub(super) enum Verdict {
    Status {
        status: RevisionStatus,
        message: String,
        failed_task: Option<TaskId>,
    },
    /// It has outlasted its probation.
    Proven,
}

impl Verdict {
    fn status(status: RevisionStatus, message: String) -> Self {
        Self::Status {
            status,
            message,
            failed_task: None,
        }
    }

    fn failure(progress: &ServiceProgress) -> Self {
        Self::Status {
            status: RevisionStatus::Failed,
            message: progress.reason.clone(),
            failed_task: progress.failed_task.clone(),
        }
    }
}

#[derive(Debug)]
pub(super) struct Watch {
    /// The version of the history that this was read from.
    pub(super) version: u64,
    rollout: StackRollout,
    content: StackContent,
    stage: Stage,
    /// The most slots that have started.
    started: u64,
    /// When that number was reached, or the stack was last stalled.
    progress_at: Millis,
    /// The phase of the worst service.
    phase: ServicePhase,
    phase_since: Millis,
    /// When a service was last seen starting.
    starting_at: Millis,
    /// When a step was last seen running.
    step_at: Millis,
    down_nodes: Option<usize>,
    /// When the stack was last stalled, or a node went or came back.
    disturbed_at: Option<Millis>,
}

impl Watch {
    pub(super) fn new(
        now: Millis,
        version: u64,
        stage: Stage,
        rollout: StackRollout,
        content: StackContent,
    ) -> Self {
        Self {
            version,
            rollout,
            content,
            stage,
            started: 0,
            progress_at: now,
            phase: ServicePhase::Starting,
            phase_since: now,
            starting_at: now,
            step_at: now,
            down_nodes: None,
            disturbed_at: None,
        }
    }

    /// Excuses the crashes up to now, whose cause may lie outside the revision.
    pub(super) fn disturb(&mut self, now: Millis) {
        self.disturbed_at = Some(now);
    }

    /// Returns when to look again if no task changes. `soon` is the earliest time for that.
    pub(super) fn due(&self, soon: Millis) -> Option<Millis> {
        use ServicePhase::{Converged, Restarting, Verifying};
        match self.stage {
            Stage::Probation if self.phase <= ServicePhase::Working => {
                Some(soon.max(self.probation_end()))
            }
            Stage::Deploying | Stage::Probation => Some(soon),
            // It may be recovering.
            Stage::Failed => {
                matches!(self.phase, Converged | Verifying | Restarting).then_some(soon)
            }
        }
    }

    fn probation_end(&self) -> Millis {
        self.progress_at.plus(PROBATION_MS)
    }

    /// Returns the verdict once it is decided.
    pub(super) fn verdict(
        &mut self,
        evidence: Evidence<'_>,
        rollbacks: &Rollbacks,
    ) -> Option<Verdict> {
        let now = evidence.now;
        let survey = match evidence.survey(&self.rollout, &self.content, rollbacks) {
            Ok(survey) => survey,
            Err(change) if self.stage == Stage::Deploying => {
                return Some(Verdict::status(RevisionStatus::Interrupted, change));
            }
            // What runs now says nothing of the revision.
            Err(_) if self.stage == Stage::Probation => Survey::default(),
            Err(_) => {
                self.phase = ServicePhase::Failed;
                return None;
            }
        };
        self.follow(evidence, &survey);
        match self.stage {
            Stage::Deploying => self.judge_rollout(now, &survey),
            Stage::Probation => self.judge_probation(now, &survey),
            Stage::Failed => {
                let is_steady = now.since(self.phase_since) >= RECOVERY_MS;
                (self.phase == ServicePhase::Converged && is_steady)
                    .then(|| Verdict::status(RevisionStatus::Deployed, String::new()))
            }
        }
    }

    /// Updates the timers.
    fn follow(&mut self, evidence: Evidence<'_>, survey: &Survey) {
        let now = evidence.now;
        if survey.all.started > self.started || survey.is_stalled {
            self.started = self.started.max(survey.all.started);
            self.progress_at = now;
        }
        if survey.all.progress.phase != self.phase {
            self.phase = survey.all.progress.phase;
            self.phase_since = now;
        }
        if survey.is_starting {
            self.starting_at = now;
        }
        if survey.has_running_step {
            self.step_at = now;
            // A service may crash only because the step has yet to prepare its data.
            if survey.all.breakdown.is_some() {
                self.disturb(now);
            }
        }
        let nodes = evidence.state.nodes();
        let down_nodes = nodes.filter(|node| evidence.liveness.is_down(&node.id));
        let down_nodes = down_nodes.count();
        let before = self.down_nodes.replace(down_nodes);
        if survey.is_stalled || before.is_some_and(|before| before != down_nodes) {
            self.disturb(now);
        }
    }

    fn judge_rollout(&self, now: Millis, survey: &Survey) -> Option<Verdict> {
        let progress = &survey.all.progress;
        let deployed = || Verdict::status(RevisionStatus::Deployed, String::new());
        match progress.phase {
            ServicePhase::Converged => return Some(deployed()),
            ServicePhase::Failed if survey.has_running_step && self.rollout.rollback_on_failure => {
                return None;
            }
            ServicePhase::Failed => return Some(Verdict::failure(progress)),
            _ => {}
        }
        if let Some(crashing) = self.breakdown(now, survey) {
            return Some(Verdict::failure(crashing));
        }
        let wait_ms = PROGRESS_WAIT_MS + survey.pause_ms;
        let latest = self.progress_at.max(self.step_at).plus(wait_ms);
        let deadline = match progress.phase {
            ServicePhase::Working => self.progress_at.plus(wait_ms),
            ServicePhase::Blocked => {
                let waits_since = self.quiet_since().max(self.phase_since);
                waits_since.plus(PLACEMENT_WAIT_MS).min(latest)
            }
            _ => latest,
        };
        (now >= deadline).then(|| match progress.phase {
            // A job may take any time.
            ServicePhase::Working => deployed(),
            _ => Verdict::failure(&ServiceProgress {
                reason: format!("timed out: {}", progress.reason),
                ..progress.clone()
            }),
        })
    }

    fn judge_probation(&self, now: Millis, survey: &Survey) -> Option<Verdict> {
        if let Some(broken) = self.breakdown(now, survey) {
            return Some(Verdict::failure(broken));
        }
        // Failures that have begun may yet become a loop.
        let is_open = matches!(
            self.phase,
            ServicePhase::Restarting | ServicePhase::Crashing
        );
        (now >= self.probation_end() && !is_open).then_some(Verdict::Proven)
    }

    fn quiet_since(&self) -> Millis {
        self.progress_at.max(self.starting_at).max(self.step_at)
    }

    /// Returns the slot that fails the revision by its own fault, if there is one.
    fn breakdown<'a>(&self, now: Millis, survey: &'a Survey) -> Option<&'a ServiceProgress> {
        let breakdown = survey.all.breakdown.as_ref()?;
        let is_excused = |disturbed: Millis| breakdown.failed_at < disturbed.plus(CRASH_WAIT_MS);
        let deadline = self.quiet_since().plus(CRASH_WAIT_MS);
        let deadline = deadline.min(self.progress_at.plus(DEPENDENCY_WAIT_MS));
        // An attempt that runs now may be the one that works, unless another failed after the wait.
        let is_hopeless =
            breakdown.progress.phase >= ServicePhase::Crashing || breakdown.failed_at >= deadline;
        (now >= deadline && is_hopeless && !self.disturbed_at.is_some_and(is_excused))
            .then_some(&breakdown.progress)
    }
}
