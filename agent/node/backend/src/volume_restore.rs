//! What the steps of a restore with volumes take and return.

use skep_control::request::SwarmRestore;
use skep_model::NodeId;
use skep_model::backup::{SavedVolume, VolumePlan};
use std::collections::BTreeMap;
use std::io::Read;

pub struct RestoreWithVolumes {
    pub swarm: Box<SwarmRestore>,
    /// A volume's number is its place in this list.
    pub volumes: Vec<SavedVolume>,
}

pub struct RestoreProgress {
    pub session: String,
    /// The restoring node.
    pub node: NodeId,
    pub plan: VolumePlan,
}

pub struct VolumeUpload {
    /// The names of the volumes to keep, by their numbers.
    pub names: BTreeMap<usize, String>,
    pub format: UploadFormat,
    pub data: Box<dyn Read + Send>,
}

pub enum UploadFormat {
    Recording,
    /// One volume's section of a backup.
    Tar,
    /// A user's tar for one volume, which may be compressed.
    Archive {
        moved: Option<MovedDirectory>,
    },
}

/// The one directory of an archive that an import takes, and where the volume gets it. Both paths
/// are relative, and have no `..`.
pub struct MovedDirectory {
    pub from: std::path::PathBuf,
    pub to: std::path::PathBuf,
}

/// What a node does with the files that it has staged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finish {
    /// It only fails if it could not put them in place.
    Check,
    Exchange,
    /// It keeps the replaced files under other names, also if the session does not require that.
    ExchangeAndKeep,
}
