//! What the routes for backups and restores exchange, beside the backup itself.

use serde::{Deserialize, Serialize};
use skep_model::Contact;
use skep_model::backup::{BackupLog, DataPlace, HeldCopy, SavedData, SavedVolume};
use skep_model::identity::DataCopy;
use std::collections::{BTreeMap, BTreeSet};

/// `GET` returns the swarm's state, unencrypted.
pub const BACKUP_PATH: &str = "/skep/v1/swarm/backup";
/// `POST` takes that state as its body, and the JSON of `POST /swarm/init` as the parameter `init`.
pub const RESTORE_PATH: &str = "/skep/v1/swarm/restore";
/// `GET` returns a [`Position`].
pub const POSITION_PATH: &str = "/skep/v1/swarm/position";
/// `GET` returns a [`BackupAge`]. `POST` records a backup, which had the volumes if `volumes` is set.
/// Its body may be a `CompleteBackup`.
pub const LATEST_PATH: &str = "/skep/v1/swarm/backup/latest";
/// `GET` gives the data the mark of a backup, and returns an [`Inventory`].
pub const INVENTORY_PATH: &str = "/skep/v1/swarm/backup/volumes";
/// `GET` returns one instant of the volumes `name`, which repeats, on the node with the ID `node`.
/// Each `bound` is the JSON of a path to record too, and each `without` is `SERVICE/PATH` for a part of own files
/// to leave out. The response has the frames of a volume's export,
/// and `maxPauseMs` limits the pause.
pub const RECORDING_PATH: &str = "/skep/v1/swarm/backup/recording";

/// `POST` begins a restore with volumes, and returns a [`RestoreSession`]. The body is a line with
/// the JSON list of the backup's volumes, and then the state. `init` is as for [`RESTORE_PATH`].
pub const BEGIN_PATH: &str = "/skep/v1/swarm/restore/begin";
/// `POST` takes a recording, or with `tar` one volume's archive. `session` names the restore. Each
/// `volume` is `NUMBER:NAME`, and selects one to keep.
pub const STAGE_PATH: &str = "/skep/v1/swarm/restore/volumes";
/// `POST` takes the same as [`BEGIN_PATH`] and `session`, and returns a [`RestoreReport`].
pub const FINISH_PATH: &str = "/skep/v1/swarm/restore/finish";
/// `POST` deletes what the restore `session` has sent.
pub const CANCEL_PATH: &str = "/skep/v1/swarm/restore/cancel";

/// The same four steps put volumes and paths onto one node of a swarm that runs. `POST` takes a
/// [`Replacement`], and returns a [`RestoreSession`].
pub const REPLACE_BEGIN_PATH: &str = "/skep/v1/data/replace/begin";
/// `POST` takes a [`Replacement`], and returns the [`DataCopy`] that the node has for each number.
pub const REPLACE_LOOK_PATH: &str = "/skep/v1/data/replace/look";
/// `POST` as for [`STAGE_PATH`]. With `archive`, it takes a user's tar, of which `move` may name one directory.
pub const REPLACE_STAGE_PATH: &str = "/skep/v1/data/replace/stage";
/// `POST` has the node stage restore points as `session`. It takes their sources by the volumes' names, and
/// returns whether all are staged. The node goes on meanwhile, so the request may be repeated.
pub const REPLACE_FETCH_PATH: &str = "/skep/v1/data/replace/fetch";
/// `POST` puts the files of `session` in place, and returns a sentence about each older copy that it
/// has kept. With `check`, it only fails if it could not. The status is 503 while a container stops.
/// With `keep`, it keeps all older copies. After `hold`, the session outlasts a power cut and this step, which may then be repeated.
pub const REPLACE_FINISH_PATH: &str = "/skep/v1/data/replace/finish";
/// `POST` deletes what `session` has sent.
pub const REPLACE_CANCEL_PATH: &str = "/skep/v1/data/replace/cancel";
/// `POST` hands a restore to the leader. `GET` returns a list with the latest one, if there is one.
/// `DELETE` forgets the restore `id`, if it has ended.
pub const DATA_RESTORE_PATH: &str = "/skep/v1/data/restore";
/// `GET` returns [`DataPlaces`].
pub const DATA_PATH: &str = "/skep/v1/data";
/// `GET` returns the [`FoundSource`] that this node has at each `path`, by that path.
pub const SOURCES_PATH: &str = "/skep/v1/data/sources";
/// The label of a saved path that belongs to a project, and to which no service writes.
pub const READ_ONLY_LABEL: &str = "read-only";

pub use skep_model::stack::RESTORE_SOURCE;

/// Maximum size of the JSON list of a backup's volumes.
pub const VOLUME_LIST_BYTES_MAX: usize = 16 << 20;

/// Set on a backup if no leader confirmed that it has the latest changes.
pub const UNCONFIRMED_HEADER: &str = "skep-unconfirmed";

/// How far one node has followed its swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Position {
    pub term: u64,
    pub index: u64,
    /// The node has the swarm's state.
    pub is_manager: bool,
    /// The leader that the node knows.
    pub leader: Option<Contact>,
    /// The node's copies of replicated volumes.
    pub copies: BTreeMap<String, HeldCopy>,
}

/// How long ago the swarm was backed up, by the leader's clock. `None` means never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupAge {
    pub seconds: Option<i64>,
    /// The same for the last backup that had the volumes.
    pub volumes_seconds: Option<i64>,
    /// A service has data in a named volume, or in a path of a node.
    pub needs_volumes: bool,
    /// The services' data that the last backup lacks, each as `TITLE` or `TITLE on HOST`.
    pub unsaved: BTreeSet<String>,
    pub log: BackupLog,
    /// The fleet makes a backup each night.
    pub is_scheduled: bool,
}

/// The named volumes of a swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Inventory {
    pub volumes: Vec<ListedVolume>,
    /// A sentence about each node that did not answer, and each replica that stands in.
    pub warnings: Vec<String>,
    /// The volumes that the backup should have and cannot get.
    pub missing: Vec<MissingVolume>,
    /// The hostnames of the nodes that are not down, and did not list their volumes.
    pub unlisted: Vec<String>,
    pub omissions: Vec<Omission>,
    /// A sentence about each large volume or path.
    pub sizes: Vec<String>,
    /// Always true: the backup has the paths that services bind too. A client of 0.5.0 copies this into
    /// the backup.
    pub has_paths: bool,
}

impl Inventory {
    /// Describes a complete backup of these volumes, for the fleet's record.
    pub fn saved_data(&self) -> Vec<SavedData> {
        let saved = self
            .volumes
            .iter()
            .map(|ListedVolume { volume, copy, .. }| SavedData {
                title: volume.title().to_owned(),
                node: (!volume.is_replicated).then(|| volume.node.clone()),
                identity: copy.as_ref().and_then(|copy| copy.identity.clone()),
            });
        saved.collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedVolume {
    pub volume: SavedVolume,
    /// A node's volumes with the same group belong in one recording.
    pub group: String,
    /// Some of its files whose content has changed without a write.
    pub damaged: Vec<String>,
    /// Why its files are not the ones that its service has written.
    pub doubts: Vec<String>,
    /// The node has only a replica, which its export route serves.
    pub is_replica: bool,
    /// `None` for a single file, a read-only source, and a replica.
    pub copy: Option<DataCopy>,
    /// `None` for a replica.
    pub size: Option<Measured>,
}

/// Something that a backup leaves out. Backup files store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Omission {
    /// The stacks that it concerns, or none if it may concern any. The empty name stands for what
    /// is in no stack.
    pub stacks: BTreeSet<String>,
    pub text: String,
}

/// The sum of the sizes of some files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Measured {
    pub bytes: u64,
    /// The node has not seen them all.
    pub is_partial: bool,
}

/// The files of one container that are in no named volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerFiles {
    pub name: String,
    pub stack: String,
    pub is_standalone: bool,
    pub is_lasting: bool,
    /// The name under which a backup has the own files of a lasting container. `None` if it has none.
    pub own_files: Option<String>,
    pub image: String,
    /// Where the writable layer of any other container has data.
    pub written: Vec<String>,
    /// The size of either.
    pub size: Measured,
    /// The targets of its anonymous volumes that have files.
    pub anonymous: Vec<String>,
    /// The paths of the node that it may write to.
    pub bound: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MissingVolume {
    pub volume: SavedVolume,
    pub reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreSession {
    #[serde(rename = "ID")]
    pub id: String,
    /// The numbers of the volumes that no surviving node has.
    pub wanted: Vec<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreReport {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// A sentence about each volume.
    pub notes: Vec<String>,
    /// What the user must still do.
    pub warnings: Vec<String>,
}

/// The volumes and paths whose files one node is to replace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replacement {
    /// By their numbers in the backup, with the names that they are to have.
    pub volumes: BTreeMap<usize, SavedVolume>,
    /// Those that have files now are replaced, where the request would be refused.
    pub replaces_files: bool,
    /// The replaced files stay under another name.
    pub keeps_files: bool,
    /// The replicated volumes that have lost their primary. The leader gives them to this node before the exchange.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without_primary: BTreeSet<String>,
    /// The files are a local restore point, which stays for as long as the leader has its record.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_point: bool,
    /// A backup has all present files that last changed before this time on the node's clock. The node deletes those
    /// if it has no room for `needed_bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub saved_until: Option<skep_model::WallTime>,
    pub needed_bytes: u64,
}

/// Where the swarm has data outside its named volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataPlaces {
    pub paths: Vec<DataPlace>,
    pub points: Vec<HeldPoints>,
    /// The directories whose data has moved into a project's volume.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_paths: Vec<String>,
    /// The image with which each service has last started on its data, by the service's name.
    pub images: BTreeMap<String, String>,
}

/// One node's restore points of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HeldPoints {
    pub volume: String,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub hostname: String,
    pub count: usize,
}

/// What a node finds at a path that services bind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FoundPath {
    File,
    Directory {
        /// The mount points below it, relative to it.
        mounts: Vec<String>,
        /// The node's data directory, if that is below it.
        data_dir: Option<String>,
        /// The mount point of its file system, unless that is the root.
        #[serde(default)]
        disk: String,
    },
    /// A socket, a device, or a part of the node's data directory.
    NoData,
    Missing,
    /// The node cannot read it, for this reason.
    Unavailable(String),
}

/// What a node finds at a path that a service binds read-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FoundSource {
    pub found: FoundPath,
    /// It is a directory without entries.
    pub is_empty: bool,
    /// The Compose files of the project that it is in. Empty for a path outside any project.
    pub compose_files: Vec<String>,
}
