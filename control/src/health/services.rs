//! Finds the conditions of services and stacks, from the tasks that the leader knows.

use super::*;
use crate::stack::Evidence;
use crate::state::dependencies;
use skep_model::calendar::is_scheduled;
use skep_model::constraint::Eligibility;
use skep_model::data_restore::DataRestore;
use skep_model::health::AutomaticRollback;
use skep_model::stack::StackHistory;
use skep_model::updates::{Update, UpdateStage};
use std::collections::BTreeSet;

/// Time for a task to start before it is missing, in ms, unless it has an error.
const START_MS: u64 = 60_000;
/// Time for a task that has failed once to restart by the default policy, in ms.
const RESTART_MS: u64 = 10_000;
/// Time for a step to complete before the services that wait for it are missing, in ms.
const STEP_MS: u64 = 1_800_000;

/// `earlier` returns what this or the previous leader last found.
pub(super) fn find(
    now: Millis,
    view: View<'_>,
    waiting: &mut BTreeMap<AssignmentId, Millis>,
    earlier: &dyn Fn(&Key) -> Option<Condition>,
) -> Vec<Finding> {
    let state = view.state();
    let is_waiting = |task: &&Assignment| {
        let observed = view.observed.get(&task.id);
        // A task's time to start begins when its step has ended.
        let awaits_step = || {
            let service = state.service(&task.service);
            task.node.is_none()
                && service.is_some_and(|service| running_step(view, service).is_some())
        };
        task.is_live() && !observed.is_some_and(Observed::is_running) && !awaits_step()
    };
    let since = |task: &Assignment| {
        (
            task.id.clone(),
            waiting.get(&task.id).copied().unwrap_or(now),
        )
    };
    *waiting = state.assignments().filter(is_waiting).map(since).collect();
    let evidence = Evidence::of(view);
    let mut all = Vec::new();
    // Whoever ran a one-off has its exit code.
    let services = state.services();
    for service in services.filter(|service| !is_one_off(&service.spec.labels)) {
        if service.spec.is_stopped() && service.spec.mode.replicated.is_none() {
            continue;
        }
        let update = updates::of_service(state, service);
        // The verdict on the update tells the owner, in one alert.
        if update.as_ref().is_some_and(Update::is_under_way) {
            continue;
        }
        let object = Object::new(ObjectType::Service, service.id.as_str(), &service.spec.name);
        let judge = Judge {
            now,
            view,
            evidence,
            service,
            object,
        };
        all.extend(
            judge
                .update()
                .map(|finding| finding.explained_by(judge.failed_release())),
        );
        let finding = if service.spec.mode.is_job() {
            judge.job(earlier)
        } else {
            judge
                .unfinished_restore()
                .or_else(|| judge.crash_loop(update.as_ref()))
                .or_else(|| judge.long_step())
                .or_else(|| judge.missing(waiting))
                .or_else(|| judge.blocked_update())
        };
        all.extend(finding.map(|finding| finding.explained_by(judge.possible_causes())));
    }
    all.extend(
        state
            .records()
            .filter_map(|(name, history)| stack(view, name, &history)),
    );
    all
}

/// Returns a step that `service` waits for, and that runs now.
fn running_step<'a>(view: View<'a>, service: &'a Service) -> Option<&'a Service> {
    dependencies::awaited_steps(view.state(), service).find(|step| view.counts(step).running > 0)
}

fn stack(view: View<'_>, name: &str, history: &StackHistory) -> Option<Finding> {
    if let Some(finding) = updates::failure(view.state(), name, history) {
        return Some(finding);
    }
    let rollout = &history.rollout;
    let current = rollout.revision;
    let object = Object::new(ObjectType::Stack, name, name);
    let ways_back = || view.state().ways_back(name);
    if let Some(kept) = Evidence::of(view).kept_services(name, history) {
        let summary = format!(
            "revision {current} of {name} has failed, and {}",
            kept.describe()
        );
        let remedy = format!(
            "see `{}`, then {}",
            ways_back().history(),
            kept.ways_out(view.state(), name)
        );
        return Some(object.critical(Kind::UpdateFailed, summary, remedy));
    }
    let failed = rollout.rolled_back_from.filter(|_| rollout.is_automatic)?;
    view.state().stack_services(name).next()?;
    Some(object.warning(
        Kind::UpdateFailed,
        format!("revision {failed} of {name} failed, and was rolled back to {current}"),
        format!(
            "see `{}`, then deploy again, or accept it with `{}`",
            ways_back().history(),
            ways_back().rollback(current)
        ),
    ))
}

#[derive(Clone, Copy)]
struct Judge<'a> {
    now: Millis,
    view: View<'a>,
    evidence: Evidence<'a>,
    service: &'a Service,
    object: Object<'a>,
}

impl Judge<'_> {
    fn name(&self) -> &str {
        &self.service.spec.name
    }

    fn runs_once(&self) -> bool {
        runs_once(&self.service.spec.labels, &self.service.spec.task_template)
    }

    /// Returns the service's name in its Compose project, and the start of the commands for that project.
    fn in_project(&self) -> Option<(&str, String)> {
        let names = ComposeNames::of(self.name(), &self.service.spec.labels)?;
        Some((names.service, format!("skep compose -p {}", names.project)))
    }

    fn advice(&self) -> String {
        match self.in_project() {
            Some((key, compose)) => format!("see `{compose} ps -a` and `{compose} logs {key}`"),
            None => format!(
                "see `skep service ps {0}` and `skep service logs {0}`",
                self.name()
            ),
        }
    }

    fn way_back(&self) -> String {
        match self.in_project() {
            Some((_, compose)) => format!("correct it, or run `{compose} rollback`"),
            None => format!("correct it, or run `skep service rollback {}`", self.name()),
        }
    }

    /// Returns the condition that the service's project has if its release has failed.
    fn failed_release(&self) -> Option<Key> {
        let project = self.service.spec.labels.get(STACK_LABEL)?;
        Some((Kind::UpdateFailed, project.clone()))
    }

    /// Finds a service that has no container while its step runs. A step has no time limit, so only a
    /// long wait is trouble.
    fn long_step(&self) -> Option<Finding> {
        let step = running_step(self.view, self.service)?;
        let counts = self.view.counts(self.service);
        let mut tasks = self.view.state().assignments_of(&self.service.id);
        let is_placed = tasks.any(|task| task.is_live() && task.node.is_some());
        (counts.desired > 0 && !is_placed).then(|| {
            let summary = format!(
                "{} waits for its step {}, which has run for over {} minutes",
                self.name(),
                step.spec.name,
                STEP_MS / 60_000
            );
            let step = Judge {
                service: step,
                ..*self
            };
            let finding = self
                .object
                .warning(Kind::ReplicasMissing, summary, step.advice());
            finding.after(STEP_MS)
        })
    }

    /// Returns the failed release or update, and the failures of the nodes and the services that the
    /// service's tasks wait for.
    fn possible_causes(&self) -> Vec<Key> {
        let state = self.view.state();
        let id = &self.service.id;
        let runs = |task: &Assignment| {
            let observed = self.view.observed.get(&task.id);
            let is_up = task.node.as_ref().is_some_and(|node| self.view.is_up(node));
            is_up && observed.is_some_and(Observed::is_running)
        };
        let live = state.assignments_of(id).filter(|task| task.is_live());
        let stuck: Vec<_> = live.filter(|task| !runs(task)).collect();
        let mut nodes: BTreeSet<_> = stuck.iter().filter_map(|task| task.node.as_ref()).collect();
        // A task that no node takes may be waiting for one that it could run on.
        if nodes.is_empty() || stuck.iter().any(|task| task.node.is_none()) {
            let spec = &self.service.spec;
            let eligibility = Eligibility::of_service(&spec.labels, &spec.task_template);
            let eligible = state.nodes().filter(|node| eligibility.includes(node));
            nodes.extend(eligible.map(|node| &node.id));
        }
        let failures = nodes.into_iter().flat_map(causes::failures_of);
        let mut all: Vec<Key> = failures.chain(self.failed_release()).collect();
        all.push((Kind::UpdateFailed, id.to_string()));
        if stuck.iter().all(|task| task.node.is_none()) {
            for (other, _) in dependencies::awaited(state, self.service) {
                let kinds = [Kind::CrashLoop, Kind::ReplicasMissing, Kind::JobFailed];
                all.extend(kinds.map(|kind| (kind, other.id.to_string())));
            }
        }
        all
    }

    fn update(&self) -> Option<Finding> {
        let name = self.name();
        let id = &self.service.id;
        let state = self.service.update_state()?;
        let record = || self.view.state().record::<AutomaticRollback>(id.as_str());
        let (what, remedy) = match state {
            UpdateState::Paused => ("is paused", self.way_back()),
            UpdateState::RollbackPaused => ("its rollback failed too", self.advice()),
            _ if state.is_rollback() && record()?.describes(self.service) => (
                "was rolled back",
                match self.in_project() {
                    Some((key, compose)) => {
                        format!("correct it, or accept that with `{compose} restart {key}`")
                    }
                    None => format!(
                        "correct it, or accept that with `skep service update --force {name}`"
                    ),
                },
            ),
            _ => return None,
        };
        let tasks = self.view.tasks_of(id);
        let failed = tasks
            .iter()
            .filter(|task| task.status.state.is_terminal() && !task.status.err.is_empty());
        let error = failed
            .max_by_key(|task| (task.revision.number, task.attempt))
            .map(|task| format!(": {}", reason(&task.status)));
        let summary = format!(
            "the update of {name} failed, and {what}{}",
            error.unwrap_or_default()
        );
        Some(
            self.object
                .warning(Kind::UpdateFailed, summary, remedy)
                .critical_if(state.is_paused()),
        )
    }

    /// Returns true if the service's tasks may be waiting for another service, and not for a node.
    fn has_dependencies(&self) -> bool {
        Dependency::all(&self.service.spec.labels).is_ok_and(|all| !all.is_empty())
    }

    /// Finds an update whose new task no node takes. The old tasks run on, so none is missing.
    fn blocked_update(&self) -> Option<Finding> {
        if self.service.update_state()? != UpdateState::Updating || self.has_dependencies() {
            return None;
        }
        let tasks = self.view.tasks_of(&self.service.id);
        let refused = tasks.iter().find(|task| {
            task.node.is_none() && !task.status.state.is_terminal() && !task.status.err.is_empty()
        })?;
        let name = self.name();
        let finding = self.object.warning(
            Kind::UpdateFailed,
            format!("the update of {name} waits: {}", reason(&refused.status)),
            self.way_back(),
        );
        Some(finding.after(self.start_ms()))
    }

    /// Returns the time for a task to start, with what its spec allows for that.
    fn start_ms(&self) -> u64 {
        let container = &self.service.spec.task_template.container_spec;
        let period = container
            .healthcheck
            .as_ref()
            .map_or(0, |check| check.start_period);
        Millis(START_MS)
            .plus_nanos(period)
            .plus_nanos(container.stop_grace_period.unwrap_or(0))
            .0
    }

    /// Finds a service that a restore has stopped. An open record has a condition of its own.
    fn unfinished_restore(&self) -> Option<Finding> {
        if !self.service.spec.is_stopped_for_restore() {
            return None;
        }
        let restore = self.view.state().record::<DataRestore>("");
        if restore.is_some_and(|restore| restore.is_open()) {
            return None;
        }
        let finding = self.object.critical(
            Kind::ReplicasMissing,
            format!(
                "{} is stopped by a restore that has not finished",
                self.name()
            ),
            "unless that restore still runs, run `skep backup restore --force` again".to_owned(),
        );
        Some(finding.after(self.start_ms()))
    }

    /// `update` is the automatic one that the service's project runs.
    fn crash_loop(&self, update: Option<&Update>) -> Option<Finding> {
        let mut tasks = self.view.state().assignments_of(&self.service.id);
        // Most services have no attempt that ended, and need no history.
        tasks.find(|task| {
            let observed = self.view.observed.get(&task.id);
            observed.is_some_and(|observed| {
                observed
                    .attempts
                    .iter()
                    .any(|attempt| attempt.status.state.is_terminal())
            })
        })?;
        let slots = self.evidence.slots(self.service);
        let looping = slots
            .iter()
            .filter(|slot| slot.history.is_crash_loop(self.now));
        let slot = looping.max_by_key(|slot| slot.history.failures)?;
        let worst = &slot.history;
        let count = worst.failures;
        // A task that is refused before it starts is missing, and does not crash.
        let last = worst.last_failure;
        let last = last.filter(|attempt| attempt.status.state != TaskState::Rejected)?;
        let error = match last.status.public_error() {
            error if error.is_empty() => {
                "it exits with 0, but is expected to keep running".to_owned()
            }
            error => error,
        };
        let summary = format!(
            "a container of {} has failed {count} times in a row: {error}",
            self.name()
        );
        let mut remedy = self.advice();
        if let Some(update) = update.filter(|update| update.stage == UpdateStage::Deployed)
            && let Some(project) = self.service.spec.labels.get(STACK_LABEL)
        {
            let ways_back = self.view.state().ways_back(project);
            let command = update.way_back(ways_back);
            remedy += &format!(
                ". If the update to {} is the cause, `{}` returns to the state before it",
                update.image_names(),
                command.unwrap_or_else(|| ways_back.rollback(update.from))
            );
        }
        if let Some(node) = slot
            .task
            .node
            .as_ref()
            .and_then(|id| self.view.state().node(id))
            && let Some(kib) = node.suspect_page_size(&last.status)
        {
            remedy += &format!(
                ". The kernel of {} has {kib} KiB pages, on which some images crash: add \
                 kernel=kernel8.img to a Pi 5's config.txt, or run `skep service update \
                 --constraint-add engine.labels.{PAGE_SIZE_LABEL}!={kib}k {}`",
                node.display_name(),
                self.name()
            );
        }
        Some(self.object.critical(Kind::CrashLoop, summary, remedy))
    }

    /// Returns each slot's tasks, newest first, if the slot is wanted.
    fn slots(&self) -> Vec<Vec<Task>> {
        let mut slots = BTreeMap::<_, Vec<Task>>::new();
        for task in self.view.tasks_of(&self.service.id) {
            let key = (task.slot, task.node.clone().filter(|_| task.slot == 0));
            // The task of a global service that does not fit has no assignment.
            let assignment = self.view.state().assignment(&task.assignment);
            if assignment.is_none_or(|assignment| assignment.desired <= TaskState::Complete) {
                slots.entry(key).or_default().push(task);
            }
        }
        slots.into_values().collect()
    }

    fn missing(&self, waiting: &BTreeMap<AssignmentId, Millis>) -> Option<Finding> {
        let view = self.view;
        let service = self.service;
        let name = self.name();
        if view.state().is_global_nowhere(&service.spec) {
            let summary = format!("{name} runs on no board, because none meets its constraints");
            return Some(self.object.warning(
                Kind::ReplicasMissing,
                summary,
                format!(
                    "label a board with `skep node update --label-add KEY=VALUE NODE`, or run `skep \
                     service update --constraint-rm CONSTRAINT {name}`"
                ),
            ));
        }
        let counts = view.counts(service);
        let has_waiting = view
            .state()
            .assignments_of(&service.id)
            .any(|assignment| waiting.contains_key(&assignment.id));
        if counts.running >= counts.desired && !has_waiting || self.evidence.awaits_job(service) {
            return None;
        }
        let mut slots = self.slots();
        // A global service is not expected on a node that is down.
        slots.retain(|it| {
            it[0].slot != 0
                || !it[0]
                    .node
                    .as_ref()
                    .is_some_and(|id| view.liveness.is_down(id))
        });
        let wanted = if service.spec.mode.is_global() {
            slots.len() as u64
        } else {
            counts.desired
        };
        let unfilled = ((slots.len() as u64) < wanted)
            .then(|| (RESTART_MS, "a container waits for its board".to_owned()));
        let (delay_ms, reason) = slots
            .iter()
            .filter_map(|slot| self.vacancy(slot, waiting))
            .chain(unfilled)
            .min()?;
        let summary = format!(
            "{name} runs {} of {wanted} replicas: {reason}",
            counts.running
        );
        let finding = self
            .object
            .warning(Kind::ReplicasMissing, summary, self.advice());
        Some(finding.critical_if(counts.running == 0).after(delay_ms))
    }

    /// Returns how long to wait before a slot counts as missing, and why it is.
    fn vacancy(
        &self,
        slot: &[Task],
        waiting: &BTreeMap<AssignmentId, Millis>,
    ) -> Option<(u64, String)> {
        let task = slot.first().filter(|_| {
            slot.iter()
                .all(|task| task.status.state != TaskState::Running)
        })?;
        let is_final = self.view.is_final(task);
        let ended = slot.iter().find(|task| task.status.state.is_terminal());
        let is_late = waiting
            .get(&task.assignment)
            .is_none_or(|time| self.now.since(*time) >= self.start_ms());
        let is_stranded = task
            .node
            .as_ref()
            .is_some_and(|node| self.view.liveness.is_down(node));
        let is_refused =
            task.node.is_none() && !task.status.err.is_empty() && !self.has_dependencies();
        let is_unhealthy = matches!(
            task.status.error(),
            Some(TaskError::Unhealthy | TaskError::NeverHealthy)
        );
        match ended {
            _ if is_stranded && !is_final && self.runs_once() => Some((
                0,
                "its board is down, so nobody knows whether it has done its work, and only a \
                 restart runs it again"
                    .to_owned(),
            )),
            _ if is_stranded && !is_final => Some((0, reason(&task.status))),
            _ if is_unhealthy => Some((0, reason(&task.status))),
            Some(task) if task.status.state == TaskState::Complete => {
                (is_late && !is_final && !self.service.spec.task_template.is_periodic())
                    .then(|| (0, reason(&task.status)))
            }
            Some(task) if is_final => Some((
                0,
                format!(
                    "{}, and its restart policy allows no further attempt",
                    reason(&task.status)
                ),
            )),
            Some(task) if task.status.state == TaskState::Rejected => {
                Some((0, reason(&task.status)))
            }
            Some(task) if task.status.error() != Some(TaskError::NodeDown) => {
                Some((RESTART_MS, reason(&task.status)))
            }
            _ => (is_late || is_refused).then(|| (0, reason(&task.status))),
        }
    }

    /// A scheduled job stays failed until a run succeeds.
    fn job(&self, earlier: &dyn Fn(&Key) -> Option<Condition>) -> Option<Finding> {
        let service = self.service;
        let name = self.name();
        let mut slots = self.slots();
        slots.retain_mut(|slot| {
            slot.retain(|task| task.revision.number == service.revision);
            !slot.is_empty()
        });
        // A scheduled job that was changed has no task until its next run.
        let has_run = !slots.is_empty();
        slots.retain(|slot| slot[0].status.state != TaskState::Complete);
        slots.retain(|it| {
            self.view
                .state()
                .assignment(&it[0].assignment)
                .is_none_or(Assignment::is_live)
        });
        let failed = |text: String| {
            self.object.critical(
                Kind::JobFailed,
                format!("the job {name} {text}"),
                self.advice(),
            )
        };
        let tasks = || slots.iter().flatten();
        if let Some(task) = tasks()
            .find(|task| matches!(task.status.state, TaskState::Failed | TaskState::Rejected))
        {
            return Some(failed(format!("has failed: {}", reason(&task.status))));
        }
        let is_scheduled = is_scheduled(&service.spec.labels);
        let before = earlier(&(Kind::JobFailed, service.id.to_string()))
            .filter(|condition| condition.severity == Severity::Critical);
        let has_succeeded = has_run && slots.is_empty();
        if let Some(condition) = before.filter(|_| is_scheduled && !has_succeeded) {
            return Some(Finding {
                condition,
                delay_ms: 0,
                possible_causes: Vec::new(),
            });
        }
        let leader = self.view.state().node(self.view.node_id()?)?;
        let clock = leader.description.engine.labels.get(CLOCK_LABEL);
        let lacks_time = is_scheduled && clock.is_some_and(|clock| clock == CLOCK_UNSET);
        let is_refused =
            |task: &&Task| task.status.state <= TaskState::Assigned && !task.status.err.is_empty();
        let finding = if lacks_time {
            self.object.warning(
                Kind::JobFailed,
                format!("the job {name} cannot run: the leader's clock is not set"),
                "run `skep fleet set-clock`".into(),
            )
        } else if self.evidence.awaits_job(service) {
            return None;
        } else {
            failed(format!(
                "cannot run: {}",
                reason(&tasks().find(is_refused)?.status)
            ))
            .critical_if(false)
        };
        Some(finding.after(RESTART_MS))
    }
}

/// Returns why a task does not run. Only its node knows whether it waits for a health check, which
/// may come from the image, and reports that as the task's error.
fn reason(status: &TaskStatus) -> String {
    match status.public_error() {
        error if !error.is_empty() => error,
        _ => format!("a container is {}", status.state.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_health_check_is_blamed_only_if_the_node_names_it() {
        let waits = "waits for its health check";
        for (error, expected) in [("", "a container is starting"), (waits, waits)] {
            let status = TaskStatus {
                state: TaskState::Starting,
                err: error.to_owned(),
                ..TaskStatus::default()
            };
            assert_eq!(reason(&status), expected);
        }
    }
}
