//! Serializes the cluster state as the snapshot that starts a compacted log.

use super::*;
use crate::codec::{Malformed, Snapshot};

impl State {
    /// Serializes the state with the format version that it needs.
    pub fn to_snapshot(&self) -> Vec<u8> {
        self.to_snapshot_without(None)
    }

    /// The same, but leaves out one secret or record.
    pub(super) fn to_snapshot_without(&self, omitted: Option<&FileId>) -> Vec<u8> {
        let files = self.files.values();
        let files = files.filter(|file| Some(&file.id) != omitted);
        let snapshot = Snapshot {
            format: self.required_version(),
            version: self.version,
            cluster: self.cluster.clone(),
            nodes: self.nodes.values().cloned().collect(),
            services: self.services.values().cloned().collect(),
            revisions: self.revisions.values().cloned().collect(),
            assignments: self.assignments.values().cloned().collect(),
            networks: self.networks.values().cloned().collect(),
            removed: self.removed.clone(),
            time: self.time,
            lock: self.lock.clone(),
            cursors: self.cursors.clone(),
            attachments: self.attachments.values().cloned().collect(),
            files: files.cloned().collect(),
        };
        snapshot.into_bytes()
    }

    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are corrupt, or were written in a newer format.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, Malformed> {
        let snapshot = Snapshot::read(bytes)?;
        let mut state = Self {
            version: snapshot.version,
            cluster: snapshot.cluster,
            removed: snapshot.removed,
            time: snapshot.time,
            lock: snapshot.lock,
            format_offset: snapshot.format - FIRST_VERSION,
            ..Self::default()
        };
        for node in snapshot.nodes {
            state.put_node(node);
        }
        for service in snapshot.services {
            let name = service.spec.name.clone();
            state.reindex_addresses(&[], &service.virtual_ips);
            state.totals.add_service(&service);
            state.service_names.insert(name, service.id.clone());
            state.services.insert(service.id.clone(), service);
        }
        for revision in snapshot.revisions {
            state.put_revision(revision);
        }
        for assignment in snapshot.assignments {
            state.put_assignment(assignment);
        }
        for network in snapshot.networks {
            state.index_network(&network);
            state.networks.insert(network.id.clone(), network);
        }
        for attachment in snapshot.attachments {
            state.attach(attachment);
        }
        for file in snapshot.files {
            state.put_file(Arc::unwrap_or_clone(file));
        }
        state.cursors = snapshot.cursors;
        Ok(state)
    }
}
