//! Takes tasks away from nodes that cannot start them, or on which they keep failing.
//!
//! Invariant: a task moves only if another node fits it and has not failed it, and never away from
//! its data.

use super::{Slots, release};
use crate::plan::scheduler::data::ties;
use crate::plan::scheduler::namespaces::has_owner_left;
use crate::plan::scheduler::node_usage::is_refused;
use crate::plan::scheduler::sticky::is_home;
use crate::plan::*;

/// Stops the tasks that their node cannot start. The later stages fill their slots again.
pub(super) fn hand_back(pass: &mut PlanPass<'_>, service: &Service, slots: &mut Slots<'_>) {
    let input = pass.input;
    // Without a history, the scheduler would forget the refusal and choose the node again.
    let has_history = input
        .state
        .cluster()
        .is_some_and(|it| it.history_limit() != 0);
    for slot in slots.values_mut() {
        let Some(task) = slot.live.last().copied().filter(|task| task.slot != 0) else {
            continue;
        };
        let Some(node) = &task.node else {
            continue;
        };
        let Some(observed) = input.observed(task) else {
            continue;
        };
        let is_stuck = input.reaches.has_disk_error(node) && !observed.is_exhausted
            || has_history && is_refused(observed, input.now);
        let is_left_behind = !observed.is_exhausted && has_owner_left(input, task);
        if !(is_stuck || is_left_behind) || observed.is_active() || input.is_on_down_node(task) {
            continue;
        }
        if !is_left_behind && !can_move(pass, service, task, &slot.all()) {
            pass.blocked.insert(service.id.clone());
            continue;
        }
        pass.end(task, TaskState::Shutdown);
        slot.live.pop();
        slot.evict(input, task);
    }
}

/// Moves tasks that keep failing, except during an update: its failure detection would miss a task
/// that was moved.
pub(super) fn move_failing(pass: &mut PlanPass<'_>, service: &Service, stable: &[&Assignment]) {
    let policy = service.spec.task_template.restart_policy.as_ref();
    // Attempts are counted per node, so a move would reset their limit.
    let is_limited = policy
        .and_then(|policy| policy.max_attempts)
        .is_some_and(|max| max > 0);
    if is_limited || service.update_state().is_some_and(UpdateState::is_active) {
        return;
    }
    for task in stable {
        if pass.failing.contains(&task.id)
            && !pass.is_renewed(&service.id, task.slot)
            && !pass.ended.contains(&task.id)
            && can_move(pass, service, task, &[task])
        {
            pass.end(task, TaskState::Shutdown);
            let revision = release::revision_after(pass.input, service, task);
            pass.create(service, task.slot, TaskState::Ready).revision = revision;
        }
    }
}

/// Returns true if the task has no data on its node, and another node would take it once
/// `leaving` have stopped.
fn can_move(
    pass: &mut PlanPass<'_>,
    service: &Service,
    task: &Assignment,
    leaving: &[&Assignment],
) -> bool {
    let input = pass.input;
    let labels = &service.spec.labels;
    if task_owners(labels).next().is_some() || volumes::has_replicated(input.state, service) {
        return false;
    }
    let is_sticky =
        input.is_sticky(task) || is_compose(labels) && volumes::prefers_its_node(service);
    if is_sticky || volumes::has_local(&service.spec.task_template) {
        let slot: Vec<_> = input.state.assignments_in(&service.id, task.slot).collect();
        let is_tied = ties(pass, service, task, &slot)
            .iter()
            .any(|(node, _)| Some(node) == task.node.as_ref());
        if is_tied || is_sticky && is_home(input, task) {
            return false;
        }
    }
    let revision = release::revision_after(input, service, task);
    let lacks_path = |it: &&Node| host_paths::missing_on(pass, service, revision, it).is_err();
    let lacking: BTreeSet<&NodeId> = input
        .state
        .nodes()
        .filter(lacks_path)
        .map(|it| &it.id)
        .collect();
    pass.ensure_loads();
    let Some(loads) = &mut pass.loads else {
        return false;
    };
    let number = loads.service_index(&service.id);
    let requirement = loads.requirement(
        number,
        &Assignment {
            revision,
            ..task.clone()
        },
    );
    let leaving: Vec<_> = leaving
        .iter()
        .copied()
        .filter(|it| task.desired == TaskState::Ready && input.is_alive(it))
        .collect();
    loads.with_released(&leaving, |loads| {
        loads.nodes.iter().enumerate().any(|(index, load)| {
            Some(&load.node.id) != task.node.as_ref()
                && !lacking.contains(&load.node.id)
                && load.failure_penalty(number, revision) == 0
                && loads.failed_filter(index, number, &requirement).is_none()
        })
    })
}
