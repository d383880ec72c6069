//! Bodies of the `/nodes` and `/skep/v1/nodes` routes.

use crate::go_json::is_default;
use crate::state;
use serde::{Deserialize, Serialize};
use skep_model::{Availability, Labels, NodeId, NodeRole, Version, WallTime};
use std::net::IpAddr;

/// A member of the swarm: the response of `GET /nodes/{id}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    pub created_at: WallTime,
    pub description: Description,
    #[serde(rename = "ID")]
    pub id: NodeId,
    /// `None` for a worker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
    pub spec: Spec,
    pub status: Status,
    pub updated_at: WallTime,
    pub version: Version,
}

impl Node {
    /// Returns true if the leader reports it as ready.
    pub fn is_ready(&self) -> bool {
        self.status.state == state::NodeState::Ready
    }
}

/// The node settings chosen by the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    pub availability: state::Availability,
    pub labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub role: state::NodeRole,
}

/// Returns the API's name for a role.
pub fn role_name(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => "worker",
        NodeRole::Manager => "manager",
    }
}

impl From<&skep_model::NodeSpec> for Spec {
    fn from(spec: &skep_model::NodeSpec) -> Self {
        let availability = match spec.availability {
            Availability::Active => "active",
            Availability::Pause => "pause",
            Availability::Drain => "drain",
        };
        Self {
            availability: availability.into(),
            labels: spec.labels.clone(),
            name: spec.name.clone(),
            role: role_name(spec.role).into(),
        }
    }
}

/// A node's liveness, as the leader observes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Status {
    /// The IP address, without a port.
    pub addr: String,
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    pub state: state::NodeState,
}

/// A manager's Raft status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerStatus {
    /// `ip:port`.
    pub addr: String,
    #[serde(skip_serializing_if = "is_default")]
    pub leader: bool,
    pub reachability: state::Reachability,
}

/// The properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Description {
    pub engine: Engine,
    #[serde(skip_serializing_if = "is_default")]
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
}

impl From<&skep_model::NodeDescription> for Description {
    fn from(description: &skep_model::NodeDescription) -> Self {
        let skep_model::NodeDescription {
            hostname,
            platform,
            resources,
            engine,
            tls,
        } = description;
        let plugins = engine.plugins.iter().map(|plugin| Plugin {
            name: plugin.name.clone(),
            kind: plugin.kind.clone(),
        });
        Self {
            engine: Engine {
                engine_version: engine.engine_version.clone(),
                labels: engine.labels.clone(),
                plugins: plugins.collect(),
            },
            hostname: hostname.clone(),
            platform: Platform {
                architecture: platform.architecture.clone(),
                os: platform.os.clone(),
            },
            resources: Resources {
                generic_resources: resources.generic_resources.iter().map(Into::into).collect(),
                memory_bytes: resources.memory_bytes,
                nano_cpus: resources.nano_cpus,
            },
            tls_info: tls.into(),
        }
    }
}

/// The daemon that runs on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Engine {
    #[serde(skip_serializing_if = "is_default")]
    pub engine_version: String,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Labels,
    #[serde(skip_serializing_if = "is_default")]
    pub plugins: Vec<Plugin>,
}

/// A driver that a node supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Plugin {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    /// `Log`, `Network` or `Volume`.
    #[serde(rename = "Type", skip_serializing_if = "is_default")]
    pub kind: String,
}

/// A node's CPU architecture and operating system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Platform {
    #[serde(skip_serializing_if = "is_default")]
    pub architecture: String,
    #[serde(rename = "OS", skip_serializing_if = "is_default")]
    pub os: String,
}

/// A node's total capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Resources {
    #[serde(skip_serializing_if = "is_default")]
    pub generic_resources: Vec<GenericResource>,
    #[serde(skip_serializing_if = "is_default")]
    pub memory_bytes: i64,
    #[serde(rename = "NanoCPUs", skip_serializing_if = "is_default")]
    pub nano_cpus: i64,
}

/// A user-defined resource, such as a GPU. One of the two members is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
}

impl From<&skep_model::GenericResource> for GenericResource {
    fn from(resource: &skep_model::GenericResource) -> Self {
        let discrete = resource.discrete_resource_spec.clone();
        let named = resource.named_resource_spec.clone();
        Self {
            discrete_resource_spec: discrete.map(|spec| DiscreteResource {
                kind: spec.kind,
                value: spec.value,
            }),
            named_resource_spec: named.map(|spec| NamedResource {
                kind: spec.kind,
                value: spec.value,
            }),
        }
    }
}

/// A number of interchangeable units: `SSD=3`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscreteResource {
    #[serde(skip_serializing_if = "is_default")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub value: i64,
}

/// One unit with a name: `GPU=UUID1`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedResource {
    #[serde(skip_serializing_if = "is_default")]
    pub kind: String,
    #[serde(skip_serializing_if = "is_default")]
    pub value: String,
}

/// The issuer of a certificate and the CAs that its holder trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsInfo {
    /// Base64-encoded DER.
    pub cert_issuer_public_key: String,
    /// Base64-encoded DER. dockerd omits it if it is unknown.
    pub cert_issuer_subject: Option<String>,
    /// Concatenated PEM certificates.
    pub trust_root: String,
}

impl From<&skep_model::TlsDescription> for TlsInfo {
    fn from(tls: &skep_model::TlsDescription) -> Self {
        Self {
            cert_issuer_public_key: tls.cert_issuer_public_key.clone(),
            cert_issuer_subject: Some(tls.cert_issuer_subject.clone()),
            trust_root: tls.trust_root.clone(),
        }
    }
}

/// The response of `POST /skep/v1/nodes/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    pub nodes_deleted: Vec<NodeId>,
}

/// The status that a node last reported through gossip: an element of `GET /skep/v1/nodes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GossipStatus {
    /// The address for container traffic, if it is not the node's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_addr: Option<IpAddr>,
    pub hostname: String,
    #[serde(rename = "ID")]
    pub id: NodeId,
    pub images: ImageInventory,
    /// 0 if unknown.
    #[serde(rename = "LinkMTU", skip_serializing_if = "is_default")]
    pub link_mtu: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub listeners: Vec<Listener>,
    pub load: Load,
    pub tasks: TaskCounts,
    /// Whether the responding node considers this node alive.
    pub up: bool,
}

/// The images on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageInventory {
    pub count: u32,
    /// The first 16 hexadecimal digits of each digest.
    #[serde(rename = "IDs")]
    pub ids: Vec<String>,
}

/// A port that is in use on the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listener {
    /// `22/tcp`.
    pub port: String,
    pub process: String,
}

/// A node's load, in sixteenths of its capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Load {
    #[serde(rename = "CPU")]
    pub cpu: u32,
    pub memory: u32,
}

/// The number of tasks on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskCounts {
    pub count: usize,
    /// Tasks that accept traffic.
    pub serving: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_label_without_a_value_is_reported() {
        let mut description = skep_model::NodeDescription::default();
        description.engine.labels.insert("a".into(), String::new());
        let reported = Description::from(&description);
        assert_eq!(reported.engine.labels, description.engine.labels);
    }
}
