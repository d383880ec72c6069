//! Services that end: so many completions, or one on each node, and each new
//! run of the service makes all of them anew.
//!
//! That a task has completed is written into the log, for its node may be gone
//! when the next leader asks. A task that has failed for good, as its restart
//! policy says, keeps its slot: nobody tries it again before the next run.

use super::services::{SlotKey, Slots, first_desired, global};
use super::*;
use crate::calendar::is_scheduled;
use crate::limits::SwarmRoom;

/// What of this run needs no other task.
#[derive(Default)]
struct Run {
    slots: BTreeSet<u64>,
    nodes: BTreeSet<NodeId>,
    /// Not at their end yet.
    active: u64,
}

pub(super) fn plan(draft: &mut Draft<'_>, service: &Service, slots: &mut Slots<'_>) {
    let run = observe(draft, service);
    // What is to go makes way before the next one starts.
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

/// Its timetable has not had it run yet, as it is now.
fn is_idle(service: &Service) -> bool {
    let has_run = service.job.is_none_or(|job| !job.last_execution.is_never());
    !has_run && is_scheduled(&service.spec.labels)
}

/// Notes what has completed, and ends what belongs to an earlier run.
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

/// What tells the next run where a sticky job's volumes are.
fn homes<'a>(world: World<'a>, service: &Service) -> BTreeSet<&'a AssignmentId> {
    let homes = is_sticky(&service.spec.labels).then(|| sticky::homes(world, &service.id));
    homes.into_iter().flatten().map(|(_, of)| &of.id).collect()
}

/// Some task of this run is not at its end, or is still to be made.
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

/// It is of this run, and at work or done.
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

/// Lets go of earlier runs; this one's results stay to be read.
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
