//! What the leader tells every node, and the changes by which a node keeps that up to date.

use super::{Grant, Grants, NodeRecords, WorkerPolicy};
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Leader → node: the cluster information that every node needs, regardless of its tasks.
/// Large fields are shared between the copies for all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    pub term: u64,
    /// The log index at which it was built. A node rejects an older one.
    pub version: u64,
    pub cluster: ClusterId,
    /// The recipient's desired role.
    pub role: NodeRole,
    pub managers: Vec<ManagerEntry>,
    /// Removed nodes, with which no node may communicate.
    pub removed: Arc<Vec<NodeId>>,
    /// The cluster's CA certificates, PEM. There is more than one during a rotation.
    pub ca_certs_pem: Vec<String>,
    /// The swarm-scoped networks, sorted by id.
    pub networks: Arc<Vec<Network>>,
    /// The services' published ports and DNS names, sorted by service id.
    pub directory: Arc<Vec<DirectoryEntry>>,
    /// The recipient's own addresses on cluster networks.
    pub addresses: Vec<Address>,
    /// The attachments of all nodes' standalone containers to cluster networks.
    pub attachments: Arc<Vec<Attachment>>,
    /// The UDP port of the tunnels between nodes.
    pub data_path_port: u32,
    /// As [`Cluster::ca_crosses_pem`](skep_model::Cluster). The recipient presents them with its
    /// own certificate.
    pub ca_crosses_pem: Vec<String>,
    /// Autoscaled services, for which nodes report task usage.
    pub measured: Arc<Vec<ServiceId>>,
    /// `None` if workers have full access.
    pub worker_policy: Option<Arc<WorkerPolicy>>,
    /// Empty if workers have full access.
    pub grants: Arc<Grants>,
}

impl ClusterInfo {
    /// Returns true if `other` differs at most in its term, its version and the grants.
    pub fn differs_only_in_grants(&self, other: &Self) -> bool {
        let Self {
            term: _,
            version: _,
            cluster,
            role,
            managers,
            removed,
            ca_certs_pem,
            networks,
            directory,
            addresses,
            attachments,
            data_path_port,
            ca_crosses_pem,
            measured,
            worker_policy,
            grants: _,
        } = self;
        *cluster == other.cluster
            && *role == other.role
            && *managers == other.managers
            && *removed == other.removed
            && *ca_certs_pem == other.ca_certs_pem
            && *networks == other.networks
            && *directory == other.directory
            && *addresses == other.addresses
            && *attachments == other.attachments
            && *data_path_port == other.data_path_port
            && *ca_crosses_pem == other.ca_crosses_pem
            && *measured == other.measured
            && *worker_policy == other.worker_policy
    }

    /// Returns true if `other` differs at most in services and networks. A node without tasks of
    /// those can wait for such an update.
    pub fn differs_in_services(&self, other: &Self) -> bool {
        let patched = Self {
            networks: other.networks.clone(),
            directory: other.directory.clone(),
            measured: other.measured.clone(),
            worker_policy: other.worker_policy.clone(),
            ..self.clone()
        };
        patched.differs_only_in_grants(other)
    }

    /// Returns the workers whose grants differ in `other`.
    pub fn regranted<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a NodeId> {
        let changed = self.grants.iter();
        let changed = changed.filter(|(node, grant)| other.grants.get(*node) != Some(grant));
        let added = other.grants.keys();
        let added = added.filter(|node| !self.grants.contains_key(*node));
        changed.map(|(node, _)| node).chain(added)
    }
}

/// Leader → node: what has changed in the cluster info. The grants grow with the swarm's tasks, and
/// each new task changes one, so a node that has them gets only those that have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InfoChanges {
    pub term: u64,
    /// The changes apply to any version of this term from `since` to `version`.
    pub since: u64,
    pub version: u64,
    /// The recipient's desired role.
    pub role: NodeRole,
    /// The recipient's own addresses on cluster networks.
    pub addresses: Vec<Address>,
    /// `None` ends a worker's grant.
    pub grants: BTreeMap<NodeId, Option<Arc<Grant>>>,
    /// The cluster info without grants, and the records, if either has changed.
    pub rest: Option<(ClusterInfo, NodeRecords)>,
}

impl InfoChanges {
    /// Returns the cluster info and the records after the changes, or `None` if `info` is not one of
    /// the versions to which they apply.
    pub fn apply(
        self,
        info: &ClusterInfo,
        records: &NodeRecords,
    ) -> Option<(ClusterInfo, NodeRecords)> {
        if info.term != self.term || !(self.since..=self.version).contains(&info.version) {
            return None;
        }
        let mut grants = info.grants.clone();
        for (node, grant) in self.grants {
            match grant {
                Some(grant) => Arc::make_mut(&mut grants).insert(node, grant),
                None => Arc::make_mut(&mut grants).remove(&node),
            };
        }
        let (rest, records) = self.rest.unwrap_or_else(|| (info.clone(), records.clone()));
        let info = ClusterInfo {
            term: self.term,
            version: self.version,
            role: self.role,
            addresses: self.addresses,
            grants,
            ..rest
        };
        Some((info, records))
    }
}

/// A manager as every node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerEntry {
    pub contact: Contact,
    /// The manager's Raft member id.
    pub raft_id: u64,
}

/// The service information that every node needs for DNS and load balancing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryEntry {
    pub service: ServiceId,
    pub name: String,
    /// `dnsrr`: the service has no VIP.
    pub is_dnsrr: bool,
    /// Ports of mode `ingress`.
    pub ports: Vec<PortConfig>,
    /// The service's DNS names on each network, its own name first.
    pub names: Vec<(NetworkId, Vec<String>)>,
    /// One VIP per network and family. Empty for `dnsrr`.
    pub virtual_ips: Vec<Address>,
    /// Connections go to tasks on the client's own node, if there are any.
    pub prefers_local: bool,
}
