//! Plans jobs: a fixed number of completions, or one on each node. Each new run recreates all
//! tasks.
//!
//! Completions are written to the log, because the task's node may be unavailable to the next
//! leader. A task that has exhausted its restart policy keeps its slot and is not retried until the
//! next run.

use super::services::{SlotKey, Slots, first_desired, global};
use super::*;
use crate::calendar::is_scheduled;
use crate::limits::SwarmRoom;

/// The slots and nodes of the current run that need no new task.
#[derive(Default)]
struct Run {
    slots: BTreeSet<u64>,
    nodes: BTreeSet<NodeId>,
    /// Number of tasks that have not finished.
    active: u64,
}

pub(super) fn plan(draft: &mut Draft<'_>, service: &Service, slots: &mut Slots<'_>) {
    let run = observe(draft, service);
    // A task that is being stopped must exit before its successor starts.
    for slot in slots.values_mut() {
        let ended = slot.live.extract_if(.., |of| draft.ended.contains(&of.id));
        slot.stopping
            .extend(ended.filter(|of| draft.world.is_alive(of)));
    }
    if is_idle(service) {
        return;
    }
    match &service.spec.mode.replicated_job {
        Some(job) => replicated(draft, service, job, slots, &run),
        None => global(draft, service, slots, &run.nodes),
    }
}

/// Returns true for a scheduled job whose current spec has not been triggered yet.
fn is_idle(service: &Service) -> bool {
    let has_run = service.job.is_none_or(|job| !job.last_execution.is_never());
    !has_run && is_scheduled(&service.spec.labels)
}

/// Records completed tasks and stops the tasks of earlier runs.
fn observe(draft: &mut Draft<'_>, service: &Service) -> Run {
    let world = draft.world;
    let (mut run, homes) = (Run::default(), homes(world, service));
    for assignment in world.state.assignments_of(&service.id) {
        if assignment.revision != service.revision {
            match homes.contains(&assignment.id) {
                true => draft.end(assignment, TaskState::Shutdown),
                false => draft.end(assignment, TaskState::Remove),
            }
            continue;
        }
        if !holds_slot(service, assignment) || draft.ended.contains(&assignment.id) {
            continue;
        }
        let seen = world.seen(assignment);
        if assignment.is_live() {
            if seen.is_some_and(|seen| seen.state() == TaskState::Complete) {
                draft.end(assignment, TaskState::Complete);
            } else if world.is_displaced(assignment) {
                draft.end(assignment, TaskState::Shutdown);
                continue;
            } else if !seen.is_some_and(|seen| seen.is_exhausted) {
                run.active += 1;
            }
        }
        run.slots.insert(assignment.slot);
        run.nodes.extend(assignment.node.clone());
    }
    run
}

/// Returns the assignments that record which nodes hold a sticky job's volumes for the next run.
fn homes<'a>(world: World<'a>, service: &Service) -> BTreeSet<&'a AssignmentId> {
    let homes = is_sticky(&service.spec.labels).then(|| sticky::homes(world, &service.id));
    homes.into_iter().flatten().map(|(_, of)| &of.id).collect()
}

/// Returns true if a task of the current run is unfinished or has yet to be created.
pub(super) fn is_under_way(world: World<'_>, service: &Service) -> bool {
    let tasks = || world.state.assignments_of(&service.id);
    let is_at_work = |of: &Assignment| {
        let seen = world.seen(of);
        let is_over = seen.is_some_and(|of| of.is_exhausted || of.state() == TaskState::Complete);
        of.is_live() && !is_over
    };
    let made = tasks().filter(|of| holds_slot(service, of)).count() as u64;
    let job = service.spec.mode.replicated_job.as_ref();
    tasks().any(is_at_work) || !is_idle(service) && job.is_some_and(|job| made < job.completions())
}

/// Returns true if the assignment belongs to the current run and is live or complete.
fn holds_slot(service: &Service, of: &Assignment) -> bool {
    of.revision == service.revision && of.desired <= TaskState::Complete
}

fn replicated(
    draft: &mut Draft<'_>,
    service: &Service,
    job: &ReplicatedJob,
    slots: &Slots<'_>,
    run: &Run,
) {
    let at_once = job.at_once().saturating_sub(run.active);
    let held = SwarmRoom::of(draft.world.state.nodes_managing()).tasks;
    let missing = job
        .completions()
        .min(held)
        .saturating_sub(run.slots.len() as u64);
    let room = NEW_MAX.saturating_sub(draft.new.len());
    let count = at_once.min(missing);
    if (room as u64) < count {
        draft.unfinished.insert(service.id.clone());
    }
    let free = (1..).filter(|number| !run.slots.contains(number));
    for number in free.take(room.min(count as usize)) {
        let desired = first_desired(slots.get(&SlotKey::Number(number)));
        draft.begin(service, number, desired);
    }
}

/// Removes the tasks of earlier runs. The current run's results stay available.
pub(super) fn reap(draft: &mut Draft<'_>, service: &Service) {
    let world = draft.world;
    let homes = homes(world, service);
    for assignment in world.state.assignments_of(&service.id) {
        let seen = world.seen(assignment);
        let has_completed = seen.is_some_and(|seen| seen.state() == TaskState::Complete);
        let is_kept = has_completed || !draft.ended.contains(&assignment.id);
        if is_kept && holds_slot(service, assignment) || homes.contains(&assignment.id) {
            continue;
        }
        if reap::is_gone(world, assignment) {
            let id = assignment.id.clone();
            draft.plan.changes.push(Change::RemoveAssignment(id));
        } else if !world.is_alive(assignment) {
            draft.end(assignment, TaskState::Remove);
        }
    }
}
