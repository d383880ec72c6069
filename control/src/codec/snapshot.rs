//! The bytes of a snapshot: the version marker and four sections. Backups contain snapshots that end
//! after any section, so the later three have defaults for ever.

use super::marker::{add_marker, split_marker};
use super::{Malformed, encode, split};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::*;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The cluster state without its indexes.
pub(crate) struct Snapshot {
    /// The format version that it needs.
    pub(crate) format: u16,
    pub(crate) version: u64,
    pub(crate) cluster: Option<Cluster>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) services: Vec<Service>,
    pub(crate) revisions: Vec<Arc<Revision>>,
    pub(crate) assignments: Vec<Assignment>,
    pub(crate) networks: Vec<Network>,
    pub(crate) removed: BTreeMap<NodeId, u64>,
    pub(crate) time: WallTime,
    pub(crate) lock: Lock,
    pub(crate) cursors: Cursors,
    pub(crate) attachments: Vec<Attachment>,
    pub(crate) files: Vec<Arc<StoredFile>>,
}

/// The allocation cursors for each network's addresses and for VNIs. They are replicated, so every
/// manager continues from the same position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursors {
    /// The last allocated address of each family.
    pub(crate) addresses: BTreeMap<NetworkId, [Option<IpAddr>; 2]>,
    pub(crate) vni: u32,
}

impl Snapshot {
    pub(crate) fn into_bytes(self) -> Vec<u8> {
        let base = BaseSection {
            version: self.version,
            cluster: self.cluster,
            nodes: self.nodes,
            services: self.services,
            revisions: self.revisions,
            assignments: self.assignments,
            networks: self.networks,
            removed: self.removed,
            time: self.time,
        };
        let locking = LockSection { lock: self.lock };
        let networking = NetworkSection {
            cursors: self.cursors,
            attachments: self.attachments,
        };
        let stored = FileSection { files: self.files };
        add_marker(self.format, encode(&(base, locking, networking, stored)))
    }

    pub(crate) fn read(bytes: &[u8]) -> Result<Self, Malformed> {
        let (format, bytes) = split_marker(bytes);
        let (base, rest) = split::<BaseSection>(bytes)?;
        let (locking, rest) = later_section::<LockSection>(rest)?;
        let (networking, rest) = later_section::<NetworkSection>(rest)?;
        let (stored, _) = later_section::<FileSection>(rest)?;
        Ok(Self {
            format,
            version: base.version,
            cluster: base.cluster,
            nodes: base.nodes,
            services: base.services,
            revisions: base.revisions,
            assignments: base.assignments,
            networks: base.networks,
            removed: base.removed,
            time: base.time,
            lock: locking.lock,
            cursors: networking.cursors,
            attachments: networking.attachments,
            files: stored.files,
        })
    }
}

fn later_section<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<(T, &[u8]), Malformed> {
    match bytes {
        [] => Ok((T::default(), bytes)),
        _ => split(bytes),
    }
}

#[derive(Serialize, Deserialize)]
struct BaseSection {
    version: u64,
    cluster: Option<Cluster>,
    nodes: Vec<Node>,
    services: Vec<Service>,
    revisions: Vec<Arc<Revision>>,
    assignments: Vec<Assignment>,
    networks: Vec<Network>,
    removed: BTreeMap<NodeId, u64>,
    time: WallTime,
}

#[derive(Default, Serialize, Deserialize)]
struct LockSection {
    lock: Lock,
}

#[derive(Default, Serialize, Deserialize)]
struct NetworkSection {
    cursors: Cursors,
    attachments: Vec<Attachment>,
}

#[derive(Default, Serialize, Deserialize)]
struct FileSection {
    files: Vec<Arc<StoredFile>>,
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<(BaseSection, LockSection, NetworkSection, FileSection)>(
            "raft-snapshot",
        );
    }
}
