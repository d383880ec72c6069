//! Finds damage in the store. A damaged blob is deleted, so that it counts as missing. A damaged
//! layer stays, because containers may run on it, and is repaired when its image next arrives.
//!
//! Findings are kept in memory only: the caller verifies the store again after it opens it.

use super::layers::LayerRef;
use super::metadata::{ImageRecord, ImageTable, Variant};
use super::query::find_image;
use super::{Store, StoreInner, lock};
use crate::compression::Decoder;
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::platform::Platform;
use crate::tar_limits::drain;
use crate::unpack::verify::find_difference;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Maximum number of suspects, and of repaired files, that wait for the caller.
const PENDING_MAX: usize = 256;

/// An image that needs repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// The damaged or missing files and directories.
    pub paths: BTreeSet<PathBuf>,
    /// The variants that they belong to.
    pub platforms: BTreeSet<Platform>,
}

/// What is known to be damaged. Its lock is never held during I/O.
#[derive(Default)]
pub(crate) struct Findings {
    /// By target digest.
    pub(crate) images: BTreeMap<Digest, Damage>,
    /// A damaged path of each layer, by chain ID.
    pub(super) layers: BTreeMap<Digest, PathBuf>,
    /// Paths that differ from their tar entry even in a fresh copy of their layer, as when the tar
    /// overwrites a file through a link.
    overwritten: BTreeMap<Digest, PathBuf>,
    suspects: BTreeSet<Digest>,
    repaired: BTreeSet<PathBuf>,
}

impl Findings {
    /// Forgets what was removed.
    pub(super) fn retain(&mut self, table: &ImageTable) {
        let is_live = |it: &Digest| table.records.get(it).is_some_and(|it| !it.is_removed);
        self.images.retain(|target, _| is_live(target));
        self.overwritten
            .retain(|id, _| table.layers.contains_key(id));
        self.layers.retain(|id, _| table.layers.contains_key(id));
    }

    pub(super) fn note_repair(&mut self, path: PathBuf) {
        if self.repaired.len() < PENDING_MAX {
            self.repaired.insert(path);
        }
    }
}

/// The blobs and the layers that one pass has read, so that it reads shared ones once.
#[derive(Default)]
pub struct Verified {
    blobs: BTreeSet<Digest>,
    layers: BTreeSet<Digest>,
}

impl Store {
    /// Returns the target digests of all images, or of those that contain `blob`.
    #[must_use]
    pub fn targets(&self, blob: Option<&Digest>) -> Vec<Digest> {
        let state = lock(&self.inner.state);
        let live = state.table.records.values().filter(|it| !it.is_removed);
        let found = live.filter(|it| blob.is_none_or(|blob| it.blobs.contains(blob)));
        found.map(|record| record.target.digest).collect()
    }

    /// Returns the target digest of an image, even if its files cannot be read.
    #[must_use]
    pub fn target_of(&self, name: &str) -> Option<Digest> {
        let found = find_image(&lock(&self.inner.state).table, name).ok()?;
        Some(found.record.target.digest)
    }

    /// Reads all files of the image `target`, and returns what is damaged.
    pub fn verify(&self, target: &Digest, verified: &mut Verified) -> Option<Damage> {
        self.inner.verify_image(target, verified)
    }

    /// Reads those of `blobs` that are stored, so that damaged ones count as missing.
    pub fn verify_blobs(&self, blobs: &[Digest]) {
        for blob in blobs {
            self.inner.blobs.discard_if_damaged(blob);
        }
    }

    /// Reads the table and its previous copy, and writes them again if they are damaged.
    ///
    /// # Errors
    /// The table cannot be written.
    pub fn verify_table(&self) -> crate::Result<()> {
        let _changing = lock(&self.inner.changing);
        let mut table = lock(&self.inner.state).table.clone();
        let repaired = table.repair_files(&self.inner.dir)?;
        let mut findings = lock(&self.inner.findings);
        repaired.into_iter().for_each(|it| findings.note_repair(it));
        Ok(())
    }

    /// Returns the images that were damaged when they were last verified. Does not block.
    #[must_use]
    pub fn damaged(&self) -> BTreeMap<Digest, Damage> {
        lock(&self.inner.findings).images.clone()
    }

    /// Notes that a blob, or the image with this ID, may be damaged. Does not block.
    pub fn suspect(&self, blob: Digest) {
        let suspects = &mut lock(&self.inner.findings).suspects;
        if suspects.len() < PENDING_MAX {
            suspects.insert(blob);
        }
    }

    /// Returns the suspects since the last call. Does not block.
    #[must_use]
    pub fn take_suspects(&self) -> BTreeSet<Digest> {
        std::mem::take(&mut lock(&self.inner.findings).suspects)
    }

    /// Returns the paths that were repaired since the last call. Does not block.
    #[must_use]
    pub fn take_repaired(&self) -> BTreeSet<PathBuf> {
        std::mem::take(&mut lock(&self.inner.findings).repaired)
    }
}

impl StoreInner {
    fn live_record(&self, target: &Digest) -> Option<ImageRecord> {
        let state = lock(&self.state);
        let record = state.table.records.get(target);
        record.filter(|it| !it.is_removed).cloned()
    }

    pub(crate) fn has_damaged_layer(&self, variant: &Variant) -> bool {
        let findings = lock(&self.findings);
        variant
            .chain
            .iter()
            .any(|id| findings.layers.contains_key(id))
    }

    /// Verifies the damaged images again. Any image that arrives may repair a layer of theirs.
    pub(crate) fn verify_damaged_images(&self) {
        let targets: Vec<Digest> = lock(&self.findings).images.keys().copied().collect();
        let mut verified = Verified::default();
        for target in &targets {
            self.verify_image(target, &mut verified);
        }
    }

    /// Takes no lease, so that it delays no removal.
    fn verify_image(&self, target: &Digest, verified: &mut Verified) -> Option<Damage> {
        let mut damage = Damage::default();
        if let Some(record) = self.live_record(target) {
            // A blob without a file is read along with its layer.
            for blob in &record.blobs {
                if self.blobs.tar_splits.has_blob_file(blob) && verified.blobs.insert(*blob) {
                    self.blobs.discard_if_damaged(blob);
                }
            }
            for variant in &record.variants {
                let paths = self.verify_variant(target, variant, verified);
                if !paths.is_empty() {
                    damage.platforms.insert(variant.platform.clone());
                    damage.paths.extend(paths);
                }
            }
            // A nested index or an attestation belongs to no variant.
            let mut blobs = record.blobs.iter();
            if damage.paths.is_empty()
                && let Some(blob) = blobs.find(|blob| self.blobs.size(blob).is_none())
            {
                damage.paths.insert(self.blobs.path(blob));
                let variants = record.variants.iter();
                damage.platforms = variants.map(|it| it.platform.clone()).collect();
            }
        }
        let exists = self.live_record(target).is_some();
        let mut findings = lock(&self.findings);
        if exists && !damage.paths.is_empty() {
            findings.images.insert(*target, damage.clone());
            return Some(damage);
        }
        let before = findings.images.remove(target).filter(|_| exists);
        for path in before.unwrap_or_default().paths {
            findings.note_repair(path);
        }
        None
    }

    fn verify_variant(
        &self,
        target: &Digest,
        variant: &Variant,
        verified: &mut Verified,
    ) -> Vec<PathBuf> {
        let missing = |blob: &Digest| {
            self.blobs
                .size(blob)
                .is_none()
                .then(|| self.blobs.path(blob))
        };
        let documents = [
            *target,
            variant.published_digest(),
            variant.manifest,
            variant.id,
        ];
        let mut paths: Vec<PathBuf> = documents.iter().filter_map(missing).collect();
        let config = self.blobs.read_document(&variant.id);
        let config = config.and_then(|text| ImageConfig::parse(&text));
        let diff_ids = config.map(|it| it.rootfs.diff_ids).unwrap_or_default();
        let layers = self.layer_descriptors(variant).into_iter().zip(diff_ids);
        for (depth, (((_, stored), diff_id), id)) in layers.zip(&variant.chain).enumerate() {
            let chain = variant.chain.get(..=depth).unwrap_or_default();
            let blob = stored.digest;
            let is_unpacked = lock(&self.state).table.layers.contains_key(id);
            if is_unpacked && verified.layers.insert(*id) {
                self.verify_layer(LayerRef {
                    chain,
                    diff_id,
                    blob,
                });
            }
            let damaged = lock(&self.findings).layers.get(id).cloned();
            paths.extend(damaged.filter(|_| is_unpacked).or_else(|| missing(&blob)));
        }
        paths
    }

    /// Compares an unpacked layer with its tar, and notes it if it is damaged.
    pub(super) fn verify_layer(&self, layer: LayerRef<'_>) {
        let Some(id) = layer.chain.last() else { return };
        let _guard = self.layers.locks.acquire(*id);
        if !lock(&self.findings).layers.contains_key(id)
            && let Some(path) = self.find_damage(layer, id)
            && lock(&self.findings).overwritten.get(id) != Some(&path)
        {
            lock(&self.findings).layers.insert(*id, path);
        }
    }

    fn find_damage(&self, layer: LayerRef<'_>, id: &Digest) -> Option<PathBuf> {
        let dir = self.layers.path(id);
        let tar_splits = &self.blobs.tar_splits;
        if !dir.is_dir() {
            return Some(dir);
        }
        let metadata = tar_splits.path(&layer.diff_id, id);
        if !metadata.exists() {
            // Without its blob the layer cannot be judged, and the blob is reported.
            let blob = self.blobs.reader(&layer.blob).ok()?;
            let mut tar = Decoder::new(blob, self.limits).ok()?;
            return find_difference(&mut tar, &dir, true, self.limits).unwrap_or(Some(dir));
        }
        let Some(mut tar) = tar_splits.open_from_layer(&layer.diff_id, id) else {
            return Some(metadata);
        };
        // The rebuilt tar has the files' contents, and its last read verifies them.
        find_difference(&mut tar, &dir, false, self.limits).unwrap_or_else(|_| {
            let _ = drain(&mut tar);
            Some(dir)
        })
    }

    /// Repairs a layer from its blob, if it is known to be damaged.
    pub(super) fn repair_layer(
        &self,
        layer: LayerRef<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> crate::Result<()> {
        let Some(id) = layer.chain.last() else {
            return Ok(());
        };
        let guard = self.layers.locks.acquire(*id);
        let Some(path) = lock(&self.findings).layers.get(id).cloned() else {
            return Ok(());
        };
        let repaired = self
            .layers
            .repair(&self.blobs, layer, id, self.limits, progress);
        let tar_split =
            repaired.map_err(|e| e.within(format_args!("repair {}", path.display())))?;
        // The table has the layer already, so its metadata permits deleting the blob's file.
        self.sync()?;
        if let Some(tar_split) = tar_split {
            self.blobs.tar_splits.save(tar_split, &layer.diff_id, id);
            self.sync()?;
        }
        let dir = self.layers.path(id);
        match self.find_damage(layer, id) {
            None => lock(&self.findings).note_repair(path),
            Some(entry) if entry != dir && entry.starts_with(&dir) => {
                lock(&self.findings).overwritten.insert(*id, entry);
            }
            Some(path) => {
                let message = "it is damaged again after its repair: replace the disk";
                return Err(crate::Error::internal(message).within(path.display()));
            }
        }
        lock(&self.findings).layers.remove(id);
        drop(guard);
        let _changing = lock(&self.changing);
        let layers = lock(&self.state).table.layers.clone();
        self.blobs.tar_splits.remove_redundant_blobs(&layers);
        Ok(())
    }
}
