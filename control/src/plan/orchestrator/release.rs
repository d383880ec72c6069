//! Chooses the revision of a task that a failover, a drain or scaling creates during an update.
//!
//! Invariant: only the update gives a slot the new revision, so that it monitors every new task and
//! a failure stops it.

use crate::plan::*;

/// Returns the revision of a task that takes the place of `old`.
pub(super) fn revision_after(input: PlanInput<'_>, service: &Service, old: &Assignment) -> u64 {
    let state = input.state;
    let is_unproven = service
        .update_state()
        .is_none_or(|it| it == UpdateState::Updating || it.is_paused());
    // A task of the old revision would do its work a second time.
    let keeps = is_unproven
        && !runs_once(&service.spec.labels, &service.spec.task_template)
        && !RevisionComparer::default().matches(state, service, old)
        && is_usable(state, old);
    if keeps {
        old.revision
    } else {
        service.revision
    }
}

/// Returns the revision of a task without a predecessor. After a failed update, that is the oldest
/// one that a task still has.
pub(super) fn revision_of_new_slot(input: PlanInput<'_>, service: &Service) -> u64 {
    if service.update_state() != Some(UpdateState::Paused) {
        return service.revision;
    }
    let live = input
        .state
        .assignments_of(&service.id)
        .filter(|task| task.is_live());
    let oldest = live.min_by_key(|task| task.revision);
    oldest.map_or(service.revision, |old| revision_after(input, service, old))
}

fn is_usable(state: &State, task: &Assignment) -> bool {
    let revision = state.revision(&task.service, task.revision);
    revision.is_some_and(|it| state.missing_reference(&it.task).is_none())
}
