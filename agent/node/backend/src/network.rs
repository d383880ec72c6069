//! A snapshot of a network on this node, for inspect.

use skep_model::{ContainerId, Network};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct NetworkSnapshot {
    pub network: Network,
    /// The running containers attached to the network.
    pub containers: BTreeMap<ContainerId, NetworkMember>,
    /// Number of containers, running or not, that reference the network.
    pub users: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkMember {
    /// The container's name.
    pub name: String,
    pub endpoint_id: String,
    pub mac_address: String,
    /// With its prefix length, `172.17.0.2/16`.
    pub ipv4_address: String,
    pub ipv6_address: String,
}
