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
    /// The data is one volume's tar, and not a recording.
    pub is_tar: bool,
    pub data: Box<dyn Read + Send>,
}
