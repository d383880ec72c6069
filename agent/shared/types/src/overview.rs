//! The lines of `GET /skep/v1/overview`, a stream of the swarm's nodes, services and tasks.

use crate::go_json::is_default;
use crate::node::Node;
use crate::service::{Port, Service};
use crate::state;
use crate::system::Event;
use serde::{Deserialize, Serialize};
use skep_model::ServiceSpec;

/// The objects that have changed since the previous line. The stream starts with all objects, and
/// has at least one line a second unless the leader is overloaded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[serde(bound(deserialize = "Spec: Deserialize<'de> + Default"))]
pub struct Changes<Spec = ServiceSpec> {
    /// The initial listing continues on the next line.
    #[serde(skip_serializing_if = "is_default")]
    pub more: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Node>,
    /// With their `ServiceStatus`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service<Spec>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<TaskSummary>,
    /// IDs of nodes, services and tasks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
    /// Events of the type `node`, past ones included.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<Event>,
}

/// A task without its spec and its networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskSummary {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub slot: u64,
    pub image: String,
    pub state: state::TaskState,
    pub desired_state: state::TaskState,
    pub message: String,
    /// See [`skep_model::TaskStatus::public_error`].
    pub err: String,
    /// Whether the task has its service's current spec.
    pub up_to_date: bool,
    /// When it entered its state, in nanoseconds since 1970.
    pub time_nano: i64,
    /// The ports that it publishes on its own node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
}
