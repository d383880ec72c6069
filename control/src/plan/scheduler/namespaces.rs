//! Places a task that joins another service's namespace on the node of that *owner*.

use super::data::{Tie, ties};
use super::{Group, NodeLoads};
use crate::plan::*;

/// Returns the nodes on which a task of `owner` runs that is not about to be replaced.
fn steady_nodes<'a>(input: PlanInput<'a>, owner: &str) -> Vec<&'a NodeId> {
    let Some(owner) = input.state.service_named(owner) else {
        return Vec::new();
    };
    let mut comparer = RevisionComparer::default();
    let is_paused = owner.update_state().is_some_and(UpdateState::is_paused);
    let steady = input.state.assignments_of(&owner.id).filter(|task| {
        task.is_live()
            && input.observed(task).is_some_and(Observed::is_active)
            && !input.is_on_down_node(task)
            && !input.is_draining(task)
            && (is_paused || comparer.matches(input.state, owner, task))
    });
    steady.filter_map(|task| task.node.as_ref()).collect()
}

fn owners<'a>(input: PlanInput<'a>, task: &Assignment) -> impl Iterator<Item = &'a str> {
    let revision = input.state.revision(&task.service, task.revision);
    revision
        .into_iter()
        .flat_map(|it| namespace_owners(&it.service_labels))
}

/// Returns true if an owner runs, but no longer on the task's node.
pub(crate) fn has_owner_left(input: PlanInput<'_>, task: &Assignment) -> bool {
    owners(input, task).any(|owner| {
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
    let Some(first) = owners(input, task).next() else {
        return Ok(None);
    };
    let mut nodes = steady_nodes(input, first);
    for owner in owners(input, task) {
        let steady = steady_nodes(input, owner);
        nodes.retain(|node| steady.contains(node));
        if nodes.is_empty() {
            return Err(format!(
                "waits for service {owner}, whose namespace it joins"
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
                "its data is on {}, but it joins a namespace of service {first}: constrain that to the same node",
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
