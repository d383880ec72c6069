//! Decides which services are fenced for their volumes, and with which lease.
//!
//! Invariant: every task that may write to a volume that fails over by itself is fenced. The only
//! writer of a volume on a file server is fenced too, or else it is not replaced while its node is down.

use crate::state::{Change, State};
use skep_model::replication::{Options, ReplicatedVolume, replicate_options, written_failover};
use skep_model::*;
use std::collections::BTreeSet;

/// With fewer managers, the failure of one ends the quorum that a failover needs.
const MANAGERS_MIN: usize = 3;

/// Returns true if the swarm and the `written` options let a project fail over by default.
pub(crate) fn allows_auto(state: &State, written: &Labels) -> bool {
    let has_replica = Options::parse("", written).is_ok_and(|options| options.copies > 1);
    has_replica && state.nodes_managing().nth(MANAGERS_MIN - 1).is_some()
}

fn fails_over(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let is_auto = |name: &str, mount| match written_failover(spec, mount) {
        Some(written) => written == "auto",
        None => {
            let record = state.replicated_volume(name);
            record.is_some_and(|record| record.options.is_auto_failover)
        }
    };
    let mut kept = state.record_ids::<ReplicatedVolume>(kept_volume_prefix(&spec.name, 1));
    if local_mounts(&spec.task_template).any(|mount| is_auto(&mount.source, Some(mount)))
        || kept.any(|name| is_auto(name, None))
    {
        return true;
    }
    let Some(written) = replicate_options(&spec.labels).filter(|_| !spec.mode.is_global()) else {
        return false;
    };
    let mounts: Vec<_> = local_mounts(&spec.task_template).collect();
    let order = spec
        .update_config
        .as_ref()
        .map_or("", |config| &config.order);
    // Only its node will know the volumes that the image declares. To fence the task then would
    // restart it in the middle of a database's first start.
    let may_have_data = if mounts.is_empty() {
        is_single(service) && order != "start-first"
    } else {
        mounts.iter().any(|mount| {
            let requested = Options::requested(spec, Some(mount));
            requested.is_some_and(|requested| requested.get("failover") == written.get("failover"))
        })
    };
    may_have_data
        && match written.get("failover") {
            Some(failover) => failover == "auto",
            None => allows_auto(state, &written),
        }
}

/// Returns true if the service is the only writer of a volume on a file server, and the fleet could
/// replace its task. Otherwise a node that has lost the leader would stop that task for nothing.
fn moves_between_nodes(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    if !is_sole_writer(service) || is_sticky(&spec.labels) || has_data_on_node(&spec.task_template)
    {
        return false;
    }
    let rules = constraint::Constraint::from_placement(spec.task_template.placement.as_ref());
    let mut allowed = state
        .nodes()
        .filter(|node| rules.iter().all(|rule| rule.is_met_by(node)));
    state.nodes_managing().nth(MANAGERS_MIN - 1).is_some() && allowed.nth(1).is_some()
}

/// Returns how long the group of volumes that these services mount waits for a failed node, in
/// milliseconds. Their tasks' leases and the failover both have this time.
pub(crate) fn group_wait_ms(state: &State, users: &[&Service]) -> u64 {
    let written = |service: &Service| reschedule_ms(&service.spec.labels);
    let of_users = users.iter().filter_map(|user| written(user)).max();
    // The label may stand beside the address, on a service that has no volume.
    let of_stacks = || {
        let stacks = users
            .iter()
            .filter_map(|user| user.spec.labels.get(STACK_LABEL));
        let stacks: BTreeSet<&String> = stacks.collect();
        let services = stacks.iter().flat_map(|stack| state.stack_services(stack));
        let others = services.filter(|other| users.iter().all(|user| user.id != other.id));
        others.filter_map(written).max()
    };
    of_users.or_else(of_stacks).unwrap_or(FAILOVER_DELAY_MS)
}

/// Returns the key and the primary of each group that has a volume of the service.
fn groups_of(state: &State, service: &Service) -> BTreeSet<(String, NodeId)> {
    let spec = &service.spec;
    let named = local_mounts(&spec.task_template).map(|mount| mount.source.as_str());
    let kept = state.record_ids::<ReplicatedVolume>(kept_volume_prefix(&spec.name, 1));
    let records = named
        .chain(kept)
        .filter_map(|name| state.replicated_volume(name));
    let grouped = records.filter(|record| !record.group.is_empty());
    grouped
        .map(|record| (record.group, record.primary))
        .collect()
}

/// Returns the time that a failover of the service's volumes waits, if one can happen by itself.
pub(crate) fn delay_ms(state: &State, service: &Service) -> Option<u64> {
    // A task that runs unfenced waits for its node, so no container restarts only to get a fence.
    let keeps_unfenced_tasks = || {
        let current = state.revision(&service.id, service.revision);
        current.is_some_and(|current| {
            !is_fenced(&current.service_labels) && current.task == service.spec.task_template
        })
    };
    let is_replaced = moves_between_nodes(state, service) && !keeps_unfenced_tasks();
    if !is_replaced && !fails_over(state, service) {
        return None;
    }
    let groups = groups_of(state, service);
    // Only a service with the label can change the time, and few have it.
    let others = state.services().filter(|other| {
        other.id != service.id
            && other.spec.labels.contains_key(RESCHEDULE_LABEL)
            && !groups.is_disjoint(&groups_of(state, other))
    });
    let users: Vec<&Service> = others.chain([service]).collect();
    Some(group_wait_ms(state, &users).max(FENCE_DELAY_MS_MIN))
}

/// Returns new revisions for the services whose fencing no longer fits their volumes, because a
/// volume, another service or the number of managers has changed.
pub(crate) fn revise(state: &State) -> Vec<Change> {
    let is_outdated = |service: &&Service| {
        let Some(revision) = state.revision(&service.id, service.revision) else {
            return false;
        };
        let labels = &revision.service_labels;
        let wanted = delay_ms(state, service);
        match labels.get(FENCE_DELAY_LABEL) {
            Some(stored) => wanted != stored.parse().ok(),
            // A task that an older version has fenced is not restarted for a longer lease.
            None => wanted.is_some() && !is_fenced(labels),
        }
    };
    let with_data = state
        .services()
        .filter(|service| may_have_volumes(service) || is_sole_writer(service));
    let outdated = with_data.filter(is_outdated);
    outdated
        .flat_map(|service| state.revise_service(service.clone()))
        .collect()
}
