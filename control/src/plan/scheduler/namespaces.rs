//! Places a task that shares another service's namespace or volumes on the node of that *owner*.

use super::data::{Tie, ties};
use super::{Group, NodeLoads};
use crate::plan::*;

struct Owner {
    service: String,
    /// A container that has exited has no namespaces, but still has its volumes.
    must_run: bool,
}

/// Returns the nodes with a task of `owner` that can be shared, and is not about to be replaced.
fn steady_nodes<'a>(input: PlanInput<'a>, owner: &Owner) -> Vec<&'a NodeId> {
    let is_shareable = |observed: &Observed| {
        observed.is_active() || !owner.must_run && observed.state() == TaskState::Complete
    };
    let Some(owner) = input.state.service_named(&owner.service) else {
        return Vec::new();
    };
    let mut comparer = RevisionComparer::default();
    let is_paused = owner.update_state().is_some_and(UpdateState::is_paused);
    let steady = input.state.assignments_of(&owner.id).filter(|task| {
        task.is_live()
            && input.observed(task).is_some_and(is_shareable)
            && !input.is_on_down_node(task)
            && !input.is_draining(task)
            && (is_paused || comparer.matches(input.state, owner, task))
    });
    steady.filter_map(|task| task.node.as_ref()).collect()
}

fn owners(input: PlanInput<'_>, task: &Assignment) -> Vec<Owner> {
    let Some(revision) = input.state.revision(&task.service, task.revision) else {
        return Vec::new();
    };
    let labels = &revision.service_labels;
    let owner = |service: String| Owner {
        must_run: namespace_owners(labels).any(|name| name == service),
        service,
    };
    task_owners(labels).map(owner).collect()
}

/// Returns true if an owner runs, but no longer on the task's node.
pub(crate) fn has_owner_left(input: PlanInput<'_>, task: &Assignment) -> bool {
    owners(input, task).iter().any(|owner| {
        let nodes = steady_nodes(input, owner);
        !nodes.is_empty()
            && nodes
                .into_iter()
                .all(|node| Some(node) != task.node.as_ref())
    })
}

/// Returns the index of the node on which the task must run, if it joins a namespace.
///
/// # Errors
/// Says what the task waits for.
pub(super) fn home(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
) -> Result<Option<usize>, String> {
    let input = pass.input;
    let owners = owners(input, task);
    let Some(first) = owners.first() else {
        return Ok(None);
    };
    let mut nodes = steady_nodes(input, first);
    let first = &first.service;
    for owner in &owners {
        let steady = steady_nodes(input, owner);
        nodes.retain(|node| steady.contains(node));
        if nodes.is_empty() {
            let shared = if owner.must_run {
                "namespace it joins"
            } else {
                "volumes it mounts"
            };
            return Err(format!(
                "waits for service {}, whose {shared}",
                owner.service
            ));
        }
    }
    let tied = ties(pass, group.service, task, group.slot(task));
    let own = tied
        .iter()
        .find(|(_, tie)| *tie == Tie::Own)
        .and_then(|(id, _)| input.state.node(id));
    let node = match own {
        Some(own) if nodes.contains(&&own.id) => &own.id,
        Some(own)
            if input.is_sticky(task) && !volumes::has_replicated(input.state, group.service) =>
        {
            return Err(format!(
                "its data is on {}, but it must run beside service {first}: constrain that to the same node",
                own.display_name()
            ));
        }
        _ => nodes[0],
    };
    let index = loads.node_index(node);
    match index.and_then(|index| group.failure_after_handover(input, loads, task, index)) {
        None => Ok(index),
        Some(failure) => {
            let reason = explain(&FailureCounts::from([(failure, 1)]), &group.requirement);
            Err(format!("it must run beside service {first}: {reason}"))
        }
    }
}
