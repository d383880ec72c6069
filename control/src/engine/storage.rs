//! Carries the state of each node's disk, its volumes and its host paths to the leader.

use super::leader::LeaderState;
use super::*;
use std::sync::Arc;

/// Maximum length of a disk error and of a volume's name, in bytes.
const TEXT_BYTES_MAX: usize = 255;

impl Engine {
    pub(super) fn set_disk_error(&mut self, error: Option<String>) {
        self.change_storage(|storage| storage.disk_error = error);
    }

    pub(super) fn set_volumes(&mut self, volumes: VolumeInventory) {
        self.change_storage(|storage| storage.volumes = Some(volumes));
    }

    pub(super) fn set_paths(&mut self, paths: PathInventory) {
        self.change_storage(|storage| storage.paths = paths);
    }

    fn change_storage(&mut self, change: impl FnOnce(&mut NodeStorage)) {
        let mut storage = NodeStorage::clone(&self.storage);
        change(&mut storage);
        truncate(&mut storage);
        if storage == *self.storage {
            return;
        }
        self.storage = Arc::new(storage);
        self.reporter.mark_description();
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }
}

impl LeaderState {
    /// Records what came with a node's description. Versions up to 0.2.0 send `None`.
    pub(super) fn set_storage(&mut self, node: &NodeId, mut storage: Option<Arc<NodeStorage>>) {
        match &mut storage {
            Some(storage) if self.storage.get(node) == Some(storage) => return,
            Some(storage) => {
                truncate(Arc::make_mut(storage));
                self.storage.insert(node.clone(), storage.clone());
            }
            None => drop(self.storage.remove(node)),
        }
        self.liveness.note_storage(node, storage);
    }
}

fn truncate(storage: &mut NodeStorage) {
    let mut room = 0..HOST_PATHS_MAX;
    storage
        .paths
        .retain(|path, _| path.len() < PATH_BYTES_MAX && room.next().is_some());
    let reasons = storage
        .paths
        .values_mut()
        .filter_map(|(_, state)| match state {
            PathState::Unavailable(reason) => Some(reason),
            _ => None,
        });
    for error in reasons.chain(&mut storage.disk_error) {
        error.truncate(error.floor_char_boundary(TEXT_BYTES_MAX));
        error.shrink_to_fit();
    }
    storage.volumes.take_if(|all| {
        all.len() > VOLUMES_MAX || all.keys().any(|name| name.len() > TEXT_BYTES_MAX)
    });
}
