//! Nodes: what the operator wants of one, and what it says of itself.

use super::*;

/// The engine label by which an agent reports that its clock was only restored from
/// disk at boot. Its value then is [`CLOCK_UNSET`]; an operator may give it another.
pub const CLOCK_LABEL: &str = "skep.clock";
pub const CLOCK_UNSET: &str = "unset";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    #[default]
    Worker,
    Manager,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// Takes new tasks.
    #[default]
    Active,
    /// Keeps its tasks, takes no new ones.
    Pause,
    /// Gives up its tasks.
    Drain,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    #[default]
    Unknown,
    Down,
    Ready,
    Disconnected,
}

impl NodeState {
    /// Docker's word.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Ready => "ready",
            Self::Disconnected => "disconnected",
        }
    }
}

/// What the operator wants of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeSpec {
    pub name: String,
    pub labels: Labels,
    pub role: NodeRole,
    pub availability: Availability,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    /// As the kernel says it: `x86_64`, `aarch64`, `armv7l`.
    pub architecture: String,
    #[serde(rename = "OS")]
    pub os: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDescription {
    pub engine_version: String,
    pub labels: Labels,
    pub plugins: Vec<PluginDescription>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginDescription {
    #[serde(rename = "Type")]
    pub kind: String,
    pub name: String,
}

/// What a node says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls: TlsDescription,
}

/// Whose certificate it has, and whose it believes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsDescription {
    /// PEM, one after the other.
    pub trust_root: String,
    /// DER in base 64.
    pub cert_issuer_subject: String,
    /// DER in base 64, with its algorithm.
    pub cert_issuer_public_key: String,
}

/// A node as the cluster keeps it. Whether it is up is not here: that is seen,
/// not wanted, and never goes into the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub meta: Meta,
    pub spec: NodeSpec,
    /// The last self-description that reached the leader.
    pub description: NodeDescription,
    /// The consensus library's number for a manager; never used twice.
    pub raft_id: Option<u64>,
    /// Where its one UDP port was last seen, `ip:port`.
    pub addr: String,
    /// The node's own addresses on the cluster's networks: it leads clients of
    /// published ports in from there, and answers return there.
    pub addresses: Vec<Address>,
}

impl Node {
    /// Whether its operator wants new tasks there.
    pub fn takes_tasks(&self) -> bool {
        self.spec.availability == Availability::Active
    }

    /// What its certificate is to say: a manager that is demoted stays one
    /// until the others have put it out, for they may need its vote for that.
    pub fn certified_role(&self) -> NodeRole {
        match self.raft_id {
            Some(_) => NodeRole::Manager,
            None => self.spec.role,
        }
    }
}

/// A port on which a process of the node itself listens, or which a container without
/// a service publishes: no service is published there on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `tcp`, `udp`.
    pub protocol: String,
    pub port: u16,
    /// For people: `sshd`, `container web`. Empty: the kernel's own.
    pub process: String,
}
