//! Read-only queries of the store: name resolution, listing, history and disk usage.

use super::metadata::{ImageRecord, ImageTable, Variant};
use super::{DiskUsage, Distribution, Image, ImageSummary, LayerStep, Store, StoreInner, lock};
use crate::error::{Error, Result};
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{Descriptor, Document};
use crate::oci::platform::Platform;
use crate::oci::reference::Reference;
use std::collections::{BTreeMap, BTreeSet};

/// The result of looking up an image reference.
pub(crate) struct ImageMatch {
    pub(crate) record: ImageRecord,
    /// The specific variant, if the reference is an image ID or a manifest digest.
    pub(crate) variant: Option<Variant>,
    /// True if it was found by ID or ID prefix rather than by name.
    pub(crate) by_id: bool,
}

impl Store {
    /// Finds an image by name, `name@digest`, ID or ID prefix. Selects the variant for `platform`.
    /// Without one, selects the best for this node or, as Docker does, any variant.
    pub fn resolve(&self, name: &str, platform: Option<&Platform>) -> Result<Image> {
        let state = lock(&self.inner.state);
        let found = find_image(&state.table, name)?;
        let variant = match (found.variant, platform) {
            (Some(variant), None) => variant,
            (Some(variant), Some(wanted)) if wanted.rank(&variant.platform).is_some() => variant,
            (Some(_), Some(wanted)) => return Err(no_variant_error(name, wanted)),
            (None, wanted) => select_variant(&found.record, wanted)
                .ok_or_else(|| no_variant_error(name, wanted.unwrap_or(&Platform::host())))?
                .clone(),
        };
        self.build_image(&state.table, &found.record, &variant)
    }

    /// Returns true if containers can be created from the image. Returns false if a layer is lost
    /// from the disk and must be fetched again.
    #[must_use]
    pub fn is_whole(&self, image: &Image) -> bool {
        let state = lock(&self.inner.state);
        let is_lost = |layer: &Digest| !state.table.layers.contains_key(layer);
        let is_lost: Vec<bool> = image.chain.iter().map(is_lost).collect();
        drop(state);
        if !is_lost.contains(&true) {
            return true;
        }
        let blobs = &self.inner.blobs;
        let manifest = blobs.read_document(&image.stored_manifest);
        let Ok(Document::Manifest(manifest)) = manifest.and_then(|text| Document::parse(&text))
        else {
            return false;
        };
        let mut layers = manifest.layers.iter().zip(is_lost);
        layers.all(|(layer, is_lost)| !is_lost || blobs.size(&layer.digest).is_some())
    }

    /// Lists all images, newest first. An image with several names appears once.
    pub fn list(&self) -> Result<Vec<ImageSummary>> {
        let state = lock(&self.inner.state);
        let mut images: BTreeMap<Digest, Image> = BTreeMap::new();
        for record in state
            .table
            .records
            .values()
            .filter(|record| !record.is_removed)
        {
            let Some(variant) = select_variant(record, None) else {
                continue;
            };
            if !images.contains_key(&variant.id) {
                match self.build_image(&state.table, record, variant) {
                    Ok(image) => drop(images.insert(image.id, image)),
                    // One damaged blob must not hide all other images.
                    Err(e) => log::warn!("image {}: {e}", variant.id),
                }
            }
        }
        let mut users: BTreeMap<Digest, u32> = BTreeMap::new();
        for chain in images.values().flat_map(|image| &image.chain) {
            *users.entry(*chain).or_insert(0) += 1;
        }
        let layers = &state.table.layers;
        let shared = |image: &Image| {
            let shared_layers = image
                .chain
                .iter()
                .filter(|chain| users.get(chain).is_some_and(|n| *n > 1));
            shared_layers.filter_map(|chain| layers.get(chain)).sum()
        };
        let mut all: Vec<ImageSummary> = images
            .into_values()
            .map(|image| ImageSummary {
                shared_size: shared(&image),
                image,
            })
            .collect();
        all.sort_by(|a, b| b.image.config.created.cmp(&a.image.config.created));
        Ok(all)
    }

    /// Returns the number of images.
    #[must_use]
    pub fn count(&self) -> usize {
        self.ids().len()
    }

    /// Returns the IDs of all images, without reading any blobs.
    #[must_use]
    pub fn ids(&self) -> BTreeSet<Digest> {
        let state = lock(&self.inner.state);
        let live = state
            .table
            .records
            .values()
            .filter(|record| !record.is_removed);
        let ids = live.filter_map(|record| select_variant(record, None).map(|variant| variant.id));
        ids.collect()
    }

    /// Returns an image's build history, newest step first.
    pub fn history(&self, name: &str, platform: Option<&Platform>) -> Result<Vec<LayerStep>> {
        let image = self.resolve(name, platform)?;
        let state = lock(&self.inner.state);
        let mut sizes = image
            .chain
            .iter()
            .map(|c| state.table.layers.get(c).copied().unwrap_or(0));
        let mut steps = Vec::new();
        for step in &image.config.history {
            let size = if step.empty_layer {
                0
            } else {
                sizes.next().unwrap_or(0)
            };
            steps.push(LayerStep {
                id: None,
                created: step.created.clone(),
                created_by: step.created_by.clone(),
                comment: step.comment.clone(),
                tags: Vec::new(),
                size,
            });
        }
        // Images without a history still have layers to show.
        steps.extend(sizes.map(|size| LayerStep {
            id: None,
            created: image.config.created.clone(),
            created_by: String::new(),
            comment: String::new(),
            tags: Vec::new(),
            size,
        }));
        if let Some(newest) = steps.last_mut() {
            newest.id = Some(image.id);
            newest.tags.clone_from(&image.repo_tags);
        }
        steps.reverse();
        Ok(steps)
    }

    /// Returns the distribution info for a name from local data, as a registry would. For an index,
    /// it includes platforms that are not stored locally, because other nodes may run them.
    pub fn distribution(&self, name: &str) -> Result<Distribution> {
        let record = {
            let state = lock(&self.inner.state);
            find_image(&state.table, name)?.record
        };
        let variants = record.variants.iter();
        let mut platforms: Vec<Platform> =
            variants.map(|variant| variant.platform.clone()).collect();
        let target = self.inner.blobs.read_document(&record.target.digest);
        if let Ok(Document::Index(index)) = target.and_then(|text| Document::parse(&text)) {
            let images = index.manifests.into_iter().filter(Descriptor::is_image);
            for platform in images.filter_map(|desc| desc.platform) {
                let platform = platform.normalised();
                if !platforms.contains(&platform) {
                    platforms.push(platform);
                }
            }
        }
        let tag_ref = name
            .parse::<Reference>()
            .ok()
            .filter(|name| name.digest.is_none());
        let config = record.variants.first().and_then(|variant| {
            let document = self.inner.blobs.read_document(&variant.id).ok()?;
            ImageConfig::parse(&document).ok()
        });
        Ok(Distribution {
            exposes_port: config.map(|config| config.exposes_port()),
            is_cached: tag_ref.is_some_and(|name| record.is_cached_from(&name)),
            descriptor: record.target,
            platforms,
        })
    }

    /// Returns the store's disk usage.
    pub fn disk_usage(&self) -> Result<DiskUsage> {
        let images = self.list()?;
        Ok(DiskUsage {
            layers_size: self.layers_size(),
            blobs_size: self.inner.blobs.total_bytes(),
            images,
        })
    }

    /// Returns the total bytes of the unpacked layers, counting shared ones once.
    pub(super) fn layers_size(&self) -> u64 {
        lock(&self.inner.state).table.layers.values().sum()
    }

    /// Returns the local tags of a repository.
    ///
    /// # Errors
    /// Fails if there are none.
    pub fn names(&self, repository: &Reference) -> Result<Vec<Reference>> {
        let state = lock(&self.inner.state);
        let names = state.table.tags.keys();
        let names = names.filter_map(|name| name.parse::<Reference>().ok());
        let repository = repository.repository();
        let names: Vec<_> = names
            .filter(|name| name.repository() == repository)
            .collect();
        if names.is_empty() {
            Err(Error::not_found(format!(
                "An image does not exist locally with the tag: {repository}"
            )))
        } else {
            Ok(names)
        }
    }

    /// Builds the `Image` for one variant of a record. It gets the tags of all records that contain
    /// the same image ID.
    pub(crate) fn build_image(
        &self,
        table: &ImageTable,
        record: &ImageRecord,
        variant: &Variant,
    ) -> Result<Image> {
        let config = ImageConfig::parse(&self.inner.blobs.read_document(&variant.id)?)
            .map_err(|e| e.within(variant.id))?;
        let mut tags = BTreeSet::new();
        let mut digests = BTreeSet::new();
        for name in &record.repositories {
            if let Ok(name) = name.parse::<Reference>() {
                let name = name.familiar_repository();
                digests.insert(format!("{name}@{}", record.target.digest));
            }
        }
        let mut tagged_at = record.loaded_at;
        for (name, tagged) in &table.tags {
            if !table
                .records
                .get(&tagged.target)
                .is_some_and(|r| contains_image(r, &variant.id))
            {
                continue;
            }
            let Ok(name) = name.parse::<Reference>() else {
                continue;
            };
            tags.insert(name.familiar());
            digests.insert(format!("{}@{}", name.familiar_repository(), tagged.target));
            tagged_at = tagged_at.max(tagged.tagged_at);
        }
        Ok(Image {
            id: variant.id,
            manifest: variant.published_digest(),
            stored_manifest: variant.manifest,
            target: record.target.clone(),
            platform: variant.platform.clone(),
            config,
            repo_tags: tags.into_iter().collect(),
            repo_digests: digests.into_iter().collect(),
            size: variant
                .chain
                .iter()
                .filter_map(|chain| table.layers.get(chain))
                .sum(),
            chain: variant.chain.clone(),
            tagged_at,
        })
    }
}

impl StoreInner {
    /// Returns a variant's layers as pairs of the original descriptor and the locally stored one.
    pub(crate) fn layer_descriptors(&self, variant: &Variant) -> Vec<(Descriptor, Descriptor)> {
        let layers = |manifest: Digest| {
            let text = self.blobs.read_document(&manifest);
            match text.and_then(|text| Document::parse(&text)) {
                Ok(Document::Manifest(manifest)) => manifest.layers,
                _ => Vec::new(),
            }
        };
        let originals = layers(variant.published_digest()).into_iter();
        originals.zip(layers(variant.manifest)).collect()
    }

    /// Returns the original and the stored descriptor of a layer that is stored only uncompressed.
    pub(crate) fn uncompressed_form(&self, layer: &Digest) -> Option<(Descriptor, Descriptor)> {
        let variants: Vec<Variant> = {
            let state = lock(&self.state);
            let records = state.table.records.values();
            let variants = records.flat_map(|record| &record.variants);
            let others = variants.filter(|variant| variant.published_manifest.is_some());
            others.cloned().collect()
        };
        let mut layers = variants
            .iter()
            .flat_map(|variant| self.layer_descriptors(variant));
        layers.find(|(original, stored)| original.digest == *layer && stored.digest != *layer)
    }
}

fn contains_image(record: &ImageRecord, id: &Digest) -> bool {
    !record.is_removed && record.variants.iter().any(|variant| variant.id == *id)
}

/// Returns the best variant for `wanted`. Without `wanted`, returns the best for this node, or else
/// the first.
pub(crate) fn select_variant<'a>(
    record: &'a ImageRecord,
    wanted: Option<&Platform>,
) -> Option<&'a Variant> {
    let best = |platform: &Platform| {
        let ranked = record
            .variants
            .iter()
            .filter_map(|v| Some((platform.rank(&v.platform)?, v)));
        ranked
            .min_by_key(|(rank, _)| *rank)
            .map(|(_, variant)| variant)
    };
    match wanted {
        Some(platform) => best(platform),
        None => best(&Platform::host()).or_else(|| record.variants.first()),
    }
}

/// Finds an image by its exact ID, including removed images that are still in use.
pub(crate) fn find_by_id(table: &ImageTable, id: &Digest) -> Option<(ImageRecord, Variant)> {
    let mut records: Vec<&ImageRecord> = table.records.values().collect();
    records.sort_by_key(|record| record.is_removed);
    records.into_iter().find_map(|record| {
        let variant = record.variants.iter().find(|variant| variant.id == *id)?;
        Some((record.clone(), variant.clone()))
    })
}

/// Returns the image ID that `docker images` shows for a target.
pub(crate) fn image_id(table: &ImageTable, target: &Digest) -> Option<Digest> {
    select_variant(table.records.get(target)?, None).map(|variant| variant.id)
}

/// Looks up a reference in Docker's order: full ID or digest, then name, then ID prefix.
pub(crate) fn find_image(table: &ImageTable, name: &str) -> Result<ImageMatch> {
    let exact = name.trim_prefix("sha256:");
    if let Ok(digest) = Digest::from_hex(exact) {
        return find_by_digest(table, &digest)
            .map(|found| ImageMatch {
                by_id: true,
                ..found
            })
            .ok_or_else(|| Error::not_found(format!("No such image: {digest}")));
    }
    let reference = name.parse::<Reference>();
    if let Ok(reference) = &reference {
        let by_name = match &reference.digest {
            // The digest takes precedence, because the tag may have moved.
            Some(digest) => find_by_digest(table, digest),
            None => {
                let tagged = table.tags.get(&reference.clone().tagged().to_string());
                tagged
                    .and_then(|tagged| table.records.get(&tagged.target))
                    .map(|record| ImageMatch {
                        record: record.clone(),
                        variant: None,
                        by_id: false,
                    })
            }
        };
        if let Some(found) = by_name {
            return Ok(found);
        }
    }
    if let Some(found) = find_by_prefix(table, exact)? {
        return Ok(found);
    }
    let familiar = reference?.tagged().familiar();
    Err(Error::not_found(format!("No such image: {familiar}")))
}

fn find_by_digest(table: &ImageTable, digest: &Digest) -> Option<ImageMatch> {
    let live = || table.records.values().filter(|record| !record.is_removed);
    if let Some(record) = live().find(|record| record.target.digest == *digest) {
        return Some(ImageMatch {
            record: record.clone(),
            variant: None,
            by_id: false,
        });
    }
    live().find_map(|record| {
        let is_match = |v: &&Variant| [v.id, v.manifest, v.published_digest()].contains(digest);
        let variant = record.variants.iter().find(is_match)?;
        Some(ImageMatch {
            record: record.clone(),
            variant: Some(variant.clone()),
            by_id: false,
        })
    })
}

fn find_by_prefix(table: &ImageTable, prefix: &str) -> Result<Option<ImageMatch>> {
    if prefix.is_empty() || !prefix.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Ok(None);
    }
    let mut matches: BTreeMap<Digest, ImageMatch> = BTreeMap::new();
    for record in table.records.values().filter(|record| !record.is_removed) {
        for variant in record
            .variants
            .iter()
            .filter(|v| v.id.hex().starts_with(prefix))
        {
            let record = record.clone();
            let variant = Some(variant.clone());
            matches.insert(
                variant
                    .as_ref()
                    .map_or(record.target.digest, |variant| variant.id),
                ImageMatch {
                    record,
                    variant,
                    by_id: true,
                },
            );
        }
        let target = record.target.digest;
        if target.hex().starts_with(prefix)
            && let Some(id) = image_id(table, &target)
        {
            let found = ImageMatch {
                record: record.clone(),
                variant: None,
                by_id: true,
            };
            matches.entry(id).or_insert(found);
        }
    }
    if matches.len() > 1 {
        return Err(Error::invalid(format!(
            "ambiguous reference: multiple IDs found with provided prefix: {prefix}"
        )));
    }
    Ok(matches.into_values().next())
}

fn no_variant_error(name: &str, wanted: &Platform) -> Error {
    Error::not_found(format!(
        "image with reference {name} was found but does not provide the specified platform ({wanted})"
    ))
}
