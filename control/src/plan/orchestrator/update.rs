//! Rolling updates: replaces outdated slots a few at a time and monitors the new tasks.
//!
//! An update's progress is derived from the cluster and task state: which slots got the current
//! revision since it began, how long they have run and which failed. A new leader therefore
//! continues where the old one stopped.

use super::spec_diff::{Difference, difference};
use super::{Slot, SlotKey, Slots};
use crate::plan::*;

/// Default monitoring period of a new task: 5 s, as in Docker.
const MONITOR_NANOS: i64 = 5 * SECOND;

pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    let status = service.update_status.as_ref();
    if matches!(
        status.map(|status| status.state),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    ) {
        return;
    }
    let dirty = dirty_slots(pass, service, slots);
    let active = status.filter(|status| status.state.is_active());
    if dirty.is_empty() && active.is_none() {
        return super::reload::plan(pass, service, slots);
    }
    let is_rollback = active.is_some_and(|status| status.state.is_rollback());
    let policy = UpdatePolicy::for_service(service, is_rollback);
    let progress = Progress::compute(pass, service, slots, &policy, active);
    if let Some(task) = progress.fatal_failure(&policy, dirty.len()) {
        let task = task.clone();
        return apply_failure_action(pass, service, is_rollback, &policy, &task);
    }
    if dirty.is_empty() {
        return finish(pass, service, &policy, &progress);
    }
    if active.is_none() {
        let status = new_status(pass, UpdateState::Updating, "update in progress");
        pass.plan.changes.push(Change::SetUpdateStatus {
            service: service.id.clone(),
            status,
        });
    }
    let mut budget = match policy.parallelism {
        0 => dirty.len(),
        max => (max as usize).saturating_sub(progress.in_flight),
    };
    if let Some(when) = progress.next_due {
        pass.wake(&service.id, when);
    }
    // Down nodes do not block a global service's update, and get their new task when they return.
    // They are handled last, because until then the update may be rolled back.
    let input = pass.input;
    let is_lost = |key: &SlotKey| matches!(key, SlotKey::Node(id) if input.reaches.of(id) == NodeLiveness::Down);
    let (lost, reachable): (Vec<SlotKey>, Vec<SlotKey>) = dirty.into_iter().partition(is_lost);
    if reachable.is_empty() {
        for assignment in lost.iter().flat_map(|key| &slots[key].live) {
            pass.end(assignment, TaskState::Shutdown);
        }
    }
    for key in reachable {
        if budget == 0 {
            break;
        }
        if !keeps_old_task(pass, service, &key, &slots[&key]) {
            replace(pass, service, &key, &slots[&key], &policy);
            budget -= 1;
        }
    }
}

/// Returns true if a global service keeps its old task on a node that is still eligible, because
/// the new task would not fit there. The update then stays incomplete and reports the reason.
pub(super) fn keeps_old_task(
    pass: &mut PlanPass<'_>,
    service: &Service,
    key: &SlotKey,
    slot: &Slot<'_>,
) -> bool {
    let input = pass.input;
    let SlotKey::Node(id) = key else { return false };
    let revision = input.state.revision(&service.id, service.revision);
    let is_eligible = (revision.zip(input.state.node(id)))
        .is_some_and(|(revision, node)| Requirement::from_revision(revision).may_stay_on(node));
    if !is_eligible || reusable_task(input, service, slot).is_some() {
        return false;
    }
    let Some(reason) = pass.unfit_reason(service, id, &slot.all()) else {
        return false;
    };
    let pending = pass.pending.entry(service.id.clone()).or_default();
    pending.nodes.insert(id.clone(), reason);
    true
}

/// The update or rollback settings, with Docker's defaults filled in.
pub(super) struct UpdatePolicy {
    /// 0: all at once.
    pub(super) parallelism: u64,
    delay_nanos: i64,
    monitor_nanos: i64,
    failure_ratio_max: i32,
    action: FailureAction,
    pub(super) is_start_first: bool,
    /// The tasks run once and are expected to exit.
    runs_once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureAction {
    Pause,
    Continue,
    Rollback,
}

impl UpdatePolicy {
    pub(super) fn for_service(service: &Service, is_rollback: bool) -> Self {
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
                "continue" => FailureAction::Continue,
                "rollback" => FailureAction::Rollback,
                _ => FailureAction::Pause,
            },
            // Never overlap tasks that are fenced or that share a volume or a fixed address.
            is_start_first: config.order == "start-first"
                && !is_fenced(&service.spec.labels)
                && !is_sticky(&service.spec.labels)
                && !networks.any(|network| network.driver_opts.contains_key(ADDRESS_OPTION)),
            // Excludes `on-failure`: most servers use it, and one that exits with 0 would not even
            // be restarted.
            runs_once: condition == Some(RestartCondition::None),
        }
    }

    /// Returns when a new task will have outlasted the delay and, unless failures are ignored, the
    /// monitoring period. `None` while it is not running.
    pub(super) fn proven_at(&self, observed: &Observed) -> Option<Millis> {
        if self.action == FailureAction::Continue {
            let mut attempts = observed.attempts.iter();
            let settled = attempts.find_map(|it| it.running_since.or(it.ended))?;
            return Some(settled.plus_nanos(self.delay_nanos));
        }
        let latest = observed.latest().filter(|_| observed.is_running())?;
        let wait_nanos = self.delay_nanos.max(self.monitor_nanos);
        Some(latest.running_since?.plus_nanos(wait_nanos))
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
    /// When the most recent task started.
    last_started: Option<Millis>,
    /// When the next update delay expires.
    next_due: Option<Millis>,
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
        let current = slots
            .values()
            .filter_map(|slot| slot.live.last())
            .filter(|task| {
                task.by_update && task.revision == service.revision && !input.is_on_down_node(task)
            });
        for assignment in current {
            if active.is_some_and(|active| assignment.born >= active.born) {
                progress.replaced += 1;
                progress.add_task(pass, assignment, policy);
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
        assignment: &Assignment,
        policy: &UpdatePolicy,
    ) {
        let input = pass.input;
        let attempts = input
            .observed(assignment)
            .map_or(&[][..], |observed| &observed.attempts);
        let failed = attempts.iter().find(|attempt| {
            let runtime = match (attempt.running_since, attempt.ended) {
                // The run time was lost in a restart. An early exit would have been detected before
                // it.
                (Some(_), Some(Millis(0))) => u64::MAX,
                (Some(since), Some(ended)) => ended.since(since),
                _ => 0,
            };
            // For a long-running task, any exit is a failure, even with code 0.
            let is_early = !policy.runs_once && attempt.status.state == TaskState::Complete;
            (attempt.has_failed() || is_early)
                && Millis(runtime) <= Millis(0).plus_nanos(policy.monitor_nanos)
        });
        if let Some(failed) = failed {
            self.failures.push(failed.task.clone());
        }
        let settled = attempts
            .iter()
            .find_map(|attempt| attempt.running_since.or(attempt.ended));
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
    let policy = UpdatePolicy::for_service(service, is_rollback);
    let proven_at = |task: &Assignment| {
        let latest = input
            .observed(task)
            .filter(|_| input.is_running(task))?
            .latest()?;
        Some(latest.running_since?.plus_nanos(policy.monitor_nanos))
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

/// Returns the outdated slots in update order: first those without a running task, such as slots
/// left half replaced by a superseded update, then by number. Sticky slots on down nodes come last,
/// because they would block the others. Paused nodes are skipped until they are active again.
fn dirty_slots(pass: &PlanPass<'_>, service: &Service, slots: &Slots<'_>) -> Vec<SlotKey> {
    let mut up_to_date = RevisionComparer::default();
    let dirty = slots.iter().filter(|(key, slot)| {
        let Some(newest) = slot.live.last().filter(|_| !is_paused(pass.input, key)) else {
            return false;
        };
        let node = newest.node.as_ref();
        !up_to_date.is_up_to_date(pass.input.state, service, newest.revision, node)
    });
    let input = pass.input;
    let runs = |task: &&Assignment| input.is_running(task);
    let is_sticky = is_sticky(&service.spec.labels);
    let waits = |slot: &Slot<'_>| {
        let mut all = slot.live.iter().chain(&slot.stopping);
        is_sticky && all.any(|task| input.is_on_down_node(task))
    };
    let dirty = dirty.map(|(key, slot)| {
        let runs = slot.live.iter().any(runs);
        (waits(slot), runs, key.clone())
    });
    let mut dirty: Vec<(bool, bool, SlotKey)> = dirty.collect();
    dirty.sort();
    dirty.into_iter().map(|(.., key)| key).collect()
}

/// Returns true for a global service's slot on a paused node, which takes no new task.
pub(super) fn is_paused(input: PlanInput<'_>, key: &SlotKey) -> bool {
    let SlotKey::Node(id) = key else { return false };
    let node = input.state.node(id);
    node.is_some_and(|node| node.spec.availability == Availability::Pause)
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

/// Creates the slot's new task, unless an older one matches the spec. Also stops unfinished
/// replacements from a superseded update.
pub(super) fn replace(
    pass: &mut PlanPass<'_>,
    service: &Service,
    key: &SlotKey,
    slot: &Slot<'_>,
    policy: &UpdatePolicy,
) {
    for assignment in &slot.lost {
        pass.end(assignment, TaskState::Shutdown);
    }
    if let Some(good) = reusable_task(pass.input, service, slot) {
        for assignment in slot.live.iter().filter(|task| task.id != good.id) {
            pass.end(assignment, TaskState::Shutdown);
        }
        return;
    }
    let is_busy = !slot.stopping.is_empty() || slot.live.len() > 1;
    let desired = match policy.is_start_first && !is_busy {
        true => TaskState::Running,
        false => TaskState::Ready,
    };
    let to_stop = match policy.is_start_first {
        true => slot.live.get(1..).unwrap_or(&[]),
        false => &slot.live,
    };
    for assignment in to_stop {
        pass.end(assignment, TaskState::Shutdown);
    }
    let node = match key {
        SlotKey::Number(number) => {
            pass.create(service, *number, desired).by_update = true;
            return;
        }
        SlotKey::Node(node) => node,
    };
    if policy.is_start_first
        && let Ok(new) = pass.create_on(service, node, desired, &slot.stopping)
    {
        new.by_update = true;
        return;
    }
    // A global task cannot go elsewhere, so fall back to stopping the old one first.
    for assignment in &slot.live {
        pass.end(assignment, TaskState::Shutdown);
    }
    // On failure, the next pass retries and reports why the task does not fit.
    if let Ok(new) = pass.create_on(service, node, TaskState::Ready, &slot.all()) {
        new.by_update = true;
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
    let cause = format!("due to failure or early termination of task {task}");
    if policy.action == FailureAction::Rollback
        && !is_rollback
        && let Some(previous) = &service.previous_spec
    {
        let mut previous = previous.clone();
        previous.keep_scale(Some(&service.spec));
        let mut service = service.clone();
        service.spec = previous;
        service.previous_spec = None;
        service.ports = restore_ports(&service, pass.input.state);
        let message = format!("update rolled back {cause}");
        service.update_status = Some(new_status(pass, UpdateState::RollbackStarted, &message));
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
    if progress.is_starting {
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
