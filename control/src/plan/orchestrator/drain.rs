//! Moves tasks off drained nodes.
//!
//! A drain follows the service's update order and parallelism, counted across all nodes. A task
//! that can start nowhere else is eventually stopped anyway, because a drained node must end up
//! empty, as in Swarm.

use super::update::UpdatePolicy;
use super::{Slot, SlotKey, Slots, handover, release, sick_nodes};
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
    let stable: Vec<&Assignment> = numbered
        .filter_map(|(number, slot)| stable_task(pass, service, number, slot))
        .collect();
    drain(pass, service, slots, &stable);
    evict(pass, service, slots);
    sick_nodes::move_failing(pass, service, &stable);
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

fn drain(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>, stable: &[&Assignment]) {
    let input = pass.input;
    let draining: Vec<_> = stable
        .iter()
        .filter(|task| input.is_draining(task))
        .collect();
    if draining.is_empty() {
        return;
    }
    let policy = UpdatePolicy::for_service(input.state, service, false);
    let is_moving = |slot: &&Slot<'_>| match slot.live[..] {
        // An update's successor, which may wait for long and has stopped nothing.
        [old, _] if !input.is_draining(old) => false,
        [.., new] => new.by_update && input.is_starting(new),
        [] => false,
    };
    let budget = policy.budget(slots.values().filter(is_moving).count());
    for task in draining.into_iter().take(budget) {
        let key = SlotKey::Number(task.slot);
        let revision = release::revision_after(input, service, task);
        handover::begin(pass, service, (&key, &slots[&key]), revision, &policy);
    }
}

/// Stops tasks on drained nodes whose replacements have been unable to start for
/// `EVICTION_TIMEOUT_MS`. The replacements keep trying.
fn evict(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    let input = pass.input;
    let is_stuck = slots.values().any(|slot| match slot.live[..] {
        [_, new] if input.observed(new).is_some_and(Observed::has_failed) => true,
        [.., new] => new.by_update && new.node.is_none(),
        [] => false,
    });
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
