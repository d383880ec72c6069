//! Decides which stopped tasks no successor waits for, although their nodes cannot be asked.
//!
//! That a task has stopped is observed state, which a new leader gets only from the task's node. So
//! every task in the history of a node that is out of reach may be alive, however old it is.
//!
//! Invariant: a task is passed over only if its slot has gone on without it already, or if it cannot
//! reach the slot's data any more. A lease is always waited for.

use crate::plan::*;

/// Returns true if the slot's next task need not wait for `task`, which was told to stop.
pub(super) fn is_superseded(input: PlanInput<'_>, task: &Assignment) -> bool {
    // A global task's successor needs the same node anyway.
    let Some(node) = task.node.as_ref().filter(|_| task.slot != 0) else {
        return false;
    };
    let slot = input.state.assignments_in(&task.service, task.slot);
    let mut later_tasks = slot.filter(|other| other.born > task.born);
    match input.reaches.of(node) {
        NodeLiveness::Up => false,
        NodeLiveness::Unknown => {
            input.observed(task).is_none() && later_tasks.any(|later| took_over(input, later, task))
        }
        NodeLiveness::Down => {
            // The task itself may be from before the service had that volume.
            let has_data_elsewhere = |later: &Assignment| {
                let volumes = volumes::replicated(input.state, later);
                volumes.iter().any(|(_, volume)| volume.primary != *node)
            };
            input.fenced_until(task).is_none()
                && later_tasks
                    .any(|later| took_over(input, later, task) || has_data_elsewhere(later))
        }
    }
}

/// Returns true if a leader has let `later` run in the place of `task`.
fn took_over(input: PlanInput<'_>, later: &Assignment, task: &Assignment) -> bool {
    if later.desired == TaskState::Running {
        return later.node.is_some();
    }
    let has_run = later.desired == TaskState::Complete
        || input
            .observed(later)
            .is_some_and(|observed| observed.attempts.iter().any(Attempt::may_have_run));
    // A successor that was withdrawn has ended first, and `task` went on running.
    has_run && later.meta.version.index >= task.meta.version.index
}
