//! The volumes in a backup, what a restore does with them, and the record of the last backup.

use crate::model::replication::Holdings;
use crate::model::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// When the swarm was last backed up, by the leader's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastBackup {
    pub time: WallTime,
    /// The last backup that had the volumes, which may be an earlier one.
    pub with_volumes: Option<WallTime>,
}

/// One node's volume in a backup. Backup files store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SavedVolume {
    pub name: String,
    pub node: NodeId,
    pub hostname: String,
    pub labels: Labels,
    pub is_replicated: bool,
    /// The backup has every write before this time on the node's clock. `NEVER` if that is unknown.
    pub current_at: WallTime,
}

/// What a node has of one replicated volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldCopy {
    pub held: Holdings,
    /// The primary's wall time at the replica's last change.
    pub changed: WallTime,
}

/// A node that answers before a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survivor {
    /// By the volume's name. `None` if the node's version does not tell.
    pub copies: Option<BTreeMap<String, HeldCopy>>,
}

/// What a restore does with the volumes of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumePlan {
    /// The name on the restoring node of each volume that it takes, by its number in the backup.
    pub names: BTreeMap<usize, String>,
    /// A sentence for the user about each volume.
    pub notes: Vec<String>,
    /// What the user must still do.
    pub warnings: Vec<String>,
}
