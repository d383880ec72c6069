//! Rebuilds a lost or corrupt `table.json` from the previous copy and the manifests in the blob
//! store. Only the last tag change or removal can be lost, never an image or a layer that a
//! container uses.

use super::blobs::BlobStore;
use super::layers::{LayerStore, chain_ids};
use super::metadata::{ImageRecord, ImageTable, Variant};
use super::now;
use crate::oci::config::ImageConfig;
use crate::oci::digest::Digest;
use crate::oci::manifest::{DOCUMENT_BYTES_MAX, Descriptor, Document, OCI_MANIFEST};
use std::{collections::BTreeSet, fs, path::Path};

/// Updates the previous copy of the table to match the blobs and layers on disk.
pub(super) fn rebuild_table(table: &mut ImageTable, blobs: &BlobStore, layers: &LayerStore) {
    // If the blob file or its placeholder still exists, the layer may not have been synced to disk.
    blobs
        .tar_splits
        .remove(|blob, _| blobs.tar_splits.has_file_or_placeholder(blob));
    let is_stored = |digest: &Digest| blobs.size(digest).is_some();
    table
        .records
        .retain(|_, record| record.blobs.iter().all(is_stored));
    table.retry_blobs.retain(is_stored);
    // The lost change may have completed their image, which may have containers by now.
    table.early_layers.clear();
    let referenced = table.referenced_blobs();
    for digest in blobs.list() {
        if !referenced.contains(&digest)
            && let Some(record) = record_from_manifest(blobs, digest)
        {
            table.records.insert(digest, record);
        }
    }
    let records = &table.records;
    table
        .tags
        .retain(|_, tagged| records.contains_key(&tagged.target));
    let tar_splits = blobs.tar_splits.list().into_iter();
    for chain in tar_splits
        .map(|(_, chain)| chain)
        .chain(table.referenced_layers())
    {
        let dir = layers.path(&chain);
        if dir.is_dir() {
            let size = table.layers.entry(chain);
            size.or_insert_with(|| dir_size(&dir));
        }
    }
}

/// Builds a record from a blob, if it is a manifest whose config and layers are all present.
fn record_from_manifest(blobs: &BlobStore, digest: Digest) -> Option<ImageRecord> {
    let size = blobs.size(&digest)?;
    if size > DOCUMENT_BYTES_MAX {
        return None;
    }
    let document = Document::parse(&blobs.read_document(&digest).ok()?).ok()?;
    let Document::Manifest(manifest) = document else {
        return None;
    };
    let config = blobs.read_document(&manifest.config.digest).ok()?;
    let config = ImageConfig::parse(&config).ok()?;
    let layers = &manifest.layers;
    let diff_ids = &config.rootfs.diff_ids;
    let is_complete = layers.len() == diff_ids.len()
        && layers
            .iter()
            .all(|layer| blobs.size(&layer.digest) == Some(layer.size));
    let platform = config.platform();
    // BuildKit's attestations look like images with an unknown platform.
    if !is_complete || manifest.is_artifact() || platform.os == "unknown" {
        return None;
    }
    let media_type = match manifest.media_type.as_str() {
        "" => OCI_MANIFEST,
        declared => declared,
    };
    let layer_digests = layers.iter().map(|layer| layer.digest);
    Some(ImageRecord {
        target: Descriptor::new(media_type, digest, size),
        blobs: layer_digests
            .chain([digest, manifest.config.digest])
            .collect(),
        variants: vec![Variant {
            id: manifest.config.digest,
            manifest: digest,
            published_manifest: None,
            platform,
            chain: chain_ids(diff_ids),
        }],
        loaded_at: now(),
        is_removed: false,
        repositories: BTreeSet::new(),
        auto_fetched: false,
    })
}

/// Returns the total size in bytes of a layer's files and links.
fn dir_size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
