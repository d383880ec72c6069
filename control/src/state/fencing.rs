//! Decides which services are fenced for their volumes, and with which lease.
//!
//! Invariant: every task that may write to a volume that fails over by itself is fenced.

use crate::model::replication::{Options, ReplicatedVolume, replicate_options, written_failover};
use crate::model::*;
use crate::state::{Change, State};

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

/// Returns the time that a failover of the service's volumes waits, if one can happen by itself.
pub(crate) fn delay_ms(state: &State, service: &Service) -> Option<u64> {
    let labels = &service.spec.labels;
    let of_stack = || {
        let others = state.stack_services(labels.get(STACK_LABEL)?);
        let others = others.filter(|other| other.id != service.id);
        others
            .filter_map(|other| reschedule_ms(&other.spec.labels))
            .max()
    };
    fails_over(state, service).then(|| {
        let delay_ms = reschedule_ms(labels).or_else(of_stack);
        delay_ms
            .unwrap_or(FAILOVER_DELAY_MS)
            .max(FENCE_DELAY_MS_MIN)
    })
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
    let with_data = state.services().filter(|service| may_have_volumes(service));
    let outdated = with_data.filter(is_outdated);
    outdated
        .flat_map(|service| state.revise_service(service.clone()))
        .collect()
}
