//! Plans jobs: a fixed number of completions, or one on each node. Each new run recreates all
//! tasks.
//!
//! Completions are written to the log, because the task's node may be unavailable to the next
//! leader. A task that has exhausted its restart policy keeps its slot and is not retried until the
//! next run.

use super::{SlotKey, Slots, initial_desired, plan_global};
use crate::limits::SwarmLimits;
use crate::plan::scheduler::node_usage::is_refused;
use crate::plan::*;
use skep_model::calendar::{CronSchedule, is_scheduled};

/// Runs that a scheduled job keeps, the current one included, if the task history is unlimited.
const RUNS_MAX: usize = ATTEMPTS_MAX;

/// The slots and nodes of the current run that need no new task.
#[derive(Default)]
struct Run {
    slots: BTreeSet<u64>,
    nodes: BTreeSet<NodeId>,
    /// Number of tasks that have not finished.
    active: u64,
}

pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &mut Slots<'_>) {
    let late = accept_late_completions(pass, service);
    let run = observe(pass, service, late);
    // A task that is being stopped must exit before its successor starts.
    for slot in slots.values_mut() {
        let ended = slot
            .live
            .extract_if(.., |task| pass.ended.contains(&task.id));
        slot.stopping
            .extend(ended.filter(|task| pass.input.is_alive(task)));
    }
    if is_idle(service) {
        return;
    }
    match &service.spec.mode.replicated_job {
        Some(job) => plan_replicated(pass, service, job, slots, &run),
        None => plan_global(pass, service, slots, &run.nodes),
    }
}

/// Returns true for a scheduled job whose current spec has not been triggered yet.
fn is_idle(service: &Service) -> bool {
    let has_run = service.job.is_none_or(|job| !job.last_execution.is_never());
    !has_run && is_scheduled(&service.spec.labels)
}

/// Records the tasks that completed while their node was cut off, and withdraws their replacements
/// unless those have started.
fn accept_late_completions(pass: &mut PlanPass<'_>, service: &Service) -> Run {
    let input = pass.input;
    let mut run = Run::default();
    let tasks = || {
        input
            .state
            .assignments_of(&service.id)
            .filter(|it| it.revision == service.revision)
    };
    let has_completed = |it: &Assignment| {
        input
            .observed(it)
            .is_some_and(|it| it.state() == TaskState::Complete)
    };
    for task in tasks().filter(|it| it.desired == TaskState::Shutdown && has_completed(it)) {
        let is_same_slot =
            |it: &&Assignment| it.slot == task.slot && (it.slot != 0 || it.node == task.node);
        let rivals = || {
            tasks()
                .filter(|it| holds_slot(service, it))
                .filter(is_same_slot)
        };
        let is_taken = task.slot != 0 && run.slots.contains(&task.slot);
        if is_taken
            || rivals()
                .any(|it| !it.is_live() || input.observed(it).is_some_and(Observed::has_started))
        {
            continue;
        }
        rivals().for_each(|it| pass.end(it, TaskState::Remove));
        let completed = Assignment {
            desired: TaskState::Complete,
            ..task.clone()
        };
        pass.plan
            .changes
            .push(Change::PutAssignment(Box::new(completed)));
        pass.ended.insert(task.id.clone());
        run.slots.insert(task.slot);
        run.nodes.extend(task.node.clone());
    }
    run
}

/// Returns true if the task has not finished, and is not waiting to retry after a failure.
fn is_busy(input: PlanInput<'_>, task: &Assignment) -> bool {
    task.is_live()
        && input
            .observed(task)
            .is_none_or(|it| it.is_active() || !it.is_exhausted && !it.has_failed())
}

/// Returns true if a scheduled global job's task of an earlier run may finish. Its node joins the
/// current run afterwards.
fn may_finish(input: PlanInput<'_>, service: &Service, task: &Assignment) -> bool {
    let revision = || input.state.revision(&service.id, task.revision);
    let schedule = || {
        CronSchedule::from_labels(&service.spec.labels)
            .ok()
            .flatten()
    };
    task.slot == 0
        && is_busy(input, task)
        && revision().is_some_and(|it| it.task == service.spec.task_template)
        && schedule().is_some_and(|it| !it.replaces_previous)
}

/// Records completed tasks and stops the tasks of earlier runs.
fn observe(pass: &mut PlanPass<'_>, service: &Service, mut run: Run) -> Run {
    let input = pass.input;
    let homes = home_assignments(input, service);
    let recent = recent_runs(input, service);
    for assignment in input.state.assignments_of(&service.id) {
        if assignment.revision != service.revision {
            match homes.contains(&assignment.id) || recent.contains(&assignment.revision) {
                _ if may_finish(input, service, assignment) => {}
                true => pass.end(assignment, TaskState::Shutdown),
                false => pass.end(assignment, TaskState::Remove),
            }
            continue;
        }
        if !holds_slot(service, assignment) || pass.ended.contains(&assignment.id) {
            continue;
        }
        let observed = input.observed(assignment);
        if assignment.is_live() {
            if observed.is_some_and(|observed| observed.state() == TaskState::Complete) {
                pass.end(assignment, TaskState::Complete);
            } else if input.is_draining(assignment) {
                pass.end(assignment, TaskState::Shutdown);
                continue;
            } else if !observed.is_some_and(|observed| observed.is_exhausted) {
                run.active += 1;
            }
        }
        run.slots.insert(assignment.slot);
        run.nodes.extend(assignment.node.clone());
    }
    run
}

/// Returns the revisions of the earlier runs that a scheduled job keeps, with their logs.
fn recent_runs(input: PlanInput<'_>, service: &Service) -> Vec<u64> {
    if !is_scheduled(&service.spec.labels) {
        return Vec::new();
    }
    let limit = input.state.cluster().map_or(0, Cluster::history_limit);
    let limit = usize::try_from(limit).unwrap_or(RUNS_MAX).min(RUNS_MAX);
    let tasks = input.state.assignments_of(&service.id);
    let earlier = tasks.filter(|it| it.revision != service.revision);
    let runs: BTreeSet<u64> = earlier.map(|it| it.revision).collect();
    runs.into_iter()
        .rev()
        .take(limit.saturating_sub(1))
        .collect::<Vec<_>>()
}

/// Returns the assignments that record which nodes hold a sticky job's volumes for the next run.
fn home_assignments<'a>(input: PlanInput<'a>, service: &Service) -> BTreeSet<&'a AssignmentId> {
    let homes = volumes::is_sticky(input.state, service)
        .then(|| crate::plan::scheduler::sticky::homes(input, &service.id));
    homes
        .into_iter()
        .flatten()
        .map(|(_, task)| &task.id)
        .collect()
}

/// Returns true if the next run must wait: a task is unfinished or has yet to be created. A global
/// job waits only while all its nodes are busy.
pub(super) fn is_in_progress(input: PlanInput<'_>, service: &Service) -> bool {
    let tasks = || input.state.assignments_of(&service.id);
    if service.spec.mode.is_global() {
        let mut tasks = tasks()
            .filter(|it| it.desired <= TaskState::Complete)
            .peekable();
        return tasks.peek().is_some() && tasks.all(|task| is_busy(input, task));
    }
    let is_unfinished = |it: &Assignment| {
        let observed = input.observed(it);
        let is_finished =
            observed.is_some_and(|it| it.is_exhausted || it.state() == TaskState::Complete);
        it.is_live() && !is_finished
    };
    let created = tasks().filter(|it| holds_slot(service, it)).count() as u64;
    let job = service.spec.mode.replicated_job.as_ref();
    tasks().any(is_unfinished)
        || !is_idle(service) && job.is_some_and(|job| created < job.completions())
}

/// Returns true if the assignment belongs to the current run and is live or complete.
fn holds_slot(service: &Service, task: &Assignment) -> bool {
    task.revision == service.revision && task.desired <= TaskState::Complete
}

fn plan_replicated(
    pass: &mut PlanPass<'_>,
    service: &Service,
    job: &ReplicatedJob,
    slots: &Slots<'_>,
    run: &Run,
) {
    let concurrency = job.at_once().saturating_sub(run.active);
    let tasks_max = SwarmLimits::for_managers(pass.input.state.nodes_managing()).tasks;
    let missing = job
        .completions()
        .min(tasks_max)
        .saturating_sub(run.slots.len() as u64);
    let budget = CREATED_MAX.saturating_sub(pass.created.len());
    let count = concurrency.min(missing);
    if (budget as u64) < count {
        pass.unfinished.insert(service.id.clone());
    }
    let free = (1..).filter(|number| !run.slots.contains(number));
    for number in free.take(budget.min(count as usize)) {
        let desired = initial_desired(slots.get(&SlotKey::Number(number)));
        pass.create(service, number, desired);
    }
}

/// Removes the tasks of earlier runs, except a scheduled job's recent ones.
pub(super) fn reap(pass: &mut PlanPass<'_>, service: &Service) {
    let input = pass.input;
    let homes = home_assignments(input, service);
    let recent = recent_runs(input, service);
    for assignment in input.state.assignments_of(&service.id) {
        let observed = input.observed(assignment);
        let has_completed =
            observed.is_some_and(|observed| observed.state() == TaskState::Complete);
        let is_kept = has_completed || !pass.ended.contains(&assignment.id);
        if is_kept && holds_slot(service, assignment) || homes.contains(&assignment.id) {
            continue;
        }
        // It may turn out to have completed, or tells the scheduler to avoid its node.
        let is_needed = assignment.revision == service.revision
            && (assignment
                .node
                .as_ref()
                .is_some_and(|id| input.reaches.of(id) != NodeLiveness::Up)
                || has_completed && pass.ended.contains(&assignment.id)
                || observed.is_some_and(|it| is_refused(it, input.now)));
        if super::reaper::is_gone(input, assignment) {
            let id = assignment.id.clone();
            pass.plan.changes.push(Change::RemoveAssignment(id));
        } else if !input.is_alive(assignment)
            && !is_needed
            && !recent.contains(&assignment.revision)
        {
            pass.end(assignment, TaskState::Remove);
        }
    }
}
