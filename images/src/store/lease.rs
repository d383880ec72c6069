//! Leases protect data from GC while an operation uses it. A lease pins every digest that the
//! operation touches. When dropped, it removes whatever the operation added that no image
//! references, so a failed load leaves the store unchanged.

use super::blobs::{Arrival, StoredBlob};
use super::layers::{LayerRef, empty_trash};
use super::{StoreInner, lock};
use crate::chunked::ChunkList;
use crate::error::Result;
use crate::oci::digest::Digest;
use crate::oci::manifest::Descriptor;
use crate::resume::{OnProgress, OpenAt};
use crate::staging::StagedFile;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    sync::Arc,
};

/// Reference counts of the digests that running operations use. Blob digests, chain IDs and image
/// IDs share one map, because they cannot collide by accident.
pub(crate) type Pins = BTreeMap<Digest, usize>;

/// Bytes of uncompressed layers that may be stored both as a blob and unpacked before the blobs are
/// deleted. Syncing to delete each small one separately would wear out flash storage.
const DUPLICATED_BYTES_MAX: u64 = 4 << 20;

/// Chunks whose lists a lease keeps in memory: 16 MB, for about 4 GB of layers. Further layers are
/// hashed again when they are unpacked.
const LISTED_CHUNKS_MAX: usize = 1 << 19;

/// One operation's pins.
pub(crate) struct Lease {
    inner: Arc<StoreInner>,
    pinned: BTreeSet<Digest>,
    new_blobs: BTreeSet<Digest>,
    new_layers: BTreeSet<Digest>,
    /// The new uncompressed layers whose blob files still exist, and their total size in bytes.
    duplicated: (Vec<Digest>, u64),
    /// Blobs that have arrived, each with a chunk list of the bytes that matched its digest.
    pub(crate) chunk_lists: Vec<(Digest, ChunkList)>,
    /// Layers that exist are not read, unless they are known to be damaged.
    pub(crate) trusts_layers: bool,
    /// The layers that this operation has unpacked or verified.
    intact_layers: BTreeSet<Digest>,
}

impl Lease {
    pub(crate) fn new(inner: &Arc<StoreInner>) -> Self {
        Self {
            inner: Arc::clone(inner),
            pinned: BTreeSet::new(),
            new_blobs: BTreeSet::new(),
            new_layers: BTreeSet::new(),
            duplicated: (Vec::new(), 0),
            chunk_lists: Vec::new(),
            trusts_layers: false,
            intact_layers: BTreeSet::new(),
        }
    }

    pub(crate) fn pin(&mut self, digest: Digest) {
        if !self.pinned.insert(digest) {
            return;
        }
        let _changing = lock(&self.inner.changing);
        let mut state = lock(&self.inner.state);
        *state.pins.entry(digest).or_insert(0) += 1;
        if let Some(chain) = state.stand_ins.get(&digest).copied() {
            // The lease that ends last removes both, unless the table has them by then.
            self.new_blobs.insert(digest);
            self.new_layers.insert(chain);
            if self.pinned.insert(chain) {
                *state.pins.entry(chain).or_insert(0) += 1;
            }
        }
    }

    /// Pins a blob, and removes it in the end unless something else needs it.
    pub(crate) fn own(&mut self, digest: Digest) {
        self.pin(digest);
        self.new_blobs.insert(digest);
    }

    /// Takes ownership of the blobs that earlier operations kept for a retry.
    pub(crate) fn adopt_retry_blobs(&mut self) {
        let arrived = lock(&self.inner.state).table.retry_blobs.clone();
        arrived.iter().for_each(|digest| self.pin(*digest));
        self.new_blobs.extend(arrived);
    }

    /// Stores a stream as a blob.
    pub(crate) fn write(
        &mut self,
        reader: &mut dyn Read,
        expected: Option<Digest>,
    ) -> Result<StoredBlob> {
        let inner = Arc::clone(&self.inner);
        let is_recorded = |blob: &Digest| lock(&inner.state).table.blobs_to_keep().contains(blob);
        let arrival = inner.blobs.write(
            reader,
            expected,
            &mut |digest| self.pin(digest),
            &is_recorded,
        )?;
        // This lease also owns a blob that another one wrote first. That one cannot remove the blob
        // while this one pins it, so the last lease to end must.
        self.new_blobs.insert(arrival.stored.digest);
        Ok(self.note_arrival(arrival))
    }

    fn note_arrival(&mut self, arrival: Arrival) -> StoredBlob {
        if arrival.is_new {
            self.new_blobs.insert(arrival.stored.digest);
        }
        self.remember_chunks(arrival.stored.digest, arrival.chunks);
        arrival.stored
    }

    /// Keeps a blob's verified chunk list, so that unpacking need not compute its digest again.
    pub(crate) fn remember_chunks(&mut self, blob: Digest, chunks: Option<ChunkList>) {
        // A blob of one chunk is a document, or too small to be rebuilt.
        let Some(chunks) = chunks.filter(|chunks| chunks.count() > 1) else {
            return;
        };
        let listed: usize = self.chunk_lists.iter().map(|(_, list)| list.count()).sum();
        if listed + chunks.count() <= LISTED_CHUNKS_MAX {
            self.chunk_lists.push((blob, chunks));
        }
    }

    /// Moves a verified file into the blob store.
    pub(crate) fn adopt(&mut self, file: &Arc<StagedFile>, digest: Digest) -> Result<()> {
        self.pin(digest);
        self.inner.blobs.adopt(file, &digest)?;
        self.new_blobs.insert(digest);
        Ok(())
    }

    /// Downloads a blob unless it exists, and returns true if it did. `open` opens the source at a
    /// byte offset, and `on_progress` receives the number of bytes stored so far.
    pub(crate) fn download(
        &mut self,
        desc: &Descriptor,
        open: &mut OpenAt<'_>,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<bool> {
        self.pin(desc.digest);
        let inner = &self.inner;
        inner.blobs.discard_if_damaged(&desc.digest);
        let arrival = inner
            .downloads
            .download(&inner.blobs, desc, open, on_progress)?;
        Ok(arrival.map(|arrival| self.note_arrival(arrival)).is_some())
    }

    /// Stores a blob from a stream that starts at byte offset `start`. An earlier attempt must have
    /// stored the preceding bytes.
    pub(crate) fn receive(
        &mut self,
        desc: &Descriptor,
        start: u64,
        reader: &mut dyn Read,
    ) -> Result<()> {
        self.pin(desc.digest);
        let inner = &self.inner;
        match inner.uploads.receive(&inner.blobs, desc, start, reader)? {
            Some(arrival) => self.remember_chunks(desc.digest, arrival.chunks),
            None if start == 0 => return self.write(reader, Some(desc.digest)).map(|_| ()),
            None => {}
        }
        // Also if another operation stored it meanwhile, so that the last lease to end cleans it
        // up.
        self.new_blobs.insert(desc.digest);
        Ok(())
    }

    /// Unpacks a layer, or repairs it if it exists, and verifies that the blob matches its diff ID.
    pub(crate) fn ensure_unpacked(
        &mut self,
        layer: LayerRef<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        for chain in layer.chain {
            self.pin(*chain);
        }
        let inner = Arc::clone(&self.inner);
        let chain_id = layer.chain.last();
        let is_unpacked = chain_id.is_some_and(|chain_id| inner.layers.path(chain_id).exists());
        // Commit before the next layer, because after the last one the table is written anyway.
        if self.duplicated.1 >= DUPLICATED_BYTES_MAX && !is_unpacked {
            inner.commit_layers_early(&std::mem::take(&mut self.duplicated).0)?;
        }
        let known = self
            .chunk_lists
            .iter()
            .find(|(blob, chunks)| *blob == layer.diff_id && chunks.is_blake3());
        let known = known.map(|(_, chunks)| chunks);
        let unpacked =
            inner
                .layers
                .ensure_unpacked(&inner.blobs, layer, known, inner.limits, progress)?;
        if let Some(size) = unpacked
            && let Some(chain_id) = chain_id
        {
            self.new_layers.insert(*chain_id);
            self.intact_layers.insert(*chain_id);
            lock(&inner.findings).layers.remove(chain_id);
            lock(&self.inner.state).unpacked.insert(*chain_id, size);
            // Count only uncompressed blobs stored as files. Compressed blobs are kept, and a blob
            // rebuilt from another directory has no file.
            if layer.blob == layer.diff_id
                && inner.blobs.tar_splits.has_blob_file(&layer.blob)
                && !self.replace_with_layer(layer.blob, *chain_id)
            {
                self.duplicated.0.push(*chain_id);
                self.duplicated.1 += size;
            }
            return Ok(());
        }
        // The layer already existed, so this blob has not been verified unless the table has it.
        let is_known = lock(&inner.state)
            .table
            .referenced_blobs()
            .contains(&layer.blob);
        if !is_known {
            inner.layers.verify(&inner.blobs, layer, inner.limits)?;
        }
        // A blob that had to be fetched again may have been lost to damage in its layer.
        let is_trusted = self.trusts_layers && !self.new_blobs.contains(&layer.blob);
        if !is_trusted && chain_id.is_some_and(|id| self.intact_layers.insert(*id)) {
            inner.verify_layer(layer);
        }
        inner.repair_layer(layer, progress)
    }

    /// Replaces the file of a blob that only this lease needs with a placeholder, if the new layer
    /// `chain` rebuilds it. Returns true if it replaced the file.
    fn replace_with_layer(&self, blob: Digest, chain: Digest) -> bool {
        // Freeing a large file takes a while, so close it only after the store is unlocked.
        let _file = self.inner.blobs.reader(&blob);
        let _changing = lock(&self.inner.changing);
        let state = lock(&self.inner.state);
        let is_private = self.pinned.contains(&blob)
            && state.pins.get(&blob) == Some(&1)
            && !state.table.blobs_to_keep().contains(&blob);
        drop(state);
        let is_replaced = is_private && self.inner.blobs.put_placeholder(&blob, &chain);
        if is_replaced {
            lock(&self.inner.state).stand_ins.insert(blob, chain);
        }
        is_replaced
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let inner = &self.inner;
        let changing = lock(&inner.changing);
        let mut state = lock(&inner.state);
        self.pinned.iter().for_each(|digest| state.unpin(digest));
        let needed = state.table.blobs_to_keep();
        self.new_blobs
            .retain(|blob| !needed.contains(blob) && !state.pins.contains_key(blob));
        self.new_layers.retain(|chain| {
            !state.table.layers.contains_key(chain) && !state.pins.contains_key(chain)
        });
        state
            .unpacked
            .retain(|chain, _| !self.new_layers.contains(chain));
        state
            .stand_ins
            .retain(|_, chain| !self.new_layers.contains(chain));
        drop(state);
        for digest in &self.new_blobs {
            inner.blobs.remove(digest);
        }
        let mut trash = Vec::new();
        for chain in &self.new_layers {
            inner.blobs.tar_splits.remove(|_, other| other == chain);
            trash.extend(inner.layers.discard(chain).ok().flatten());
        }
        trash.extend(inner.sweep_early_layers(&changing).trash);
        drop(changing);
        empty_trash(trash);
    }
}
