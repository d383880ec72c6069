//! What a node reports to the leader about its disk and its volumes. The leader keeps it in memory.

use crate::*;

/// Maximum number of volumes that a node reports. With more, the leader knows only those that
/// tasks have used.
pub const VOLUMES_MAX: usize = 1_024;

/// Where a volume's files are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeBacking {
    /// On a disk of the node.
    Local,
    /// On a server or in memory, so a task loses nothing by moving to another node.
    Elsewhere,
}

impl VolumeBacking {
    /// Returns the backing of a volume with these options of the driver `local`.
    pub fn of(options: &Labels) -> Self {
        match options.get("type").map_or("", String::as_str) {
            "nfs" | "nfs4" | "cifs" | "smb3" | "ceph" | "glusterfs" | "9p" | "tmpfs" | "ramfs" => {
                Self::Elsewhere
            }
            _ => Self::Local,
        }
    }
}

/// What a node reports of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeFacts {
    pub backing: VolumeBacking,
    /// Tells the volume from an earlier one of its name. `NEVER` if its record was lost.
    pub created: WallTime,
}

impl VolumeFacts {
    pub fn new(options: &Labels, created: WallTime) -> Self {
        let backing = VolumeBacking::of(options);
        Self { backing, created }
    }
}

/// A node's named volumes.
pub type VolumeInventory = BTreeMap<String, VolumeFacts>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStorage {
    /// Why the node cannot write to its data directory, and so cannot start a task.
    pub disk_error: Option<String>,
    /// `None` if the node has not listed them.
    pub volumes: Option<VolumeInventory>,
    pub paths: PathInventory,
    /// Its copies of replicated volumes. `None` until it has read them.
    pub copies: Option<replication::CopyReports>,
    /// `None` until it has read its copies.
    pub notes: Option<replication::StorageNotes>,
    /// `None` until it has looked at its services' data.
    pub data: Option<data_report::DataReport>,
}

impl NodeStorage {
    pub fn backing(&self, volume: &str) -> Option<VolumeBacking> {
        Some(self.volumes.as_ref()?.get(volume)?.backing)
    }

    pub fn created(&self, volume: &str) -> Option<WallTime> {
        let created = self.volumes.as_ref()?.get(volume)?.created;
        (created != WallTime::NEVER).then_some(created)
    }

    /// Returns true if the node is known to have no local volume of this name.
    pub fn lacks(&self, volume: &str) -> bool {
        self.volumes.is_some() && self.backing(volume) != Some(VolumeBacking::Local)
    }
}

/// Returns the name of a *kept* volume: an anonymous one, or one that the image declares, which the
/// tasks of a Compose project's slot get again and again.
pub fn kept_volume_name(service: &str, slot: u64, target: &str) -> String {
    let hash = crc32c::crc32c(target.trim_end_matches('/').as_bytes());
    format!("{}{hash:08x}", kept_volume_prefix(service, slot))
}

/// Returns true for `SERVICE.SLOT.HASH`.
pub fn is_kept_volume_of(service: &str, volume: &str) -> bool {
    let rest = volume.strip_prefix(service);
    let parts = rest.and_then(|rest| rest.strip_prefix('.')?.split_once('.'));
    parts.is_some_and(|(slot, hash)| {
        slot.parse::<u64>().is_ok() && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

pub fn kept_volume_prefix(service: &str, slot: u64) -> String {
    format!("{service}.{slot}.")
}
