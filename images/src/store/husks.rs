//! Blobs that are not kept, as the layers that they became make them again:
//! `blobs/husks/<blob>-<chain id>` is what that layer's folder lacks. Where several
//! images have the layer on others, each folder has a husk, and any of them will do.
//! What was in a compressed layer has one, too, under its own digest: for nodes that
//! have some of it from an older layer, and take the rest.
//!
//! The compressed layer itself stays packed, although that costs a third or so of its
//! folder: nothing makes it again byte for byte, and its registry may be out of reach for
//! good. It is what other nodes get with the fewest bytes, what `push`, `save` and bundles
//! give under the digest that everybody knows, and what a later bundle may refer to.
//!
//! **Invariant:** a blob that the table needs is packed, or has a husk whose layer the
//! table has, too. A packed one goes only when the table has said so on disk.

use crate::{
    digest::Digest,
    error::Result,
    parts::{Chunks, Sample},
    store::{blob::Blob, blobs::at, lock},
    unpack::husk::{Draft, Husk},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
};

/// Bytes of a tar from which on a husk is worth its file.
pub(super) const TAR_BYTES_MIN: u64 = 64 << 10;

pub(crate) struct Husks {
    pub(super) folder: PathBuf,
    /// Where blobs are packed.
    packed: PathBuf,
    layers: PathBuf,
    /// Of who has a packed blob come for its husks, or go for them.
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

    /// Opens a blob that some layer makes again.
    pub(super) fn open(&self, blob: &Digest) -> Option<Blob> {
        self.first_of(blob, |chain| self.open_of(blob, chain))
    }

    /// What the first of a blob's layers gives that has it.
    fn first_of<T>(&self, blob: &Digest, give: impl Fn(&Digest) -> Option<T>) -> Option<T> {
        self.layers_of(blob).iter().find_map(give)
    }

    /// The layers that make a blob again.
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

    /// Some chunks of a blob, if a layer makes it again.
    pub(crate) fn sample(&self, blob: &Digest) -> Option<Sample> {
        let husk = self.first_of(blob, |chain| self.husk(blob, chain));
        husk.map(|husk| husk.sample())
    }

    /// Every blob that a layer makes again with all its chunks, each read in its turn.
    pub(crate) fn listed(&self) -> impl Iterator<Item = (Digest, Chunks)> {
        self.each()
            .filter_map(|(blob, husk)| Some((blob, husk.chunks()?)))
    }

    /// A husk of each blob that has any: where it became several folders, any will do.
    fn each(&self) -> impl Iterator<Item = (Digest, Husk)> {
        let all: BTreeMap<Digest, Digest> = self.all().into_iter().collect();
        let all = all.into_iter();
        all.filter_map(|(blob, chain)| Some((blob, self.husk(&blob, &chain)?)))
    }

    /// Blobs that have much in common with another one, each with its own sample.
    pub(crate) fn alike(&self, sample: &Sample) -> Vec<(Digest, Sample)> {
        if sample.is_small() {
            return Vec::new();
        }
        let samples = self.each().map(|(blob, husk)| (blob, husk.sample()));
        let alike = samples.filter(|(_, other)| sample.common(other).is_some());
        alike.collect()
    }

    /// Takes in the husk of a layer that is in its place. Without it the blob stays.
    pub(super) fn keep(&self, husk: Draft, blob: &Digest, chain: &Digest) {
        let folder = self.layers.join(chain.hex());
        if let Err(e) = husk.finish(&self.path(blob, chain), &folder, blob) {
            log::info!("layer {blob} stays packed as well: {e}");
        }
    }

    /// Has a packed blob take the place of its husks: it came as none was of use.
    pub(super) fn replace(
        &self,
        blob: &Digest,
        put: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _turn = lock(&self.turn);
        // Never neither of them.
        put()?;
        self.remove(|of, _| of == blob);
        Ok(())
    }

    /// Removes packed blobs that layers make again. `layers`: those that the table
    /// on disk has.
    pub(super) fn unpack_only(&self, layers: &BTreeMap<Digest, u64>) {
        let _turn = lock(&self.turn);
        for (blob, chain) in self.all() {
            // Mostly the packed one went long ago.
            let is_twice = layers.contains_key(&chain) && self.is_packed(&blob);
            if is_twice && self.open_of(&blob, &chain).is_some() {
                let _ = fs::remove_file(self.packed.join(blob.hex()));
            }
        }
    }

    /// Of `layers`, which are in the table, those that nothing else can take the place
    /// of for a blob in `blobs`. `stays` says which are kept anyway. Fails rather than
    /// overlook one.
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
        // One for each blob.
        let needed: BTreeMap<Digest, Digest> = all.into_iter().collect();
        Ok(needed.into_values().collect())
    }

    /// Removes husks by their blob and their layer.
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

    /// Blobs that have one, each with the layer that it is of.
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
