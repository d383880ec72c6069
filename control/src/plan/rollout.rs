//! Rolling updates: replaces outdated slots a few at a time and monitors the new tasks.
//!
//! An update's progress is derived from the cluster and task state: which slots got the current
//! revision since it began, how long they have run and which failed. A new leader therefore
//! continues where the old one stopped.

use super::difference::{Difference, difference};
use super::services::{Slot, SlotKey, Slots};
use super::*;

/// Default monitoring period of a new task: 5 s, as in Docker.
const MONITOR_NANOS: i64 = 5 * SECOND;

pub(super) fn plan(draft: &mut Draft<'_>, service: &Service, slots: &Slots<'_>) {
    let status = service.update_status.as_ref();
    if matches!(
        status.map(|status| status.state),
        Some(UpdateState::Paused | UpdateState::RollbackPaused)
    ) {
        return;
    }
    let dirty = dirty_slots(draft, service, slots);
    let active = status.filter(|status| status.state.is_active());
    if dirty.is_empty() && active.is_none() {
        return;
    }
    let is_rollback = active.is_some_and(|status| status.state.is_rollback());
    let rules = Rules::of(service, is_rollback);
    let watched = Watched::of(draft, service, slots, &rules, active);
    if let Some(task) = watched.verdict(&rules, dirty.len()) {
        let task = task.clone();
        return react(draft, service, is_rollback, &rules, &task);
    }
    if dirty.is_empty() {
        return finish(draft, service, &rules, &watched);
    }
    if active.is_none() {
        let status = status_of(draft, UpdateState::Updating, "update in progress");
        draft.plan.changes.push(Change::SetUpdateStatus {
            service: service.id.clone(),
            status,
        });
    }
    let mut room = match rules.parallelism {
        0 => dirty.len(),
        most => (most as usize).saturating_sub(watched.in_flight),
    };
    if let Some(when) = watched.next {
        draft.wake(&service.id, when);
    }
    // Down nodes do not block a global service's update, and get their new task when they return.
    // They are handled last, because until then the update may be rolled back.
    let world = draft.world;
    let is_lost =
        |key: &SlotKey| matches!(key, SlotKey::Node(id) if world.reaches.of(id) == Reach::Down);
    let (lost, there): (Vec<SlotKey>, Vec<SlotKey>) = dirty.into_iter().partition(is_lost);
    if there.is_empty() {
        for assignment in lost.iter().flat_map(|key| &slots[key].live) {
            draft.end(assignment, TaskState::Shutdown);
        }
    }
    for key in there {
        if room == 0 {
            break;
        }
        if !stays(draft, service, &key, &slots[&key]) {
            replace(draft, service, &key, &slots[&key], &rules);
            room -= 1;
        }
    }
}

/// Returns true if a global service keeps its old task on a node that is still eligible, because
/// the new task would not fit there. The update then stays incomplete and reports the reason.
fn stays(draft: &mut Draft<'_>, service: &Service, key: &SlotKey, slot: &Slot<'_>) -> bool {
    let world = draft.world;
    let SlotKey::Node(id) = key else { return false };
    let revision = world.state.revision(&service.id, service.revision);
    let is_meant = (revision.zip(world.state.node(id)))
        .is_some_and(|(revision, node)| Requirement::of(revision).may_stay_on(node));
    if !is_meant || good_again(world, service, slot).is_some() {
        return false;
    }
    let Some(why) = draft.misfit(service, id, &slot.all()) else {
        return false;
    };
    let pending = draft.pending.entry(service.id.clone()).or_default();
    pending.nodes.insert(id.clone(), why);
    true
}

/// The update or rollback settings, with Docker's defaults filled in.
pub(super) struct Rules {
    /// 0: all at once.
    pub(super) parallelism: u64,
    delay_nanos: i64,
    monitor_nanos: i64,
    failure_ratio_max: i32,
    action: Action,
    pub(super) is_start_first: bool,
    /// The tasks run once and are expected to exit.
    runs_once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Pause,
    Continue,
    Rollback,
}

impl Rules {
    pub(super) fn of(service: &Service, is_rollback: bool) -> Self {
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
                "continue" => Action::Continue,
                "rollback" => Action::Rollback,
                _ => Action::Pause,
            },
            // Never overlap tasks that are fenced or that share a volume or a fixed address.
            is_start_first: config.order == "start-first"
                && !is_fenced(&service.spec.labels)
                && !is_sticky(&service.spec.labels)
                && !networks.any(|of| of.driver_opts.contains_key(ADDRESS_OPTION)),
            // Excludes `on-failure`: most servers use it, and one that exits with 0 would not even
            // be restarted.
            runs_once: condition == Some(RestartCondition::None),
        }
    }
}

/// The observed state of the slots that the update has replaced so far.
#[derive(Default)]
struct Watched {
    replaced: usize,
    /// Number of tasks that have not started yet, or have run for less than the update delay.
    in_flight: usize,
    /// At least one task has not started yet.
    is_starting: bool,
    /// For each slot, the first task that failed within the monitoring period.
    failures: Vec<TaskId>,
    /// When the most recent task started.
    last_up: Option<Millis>,
    /// When the next update delay expires.
    next: Option<Millis>,
}

impl Watched {
    fn of(
        draft: &mut Draft<'_>,
        service: &Service,
        slots: &Slots<'_>,
        rules: &Rules,
        active: Option<&UpdateStatus>,
    ) -> Self {
        let mut watched = Self::default();
        let world = draft.world;
        let current = slots
            .values()
            .filter_map(|slot| slot.live.last())
            .filter(|of| of.by_update && of.revision == service.revision && !world.is_lost(of));
        for assignment in current {
            if active.is_some_and(|active| assignment.born >= active.born) {
                watched.replaced += 1;
                watched.look_at(draft, assignment, rules);
            } else if world.is_starting(assignment) {
                // A replacement for a task on a drained node.
                watched.in_flight += 1;
            }
        }
        watched
    }

    fn look_at(&mut self, draft: &mut Draft<'_>, assignment: &Assignment, rules: &Rules) {
        let world = draft.world;
        let attempts = world
            .seen(assignment)
            .map_or(&[][..], |seen| &seen.attempts);
        let failed = attempts.iter().find(|attempt| {
            let lived = match (attempt.running_since, attempt.ended) {
                // The run time was lost in a restart. An early exit would have been detected before
                // it.
                (Some(_), Some(Millis(0))) => u64::MAX,
                (Some(since), Some(ended)) => ended.since(since),
                _ => 0,
            };
            // For a long-running task, any exit is a failure, even with code 0.
            let is_early = !rules.runs_once && attempt.status.state == TaskState::Complete;
            (attempt.has_failed() || is_early)
                && Millis(lived) <= Millis(0).plus_nanos(rules.monitor_nanos)
        });
        if let Some(failed) = failed {
            self.failures.push(failed.task.clone());
        }
        let settled = attempts
            .iter()
            .find_map(|attempt| attempt.running_since.or(attempt.ended));
        let Some(mut up) = settled else {
            self.is_starting = true;
            self.in_flight += 1;
            return;
        };
        // Remember the first start. The node discards old attempts, so a task that keeps failing
        // would otherwise always look new.
        if attempts.iter().any(|attempt| attempt.ended.is_some()) {
            up = up.min(*draft.first_up.entry(assignment.id.clone()).or_insert(up));
        }
        self.last_up = self.last_up.max(Some(up));
        let free = up.plus_nanos(rules.delay_nanos);
        if free > world.now {
            self.in_flight += 1;
            self.next = Some(self.next.map_or(free, |next| next.min(free)));
        }
    }

    /// Returns the failed task to report if the failure ratio is exceeded.
    fn verdict(&self, rules: &Rules, dirty: usize) -> Option<&TaskId> {
        if rules.action == Action::Continue {
            return None;
        }
        let total = (self.replaced + dirty) as f64;
        let ratio = self.failures.len() as f64 / total.max(1.0);
        let is_too_many = ratio > f64::from(rules.failure_ratio_max) / 1e6;
        self.failures.last().filter(|_| is_too_many)
    }
}

/// Returns the slot whose old task keeps running beside the new one until some task of the service
/// has outlasted the monitoring period. If all new tasks fail, that task still serves requests.
pub(super) fn last_good<'a>(
    draft: &mut Draft<'_>,
    service: &Service,
    slots: &'a Slots<'_>,
) -> Option<&'a SlotKey> {
    let world = draft.world;
    let is_rollback = service.update_status.as_ref();
    let is_rollback = is_rollback.is_some_and(|status| status.state.is_rollback());
    let rules = Rules::of(service, is_rollback);
    let proven_at = |of: &Assignment| {
        let latest = world.seen(of).filter(|_| world.runs(of))?.latest()?;
        Some(latest.running_since?.plus_nanos(rules.monitor_nanos))
    };
    let mut kept = None;
    for (key, slot) in slots {
        let Some((newest, older)) = slot.live.split_last() else {
            continue;
        };
        let proven = proven_at(newest);
        if proven.is_some_and(|at| at <= world.now) {
            return None;
        }
        let is_good = |of: &&Assignment| proven_at(of).is_some() && of.revision != newest.revision;
        match proven {
            // The new task is not running yet, so the old one stays anyway.
            None if older.iter().any(is_good) => return None,
            Some(at) if kept.is_none() && older.iter().any(is_good) => kept = Some((key, at)),
            _ => {}
        }
    }
    let (key, until) = kept?;
    draft.wake(&service.id, until);
    Some(key)
}

/// Returns the outdated slots in update order: first those without a running task, such as slots
/// left half replaced by a superseded update, then by number. Sticky slots on down nodes come last,
/// because they would block the others. Paused nodes are skipped until they are active again.
fn dirty_slots(draft: &Draft<'_>, service: &Service, slots: &Slots<'_>) -> Vec<SlotKey> {
    let mut up_to_date = UpToDate::default();
    let is_paused = |key: &SlotKey| {
        let SlotKey::Node(id) = key else { return false };
        let node = draft.world.state.node(id);
        node.is_some_and(|node| node.spec.availability == Availability::Pause)
    };
    let dirty = slots.iter().filter(|(key, slot)| {
        let Some(newest) = slot.live.last().filter(|_| !is_paused(key)) else {
            return false;
        };
        let node = newest.node.as_ref();
        !up_to_date.holds(draft.world.state, service, newest.revision, node)
    });
    let world = draft.world;
    let runs = |of: &&Assignment| world.runs(of);
    let is_sticky = is_sticky(&service.spec.labels);
    let waits = |slot: &Slot<'_>| {
        let mut all = slot.live.iter().chain(&slot.stopping);
        is_sticky && all.any(|of| world.is_lost(of))
    };
    let dirty = dirty.map(|(key, slot)| {
        let runs = slot.live.iter().any(runs);
        (waits(slot), runs, key.clone())
    });
    let mut dirty: Vec<(bool, bool, SlotKey)> = dirty.collect();
    dirty.sort();
    dirty.into_iter().map(|(.., key)| key).collect()
}

/// Returns an older running task of the slot that matches the spec again after a rollback. Its
/// successors are then not needed.
fn good_again<'a>(world: World<'_>, service: &Service, slot: &Slot<'a>) -> Option<&'a Assignment> {
    let (_, older) = slot.live.split_last()?;
    let is_good = |of: &&Assignment| {
        world.runs(of)
            && !world.is_displaced(of)
            && matches!(
                difference(world.state, service, of.revision),
                Difference::None
            )
    };
    older.iter().copied().rfind(is_good)
}

/// Creates the slot's new task, unless an older one matches the spec. Also stops unfinished
/// replacements from a superseded update.
fn replace(
    draft: &mut Draft<'_>,
    service: &Service,
    key: &SlotKey,
    slot: &Slot<'_>,
    rules: &Rules,
) {
    for assignment in &slot.lost {
        draft.end(assignment, TaskState::Shutdown);
    }
    if let Some(good) = good_again(draft.world, service, slot) {
        for assignment in slot.live.iter().filter(|of| of.id != good.id) {
            draft.end(assignment, TaskState::Shutdown);
        }
        return;
    }
    let is_crowded = !slot.stopping.is_empty() || slot.live.len() > 1;
    let desired = match rules.is_start_first && !is_crowded {
        true => TaskState::Running,
        false => TaskState::Ready,
    };
    let ends = match rules.is_start_first {
        true => slot.live.get(1..).unwrap_or(&[]),
        false => &slot.live,
    };
    for assignment in ends {
        draft.end(assignment, TaskState::Shutdown);
    }
    let node = match key {
        SlotKey::Number(number) => {
            draft.begin(service, *number, desired).by_update = true;
            return;
        }
        SlotKey::Node(node) => node,
    };
    if rules.is_start_first
        && let Ok(new) = draft.begin_on(service, node, desired, &slot.stopping)
    {
        new.by_update = true;
        return;
    }
    // A global task cannot go elsewhere, so fall back to stopping the old one first.
    for assignment in &slot.live {
        draft.end(assignment, TaskState::Shutdown);
    }
    // On failure, the next pass retries and reports why the task does not fit.
    if let Ok(new) = draft.begin_on(service, node, TaskState::Ready, &slot.all()) {
        new.by_update = true;
    }
}

/// Applies the failure action: rolls back or pauses the update.
fn react(
    draft: &mut Draft<'_>,
    service: &Service,
    is_rollback: bool,
    rules: &Rules,
    task: &TaskId,
) {
    let because = format!("due to failure or early termination of task {task}");
    if rules.action == Action::Rollback
        && !is_rollback
        && let Some(previous) = &service.previous_spec
    {
        let mut previous = previous.clone();
        previous.keep_scale(Some(&service.spec));
        let mut service = service.clone();
        service.spec = previous;
        service.previous_spec = None;
        service.ports = ports_again(&service, draft.world.state);
        let message = format!("update rolled back {because}");
        service.update_status = Some(status_of(draft, UpdateState::RollbackStarted, &message));
        let changes = draft.world.state.revised(service);
        draft.plan.changes.extend(changes);
        return;
    }
    let (state, message) = if is_rollback {
        let message = format!("rollback paused {because}");
        (UpdateState::RollbackPaused, message)
    } else {
        (UpdateState::Paused, format!("update paused {because}"))
    };
    set_status(draft, service, state, message, WallTime::NEVER);
}

/// Recomputes the published ports from the restored spec, keeping dynamically allocated ones.
fn ports_again(service: &Service, state: &State) -> Vec<PortConfig> {
    let endpoint = service.spec.endpoint_spec.clone().unwrap_or_default();
    let before = state.service(&service.id).map_or(&[][..], |of| &of.ports);
    let ports = endpoint.ports.into_iter();
    let mut ports: Vec<PortConfig> = ports
        .map(|port| port.filled_in(&service.spec.labels))
        .collect();
    let known = state.services().flat_map(|any| &any.ports).chain(&ports);
    let mut taken: BTreeSet<u32> = known.map(|port| port.published_port).collect();
    for port in ports.iter_mut().filter(|port| port.published_port == 0) {
        let chosen = before
            .iter()
            .find(|old| old.target_port == port.target_port && old.protocol == port.protocol);
        // The failed update may have released the port.
        let free = || {
            DYNAMIC_PORTS
                .filter(|_| port.is_ingress())
                .find(|of| !taken.contains(of))
        };
        port.published_port = chosen
            .map(|of| of.published_port)
            .filter(|number| *number != 0)
            .or_else(free)
            .unwrap_or(0);
        taken.insert(port.published_port);
    }
    ports
}

/// Completes an update whose slots are all replaced, once the last task's monitoring period has
/// passed.
fn finish(draft: &mut Draft<'_>, service: &Service, rules: &Rules, watched: &Watched) {
    if watched.is_starting {
        return;
    }
    let watch_nanos = if rules.delay_nanos >= rules.monitor_nanos {
        rules.delay_nanos.saturating_add(SECOND)
    } else {
        rules.monitor_nanos
    };
    if let Some(last) = watched.last_up {
        let over = last.plus_nanos(watch_nanos);
        if over > draft.world.now {
            return draft.wake(&service.id, over);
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
    let wall = draft.world.wall;
    set_status(draft, service, state, message.to_owned(), wall);
}

fn set_status(
    draft: &mut Draft<'_>,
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
    draft.plan.changes.push(Change::SetUpdateStatus {
        service: service.id.clone(),
        status,
    });
}

fn status_of(draft: &Draft<'_>, state: UpdateState, message: &str) -> UpdateStatus {
    UpdateStatus {
        state,
        started_at: draft.world.wall,
        completed_at: WallTime::NEVER,
        message: message.to_owned(),
        born: 0,
    }
}
