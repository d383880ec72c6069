//! Tracks the download of an image from other nodes: first the missing documents (indexes,
//! manifest, config), then the missing layers. Finally it commits and tags the image.

use super::{
    chunks::{Chunks, PART_BYTES},
    partial::{Offer, Partial, bytes_on_disk, list_path},
    sample::{LARGER_MAX, Sample},
};
use crate::{
    archive::{self, Contents},
    compression::Decoder,
    config::ImageConfig,
    digest::Digest,
    error::{Error, Result},
    manifest::{Descriptor, Document, Index, Manifest, NAME_ANNOTATION, OCI_INDEX},
    platform::Platform,
    reference::Reference,
    store::{Inner, Lease, LoadProgress, Loaded, Store, Variant, lock},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maximum nesting depth of indexes. Real images have two levels.
const NESTING_MAX: usize = 4;
/// Assumed maximum ratio of a layer's uncompressed to compressed size. Used until its chunk list
/// gives the real size.
pub const UNPACKED_MAX: u64 = 4;
/// Maximum number of local layers that a layer is compared with. Each is read in full.
const SIMILAR_MAX: usize = 3;
/// Layers up to this size are faster to download than to look up in the chunk lists of all local
/// layers.
const SOUGHT_BYTES_MIN: u64 = 64 << 10;

/// An image download in progress. If it fails, the completed layers are kept for a retry and
/// everything else is discarded.
pub struct Fetch {
    inner: Arc<Inner>,
    lease: Lease,
    target: Digest,
    name: Option<Reference>,
    platform: Platform,
    /// The documents stored so far, from the target down to the config.
    path: Vec<Digest>,
    /// The image's layers, each with its diff ID.
    layers: Vec<(Descriptor, Digest)>,
    /// The layers downloaded so far, each with its chunk list.
    came: Vec<(Digest, Chunks)>,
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
        Fetch {
            inner: Arc::clone(&self.inner),
            lease,
            target,
            name,
            platform: platform.unwrap_or_else(Platform::host),
            path: Vec::new(),
            layers: Vec::new(),
            came: Vec::new(),
        }
    }

    /// Returns the complete or partial blob for serving to other nodes.
    #[must_use]
    pub fn offer(&self, blob: &Digest) -> Option<Offer> {
        Offer::of(&self.inner.blobs, &self.inner.partials, blob)
    }

    /// Returns a manifest, index or config, if it is in the store.
    #[must_use]
    pub fn document(&self, digest: &Digest) -> Option<Vec<u8>> {
        self.inner.blobs.document(digest).ok()
    }

    /// Computes a layer's chunk list, for [`Fetch::open`] on another node. Reads the entire layer.
    pub fn chunks(&self, blob: &Digest) -> Result<Vec<u8>> {
        let mut lease = Lease::new(&self.inner);
        lease.pin(*blob);
        Ok(Chunks::of(blob, self.inner.blobs.reader(blob)?)?.to_bytes())
    }

    /// Returns the chunk sample of an unpacked layer, for [`Fetch::content`] on another node. The
    /// sample is small and quick to read.
    #[must_use]
    pub fn sample(&self, content: &Digest) -> Option<Vec<u8>> {
        let sample = self.inner.blobs.husks.sample(content);
        sample.map(|sample| sample.to_bytes())
    }

    /// Returns the digests of the manifests and indexes of all local images. If only the
    /// uncompressed content of some layer is stored, returns the image ID and the [`unpacked`]
    /// digest instead. Other nodes use only the real digests to decide whether to drop their
    /// compressed layers, and all of them to locate an image.
    #[must_use]
    pub fn manifests(&self) -> Vec<Digest> {
        let state = lock(&self.inner.state);
        let live = state.table.records.values();
        let live = live.filter(|record| !record.is_removed);
        let all = live.flat_map(|record| {
            let is_packed = record.variants.iter().all(|variant| variant.told.is_none());
            let variants = record.variants.iter().map(|variant| match variant.told {
                None => variant.manifest,
                Some(_) => variant.id,
            });
            variants.chain([match is_packed {
                true => record.target.digest,
                false => unpacked(&record.target.digest),
            }])
        });
        all.collect()
    }

    /// Returns the digests and canonical tags of the local images that contain `blob`. An image
    /// also contains the uncompressed content of its layers.
    #[must_use]
    pub fn names_with(&self, blob: &Digest) -> Vec<String> {
        let husks = self.inner.blobs.husks.layers_of(blob);
        let state = lock(&self.inner.state);
        let records = state.table.records.iter().filter(|(_, record)| {
            let mut chains = record.variants.iter().flat_map(|variant| &variant.chain);
            record.blobs.contains(blob) || chains.any(|chain| husks.contains(chain))
        });
        let names = records.flat_map(|(target, record)| {
            let variants = record.variants.iter();
            let digests = variants.flat_map(|variant| [variant.told(), variant.id]);
            let digests = digests.chain([*target]).map(|digest| digest.to_string());
            digests.chain(state.table.names_of(target).cloned())
        });
        names.collect()
    }

    /// Returns the image ID that [`Store::manifests`] reports instead of the manifest digest for
    /// the image `target`, if any.
    #[must_use]
    pub fn id_instead(&self, target: &Digest) -> Option<Digest> {
        let state = lock(&self.inner.state);
        let mut variants = state.table.records.get(target)?.variants.iter();
        let unpacked = variants.find(|variant| variant.told.is_some());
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
    let links = match Document::parse(document) {
        Ok(Document::Index(index)) => index.manifests,
        Ok(Document::Manifest(manifest)) => [vec![manifest.config], manifest.layers].concat(),
        Err(_) => {
            let config = ImageConfig::parse(document);
            return config
                .map(|config| config.rootfs.diff_ids)
                .unwrap_or_default();
        }
    };
    links.into_iter().map(|link| link.digest).collect()
}

/// The result of following the documents from the target.
enum Walk {
    Lacks(Digest),
    Whole(Box<Manifest>),
}

impl Fetch {
    /// Returns the next missing document, or `None` if all are present.
    pub fn next_document(&mut self) -> Result<Option<Digest>> {
        Ok(match self.walk()? {
            Walk::Lacks(digest) => Some(digest),
            Walk::Whole(_) => None,
        })
    }

    /// Returns the stored documents from the target down, as last found by
    /// [`Fetch::next_document`].
    #[must_use]
    pub fn documents(&self) -> &[Digest] {
        &self.path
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

    /// Returns the missing layers and their sizes in bytes, bottom first. Fails if the disk has no
    /// space for the image.
    pub fn layers(&mut self) -> Result<Vec<(Digest, u64)>> {
        let Manifest { config, layers, .. } = self.manifest()?;
        let config = ImageConfig::parse(&self.inner.blobs.document(&config.digest)?)?;
        let both = layers.into_iter().zip(config.rootfs.diff_ids);
        self.layers = both.collect();
        for (layer, _) in &self.layers {
            self.lease.pin(layer.digest);
        }
        // Do not pin the uncompressed contents yet. If one from an earlier attempt leaves no space
        // to unpack it, GC evicts it and the layer is downloaded compressed.
        let (coming, packed) = self.needs(None);
        self.inner.check_room(coming, packed)?;
        for (_, content) in &self.layers {
            self.lease.pin(*content);
        }
        let is_absent = |digest: &Digest| self.inner.blobs.size(digest).is_none();
        let absent = self.layers.iter();
        let absent = absent.filter(|(layer, of)| is_absent(&layer.digest) && is_absent(of));
        let mut absent: Vec<_> = absent.map(|(of, _)| (of.digest, of.size)).collect();
        let mut seen = BTreeSet::new();
        absent.retain(|(digest, _)| seen.insert(*digest));
        Ok(absent)
    }

    /// Returns the digests and diff IDs of the image's layers. Valid after [`Fetch::layers`].
    #[must_use]
    pub fn blobs(&self) -> BTreeSet<Digest> {
        let layers = self.layers.iter();
        layers
            .flat_map(|(of, content)| [of.digest, *content])
            .collect()
    }

    /// Returns the bytes still to download, and the additional bytes needed to unpack the layers.
    /// `plain` is the diff ID and size of a layer that is to be downloaded uncompressed instead.
    fn needs(&self, plain: Option<(Digest, u64)>) -> (u64, u64) {
        let blobs = &self.inner.blobs;
        let (mut coming, mut links) = (BTreeMap::new(), Vec::new());
        for (layer, content) in &self.layers {
            let (digest, size) = match plain {
                Some(plain) if plain.0 == *content => plain,
                _ => (layer.digest, layer.size),
            };
            let own = blobs.size(&digest).map(|size| (digest, size));
            let here = own.or_else(|| Some((*content, blobs.size(content)?)));
            if here.is_none() {
                let kept = bytes_on_disk(blobs, &digest);
                coming.insert(digest, size.saturating_sub(kept));
            }
            let (digest, bytes) = here.unwrap_or((digest, size));
            links.push(Descriptor::new("", digest, size.max(bytes)));
        }
        let diff_ids: Vec<Digest> = self.layers.iter().map(|(_, content)| *content).collect();
        let coming = coming.into_values().fold(0, u64::saturating_add);
        (coming, self.inner.packed(&links, &diff_ids))
    }

    /// Returns the diff ID under which a compressed layer from [`Fetch::layers`] can be downloaded
    /// uncompressed instead, and the byte count below which doing so transfers less.
    ///
    /// The count is 0 if local layers share too little with it, or if the disk lacks space to hold
    /// it twice for a while. `sample` comes from another [`Store`] and may be empty. It is used to
    /// find shared chunks in layers of images with other names.
    #[must_use]
    pub fn content(&self, layer: &Digest, sample: &[u8]) -> Option<(Digest, u64)> {
        let mut packed = self.layers.iter().filter(|(of, own)| of.digest != *own);
        let (link, content) = packed.find(|(of, _)| of.digest == *layer)?;
        let mut rest = Sample::read(sample);
        // The compressed layer may be smaller than the chunks that are missing.
        let is_alike = !self.alike(&mut rest).is_empty() && rest.bytes() < link.size;
        // A small layer downloads quickly anyway.
        let is_worth_it = link.size > PART_BYTES && (is_alike || !self.similar(link).is_empty());
        let size = link.size.saturating_mul(UNPACKED_MAX);
        let (coming, packed) = self.needs(Some((*content, size)));
        let needed = coming.saturating_add(packed);
        let fewer = match is_worth_it && self.inner.has_room(needed) {
            true => link.size,
            false => 0,
        };
        let came = bytes_on_disk(&self.inner.blobs, layer);
        Some((*content, fewer.saturating_sub(came)))
    }

    /// Starts or resumes the download of a layer or of its uncompressed content. `list` is the
    /// chunk list from another [`Store`]. Chunks found in local layers are copied from them.
    pub fn open(&self, layer: Digest, size: u64, list: &[u8]) -> Result<Arc<Partial>> {
        let mut layers = self.layers.iter();
        match layers.find(|(of, content)| of.digest == layer || *content == layer) {
            // The manifest does not give the uncompressed size, so free space has not been checked
            // for it yet.
            Some((of, _)) if of.digest != layer => {
                let (coming, packed) = self.needs(Some((layer, size)));
                if self.inner.check_room(coming, packed).is_err() {
                    // A partial download of the compressed layer may be using the space.
                    self.drop_rests(&BTreeSet::from([of.digest]));
                    self.inner.check_room(coming, packed)?;
                }
            }
            // The layer is downloaded compressed after all, so free the space of any partial
            // uncompressed download.
            Some((_, content)) if *content != layer => {
                self.drop_rests(&BTreeSet::from([*content]));
            }
            Some(_) => {}
            None => {
                let kept = bytes_on_disk(&self.inner.blobs, &layer);
                self.inner.check_room(size.saturating_sub(kept), 0)?;
            }
        }
        let partial = Partial::open(&self.inner.blobs, layer, size, list)?;
        let partial = Arc::new(partial);
        // Register it first, because a partial blob that is not being downloaded may be pruned.
        self.inner.partials.insert(&partial);
        if size > SOUGHT_BYTES_MIN && !partial.lacking().is_empty() {
            self.reuse(&partial, size);
        }
        Ok(partial)
    }

    /// Copies every missing chunk that a local layer has. The remaining chunks must be downloaded.
    fn reuse(&self, partial: &Partial, size: u64) {
        let blobs = &self.inner.blobs;
        let warn = |other: &Digest, taken: Result<()>| {
            if let Err(error) = taken {
                log::warn!("layer {other}: {error}");
            }
        };
        let (mut sought, mut listed) = (partial.seek(), BTreeSet::new());
        for (other, chunks) in blobs.husks.listed().chain(self.came.iter().cloned()) {
            warn(&other, sought.take_listed(&chunks, || blobs.reader(&other)));
            listed.insert(other);
        }
        // Only for uncompressed content: compressed layers differ from the first change onward.
        let mut layers = self.layers.iter();
        let plain = layers.find(|(_, content)| *content == partial.digest());
        let similar = plain.map(|(link, _)| self.similar(link));
        for (other, content) in similar.into_iter().flatten() {
            // Older agents stored no chunk lists, and another platform's layer has no tar-split
            // metadata.
            let lack = size.saturating_sub(partial.kept_bytes());
            if !listed.contains(&content) && lack >= size / LARGER_MAX as u64 {
                let read = blobs.reader(&other);
                let read = read.and_then(|blob| Ok(Decoder::new(blob, self.inner.limits)?));
                warn(&other, read.and_then(|plain| sought.take_cut(plain)));
            }
        }
    }

    /// Deletes the partial downloads of `blobs`, except those that another fetch is using.
    fn drop_rests(&self, blobs: &BTreeSet<Digest>) {
        let partials = &self.inner.partials;
        let is_used = |blob: &Digest| !blobs.contains(blob) || partials.find(blob).is_some();
        self.inner.blobs.drop_partial(&is_used);
    }

    /// Deletes a partial layer that will be obtained in another way.
    pub fn forget(&self, layer: &Partial) -> Result<()> {
        std::fs::remove_file(layer.path())?;
        let _ = std::fs::remove_file(list_path(layer.path()));
        Ok(())
    }

    /// Verifies a fully downloaded layer and moves it into the blob store. If its digest does not
    /// match, the chunk list was wrong: deletes the data and returns `false`.
    pub fn close(&mut self, layer: &Partial) -> Result<bool> {
        if !layer.is_whole()? {
            self.forget(layer)?;
            return Ok(false);
        }
        self.lease.adopt(layer.path(), layer.digest())?;
        // Record the layer so that a retry can reuse it. The table must refer only to data that is
        // synced to disk.
        self.inner.sync()?;
        let digest = layer.digest();
        self.inner.commit(|table, _| table.arrived.insert(digest))?;
        let _ = std::fs::remove_file(list_path(layer.path()));
        self.came.push((digest, layer.chunks().clone()));
        Ok(true)
    }

    /// Unpacks the downloaded layers and commits the image.
    pub fn finish(&mut self, progress: &mut dyn FnMut(LoadProgress)) -> Result<Vec<Loaded>> {
        let manifest = self.manifest()?;
        let config = self.inner.blobs.document(&manifest.config.digest)?;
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
        let mut contents = Contents::default();
        let index = self.lease.write(&mut index.as_slice(), None)?;
        contents.put("index.json", index);
        let loaded = archive::finish(&self.inner, &mut self.lease, &contents, progress)?;
        let layers = manifest.layers.iter().map(|layer| layer.digest);
        let layers: BTreeSet<Digest> = layers.chain(diff_ids).collect();
        self.inner
            .commit(|table, _| table.arrived.retain(|layer| !layers.contains(layer)))?;
        // Each layer arrived either compressed or uncompressed, and a partial download of the other
        // form may remain.
        self.drop_rests(&layers);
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
        let (Some(_), Ok(tagged)) = (name.digest, store.resolve(&tag.to_string(), None)) else {
            return false;
        };
        let other = tagged.target.digest;
        if other == self.target || !store.was_brought(&other) {
            return false;
        }
        let config = self.inner.blobs.document(&manifest.config.digest);
        let config = config.and_then(|text| ImageConfig::parse(&text));
        config.is_ok_and(|config| config.created < tagged.config.created)
    }

    fn manifest(&mut self) -> Result<Manifest> {
        match self.walk()? {
            Walk::Whole(manifest) => Ok(*manifest),
            Walk::Lacks(digest) => Err(Error::internal(format!("document {digest} lacks"))),
        }
    }

    /// Follows the documents from the target to this platform's manifest and config.
    fn walk(&mut self) -> Result<Walk> {
        let mut next = self.target;
        self.path.clear();
        for _ in 0..=NESTING_MAX {
            self.lease.pin(next);
            if self.inner.blobs.size(&next).is_none() {
                return Ok(Walk::Lacks(next));
            }
            self.path.push(next);
            match Document::parse(&self.inner.blobs.document(&next)?)? {
                Document::Index(index) => next = self.choose(&index)?,
                Document::Manifest(manifest) => {
                    let config = manifest.config.digest;
                    self.lease.pin(config);
                    if self.inner.blobs.size(&config).is_none() {
                        return Ok(Walk::Lacks(config));
                    }
                    self.path.push(config);
                    return Ok(Walk::Whole(Box::new(manifest)));
                }
            }
        }
        Err(Error::invalid(format!(
            "index {} nests too deep",
            self.target
        )))
    }

    fn choose(&self, index: &Index) -> Result<Digest> {
        let images = index.manifests.iter().filter(|link| link.is_image());
        let ranked = images.filter_map(|link| {
            let rank = match &link.platform {
                Some(platform) => self.platform.rank(platform)?,
                // A nested index, or the tool omitted the platform.
                None => usize::MAX,
            };
            Some((rank, link.digest))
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
    fn alike(&self, sample: &mut Sample) -> Vec<Digest> {
        let mut others = self.inner.blobs.husks.alike(sample);
        let came = self.came.iter();
        others.extend(came.map(|(blob, chunks)| (*blob, chunks.sample())));
        // Leave one slot for layers that older agents unpacked. They have no sample, but may
        // contain all the chunks.
        sample.choose(others.iter(), SIMILAR_MAX - 1)
    }

    /// Returns the digests and diff IDs of local layers from the same repository, closest in size
    /// first.
    fn similar(&self, layer: &Descriptor) -> Vec<(Digest, Digest)> {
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
        let layers = variants.iter().flat_map(|of| {
            let config = self.inner.blobs.document(&of.id);
            let config = config.and_then(|text| ImageConfig::parse(&text));
            let contents = config.map(|config| config.rootfs.diff_ids);
            let layers = self.inner.layers_of(of).into_iter();
            layers.zip(contents.unwrap_or_default())
        });
        let others = layers.filter(|((told, _), _)| told.digest != layer.digest);
        // Compare the sizes in the original manifests, so that both are compressed sizes.
        let sizes = others.map(|((told, kept), content)| {
            (told.size.abs_diff(layer.size), (kept.digest, content))
        });
        let mut layers: Vec<_> = sizes.collect();
        layers.sort_unstable();
        layers.dedup();
        let layers = layers.into_iter().map(|(_, digests)| digests);
        let here = layers.filter(|(digest, _)| self.inner.blobs.size(digest).is_some());
        here.take(SIMILAR_MAX).collect()
    }
}
