//! Changing and removing nodes.

use super::*;

pub(super) fn update(
    context: &mut Context<'_>,
    argument: &str,
    version: u64,
    spec: NodeSpec,
) -> Outcome {
    let node = context.state.find_node(argument, Some(context.node))?;
    check_version(version, node.meta.version)?;
    if !spec.name.is_empty() {
        check::name(&spec.name)?;
    }
    if node.spec.role == NodeRole::Manager && spec.role == NodeRole::Worker {
        check_demotion(context, node)?;
    }
    #[cfg(any(test, feature = "next"))]
    let later = later(&spec).filter(|later| Some(*later) != self::later(&node.spec));
    let mut node = node.clone();
    node.spec = spec;
    let changes = [Change::PutNode(Box::new(node))].into_iter();
    #[cfg(any(test, feature = "next"))]
    let changes = changes.chain(later.map(Change::Next));
    Ok(Accepted {
        changes: changes.collect(),
        answer: Answer::Done,
    })
}

/// Parses the test label `skep.next`, which triggers a change that needs that log format version.
#[cfg(any(test, feature = "next"))]
fn later(spec: &NodeSpec) -> Option<u16> {
    spec.labels.get("skep.next")?.parse().ok()
}

fn check_demotion(context: &Context<'_>, node: &Node) -> Result<(), Refusal> {
    let wanted = context.state.nodes();
    let wanted = wanted.filter(|other| other.spec.role == NodeRole::Manager);
    if wanted.count() == 1 {
        let message = "attempting to demote the last manager of the swarm";
        return Err(Refusal::invalid(message));
    }
    if node.raft_id.is_none() {
        // It has no vote yet.
        return Ok(());
    }
    let others = context.state.nodes();
    let others = others.filter(|other| other.raft_id.is_some() && other.id != node.id);
    let (mut left, mut reachable) = (0, 0);
    for other in others {
        left += 1;
        reachable += usize::from(context.reach.is_up(&other.id));
    }
    if reachable < left / 2 + 1 {
        let message = "can't remove member from the raft: this would result in a loss of quorum";
        return Err(Refusal::invalid(message));
    }
    Ok(())
}

pub(super) fn remove(context: &mut Context<'_>, argument: &str, force: bool) -> Outcome {
    let node = context.state.find_node(argument, Some(context.node))?;
    let id = &node.id;
    if is_manager(node) {
        return Err(Refusal::invalid(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
        )));
    }
    if !force && !context.reach.is_down(id) {
        let message = format!("node {id} is not down and can't be removed");
        return Err(Refusal::invalid(message));
    }
    if let Some((service, is_live)) = fenced_on(context, id) {
        return Err(Refusal::invalid(match is_live {
            true => format!(
                "node {id} may still run a task of service {service}, which is fenced: drain the node or switch it off, and try again when the task runs elsewhere, in some ten seconds"
            ),
            false => format!(
                "node {id} had a task of service {service}, which is fenced, and the next one does not run yet: try again when it does, or when the node has been off for some ten seconds"
            ),
        }));
    }
    Ok(Accepted {
        changes: removal(context.state, id),
        answer: Answer::Done,
    })
}

pub(super) fn prune(context: &mut Context<'_>) -> Outcome {
    let nodes = context.state.nodes();
    let down: Vec<NodeId> = nodes
        .filter(|node| !is_manager(node) && context.reach.is_down(&node.id))
        .filter(|node| fenced_on(context, &node.id).is_none())
        .map(|node| node.id.clone())
        .collect();
    let changes = down.iter().flat_map(|id| removal(context.state, id));
    Ok(Accepted {
        changes: changes.collect(),
        answer: Answer::Pruned(down),
    })
}

/// Returns the name of a fenced service whose task may still run on the node, and whether that task
/// is live on a node that is not down. Removing the node would delete the task's record, and its
/// successor would start immediately.
fn fenced_on<'a>(context: &Context<'a>, id: &NodeId) -> Option<(&'a str, bool)> {
    if (context.has_lapsed)(id) {
        return None;
    }
    let state = context.state;
    let may_run = |of: &&Assignment| {
        let revision = state.revision(&of.service, of.revision);
        if of.slot == 0 || !revision.is_some_and(|of| is_fenced(&of.service_labels)) {
            return false;
        }
        let mut slot = state.assignments_of(&of.service);
        of.is_live() || slot.any(|next| next.slot == of.slot && next.desired == TaskState::Ready)
    };
    let found = state.assignments_on(id).filter(may_run);
    let found = found.max_by_key(|of| of.is_live())?;
    let revision = state.revision(&found.service, found.revision)?;
    let is_live = found.is_live() && !context.reach.is_down(id);
    Some((revision.service_name.as_str(), is_live))
}

/// Returns true if the node's desired role is manager or it is still a Raft member.
fn is_manager(node: &Node) -> bool {
    node.spec.role == NodeRole::Manager || node.raft_id.is_some()
}

fn removal(state: &State, id: &NodeId) -> Vec<Change> {
    // Keep completed job tasks. They are the only record of the completion, without which the task
    // would run again.
    let assigned = state
        .assignments_on(id)
        .filter(|of| of.desired != TaskState::Complete);
    let mut changes: Vec<Change> = assigned
        .map(|assignment| Change::RemoveAssignment(assignment.id.clone()))
        .collect();
    changes.push(Change::RemoveNode(id.clone()));
    changes
}
