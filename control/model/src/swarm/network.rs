//! Networks, of node or cluster scope.

use crate::*;

/// The node-local networks that a service may use.
pub const PREDEFINED_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

/// Overlay option that holds the VXLAN network identifier (VNI).
pub const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Overlay option that encrypts traffic between nodes. As in Docker, its value is ignored.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// Option of a service's network attachment that fixes the IP address of its only task. An IPv4 and
/// an IPv6 address are separated by a comma.
pub const ADDRESS_OPTION: &str = "skep.ip";
/// Option of a service's attachment to a macvlan network that fixes the MAC address of its only task.
pub const MAC_OPTION: &str = "skep.mac";
/// Docker's option of an attachment that names the interface in the container.
pub const IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";
/// Range from which the cluster allocates unspecified published ports.
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;
/// Network option that sets the MTU in bytes. 0 means the largest possible.
pub const MTU_OPTION: &str = "com.docker.network.driver.mtu";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    pub subnet: String,
    #[serde(rename = "IPRange")]
    pub ip_range: String,
    pub gateway: String,
    #[serde(rename = "AuxiliaryAddresses")]
    pub aux_addresses: Labels,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub driver: String,
    pub options: Labels,
    pub config: Vec<IpamConfig>,
}

/// The request of `network create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSpec {
    pub name: String,
    pub driver: String,
    /// `local` or `swarm`.
    pub scope: String,
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: Option<bool>,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: Option<bool>,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub internal: bool,
    pub attachable: bool,
    pub ingress: bool,
    pub config_only: bool,
    pub options: Labels,
    pub labels: Labels,
    /// The network that supplies this one's settings. Each node has its own local network of that
    /// name.
    pub config_from: Option<NetworkConfigReference>,
}

/// The network that another one takes its settings from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkConfigReference {
    /// The network's name.
    pub network: String,
}

impl NetworkSpec {
    /// Returns true for a macvlan network without `config_from`. In a swarm, it is the same on every
    /// node, and the leader assigns its tasks' addresses.
    pub fn is_self_contained_macvlan(&self) -> bool {
        self.driver == "macvlan" && self.settings_of().is_none()
    }

    /// Returns the name of the `config_from` network, if any.
    pub fn settings_of(&self) -> Option<&str> {
        let name = self.config_from.as_ref().map(|from| from.network.as_str());
        name.filter(|name| !name.is_empty())
    }
}

/// A stored network: the spec with all addresses allocated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    pub meta: Meta,
    pub spec: NetworkSpec,
    /// An overlay's VXLAN network identifier, unique in the cluster. 0 if the network has none.
    pub vni: u32,
}

/// A standalone container's attachment to a cluster network. The container keeps its addresses
/// until it is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub container: ContainerId,
    pub network: NetworkId,
    pub node: NodeId,
    pub addresses: Vec<Address>,
}

/// The DNS names of a running container on a cluster network, as reported by its node. Used for
/// standalone containers and for tasks with a custom hostname.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerNames {
    pub container: ContainerId,
    pub network: NetworkId,
    /// A standalone container's name, aliases on this network and short id, or a task's name and
    /// hostname.
    pub names: Vec<String>,
}

impl Network {
    /// Returns true for a cluster-wide overlay, whose addresses the leader allocates.
    pub fn is_overlay(&self) -> bool {
        self.spec.driver == "overlay" && self.spec.scope == "swarm"
    }

    /// Returns true if its traffic between nodes must be encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.spec.options.contains_key(ENCRYPTED_OPTION)
    }

    /// Returns the driver options: those of the spec plus the allocated VNI.
    pub fn driver_options(&self) -> Labels {
        let mut options = self.spec.options.clone();
        if self.vni != 0 {
            options.insert(VNI_OPTION.to_owned(), self.vni.to_string());
        }
        options
    }

    /// Returns true if the user specified the VNI.
    pub fn chooses_vni(&self) -> bool {
        self.spec.options.contains_key(VNI_OPTION)
    }
}
