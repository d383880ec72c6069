//! Bodies of the routes below `/skep/v1/volumes/{name}` that move a volume as a tar.

use serde::{Deserialize, Serialize};

/// The response of `export` has the frames of Docker's `attach`. This stream has the tar.
pub const DATA_STREAM: u8 = 1;
/// Each frame of this stream has one [`ExportStatus`].
pub const STATUS_STREAM: u8 = 2;

/// The response of `GET holder`: the node that an export or import would use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Holder {
    /// Empty without a swarm.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub hostname: String,
    /// Why services may not use the volume on this node.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExportStatus {
    pub status: String,
    /// Bytes. The total is an estimate, or 0.
    pub current: u64,
    pub total: u64,
    /// If not empty, the export has failed.
    pub error: String,
    /// The data that follows is a recording, and not the tar. Only a request with `recording` may get one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_recording: bool,
    /// The archive is complete.
    pub done: bool,
    /// With `done`: the longest pause of the volume's containers.
    pub pause_ms: u64,
}
