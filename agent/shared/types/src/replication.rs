//! The routes of replicated volumes.

use serde::{Deserialize, Serialize};
use skep_control::model::NodeId;

/// `GET` shows all volumes or `?name=`, and `POST` takes a `VolumeRequest`. Both return a `VolumeReply`.
pub const PATH: &str = "/skep/v1/replicated-volumes";
/// `POST` with `?name=` and optionally `verify=1`. Returns a [`SyncResponse`] when the rounds have ended.
pub const SYNC_PATH: &str = "/skep/v1/replicated-volumes/sync";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SyncResponse {
    /// The number of replicas that the volume should have.
    pub wanted: usize,
    pub replicas: Vec<SyncedCopy>,
}

/// The result of one replica's round.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SyncedCopy {
    #[serde(rename = "NodeID")]
    pub node_id: NodeId,
    pub files: u64,
    pub bytes: u64,
    pub sent_bytes: u64,
    /// Some of the paths that differed although they had not changed.
    pub repaired: Vec<String>,
    pub error: Option<String>,
}
