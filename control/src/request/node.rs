//! Changing and removing nodes.

use super::*;

pub(super) fn update(
    context: &mut Context<'_>,
    name_or_id: &str,
    version: u64,
    spec: NodeSpec,
) -> Outcome {
    let node = find(context, name_or_id)?;
    check_version(version, node.meta.version)?;
    if !spec.name.is_empty() {
        super::validate::name(&spec.name)?;
    }
    if node.spec.role == NodeRole::Manager && spec.role == NodeRole::Worker {
        check_demotion(context, node)?;
    }
    #[cfg(any(test, feature = "next"))]
    let version_bump = next_version(&spec)
        .filter(|version_bump| Some(*version_bump) != self::next_version(&node.spec));
    let mut node = node.clone();
    node.spec = spec;
    let changes = [Change::PutNode(Box::new(node))].into_iter();
    #[cfg(any(test, feature = "next"))]
    let changes = changes.chain(version_bump.map(Change::Next));
    Ok(Accepted {
        changes: changes.collect(),
        reply: RequestReply::Done,
    })
}

/// Parses the test label `skep.next`, which triggers a change that needs that log format version.
#[cfg(any(test, feature = "next"))]
fn next_version(spec: &NodeSpec) -> Option<u16> {
    spec.labels.get("skep.next")?.parse().ok()
}

fn check_demotion(context: &Context<'_>, node: &Node) -> Result<(), ApiError> {
    let managers = context.state.nodes();
    let managers = managers.filter(|other| other.spec.role == NodeRole::Manager);
    if managers.count() == 1 {
        let message = "attempting to demote the last manager of the swarm";
        return Err(ApiError::invalid(message));
    }
    if node.raft_id.is_none() {
        // It has no vote yet.
        return Ok(());
    }
    let others = context.state.nodes();
    let others = others.filter(|other| other.raft_id.is_some() && other.id != node.id);
    let mut remaining = 0;
    let mut reachable = 0;
    for other in others {
        remaining += 1;
        reachable += usize::from(context.liveness.is_up(&other.id));
    }
    if reachable < remaining / 2 + 1 {
        let message = "can't remove member from the raft: this would result in a loss of quorum";
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

fn find<'a>(context: &Context<'a>, name_or_id: &str) -> Result<&'a Node, ApiError> {
    let state_of = |id: &NodeId| context.liveness.state(id);
    context
        .state
        .find_node_or_list(name_or_id, Some(context.node), state_of)
}

pub(super) fn remove(context: &mut Context<'_>, name_or_id: &str, force: bool) -> Outcome {
    let node = find(context, name_or_id)?;
    let id = &node.id;
    if is_manager(node) {
        return Err(ApiError::invalid(format!(
            "node {id} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before removal"
        )));
    }
    if !force && !context.liveness.is_down(id) {
        let message = format!("node {id} is not down and can't be removed");
        return Err(ApiError::invalid(message));
    }
    if let Some((service, is_live)) = fenced_service_on(context, id) {
        return Err(ApiError::invalid(if is_live {
            format!(
                "node {id} may still run a task of service {service}, which is fenced: drain the node or switch it off, and try again when the task runs elsewhere, in some ten seconds"
            )
        } else {
            format!(
                "node {id} had a task of service {service}, which is fenced, and the next one does not run yet: try again when it does, or when the node has been off for some ten seconds"
            )
        }));
    }
    Ok(Accepted {
        changes: removal(context.state, id),
        reply: RequestReply::Done,
    })
}

pub(super) fn prune(context: &mut Context<'_>) -> Outcome {
    let nodes = context.state.nodes();
    let down: Vec<NodeId> = nodes
        .filter(|node| !is_manager(node) && context.liveness.is_down(&node.id))
        .filter(|node| fenced_service_on(context, &node.id).is_none())
        .map(|node| node.id.clone())
        .collect();
    let changes = down.iter().flat_map(|id| removal(context.state, id));
    Ok(Accepted {
        changes: changes.collect(),
        reply: RequestReply::Pruned(down),
    })
}

/// Returns the name of a fenced service whose task may still run on the node, and whether that task
/// is live on a node that is not down. Removing the node would delete the task's record, and its
/// successor would start immediately.
fn fenced_service_on<'a>(context: &Context<'a>, id: &NodeId) -> Option<(&'a str, bool)> {
    if (context.is_lease_expired)(id) {
        return None;
    }
    let state = context.state;
    let may_run = |it: &&Assignment| {
        let revision = state.revision(&it.service, it.revision);
        if it.slot == 0 || !revision.is_some_and(|it| is_fenced(&it.service_labels)) {
            return false;
        }
        let mut slot = state.assignments_of(&it.service);
        it.is_live() || slot.any(|next| next.slot == it.slot && next.desired == TaskState::Ready)
    };
    let found = state.assignments_on(id).filter(may_run);
    let found = found.max_by_key(|it| it.is_live())?;
    let revision = state.revision(&found.service, found.revision)?;
    let is_live = found.is_live() && !context.liveness.is_down(id);
    Some((revision.service_name.as_str(), is_live))
}

/// Returns true if the node's desired role is manager or it is still a Raft member.
pub(super) fn is_manager(node: &Node) -> bool {
    node.spec.role == NodeRole::Manager || node.raft_id.is_some()
}

fn removal(state: &State, id: &NodeId) -> Vec<Change> {
    // Keep completed job tasks. They are the only record of the completion, without which the task
    // would run again.
    let assigned = state
        .assignments_on(id)
        .filter(|it| it.desired != TaskState::Complete);
    let mut changes: Vec<Change> = assigned
        .map(|assignment| Change::RemoveAssignment(assignment.id.clone()))
        .collect();
    changes.extend(stop_single_runs(state, id));
    changes.push(Change::RemoveNode(id.clone()));
    changes
}

/// Stops the services that run once, and whose only tasks go with the node. The planner would otherwise
/// refill their slots, and so repeat their work.
fn stop_single_runs(state: &State, id: &NodeId) -> Vec<Change> {
    let live = state.assignments_on(id).filter(|task| task.is_live());
    let services: BTreeSet<&ServiceId> = live.map(|task| &task.service).collect();
    let is_single_run = |service: &&Service| {
        let mut tasks = state.assignments_of(&service.id);
        runs_once(&service.spec.labels, &service.spec.task_template)
            && service.spec.mode.replicated.is_some()
            && tasks.all(|task| !task.is_live() || task.node.as_ref() == Some(id))
    };
    let found = services.into_iter().filter_map(|id| state.service(id));
    let stopped = found.filter(is_single_run).flat_map(|service| {
        let mut service = service.clone();
        service.spec.stop_with_node();
        state.revise_service(service)
    });
    stopped.collect()
}
