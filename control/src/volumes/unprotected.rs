//! Names the data that a service wants replicated, and that skep cannot protect.

use super::{binds_data, local_mounts};
use crate::state::State;
use skep_model::replication::{obstacle, replicate_options};
use skep_model::*;

/// Returns why the local volume `name` cannot have one primary.
pub(crate) fn reason(state: &State, name: &str) -> Option<String> {
    let mut global = state
        .services()
        .filter(|service| service.spec.mode.is_global());
    let mounts = |service: &&Service| {
        local_mounts(&service.spec.task_template).any(|mount| mount.source == name)
    };
    if let Some(service) = global.find(mounts) {
        return Some(format!(
            "the global service {} mounts it",
            service.spec.name
        ));
    }
    let record = state.dataset(name);
    let copies = record
        .used_copies()
        .filter(|copy| state.node(&copy.node).is_some());
    let hosts: Vec<_> = copies.map(|copy| copy.hostname.as_str()).collect();
    (hosts.len() > 1).then(|| format!("tasks use one copy each on {}", hosts.join(" and ")))
}

/// Returns a warning for each mount with data that the service's label leaves unprotected.
pub(crate) fn warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    if replicate_options(&spec.labels).is_none() {
        return Vec::new();
    }
    let binds = spec.task_template.container_spec.mounts.iter();
    let binds = binds.filter(|mount| binds_data(mount)).map(|mount| {
        let why = "it is a path of the node: move it into the project or a volume, or mount it \
                   read-only";
        (mount, why.to_owned())
    });
    let volumes = local_mounts(&spec.task_template).filter_map(|mount| {
        let why = if spec.mode.is_global() {
            Some("a global service has one copy on each node".to_owned())
        } else {
            obstacle(mount).map(str::to_owned)
        };
        Some((mount, why.or_else(|| reason(state, &mount.source))?))
    });
    let warnings = binds.chain(volumes).map(|(mount, why)| {
        format!(
            "service {} writes {} at {}, which is not replicated: {why}",
            spec.name, mount.source, mount.target
        )
    });
    warnings.collect()
}
