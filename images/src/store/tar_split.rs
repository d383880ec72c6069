//! Tar-split metadata ("husks"), from which an uncompressed layer blob is rebuilt instead of being
//! stored. `blobs/husks/<blob>-<chain id>` holds the data that the layer's directory lacks. If a
//! layer is unpacked on several different parents, each directory has its own husk, and any of them
//! can be used. The content of a compressed layer also has a husk, under its diff ID, for nodes
//! that have some of its chunks from an older layer and download only the rest.
//!
//! The compressed blob itself is kept, although it costs about a third of its directory's size. It
//! cannot be reproduced byte for byte, and its registry may never be reachable again. It is the
//! smallest form to send to other nodes, it lets `push`, `save` and bundles keep the published
//! digest, and a later bundle may refer to it.
//!
//! Invariant: every blob that the table needs is either stored as a file or has a husk whose layer
//! is in the table. The file is deleted only after that table is on disk.

use crate::{
    digest::Digest,
    error::Result,
    parts::{Chunks, Sample},
    store::{blob::Blob, blobs::at, lock},
    unpack::tar_split::{Draft, Husk},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
};

/// Minimum tar size for which a husk is worth creating.
pub(super) const TAR_BYTES_MIN: u64 = 64 << 10;

pub(crate) struct Husks {
    pub(super) folder: PathBuf,
    /// Directory of the blobs that are stored as files.
    packed: PathBuf,
    layers: PathBuf,
    /// Serializes replacing husks with a blob file, and deleting a blob file in favour of its
    /// husks.
    turn: Mutex<()>,
}

impl Husks {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            folder: root.join("blobs/husks"),
            packed: root.join("blobs/sha256"),
            layers: root.join("layers"),
            turn: Mutex::default(),
        }
    }

    /// Opens a blob that can be rebuilt from an unpacked layer.
    pub(super) fn open(&self, blob: &Digest) -> Option<Blob> {
        self.first_of(blob, |chain| self.open_of(blob, chain))
    }

    /// Returns the first `Some` that `give` yields for the layers with a husk of `blob`.
    fn first_of<T>(&self, blob: &Digest, give: impl Fn(&Digest) -> Option<T>) -> Option<T> {
        self.layers_of(blob).iter().find_map(give)
    }

    /// Returns the chain IDs of the layers from which `blob` can be rebuilt.
    pub(crate) fn layers_of(&self, blob: &Digest) -> Vec<Digest> {
        let own = self.all().into_iter().filter(|(of, _)| of == blob);
        own.map(|(_, chain)| chain).collect()
    }

    fn open_of(&self, blob: &Digest, chain: &Digest) -> Option<Blob> {
        let husk = self.husk(blob, chain)?;
        Some(Blob::remade(*blob, husk, self.path(blob, chain)))
    }

    fn husk(&self, blob: &Digest, chain: &Digest) -> Option<Husk> {
        let folder = self.layers.join(chain.hex());
        Husk::open(&self.path(blob, chain), &folder).ok()
    }

    /// Returns a blob's chunk sample, if it has a husk.
    pub(crate) fn sample(&self, blob: &Digest) -> Option<Sample> {
        let husk = self.first_of(blob, |chain| self.husk(blob, chain));
        husk.map(|husk| husk.sample())
    }

    /// Iterates over the rebuildable blobs and their chunk lists, reading each list lazily.
    pub(crate) fn listed(&self) -> impl Iterator<Item = (Digest, Chunks)> {
        self.each()
            .filter_map(|(blob, husk)| Some((blob, husk.chunks()?)))
    }

    /// Iterates over one husk per blob. If a blob has several, any of them will do.
    fn each(&self) -> impl Iterator<Item = (Digest, Husk)> {
        let all: BTreeMap<Digest, Digest> = self.all().into_iter().collect();
        let all = all.into_iter();
        all.filter_map(|(blob, chain)| Some((blob, self.husk(&blob, &chain)?)))
    }

    /// Returns the blobs that share many chunks with `sample`, each with its own sample.
    pub(crate) fn alike(&self, sample: &Sample) -> Vec<(Digest, Sample)> {
        if sample.is_small() {
            return Vec::new();
        }
        let samples = self.each().map(|(blob, husk)| (blob, husk.sample()));
        let alike = samples.filter(|(_, other)| sample.common(other).is_some());
        alike.collect()
    }

    /// Saves the husk of a layer whose directory has its final name. If that fails, the blob file
    /// is kept.
    pub(super) fn keep(&self, husk: Draft, blob: &Digest, chain: &Digest) {
        let folder = self.layers.join(chain.hex());
        if let Err(e) = husk.finish(&self.path(blob, chain), &folder, blob) {
            log::info!(
                "failed to save the tar-split metadata of layer {blob}, keeping its blob \
                 file: {e}"
            );
        }
    }

    /// Stores a blob file with `put` and deletes the blob's husks. The file was fetched because
    /// none of them was usable.
    pub(super) fn replace(
        &self,
        blob: &Digest,
        put: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _turn = lock(&self.turn);
        // Store the file first, so that one of the two always exists.
        put()?;
        self.remove(|of, _| of == blob);
        Ok(())
    }

    /// Deletes the blob files that can be rebuilt from layers. `layers` must come from the table as
    /// written to disk.
    pub(super) fn unpack_only(&self, layers: &BTreeMap<Digest, u64>) {
        let _turn = lock(&self.turn);
        for (blob, chain) in self.all() {
            // Usually the blob file was deleted long ago.
            let is_twice = layers.contains_key(&chain) && self.is_packed(&blob);
            if is_twice && self.open_of(&blob, &chain).is_some() {
                let _ = fs::remove_file(self.packed.join(blob.hex()));
            }
        }
    }

    /// Returns those of the table's `layers` that must be kept as the only source of a blob in
    /// `blobs`. `stays` identifies the layers that are kept anyway. Fails if the husks cannot be
    /// listed, rather than miss one.
    pub(super) fn needed(
        &self,
        layers: &BTreeMap<Digest, u64>,
        blobs: &BTreeSet<Digest>,
        stays: &dyn Fn(&Digest) -> bool,
    ) -> Result<BTreeSet<Digest>> {
        let mut all = self.read().map_err(|e| at(&self.folder, e))?;
        all.retain(|(blob, chain)| blobs.contains(blob) && layers.contains_key(chain));
        let stay = all.iter().filter(|(_, chain)| stays(chain));
        let safe: BTreeSet<Digest> = stay.map(|(blob, _)| *blob).collect();
        all.retain(|(blob, _)| !safe.contains(blob) && !self.is_packed(blob));
        // Keep one layer per blob.
        let needed: BTreeMap<Digest, Digest> = all.into_iter().collect();
        Ok(needed.into_values().collect())
    }

    /// Removes the husks for which `is_gone(blob, chain)` is true.
    pub(super) fn remove(&self, is_gone: impl Fn(&Digest, &Digest) -> bool) {
        for (blob, chain) in self.all() {
            if is_gone(&blob, &chain) {
                let _ = fs::remove_file(self.path(&blob, &chain));
            }
        }
    }

    pub(super) fn is_packed(&self, blob: &Digest) -> bool {
        self.packed.join(blob.hex()).exists()
    }

    /// Lists all husks as pairs of blob digest and chain ID.
    pub(super) fn all(&self) -> Vec<(Digest, Digest)> {
        self.read().unwrap_or_default()
    }

    fn read(&self) -> io::Result<Vec<(Digest, Digest)>> {
        let mut all = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let name = entry?.file_name();
            let names = name.to_str().and_then(|name| name.split_once('-'));
            if let Some((blob, chain)) = names
                && let (Ok(blob), Ok(chain)) = (Digest::from_hex(blob), Digest::from_hex(chain))
            {
                all.push((blob, chain));
            }
        }
        Ok(all)
    }

    fn path(&self, blob: &Digest, chain: &Digest) -> PathBuf {
        let name = format!("{}-{}", blob.hex(), chain.hex());
        self.folder.join(name)
    }
}
