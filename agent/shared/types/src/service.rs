//! Bodies of the `/services` routes.
//!
//! The body of a create or update request is a [`ServiceSpec`].

use crate::go_json::is_default;
use crate::state;
use serde::{Deserialize, Serialize};
use skep_model::{JobStatus, PortConfig, ServiceSpec, Version, WallTime};

/// A service, as listed and inspected.
///
/// `Spec` is raw JSON where its exact members matter: the server omits those that Docker omits, and
/// a client that writes a spec back keeps those that it does not know.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service<Spec = ServiceSpec> {
    pub created_at: WallTime,
    pub endpoint: Endpoint,
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<JobStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<Spec>,
    /// Only in a list that was requested with `status=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<ServiceStatus>,
    pub spec: Spec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<UpdateStatus>,
    pub updated_at: WallTime,
    pub version: Version,
}

/// The ports and virtual IP addresses that the cluster allocated to a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    pub spec: EndpointSpec,
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<VirtualIp>,
}

/// The request from which an [`Endpoint`] was allocated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointSpec {
    /// `vip` or `dnsrr`. Empty for a service without ports and without a virtual IP address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mode: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
}

/// A [`PortConfig`] in a response: with its defaults filled in, and without empty members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Port {
    #[serde(rename = "HostIP", skip_serializing_if = "String::is_empty")]
    pub host_ip: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub protocol: String,
    pub publish_mode: String,
    #[serde(skip_serializing_if = "is_default")]
    pub published_port: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub target_port: u32,
}

impl From<&PortConfig> for Port {
    fn from(port: &PortConfig) -> Self {
        let port = port.clone().filled_in(&Default::default());
        Self {
            host_ip: port.host_ip,
            name: port.name,
            protocol: port.protocol,
            publish_mode: port.publish_mode,
            published_port: port.published_port,
            target_port: port.target_port,
        }
    }
}

/// A service's load-balanced address on one network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    /// In CIDR notation.
    pub addr: String,
    #[serde(rename = "NetworkID")]
    pub network_id: String,
}

/// A service's task counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStatus {
    /// Completed tasks of a job's current run.
    pub completed_tasks: u64,
    pub desired_tasks: u64,
    pub running_tasks: u64,
}

/// The progress of the latest rolling update or rollback.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<WallTime>,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<WallTime>,
    pub state: state::UpdateState,
}

/// The response to `POST /services/create`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    #[serde(rename = "ID")]
    pub id: String,
    /// The member that older versions of Docker's API document. skep sends only `Warnings`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub warning: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response to `POST /services/{id}/update`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    /// Null if there are none.
    pub warnings: Option<Vec<String>>,
}
