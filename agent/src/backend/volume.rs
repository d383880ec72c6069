//! A named volume of this node.

use skep_control::model::{Labels, WallTime};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) driver: String,
    /// The volume's directory on the host.
    pub(crate) mountpoint: String,
    pub(crate) created: WallTime,
    pub(crate) labels: Labels,
    pub(crate) options: Labels,
    /// The volume was created without a name.
    pub(crate) anonymous: bool,
    /// Number of containers, running or not, that mount the volume.
    pub(crate) users: usize,
    /// Size in bytes, computed only on request.
    pub(crate) size: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct VolumeCreate {
    pub(crate) name: String,
    /// Empty is `local`.
    pub(crate) driver: String,
    pub(crate) labels: Labels,
    pub(crate) options: Labels,
}
