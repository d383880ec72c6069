//! Removes finished assignments: those of removed services and removed slots, those beyond the task
//! history limit, and those whose containers are gone.

use crate::plan::scheduler::node_usage::{FAILURES_MAX, failures};
use crate::plan::scheduler::sticky::is_home;
use crate::plan::*;
use std::cmp::Reverse;

pub(crate) fn plan(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    let history_limit = state.cluster().map_or(0, Cluster::history_limit);
    for service in pass.scope.clone() {
        if let Some(job) = state.service(service).filter(|it| it.job.is_some()) {
            super::jobs::reap(pass, job);
            continue;
        }
        let stored = state.service(service);
        let is_removed = stored.is_none();
        let is_sticky = stored.is_some_and(|it| volumes::is_sticky(state, it));
        // A global service whose next tasks wait for a step has none meanwhile.
        let is_stopped = stored.is_some_and(|stored| {
            stored.spec.is_stopped()
                || stored.spec.mode.is_global()
                    && stored.has_lasting_containers()
                    && pass.pending.contains_key(service)
        });
        // Already sorted by slot, except for global services.
        let mut slots: Vec<&Assignment> = state.assignments_of(service).collect();
        slots.sort_by(|one, other| slot_key(one).cmp(&slot_key(other)));
        for slot in slots.chunk_by_mut(|one, other| slot_key(one) == slot_key(other)) {
            // A stopped slot keeps its history as if it had a task.
            let is_renewed = pass.is_renewed(service, slot[0].slot) || is_stopped;
            let home = is_sticky
                .then(|| home_assignment(pass.input, slot))
                .flatten();
            let retention = Retention {
                is_removed,
                is_renewed,
                home,
                history_limit,
                has_lasting_container: stored.is_some_and(Service::has_lasting_containers),
            };
            reap_slot(pass, slot, retention);
        }
    }
}

fn slot_key(task: &Assignment) -> (u64, Option<&NodeId>) {
    (task.slot, task.node.as_ref().filter(|_| task.slot == 0))
}

/// What decides which of a slot's ended assignments stay.
struct Retention {
    /// The service no longer exists.
    is_removed: bool,
    /// The slot is about to get a task, or is stopped.
    is_renewed: bool,
    /// See [`home_assignment`].
    home: Option<AssignmentId>,
    history_limit: i64,
    has_lasting_container: bool,
}

fn reap_slot(pass: &mut PlanPass<'_>, assignments: &mut [&Assignment], retention: Retention) {
    let Retention {
        is_removed,
        is_renewed,
        home,
        history_limit,
        has_lasting_container,
    } = retention;
    let is_live = |it: &&Assignment| it.is_live() && !pass.ended.contains(&it.id);
    if let [only] = assignments
        && is_live(only)
        && !is_removed
    {
        return;
    }
    // Sort live tasks first, then by age, newest first. After a rollback, the live task can be
    // older than the failed ones.
    assignments.sort_by_key(|assignment| (!is_live(assignment), Reverse(assignment.born)));
    let is_abandoned = is_removed || !(is_renewed || assignments.iter().any(is_live));
    let mut kept = 0;
    let mut containers_to_keep = if has_lasting_container {
        LASTING_CONTAINERS_MAX
    } else {
        0
    };
    for assignment in assignments.iter() {
        let has_ended = is_removed || !assignment.is_live() || pass.ended.contains(&assignment.id);
        let observed = pass.input.observed(assignment);
        kept += observed.map_or(1, |observed| observed.attempts.len());
        // A container goes with its last task, so the history limit must not take that task before
        // a start or a rollback has taken the container over.
        let holds_container = has_ended
            && containers_to_keep > 0
            && assignment.desired != TaskState::Remove
            && is_home(pass.input, assignment);
        containers_to_keep -= usize::from(holds_container);
        if !has_ended || home.as_ref() == Some(&assignment.id) {
            continue;
        }
        if is_gone(pass.input, assignment) {
            let id = assignment.id.clone();
            pass.plan.changes.push(Change::RemoveAssignment(id));
            continue;
        }
        // Keep repeated failures for a while, so that the scheduler avoids that node.
        let has_failed = observed.is_some_and(|it| failures(it, pass.input.now) >= FAILURES_MAX);
        let is_beyond_history = history_limit >= 0
            && kept as i64 > history_limit
            && !has_failed
            && !holds_container
            && !pass.input.is_alive(assignment);
        if is_abandoned || is_beyond_history {
            pass.end(assignment, TaskState::Remove);
        }
    }
}

/// Returns the assignment that records which node holds the slot's volumes.
fn home_assignment(input: PlanInput<'_>, slot: &[&Assignment]) -> Option<AssignmentId> {
    let homes = slot.iter().filter(|task| is_home(input, task));
    let latest = homes.max_by_key(|task| task.born);
    latest.map(|task| task.id.clone())
}

/// Returns true if no node has a container of this assignment.
pub(super) fn is_gone(input: PlanInput<'_>, assignment: &Assignment) -> bool {
    let Some(node) = &assignment.node else {
        return true;
    };
    input.state.node(node).is_none()
        || input
            .observed(assignment)
            .is_some_and(|observed| observed.is_gone)
}
