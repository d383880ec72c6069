//! Rejects requests that would make the swarm larger than its managers can hold.
//!
//! Invariant: a request that removes something, or only lowers a service's replicas, is never
//! rejected here.

use super::*;
use crate::limits::{MEMORY_LABEL, SMALL_SPEC_BYTES_MAX, SwarmRoom, weight};

/// Checks a request's changes against the size limits.
pub(super) fn check(state: &State, changes: &[Change]) -> Result<(), Refusal> {
    let room = SwarmRoom::of(state.nodes_managing());
    let mut added = 0;
    for change in changes {
        match change {
            Change::PutService(service) => {
                let before = state.service(&service.id).map(|of| &of.spec);
                check_replicas(state, room, &service.spec, before)?;
                // Exclude the mode, because a different replica count may encode to a few more
                // bytes.
                let size = |spec: &ServiceSpec| weight(spec) - weight(&spec.mode);
                added += size(&service.spec).saturating_sub(before.map_or(0, size));
            }
            Change::PutRevision(revision) => added += weight(revision),
            Change::PutFile(file) => {
                let before = state.file(&file.id).map_or(0, |of| weight(&of.spec.labels));
                added += weight(&file.spec.labels).saturating_sub(before);
            }
            Change::PutNetwork(network) => {
                check_small("network", weight(&network.spec), 0)?;
                added += weight(&network.spec);
            }
            Change::PutNode(node) => {
                let before = state.node(&node.id).map_or(0, |of| weight(&of.spec));
                check_small("node", weight(&node.spec), before)?;
            }
            Change::PutCluster(cluster) => {
                let before = state.cluster().map_or(0, |of| weight(&of.spec));
                check_small("swarm", weight(&cluster.spec), before)?;
            }
            _ => {}
        }
    }
    if added > 0 && state.object_bytes() + added > room.object_bytes {
        return Err(Refusal::invalid(format!(
            "the limit \"specs in a swarm\" is {} MiB, and this request would exceed it: remove services or networks, or move large values into configs ({})",
            room.object_bytes >> 20,
            origin(room)
        )));
    }
    Ok(())
}

fn check_replicas(
    state: &State,
    room: SwarmRoom,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), Refusal> {
    let before = before.map_or(0, |spec| spec.mode.slots());
    let added = spec.mode.slots().saturating_sub(before);
    let total = state.total_replicas().saturating_add(added);
    if added > 0 && total > room.tasks {
        return Err(Refusal::invalid(format!(
            "service {}: the limit \"replicas in a swarm\" is {}, and this would make {total}: ask for fewer ({})",
            spec.name,
            room.tasks,
            origin(room)
        )));
    }
    Ok(())
}

fn check_small(noun: &str, bytes: u64, before: u64) -> Result<(), Refusal> {
    if bytes > SMALL_SPEC_BYTES_MAX.max(before) {
        return Err(Refusal::invalid(format!(
            "the limit \"spec of a {noun}\" is {} MiB: use fewer or shorter labels and options",
            SMALL_SPEC_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

fn origin(room: SwarmRoom) -> String {
    format!(
        "the limit follows from the smallest manager's memory, {} MiB; its engine label {MEMORY_LABEL} overrides that",
        room.memory_bytes >> 20
    )
}
