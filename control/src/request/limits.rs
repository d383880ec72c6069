//! Rejects requests that would make the swarm larger than its managers can hold.
//!
//! Invariant: a request that removes something, or only lowers a service's replicas, is never
//! rejected here.

use super::*;
use crate::limits::{SMALL_SPEC_BYTES_MAX, SwarmLimits, estimated_size};
use skep_model::labels::MEMORY_LABEL;

/// Checks a request's changes against the size limits.
pub(super) fn check(state: &State, changes: &[Change]) -> Result<(), ApiError> {
    let limits = SwarmLimits::for_managers(state.nodes_managing());
    let mut added = 0;
    for change in changes {
        match change {
            Change::PutService(service) => {
                let before = state.service(&service.id).map(|old| &old.spec);
                check_replicas(state, limits, &service.spec, before)?;
                // Exclude the mode, because a different replica count may encode to a few more
                // bytes.
                let size = |spec: &ServiceSpec| estimated_size(spec) - estimated_size(&spec.mode);
                added += size(&service.spec).saturating_sub(before.map_or(0, size));
            }
            Change::PutRevision(revision) => added += estimated_size(revision),
            Change::PutFile(file) => {
                let before = state
                    .file(&file.id)
                    .map_or(0, |old| estimated_size(&old.spec.labels));
                added += estimated_size(&file.spec.labels).saturating_sub(before);
            }
            Change::PutNetwork(network) => {
                check_spec_size("network", estimated_size(&network.spec), 0)?;
                added += estimated_size(&network.spec);
            }
            Change::PutNode(node) => {
                let before = state
                    .node(&node.id)
                    .map_or(0, |old| estimated_size(&old.spec));
                check_spec_size("node", estimated_size(&node.spec), before)?;
            }
            Change::PutCluster(cluster) => {
                let before = state.cluster().map_or(0, |old| estimated_size(&old.spec));
                check_spec_size("swarm", estimated_size(&cluster.spec), before)?;
            }
            _ => {}
        }
    }
    if added > 0 && state.object_bytes() + added > limits.object_bytes {
        return Err(ApiError::invalid(format!(
            "the limit \"specs in a swarm\" is {} MiB, and this request would exceed it: remove services or networks, or move large values into configs ({})",
            limits.object_bytes >> 20,
            limit_source(limits)
        )));
    }
    Ok(())
}

fn check_replicas(
    state: &State,
    limits: SwarmLimits,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<(), ApiError> {
    let before = before.map_or(0, |spec| spec.mode.slots());
    let added = spec.mode.slots().saturating_sub(before);
    let total = state.total_replicas().saturating_add(added);
    if added > 0 && total > limits.tasks {
        return Err(ApiError::invalid(format!(
            "service {}: the limit \"replicas in a swarm\" is {}, and this would make {total}: ask for fewer ({})",
            spec.name,
            limits.tasks,
            limit_source(limits)
        )));
    }
    Ok(())
}

fn check_spec_size(noun: &str, bytes: u64, before: u64) -> Result<(), ApiError> {
    if bytes > SMALL_SPEC_BYTES_MAX.max(before) {
        return Err(ApiError::invalid(format!(
            "the limit \"spec of a {noun}\" is {} MiB: use fewer or shorter labels and options",
            SMALL_SPEC_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

fn limit_source(limits: SwarmLimits) -> String {
    format!(
        "the limit follows from the smallest manager's memory, {} MiB; its engine label {MEMORY_LABEL} overrides that",
        limits.memory_bytes >> 20
    )
}
