//! Warns of a project's service whose constraints allow a node on which its socket would not show it
//! the containers of all nodes.

use crate::state::State;
use crate::state::kept_access::KeptAccess;
use crate::state::socket_users::{looks_at_other_nodes, needs_manager};
use skep_model::constraint::Constraint;
use skep_model::*;

pub(super) fn warning(state: &State, spec: &ServiceSpec) -> Option<String> {
    let wants_all_nodes = is_compose(&spec.labels) && looks_at_other_nodes(spec);
    if !wants_all_nodes || !state.restricts_workers() || needs_manager(state, spec) {
        return None;
    }
    let constraints = Constraint::from_placement(spec.task_template.placement.as_ref());
    let mut views = KeptAccess::of(state).views;
    let viewers = views.remove(&spec.name).unwrap_or_default();
    let worker = state.nodes().find(|node| {
        node.spec.role == NodeRole::Worker
            && !viewers.contains(&node.id)
            && constraints
                .iter()
                .all(|constraint| constraint.is_met_by(node))
    })?;
    Some(format!(
        "service {} mounts Docker's socket, which on a restricted worker such as {} lists only that \
         board's containers: to see all, add the constraint node.role==manager, or \
         {WORKER_ACCESS_REMEDY}",
        spec.name,
        worker.display_name()
    ))
}
