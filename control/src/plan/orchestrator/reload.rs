//! Replaces the tasks of a service with `skep.reload=restart` whose catalogue configs have changed.
//!
//! Their nodes ask for it in the tasks' status. The planner follows the service's update order,
//! parallelism and delay, and takes the oldest task first. The spec does not change, so nothing
//! can be rolled back: a replacement that keeps failing holds up the others instead.

use super::update::{UpdatePolicy, is_skipped};
use super::{Slot, Slots, handover};
use crate::catalog::reload::Reload;
use crate::plan::*;

/// Must not be called during an update, which replaces the tasks itself.
pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    if Reload::from_labels(&service.spec.labels) != Ok(Reload::Restart) {
        return;
    }
    let input = pass.input;
    let outdated = slots.iter().filter_map(|(key, slot)| {
        let [task] = &slot.live[..] else {
            return None;
        };
        if !slot.stopping.is_empty() {
            return None;
        }
        let is_moving = pass.ended.contains(&task.id) || input.is_draining(task);
        let is_due = input.wants_replacement(task) && !is_moving && !is_skipped(input, key);
        is_due.then_some((task.born, key, slot))
    });
    let mut outdated: Vec<_> = outdated.collect();
    if outdated.is_empty() {
        return;
    }
    outdated.sort_by_key(|(born, ..)| *born);
    let policy = UpdatePolicy::for_service(input.state, service, false);
    let in_flight = slots
        .values()
        .filter(|slot| is_in_flight(pass, service, slot, &policy))
        .count();
    let mut budget = policy.budget(in_flight);
    for (_, key, slot) in outdated {
        if budget > 0 && handover::begin(pass, service, (key, slot), service.revision, &policy) {
            budget -= 1;
        }
    }
}

/// Returns true if the slot has a replacement that has not yet run for long enough.
fn is_in_flight(
    pass: &mut PlanPass<'_>,
    service: &Service,
    slot: &Slot<'_>,
    policy: &UpdatePolicy,
) -> bool {
    let input = pass.input;
    let is_replacement = |task: &&&Assignment| task.by_update && !input.is_on_down_node(task);
    let Some(task) = slot.live.last().filter(is_replacement) else {
        return false;
    };
    let Some(proven_at) = input.observed(task).and_then(|it| policy.proven_at(it)) else {
        return true;
    };
    if proven_at > input.now {
        pass.wake(&service.id, proven_at);
    }
    proven_at > input.now
}
