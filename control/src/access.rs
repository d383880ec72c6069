//! Filters a worker's gossip when the swarm's worker access is not `full`.
//!
//! Routes are built from what each node gossips about itself. The leader therefore sends all nodes
//! the services and addresses that it assigned to each worker, and they drop any other claims of
//! that worker.

use crate::discovery::NodeRouteInfo;
use crate::state::State;
use crate::state::kept_access::KeptAccess;
use crate::wire::{ClusterInfo, Grant, Grants, WorkerPolicy};
use skep_model::*;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Returns `None` if workers have full access.
pub(crate) fn worker_policy(state: &State) -> Option<WorkerPolicy> {
    let access = state.cluster()?.worker_access();
    (access != WorkerAccess::Full).then(|| WorkerPolicy {
        access,
        viewers: KeptAccess::of(state).viewers(state),
    })
}

/// Returns what a restricted worker may claim. A member of Raft needs no grant, because the cluster
/// info lists it as a manager.
pub(crate) fn grant_of(state: &State, worker: &NodeId) -> Option<Grant> {
    let node = state.node(worker).filter(|node| node.raft_id.is_none())?;
    let mut grant = Grant::default();
    let live = state.assignments_on(worker).filter(|item| item.is_live());
    grant.services.extend(live.map(|item| item.service.clone()));
    let task_addresses = state
        .assignments_on(worker)
        .flat_map(|item| &item.addresses);
    for address in task_addresses.chain(&node.addresses) {
        let ips = grant.addresses.entry(address.network.clone());
        ips.or_default().insert(address.ip);
    }
    Some(grant)
}

/// The workers' grants, with the indexes that a node needs to apply them.
#[derive(Debug)]
pub(crate) struct Restrictions {
    pub(crate) policy: Arc<WorkerPolicy>,
    grants: Arc<Grants>,
    overlays: BTreeSet<NetworkId>,
    /// The names and aliases of all services, in lower case.
    service_names: BTreeSet<String>,
}

impl Restrictions {
    /// Returns `None` if workers have full access.
    pub(crate) fn of(info: &ClusterInfo) -> Option<Self> {
        let policy = info.worker_policy.clone()?;
        let overlays = info.networks.iter().filter(|item| item.is_overlay());
        let names = info.directory.iter().flat_map(|entry| &entry.names);
        let names = names.flat_map(|(_, names)| names);
        Some(Self {
            policy,
            grants: info.grants.clone(),
            overlays: overlays.map(|network| network.id.clone()).collect(),
            service_names: names.map(|name| name.to_ascii_lowercase()).collect(),
        })
    }

    /// Removes the claims of a worker that the leader has not granted.
    pub(crate) fn filter(&self, node: &NodeId, claims: &mut NodeRouteInfo) {
        let Some(grant) = self.grants.get(node) else {
            *claims = NodeRouteInfo::default();
            return;
        };
        let is_granted = |item: &Address| self.grants_address(grant, item);
        for tasks in [&mut claims.running, &mut claims.starting] {
            tasks.retain(|task| self.grants(node, &task.service, &task.addresses));
        }
        claims
            .addresses
            .retain(|addresses| addresses.iter().all(is_granted));
        if let Some(location) = &mut claims.route {
            location.addresses.retain(is_granted);
        }
        for container in &mut claims.names {
            container.names.retain(|name| !self.is_service_name(name));
        }
    }

    /// Returns whether the leader has given a worker a task of `service` and these addresses.
    pub(crate) fn grants(&self, node: &NodeId, service: &ServiceId, addresses: &[Address]) -> bool {
        self.grants.get(node).is_some_and(|grant| {
            grant.services.contains(service)
                && addresses.iter().all(|it| self.grants_address(grant, it))
        })
    }

    fn grants_address(&self, grant: &Grant, address: &Address) -> bool {
        let granted = grant.addresses.get(&address.network);
        // On other networks, such as macvlan, nodes choose addresses themselves.
        !self.overlays.contains(&address.network)
            || granted.is_some_and(|ips| ips.contains(&address.ip))
    }

    /// Returns whether a DNS name belongs to a service or its tasks.
    fn is_service_name(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let name = name.trim_prefix("tasks.");
        let prefixes = name.match_indices('.').map(|(at, _)| &name[..at]);
        prefixes
            .chain([name])
            .any(|prefix| self.service_names.contains(prefix))
    }
}
