//! Moves tasks off drained nodes and off nodes where they keep failing.
//!
//! A drain follows the service's update order and parallelism, counted across all nodes. With
//! start-first, the replacement runs before the old task stops. With stop-first, only `parallelism`
//! tasks are in flight at a time. A task that fits nowhere else is eventually stopped anyway,
//! because a drained node must end up empty, as in Swarm.
//!
//! A task that keeps failing is replaced immediately if there is a node where it does not.

use super::update::UpdatePolicy;
use super::{Slot, SlotKey, Slots};
use crate::plan::*;

/// How long a task stays on a drained node when it fits nowhere else, in milliseconds. Long enough
/// for another node to reboot.
const EVICTION_TIMEOUT_MS: u64 = 120_000;

pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    let numbered = slots.iter().filter_map(|(key, slot)| match key {
        SlotKey::Number(number) => Some((*number, slot)),
        // A global task cannot move to another node.
        SlotKey::Node(_) => None,
    });
    let stable: Vec<(u64, &Assignment)> = numbered
        .filter_map(|(number, slot)| Some((number, stable_task(pass, service, number, slot)?)))
        .collect();
    drain(pass, service, slots, &stable);
    evict(pass, service, slots);
    move_failing(pass, service, &stable);
}

/// Returns the slot's only live task, unless the slot is already being changed.
fn stable_task<'a>(
    pass: &PlanPass<'_>,
    service: &Service,
    number: u64,
    slot: &Slot<'a>,
) -> Option<&'a Assignment> {
    let [only] = slot.live[..] else {
        return None;
    };
    let is_changing = !slot.stopping.is_empty()
        || pass.ended.contains(&only.id)
        || pass.is_renewed(&service.id, number);
    (!is_changing).then_some(only)
}

fn drain(
    pass: &mut PlanPass<'_>,
    service: &Service,
    slots: &Slots<'_>,
    stable: &[(u64, &Assignment)],
) {
    let input = pass.input;
    let draining: Vec<_> = stable
        .iter()
        .filter(|(_, task)| input.is_draining(task))
        .collect();
    if draining.is_empty() {
        return;
    }
    let policy = UpdatePolicy::for_service(service, false);
    let starting = slots
        .values()
        .filter_map(|slot| slot.live.last())
        .filter(|task| task.by_update && input.is_starting(task))
        .count();
    let created = pass.created.iter().rev();
    let created = created.take_while(|task| task.service == service.id);
    let in_flight = starting + created.filter(|task| task.by_update).count();
    let budget = match policy.parallelism {
        0 => draining.len(),
        max => usize::try_from(max)
            .unwrap_or(usize::MAX)
            .saturating_sub(in_flight),
    };
    for (number, assignment) in draining.into_iter().take(budget) {
        let desired = match policy.is_start_first {
            true => TaskState::Running,
            false => TaskState::Ready,
        };
        if !policy.is_start_first {
            pass.end(assignment, TaskState::Shutdown);
        }
        pass.create(service, *number, desired).by_update = true;
    }
}

/// Stops tasks on drained nodes whose replacements have been unschedulable for
/// `EVICTION_TIMEOUT_MS`. The replacements stay pending.
fn evict(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    let input = pass.input;
    let mut newest = slots.values().filter_map(|slot| slot.live.last());
    let is_stuck = newest.any(|task| task.by_update && task.node.is_none());
    let live = slots.values().flat_map(|slot| &slot.live).copied();
    let draining = live.filter(|task| input.is_draining(task) && !pass.ended.contains(&task.id));
    let draining: Vec<&Assignment> = draining.collect();
    if !is_stuck || draining.is_empty() {
        pass.drain_stuck_since.remove(&service.id);
        return;
    }
    let since = pass.drain_stuck_since.entry(service.id.clone());
    let until = since.or_insert(input.now).plus(EVICTION_TIMEOUT_MS);
    if until > input.now {
        return pass.wake(&service.id, until);
    }
    for assignment in draining {
        pass.end(assignment, TaskState::Shutdown);
    }
}

/// Moves tasks that keep failing, except during an update: its failure detection would miss a task
/// that was moved.
fn move_failing(pass: &mut PlanPass<'_>, service: &Service, stable: &[(u64, &Assignment)]) {
    let status = service.update_status.as_ref();
    if status.is_some_and(|status| status.state.is_active()) {
        return;
    }
    if is_sticky(&service.spec.labels) {
        return;
    }
    let policy = service.spec.task_template.restart_policy.as_ref();
    let attempts_max = policy.and_then(|policy| policy.max_attempts);
    if attempts_max.is_some_and(|max| max > 0) {
        // Attempts are counted per node, so a move would reset the limit.
        return;
    }
    for (number, assignment) in stable {
        let is_moving = pass.ended.contains(&assignment.id);
        if pass.failing.contains(&assignment.id)
            && !is_moving
            && has_better_node(pass, service, assignment)
        {
            pass.end(assignment, TaskState::Shutdown);
            pass.create(service, *number, TaskState::Ready);
        }
    }
}

fn has_better_node(pass: &mut PlanPass<'_>, service: &Service, assignment: &Assignment) -> bool {
    pass.ensure_loads();
    let Some(loads) = &mut pass.loads else {
        return false;
    };
    let number = loads.service_index(&service.id);
    let successor = Assignment {
        revision: service.revision,
        ..assignment.clone()
    };
    let requirement = loads.requirement(number, &successor);
    (0..loads.nodes.len()).any(|index| {
        let load = &loads.nodes[index];
        Some(&load.node.id) != assignment.node.as_ref()
            && load.failure_penalty(number, service.revision) == 0
            && loads.failed_filter(index, number, &requirement).is_none()
    })
}
