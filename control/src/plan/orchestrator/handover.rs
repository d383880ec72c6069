//! Hands a slot over from its task to a *successor*, for an update, a drain or a reload.
//!
//! A start-first successor has the desired state `Running`, and the old task stops once it runs. A
//! stop-first successor has `Ready`: its node fetches the image and the secrets and creates the
//! container. Only then the old task stops, and after that the successor starts.
//!
//! Invariant: a task that may work is not stopped for a successor that is not prepared, or whose
//! release has failed.

use super::update::{Gate, UpdatePolicy, fallback_slot};
use super::{Slot, SlotKey, Slots, release};
use crate::plan::addresses::is_trial;
use crate::plan::scheduler::node_usage::keeps_failing;
use crate::plan::*;

/// Returns false if the task is known not to serve, now or after its next restart.
fn may_work(input: PlanInput<'_>, task: &Assignment) -> bool {
    let works = |it: &Observed| {
        // One that is still being prepared may have started since its last report.
        let may_start = !it.has_failed() || it.has_started() && !keeps_failing(it, input.now);
        it.is_active() || may_start && !it.is_exhausted
    };
    task.desired == TaskState::Running
        && task.node.is_some()
        && input.observed(task).is_none_or(works)
}

/// Creates the slot's successor from `revision`, and stops all its tasks but one that may work.
/// Returns false if a global task would not fit on its node, and then records the reason.
pub(super) fn begin(
    pass: &mut PlanPass<'_>,
    service: &Service,
    (key, slot): (&SlotKey, &Slot<'_>),
    revision: u64,
    policy: &UpdatePolicy,
) -> bool {
    let input = pass.input;
    let working = slot
        .live
        .iter()
        .copied()
        .filter(|task| may_work(input, task));
    let mut kept = working.min_by_key(|task| !input.is_running(task));
    // A restart hands one container over, which cannot run beside itself.
    let is_restart = |old: &Assignment| {
        let [old, new] =
            [old.revision, revision].map(|number| input.state.revision(&service.id, number));
        old.zip(new)
            .is_some_and(|(old, new)| new.restarts_containers_of(old))
    };
    let overlaps = policy.is_start_first && kept.is_some_and(|old| !is_restart(old));
    let is_busy = !slot.stopping.is_empty() || slot.live.len() > 1;
    let mut desired = if overlaps {
        TaskState::Running
    } else {
        TaskState::Ready
    };
    match key {
        // A slot never has three processes. The next pass continues.
        _ if overlaps && is_busy => {}
        SlotKey::Number(number) => pass.create_successor(service, *number, revision, desired),
        SlotKey::Node(id) if !is_eligible(input.state, service, id) => kept = None,
        SlotKey::Node(id) => {
            let mut create = |desired, leaving: &[&Assignment]| {
                let created = pass.create_on(service, revision, id, desired, leaving);
                created.map(|new| new.by_update = true)
            };
            // A global task cannot go elsewhere, so it falls back to stop-first.
            if !overlaps || create(desired, &[]).is_err() {
                desired = TaskState::Ready;
                if let Err(reason) = create(desired, &slot.all()) {
                    let pending = pass.pending.entry(service.id.clone()).or_default();
                    pending.nodes.insert(id.clone(), reason);
                    return false;
                }
            }
        }
    }
    for task in slot
        .live
        .iter()
        .filter(|it| kept.is_none_or(|kept| kept.id != it.id))
    {
        pass.end(task, TaskState::Shutdown);
    }
    true
}

fn is_eligible(state: &State, service: &Service, node: &NodeId) -> bool {
    let both = state
        .revision(&service.id, service.revision)
        .zip(state.node(node));
    both.is_some_and(|(revision, node)| Requirement::from_revision(revision).may_stay_on(node))
}

/// Withdraws the successors that do not run and are no longer wanted.
pub(super) fn withdraw(pass: &mut PlanPass<'_>, service: &Service, slots: &mut Slots<'_>) {
    let input = pass.input;
    let mut comparer = RevisionComparer::default();
    let is_paused = service.update_state().is_some_and(UpdateState::is_paused);
    for slot in slots.values_mut() {
        let [older @ .., new] = &slot.live[..] else {
            continue;
        };
        let new = *new;
        let Some(old) = older.first().or(slot.lost.first()) else {
            continue;
        };
        if !new.by_update || new.born < old.born || input.is_running(new) {
            continue;
        }
        let [is_old_current, is_current] =
            [old, new].map(|it| comparer.matches(input.state, service, it));
        let waits = new.node.is_none() || new.desired == TaskState::Ready;
        let is_unwanted = if old.revision == new.revision || is_old_current && is_current {
            waits && !older.is_empty() && !input.is_draining(old) && !input.wants_replacement(old)
        } else {
            let moves_first = input.is_draining(old)
                && release::revision_after(input, service, old) == old.revision;
            is_paused || waits && !is_current || moves_first
        };
        if is_unwanted || input.is_draining(new) {
            // A failure stays in the history.
            let has_failed = input.observed(new).is_some_and(Observed::has_failed);
            pass.end(
                new,
                if has_failed {
                    TaskState::Shutdown
                } else {
                    TaskState::Remove
                },
            );
            slot.live.pop();
            slot.stopping.extend(input.is_alive(new).then_some(new));
        }
    }
}

/// Advances the handovers of a service.
pub(super) fn plan(pass: &mut PlanPass<'_>, service: &Service, slots: &Slots<'_>, gate: Gate) {
    let input = pass.input;
    let is_rollback = service.update_state() == Some(UpdateState::RollbackStarted);
    let policy = UpdatePolicy::for_service(input.state, service, is_rollback);
    let fallback = fallback_slot(pass, service, slots);
    let mut budget = policy.budget(
        slots
            .values()
            .filter(|slot| is_between_tasks(input, slot))
            .count(),
    );
    for (key, slot) in slots {
        let [older @ .., new] = &slot.live[..] else {
            continue;
        };
        if slot.live.iter().any(|task| pass.ended.contains(&task.id)) {
            continue;
        }
        let Some(old) = older.first() else {
            start_when_clear(pass, service, slot, new);
            continue;
        };
        let gate = if old.revision == new.revision {
            Gate::Open
        } else {
            gate
        };
        let stops = if new.desired == TaskState::Ready {
            let may_stop = is_prepared(input, new)
                && slot.stopping.is_empty()
                && gate != Gate::Closed
                && budget > 0;
            budget -= usize::from(may_stop);
            // As in Swarm, a drain empties its node also when no other node fits.
            may_stop || input.is_draining(old) && new.node.is_none()
        } else {
            let wait_nanos = if gate == Gate::Open {
                0
            } else {
                policy.monitor_nanos
            };
            let due = input
                .observed(new)
                .and_then(|it| it.outlasts_at(wait_nanos));
            let later = due.filter(|due| *due > input.now);
            later
                .into_iter()
                .for_each(|due| pass.wake(&service.id, due));
            input.is_running(new) && later.is_none() && fallback != Some(key)
        };
        if stops {
            older
                .iter()
                .for_each(|task| pass.end(task, TaskState::Shutdown));
        }
    }
}

fn is_prepared(input: PlanInput<'_>, task: &Assignment) -> bool {
    let is_up = task
        .node
        .as_ref()
        .is_some_and(|id| input.reaches.of(id) == NodeLiveness::Up);
    is_up
        && !input.is_on_unusable_node(task)
        && input
            .observed(task)
            .is_some_and(|it| it.state() == TaskState::Ready)
}

/// Returns true if the slot's old task has been stopped, and its successor is about to run.
fn is_between_tasks(input: PlanInput<'_>, slot: &Slot<'_>) -> bool {
    let [task] = slot.live[..] else { return false };
    let is_about_to_run = |it: &Observed| {
        matches!(it.state(), TaskState::Ready | TaskState::Starting)
            && it
                .attempts
                .iter()
                .all(|it| !it.has_run() && it.status.state != TaskState::Failed)
    };
    task.by_update
        && task.node.is_some()
        && !input.is_on_unusable_node(task)
        && (input.is_starting(task) || input.observed(task).is_some_and(is_about_to_run))
}

/// Starts a slot's only live task once its predecessors have stopped.
fn start_when_clear(
    pass: &mut PlanPass<'_>,
    service: &Service,
    slot: &Slot<'_>,
    task: &Assignment,
) {
    let input = pass.input;
    // What still runs on a node that is down is unknown until it returns.
    let may_meet_old = input.is_on_down_node(task) || task.node.is_none() && !slot.lost.is_empty();
    let is_held =
        service.spec.labels.contains_key(HELD_LABEL) || pass.step_order.holds(&service.id);
    if task.desired != TaskState::Ready || !slot.stopping.is_empty() || may_meet_old || is_held {
        return;
    }
    if !is_trial(input.state, task) {
        let assignment = task.id.clone();
        let desired = TaskState::Running;
        return pass.plan.changes.push(Change::SetDesired {
            assignment,
            desired,
        });
    }
    match task.node.as_ref().filter(|_| task.slot == 0) {
        None => pass.create_successor(service, task.slot, task.revision, TaskState::Ready),
        Some(node) => match pass.create_on(service, task.revision, node, TaskState::Ready, &[task])
        {
            Ok(new) => new.by_update = true,
            Err(reason) => {
                let pending = pass.pending.entry(service.id.clone()).or_default();
                return drop(pending.nodes.insert(node.clone(), reason));
            }
        },
    }
    pass.end(task, TaskState::Remove);
}
