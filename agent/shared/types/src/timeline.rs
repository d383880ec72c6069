//! A project's timeline: its releases, other changes, restore points, backups, failovers and kept files.

use serde::{Deserialize, Serialize};
use skep_model::WallTime;
use skep_model::stack::RevisionStatus;
use std::collections::BTreeSet;

/// The response of `GET /skep/v1/stacks/{name}/timeline`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Timeline {
    /// The oldest is first.
    pub entries: Vec<Entry>,
    /// Why entries may be missing.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Entry {
    /// What `compose rollback` takes. Only kept files on different boards can share one.
    pub name: String,
    pub kind: EntryKind,
    pub time: WallTime,
    /// A release's own revision, or the one that ran at a point, if the history still has it.
    pub revision: Option<u64>,
    /// Only a release has one.
    pub status: Option<RevisionStatus>,
    /// The project runs this release.
    pub is_current: bool,
    /// The volumes of a point or a failover.
    pub volumes: BTreeSet<String>,
    /// The hostname of the board with the kept files, or with a failover's later writes.
    pub board: String,
    pub description: String,
    /// How to get at the data of an entry that no rollback returns to.
    pub advice: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EntryKind {
    Release,
    /// An operation that has made no release, such as a stop or a rollback.
    Change,
    Point,
    Backup,
    Failover,
    Kept,
    /// A kind of a later version.
    #[default]
    #[serde(other)]
    Other,
}

impl EntryKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Change => "change",
            Self::Point => "point",
            Self::Backup => "backup",
            Self::Failover => "failover",
            Self::Kept => "kept",
            Self::Other => "other",
        }
    }
}
