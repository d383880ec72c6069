//! The volumes in a backup, what a restore does with them, and the record of the last backup.

use crate::identity::DataIdentity;
use crate::replication::Holdings;
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// When the swarm was last backed up, by the leader's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastBackup {
    pub time: WallTime,
    /// The last backup that had the volumes, which may be an earlier one.
    pub with_volumes: Option<WallTime>,
}

/// The fleet's recent complete backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupLog {
    /// The oldest comes first.
    pub entries: Vec<LoggedBackup>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LoggedBackup {
    /// By the leader's clock.
    pub time: WallTime,
    /// Where it went. Empty if the client has not said so.
    pub target: String,
    /// The stacks that it has with all their data.
    pub stacks: BTreeSet<String>,
}

/// What a client says of a backup that it has completed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CompleteBackup {
    /// Every viewer may read it, so it has no credentials.
    pub target: String,
    /// `None` for a backup without the volumes.
    pub data: Option<Vec<SavedData>>,
}

/// A volume or a path that a backup has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SavedData {
    pub title: String,
    /// `None` for a replicated volume.
    pub node: Option<NodeId>,
    pub identity: Option<DataIdentity>,
}

/// The data of the last backup that had the volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackedUpData {
    /// It differs from that in [`LastBackup`] once an older version has made or recorded a backup.
    pub time: WallTime,
    pub data: Vec<SavedData>,
}

/// A path of a node in which a service has data.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataPlace {
    pub path: String,
    /// Where the service mounts it.
    pub target: String,
    pub node: NodeId,
    pub hostname: String,
    pub service: String,
    pub stack: String,
    /// The volume whose driver options bind the path, if the service does not bind it itself.
    pub volume: Option<String>,
    /// The service has not been removed.
    pub is_in_use: bool,
    /// The service's label excludes it from backups.
    pub is_excluded: bool,
}

/// One node's volume in a backup, or one of its paths. Backup files store it.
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
    /// Set for a path of the node. Version 0.3.0 restores its files as the volume `name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound: Option<BoundPath>,
    /// Its node had the directory of the volumes on a disk of its own.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_on_own_disk: bool,
    /// What the restored files are to carry. A restore takes it from the backup's index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<DataIdentity>,
}

/// A directory or file of a node that services bind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BoundPath {
    pub path: String,
    /// The backup has it as a directory with only this file.
    pub is_file: bool,
    /// The paths below it that the backup lacks, relative to it. A restore leaves them as they are.
    pub without: Vec<String>,
    /// The mount point of its file system, unless that is the root.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// The directory of the project that it is in. A restore that creates it gives it that owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<project_files::OwnedDirectory>,
}

impl BoundPath {
    /// Returns true if the backup of this path has `path`.
    pub fn covers(&self, path: &Path) -> bool {
        let relative = path.strip_prefix(&self.path);
        relative.is_ok_and(|relative| !self.without.iter().any(|left| relative.starts_with(left)))
    }
}

impl SavedVolume {
    /// Describes a volume of which only the name is known.
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Returns what the user calls it: a volume's name, or a path.
    pub fn title(&self) -> &str {
        self.bound.as_ref().map_or(&self.name, |bound| &bound.path)
    }
}

/// What one recording has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedData {
    /// Volumes, and the own files of containers.
    pub names: Vec<String>,
    pub paths: Vec<BoundPath>,
    /// What it leaves out of own files, each as `SERVICE/PATH`.
    pub without: Vec<String>,
}

/// A nightly backup cuts each file at the multiples of this many bytes.
pub const PIECE_BYTES: usize = 256 << 10;
/// The most stamps, and the most pieces, of a [`RecordingBasis`]. The pieces stand for up to 512 GiB.
pub const BASIS_ENTRIES_MAX: usize = 2 << 20;

/// What the receiver of a recording has already. Both lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingBasis {
    /// A file that still has one of these stamps is unchanged, and is not read.
    pub stamps: Vec<u64>,
    /// The start of each piece's SHA-256. Such a piece is named by its position here, and not sent.
    pub pieces: Vec<[u8; 16]>,
}

impl RecordingBasis {
    pub fn shorten(sha256: &[u8]) -> [u8; 16] {
        sha256.first_chunk().copied().unwrap_or_default()
    }
}

/// Returns the name under which a backup has a path. It is valid for a volume.
pub fn name_of_path(path: &str) -> String {
    /// Leaves room for the rest within the limit of a replica's name.
    const CHARS_MAX: usize = 60;
    let last = path.rsplit('/').next().unwrap_or_default();
    let plain = last.chars().filter(char::is_ascii_alphanumeric);
    let plain: String = plain.take(CHARS_MAX).collect();
    format!("bound-{plain}-{:08x}", crc32c::crc32c(path.as_bytes()))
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
    /// By the volume's name.
    pub copies: BTreeMap<String, HeldCopy>,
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
