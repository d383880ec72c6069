//! Which services mount the agent's socket, and so belong on a manager.
//!
//! Through the socket, a proxy such as Traefik finds the containers of all nodes. A restricted worker
//! may not ask for those, so there the proxy would silently lack their routes.

use super::State;
use super::kept_access::KeptAccess;
use skep_model::*;
use std::collections::BTreeSet;
use std::path::Path;

/// A bind mount of one of these, or of its directory, gives a container the agent's socket.
const SOCKETS: [&str; 4] = [
    "/var/run/docker.sock",
    "/run/docker.sock",
    "/var/run/skep/skep.sock",
    "/run/skep/skep.sock",
];

pub(crate) fn mounts_socket(task: &TaskSpec) -> bool {
    let mounts = task.container_spec.mounts.iter();
    let mut binds = mounts.filter(|mount| mount.kind == "bind");
    binds.any(|bind| {
        let source = Some(Path::new(&bind.source));
        let mut sockets = SOCKETS.into_iter().map(Path::new);
        sockets.any(|socket| Some(socket) == source || socket.parent() == source)
    })
}

fn is_constrained(task: &TaskSpec) -> bool {
    let placement = task.placement.as_ref();
    placement.is_some_and(|placement| !placement.constraints.is_empty())
}

/// Returns true if the service's socket shows it other nodes, as far as its own node may ask them. A
/// project's global service sees only its own node.
pub(crate) fn looks_at_other_nodes(spec: &ServiceSpec) -> bool {
    mounts_socket(&spec.task_template) && !(spec.mode.is_global() && is_compose(&spec.labels))
}

/// The owner has said where a global or a constrained service runs.
fn is_left_to_leader(task: &TaskSpec, is_global: bool) -> bool {
    !is_global && !is_constrained(task) && mounts_socket(task)
}

/// Returns true if a fleet that restricts its workers places the service on a manager.
pub fn avoids_restricted_workers(spec: &ServiceSpec) -> bool {
    is_left_to_leader(&spec.task_template, spec.mode.is_global())
}

/// Returns true if the leader places the service on a manager.
pub(crate) fn needs_manager(state: &State, spec: &ServiceSpec) -> bool {
    avoids_restricted_workers(spec) && state.restricts_workers()
}

/// Returns false for a worker, if the service belongs on a manager.
pub(crate) fn suits(state: &State, spec: &ServiceSpec, node: &Node) -> bool {
    node.spec.role == NodeRole::Manager || !needs_manager(state, spec)
}

/// Returns the only workers that may get a task of `revision`, or `None` if any may.
///
/// Those are the workers that have had the service with its socket before. It may have its data or
/// its container there, and a restart must not fail for that.
pub(crate) fn allowed_workers(state: &State, revision: &Revision) -> Option<BTreeSet<NodeId>> {
    if !is_left_to_leader(&revision.task, revision.is_global) || !state.restricts_workers() {
        return None;
    }
    let had_socket = |task: &&Assignment| {
        let earlier = state.revision(&task.service, task.revision);
        earlier.is_some_and(|earlier| mounts_socket(&earlier.task))
    };
    let tasks = state.assignments_of(&revision.service).filter(had_socket);
    let mut views = KeptAccess::of(state).views;
    let mut workers = views.remove(&revision.service_name).unwrap_or_default();
    workers.extend(tasks.filter_map(|task| task.node.clone()));
    Some(workers)
}
