//! What the leader lets each worker claim in gossip, when workers do not have full access.

use serde::{Deserialize, Serialize};
use skep_model::{NetworkId, NodeId, ServiceId, WorkerAccess};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// The access of workers that do not have `full`.
#[derive(Debug, PartialEq, Eq)]
pub struct WorkerPolicy {
    pub access: WorkerAccess,
    /// The workers on which a service keeps its view of the other nodes.
    pub viewers: BTreeSet<NodeId>,
}

/// Each worker's grant. Two versions of the map share the grants that have not changed.
pub type Grants = BTreeMap<NodeId, Arc<Grant>>;

/// The services and addresses that the leader assigned to one worker.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The services that have a live assignment on the worker.
    pub services: BTreeSet<ServiceId>,
    pub addresses: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}
