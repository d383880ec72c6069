//! Judges from the tasks how far each service of a stack is from running its spec.
//!
//! Invariant: a task that its node has not reported counts neither as working nor as failed, so a
//! new leader decides nothing from missing reports.

use super::*;
use crate::calendar::is_scheduled;
use crate::liveness::Liveness;
use crate::state::spec_diff::{RevisionComparer, is_same_task};
use crate::view::View;
use ServicePhase::*;

/// This many failures in a row are a crash loop. Fewer are common while a database starts.
pub(crate) const CRASHES_MIN: u32 = 3;
/// A task that has run for this many ms has worked, however it ends. One that exits with 0 and
/// restarts after as long is periodic.
pub(crate) const STABLE_MS: u64 = 60_000;

/// What the leader knows of the tasks.
#[derive(Clone, Copy)]
pub(crate) struct Evidence<'a> {
    pub(crate) state: &'a State,
    pub(crate) observed: &'a BTreeMap<AssignmentId, Observed>,
    pub(crate) unplaced: &'a BTreeMap<ServiceId, Unplaced>,
    pub(crate) liveness: &'a Liveness,
    pub(crate) now: Millis,
}

/// Why services have rolled back by themselves.
pub(super) type Rollbacks = BTreeMap<ServiceId, ServiceProgress>;

pub(super) struct Assessment {
    pub(super) progress: ServiceProgress,
    /// The slots whose task has started at least once.
    started: u64,
}

/// The services of a rollout together.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) worst: ServiceProgress,
    pub(super) started: u64,
    /// Some service is still starting for the first time, and others may need it.
    pub(super) is_starting: bool,
    /// The longest pause that a spec asks for between two steps, in ms.
    pub(super) pause_ms: u64,
}

/// Returns the progress of each service of a stack. Only the leader knows the tasks.
pub fn progress(view: View<'_>, stack: &str) -> BTreeMap<String, ServiceProgress> {
    let evidence = Evidence::of(view);
    let assess = |it: &Service| (it.spec.name.clone(), evidence.assess(it, u64::MAX).progress);
    view.state.stack_services(stack).map(assess).collect()
}

fn at(phase: ServicePhase, reason: impl Into<String>) -> ServiceProgress {
    let reason = reason.into();
    ServiceProgress { phase, reason }
}

fn millis(nanos: i64) -> u64 {
    Millis(0).plus_nanos(nanos).0
}

impl<'a> Evidence<'a> {
    pub(crate) fn of(view: View<'a>) -> Self {
        Self {
            state: view.state,
            observed: view.observed,
            unplaced: view.pending,
            liveness: view.liveness,
            now: view.leader_time.map(|it| it.now).unwrap_or_default(),
        }
    }

    /// # Errors
    /// Names a service that was changed or removed by hand, and so tells nothing of the revision.
    pub(super) fn survey(
        self,
        rollout: &StackRollout,
        content: &StackContent,
        rollbacks: &Rollbacks,
    ) -> Result<Survey, String> {
        let mut survey = Survey::default();
        for name in &rollout.services {
            let service = self.state.service_named(name).zip(content.service(name));
            let (service, spec) = service.ok_or_else(|| format!("service {name} was removed"))?;
            let mut assessment = self.assess(service, rollout.since);
            let update = service.update_status.as_ref().filter(|it| {
                it.state.is_rollback()
                    && it.born > rollout.since
                    && rollout.rolled_back_from.is_none()
            });
            let task = content::recorded_spec(self.state, service).task_template;
            if update.is_some() {
                let noted = rollbacks.get(&service.id).cloned();
                assessment.progress =
                    noted.unwrap_or_else(|| self.update_failure(service, "rolled back"));
            } else if !is_same_task(&task, &spec.task_template) {
                return Err(format!("service {name} was changed"));
            } else if rollout.rollback_on_failure && self.has_lost_all_nodes(service) {
                assessment.progress = at(Failed, "no node meets its new constraints");
            }
            let ServiceProgress { phase, reason } = assessment.progress;
            survey.started += assessment.started;
            survey.is_starting |= matches!(phase, Starting | Working);
            for config in spec.update_config.iter().chain(&spec.rollback_config) {
                survey.pause_ms = survey
                    .pause_ms
                    .max(millis(config.delay.max(config.monitor)));
            }
            if phase > survey.worst.phase {
                survey.worst = at(phase, format!("service {name}: {reason}"));
            }
        }
        Ok(survey)
    }

    fn has_lost_all_nodes(self, service: &Service) -> bool {
        let had_nodes = |spec| !self.state.is_global_nowhere(spec);
        !had_nodes(&service.spec) && service.previous_spec.as_ref().is_some_and(had_nodes)
    }

    /// Judges one service. Ended tasks count if they were created after the version `since`.
    pub(super) fn assess(self, service: &Service, since: u64) -> Assessment {
        let spec = &service.spec;
        let slots = self.slots(service, since);
        let has_run = |task: &&Assignment| self.attempts(task).iter().any(Attempt::may_have_run);
        let started = slots.iter().filter(|it| it.iter().any(has_run)).count() as u64;
        if is_scheduled(&spec.labels) || self.awaits_job(service) {
            let progress = ServiceProgress::default();
            return Assessment { progress, started };
        }
        let slots = slots.iter().filter_map(|it| self.assess_slot(service, it));
        let mut all: Vec<ServiceProgress> = slots.collect();
        let count = all.len() as u64;
        let wanted = spec.mode.slots();
        let ratio = spec
            .update_config
            .as_ref()
            .map_or(0, |it| it.max_failure_ratio);
        let tolerated = count.max(wanted) * u64::from(ratio.unsigned_abs()) / 1_000_000;
        let failing = all.iter().filter(|it| it.phase >= Restarting).count() as u64;
        if failing <= tolerated && failing < count {
            all.retain(|it| it.phase < Restarting);
        }
        match service.update_status.as_ref().map(|it| it.state) {
            Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
                all.push(self.update_failure(service, "paused"));
            }
            Some(state) if state.is_active() => all.push(at(Verifying, "its update is under way")),
            _ => match &spec.mode.replicated_job {
                Some(job) if count < job.completions() => {
                    all.push(at(Working, "the job is running"))
                }
                None if count < wanted => all.push(at(Blocked, "a task waits for its node")),
                _ => {}
            },
        }
        if let Some(unplaced) = self.unplaced.get(&service.id) {
            all.extend(unplaced.nodes.values().map(|reason| at(Blocked, reason)));
        }
        let progress = all
            .into_iter()
            .max_by_key(|it| it.phase)
            .unwrap_or_default();
        Assessment { progress, started }
    }

    /// Returns the tasks of the current spec for each slot, oldest first.
    pub(crate) fn slots(&self, service: &Service, since: u64) -> Vec<Vec<&Assignment>> {
        let mut comparer = RevisionComparer::default();
        let mut slots = BTreeMap::<_, Vec<&Assignment>>::new();
        for task in self.state.assignments_of(&service.id) {
            let node = task.node.as_ref();
            let is_lost = task.is_live() && node.is_some_and(|it| self.liveness.is_down(it));
            if (task.desired <= TaskState::Complete || task.born > since)
                && !is_lost
                && comparer.is_up_to_date(self.state, service, task.revision, node)
            {
                let slot = slots.entry((task.slot, node.filter(|_| task.slot == 0)));
                let slot = slot.or_default();
                slot.insert(slot.partition_point(|it| it.born < task.born), task);
            }
        }
        slots.into_values().collect()
    }

    /// Returns `None` for a slot that is no longer wanted.
    fn assess_slot(self, service: &Service, tasks: &[&Assignment]) -> Option<ServiceProgress> {
        let task = *tasks.iter().rfind(|it| it.desired <= TaskState::Complete)?;
        if task.desired == TaskState::Complete {
            return Some(ServiceProgress::default());
        }
        if task.node.is_none() {
            let unplaced = self.unplaced.get(&service.id);
            let reason = unplaced.and_then(|it| it.assignments.get(&task.id));
            return Some(at(Blocked, reason.map_or("a task has no node", |it| it)));
        }
        let spec = &service.spec;
        let attempts = self.attempts(task);
        let is_exhausted = self
            .observed
            .get(&task.id)
            .is_some_and(|it| it.is_exhausted);
        let delay = spec
            .task_template
            .restart_policy
            .as_ref()
            .and_then(|it| it.delay);
        let may_exit =
            is_exhausted || spec.mode.is_job() || millis(delay.unwrap_or(0)) >= STABLE_MS;
        let ended = attempts.iter().rfind(|it| it.status.state.is_terminal());
        match ended {
            Some(it) if may_exit && it.status.state == TaskState::Complete => {
                return Some(ServiceProgress::default());
            }
            Some(it) if is_exhausted => return Some(at(Failed, error_of(it))),
            _ => {}
        }
        let (failures, last_failure) = self.failures(tasks);
        let state = attempts
            .last()
            .map_or(TaskState::Assigned, |it| it.status.state);
        if state == TaskState::Running {
            let monitor = spec.update_config.as_ref().map(|it| millis(it.monitor));
            let monitor_ms = monitor
                .filter(|ms| *ms > 0)
                .unwrap_or(millis(MONITOR_NANOS));
            // It must also clearly outlast the attempt that failed.
            let needed_ms = monitor_ms + 2 * last_failure.map_or(0, run_ms);
            let since = attempts.last().and_then(|it| it.running_since);
            let is_proven = since.is_none_or(|it| self.now.since(it) >= needed_ms);
            return Some(match last_failure.filter(|_| !is_proven) {
                Some(failure) => at(Restarting, error_of(failure)),
                None if spec.mode.is_job() => at(Working, "the job is running"),
                None if is_proven => ServiceProgress::default(),
                None => at(Verifying, "verifying that its tasks are stable"),
            });
        }
        let error = last_failure.map_or_else(|| "a task has ended".to_owned(), error_of);
        Some(match failures {
            0 => at(Starting, format!("a task is {}", state.as_str())),
            // An attempt that waits for its health check may still succeed.
            CRASHES_MIN.. if state != TaskState::Starting => at(Crashing, error),
            _ => at(Restarting, error),
        })
    }

    /// Returns how many attempts of a slot have failed since one worked, and the last of them.
    fn failures(&self, tasks: &[&Assignment]) -> (u32, Option<&Attempt>) {
        let mut count = 0_u32;
        let mut last = None;
        for attempts in tasks.iter().map(|task| self.attempts(task)) {
            // The node drops old attempts.
            let dropped = attempts.first().map_or(0, |it| it.number.saturating_sub(1));
            count = count.saturating_add(dropped);
            for attempt in attempts {
                if run_ms(attempt) >= STABLE_MS {
                    count = 0;
                    last = None;
                } else if has_exited(attempt) {
                    count = count.saturating_add(1);
                    last = Some(attempt);
                }
            }
        }
        (count, last)
    }

    pub(crate) fn attempts(&self, task: &Assignment) -> &[Attempt] {
        self.observed.get(&task.id).map_or(&[], |it| &it.attempts)
    }

    /// Describes an update that has stopped, with the error of the newest task that failed.
    pub(super) fn update_failure(self, service: &Service, how: &str) -> ServiceProgress {
        let failures = self.state.assignments_of(&service.id).filter_map(|task| {
            let attempt = self.attempts(task).iter().rfind(|it| has_exited(it))?;
            Some((task.born, attempt))
        });
        let reason = match failures.max_by_key(|(born, _)| *born) {
            Some((_, attempt)) => format!("update {how}: {}", error_of(attempt)),
            None => format!("update {how}"),
        };
        at(Failed, reason)
    }

    /// Returns whether the service's first start waits for a scheduled job, maybe for weeks.
    pub(crate) fn awaits_job(self, service: &Service) -> bool {
        let labels = &service.spec.labels;
        let stack = labels.get(STACK_LABEL).map_or("", |it| it);
        let is_scheduled_job = |Dependency { service, .. }: &Dependency| {
            let other = self.state.service_named(&format!("{stack}_{service}"));
            let other = other.or(self.state.service_named(service));
            other.is_some_and(|it| is_scheduled(&it.spec.labels))
        };
        let mut tasks = self.state.assignments_of(&service.id);
        Dependency::all(labels).is_ok_and(|all| all.iter().any(is_scheduled_job))
            && tasks.all(|task| task.node.is_none())
    }
}

/// Returns whether an attempt ended by itself.
fn has_exited(attempt: &Attempt) -> bool {
    attempt.has_failed() || attempt.status.state == TaskState::Complete
}

/// Returns how long an ended attempt ran, in ms.
pub(crate) fn run_ms(attempt: &Attempt) -> u64 {
    let times = attempt.ended.zip(attempt.running_since);
    times.map_or(0, |(ended, since)| ended.since(since))
}

fn error_of(attempt: &Attempt) -> String {
    match attempt.status.err.as_str() {
        "" => "task: exited with 0, but is expected to keep running".to_owned(),
        // The history and result files are read by people who may not see a secret's template.
        _ if attempt.status.has_expansion_error() => "task: a template failed to expand".to_owned(),
        error => error.to_owned(),
    }
}
