//! Bodies of the `/volumes` routes.

use crate::go_json::null_if_empty;
use serde::{Deserialize, Serialize};
use skep_model::{Labels, WallTime};

/// The response of `GET /volumes/{name}` and `POST /volumes/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub created_at: WallTime,
    pub driver: String,
    #[serde(serialize_with = "null_if_empty")]
    pub labels: Labels,
    pub mountpoint: String,
    pub name: String,
    #[serde(serialize_with = "null_if_empty")]
    pub options: Labels,
    pub scope: String,
    /// What the driver reports. Present only for a replicated volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<serde_json::Value>,
    /// Present only in `GET /system/df`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_data: Option<UsageData>,
}

/// The route that lists the local volumes of all nodes.
pub const LOCATIONS_PATH: &str = "/skep/v1/volumes";

/// One node's copy of a local volume, in the response of [`LOCATIONS_PATH`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Location {
    pub name: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub hostname: String,
    /// The services that last ran with this copy.
    pub services: Vec<String>,
    /// A service has last run with this copy, even if that has been removed since.
    pub was_used: bool,
    /// The tasks that run with this copy and have left their data on another node.
    pub warnings: Vec<String>,
    /// It is the primary of a replicated volume.
    pub is_replicated: bool,
    /// Some of its files whose content has changed without a write.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
}

/// A volume's disk usage. dockerd reports -1 for a value that it does not know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UsageData {
    /// The number of containers that mount the volume.
    pub ref_count: i64,
    /// Bytes.
    pub size: i64,
}

/// The response of `GET /volumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListResponse {
    pub volumes: Vec<Volume>,
    #[serde(serialize_with = "null_if_empty")]
    pub warnings: Vec<String>,
}

/// The body of `POST /volumes/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateRequest {
    /// Settings of a CSI volume. skep rejects them without reading them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume_spec: Option<serde_json::Value>,
    pub driver: String,
    pub driver_opts: Labels,
    pub labels: Labels,
    pub name: String,
}

/// The response of `POST /volumes/prune`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PruneResponse {
    /// Bytes.
    pub space_reclaimed: i64,
    #[serde(serialize_with = "null_if_empty")]
    pub volumes_deleted: Vec<String>,
}
