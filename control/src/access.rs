//! Filters a worker's gossip when the swarm's worker access is not `full`.
//!
//! Routes are built from what each node gossips about itself. The leader therefore sends all nodes
//! the services and addresses that it assigned to each worker, and they drop any other claims of
//! that worker.

use crate::discovery::NodeRouteInfo;
use crate::model::*;
use crate::state::State;
use crate::state::kept_access::KeptAccess;
use crate::wire::ClusterInfo;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The services and addresses that the leader assigned to one worker.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Grant {
    /// The services that have a live assignment on the worker.
    services: BTreeSet<ServiceId>,
    addresses: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restrictions {
    pub(crate) access: WorkerAccess,
    grants: BTreeMap<NodeId, Grant>,
    /// The workers on which a service keeps its view of the other nodes. If there are any, they
    /// follow the rest in the encoding, where 0.5.0 ignores them.
    #[serde(skip)]
    pub(crate) viewers: BTreeSet<NodeId>,
    #[serde(skip)]
    overlays: BTreeSet<NetworkId>,
    /// The names and aliases of all services, in lower case.
    #[serde(skip)]
    service_names: BTreeSet<String>,
}

/// Returns true if the cluster info lists some node not as a manager, so that its claims are filtered.
pub(crate) fn has_workers(state: &State) -> bool {
    state.nodes().any(|node| node.raft_id.is_none())
}

impl Restrictions {
    fn new(access: WorkerAccess) -> Self {
        Self {
            access,
            grants: BTreeMap::new(),
            viewers: BTreeSet::new(),
            overlays: BTreeSet::new(),
            service_names: BTreeSet::new(),
        }
    }

    /// Encodes the restrictions for the cluster info. Returns `None` if workers have
    /// full access.
    pub(crate) fn encode(state: &State) -> Option<Vec<u8>> {
        let access = state.cluster()?.worker_access();
        let mut restrictions = (access != WorkerAccess::Full).then(|| Self::new(access))?;
        // Without grants, a fleet of managers need not send its cluster info for each new task.
        let needs_grants = has_workers(state);
        for node in state.nodes().filter(|_| needs_grants) {
            let grant = restrictions.grants.entry(node.id.clone()).or_default();
            let live = state.assignments_on(&node.id).filter(|item| item.is_live());
            grant.services.extend(live.map(|item| item.service.clone()));
            let task_addresses = state
                .assignments_on(&node.id)
                .flat_map(|item| &item.addresses);
            for address in task_addresses.chain(&node.addresses) {
                let ips = grant.addresses.entry(address.network.clone());
                ips.or_default().insert(address.ip);
            }
        }
        let mut bytes = crate::wal::writer::encode(&restrictions);
        let viewers = KeptAccess::of(state).viewers(state);
        if !viewers.is_empty() {
            bytes.extend(crate::wal::writer::encode(&viewers));
        }
        Some(bytes)
    }

    /// Decodes the restrictions in the cluster info. An invalid entry grants nothing.
    pub(crate) fn decode(info: &ClusterInfo) -> Option<Self> {
        let bytes = info.restrictions()?;
        let (mut restrictions, rest) =
            postcard::take_from_bytes(&bytes).unwrap_or((Self::new(WorkerAccess::None), &[]));
        restrictions.viewers = postcard::from_bytes(rest).unwrap_or_default();
        let overlays = info.networks.iter().filter(|item| item.is_overlay());
        restrictions.overlays = overlays.map(|network| network.id.clone()).collect();
        let names = info.directory.iter().flat_map(|entry| &entry.names);
        let names = names.flat_map(|(_, names)| names);
        restrictions.service_names = names.map(|name| name.to_ascii_lowercase()).collect();
        Some(restrictions)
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
