//! What the leader lets each worker claim in gossip, when workers do not have full access.

use serde::{Deserialize, Serialize};
use skep_model::{NetworkId, NodeId, ServiceId, WorkerAccess};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, PartialEq, Eq)]
pub struct WorkerGrants {
    pub access: WorkerAccess,
    pub grants: BTreeMap<NodeId, Grant>,
    /// The workers on which a service keeps its view of the other nodes.
    pub viewers: BTreeSet<NodeId>,
}

/// The services and addresses that the leader assigned to one worker.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The services that have a live assignment on the worker.
    pub services: BTreeSet<ServiceId>,
    pub addresses: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}
