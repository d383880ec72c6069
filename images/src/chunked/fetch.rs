//! Tracks the download of an image from other nodes: first the missing documents (indexes,
//! manifest, config), then the missing layers. Finally it commits and tags the image.

use super::chunks::{ChunkList, PART_BYTES};
use super::partial::{Offer, Partial, bytes_on_disk, chunk_list_path};
use super::sample::{SIZE_RATIO_MAX, Sample};
use crate::archive::{self, ArchiveContents};
use crate::chunker::Algorithm;
use crate::compression::Decoder;
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::staging::{self, Layout};
use crate::store::{Lease, LoadProgress, LoadedImage, Store, StoreInner, Variant, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maximum nesting depth of indexes. Real images have two levels.
const NESTING_MAX: usize = 4;
/// Assumed maximum ratio of a layer's uncompressed to compressed size. Used until its chunk list
/// gives the real size.
pub const UNCOMPRESSED_RATIO_MAX: u64 = 4;
/// Maximum number of local layers that a layer is compared with. Each is read in full.
const SIMILAR_MAX: usize = 3;
/// Layers up to this size are faster to download than to look up in the chunk lists of all local
/// layers.
const REUSE_BYTES_MIN: u64 = 64 << 10;

/// An image download in progress. If it fails, the completed layers are kept for a retry and
/// everything else is discarded.
pub struct Fetch {
    inner: Arc<StoreInner>,
    lease: Lease,
    target: Digest,
    name: Option<Reference>,
    platform: Platform,
    /// The documents stored so far, from the target down to the config.
    document_chain: Vec<Digest>,
    /// The image's layers, each with its diff ID.
    layers: Vec<(Descriptor, Digest)>,
}

impl Store {
    /// Starts downloading the manifest or index `target`, to be stored under `name`. `platform`
    /// defaults to this node's. To download a single layer, pass it as `target` and call only
    /// `open` and `close`.
    #[must_use]
    pub fn fetch(
        &self,
        target: Digest,
        name: Option<Reference>,
        platform: Option<Platform>,
    ) -> Fetch {
        let mut lease = Lease::new(&self.inner);
        lease.pin(target);
        // A task is waiting, and the layers that its image shares may take minutes to read.
        lease.trusts_layers = true;
        Fetch {
            inner: Arc::clone(&self.inner),
            lease,
            target,
            name,
            platform: platform.unwrap_or_else(Platform::host),
            document_chain: Vec::new(),
            layers: Vec::new(),
        }
    }

    /// Returns the complete or partial blob for serving to other nodes.
    #[must_use]
    pub fn offer(&self, blob: &Digest) -> Option<Offer> {
        Offer::open(&self.inner.blobs, &self.inner.partials, blob)
    }

    /// Returns a manifest, index or config, if it is in the store.
    #[must_use]
    pub fn document(&self, digest: &Digest) -> Option<Vec<u8>> {
        self.inner.blobs.read_document(digest).ok()
    }

    /// Returns a layer's chunk list, for [`Fetch::open`] on another node. Reads and verifies the entire
    /// layer.
    pub fn blake3_chunks(&self, digest: &Digest) -> Result<Vec<u8>> {
        let mut lease = Lease::new(&self.inner);
        lease.pin(*digest);
        let mut blob = self.inner.blobs.reader(digest)?;
        // The stored list comes from verified data, so one hash of each chunk proves both intact.
        if let Some(stored) = blob.stored_chunks()
            && stored.matches(&mut blob.unverified())?
        {
            return Ok(stored.to_bytes());
        }
        if blob.verifies_itself() {
            return Ok(ChunkList::compute(Algorithm::Blake3, &mut blob)?.to_bytes());
        }
        let mut hashed = HashingReader::new(blob);
        let chunks = ChunkList::compute(Algorithm::Blake3, &mut hashed)?;
        let (actual, _) = hashed.finish();
        if actual != *digest {
            return Err(Error::internal(format!(
                "blob {digest} is damaged on disk, its content has the digest {actual}: load its \
                 image again"
            )));
        }
        Ok(chunks.to_bytes())
    }

    /// Returns where an uncompressed layer's files are in its tar, for [`Fetch::open_with_layout`]
    /// on another node. It is smaller than [`chunks_bytes_max`](crate::chunks_bytes_max).
    pub fn layout(&self, blob: &Digest) -> Result<Vec<u8>> {
        Ok(Layout::of(&self.inner.blobs.reader(blob)?)?.to_bytes())
    }

    /// Returns the chunk sample of an unpacked layer, for [`Fetch::content`] on another node. The
    /// sample is small and quick to read.
    #[must_use]
    pub fn sample(&self, diff_id: &Digest) -> Option<Vec<u8>> {
        let sample = self.inner.blobs.tar_splits.sample(diff_id);
        sample.map(|sample| sample.to_bytes())
    }

    /// Returns the digests of the manifests and indexes of all intact images. If only the
    /// uncompressed content of some layer is stored, returns the image ID and the [`unpacked`]
    /// digest instead. Other nodes use only the real digests to decide whether to drop their
    /// compressed layers, and all of them to locate an image.
    #[must_use]
    pub fn manifests(&self) -> Vec<Digest> {
        let damaged = self.damaged();
        let state = lock(&self.inner.state);
        let live = state.table.records.values();
        let live = live.filter(|it| !it.is_removed && !damaged.contains_key(&it.target.digest));
        let all = live.flat_map(|record| {
            let is_compressed = record
                .variants
                .iter()
                .all(|variant| variant.published_manifest.is_none());
            let variants = record
                .variants
                .iter()
                .map(|variant| match variant.published_manifest {
                    None => variant.manifest,
                    Some(_) => variant.id,
                });
            variants.chain([if is_compressed {
                record.target.digest
            } else {
                unpacked(&record.target.digest)
            }])
        });
        all.collect()
    }

    /// Returns the digests and canonical tags of the local images that contain `blob`. An image
    /// also contains the uncompressed content of its layers.
    #[must_use]
    pub fn names_with(&self, blob: &Digest) -> Vec<String> {
        let chain_ids = self.inner.blobs.tar_splits.layers_of(blob);
        let state = lock(&self.inner.state);
        let records = state.table.records.iter().filter(|(_, record)| {
            let mut chains = record.variants.iter().flat_map(|variant| &variant.chain);
            record.blobs.contains(blob) || chains.any(|chain| chain_ids.contains(chain))
        });
        let names = records.flat_map(|(target, record)| {
            let variants = record.variants.iter();
            let digests = variants.flat_map(|variant| [variant.published_digest(), variant.id]);
            let digests = digests.chain([*target]).map(|digest| digest.to_string());
            digests.chain(state.table.tags_of(target).cloned())
        });
        names.collect()
    }

    /// Returns the image ID that [`Store::manifests`] reports instead of the manifest digest for
    /// the image `target`, if any.
    #[must_use]
    pub fn id_instead(&self, target: &Digest) -> Option<Digest> {
        let state = lock(&self.inner.state);
        let mut variants = state.table.records.get(target)?.variants.iter();
        let unpacked = variants.find(|variant| variant.published_manifest.is_some());
        unpacked.map(|variant| variant.id)
    }
}

/// Returns the digest that stands in for a manifest or index when some of its layers are stored
/// only as uncompressed content.
#[must_use]
pub fn unpacked(target: &Digest) -> Digest {
    Digest::of(format!("unpacked {target}").as_bytes())
}

/// Returns the digests that a document references: manifests for an index, the config and layers
/// for a manifest, and diff IDs for a config.
#[must_use]
pub fn named_in(document: &[u8]) -> Vec<Digest> {
    let descs = match Document::parse(document) {
        Ok(Document::Index(index)) => index.manifests,
        Ok(Document::Manifest(manifest)) => [vec![manifest.config], manifest.layers].concat(),
        Err(_) => {
            let config = ImageConfig::parse(document);
            return config
                .map(|config| config.rootfs.diff_ids)
                .unwrap_or_default();
        }
    };
    descs.into_iter().map(|desc| desc.digest).collect()
}

/// The result of following the documents from the target.
enum Resolution {
    Missing(Digest),
    Complete(Box<Manifest>),
}

impl Fetch {
    /// Returns the next missing document, or `None` if all are present.
    pub fn next_document(&mut self) -> Result<Option<Digest>> {
        Ok(match self.resolve_documents()? {
            Resolution::Missing(digest) => Some(digest),
            Resolution::Complete(_) => None,
        })
    }

    /// Returns the stored documents from the target down, as last found by
    /// [`Fetch::next_document`].
    #[must_use]
    pub fn documents(&self) -> &[Digest] {
        &self.document_chain
    }

    /// Returns the image ID. Requires all documents to be present.
    pub fn id(&mut self) -> Result<Digest> {
        Ok(self.manifest()?.config.digest)
    }

    /// Stores a document. Fails if it does not match `digest`.
    pub fn keep_document(&mut self, digest: Digest, bytes: &[u8]) -> Result<()> {
        let mut bytes = bytes;
        self.lease.write(&mut bytes, Some(digest)).map(drop)
    }

    fn pin_layers(&mut self) -> Result<()> {
        let Manifest { config, layers, .. } = self.manifest()?;
        let config = ImageConfig::parse(&self.inner.blobs.read_document(&config.digest)?)?;
        let pairs = layers.into_iter().zip(config.rootfs.diff_ids);
        self.layers = pairs.collect();
        for (layer, _) in &self.layers {
            self.lease.pin(layer.digest);
        }
        Ok(())
    }

    /// Fails unless the image fits as a spare copy, which must leave room for this node's tasks.
    pub fn ensure_spare_space(&mut self) -> Result<()> {
        self.pin_layers()?;
        let (download_bytes, unpack_bytes) = self.space_needed(None);
        self.inner.ensure_spare_space(download_bytes, unpack_bytes)
    }

    /// Returns the missing layers and their sizes in bytes, bottom first. Fails if the disk has no
    /// space for the image.
    pub fn layers(&mut self) -> Result<Vec<(Digest, u64)>> {
        self.pin_layers()?;
        // Do not pin the uncompressed contents yet. If one from an earlier attempt leaves no space
        // to unpack it, GC evicts it and the layer is downloaded compressed.
        let (download_bytes, unpack_bytes) = self.space_needed(None);
        self.inner.ensure_space(download_bytes, unpack_bytes)?;
        for (_, diff_id) in &self.layers {
            self.lease.pin(*diff_id);
        }
        let is_absent = |digest: &Digest| self.inner.blobs.size(digest).is_none();
        let absent = self.layers.iter();
        let absent = absent.filter(|(layer, item)| is_absent(&layer.digest) && is_absent(item));
        let mut absent: Vec<_> = absent.map(|(item, _)| (item.digest, item.size)).collect();
        let mut seen = BTreeSet::new();
        absent.retain(|(digest, _)| seen.insert(*digest));
        Ok(absent)
    }

    /// Returns the digests and diff IDs of the image's layers. Valid after [`Fetch::layers`].
    #[must_use]
    pub fn blobs(&self) -> BTreeSet<Digest> {
        let layers = self.layers.iter();
        layers
            .flat_map(|(desc, diff_id)| [desc.digest, *diff_id])
            .collect()
    }

    /// Returns the bytes still to download, and the additional bytes needed to unpack the layers.
    /// `uncompressed` is the diff ID and size of a layer that is to be downloaded uncompressed
    /// instead.
    fn space_needed(&self, uncompressed: Option<(Digest, u64)>) -> (u64, u64) {
        let blobs = &self.inner.blobs;
        let mut download_bytes = BTreeMap::new();
        let mut descs = Vec::new();
        for (layer, diff_id) in &self.layers {
            let (digest, size) = match uncompressed {
                Some(uncompressed) if uncompressed.0 == *diff_id => uncompressed,
                _ => (layer.digest, layer.size),
            };
            let exact = blobs.size(&digest).map(|size| (digest, size));
            let local = exact.or_else(|| Some((*diff_id, blobs.size(diff_id)?)));
            if local.is_none() {
                let stored = bytes_on_disk(blobs, &digest);
                download_bytes.insert(digest, size.saturating_sub(stored));
            }
            let (digest, bytes) = local.unwrap_or((digest, size));
            descs.push(Descriptor::new("", digest, size.max(bytes)));
        }
        let diff_ids: Vec<Digest> = self.layers.iter().map(|(_, diff_id)| *diff_id).collect();
        let download_bytes = download_bytes.into_values().fold(0, u64::saturating_add);
        (
            download_bytes,
            self.inner.estimate_unpack_bytes(&descs, &diff_ids),
        )
    }

    /// Returns the diff ID under which a compressed layer from [`Fetch::layers`] can be downloaded
    /// uncompressed instead, and a limit: that is worthwhile if no more bytes of it are missing here.
    ///
    /// The limit is 0 if local layers share too little with it, or if the disk lacks space to hold
    /// it twice for a while. `sample` has some of the layer's chunk hashes, from the sending node,
    /// and may be empty. It finds shared chunks in layers of images with other names.
    #[must_use]
    pub fn content(&self, layer: &Digest, sample: &[u8]) -> Option<(Digest, u64)> {
        let mut compressed = self
            .layers
            .iter()
            .filter(|(desc, exact)| desc.digest != *exact);
        let (layer_desc, diff_id) = compressed.find(|(desc, _)| desc.digest == *layer)?;
        let mut remaining = Sample::parse(sample);
        // The compressed layer may be smaller than the chunks that are missing.
        let shares_chunks = !self.layers_sharing_chunks(&mut remaining).is_empty()
            && remaining.estimated_bytes() < layer_desc.size;
        // A small layer downloads quickly anyway.
        let is_worthwhile = layer_desc.size > PART_BYTES
            && (shares_chunks || !self.same_repository_layers(layer_desc).is_empty());
        let size = layer_desc.size.saturating_mul(UNCOMPRESSED_RATIO_MAX);
        let (download_bytes, compressed) = self.space_needed(Some((*diff_id, size)));
        let needed = download_bytes.saturating_add(compressed);
        let threshold = if is_worthwhile && self.inner.has_space(needed) {
            layer_desc.size
        } else {
            0
        };
        let downloaded = bytes_on_disk(&self.inner.blobs, layer);
        Some((*diff_id, threshold.saturating_sub(downloaded)))
    }

    /// Starts or resumes the download of a layer or of its uncompressed content. `list` is the
    /// chunk list from another [`Store`]. Chunks found in local layers are copied from them.
    pub fn open(&self, layer: Digest, size: u64, list: &[u8]) -> Result<Arc<Partial>> {
        self.open_with_layout(layer, size, list, &[])
    }

    /// Like [`Fetch::open`]. With the `layout` from [`Store::layout`], the layer's files are written
    /// once. A wrong or empty layout only costs a copy.
    pub fn open_with_layout(
        &self,
        layer: Digest,
        size: u64,
        list: &[u8],
        layout: &[u8],
    ) -> Result<Arc<Partial>> {
        let mut layers = self.layers.iter();
        match layers.find(|(desc, diff_id)| desc.digest == layer || *diff_id == layer) {
            // The manifest does not give the uncompressed size, so free space has not been checked
            // for it yet.
            Some((desc, _)) if desc.digest != layer => {
                let (download_bytes, unpack_bytes) = self.space_needed(Some((layer, size)));
                if self
                    .inner
                    .ensure_space(download_bytes, unpack_bytes)
                    .is_err()
                {
                    // A partial download of the compressed layer may be using the space.
                    self.remove_partials(&BTreeSet::from([desc.digest]));
                    self.inner.ensure_space(download_bytes, unpack_bytes)?;
                }
            }
            // The layer is downloaded compressed after all, so free the space of any partial
            // uncompressed download.
            Some((_, diff_id)) if *diff_id != layer => {
                self.remove_partials(&BTreeSet::from([*diff_id]));
            }
            Some(_) => {}
            None => {
                let stored = bytes_on_disk(&self.inner.blobs, &layer);
                self.inner.ensure_space(size.saturating_sub(stored), 0)?;
            }
        }
        let partial = Partial::open(&self.inner.blobs, layer, size, list, layout)?;
        let partial = Arc::new(partial);
        // Register it first, because a partial blob that is not being downloaded may be pruned.
        self.inner.partials.insert(&partial);
        if size > REUSE_BYTES_MIN && !partial.lacking().is_empty() {
            self.reuse_local_chunks(&partial, size);
        }
        Ok(partial)
    }

    /// Copies every missing chunk that a local layer has. The remaining chunks must be downloaded.
    fn reuse_local_chunks(&self, partial: &Partial, size: u64) {
        let blobs = &self.inner.blobs;
        let warn = |other: &Digest, result: Result<()>| {
            if let Err(error) = result {
                log::warn!("layer {other}: {error}");
            }
        };
        let mut missing = partial.missing_chunks();
        let mut listed = BTreeSet::new();
        for (other, chunks) in blobs
            .tar_splits
            .chunk_lists()
            .chain(self.lease.chunk_lists.iter().cloned())
        {
            warn(
                &other,
                missing.copy_from_indexed(&chunks, || blobs.reader(&other)),
            );
            listed.insert(other);
        }
        // Only for uncompressed content: compressed layers differ from the first change onward.
        let mut layers = self.layers.iter();
        let uncompressed = layers.find(|(_, diff_id)| *diff_id == partial.digest());
        let similar = uncompressed.map(|(desc, _)| self.same_repository_layers(desc));
        for (other, diff_id) in similar.into_iter().flatten() {
            // Older agents stored no chunk lists, and another platform's layer has no tar-split
            // metadata.
            let missing_bytes = size.saturating_sub(partial.kept_bytes());
            if !listed.contains(&diff_id) && missing_bytes >= size / SIZE_RATIO_MAX as u64 {
                let read = blobs.reader(&other);
                let read = read.and_then(|blob| Ok(Decoder::new(blob, self.inner.limits)?));
                warn(
                    &other,
                    read.and_then(|uncompressed| missing.copy_from_stream(uncompressed)),
                );
            }
        }
    }

    /// Deletes the partial downloads of `blobs`, except those that another fetch is using.
    fn remove_partials(&self, blobs: &BTreeSet<Digest>) {
        let partials = &self.inner.partials;
        let is_used = |blob: &Digest| !blobs.contains(blob) || partials.find(blob).is_some();
        self.inner.blobs.remove_unused_partials(&is_used);
    }

    /// Deletes a partial layer that will be obtained in another way.
    pub fn forget(&self, layer: &Partial) -> Result<()> {
        staging::discard(layer.path())?;
        let _ = std::fs::remove_file(chunk_list_path(layer.path()));
        Ok(())
    }

    /// Verifies a fully downloaded layer and moves it into the blob store. If its digest does not
    /// match, the chunk list was wrong: deletes the data and returns `false`.
    pub fn close(&mut self, layer: &Partial) -> Result<bool> {
        if !layer.verify()? {
            self.forget(layer)?;
            return Ok(false);
        }
        self.lease.adopt(layer.file(), layer.digest())?;
        // Record the layer so that a retry can reuse it. The table must refer only to data that is
        // synced to disk.
        self.inner.sync()?;
        let digest = layer.digest();
        self.inner
            .commit(|table, _| table.retry_blobs.insert(digest))?;
        let _ = std::fs::remove_file(chunk_list_path(layer.path()));
        self.lease
            .remember_chunks(digest, Some(layer.chunks().clone()));
        Ok(true)
    }

    /// Unpacks the downloaded layers and commits the image.
    pub fn finish(&mut self, progress: &mut dyn FnMut(LoadProgress)) -> Result<Vec<LoadedImage>> {
        let manifest = self.manifest()?;
        let config = self.inner.blobs.read_document(&manifest.config.digest)?;
        let diff_ids = ImageConfig::parse(&config)?.rootfs.diff_ids;
        let size = self.inner.blobs.size(&self.target).unwrap_or_default();
        let mut target = Descriptor::new("", self.target, size);
        // A digest-only reference is immutable, so it needs no tag entry.
        let name = self.name.as_ref().filter(|name| name.tag.is_some());
        if let Some(name) = name.filter(|name| !self.is_outdated(name, &manifest)) {
            let key = NAME_ANNOTATION.to_owned();
            target.annotations.insert(key, name.to_string());
        }
        let index = Index {
            schema_version: 2,
            media_type: OCI_INDEX.into(),
            manifests: vec![target],
        };
        let index = serde_json::to_vec(&index).map_err(|e| Error::internal(e.to_string()))?;
        let mut contents = ArchiveContents::default();
        let index = self.lease.write(&mut index.as_slice(), None)?;
        contents.put("index.json", index);
        let loaded = archive::commit_images(&self.inner, &mut self.lease, &contents, progress)?;
        let layers = manifest.layers.iter().map(|layer| layer.digest);
        let layers: BTreeSet<Digest> = layers.chain(diff_ids).collect();
        self.inner
            .commit(|table, _| table.retry_blobs.retain(|layer| !layers.contains(layer)))?;
        // Each layer arrived either compressed or uncompressed, and a partial download of the other
        // form may remain.
        self.remove_partials(&layers);
        Ok(loaded)
    }

    /// Returns true if `name` is pinned to a digest and a user has since moved its tag to a newer
    /// image. The tag must then stay on that image.
    fn is_outdated(&self, name: &Reference, manifest: &Manifest) -> bool {
        let store = Store {
            inner: Arc::clone(&self.inner),
        };
        let tag = Reference {
            digest: None,
            ..name.clone()
        };
        if name.digest.is_none() {
            return false;
        }
        let Ok(tagged) = store.resolve(&tag.to_string(), None) else {
            return false;
        };
        let other = tagged.target.digest;
        if other == self.target || !store.was_brought(&other) {
            return false;
        }
        let config = self.inner.blobs.read_document(&manifest.config.digest);
        let config = config.and_then(|text| ImageConfig::parse(&text));
        config.is_ok_and(|config| config.created < tagged.config.created)
    }

    fn manifest(&mut self) -> Result<Manifest> {
        match self.resolve_documents()? {
            Resolution::Complete(manifest) => Ok(*manifest),
            Resolution::Missing(digest) => {
                Err(Error::internal(format!("document {digest} is missing")))
            }
        }
    }

    /// Follows the documents from the target to this platform's manifest and config.
    fn resolve_documents(&mut self) -> Result<Resolution> {
        let mut next = self.target;
        self.document_chain.clear();
        for _ in 0..=NESTING_MAX {
            self.lease.pin(next);
            self.inner.blobs.discard_if_damaged(&next);
            if self.inner.blobs.size(&next).is_none() {
                return Ok(Resolution::Missing(next));
            }
            self.document_chain.push(next);
            match Document::parse(&self.inner.blobs.read_document(&next)?)? {
                Document::Index(index) => next = self.select_manifest(&index)?,
                Document::Manifest(manifest) => {
                    let config = manifest.config.digest;
                    self.lease.pin(config);
                    self.inner.blobs.discard_if_damaged(&config);
                    if self.inner.blobs.size(&config).is_none() {
                        return Ok(Resolution::Missing(config));
                    }
                    self.document_chain.push(config);
                    return Ok(Resolution::Complete(Box::new(manifest)));
                }
            }
        }
        Err(Error::invalid(format!(
            "index {} nests too deep",
            self.target
        )))
    }

    fn select_manifest(&self, index: &Index) -> Result<Digest> {
        let images = index.manifests.iter().filter(|desc| desc.is_image());
        let ranked = images.filter_map(|desc| {
            let rank = match &desc.platform {
                Some(platform) => self.platform.rank(platform)?,
                // A nested index, or the tool omitted the platform.
                None => usize::MAX,
            };
            Some((rank, desc.digest))
        });
        let best = ranked.min_by_key(|(rank, _)| *rank);
        best.map(|(_, digest)| digest).ok_or_else(|| {
            Error::not_found(format!(
                "no matching manifest for {} in the manifest list entries",
                self.platform
            ))
        })
    }

    /// Returns the local layers that share many chunks with `sample`, and removes those chunks from
    /// it. This image's own layers count too, because a `chmod` copies files into a new layer.
    fn layers_sharing_chunks(&self, sample: &mut Sample) -> Vec<Digest> {
        let mut others = self.inner.blobs.tar_splits.similar_blobs(sample);
        let downloaded = self.lease.chunk_lists.iter();
        others.extend(downloaded.map(|(blob, chunks)| (*blob, chunks.sample())));
        // Leave one slot for layers that older agents unpacked. They have no sample, but may
        // contain all the chunks.
        sample.select_layers(others.iter(), SIMILAR_MAX - 1)
    }

    /// Returns the digests and diff IDs of local layers from the same repository, closest in size
    /// first.
    fn same_repository_layers(&self, layer: &Descriptor) -> Vec<(Digest, Digest)> {
        let Some(name) = &self.name else {
            return Vec::new();
        };
        let variants: Vec<Variant> = {
            let state = lock(&self.inner.state);
            let tags = state.table.tags.iter().filter(|(tag, _)| {
                let tag = tag.parse::<Reference>();
                tag.is_ok_and(|tag| tag.repository() == name.repository())
            });
            let records = tags.filter_map(|(_, tagged)| state.table.records.get(&tagged.target));
            let variants = records.flat_map(|record| &record.variants);
            variants.cloned().collect()
        };
        let layers = variants.iter().flat_map(|variant| {
            let config = self.inner.blobs.read_document(&variant.id);
            let config = config.and_then(|text| ImageConfig::parse(&text));
            let diff_ids = config.map(|config| config.rootfs.diff_ids);
            let layers = self.inner.layer_descriptors(variant).into_iter();
            layers.zip(diff_ids.unwrap_or_default())
        });
        let others = layers.filter(|((original, _), _)| original.digest != layer.digest);
        // Compare the sizes in the original manifests, so that both are compressed sizes.
        let sizes = others.map(|((original, stored), diff_id)| {
            (original.size.abs_diff(layer.size), (stored.digest, diff_id))
        });
        let mut layers: Vec<_> = sizes.collect();
        layers.sort_unstable();
        layers.dedup();
        let layers = layers.into_iter().map(|(_, digests)| digests);
        let local = layers.filter(|(digest, _)| self.inner.blobs.size(digest).is_some());
        local.take(SIMILAR_MAX).collect()
    }
}
