//! Leases protect data from GC while an operation uses it. A lease pins every digest that the
//! operation touches. When dropped, it removes whatever the operation added that no image
//! references, so a failed load leaves the store unchanged.

use crate::{
    digest::Digest,
    error::Result,
    manifest::Descriptor,
    store::{
        Inner,
        blobs::Stored,
        download::{Open, Told},
        layers::{Place, empty_trash},
        lock,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    path::Path,
    sync::Arc,
};

/// Reference counts of the digests that running operations use. Blob digests, chain IDs and image
/// IDs share one map, because they cannot collide by accident.
pub(crate) type Pins = BTreeMap<Digest, usize>;

/// Bytes of uncompressed layers that may be stored both as a blob and unpacked before the blobs are
/// deleted. Syncing to delete each small one separately would wear out flash storage.
const TWICE_BYTES_MAX: u64 = 4 << 20;

/// One operation's pins.
pub(crate) struct Lease {
    inner: Arc<Inner>,
    pinned: BTreeSet<Digest>,
    new_blobs: BTreeSet<Digest>,
    new_layers: BTreeSet<Digest>,
    /// The new uncompressed layers whose blob files still exist, and their total size in bytes.
    twice: (Vec<Digest>, u64),
}

impl Lease {
    pub(crate) fn new(inner: &Arc<Inner>) -> Self {
        Self {
            inner: Arc::clone(inner),
            pinned: BTreeSet::new(),
            new_blobs: BTreeSet::new(),
            new_layers: BTreeSet::new(),
            twice: (Vec::new(), 0),
        }
    }

    pub(crate) fn pin(&mut self, digest: Digest) {
        if self.pinned.insert(digest) {
            *lock(&self.inner.state).pins.entry(digest).or_insert(0) += 1;
        }
    }

    /// Takes ownership of the blobs that earlier operations kept for a retry.
    pub(crate) fn adopt_arrived(&mut self) {
        let arrived = lock(&self.inner.state).table.arrived.clone();
        arrived.iter().for_each(|digest| self.pin(*digest));
        self.new_blobs.extend(arrived);
    }

    /// Stores a stream as a blob.
    pub(crate) fn write(
        &mut self,
        from: &mut dyn Read,
        expected: Option<Digest>,
    ) -> Result<Stored> {
        let inner = Arc::clone(&self.inner);
        let (stored, is_new) = inner
            .blobs
            .write(from, expected, &mut |digest| self.pin(digest))?;
        if is_new {
            self.new_blobs.insert(stored.digest);
        }
        Ok(stored)
    }

    /// Moves a verified file into the blob store.
    pub(crate) fn adopt(&mut self, file: &Path, digest: Digest) -> Result<()> {
        self.pin(digest);
        self.inner.blobs.adopt(file, &digest)?;
        self.new_blobs.insert(digest);
        Ok(())
    }

    /// Downloads a blob unless it exists, and returns true if it did. `open` opens the source at a
    /// byte offset, and `told` receives the number of bytes stored so far.
    pub(crate) fn bring(
        &mut self,
        link: &Descriptor,
        open: &mut Open<'_>,
        told: &mut Told<'_>,
    ) -> Result<bool> {
        self.pin(link.digest);
        let inner = &self.inner;
        let is_new = inner.downloads.bring(&inner.blobs, link, open, told)?;
        if is_new {
            self.new_blobs.insert(link.digest);
        }
        Ok(is_new)
    }

    /// Stores a blob from a stream that starts at byte offset `start`. An earlier attempt must have
    /// stored the preceding bytes.
    pub(crate) fn receive(
        &mut self,
        link: &Descriptor,
        start: u64,
        from: &mut dyn Read,
    ) -> Result<()> {
        self.pin(link.digest);
        let inner = &self.inner;
        let is_taken = inner.arrivals.receive(&inner.blobs, link, start, from)?;
        if !is_taken && start == 0 {
            return self.write(from, Some(link.digest)).map(|_| ());
        }
        // Also if another operation stored it meanwhile, so that the last lease to end cleans it
        // up.
        self.new_blobs.insert(link.digest);
        Ok(())
    }

    /// Unpacks a layer unless it exists, and verifies that the blob matches its diff ID.
    pub(crate) fn ensure(&mut self, place: Place<'_>, progress: &mut dyn FnMut(u64)) -> Result<()> {
        for chain in place.chain {
            self.pin(*chain);
        }
        let inner = Arc::clone(&self.inner);
        let own = place.chain.last();
        let is_here = own.is_some_and(|own| inner.layers.path(own).exists());
        // Settle before the next layer, because after the last one the table is written anyway.
        if self.twice.1 >= TWICE_BYTES_MAX && !is_here {
            inner.settle(&std::mem::take(&mut self.twice).0)?;
        }
        let unpacked = inner
            .layers
            .ensure(&inner.blobs, place, inner.limits, progress)?;
        if let (Some(size), Some(own)) = (unpacked, own) {
            self.new_layers.insert(*own);
            lock(&self.inner.state).unpacked.insert(*own, size);
            // Count only uncompressed blobs stored as files. Compressed blobs are kept, and a blob
            // rebuilt from another directory has no file.
            if place.blob == place.diff_id && inner.blobs.husks.is_packed(&place.blob) {
                self.twice.0.push(*own);
                self.twice.1 += size;
            }
            return Ok(());
        }
        // The layer already existed, so this blob has not been verified unless the table has it.
        if lock(&self.inner.state).table.blobs().contains(&place.blob) {
            return Ok(());
        }
        inner.layers.check(&inner.blobs, place, inner.limits)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut trash = Vec::new();
        {
            let mut state = lock(&self.inner.state);
            for digest in &self.pinned {
                if let Some(count) = state.pins.get_mut(digest) {
                    *count -= 1;
                    if *count == 0 {
                        state.pins.remove(digest);
                    }
                }
            }
            let needed = state.table.kept();
            for digest in &self.new_blobs {
                if !needed.contains(digest) && !state.pins.contains_key(digest) {
                    self.inner.blobs.remove(digest);
                }
            }
            for chain in &self.new_layers {
                if !state.table.layers.contains_key(chain) && !state.pins.contains_key(chain) {
                    state.unpacked.remove(chain);
                    self.inner.blobs.husks.remove(|_, of| of == chain);
                    trash.extend(self.inner.layers.discard(chain).ok().flatten());
                }
            }
            trash.extend(self.inner.drop_early(&mut state).trash);
        }
        empty_trash(trash);
    }
}
