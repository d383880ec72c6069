//! Decides whether an update can be tried while nothing outside its project reaches the data, and
//! which services then run.

use super::update_data::Safeguard;
use super::*;
use crate::state::dependencies::DependencyGraph;
use crate::state::socket_users::mounts_socket;
use crate::volumes;
use skep_model::calendar::is_scheduled;
use skep_model::updates::{Isolation, ProjectUpdates};

/// Returns `None` if another project or a client might write to the `data`, or learn of a write, during the update
/// of the `changed` services.
pub(super) fn arrange(
    state: &State,
    stack: &str,
    changed: &BTreeSet<String>,
    data: &Safeguard,
    since: u64,
) -> Option<Isolation> {
    let record: ProjectUpdates = state.record(stack).unwrap_or_default();
    // A node of 0.5.0 would start its containers with their ports.
    if record.needs_network || state.nodes().any(Node::runs_oldest_version) {
        return None;
    }
    let mut graph = DependencyGraph::default();
    let mut needed = BTreeSet::new();
    for service in state.revision_services(stack) {
        let spec = &service.spec;
        graph.add(state, spec);
        let serves_data = volumes::data::has_data(state, service) && !is_scheduled(&spec.labels);
        if changed.contains(&spec.name) || serves_data {
            needed.insert(spec.name.as_str());
        }
    }
    let needed = graph.with_dependencies(needed);
    let running = state.revision_services(stack);
    let running: Vec<&Service> = running
        .filter(|service| needed.contains(service.spec.name.as_str()))
        .collect();

    let own = state
        .networks()
        .filter(|network| belongs_to(&network.spec.labels, stack) && network.vni != 0);
    let networks: BTreeSet<NetworkId> = own.map(|network| network.id.clone()).collect();
    let reaches_in = |other: &Service| {
        let task = &other.spec.task_template;
        let mut joined = task.networks.iter();
        data.is_mounted_by(&other.spec)
            || joined.any(|network| networks.contains(&network.target.as_str().into()))
    };
    let mut others = state
        .services()
        .filter(|service| !belongs_to(&service.spec.labels, stack));
    // A service that may overlap with its successor serves without a break, as its owner has declared.
    let is_open = running
        .iter()
        .any(|Service { spec, .. }| reaches_out(state, stack, spec) || may_overlap(&spec.labels))
        || others.any(reaches_in)
        || state
            .attachments()
            .any(|attachment| networks.contains(&attachment.network));
    (!is_open).then(|| Isolation {
        since,
        changed: changed.clone(),
        services: running
            .iter()
            .map(|service| service.spec.name.clone())
            .collect(),
        networks,
    })
}

/// Returns true if the service has a way out of its project that no network of its own controls.
fn reaches_out(state: &State, stack: &str, spec: &ServiceSpec) -> bool {
    let task = &spec.task_template;
    let is_foreign = |name: &str| {
        state
            .service_named(name)
            .is_none_or(|owner| !belongs_to(&owner.spec.labels, stack))
    };
    task.networks.iter().any(|network| network.target == "host")
        || namespace_owners(&spec.labels).any(is_foreign)
        || spec.labels.contains_key(DEVICES_LABEL)
        || is_privileged(&spec.labels)
        || mounts_socket(task)
}
