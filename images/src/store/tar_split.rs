//! Tar-split metadata, from which an uncompressed layer blob is rebuilt instead of being
//! stored. `blobs/husks/<blob>-<chain id>` holds the data that the layer's directory lacks. If a
//! layer is unpacked on several different parents, each directory has its own metadata, and any of
//! them can be used. The content of a compressed layer also has metadata, under its diff ID, for
//! nodes that have some of its chunks from an older layer and download only the rest.
//!
//! The compressed blob itself is kept, although it costs about a third of its directory's size. It
//! cannot be reproduced byte for byte, and its registry may never be reachable again. It is the
//! smallest form to send to other nodes, it lets `push`, `save` and bundles keep the published
//! digest, and a later bundle may refer to it.
//!
//! Invariant: every blob that the table needs is either stored as a file or has metadata whose
//! layer is in the table. The file is deleted only after that table is on disk.
//!
//! The file of a blob that the table does not need yet is replaced earlier with a placeholder,
//! which is an empty file: see `State::stand_ins`. Like the file, the placeholder tells the recovery
//! of a lost table that the layer may not have been synced.

use super::blob::Blob;
use super::blobs::path_error;
use super::lock;
use crate::chunked::{ChunkList, Sample};
use crate::error::Result;
use crate::oci::digest::Digest;
use crate::staging::StagedBlobs;
use crate::unpack::tar_split::{TarSplit, TarSplitWriter};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

/// Minimum tar size for which tar-split metadata is worth creating.
pub(super) const TAR_BYTES_MIN: u64 = 64 << 10;

pub(crate) struct TarSplitStore {
    pub(super) dir: PathBuf,
    /// Directory of the blobs that are stored as files.
    blobs_dir: PathBuf,
    /// The blobs that are stored as several files. They count as blob files.
    pub(super) staged: StagedBlobs,
    layers_dir: PathBuf,
    /// Serializes replacing metadata with a blob file, and deleting a blob file in favour of its
    /// metadata.
    replace_lock: Mutex<()>,
}

impl TarSplitStore {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            dir: root.join("blobs/husks"),
            blobs_dir: root.join("blobs/sha256"),
            staged: StagedBlobs::open(root.join("blobs/staged")),
            layers_dir: root.join("layers"),
            replace_lock: Mutex::default(),
        }
    }

    /// Opens a blob that can be rebuilt from an unpacked layer.
    pub(super) fn open(&self, blob: &Digest) -> Option<Blob> {
        self.find_in_layers(blob, |chain| self.open_from_layer(blob, chain))
    }

    /// Returns the first `Some` that `f` yields for the layers with metadata for `blob`.
    fn find_in_layers<T>(&self, blob: &Digest, f: impl Fn(&Digest) -> Option<T>) -> Option<T> {
        self.layers_of(blob).iter().find_map(f)
    }

    /// Returns the chain IDs of the layers from which `blob` can be rebuilt.
    pub(crate) fn layers_of(&self, blob: &Digest) -> Vec<Digest> {
        let matching = self.list().into_iter().filter(|(digest, _)| digest == blob);
        matching.map(|(_, chain)| chain).collect()
    }

    pub(super) fn open_from_layer(&self, blob: &Digest, chain: &Digest) -> Option<Blob> {
        let tar_split = self.open_tar_split(blob, chain)?;
        Some(Blob::from_tar_split(
            *blob,
            tar_split,
            self.path(blob, chain),
        ))
    }

    fn open_tar_split(&self, blob: &Digest, chain: &Digest) -> Option<TarSplit> {
        let dir = self.layers_dir.join(chain.hex());
        TarSplit::open(&self.path(blob, chain), &dir).ok()
    }

    /// Returns a blob's chunk sample, if it has tar-split metadata.
    pub(crate) fn sample(&self, blob: &Digest) -> Option<Sample> {
        let tar_split = self.find_in_layers(blob, |chain| self.open_tar_split(blob, chain));
        tar_split.map(|tar_split| tar_split.sample())
    }

    /// Iterates over the rebuildable blobs and their chunk lists, reading each list lazily.
    pub(crate) fn chunk_lists(&self) -> impl Iterator<Item = (Digest, ChunkList)> {
        self.iter_by_blob()
            .filter_map(|(blob, tar_split)| Some((blob, tar_split.chunks()?)))
    }

    /// Iterates over one metadata file per blob. If a blob has several, any of them will do.
    fn iter_by_blob(&self) -> impl Iterator<Item = (Digest, TarSplit)> {
        let all: BTreeMap<Digest, Digest> = self.list().into_iter().collect();
        let all = all.into_iter();
        all.filter_map(|(blob, chain)| Some((blob, self.open_tar_split(&blob, &chain)?)))
    }

    /// Returns the blobs that share many chunks with `sample`, each with its own sample.
    pub(crate) fn similar_blobs(&self, sample: &Sample) -> Vec<(Digest, Sample)> {
        if sample.is_too_small() {
            return Vec::new();
        }
        let samples = self
            .iter_by_blob()
            .map(|(blob, tar_split)| (blob, tar_split.sample()));
        let similar = samples.filter(|(_, other)| sample.shared_count(other).is_some());
        similar.collect()
    }

    /// Saves the verified metadata of a layer whose directory has its final name. If that fails,
    /// the blob file is kept.
    pub(super) fn save(&self, tar_split: TarSplitWriter, blob: &Digest, chain: &Digest) {
        if let Err(e) = tar_split.save(&self.path(blob, chain)) {
            log::info!(
                "failed to save the tar-split metadata of layer {blob}, keeping its blob \
                 file: {e}"
            );
        }
    }

    /// Stores a blob file with `put` and deletes the blob's metadata files. The file was fetched
    /// because none of them was usable.
    pub(super) fn replace_with_file(
        &self,
        blob: &Digest,
        put: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _guard = lock(&self.replace_lock);
        // Store the file first, so that one of the two always exists.
        put()?;
        self.remove(|digest, _| digest == blob);
        Ok(())
    }

    /// Deletes the blob files that can be rebuilt from layers. `layers_dir` must come from the
    /// table as written to disk.
    pub(super) fn remove_redundant_blobs(&self, layers: &BTreeMap<Digest, u64>) {
        let _guard = lock(&self.replace_lock);
        let mut has_removed_placeholder = false;
        for (blob, chain) in self.list() {
            // Usually the blob file was deleted long ago.
            let is_redundant = layers.contains_key(&chain) && self.has_file_or_placeholder(&blob);
            if is_redundant && let Some(rebuilt) = self.open_from_layer(&blob, &chain) {
                self.staged.remove(&blob, Some(rebuilt));
                has_removed_placeholder |= !self.has_blob_file(&blob);
                let _ = fs::remove_file(self.blobs_dir.join(blob.hex()));
            }
        }
        if has_removed_placeholder {
            // If a power failure brought it back, the layer would be lost along with the table.
            let _ = File::open(&self.blobs_dir).and_then(|dir| dir.sync_all());
        }
    }

    /// Calls `replace`, which replaces a blob's file, if the layer `chain` rebuilds the blob.
    /// Returns true if that succeeded.
    pub(super) fn replace_if_rebuildable(
        &self,
        blob: &Digest,
        chain: &Digest,
        replace: impl FnOnce() -> io::Result<()>,
    ) -> bool {
        let _guard = lock(&self.replace_lock);
        let rebuilt = self.open_from_layer(blob, chain);
        let is_replaced = rebuilt.is_some() && replace().is_ok();
        if is_replaced {
            self.staged.remove(blob, rebuilt);
        }
        is_replaced
    }

    /// Returns those of the table's `layers_dir` that must be kept as the only source of a blob in
    /// `blobs`. `is_kept` identifies the layers that are kept anyway. Fails if the metadata cannot
    /// be listed, rather than miss one.
    pub(super) fn required_layers(
        &self,
        layers: &BTreeMap<Digest, u64>,
        blobs: &BTreeSet<Digest>,
        is_kept: &dyn Fn(&Digest) -> bool,
    ) -> Result<BTreeSet<Digest>> {
        let mut all = self.try_list().map_err(|e| path_error(&self.dir, e))?;
        all.retain(|(blob, chain)| blobs.contains(blob) && layers.contains_key(chain));
        let kept = all.iter().filter(|(_, chain)| is_kept(chain));
        let safe: BTreeSet<Digest> = kept.map(|(blob, _)| *blob).collect();
        all.retain(|(blob, _)| !safe.contains(blob) && !self.has_blob_file(blob));
        // Keep one layer per blob.
        let needed: BTreeMap<Digest, Digest> = all.into_iter().collect();
        Ok(needed.into_values().collect())
    }

    /// Removes the metadata files for which `is_gone(blob, chain)` is true.
    pub(super) fn remove(&self, should_remove: impl Fn(&Digest, &Digest) -> bool) {
        for (blob, chain) in self.list() {
            if should_remove(&blob, &chain) {
                let _ = fs::remove_file(self.path(&blob, &chain));
            }
        }
    }

    pub(super) fn has_blob_file(&self, blob: &Digest) -> bool {
        let metadata = fs::metadata(self.blobs_dir.join(blob.hex()));
        metadata.is_ok_and(|metadata| !is_placeholder(blob, metadata.len()))
            || self.staged.get(blob).is_some()
    }

    pub(super) fn has_file_or_placeholder(&self, blob: &Digest) -> bool {
        self.blobs_dir.join(blob.hex()).exists() || self.staged.get(blob).is_some()
    }

    /// Lists all metadata files as pairs of blob digest and chain ID.
    pub(super) fn list(&self) -> Vec<(Digest, Digest)> {
        self.try_list().unwrap_or_default()
    }

    fn try_list(&self) -> io::Result<Vec<(Digest, Digest)>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let names = name.to_str().and_then(|name| name.split_once('-'));
            if let Some((blob, chain)) = names
                && let Ok(blob) = Digest::from_hex(blob)
                && let Ok(chain) = Digest::from_hex(chain)
            {
                all.push((blob, chain));
            }
        }
        Ok(all)
    }

    pub(super) fn path(&self, blob: &Digest, chain: &Digest) -> PathBuf {
        let name = format!("{}-{}", blob.hex(), chain.hex());
        self.dir.join(name)
    }
}

/// Returns true if a file of `size` bytes under the name of `blob` is a placeholder.
pub(super) fn is_placeholder(blob: &Digest, size: u64) -> bool {
    size == 0 && *blob != Digest::of(b"")
}
