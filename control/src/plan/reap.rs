//! Removes finished assignments: those of removed services and removed slots, those beyond the task
//! history limit, and those whose containers are gone.

use super::load::{FAILURES_MAX, failures};
use super::*;
use std::cmp::Reverse;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let state = draft.world.state;
    let limit = state.cluster().map_or(0, Cluster::history_limit);
    for service in draft.scope.clone() {
        if let Some(job) = state.service(service).filter(|of| of.job.is_some()) {
            jobs::reap(draft, job);
            continue;
        }
        let known = state.service(service);
        let is_removed = known.is_none();
        let is_sticky = known.is_some_and(|of| is_sticky(&of.spec.labels));
        // Already sorted by slot, except for global services.
        let mut slots: Vec<&Assignment> = state.assignments_of(service).collect();
        slots.sort_by(|one, other| key(one).cmp(&key(other)));
        for slot in slots.chunk_by_mut(|one, other| key(one) == key(other)) {
            let is_renewed = draft.is_renewed(service, slot[0].slot);
            let home = is_sticky.then(|| home(draft.world, slot)).flatten();
            reap_slot(draft, slot, (is_removed, is_renewed), home, limit);
        }
    }
}

fn key(of: &Assignment) -> (u64, Option<&NodeId>) {
    (of.slot, of.node.as_ref().filter(|_| of.slot == 0))
}

fn reap_slot(
    draft: &mut Draft<'_>,
    assignments: &mut [&Assignment],
    (is_removed, is_renewed): (bool, bool),
    home: Option<AssignmentId>,
    limit: i64,
) {
    let is_live = |of: &&Assignment| of.is_live() && !draft.ended.contains(&of.id);
    if let [only] = assignments
        && is_live(only)
        && !is_removed
    {
        return;
    }
    // Sort live tasks first, then by age, newest first. After a rollback, the live task can be
    // older than the failed ones.
    assignments.sort_by_key(|assignment| (!is_live(assignment), Reverse(assignment.born)));
    let is_given_up = is_removed || !(is_renewed || assignments.iter().any(is_live));
    let mut kept = 0;
    for assignment in assignments.iter() {
        let is_over = is_removed || !assignment.is_live() || draft.ended.contains(&assignment.id);
        let seen = draft.world.seen(assignment);
        kept += seen.map_or(1, |seen| seen.attempts.len());
        if !is_over || home.as_ref() == Some(&assignment.id) {
            continue;
        }
        if is_gone(draft.world, assignment) {
            let id = assignment.id.clone();
            draft.plan.changes.push(Change::RemoveAssignment(id));
            continue;
        }
        // Keep repeated failures for a while, so that the scheduler avoids that node.
        let has_failed = seen.is_some_and(|of| failures(of, draft.world.now) >= FAILURES_MAX);
        let is_forgotten =
            limit >= 0 && kept as i64 > limit && !has_failed && !draft.world.is_alive(assignment);
        if is_given_up || is_forgotten {
            draft.end(assignment, TaskState::Remove);
        }
    }
}

/// Returns the assignment that records which node holds the slot's volumes.
fn home(world: World<'_>, slot: &[&Assignment]) -> Option<AssignmentId> {
    let homes = slot.iter().filter(|of| sticky::is_home(world, of));
    let latest = homes.max_by_key(|of| of.born);
    latest.map(|of| of.id.clone())
}

/// Returns true if no node has a container of this assignment.
pub(super) fn is_gone(world: World<'_>, assignment: &Assignment) -> bool {
    let Some(node) = &assignment.node else {
        return true;
    };
    world.state.node(node).is_none() || world.seen(assignment).is_some_and(|seen| seen.is_gone)
}
