//! The response to `GET /containers/json`.

use super::inspect::{MountPoint, serialize_endpoints};
use crate::go_json::is_default;
use crate::state;
use serde::{Deserialize, Serialize};
use skep_model::{EndpointSettings, Labels};
use std::collections::BTreeMap;

/// One container of the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    pub command: String,
    /// Unix seconds.
    pub created: i64,
    pub host_config: SummaryHostConfig,
    pub id: String,
    /// The image's name, or its ID if the name now refers to another image.
    pub image: String,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub labels: Labels,
    pub mounts: Vec<MountPoint>,
    /// Each with a leading slash.
    pub names: Vec<String>,
    pub network_settings: SummaryNetworkSettings,
    pub ports: Vec<Port>,
    /// Bytes in all layers, if sizes were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub size_root_fs: Option<i64>,
    /// Bytes in the writable layer, if sizes were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub size_rw: i64,
    pub state: state::RunState,
    /// Such as `Up 5 minutes (healthy)`.
    pub status: String,
}

/// The part of `HostConfig` that the list includes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SummaryHostConfig {
    pub network_mode: String,
}

/// The part of `NetworkSettings` that the list includes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SummaryNetworkSettings {
    /// By network name.
    #[serde(serialize_with = "serialize_endpoints")]
    pub networks: BTreeMap<String, EndpointSettings>,
}

/// An exposed port. A published one also has the host's address and port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Port {
    #[serde(rename = "IP", skip_serializing_if = "is_default")]
    pub ip: Option<String>,
    pub private_port: u16,
    #[serde(skip_serializing_if = "is_default")]
    pub public_port: Option<u16>,
    #[serde(rename = "Type")]
    pub protocol: String,
}
