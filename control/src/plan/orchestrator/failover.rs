//! Replaces the tasks of a node that is down, without stopping them too early.
//!
//! The original keeps its desired state while its replacement is pending or starting. The planner
//! shuts it down once the replacement has run. If the node returns first, the planner removes the
//! replacement instead.
//!
//! Invariant: no task is stopped for an outage unless another one took its slot. Fenced tasks are
//! exempt, as they must never overlap with a successor.

use super::{SlotKey, Slots};
use crate::plan::*;

/// Returns whether a task on a node that is down may stay until it is replaced.
pub(super) fn may_return(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
    requirement: &Requirement,
) -> bool {
    let node = task.node.as_ref().and_then(|id| input.state.node(id));
    let is_eligible = node.is_some_and(|node| match node.spec.availability {
        Availability::Active => requirement.may_stay_on(node),
        Availability::Pause => true,
        Availability::Drain => false,
    });
    is_eligible
        && input.is_on_down_node(task)
        && task.desired == TaskState::Running
        && !service.spec.mode.is_job()
        && !service.spec.mode.is_global()
        && !input.is_sticky(task)
        && !input.has_lost_primary(task)
        && !input.is_fenced(task)
}

/// Removes replacements that have not run yet and whose original is back. An update may have put its
/// successor after the replacement meanwhile.
pub(super) fn cancel_replacements(pass: &mut PlanPass<'_>, slots: &mut Slots<'_>) {
    let input = pass.input;
    let is_up = |task: &&Assignment| {
        let node = task.node.as_ref();
        node.is_some_and(|node| input.reaches.of(node) == NodeLiveness::Up)
    };
    for slot in slots.values_mut() {
        for at in (1..slot.live.len()).rev() {
            let task = slot.live[at];
            if !task.by_update && !has_run(input, task) && slot.live[..at].iter().any(is_up) {
                pass.end(slot.live.remove(at), TaskState::Remove);
            }
        }
        // The handover would stop the original only for the successor, which may wait for ever.
        if let [_, .., replacement, _] = slot.live[..]
            && !replacement.by_update
            && has_run(input, replacement)
        {
            let originals: Vec<_> = slot.live.drain(..slot.live.len() - 2).collect();
            for original in originals {
                slot.evict(input, original);
                pass.end(original, TaskState::Shutdown);
            }
        }
    }
}

/// Shuts down originals that have been replaced or whose slots are no longer needed.
pub(super) fn stop_replaced(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>) {
    let input = pass.input;
    for (key, slot) in slots {
        let SlotKey::Number(number) = key else {
            continue;
        };
        for lost in &slot.lost {
            let is_needed = !slot.live.is_empty() || pass.is_renewed(&service.id, *number);
            let takes_over = |task: &&Assignment| task.born < lost.born || has_run(input, task);
            if !is_needed || slot.live.iter().any(takes_over) {
                pass.end(lost, TaskState::Shutdown);
            }
        }
    }
}

fn has_run(input: PlanInput<'_>, task: &Assignment) -> bool {
    let observed = input.observed(task);
    observed.is_some_and(|observed| {
        observed.is_exhausted || observed.attempts.iter().any(Attempt::has_run)
    })
}
