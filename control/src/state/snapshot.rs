//! Serializes the cluster state as the snapshot that starts a compacted log.

use super::*;
use serde::{Deserialize, Serialize};

/// The state without its indexes, which are rebuilt on load. Add fields only at the end.
#[derive(Serialize, Deserialize)]
struct Tables {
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

/// The second snapshot section, appended after `Tables`, where older readers ignore it. Absent in
/// older snapshots.
#[derive(Default, Serialize, Deserialize)]
struct Later {
    lock: Lock,
}

/// The third snapshot section.
#[derive(Default, Serialize, Deserialize)]
struct Latest {
    cursors: Cursors,
    attachments: Vec<Attachment>,
}

/// The fourth snapshot section.
#[derive(Default, Serialize, Deserialize)]
struct Newest {
    files: Vec<Arc<StoredFile>>,
}

impl State {
    /// Serializes the state as postcard, prefixed with the format version that it needs.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let tables = Tables {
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
        let later = Later {
            lock: self.lock.clone(),
        };
        let latest = Latest {
            cursors: self.cursors.clone(),
            attachments: self.attachments.values().cloned().collect(),
        };
        let newest = Newest {
            files: self.files.values().cloned().collect(),
        };
        // In-memory serialization cannot fail for types without maps of unknown length.
        let bytes = postcard::to_allocvec(&(tables, later, latest, newest)).unwrap_or_default();
        mark(self.needs(), bytes)
    }

    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are corrupt, or were written in a newer format.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, postcard::Error> {
        let (needs, bytes) = open(bytes);
        let (tables, rest) = postcard::take_from_bytes::<Tables>(bytes)?;
        let (later, rest) = match rest {
            [] => (Later::default(), rest),
            rest => postcard::take_from_bytes::<Later>(rest)?,
        };
        let (latest, rest) = match rest {
            [] => (Latest::default(), rest),
            rest => postcard::take_from_bytes::<Latest>(rest)?,
        };
        let newest: Newest = match rest {
            [] => Newest::default(),
            rest => postcard::from_bytes(rest)?,
        };
        let mut state = Self {
            version: tables.version,
            cluster: tables.cluster,
            removed: tables.removed,
            time: tables.time,
            lock: later.lock,
            above_first: needs - FIRST,
            ..Self::default()
        };
        for node in tables.nodes {
            state.put_node(node);
        }
        for service in tables.services {
            let name = service.spec.name.clone();
            state.rehold(&[], &service.virtual_ips);
            state.totals.add_service(&service);
            state.service_names.insert(name, service.id.clone());
            state.services.insert(service.id.clone(), service);
        }
        for revision in tables.revisions {
            state.put_revision(revision);
        }
        for assignment in tables.assignments {
            state.put_assignment(assignment);
        }
        for network in tables.networks {
            state.index_network(&network);
            state.networks.insert(network.id.clone(), network);
        }
        for attachment in latest.attachments {
            state.attach(attachment);
        }
        for file in newest.files {
            state.put_file(Arc::unwrap_or_clone(file));
        }
        state.cursors = latest.cursors;
        Ok(state)
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<(Tables, Later, Latest, Newest)>("raft-snapshot");
        skep_compat::bytes("raft-version-mark", &mark(2, vec![7]));
    }
}
