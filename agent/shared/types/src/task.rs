//! Bodies of the `/tasks` routes.

use crate::go_json::is_default;
use crate::service::Port;
use crate::state;
use serde::{Deserialize, Serialize};
use skep_model::{DiscreteResource, Driver, Labels, NamedResource, TaskSpec, Version, WallTime};

/// A task, as listed and inspected.
///
/// The server makes `Spec` raw JSON, to omit the members that Docker omits.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Task<Spec = TaskSpec> {
    /// The API documentation's name for `generic_resources`, which is the name that dockerd uses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub assigned_generic_resources: Vec<GenericResource>,
    pub created_at: WallTime,
    pub desired_state: state::TaskState,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub generic_resources: Vec<GenericResource>,
    #[serde(rename = "ID")]
    pub id: String,
    /// The run of a job that the task belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    pub labels: Labels,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks_attachments: Vec<NetworkAttachment>,
    /// Empty until the task is scheduled.
    #[serde(rename = "NodeID", skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Counts from 1 in a replicated service and from 0 in a job. Always 0 in the global modes.
    #[serde(skip_serializing_if = "is_default")]
    pub slot: u64,
    pub spec: Spec,
    pub status: TaskStatus,
    pub updated_at: WallTime,
    pub version: Version,
}

/// A node resource that is assigned to a task. One of the two fields is set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discrete_resource_spec: Option<DiscreteResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_resource_spec: Option<NamedResource>,
}

impl From<&skep_model::GenericResource> for GenericResource {
    fn from(resource: &skep_model::GenericResource) -> Self {
        Self {
            discrete_resource_spec: resource.discrete_resource_spec.clone(),
            named_resource_spec: resource.named_resource_spec.clone(),
        }
    }
}

/// A task's last reported state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub err: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    pub port_status: PortStatus,
    pub state: state::TaskState,
    pub timestamp: WallTime,
}

/// A task's container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    pub exit_code: i64,
    #[serde(rename = "PID")]
    pub pid: i64,
}

/// The ports that a task publishes on its own node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
}

/// A task's addresses on one swarm network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// In CIDR notation.
    pub addresses: Vec<String>,
    pub network: Network,
}

/// A network in Swarm's format, which differs from that of `/networks`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub created_at: WallTime,
    pub driver_state: Driver,
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "IPAMOptions")]
    pub ipam_options: IpamOptions,
    /// Raw JSON, because skep and dockerd send different members.
    pub spec: serde_json::Value,
    pub updated_at: WallTime,
    pub version: Version,
}

/// A swarm network's address management.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamOptions {
    pub configs: Vec<IpamConfig>,
    pub driver: IpamDriver,
}

/// One subnet of a swarm network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamConfig {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub range: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subnet: String,
}

/// The driver that allocates a swarm network's addresses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamDriver {
    pub name: String,
}
