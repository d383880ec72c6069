//! Judges from its slots' histories how far each service of a stack is from running its spec.
//!
//! Invariant: a task that its node has not reported counts neither as working nor as failed, so a
//! new leader decides nothing from missing reports.

use super::*;
use crate::liveness::Liveness;
use crate::plan::{StepJudge, Steps, WantedSlot, wanted_slots};
use crate::state::spec_diff::is_same_task;
use crate::view::View;
use crate::volumes;
use crate::volumes::points;
use ServicePhase::*;
use skep_model::calendar::is_scheduled;
use skep_model::constraint::Constraint;
use skep_model::replication::{Adoption, PointOrder};
use std::path::Path;

/// Why a deploy that only adds hooks runs none.
const LATE_HOOKS_WARNING: &str = "its container has started without hooks, so they do not apply \
    yet: run \"skep compose restart\"";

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

/// A slot whose task keeps failing, or will not work without help.
#[derive(Clone, Debug)]
pub(super) struct Breakdown {
    pub(super) progress: ServiceProgress,
    /// When its last attempt failed.
    pub(super) failed_at: Millis,
}

/// The judgement of a slot, a service or a rollout.
#[derive(Default)]
pub(super) struct Assessment {
    /// Of the part that is furthest from working.
    pub(super) progress: ServiceProgress,
    /// The slots whose task has started at least once.
    pub(super) started: u64,
    /// The longest series of failures that has not ended.
    pub(super) failures: u32,
    /// The one that failed last.
    pub(super) breakdown: Option<Breakdown>,
}

/// The services of a rollout together.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) all: Assessment,
    /// Some service is still starting for the first time, and others may need it.
    pub(super) is_starting: bool,
    /// A service of the stack lacks its node or its link. That says nothing of the revision, and
    /// may be why others fail.
    pub(super) is_stalled: bool,
    /// A step runs that belongs to the rollout, or that one of its services needs.
    pub(super) has_running_step: bool,
    /// The longest pause that a spec asks for between two tasks, in ms.
    pub(super) pause_ms: u64,
}

/// Returns a warning for each failed disk on which a task of the service has data.
fn failed_disks(view: View<'_>, service: &Service) -> BTreeSet<String> {
    let mounts = &service.spec.task_template.container_spec.mounts;
    let has_data_on = |point: &str| {
        let mut with_data = mounts.iter().filter(|mount| holds_data(mount));
        with_data.any(|mount| match mount.kind.as_str() {
            "volume" => point.ends_with("/volumes"),
            _ => Path::new(&mount.source).starts_with(point),
        })
    };
    let mut warnings = BTreeSet::new();
    let tasks = view.state.assignments_of(&service.id);
    let holders = tasks.filter(|task| task.is_live());
    for node in holders.filter_map(|task| view.state.node(task.node.as_ref()?)) {
        let storage = view.storage.and_then(|all| all.get(&node.id));
        let reports = storage.iter().flat_map(|storage| &storage.data);
        let points = reports.flat_map(|report| report.failed_disks.keys());
        for point in points.filter(|point| has_data_on(point)) {
            warnings.insert(format!(
                "the disk with its data at {point} on {} does not work: see `skep status`",
                node.display_name()
            ));
        }
    }
    warnings
}

/// Returns the progress of each service of a stack. Only the leader knows the tasks.
pub fn progress(view: View<'_>, stack: &str) -> BTreeMap<String, ServiceProgress> {
    let evidence = Evidence::of(view);
    let history: StackHistory = view.state.record(stack).unwrap_or_default();
    let steps = evidence.steps_of(stack);
    let assess = |service: &Service| {
        // A stopped service has nothing left to do, even if its last update has paused.
        let mut progress = if service.spec.is_stopped() {
            ServiceProgress::default()
        } else {
            evidence.assess(service, &steps).progress
        };
        progress.warnings = evidence.warnings(service);
        progress.warnings.extend(failed_disks(view, service));
        progress
            .warnings
            .extend(evidence.set_aside_since(service, history.rollout.since));
        let moved = evidence.moved_containers(service, history.rollout.since);
        progress
            .warnings
            .extend(moved.iter().map(ToString::to_string));
        progress.moved_containers = evidence.moved_containers(service, 0);
        progress.is_settled = evidence.is_settled(service);
        (service.spec.name.clone(), progress)
    };
    view.state.revision_services(stack).map(assess).collect()
}

/// Returns the name and the reason of each service of the swarm that lacks a working task.
pub(crate) fn unhealthy_services(view: View<'_>) -> impl Iterator<Item = (&str, String)> {
    let evidence = Evidence::of(view);
    let mut known_steps = BTreeMap::new();
    view.state.services().filter_map(move |service| {
        let stack = service.spec.labels.get(STACK_LABEL);
        // The services of a stack share their steps, and any other service has its own.
        let steps = known_steps
            .entry(stack.ok_or(&service.id))
            .or_insert_with(|| evidence.steps_around(service));
        let progress = evidence.assess(service, steps).progress;
        (progress.phase > Working).then_some((service.spec.name.as_str(), progress.reason))
    })
}

fn at(phase: ServicePhase, reason: impl Into<String>) -> ServiceProgress {
    ServiceProgress {
        phase,
        reason: reason.into(),
        ..ServiceProgress::default()
    }
}

fn routine_start(state: TaskState) -> ServiceProgress {
    ServiceProgress {
        is_routine: true,
        ..at(Starting, format!("a container is {}", state.as_str()))
    }
}

fn blame(phase: ServicePhase, attempt: &Attempt) -> ServiceProgress {
    ServiceProgress {
        failed_task: Some(attempt.task.clone()),
        ..at(phase, error_of(attempt))
    }
}

impl From<ServiceProgress> for Assessment {
    fn from(progress: ServiceProgress) -> Self {
        Self {
            progress,
            ..Self::default()
        }
    }
}

impl Assessment {
    fn add(&mut self, part: Self) {
        if part.progress.phase >= self.progress.phase {
            self.progress = part.progress;
        }
        self.started += part.started;
        self.failures = self.failures.max(part.failures);
        let both = self.breakdown.take().into_iter().chain(part.breakdown);
        self.breakdown = both.max_by_key(|breakdown| breakdown.failed_at);
    }

    /// Begins its reasons with the name of their service.
    fn name(&mut self, service: &str) {
        let broken = self.breakdown.iter_mut().map(|broken| &mut broken.progress);
        for progress in broken.chain([&mut self.progress]) {
            progress.reason = format!("service {service}: {}", progress.reason);
        }
    }
}

impl<'a> Evidence<'a> {
    pub(crate) fn of(view: View<'a>) -> Self {
        Self {
            state: view.state,
            observed: view.observed,
            unplaced: view.pending,
            liveness: view.liveness,
            now: view.leader_time.map(|time| time.now).unwrap_or_default(),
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
        let mut names = rollout.services.iter();
        let member = names.find_map(|name| self.state.service_named(name));
        let steps = member.map_or_else(Steps::default, |service| self.steps_around(service));
        let mut survey = Survey {
            has_running_step: steps.runs_for(rollout.services.iter().map(String::as_str)),
            ..Survey::default()
        };
        for name in &rollout.services {
            let service = self.state.service_named(name).zip(content.service(name));
            let (service, spec) = service.ok_or_else(|| format!("service {name} was removed"))?;
            let mut assessment = self.assess(service, &steps);
            let update = service.update_status.as_ref().filter(|status| {
                status.state.is_rollback()
                    && status.born > rollout.since
                    && rollout.rolled_back_from.is_none()
            });
            let task = self.state.recorded_spec(service).task_template;
            if update.is_some() {
                let noted = rollbacks.get(&service.id).cloned();
                assessment.progress =
                    noted.unwrap_or_else(|| self.update_failure(service, "rolled back"));
            } else if !is_same_task(&task, &spec.task_template) {
                return Err(format!("service {name} was changed"));
            } else if rollout.rollback_on_failure && self.has_lost_all_nodes(service) {
                assessment.progress = at(Failed, "no board meets its new constraints");
            }
            survey.is_starting |= matches!(assessment.progress.phase, Starting | Working);
            for config in spec.update_config.iter().chain(&spec.rollback_config) {
                let pause = Millis(0).plus_nanos(config.delay.max(config.monitor));
                survey.pause_ms = survey.pause_ms.max(pause.0);
            }
            assessment.name(ComposeNames::service_in_files(&service.spec));
            survey.all.add(assessment);
        }
        let names = content.services.iter().map(|spec| &spec.name);
        let mut services = names.filter_map(|name| self.state.service_named(name));
        survey.is_stalled = survey.all.progress.phase > Converged
            && services.any(|service| self.is_stalled(service));
        Ok(survey)
    }

    /// Judges the steps in a service's stack, and those outside it that the stack needs.
    fn steps_around(self, service: &Service) -> Steps {
        let judge = StepJudge {
            state: self.state,
            observed: self.observed,
            is_down: &|node| self.liveness.is_down(node),
            now: self.now,
        };
        judge.steps_around(service)
    }

    pub(super) fn steps_of(self, stack: &str) -> Steps {
        let service = self.state.stack_services(stack).next();
        service.map_or_else(Steps::default, |service| self.steps_around(service))
    }

    /// Returns what the leader has left in place of a stack's current revision, if that has failed.
    pub(crate) fn kept_services(self, stack: &str, history: &StackHistory) -> Option<KeptServices> {
        let has_failed = history.current()?.status == RevisionStatus::Failed;
        if !has_failed || !history.rollout.rollback_on_failure {
            return None;
        }
        KeptServices::find(self.state, stack, history, &self.steps_of(stack))
    }

    fn has_lost_all_nodes(self, service: &Service) -> bool {
        let had_nodes = |spec| !self.state.is_global_nowhere(spec);
        !had_nodes(&service.spec) && service.previous_spec.as_ref().is_some_and(had_nodes)
    }

    /// Returns whether a slot waits for a node that is down, or for a way to its image.
    fn is_stalled(self, service: &Service) -> bool {
        let is_unreachable = |task: &Assignment| {
            let latest = self.attempts(task).last();
            latest.is_some_and(|attempt| attempt.status.error() == Some(TaskError::ImageOutOfReach))
        };
        let mut served = BTreeSet::new();
        let mut stranded = BTreeSet::new();
        for task in self.state.assignments_of(&service.id) {
            let is_done = self.observed.get(&task.id);
            let is_done = is_done.is_some_and(|observed| observed.is_exhausted);
            match &task.node {
                _ if !task.is_live() || is_done => {}
                // A global service is not expected on a node that is down.
                Some(node) if self.liveness.is_down(node) && task.slot == 0 => {}
                Some(node) if self.liveness.is_down(node) => drop(stranded.insert(task.slot)),
                Some(_) if is_unreachable(task) => return true,
                Some(_) => drop(served.insert(task.slot)),
                None if self.awaits_down_node(service, task) => drop(stranded.insert(task.slot)),
                None => {}
            }
        }
        !stranded.is_subset(&served)
    }

    /// Returns whether a task has no node because its data, or all nodes that meet its
    /// constraints, are down.
    fn awaits_down_node(self, service: &Service, task: &Assignment) -> bool {
        let is_down = |node: &NodeId| self.liveness.is_down(node);
        let placement = service.spec.task_template.placement.as_ref();
        let constraints = Constraint::from_placement(placement);
        let is_allowed = |node: &&Node| constraints.iter().all(|rule| rule.is_met_by(node));
        let mut allowed = self.state.nodes().filter(is_allowed).peekable();
        allowed.peek().is_some() && allowed.all(|node| is_down(&node.id))
            || volumes::holders(self.state, task).iter().any(is_down)
    }

    /// Judges one service. `steps` are those of its stack.
    pub(super) fn assess(self, service: &Service, steps: &Steps) -> Assessment {
        let spec = &service.spec;
        let slots = self.slots(service);
        let mut whole = Assessment {
            started: slots.iter().filter(|slot| slot.has_started).count() as u64,
            ..Assessment::default()
        };
        let is_idle = spec.is_stopped() && spec.mode.replicated.is_none();
        if is_idle
            || is_scheduled(&spec.labels)
            || self.awaits_job(service)
            || self.is_dispensed_with(service)
        {
            return whole;
        }
        let is_running_step = steps.runs_to_its_end(&spec.name);
        let mut parts: Vec<_> = slots
            .iter()
            .map(|slot| {
                // Only its exit code judges a step, and no health check of its image.
                if is_running_step && slot.history.is_at_work(self.now) {
                    at(Working, "the step is running").into()
                } else {
                    self.assess_slot(service, slot, steps)
                }
            })
            .collect();
        let count = parts.len() as u64;
        let wanted = spec.mode.slots();
        let config = spec.update_config.as_ref();
        let ratio = config.map_or(0, |config| config.max_failure_ratio);
        let tolerated = count.max(wanted) * u64::from(ratio.unsigned_abs()) / 1_000_000;
        let is_failing = |part: &Assessment| part.progress.phase >= Restarting;
        let failing = parts.iter().filter(|part| is_failing(part)).count() as u64;
        if failing <= tolerated && failing < count {
            parts.retain(|part| !is_failing(part));
        }
        let update = match service.update_state() {
            Some(state) if state.is_paused() => Some(self.update_failure(service, "paused")),
            Some(state) if state.is_active() && !is_running_step => {
                Some(at(Verifying, "replacing its containers"))
            }
            _ => match &spec.mode.replicated_job {
                Some(job) if count < job.completions() => Some(at(Working, "the job is running")),
                None if count < wanted => Some(at(Blocked, "a container waits for its board")),
                _ => None,
            },
        };
        let unplaced = self.unplaced.get(&service.id).into_iter();
        let unplaced = unplaced.flat_map(|unplaced| unplaced.nodes.values());
        let others = update
            .into_iter()
            .chain(unplaced.map(|reason| at(Blocked, reason)));
        for part in parts.into_iter().chain(others.map(Assessment::from)) {
            whole.add(part);
        }
        whole.progress = in_own_words(service, whole.progress);
        if whole.progress.phase == Blocked {
            let mismatch = platforms::mismatch(self.state, spec);
            whole
                .progress
                .reason
                .extend(mismatch.map(|text| format!(": {text}")));
        }
        // The leader and the clients soon give up on a service that is blocked.
        if whole.progress.phase == Blocked && steps.runs_before(&spec.name) {
            whole.progress.phase = Starting;
        }
        whole
    }

    /// Returns the slots that have a task of the current spec, on a node that is not down.
    pub(crate) fn slots(self, service: &'a Service) -> Vec<WantedSlot<'a>> {
        let is_down = |node: &NodeId| self.liveness.is_down(node);
        wanted_slots(self.state, self.observed, service, is_down)
    }

    fn assess_slot(self, service: &Service, slot: &WantedSlot<'_>, steps: &Steps) -> Assessment {
        let history = &slot.history;
        let mut progress = self.slot_progress(service, slot, steps);
        if let Some(failure) = history
            .last_failure
            .filter(|_| progress.phase >= Restarting)
            && let Some(node) = slot.task.node.as_ref().and_then(|id| self.state.node(id))
            && let Some(kib) = node.suspect_page_size(&failure.status)
        {
            progress.reason +=
                &format!(", on a board with {kib} KiB pages, on which some images crash");
        }
        let is_loop = progress.phase >= Restarting && history.is_crash_loop(self.now);
        let failed_at = history.last_failure.and_then(|attempt| attempt.ended);
        // A power cut ends a task that may not restart, and that says nothing of its release.
        let is_cut_off = history.is_exhausted()
            && history
                .last_ended()
                .is_some_and(|ended| ended.status.error() == Some(TaskError::NodeDown));
        let is_broken = is_loop || progress.phase == Failed && !is_cut_off;
        let breakdown = is_broken.then(|| Breakdown {
            progress: progress.clone(),
            failed_at: failed_at.unwrap_or(self.now),
        });
        Assessment {
            failures: if progress.phase >= Restarting {
                history.failures
            } else {
                0
            },
            progress,
            started: 0,
            breakdown,
        }
    }

    /// Returns the phase of a service whose task has no node. A copy of its data may take much longer
    /// than a rollout waits for a node, and one that cannot be made will not succeed by waiting.
    fn phase_without_node(self, service: &Service) -> ServicePhase {
        let state = self.state;
        let mounts = volumes::local_mounts(&service.spec.task_template);
        let adoptions = mounts.filter_map(|mount| state.record::<Adoption>(&mount.source));
        let adoptions: Vec<Adoption> = adoptions.collect();
        let stack = service.spec.labels.get(STACK_LABEL);
        let is_held = |order: PointOrder| {
            !order.is_older_restore() && stack.is_some_and(|stack| order.stacks.contains(stack))
        };
        if adoptions.iter().any(|adoption| adoption.error.is_some())
            || points::release_without_point(state, service).is_some()
        {
            Failed
        } else if !adoptions.is_empty()
            || stack.is_some_and(|stack| state.isolation(stack).is_some())
            || state.records().any(|(_, order)| is_held(order))
            || state.is_held_for_restore(&service.spec)
        {
            Starting
        } else {
            Blocked
        }
    }

    fn slot_progress(
        self,
        service: &Service,
        slot: &WantedSlot<'_>,
        steps: &Steps,
    ) -> ServiceProgress {
        let WantedSlot { task, history, .. } = slot;
        if task.desired == TaskState::Complete || history.has_completed() {
            return ServiceProgress::default();
        }
        if task.node.is_none() {
            let unplaced = self.unplaced.get(&service.id);
            let reason = unplaced.and_then(|unplaced| unplaced.assignments.get(&task.id));
            let phase = self.phase_without_node(service);
            return at(
                phase,
                reason.map_or("a container has no board", String::as_str),
            );
        }
        if let Some(ended) = history.last_ended().filter(|_| history.is_exhausted()) {
            // Only a user's stop of one container ends a slot in this state.
            if ended.status.state == TaskState::Shutdown {
                return ServiceProgress::default();
            }
            return blame(Failed, ended);
        }
        let Some(latest) = history.latest() else {
            return routine_start(TaskState::Assigned);
        };
        if latest.has_failed_post_start() {
            return blame(Failed, latest);
        }
        let state = latest.status.state;
        if state == TaskState::Running {
            let is_proven = history.is_proven(self.now);
            return match history.last_failure.filter(|_| !is_proven) {
                Some(failure) => blame(Restarting, failure),
                None if is_proven => ServiceProgress::default(),
                None => at(Verifying, "verifying that its containers are stable"),
            };
        }
        // An attempt that waits for its health check may still succeed.
        let phase = if history.is_crash_loop(self.now) && state != TaskState::Starting {
            Crashing
        } else {
            Restarting
        };
        match (latest.status.error(), history.last_failure) {
            (Some(TaskError::NeverHealthy), _) => {
                match steps.beside(self.state, service).health_deadline(self.now) {
                    Some(_) => at(Starting, "its health check may need a step's result"),
                    None => blame(Failed, latest),
                }
            }
            (Some(TaskError::Unhealthy | TaskError::ImageOutOfReach), _) => {
                at(Starting, &latest.status.err)
            }
            (_, Some(failure)) => blame(phase, failure),
            _ if history.failures > 0 => at(phase, "a container has ended"),
            _ if state.is_terminal() || latest.status.err.is_empty() => routine_start(state),
            _ => at(Starting, error_of(latest)),
        }
    }

    /// See [`ServiceProgress::is_settled`].
    pub(super) fn is_settled(self, service: &Service) -> bool {
        let spec = &service.spec;
        if is_scheduled(&spec.labels) || self.awaits_job(service) || self.is_dispensed_with(service)
        {
            return true;
        }
        let slots = self.slots(service);
        let has_all_slots = if spec.mode.replicated.is_some() {
            slots.len() as u64 == spec.mode.replicas()
        } else if spec.is_stopped() || self.state.is_global_nowhere(spec) {
            true
        } else {
            let mut tasks = self.state.assignments_of(&service.id);
            !slots.is_empty() || tasks.any(|task| self.paused_holder(service, task).is_some())
        };
        let has_started = |slot: &WantedSlot<'_>| {
            let is_up = |latest: &Attempt| latest.has_process() && !latest.has_failed_post_start();
            slot.history.has_completed() || slot.history.latest().is_some_and(is_up)
        };
        let wanted: BTreeSet<_> = slots.iter().map(|slot| &slot.task.id).collect();
        let is_left_over = |task: &Assignment| {
            let is_reachable = task
                .node
                .as_ref()
                .is_some_and(|node| !self.liveness.is_down(node));
            !wanted.contains(&task.id)
                && is_reachable
                && self.paused_holder(service, task).is_none()
                && self.observed.get(&task.id).is_some_and(Observed::is_active)
        };
        let config = spec.update_config.as_ref();
        let tolerates_failures = config.is_some_and(|config| config.max_failure_ratio > 0);
        let is_excused = |slot: &WantedSlot<'_>| tolerates_failures && slot.history.failures > 0;
        has_all_slots
            && slots
                .iter()
                .all(|slot| has_started(slot) || is_excused(slot))
            && !self.state.assignments_of(&service.id).any(is_left_over)
    }

    /// Returns false if a task is known to have no process, or has ended before this leader's time.
    pub(super) fn may_have_process(self, task: &Assignment) -> bool {
        task.node.is_some()
            && match self.observed.get(&task.id) {
                Some(observed) if task.is_live() => !observed.is_exhausted,
                Some(observed) => !observed.is_gone && !observed.state().is_terminal(),
                None => task.is_live(),
            }
    }

    /// Returns the paused node on which a global service's task stays, although its spec has changed.
    fn paused_holder(self, service: &Service, task: &Assignment) -> Option<&'a Node> {
        let node = self.state.node(task.node.as_ref()?)?;
        let stays = service.spec.mode.is_global()
            && task.is_live()
            && node.spec.availability == Availability::Pause
            && !self
                .slots(service)
                .iter()
                .any(|slot| slot.task.id == task.id);
        stays.then_some(node)
    }

    /// Returns the notices of what the tasks that are newer than the state's `version` have set aside.
    fn set_aside_since(self, service: &Service, version: u64) -> Vec<String> {
        let tasks = self
            .state
            .assignments_of(&service.id)
            .filter(|task| task.born > version);
        let attempts = tasks.flat_map(|task| self.attempts(task));
        let notices: BTreeSet<_> = attempts
            .flat_map(|attempt| set_aside_notices(&attempt.status.message))
            .collect();
        notices.into_iter().map(str::to_owned).collect()
    }

    /// Returns where the service's tasks do not have the files or the hooks that its spec suggests.
    fn warnings(self, service: &Service) -> Vec<String> {
        let mut warnings = BTreeSet::new();
        let tasks = self.state.assignments_of(&service.id);
        for task in tasks.filter(|task| task.is_live()) {
            let status = self.attempts(task).last().map(|attempt| &attempt.status);
            let status = status.filter(|status| status.error() == Some(TaskError::FilesHeldBack));
            warnings.extend(status.map(|status| status.err.clone()));
            for (volume, separation) in volumes::separations(self.state, task) {
                warnings.insert(separation.message(&volume));
            }
            if let Some(node) = self.paused_holder(service, task) {
                let name = node.display_name();
                warnings.insert(format!(
                    "{name} is paused, and keeps its earlier container until `skep node update \
                     --availability active {name}`"
                ));
            }
        }
        if self.is_dispensed_with(service) {
            warnings
                .insert("it has failed, and the others go on, because none requires it".to_owned());
        }
        let lacks_hooks = |slot: &WantedSlot<'_>| {
            let revision = self.state.revision(&service.id, slot.task.revision);
            revision.is_some_and(|revision| !revision.service_labels.contains_key(HOOKS_LABEL))
        };
        if service.spec.labels.contains_key(HOOKS_LABEL)
            && self.slots(service).iter().any(lacks_hooks)
        {
            warnings.insert(LATE_HOOKS_WARNING.to_owned());
        }
        warnings.into_iter().collect()
    }

    fn attempts(self, task: &Assignment) -> &'a [Attempt] {
        let observed = self.observed.get(&task.id);
        observed.map_or(&[], |observed| &observed.attempts)
    }

    /// Describes an update that has stopped, with the error of the newest task that failed.
    pub(super) fn update_failure(self, service: &Service, how: &str) -> ServiceProgress {
        let is_to_blame = |attempt: &&Attempt| {
            attempt.has_failed()
                || attempt.status.state == TaskState::Complete
                || attempt.status.error() == Some(TaskError::NeverHealthy)
        };
        let failures = self.state.assignments_of(&service.id).filter_map(|task| {
            let attempt = self.attempts(task).iter().rfind(is_to_blame)?;
            Some((task.born, attempt))
        });
        match failures.max_by_key(|(born, _)| *born) {
            // Compose has no updates that pause.
            Some((_, attempt)) if is_compose(&service.spec.labels) => {
                in_own_words(service, blame(Failed, attempt))
            }
            Some((_, attempt)) => ServiceProgress {
                reason: format!("update {how}: {}", error_of(attempt)),
                ..blame(Failed, attempt)
            },
            None => at(Failed, format!("update {how}")),
        }
    }

    /// Returns true for a step that has failed, and for which all others wait with `required: false`.
    fn is_dispensed_with(self, step: &Service) -> bool {
        let spec = &step.spec;
        let names = ComposeNames::of(&spec.name, &spec.labels);
        let Some(names) = names.filter(|_| runs_once(&spec.labels, &spec.task_template)) else {
            return false;
        };
        let has_failed =
            |slot: &WantedSlot<'_>| slot.history.is_exhausted() && !slot.history.has_completed();
        if !self.slots(step).iter().any(has_failed) {
            return false;
        }
        let services = self.state.stack_services(names.project);
        let all =
            services.flat_map(|other| Dependency::all(&other.spec.labels).unwrap_or_default());
        let mut waits = all
            .filter(|dependency| dependency.service == names.service)
            .peekable();
        waits.peek().is_some() && waits.all(|dependency| dependency.is_optional)
    }

    /// Returns whether the service's first start waits for a scheduled job, maybe for weeks.
    pub(crate) fn awaits_job(self, service: &Service) -> bool {
        let labels = &service.spec.labels;
        let stack = labels.get(STACK_LABEL).map_or("", String::as_str);
        let is_scheduled_job = |Dependency { service, .. }: &Dependency| {
            let other = self.state.service_named(&format!("{stack}_{service}"));
            let other = other.or(self.state.service_named(service));
            other.is_some_and(|other| is_scheduled(&other.spec.labels))
        };
        let mut tasks = self.state.assignments_of(&service.id);
        Dependency::all(labels).is_ok_and(|all| all.iter().any(is_scheduled_job))
            && tasks.all(|task| task.node.is_none())
    }
}

/// A project has containers, and no tasks.
fn in_own_words(service: &Service, mut progress: ServiceProgress) -> ServiceProgress {
    if is_compose(&service.spec.labels)
        && let Some(reason) = progress.reason.strip_prefix("task: ")
    {
        progress.reason = reason.to_owned();
    }
    progress
}

fn error_of(attempt: &Attempt) -> String {
    match attempt.status.err.as_str() {
        "" => "task: exited with 0, but is expected to keep running".to_owned(),
        // The node's own words say that the task is left running, which a rollback makes untrue.
        _ if attempt.status.error() == Some(TaskError::NeverHealthy) => {
            "task: has never passed its health check: if it needs more time to start, as for a \
             migration, give the check a longer start_period"
                .to_owned()
        }
        // The history and result files are read by people who may not see a secret's template.
        _ if attempt.status.has_expansion_error() => "task: a template failed to expand".to_owned(),
        error => error.to_owned(),
    }
}
