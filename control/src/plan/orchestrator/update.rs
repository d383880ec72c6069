//! Rolling updates: replaces outdated slots a few at a time and monitors the new tasks.
//!
//! An update's progress is derived from the cluster and task state: which slots got the current
//! revision since it began, how long they have run and which failed. A new leader therefore
//! continues where the old one stopped.

use super::{Slot, SlotKey, Slots, depends_on, handover};
use crate::plan::scheduler::node_usage::failures;
use crate::plan::*;
use crate::state::spec_diff::{Difference, difference};

/// Whether the new tasks of an update may take over from working ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    Open,
    /// The image has failed before, so the first tasks must outlast the monitoring period.
    Wary,
    /// The update has failed.
    Closed,
}

pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) -> Gate {
    let input = pass.input;
    let status = service.update_status.as_ref();
    if status.is_some_and(|status| status.state.is_paused()) {
        return Gate::Closed;
    }
    let dirty = dirty_slots(pass, service, slots);
    let active = status.filter(|status| status.state.is_active());
    if dirty.is_empty() && active.is_none() {
        super::reload::plan(pass, service, slots);
        return Gate::Open;
    }
    let is_rollback = active.is_some_and(|status| status.state.is_rollback());
    let policy = UpdatePolicy::for_service(input.state, service, is_rollback);
    let progress = Progress::compute(pass, service, slots, &policy, active);
    if let Some(task) = progress.fatal_failure(&policy, dirty.len()) {
        apply_failure_action(pass, service, is_rollback, &policy, task);
        return Gate::Closed;
    }
    let proven_at = progress
        .first_started
        .map(|at| at.plus_nanos(policy.monitor_nanos));
    let wary_until = proven_at.filter(|at| {
        *at > input.now
            && !is_rollback
            && policy.action != FailureAction::Continue
            && has_image_failed(input, service)
    });
    let next_due = progress.next_due.filter(|_| !dirty.is_empty());
    for when in next_due.into_iter().chain(wary_until) {
        pass.wake(&service.id, when);
    }
    // A node that has missed the update of a global service catches up without a new one, so that a
    // failure there rolls back no other node.
    let is_catching_up = status.is_some() && service.spec.mode.is_global();
    if dirty.is_empty() {
        finish(pass, service, &policy, &progress);
    } else if active.is_none() && !is_catching_up {
        let status = new_status(pass, UpdateState::Updating, "update in progress");
        pass.plan.changes.push(Change::SetUpdateStatus {
            service: service.id.clone(),
            status,
        });
    }
    let due = pass.step_order.due_tasks(&service.id);
    if !due.is_empty() {
        // All slots stop at once, so each gets its successor now, which the update then monitors.
        for key in &dirty {
            replace(pass, service, key, &slots[key], &policy);
        }
        for task in due {
            pass.end(task, TaskState::Shutdown);
        }
        return Gate::Open;
    }
    if wary_until.is_some() {
        return Gate::Wary;
    }
    let mut budget = policy.budget(progress.in_flight);
    for key in &dirty {
        if budget > 0 && replace(pass, service, key, &slots[key], &policy) {
            budget -= 1;
        }
    }
    Gate::Open
}

/// Returns true if a task of an earlier update has started from the current image and failed.
fn has_image_failed(input: PlanInput<'_>, service: &Service) -> bool {
    let image = &service.spec.task_template.container_spec.image;
    input.state.assignments_of(&service.id).any(|task| {
        let has_crashed = |it: &Observed| {
            it.attempts
                .iter()
                .any(|it| it.has_failed() && it.may_have_run())
        };
        let revision = || input.state.revision(&service.id, task.revision);
        task.by_update
            && input.observed(task).is_some_and(has_crashed)
            && revision().is_some_and(|it| it.task.container_spec.image == *image)
    })
}

/// The update or rollback settings, with Docker's defaults filled in.
pub(super) struct UpdatePolicy {
    /// 0: all at once.
    parallelism: u64,
    delay_nanos: i64,
    pub(super) monitor_nanos: i64,
    failure_ratio_max: i32,
    action: FailureAction,
    pub(super) is_start_first: bool,
    /// The tasks run once or periodically, and are expected to exit.
    may_exit: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureAction {
    Pause,
    Continue,
    Rollback,
}

impl UpdatePolicy {
    pub(super) fn for_service(state: &State, service: &Service, is_rollback: bool) -> Self {
        let config = if is_rollback {
            service.spec.rollback_config.clone()
        } else {
            service.spec.update_config.clone()
        };
        let config = config.unwrap_or(UpdateConfig {
            parallelism: 1,
            ..UpdateConfig::default()
        });
        let restarts = service.spec.task_template.restart_policy.as_ref();
        let condition = restarts.and_then(|policy| policy.condition);
        let mut networks = service.spec.task_template.networks.iter();
        Self {
            parallelism: config.parallelism,
            delay_nanos: config.delay,
            monitor_nanos: match config.monitor {
                0 => MONITOR_NANOS,
                monitor => monitor,
            },
            failure_ratio_max: config.max_failure_ratio,
            action: match config.failure_action.as_str() {
                // A crash after a restart is no failed update: there is nothing to hold or take back.
                _ if service.is_only_restarted() => FailureAction::Continue,
                "continue" => FailureAction::Continue,
                "rollback" => FailureAction::Rollback,
                _ => FailureAction::Pause,
            },
            is_start_first: config.order == "start-first"
                && !is_fenced(&service.spec.labels)
                && !volumes::forbids_overlap(state, service)
                && !networks.any(|network| network.driver_opts.contains_key(ADDRESS_OPTION)),
            // Excludes `on-failure`: most servers use it, and one that exits with 0 would not even
            // be restarted. In a Compose file, set-up steps have it too.
            may_exit: service.spec.task_template.is_periodic()
                || condition == Some(RestartCondition::None)
                || condition == Some(RestartCondition::OnFailure)
                    && is_compose(&service.spec.labels),
        }
    }

    /// Returns how many further slots may be replaced beside `in_flight` others.
    pub(super) fn budget(&self, in_flight: usize) -> usize {
        match usize::try_from(self.parallelism) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(max) => max.saturating_sub(in_flight),
        }
    }

    /// Returns when a new task will have outlasted the delay and, unless failures are ignored, the
    /// monitoring period. `None` while it is not running.
    pub(super) fn proven_at(&self, observed: &Observed) -> Option<Millis> {
        if self.action == FailureAction::Continue {
            return Some(observed.settled_at()?.plus_nanos(self.delay_nanos));
        }
        observed.outlasts_at(self.delay_nanos.max(self.monitor_nanos))
    }
}

/// The observed state of the slots that the update has replaced so far.
#[derive(Default)]
struct Progress {
    replaced: usize,
    /// Number of tasks that have not started yet, or have run for less than the update delay.
    in_flight: usize,
    /// At least one task has not started yet.
    is_starting: bool,
    /// For each slot, the first task that failed within the monitoring period.
    failures: Vec<TaskId>,
    /// A slot waits for a node, and has no running task that would be at stake.
    has_idle_slot: bool,
    /// When the first and the most recent task started.
    first_started: Option<Millis>,
    last_started: Option<Millis>,
    /// When the next update delay expires.
    next_due: Option<Millis>,
    /// The steps of the service's stack, once a task's failure has made them matter.
    steps: Option<Steps>,
}

impl Progress {
    fn compute(
        pass: &mut PlanPass<'_>,
        service: &Service,
        slots: &Slots<'_>,
        policy: &UpdatePolicy,
        active: Option<&UpdateStatus>,
    ) -> Self {
        let mut progress = Self::default();
        let input = pass.input;
        let mut comparer = RevisionComparer::default();
        for slot in slots.values() {
            let is_new = |task: &&&Assignment| {
                task.by_update && comparer.matches(input.state, service, task)
            };
            let Some(assignment) = slot.live.last().filter(is_new) else {
                continue;
            };
            let is_idle = assignment.node.is_none()
                && !slot
                    .live
                    .iter()
                    .any(|task| input.is_running(task) && !input.is_on_unusable_node(task));
            if is_idle || input.is_on_unusable_node(assignment) && !input.is_running(assignment) {
                progress.has_idle_slot = true;
                // An old task that waits for its node has yet to be replaced.
                progress.is_starting |= assignment.slot != 0 && slot.all().len() > 1;
            } else if active.is_some_and(|active| assignment.born >= active.born) {
                progress.replaced += 1;
                progress.add_task(pass, service, assignment, policy);
            } else if input.is_starting(assignment) {
                // A replacement for a task on a drained node.
                progress.in_flight += 1;
            }
        }
        progress
    }

    fn add_task(
        &mut self,
        pass: &mut PlanPass<'_>,
        service: &Service,
        assignment: &Assignment,
        policy: &UpdatePolicy,
    ) {
        let input = pass.input;
        let observed = input.observed(assignment);
        let attempts = observed.map_or(&[][..], |observed| &observed.attempts);
        let is_never_healthy =
            |attempt: &Attempt| attempt.status.error() == Some(TaskError::NeverHealthy);
        // A task that may not restart stays failed, whatever a step prepares for it.
        let may_recover = observed.is_some_and(|task| task.has_failed() && !task.is_exhausted);
        let mut steps = StepState::Idle;
        let mut is_step = false;
        if may_recover || attempts.iter().any(is_never_healthy) {
            let all = self
                .steps
                .get_or_insert_with(|| Steps::around(input, service));
            steps = all.beside(input.state, service);
            is_step = all.contains(&service.spec.name);
        }
        let health_deadline = steps.health_deadline(input.now);
        if let Some(deadline) = health_deadline {
            pass.wake(&service.id, deadline);
        }
        let is_excused =
            |attempt: &Attempt| may_recover && steps.excuse(attempt, policy.monitor_nanos);
        let mut counted = attempts.iter().filter(|attempt| !is_excused(attempt));
        let failed = counted.find(|attempt| {
            let runtime = match (attempt.running_since, attempt.ended) {
                // The run time was lost in a restart. An early exit would have been detected before
                // it.
                (Some(_), Some(Millis(0))) => u64::MAX,
                (Some(since), Some(ended)) => ended.since(since),
                _ => 0,
            };
            // For a long-running task, any exit is a failure, even with code 0.
            let is_early = !policy.may_exit && attempt.status.state == TaskState::Complete;
            // A migration often has the image of a server, whose health check it cannot pass.
            let is_overdue = is_never_healthy(attempt) && health_deadline.is_none() && !is_step;
            (attempt.has_failed() || is_early || is_overdue)
                && Millis(runtime) <= Millis(0).plus_nanos(policy.monitor_nanos)
        });
        if let Some(failed) = failed {
            self.failures.push(failed.task.clone());
        }
        let mut settled = observed.and_then(Observed::settled_at);
        // The update must replace no further task until one of this slot has outlasted its monitor.
        if attempts.iter().any(is_excused) {
            let proven_at = observed.and_then(|task| task.outlasts_at(policy.monitor_nanos));
            if let Some(proven_at) = proven_at.filter(|time| *time > input.now) {
                pass.wake(&service.id, proven_at);
            }
            settled = settled.filter(|_| proven_at.is_some_and(|time| time <= input.now));
        }
        let Some(mut started) = settled else {
            self.is_starting = true;
            self.in_flight += 1;
            return;
        };
        // Remember the first start. The node discards old attempts, so a task that keeps failing
        // would otherwise always look new.
        if attempts.iter().any(|attempt| attempt.ended.is_some()) {
            started = started.min(
                *pass
                    .first_started
                    .entry(assignment.id.clone())
                    .or_insert(started),
            );
        }
        self.first_started = self.first_started.into_iter().chain([started]).min();
        self.last_started = self.last_started.max(Some(started));
        let delay_end = started.plus_nanos(policy.delay_nanos);
        if delay_end > input.now {
            self.in_flight += 1;
            self.next_due = Some(self.next_due.map_or(delay_end, |next| next.min(delay_end)));
        }
    }

    /// Returns the failed task to report if the failure ratio is exceeded.
    fn fatal_failure(&self, policy: &UpdatePolicy, dirty: usize) -> Option<&TaskId> {
        if policy.action == FailureAction::Continue {
            return None;
        }
        let total = (self.replaced + dirty) as f64;
        let ratio = self.failures.len() as f64 / total.max(1.0);
        let is_too_many = ratio > f64::from(policy.failure_ratio_max) / 1e6;
        self.failures.last().filter(|_| is_too_many)
    }
}

/// Returns the slot whose old task keeps running beside the new one until some task of the service
/// has outlasted the monitoring period. If all new tasks fail, that task still serves requests.
pub(super) fn fallback_slot<'a>(
    pass: &mut PlanPass<'_>,
    service: &Service,
    slots: &'a Slots<'_>,
) -> Option<&'a SlotKey> {
    let input = pass.input;
    let is_rollback = service.update_status.as_ref();
    let is_rollback = is_rollback.is_some_and(|status| status.state.is_rollback());
    let policy = UpdatePolicy::for_service(input.state, service, is_rollback);
    let proven_at = |task: &Assignment| {
        let observed = input.observed(task).filter(|_| input.is_running(task))?;
        observed.outlasts_at(policy.monitor_nanos)
    };
    let mut kept = None;
    for (key, slot) in slots {
        let Some((newest, older)) = slot.live.split_last() else {
            continue;
        };
        let proven = proven_at(newest);
        if proven.is_some_and(|at| at <= input.now) {
            return None;
        }
        let is_good =
            |task: &&Assignment| proven_at(task).is_some() && task.revision != newest.revision;
        match proven {
            // The new task is not running yet, so the old one stays anyway.
            None if older.iter().any(is_good) => return None,
            Some(at) if kept.is_none() && older.iter().any(is_good) => kept = Some((key, at)),
            _ => {}
        }
    }
    let (key, until) = kept?;
    pass.wake(&service.id, until);
    Some(key)
}

/// Returns the outdated slots in update order: first those without a running task, then those that
/// a superseded update left half replaced or failing, then by number. Slots on nodes that can start
/// no task come last.
fn dirty_slots(pass: &PlanPass<'_>, service: &Service, slots: &Slots<'_>) -> Vec<SlotKey> {
    let input = pass.input;
    let mut comparer = RevisionComparer::default();
    let dirty = slots.iter().filter_map(|(key, slot)| {
        let newest = slot.live.last().filter(|_| !is_skipped(input, key));
        let is_renewed =
            matches!(key, SlotKey::Number(number) if pass.is_renewed(&service.id, *number));
        // This pass may have filled the slot again with its old revision.
        let newest = newest
            .copied()
            .or(slot.displaced().filter(|_| is_renewed))?;
        if comparer.matches(input.state, service, newest) {
            return None;
        }
        let waits = slot
            .all()
            .iter()
            .any(|task| input.is_on_unusable_node(task));
        let runs = slot.live.iter().any(|task| input.is_running(task));
        let has_failed = input
            .observed(newest)
            .is_some_and(|it| failures(it, input.now) > 0);
        let is_sound = slot.live.len() == 1 && slot.stopping.is_empty() && !has_failed;
        Some((waits, runs, is_sound, key.clone()))
    });
    let mut dirty: Vec<_> = dirty.collect();
    dirty.sort();
    dirty.into_iter().map(|(.., key)| key).collect()
}

/// Returns true for a global service's slot on a node that takes no new task. It keeps its old one
/// meanwhile.
pub(super) fn is_skipped(input: PlanInput<'_>, key: &SlotKey) -> bool {
    let SlotKey::Node(id) = key else { return false };
    let node = input.state.node(id);
    node.is_some_and(|node| node.spec.availability == Availability::Pause)
        || input.reaches.of(id) == NodeLiveness::Down
        || input.reaches.has_disk_error(id)
}

/// Returns an older running task of the slot that matches the spec again after a rollback. Its
/// successors are then not needed.
fn reusable_task<'a>(
    input: PlanInput<'_>,
    service: &Service,
    slot: &Slot<'a>,
) -> Option<&'a Assignment> {
    let (_, older) = slot.live.split_last()?;
    let is_good = |task: &&Assignment| {
        input.is_running(task)
            && !input.is_draining(task)
            && matches!(
                difference(input.state, service, task.revision),
                Difference::None
            )
    };
    older.iter().copied().rfind(is_good)
}

/// Begins the slot's handover, unless an older task matches the spec again. Returns false if the
/// slot must wait, and does not count towards the parallelism.
fn replace(
    pass: &mut PlanPass<'_>,
    service: &Service,
    key: &SlotKey,
    slot: &Slot<'_>,
    policy: &UpdatePolicy,
) -> bool {
    let input = pass.input;
    if let Some(good) = reusable_task(input, service, slot) {
        for assignment in slot.live.iter().filter(|task| task.id != good.id) {
            pass.end(assignment, TaskState::Shutdown);
        }
        return true;
    }
    // A global service's task gets its node at once, so the scheduler cannot hold it back.
    if let SlotKey::Node(node) = key
        && let Some(reason) = depends_on::new_spec_wait_reason(input, service)
    {
        let pending = pass.pending.entry(service.id.clone()).or_default();
        pending.nodes.insert(node.clone(), reason);
        return false;
    }
    match slot.live.first() {
        None => true,
        // The drain moves it first.
        Some(old) if input.is_draining(old) => false,
        Some(_) => handover::begin(pass, service, (key, slot), service.revision, policy),
    }
}

/// Applies the failure action: rolls back or pauses the update.
fn apply_failure_action(
    pass: &mut PlanPass<'_>,
    service: &Service,
    is_rollback: bool,
    policy: &UpdatePolicy,
    task: &TaskId,
) {
    let mut cause = format!("due to failure or early termination of task {task}");
    let previous = service.previous_spec.as_ref();
    let previous = previous.filter(|_| policy.action == FailureAction::Rollback && !is_rollback);
    let kept = previous.and_then(|_| {
        let steps = Steps::around(pass.input, service);
        KeptServices::including(pass.input.state, service, &steps)
    });
    if let Some(kept) = kept {
        let steps = kept.step_names();
        cause += &format!("; not rolled back, because the step {steps} has started");
    } else if let Some(missing) =
        previous.and_then(|it| pass.input.state.missing_reference(&it.task_template))
    {
        cause += &format!(
            "; not rolled back, because the previous spec uses {missing}, which was removed"
        );
    } else if let Some(previous) = previous {
        let mut previous = previous.clone();
        previous.keep_scale(Some(&service.spec));
        let mut service = service.clone();
        service.spec = previous;
        service.previous_spec = None;
        service.ports = restore_ports(&service, pass.input.state);
        let message = format!("update rolled back {cause}");
        service.update_status = Some(new_status(pass, UpdateState::RollbackStarted, &message));
        mark_as_automatic(pass, &service.id);
        let changes = pass.input.state.revise_service(service);
        pass.plan.changes.extend(changes);
        return;
    }
    let (state, message) = if is_rollback {
        let message = format!("rollback paused {cause}");
        (UpdateState::RollbackPaused, message)
    } else {
        (UpdateState::Paused, format!("update paused {cause}"))
    };
    set_status(pass, service, state, message, WallTime::NEVER);
}

/// Records that no user ordered the rollback that begins now, and removes outdated records.
fn mark_as_automatic(pass: &mut PlanPass<'_>, id: &ServiceId) {
    use skep_model::health::AutomaticRollback;
    let state = pass.input.state;
    let changes = &mut pass.plan.changes;
    for (other, _) in state.records::<AutomaticRollback>() {
        if state.service(&other.into()).is_none() {
            changes.extend(state.remove_record::<AutomaticRollback>(other));
        }
    }
    let record = AutomaticRollback {
        started_at: pass.input.wall,
    };
    // A full quota must not stop the rollback.
    changes.extend(state.put_record(id.as_str(), &record).ok().flatten());
}

/// Recomputes the published ports from the restored spec, keeping dynamically allocated ones.
fn restore_ports(service: &Service, state: &State) -> Vec<PortConfig> {
    let endpoint = service.spec.endpoint_spec.clone().unwrap_or_default();
    let before = state.service(&service.id).map_or(&[][..], |it| &it.ports);
    let ports = endpoint.ports.into_iter();
    let mut ports: Vec<PortConfig> = ports
        .map(|port| port.filled_in(&service.spec.labels))
        .collect();
    let existing = state
        .services()
        .flat_map(|other| &other.ports)
        .chain(&ports);
    let mut taken: BTreeSet<u32> = existing.map(|port| port.published_port).collect();
    for port in ports.iter_mut().filter(|port| port.published_port == 0) {
        let chosen = before
            .iter()
            .find(|old| old.target_port == port.target_port && old.protocol == port.protocol);
        // The failed update may have released the port.
        let find_free = || {
            DYNAMIC_PORTS
                .filter(|_| port.is_ingress())
                .find(|it| !taken.contains(it))
        };
        port.published_port = chosen
            .map(|it| it.published_port)
            .filter(|number| *number != 0)
            .or_else(find_free)
            .unwrap_or(0);
        taken.insert(port.published_port);
    }
    ports
}

/// Completes an update whose slots are all replaced, once the last task's monitoring period has
/// passed.
fn finish(pass: &mut PlanPass<'_>, service: &Service, policy: &UpdatePolicy, progress: &Progress) {
    if progress.is_starting || progress.has_idle_slot && progress.last_started.is_none() {
        return;
    }
    let wait_nanos = if policy.delay_nanos >= policy.monitor_nanos {
        policy.delay_nanos.saturating_add(SECOND)
    } else {
        policy.monitor_nanos
    };
    if let Some(last) = progress.last_started {
        let deadline = last.plus_nanos(wait_nanos);
        if deadline > pass.input.now {
            return pass.wake(&service.id, deadline);
        }
    }
    let is_rollback = service
        .update_status
        .as_ref()
        .is_some_and(|status| status.state.is_rollback());
    let (state, message) = if is_rollback {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    let wall = pass.input.wall;
    set_status(pass, service, state, message.to_owned(), wall);
}

fn set_status(
    pass: &mut PlanPass<'_>,
    service: &Service,
    state: UpdateState,
    message: String,
    completed_at: WallTime,
) {
    let Some(before) = &service.update_status else {
        return;
    };
    let status = UpdateStatus {
        state,
        message,
        completed_at,
        ..before.clone()
    };
    pass.plan.changes.push(Change::SetUpdateStatus {
        service: service.id.clone(),
        status,
    });
}

fn new_status(pass: &PlanPass<'_>, state: UpdateState, message: &str) -> UpdateStatus {
    UpdateStatus {
        state,
        started_at: pass.input.wall,
        completed_at: WallTime::NEVER,
        message: message.to_owned(),
        born: 0,
    }
}
