//! Caches recent manifests in memory, so that retrying a task's failed pull does not count against
//! the registry's rate limit again.

use skep_images::oci::digest::Digest;
use std::sync::PoisonError;
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

/// Maximum total size of the cached manifests. A typical index or manifest has 1 to 10 kB.
const BYTES_MAX: usize = 512 << 10;

/// Manifests by digest, least recently used first. Clones share the same cache.
#[derive(Clone, Debug, Default)]
pub(super) struct ManifestCache {
    entries: Arc<Mutex<VecDeque<Entry>>>,
}

type Entry = (Digest, Vec<u8>);

impl ManifestCache {
    pub(super) fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        let found = entries.iter().find(|(key, _)| key == digest);
        found.map(|(_, text)| text.clone())
    }

    pub(super) fn put(&self, digest: Digest, text: &[u8]) {
        if text.len() > BYTES_MAX {
            return;
        }
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|(key, _)| *key != digest);
        entries.push_back((digest, text.to_vec()));
        while entries.iter().map(|(_, text)| text.len()).sum::<usize>() > BYTES_MAX {
            entries.pop_front();
        }
    }
}
