//! Nodes: the operator's spec and the node's self-description.

use crate::*;

/// The engine label by which an agent reports its kernel's page size in KiB, as in `16k`. It is
/// absent for the usual 4 KiB.
pub const PAGE_SIZE_LABEL: &str = "skep.page-size";

/// The engine label by which an agent reports that its clock was only restored from disk at boot.
/// The agent sets it to [`CLOCK_UNSET`]; an operator may override the value.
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
    /// Accepts new tasks.
    #[default]
    Active,
    /// Keeps its tasks but accepts no new ones.
    Pause,
    /// Its tasks are moved to other nodes.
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
    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Ready => "ready",
            Self::Disconnected => "disconnected",
        }
    }
}

/// The node settings chosen by the operator.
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
    /// As reported by the kernel: `x86_64`, `aarch64`, `armv7l`.
    #[serde(deserialize_with = "read_name")]
    pub architecture: String,
    #[serde(rename = "OS", deserialize_with = "read_name")]
    pub os: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineDescription {
    #[serde(deserialize_with = "read_name")]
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

/// The properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDescription {
    #[serde(deserialize_with = "read_name")]
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls: TlsDescription,
}

impl NodeDescription {
    /// Refuses a node whose version is below the floor. A custom build may name none.
    pub fn check_floor(&self) -> Result<(), skep_units::TooOld> {
        let version = skep_units::Version::parse(&self.engine.engine_version);
        version.map_or(Ok(()), skep_units::Version::check_floor)
    }
}

/// Returns a name that a node has chosen, with `_` for each character that a terminal would obey or
/// that would break a line or its direction.
pub fn clean_name(name: &str) -> String {
    let is_unsafe = |letter: char| {
        letter.is_control() || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    name.replace(is_unsafe, "_")
}

/// A description reaches this node only through a decoder: from a join, from gossip or from the log.
fn read_name<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    String::deserialize(from).map(|name| clean_name(&name))
}

/// The issuer of a node's certificate and the CAs that the node trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsDescription {
    /// Concatenated PEM certificates.
    pub trust_root: String,
    /// Base64-encoded DER.
    pub cert_issuer_subject: String,
    /// Base64-encoded DER, including the algorithm.
    pub cert_issuer_public_key: String,
}

/// A node as stored in the replicated state. Liveness is not included: it is observed state and
/// never goes into the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub meta: Meta,
    pub spec: NodeSpec,
    /// The last self-description that reached the leader.
    pub description: NodeDescription,
    /// A manager's Raft member id. Never reused.
    pub raft_id: Option<u64>,
    /// The last observed address of the node's UDP port, `ip:port`.
    pub addr: String,
    /// The node's own addresses on cluster networks. It forwards ingress traffic from these
    /// addresses, and replies return to them.
    pub addresses: Vec<Address>,
}

impl Node {
    /// Returns the page size in KiB if `status` is a crash that large pages may explain. Programs
    /// that were built for 4 KiB pages end at once on them.
    pub fn suspect_page_size(&self, status: &TaskStatus) -> Option<u32> {
        status
            .container
            .as_ref()
            .filter(|container| container.exit_code != 0)?;
        let label = self.description.engine.labels.get(PAGE_SIZE_LABEL)?;
        label.strip_suffix('k')?.parse().ok()
    }

    /// Returns the name by which messages call the node: its host name, or else its ID.
    pub fn display_name(&self) -> &str {
        match self.description.hostname.as_str() {
            "" => self.id.as_str(),
            name => name,
        }
    }

    /// Returns true if it runs the oldest version that a fleet may have.
    pub fn runs_oldest_version(&self) -> bool {
        skep_units::Version::parse(&self.description.engine.engine_version)
            == Some(skep_units::Version::FLOOR)
    }

    /// Returns true if the node's availability allows new tasks.
    pub fn takes_tasks(&self) -> bool {
        self.spec.availability == Availability::Active
    }

    /// Returns the role to put in the node's certificate. A demoted manager keeps the manager role
    /// until it is removed from Raft, because the removal may need its vote.
    pub fn certified_role(&self) -> NodeRole {
        match self.raft_id {
            Some(_) => NodeRole::Manager,
            None => self.spec.role,
        }
    }
}

/// A port used by a host process or published by a standalone container. This node does not publish
/// any service on that port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `tcp`, `udp`.
    pub protocol: String,
    pub port: u16,
    /// For display: `sshd`, `container web`. Empty for a kernel socket.
    pub process: String,
}

/// A node and the address to try first. The address is only a hint, because a node is identified by
/// its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Contact {
    pub node: NodeId,
    pub addr: std::net::SocketAddr,
}

#[cfg(test)]
mod name_tests {
    use super::*;

    #[test]
    fn a_description_is_decoded_without_what_a_terminal_would_obey() {
        let raw = "pi\x1b[31m\n\u{202e}é";
        let mut description = NodeDescription {
            hostname: raw.into(),
            ..NodeDescription::default()
        };
        description.engine.engine_version = raw.into();
        let bytes = postcard::to_vec(&description).unwrap();
        let decoded: NodeDescription = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(decoded.hostname, "pi_[31m__é");
        assert_eq!(decoded.engine.engine_version, decoded.hostname);
    }
}
