//! Serializes the cluster state as the snapshot that starts a compacted log.

use super::*;
use postcard::{DeserializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;

/// The state without its indexes, which are rebuilt on load. Add fields only at the end.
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

/// The second snapshot section, appended after `BaseSection`, where older readers ignore it. Absent
/// in older snapshots.
#[derive(Default, Serialize, Deserialize)]
struct LockSection {
    lock: Lock,
}

/// The third snapshot section.
#[derive(Default, Serialize, Deserialize)]
struct NetworkSection {
    cursors: Cursors,
    attachments: Vec<Attachment>,
}

/// The fourth snapshot section.
#[derive(Default, Serialize, Deserialize)]
struct FileSection {
    files: Vec<Arc<StoredFile>>,
}

impl State {
    /// Serializes the state as postcard, prefixed with the format version that it needs.
    pub fn to_snapshot(&self) -> Vec<u8> {
        self.to_snapshot_without(None)
    }

    /// The same, but leaves out one secret or record.
    pub(super) fn to_snapshot_without(&self, omitted: Option<&FileId>) -> Vec<u8> {
        let base = BaseSection {
            version: self.version,
            cluster: self.cluster.clone(),
            nodes: self.nodes.values().cloned().collect(),
            services: self.services.values().cloned().collect(),
            revisions: self.revisions.values().cloned().collect(),
            assignments: self.assignments.values().cloned().collect(),
            networks: self.networks.values().cloned().collect(),
            removed: self.removed.clone(),
            time: self.time,
        };
        let locking = LockSection {
            lock: self.lock.clone(),
        };
        let networking = NetworkSection {
            cursors: self.cursors.clone(),
            attachments: self.attachments.values().cloned().collect(),
        };
        let files = self.files.values();
        let stored = FileSection {
            files: files
                .filter(|file| Some(&file.id) != omitted)
                .cloned()
                .collect(),
        };
        // In-memory serialization cannot fail for types without maps of unknown length.
        let bytes = postcard::to_vec(&(base, locking, networking, stored));
        let bytes = bytes.expect("the state encodes");
        add_marker(self.required_version(), bytes)
    }

    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are corrupt, or were written in a newer format.
    pub fn from_snapshot(
        bytes: &[u8],
    ) -> Result<Self, DeserializerError<UnexpectedEnd, Infallible>> {
        let (format, bytes) = split_marker(bytes);
        let (base, rest) = postcard::take_from_bytes::<BaseSection>(bytes)?;
        let (locking, rest) = match rest {
            [] => (LockSection::default(), rest),
            rest => postcard::take_from_bytes::<LockSection>(rest)?,
        };
        let (networking, rest) = match rest {
            [] => (NetworkSection::default(), rest),
            rest => postcard::take_from_bytes::<NetworkSection>(rest)?,
        };
        let stored: FileSection = match rest {
            [] => FileSection::default(),
            rest => postcard::from_bytes(rest)?,
        };
        let mut state = Self {
            version: base.version,
            cluster: base.cluster,
            removed: base.removed,
            time: base.time,
            lock: locking.lock,
            format_offset: format - FIRST_VERSION,
            ..Self::default()
        };
        for node in base.nodes {
            state.put_node(node);
        }
        for service in base.services {
            let name = service.spec.name.clone();
            state.reindex_addresses(&[], &service.virtual_ips);
            state.totals.add_service(&service);
            state.service_names.insert(name, service.id.clone());
            state.services.insert(service.id.clone(), service);
        }
        for revision in base.revisions {
            state.put_revision(revision);
        }
        for assignment in base.assignments {
            state.put_assignment(assignment);
        }
        for network in base.networks {
            state.index_network(&network);
            state.networks.insert(network.id.clone(), network);
        }
        for attachment in networking.attachments {
            state.attach(attachment);
        }
        for file in stored.files {
            state.put_file(Arc::unwrap_or_clone(file));
        }
        state.cursors = networking.cursors;
        Ok(state)
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<(BaseSection, LockSection, NetworkSection, FileSection)>(
            "raft-snapshot",
        );
        skep_compat::bytes("raft-version-mark", &add_marker(2, vec![7]));
    }
}
