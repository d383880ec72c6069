//! The routes of replicated volumes.

use serde::{Deserialize, Serialize};
use skep_model::NodeId;
use skep_model::Notice;
use skep_model::replication::RestorePoint;
use std::collections::BTreeMap;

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
    /// Some of the paths that had rotted or vanished on the replica.
    pub repaired: Vec<String>,
    /// Some of the primary's files whose content has changed without a write.
    pub damaged: Vec<String>,
    pub error: Option<String>,
}

/// `GET` with `?name=` returns a [`PointList`].
pub const POINTS_PATH: &str = "/skep/v1/replicated-volumes/points";
/// `POST` with `?name=` reads every point, and returns a [`PointCheck`].
pub const VERIFY_POINTS_PATH: &str = "/skep/v1/replicated-volumes/points/verify";
/// `POST` takes a [`Restore`] and returns a [`Restoring`].
pub const RESTORE_PATH: &str = "/skep/v1/replicated-volumes/restore";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PointList {
    /// The oldest is first. One that several nodes have is listed once.
    pub points: Vec<RestorePoint>,
    /// Why the list may be incomplete.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PointCheck {
    pub intact: usize,
    /// A sentence about each point that is damaged, and each node that could not read its points.
    pub failures: Vec<String>,
}

/// Names a volume and a point, or else a stack, and optionally a revision and a point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Restore {
    pub volume: String,
    pub point: String,
    pub stack: String,
    pub revision: Option<u64>,
    /// The stack returns to the instant of `point`: with each volume that has that point, and to the
    /// revision that ran then. Only a leader that serves timelines knows this.
    pub is_instant: bool,

    /// The files that it replaces become local volumes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_files: bool,
    /// Only chooses the points.
    pub dry_run: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Restoring {
    /// By the name of the volume, or by the path.
    pub points: BTreeMap<String, RestorePoint>,
    /// The revision that a stack returns to.
    pub revision: Option<u64>,
    /// That of the restore which the leader has begun.
    #[serde(rename = "ID")]
    pub id: u64,
    /// What the user should know about the choice of the points.
    pub notes: Vec<Notice>,
}
