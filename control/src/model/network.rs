//! Networks, of node or cluster scope.

use super::*;

/// The option of an overlay that is its VXLAN network identifier.
pub const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The option of an overlay whose frames are encrypted between nodes; as
/// Docker's, whatever its value is.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// The option of a service's attachment that is the address of its only task;
/// of both families, with a comma between.
pub const ADDRESS_OPTION: &str = "skep.ip";
/// Ports that the cluster chooses from when a published port is left open.
pub const DYNAMIC_PORTS: std::ops::RangeInclusive<u32> = 30000..=32767;
/// A network's option for its largest packet, in bytes; 0: as large as may be.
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

/// What the user asked for with `network create`.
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
    /// Whose settings are its own; each node has that network by itself.
    pub config_from: Option<SettingsReference>,
}

/// The network that another one takes its settings from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SettingsReference {
    /// By name.
    pub network: String,
}

impl NetworkSpec {
    /// The name of the network that it takes its settings from.
    pub fn settings_of(&self) -> Option<&str> {
        let name = self.config_from.as_ref().map(|from| from.network.as_str());
        name.filter(|name| !name.is_empty())
    }
}

/// A network as it is kept: the spec with every address decided.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    pub meta: Meta,
    pub spec: NetworkSpec,
    /// The VXLAN network identifier of an overlay, no other network's; 0 where
    /// there is none.
    pub vni: u32,
}

/// A container of one node's own on a network of the cluster: it belongs to no
/// service, and has its addresses until it is erased.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub container: ContainerId,
    pub network: NetworkId,
    pub node: NodeId,
    pub addresses: Vec<Address>,
}

/// What a running container is called on a network of the cluster, as its node
/// says: one without a service, or a task with a chosen hostname.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerNames {
    pub container: ContainerId,
    pub network: NetworkId,
    /// Its name, its aliases there and its short id; a task's name and hostname.
    pub names: Vec<String>,
}

impl Network {
    /// It spans the cluster: its addresses are decided by the leader.
    pub fn is_overlay(&self) -> bool {
        self.spec.driver == "overlay" && self.spec.scope == "swarm"
    }

    /// Its frames may travel between nodes only where nobody else reads them.
    pub fn is_encrypted(&self) -> bool {
        self.spec.options.contains_key(ENCRYPTED_OPTION)
    }

    /// What its driver goes by: what was asked for, and what was decided.
    pub fn driver_options(&self) -> Labels {
        let mut options = self.spec.options.clone();
        if self.vni != 0 {
            options.insert(VNI_OPTION.to_owned(), self.vni.to_string());
        }
        options
    }

    /// Its identifier was the user's choice.
    pub fn chooses_vni(&self) -> bool {
        self.spec.options.contains_key(VNI_OPTION)
    }
}
