//! Bodies of the `/networks` routes. The body of `POST /networks/create` is
//! [`skep_model::NetworkSpec`].

use crate::go_json::{is_default, null_if_empty};
use serde::{Deserialize, Serialize};
use skep_model::{
    ContainerId, EndpointSettings, Labels, NetworkConfigReference, NetworkId, WallTime,
};
use std::collections::BTreeMap;

/// The response of `GET /networks/{id}`, and an element of `GET /networks`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub attachable: bool,
    pub config_from: NetworkConfigReference,
    pub config_only: bool,
    /// The connected containers on this node. Empty in a list.
    pub containers: BTreeMap<ContainerId, Endpoint>,
    pub created: WallTime,
    pub driver: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub id: NetworkId,
    pub ingress: bool,
    pub internal: bool,
    pub labels: Labels,
    pub name: String,
    pub options: Labels,
    /// The nodes that participate in an overlay network.
    #[serde(skip_serializing_if = "is_default")]
    pub peers: Vec<Peer>,
    /// `local` or `swarm`.
    pub scope: String,
    /// An overlay network's services by name, with `verbose=true`.
    #[serde(skip_serializing_if = "is_default")]
    pub services: BTreeMap<String, Service>,
}

/// A network's IP address management settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub config: Vec<IpamConfig>,
    pub driver: String,
    #[serde(serialize_with = "null_if_empty")]
    pub options: Labels,
}

/// One subnet of a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    /// Reserved addresses by name.
    #[serde(skip_serializing_if = "is_default")]
    pub auxiliary_addresses: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub gateway: String,
    /// The part of the subnet that addresses are allocated from.
    #[serde(rename = "IPRange", skip_serializing_if = "is_default")]
    pub ip_range: String,
    #[serde(skip_serializing_if = "is_default")]
    pub subnet: String,
}

impl From<&skep_model::IpamConfig> for IpamConfig {
    fn from(config: &skep_model::IpamConfig) -> Self {
        Self {
            auxiliary_addresses: config.aux_addresses.clone(),
            gateway: config.gateway.clone(),
            ip_range: config.ip_range.clone(),
            subnet: config.subnet.clone(),
        }
    }
}

/// A container's connection to a network. Addresses include their prefix length.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
    pub mac_address: String,
    /// The container's name.
    pub name: String,
}

/// A node that participates in an overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Peer {
    #[serde(rename = "IP")]
    pub ip: String,
    pub name: String,
}

/// A service's virtual IP and tasks on an overlay network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// Docker's index of a kernel load balancer, which skep does not use.
    #[serde(rename = "LocalLBIndex")]
    pub local_lb_index: i64,
    pub ports: Vec<String>,
    pub tasks: Vec<Task>,
    #[serde(rename = "VIP")]
    pub vip: String,
}

/// A task or standalone container on an overlay network, on any node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task {
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "EndpointIP")]
    pub endpoint_ip: String,
    pub info: TaskInfo,
    pub name: String,
}

/// Where a task runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskInfo {
    /// The data path address of its node.
    #[serde(rename = "Host IP")]
    pub host_ip: Option<String>,
}

/// The response of `POST /networks/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    pub id: NetworkId,
    pub warning: String,
}

/// The body of `POST /networks/{id}/connect`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConnectRequest {
    pub container: String,
    pub endpoint_config: EndpointSettings,
}

/// The body of `POST /networks/{id}/disconnect`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DisconnectRequest {
    pub container: String,
    pub force: bool,
}

/// The response of `POST /networks/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    #[serde(serialize_with = "null_if_empty")]
    pub networks_deleted: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_auxiliary_address_without_a_value_is_reported() {
        let mut config = skep_model::IpamConfig::default();
        config.aux_addresses.insert("a".into(), String::new());
        let reported = IpamConfig::from(&config);
        assert_eq!(reported.auxiliary_addresses, config.aux_addresses);
    }
}
