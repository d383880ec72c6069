//! A single-platform image as written to a bundle: either unchanged, or converted to uncompressed
//! layers, which a node need not store in addition to the unpacked directories. Conversion keeps
//! the config and thus the image ID, but changes the manifest and thus the digest after `@`.

use super::Source;
use crate::compression::Decoder;
use crate::error::{Error, Result};
use crate::limits::Limits;
use crate::oci::config::ImageConfig;
use crate::oci::digest::{Digest, HashingReader};
use crate::oci::manifest::{Descriptor, Manifest, OCI_CONFIG, OCI_LAYER, OCI_MANIFEST};
use crate::oci::platform::Platform;
use std::{
    collections::BTreeMap,
    io::{self, Read},
};

#[derive(Clone)]
pub(super) struct Variant {
    pub(super) platform: Platform,
    pub(super) manifest: Descriptor,
    /// The raw manifest and config.
    pub(super) documents: [Vec<u8>; 2],
    pub(super) layers: Vec<Layer>,
}

/// A layer and the source that provides it.
#[derive(Clone)]
pub(super) struct Layer {
    pub(super) descriptor: Descriptor,
    /// The diff ID, or `None` if the image's config lists none for this layer.
    pub(super) diff_id: Option<Digest>,
    /// Index in the recipe's sources.
    source: usize,
    /// The blob to read from the source: the layer itself or its compressed form.
    blob: Digest,
}

impl Variant {
    /// Returns this variant with uncompressed layers, or `None` if it needs no conversion. `sizes`
    /// caches the uncompressed layer sizes in bytes, and is extended with those measured here.
    pub(super) fn uncompressed(
        &self,
        sources: &[Box<dyn Source + '_>],
        sizes: &mut BTreeMap<Digest, u64>,
    ) -> Result<Option<Self>> {
        let [_, config] = &self.documents;
        let diff_ids = ImageConfig::parse(config)?.rootfs.diff_ids;
        let mut pairs = self.layers.iter().zip(&diff_ids);
        let is_uncompressed = pairs.all(|(layer, diff_id)| layer.descriptor.digest == *diff_id);
        // Artifacts other than file system images have layers that their config does not list.
        if is_uncompressed || self.layers.len() != diff_ids.len() {
            return Ok(None);
        }
        let mut layers = Vec::new();
        for (layer, diff_id) in self.layers.iter().zip(diff_ids) {
            let uncompressed = layer.uncompressed(diff_id, sources, sizes);
            layers.push(uncompressed.map_err(|e| e.within(format_args!("layer {}", layer.blob)))?);
        }
        let manifest = Manifest {
            schema_version: 2,
            media_type: OCI_MANIFEST.into(),
            config: Descriptor::new(OCI_CONFIG, Digest::of(config), config.len() as u64),
            layers: layers
                .iter()
                .map(|layer| layer.descriptor.clone())
                .collect(),
        };
        let text = serde_json::to_vec(&manifest).map_err(|e| Error::internal(e.to_string()))?;
        let mut descriptor = Descriptor::new(OCI_MANIFEST, Digest::of(&text), text.len() as u64);
        descriptor.platform = Some(self.platform.clone());
        Ok(Some(Self {
            platform: self.platform.clone(),
            manifest: descriptor,
            documents: [text, config.clone()],
            layers,
        }))
    }
}

impl Layer {
    /// Describes a layer in the form that its source stores.
    pub(super) fn new(descriptor: Descriptor, diff_id: Option<Digest>, source: usize) -> Self {
        Self {
            diff_id,
            source,
            blob: descriptor.digest,
            descriptor,
        }
    }

    /// Opens the layer, decompressing it if it was converted.
    pub(super) fn open<'a>(
        &self,
        sources: &'a [Box<dyn Source + 'a>],
    ) -> Result<Box<dyn Read + 'a>> {
        let reader = match sources.get(self.source) {
            Some(source) => source.open(&self.blob)?,
            None => None,
        };
        let reader = reader.ok_or_else(|| Error::invalid("no such file or directory"))?;
        if self.blob == self.descriptor.digest {
            return Ok(reader);
        }
        Ok(Box::new(Decoder::new(reader, Limits::default())?))
    }

    /// Returns true if the source has the exact blob that the manifest lists.
    pub(super) fn is_in_source(&self, sources: &[Box<dyn Source + '_>]) -> Result<bool> {
        let source = sources.get(self.source);
        source.map_or(Ok(false), |source| source.has(&self.blob))
    }

    fn uncompressed(
        &self,
        diff_id: Digest,
        sources: &[Box<dyn Source + '_>],
        sizes: &mut BTreeMap<Digest, u64>,
    ) -> Result<Self> {
        let mut uncompressed = self.clone();
        uncompressed.descriptor = Descriptor::new(OCI_LAYER, diff_id, self.descriptor.size);
        if self.blob == diff_id {
            return Ok(uncompressed);
        }
        if let Some(size) = sizes.get(&diff_id) {
            uncompressed.descriptor.size = *size;
            return Ok(uncompressed);
        }
        if !uncompressed.is_in_source(sources)? {
            uncompressed.blob = diff_id;
        }
        // Read the layer once to measure it, because the manifest needs the size and precedes the
        // layers.
        let mut bytes = HashingReader::new(uncompressed.open(sources)?);
        io::copy(&mut bytes, &mut io::sink())?;
        let (actual, size) = bytes.finish();
        if actual != diff_id {
            return Err(Error::invalid(format!(
                "its content has the digest {actual}, the image's config says {diff_id}"
            )));
        }
        sizes.insert(diff_id, size);
        uncompressed.descriptor.size = size;
        Ok(uncompressed)
    }
}
