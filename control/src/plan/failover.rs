//! Replaces the tasks of a node that is down, without stopping them too early.
//!
//! The original keeps its desired state while its replacement is pending or starting. The planner
//! shuts it down once the replacement has run. If the node returns first, the planner removes the
//! replacement instead.
//!
//! Invariant: no task is stopped for an outage unless another one took its slot. Fenced tasks are
//! exempt, as they must never overlap with a successor.

use super::services::{SlotKey, Slots};
use super::*;

/// Returns whether a task on a node that is down may stay until it is replaced.
pub(super) fn may_return(
    world: World<'_>,
    service: &Service,
    task: &Assignment,
    requirement: &Requirement,
) -> bool {
    let node = task.node.as_ref().and_then(|id| world.state.node(id));
    let is_welcome = node.is_some_and(|node| match node.spec.availability {
        Availability::Active => requirement.may_stay_on(node),
        Availability::Pause => true,
        Availability::Drain => false,
    });
    is_welcome
        && world.is_lost(task)
        && task.desired == TaskState::Running
        && !service.spec.mode.is_job()
        && !service.spec.mode.is_global()
        && !world.is_sticky(task)
        && !world.is_fenced(task)
}

/// Removes replacements that have not run yet and whose original is back.
pub(super) fn cancel(draft: &mut Draft<'_>, slots: &mut Slots<'_>) {
    let world = draft.world;
    let is_up = |of: &&Assignment| {
        let node = of.node.as_ref();
        node.is_some_and(|node| world.reaches.of(node) == Reach::Up)
    };
    for slot in slots.values_mut() {
        while let [older @ .., newest] = &slot.live[..]
            && !newest.by_update
            && !has_run(world, newest)
            && older.iter().any(is_up)
        {
            draft.end(newest, TaskState::Remove);
            slot.live.pop();
        }
    }
}

/// Shuts down originals that have been replaced or whose slots are no longer needed.
pub(super) fn finish(draft: &mut Draft<'_>, service: &Service, slots: &Slots<'_>) {
    let world = draft.world;
    for (key, slot) in slots {
        let SlotKey::Number(number) = key else {
            continue;
        };
        for lost in &slot.lost {
            let is_wanted = !slot.live.is_empty() || draft.is_renewed(&service.id, *number);
            let takes_over = |of: &&Assignment| of.born < lost.born || has_run(world, of);
            if !is_wanted || slot.live.iter().any(takes_over) {
                draft.end(lost, TaskState::Shutdown);
            }
        }
    }
}

fn has_run(world: World<'_>, task: &Assignment) -> bool {
    let seen = world.seen(task);
    seen.is_some_and(|seen| seen.is_exhausted || seen.attempts.iter().any(Attempt::has_run))
}
