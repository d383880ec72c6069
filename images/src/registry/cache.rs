//! Keeps recent manifests in memory, so that a pull that fails later, and is retried
//! for a task, does not spend the registry's pull allowance again.

use crate::{digest::Digest, store::lock};
use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

/// Bytes of all cached manifests. A typical index or manifest has 1 to 10 kB.
const BYTES_MAX: usize = 512 << 10;

/// Manifests by digest, the least recently used first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct ManifestCache(Arc<Mutex<VecDeque<Entry>>>);

type Entry = (Digest, Vec<u8>);

impl ManifestCache {
    pub(super) fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        let entries = lock(&self.0);
        let found = entries.iter().find(|(known, _)| known == digest);
        found.map(|(_, text)| text.clone())
    }

    pub(super) fn put(&self, digest: Digest, text: &[u8]) {
        if text.len() > BYTES_MAX {
            return;
        }
        let mut entries = lock(&self.0);
        entries.retain(|(known, _)| *known != digest);
        entries.push_back((digest, text.to_vec()));
        while entries.iter().map(|(_, text)| text.len()).sum::<usize>() > BYTES_MAX {
            entries.pop_front();
        }
    }
}
