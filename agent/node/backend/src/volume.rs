//! A named volume of this node.

use skep_model::{Labels, WallTime};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    /// The volume's directory on the host.
    pub mountpoint: String,
    pub created: WallTime,
    pub labels: Labels,
    pub options: Labels,
    /// The volume was created without a name.
    pub anonymous: bool,
    /// Number of containers, running or not, that mount the volume.
    pub users: usize,
    /// Size in bytes, computed only on request.
    pub size: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeCreate {
    pub name: String,
    /// Empty is `local`.
    pub driver: String,
    pub labels: Labels,
    pub options: Labels,
}
