//! Creates images from an archive's OCI `index.json`, Docker `manifest.json`, or both. All digests,
//! sizes and counts are cross-checked before any image is tagged, and then all images are committed
//! atomically.

use super::ingest::{self, ArchiveContents};
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{
    Descriptor, Document, INDEX_ENTRIES_MAX, Index, LAYERS_MAX, Manifest, OCI_CONFIG, OCI_INDEX,
    OCI_LAYER, OCI_MANIFEST,
};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use crate::oci::saved::{DockerManifestEntry, annotated_name, layer_type, parse_name};
use crate::store::{
    BlobStore, ImageRecord, ImageTable, LayerRef, Lease, LoadProgress, LoadedImage, StoreInner,
    Variant, chain_ids, now, record_layers,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    sync::Arc,
};

/// Maximum nesting depth of indexes. Real images have two levels.
const NESTING_MAX: usize = 4;

/// An image whose blobs are all stored, but which is not in the image table yet.
struct StagedImage {
    record: ImageRecord,
    names: Vec<Reference>,
}

pub(crate) fn load_stream(
    inner: &Arc<StoreInner>,
    reader: &mut dyn Read,
    progress: &mut dyn FnMut(LoadProgress),
) -> Result<Vec<LoadedImage>> {
    let mut lease = Lease::new(inner);
    let contents = ingest::from_stream(inner, &mut lease, reader)?;
    commit_images(inner, &mut lease, &contents, progress)
}

/// Creates the images that the archive describes and commits them atomically.
pub(crate) fn commit_images(
    inner: &Arc<StoreInner>,
    lease: &mut Lease,
    contents: &ArchiveContents,
    progress: &mut dyn FnMut(LoadProgress),
) -> Result<Vec<LoadedImage>> {
    let (mut staged, artifacts) = read_layout(inner, lease, contents)?;
    read_docker_manifest(inner, lease, contents, &artifacts, &mut staged)?;
    if staged.is_empty() {
        return Err(Error::invalid(
            "invalid archive: it contains no image: neither a usable index.json nor a manifest.json",
        ));
    }
    for image in &staged {
        // Unpack only the variant that this node would run. The others are unpacked on demand.
        let own = crate::store::select_variant(&image.record, None);
        for variant in &image.record.variants {
            if Some(variant) == own || inner.has_damaged_layer(variant) {
                unpack_variant(inner, lease, variant, progress)?;
            }
        }
    }
    for image in &staged {
        inner.blobs.unstage(&image.record.blobs)?;
    }
    inner.sync()?;
    let loaded = inner.commit(|table, unpacked| {
        let mut loaded = Vec::new();
        for image in &staged {
            // A lost blob may have come back in another form.
            if let Some(record) = table.records.get_mut(&image.record.target.digest) {
                record.blobs.retain(|blob| inner.blobs.size(blob).is_some());
            }
            loaded.extend(insert_image(table, unpacked, image));
        }
        loaded
    })?;
    inner.verify_damaged_images();
    Ok(loaded)
}

/// Adds one image and its tags to the image table.
fn insert_image(
    table: &mut ImageTable,
    unpacked: &BTreeMap<Digest, u64>,
    image: &StagedImage,
) -> Vec<LoadedImage> {
    let target = image.record.target.digest;
    // Record only this variant's layers. Another thread may be unpacking those of a different
    // variant, and they are not synced to disk yet.
    if let Some(variant) = crate::store::select_variant(&image.record, None) {
        record_layers(table, unpacked, &variant.chain);
    }
    let record = table
        .records
        .entry(target)
        .or_insert_with(|| image.record.clone());
    record.is_removed = false;
    record.auto_fetched = false;
    for variant in &image.record.variants {
        let is_same =
            |existing: &&mut Variant| existing.published_digest() == variant.published_digest();
        match record.variants.iter_mut().find(is_same) {
            // Replace it, because this archive may also contain the original compressed layers.
            Some(existing) => existing.clone_from(variant),
            None => record.variants.push(variant.clone()),
        }
    }
    record.blobs.extend(&image.record.blobs);
    let Some(id) = crate::store::image_id(table, &target) else {
        return Vec::new();
    };
    if image.names.is_empty() {
        return vec![LoadedImage {
            name: None,
            id,
            replaced: None,
        }];
    }
    let mut loaded = Vec::new();
    for name in &image.names {
        let before = table.tag(name.to_string(), target, now());
        let replaced = before.and_then(|before| crate::store::image_id(table, &before));
        let replaced = replaced.filter(|before| *before != id);
        loaded.push(LoadedImage {
            name: Some(name.familiar()),
            id,
            replaced,
        });
    }
    loaded
}

/// Unpacks all layers of a variant that are not unpacked yet.
pub(crate) fn unpack_variant(
    inner: &StoreInner,
    lease: &mut Lease,
    variant: &Variant,
    progress: &mut dyn FnMut(LoadProgress),
) -> Result<()> {
    let manifest = inner.blobs.read_document(&variant.manifest)?;
    let config = ImageConfig::parse(&inner.blobs.read_document(&variant.id)?)?;
    let Document::Manifest(manifest) = Document::parse(&manifest)? else {
        return Err(Error::invalid(format!(
            "{} is not a manifest",
            variant.manifest
        )));
    };
    // Pin the existing layers, or GC could evict them to free space for the rest.
    lease.pin(variant.id);
    for chain in &variant.chain {
        lease.pin(*chain);
    }
    let compressed_bytes = inner.estimate_unpack_bytes(&manifest.layers, &config.rootfs.diff_ids);
    inner.ensure_space(0, compressed_bytes)?;
    let spare = inner.free_bytes()?.saturating_sub(compressed_bytes);
    let layers = manifest.layers.iter().zip(&config.rootfs.diff_ids);
    for (depth, (layer, diff_id)) in layers.enumerate() {
        let position = LayerRef {
            chain: variant.chain.get(..=depth).unwrap_or_default(),
            diff_id: *diff_id,
            blob: layer.digest,
        };
        let unpacked = lease.ensure_unpacked(position, &mut |current| {
            progress(LoadProgress {
                layer: *diff_id,
                current,
                total: layer.size,
            });
        });
        if unpacked.as_ref().is_err_and(Error::is_disk_full) {
            inner.record_underestimate(layer, spare);
        }
        unpacked?;
    }
    Ok(())
}

/// Reads `index.json`, where each entry is an image manifest or an index of variants. Also returns
/// the configs of the entries that are neither, such as signatures.
fn read_layout(
    inner: &StoreInner,
    lease: &mut Lease,
    contents: &ArchiveContents,
) -> Result<(Vec<StagedImage>, BTreeSet<Digest>)> {
    let Some(index) = contents.find("index.json") else {
        return Ok(Default::default());
    };
    let index = Index::parse(&inner.blobs.read_document(&index.digest)?)
        .map_err(|e| e.within("index.json"))?;
    let mut staged: Vec<StagedImage> = Vec::new();
    let mut artifacts = BTreeSet::new();
    for descriptor in &index.manifests {
        let manifest = stored_manifest(&inner.blobs, descriptor);
        if !descriptor.is_image() || manifest.as_ref().is_some_and(Manifest::is_artifact) {
            artifacts.extend(manifest.map(|manifest| manifest.config.digest));
            continue;
        }
        let name = annotated_name(descriptor, None)?;
        let same = |image: &&mut StagedImage| image.record.target.digest == descriptor.digest;
        if let Some(existing) = staged.iter_mut().find(same) {
            existing.names.extend(name);
            continue;
        }
        let record = build_record(inner, lease, descriptor)?;
        staged.push(StagedImage {
            record,
            names: name.into_iter().collect(),
        });
    }
    Ok((staged, artifacts))
}

/// Returns `None` if the blob is missing or is no manifest.
fn stored_manifest(blobs: &BlobStore, descriptor: &Descriptor) -> Option<Manifest> {
    match Document::parse(&blobs.read_document(&descriptor.digest).ok()?).ok()? {
        Document::Manifest(manifest) => Some(manifest),
        Document::Index(_) => None,
    }
}

/// Reads `manifest.json`. Adds its tags to the images found in the OCI layout, and generates
/// manifests for images that the layout does not have.
fn read_docker_manifest(
    inner: &StoreInner,
    lease: &mut Lease,
    contents: &ArchiveContents,
    artifacts: &BTreeSet<Digest>,
    staged: &mut Vec<StagedImage>,
) -> Result<()> {
    let Some(file) = contents.find("manifest.json") else {
        return Ok(());
    };
    let entries: Vec<DockerManifestEntry> =
        serde_json::from_slice(&inner.blobs.read_document(&file.digest)?)
            .map_err(|e| Error::invalid(format!("manifest.json: {e}")))?;
    if entries.len() > INDEX_ENTRIES_MAX {
        return Err(Error::invalid(format!(
            "manifest.json: {} images, at most {INDEX_ENTRIES_MAX} are allowed",
            entries.len()
        )));
    }
    for entry in entries {
        let names = entry
            .repo_tags
            .iter()
            .map(|tag| parse_name(tag))
            .collect::<Result<Vec<_>>>()?;
        let id = contents.get(&entry.config)?.digest;
        let is_match = |image: &&mut StagedImage| image.record.variants.iter().any(|v| v.id == id);
        let existing = match staged.iter_mut().find(is_match) {
            Some(existing) => existing,
            None if artifacts.contains(&id) => continue,
            None => {
                let target = write_manifest(inner, lease, contents, &entry)?;
                let record = build_record(inner, lease, &target)?;
                staged.push(StagedImage {
                    record,
                    names: Vec::new(),
                });
                let Some(added) = staged.last_mut() else {
                    continue;
                };
                added
            }
        };
        for name in names {
            if !existing.names.contains(&name) {
                existing.names.push(name);
            }
        }
    }
    Ok(())
}

/// Generates the manifest that a legacy archive lacks. The output is deterministic, so manifest
/// digests can be compared between nodes.
fn write_manifest(
    inner: &StoreInner,
    lease: &mut Lease,
    contents: &ArchiveContents,
    entry: &DockerManifestEntry,
) -> Result<Descriptor> {
    if entry.layers.len() > LAYERS_MAX {
        return Err(Error::invalid(format!(
            "manifest.json: {} layers, at most {LAYERS_MAX} are allowed",
            entry.layers.len()
        )));
    }
    let config = contents.get(&entry.config)?;
    let mut layers = Vec::new();
    for path in &entry.layers {
        let layer = contents.get(path)?;
        let compression = inner
            .blobs
            .compression(&layer.digest)
            .map_err(|e| e.within(format_args!("entry {path:?}")))?;
        layers.push(Descriptor::new(
            layer_type(compression),
            layer.digest,
            layer.size,
        ));
    }
    store_manifest(
        lease,
        &Manifest {
            schema_version: 2,
            media_type: OCI_MANIFEST.into(),
            config: Descriptor::new(OCI_CONFIG, config.digest, config.size),
            layers,
        },
    )
}

pub(super) fn store_manifest(lease: &mut Lease, manifest: &Manifest) -> Result<Descriptor> {
    let bytes = serde_json::to_vec(manifest).map_err(|e| Error::internal(e.to_string()))?;
    let stored = lease.write(&mut bytes.as_slice(), None)?;
    Ok(Descriptor::new(OCI_MANIFEST, stored.digest, stored.size))
}

/// Collects all blobs that `target` references. Incomplete variants are skipped, but it is an error
/// if the best match for this node is incomplete.
pub(super) fn build_record(
    inner: &StoreInner,
    lease: &mut Lease,
    target: &Descriptor,
) -> Result<ImageRecord> {
    let mut walk = ManifestWalker {
        blobs: &inner.blobs,
        lease,
        variants: Vec::new(),
        needed: BTreeSet::new(),
        missing: Vec::new(),
        visited: 0,
    };
    let media_type = walk.visit(target, 0)?;
    let ManifestWalker {
        variants,
        needed,
        missing,
        ..
    } = walk;
    let host = Platform::host();
    let best = variants
        .iter()
        .filter_map(|v| host.rank(&v.platform))
        .min()
        .unwrap_or(usize::MAX);
    for (platform, error) in missing {
        let is_wanted =
            platform.is_some_and(|platform| host.rank(&platform).is_some_and(|rank| rank < best));
        if is_wanted || variants.is_empty() {
            return Err(error);
        }
    }
    if variants.is_empty() {
        let message = format!("image index {} has no image in it", target.digest);
        return Err(Error::invalid(message));
    }
    let size = inner.blobs.size(&target.digest).unwrap_or(target.size);
    Ok(ImageRecord {
        target: Descriptor::new(&media_type, target.digest, size),
        variants,
        blobs: needed,
        loaded_at: now(),
        is_removed: false,
        repositories: BTreeSet::new(),
        auto_fetched: false,
    })
}

struct ManifestWalker<'a> {
    blobs: &'a BlobStore,
    lease: &'a mut Lease,
    variants: Vec<Variant>,
    needed: BTreeSet<Digest>,
    /// Unusable variants, each with its platform if its manifest is present.
    missing: Vec<(Option<Platform>, Error)>,
    visited: usize,
}

impl ManifestWalker<'_> {
    /// Processes a manifest or index. Returns its media type, which is inferred if the document
    /// omits it.
    fn visit(&mut self, descriptor: &Descriptor, depth: usize) -> Result<String> {
        self.visited += 1;
        if depth > NESTING_MAX || self.visited > INDEX_ENTRIES_MAX {
            let message = format!("index {} nests too deep or is too long", descriptor.digest);
            return Err(Error::invalid(message));
        }
        if let Err(e) = self.check_blob(descriptor) {
            if depth == 0 || self.blobs.size(&descriptor.digest).is_some() {
                return Err(e);
            }
            self.missing.push((None, e));
            return Ok(String::new());
        }
        let within = |e: Error| e.within(BlobStore::layout_path(&descriptor.digest));
        let document =
            Document::parse(&self.blobs.read_document(&descriptor.digest)?).map_err(within)?;
        match document {
            Document::Index(index) => {
                self.needed.insert(descriptor.digest);
                for child in &index.manifests {
                    if child.is_attestation() {
                        self.keep_attestation(child);
                    } else {
                        self.visit(child, depth + 1)?;
                    }
                }
                Ok(or_default(index.media_type, OCI_INDEX))
            }
            Document::Manifest(manifest) => {
                if depth > 0 && manifest.is_artifact() {
                    self.keep_attestation(descriptor)
                } else {
                    self.add_variant(descriptor, &manifest).map_err(within)?
                }
                Ok(or_default(manifest.media_type, OCI_MANIFEST))
            }
        }
    }

    /// Validates one variant and records it as either complete or missing.
    fn add_variant(&mut self, descriptor: &Descriptor, manifest: &Manifest) -> Result<()> {
        if let Err(e) = self.check_blob(&manifest.config) {
            self.missing.push((descriptor.platform.clone(), e));
            return Ok(());
        }
        let config = ImageConfig::parse(&self.blobs.read_document(&manifest.config.digest)?)
            .map_err(|e| e.within(BlobStore::layout_path(&manifest.config.digest)))?;
        let diff_ids = &config.rootfs.diff_ids;
        if diff_ids.len() != manifest.layers.len() {
            return Err(Error::invalid(format!(
                "invalid manifest, layers length mismatch: expected {}, got {}",
                manifest.layers.len(),
                diff_ids.len()
            )));
        }
        let platform = config.resolve_platform(descriptor);
        let mut layers = Vec::new();
        for (layer, diff_id) in manifest.layers.iter().zip(diff_ids) {
            match self.check_blob(layer) {
                Ok(()) => layers.push(layer.clone()),
                Err(e) if self.blobs.size(&layer.digest).is_some() => return Err(e),
                Err(e) => match self.uncompressed_layer(*diff_id) {
                    Some(content) => layers.push(content),
                    None => {
                        self.missing.push((Some(platform), e));
                        return Ok(());
                    }
                },
            }
        }
        self.needed
            .extend([descriptor.digest, manifest.config.digest]);
        self.needed.extend(layers.iter().map(|layer| layer.digest));
        let local = if layers == manifest.layers {
            descriptor.digest
        } else {
            self.write_local_manifest(&manifest.config, layers)?
        };
        self.needed.insert(local);
        let variant = Variant {
            id: manifest.config.digest,
            manifest: local,
            published_manifest: (local != descriptor.digest).then_some(descriptor.digest),
            platform,
            chain: chain_ids(diff_ids),
        };
        if !self.variants.contains(&variant) {
            self.variants.push(variant);
        }
        Ok(())
    }

    /// Returns a descriptor of the uncompressed layer, if it is stored as a blob of its own.
    fn uncompressed_layer(&mut self, diff_id: Digest) -> Option<Descriptor> {
        self.lease.pin(diff_id);
        let size = self.blobs.size(&diff_id)?;
        Some(Descriptor::new(OCI_LAYER, diff_id, size))
    }

    /// Writes a manifest that lists the layers as they are stored locally. The image ID does not
    /// change.
    fn write_local_manifest(
        &mut self,
        config: &Descriptor,
        mut layers: Vec<Descriptor>,
    ) -> Result<Digest> {
        for layer in &mut layers {
            // Docker media types are not valid in an OCI manifest.
            layer.media_type = layer_type(self.blobs.compression(&layer.digest)?).into();
        }
        let manifest = Manifest {
            schema_version: 2,
            media_type: OCI_MANIFEST.into(),
            config: Descriptor::new(OCI_CONFIG, config.digest, config.size),
            layers,
        };
        store_manifest(self.lease, &manifest).map(|descriptor| descriptor.digest)
    }

    /// Keeps an attestation if all its blobs are present, so that it is exported unchanged.
    fn keep_attestation(&mut self, descriptor: &Descriptor) {
        if self.check_blob(descriptor).is_err() {
            return;
        }
        let Some(manifest) = stored_manifest(self.blobs, descriptor) else {
            return;
        };
        let blobs: Vec<&Descriptor> = manifest.layers.iter().chain([&manifest.config]).collect();
        if blobs.iter().all(|blob| self.check_blob(blob).is_ok()) {
            self.needed.insert(descriptor.digest);
            self.needed.extend(blobs.iter().map(|blob| blob.digest));
        }
    }

    /// Checks that the blob exists and has the size in its descriptor. Pins it first, so that GC
    /// cannot remove it afterwards.
    fn check_blob(&mut self, descriptor: &Descriptor) -> Result<()> {
        self.lease.pin(descriptor.digest);
        let name = BlobStore::layout_path(&descriptor.digest);
        match self.blobs.size(&descriptor.digest) {
            None => Err(Error::invalid(format!(
                "open {name}: no such file or directory"
            ))),
            Some(size) if size != descriptor.size => Err(Error::invalid(format!(
                "{name}: it has {size} bytes, its descriptor says {}",
                descriptor.size
            ))),
            Some(_) => Ok(()),
        }
    }
}

fn or_default(text: String, default: &str) -> String {
    if text.is_empty() {
        default.into()
    } else {
        text
    }
}
