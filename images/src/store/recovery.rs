//! Rebuilds a lost or corrupt `table.json` from the previous copy and the manifests in the blob
//! store. Only the last tag change or removal can be lost, never an image or a layer that a
//! container uses.

use crate::{
    config::ImageConfig,
    digest::Digest,
    manifest::{DOCUMENT_BYTES_MAX, Descriptor, Document, OCI_MANIFEST},
    store::{
        blobs::Blobs,
        layers::{Layers, chain_ids},
        now,
        table::{Record, Table, Variant},
    },
};
use std::{collections::BTreeSet, fs, path::Path};

/// Updates the previous copy of the table to match the blobs and layers on disk.
pub(super) fn complete(table: &mut Table, blobs: &Blobs, layers: &Layers) {
    // If the blob file still exists, its unpacked directory may not have been synced to disk.
    blobs.husks.remove(|blob, _| blobs.husks.is_packed(blob));
    let is_here = |digest: &Digest| blobs.size(digest).is_some();
    table
        .records
        .retain(|_, record| record.blobs.iter().all(is_here));
    table.arrived.retain(is_here);
    // The lost change may have completed their image, which may have containers by now.
    table.early.clear();
    let known = table.blobs();
    for digest in blobs.all() {
        if !known.contains(&digest)
            && let Some(record) = image(blobs, digest)
        {
            table.records.insert(digest, record);
        }
    }
    let records = &table.records;
    table
        .tags
        .retain(|_, tagged| records.contains_key(&tagged.target));
    let husks = blobs.husks.all().into_iter();
    for chain in husks.map(|(_, chain)| chain).chain(table.chains()) {
        let folder = layers.path(&chain);
        if folder.is_dir() {
            let size = table.layers.entry(chain);
            size.or_insert_with(|| bytes(&folder));
        }
    }
}

/// Builds a record from a blob, if it is a manifest whose config and layers are all present.
fn image(blobs: &Blobs, digest: Digest) -> Option<Record> {
    let size = blobs.size(&digest)?;
    if size > DOCUMENT_BYTES_MAX {
        return None;
    }
    let document = Document::parse(&blobs.document(&digest).ok()?).ok()?;
    let Document::Manifest(manifest) = document else {
        return None;
    };
    let config = blobs.document(&manifest.config.digest).ok()?;
    let config = ImageConfig::parse(&config).ok()?;
    let (layers, diff_ids) = (&manifest.layers, &config.rootfs.diff_ids);
    let is_whole = layers.len() == diff_ids.len()
        && layers
            .iter()
            .all(|layer| blobs.size(&layer.digest) == Some(layer.size));
    let platform = config.platform();
    // BuildKit's attestations look like images with an unknown platform.
    if !is_whole || platform.os == "unknown" {
        return None;
    }
    let media_type = match manifest.media_type.as_str() {
        "" => OCI_MANIFEST,
        told => told,
    };
    let parts = layers.iter().map(|layer| layer.digest);
    Some(Record {
        target: Descriptor::new(media_type, digest, size),
        blobs: parts.chain([digest, manifest.config.digest]).collect(),
        variants: vec![Variant {
            id: manifest.config.digest,
            manifest: digest,
            told: None,
            platform,
            chain: chain_ids(diff_ids),
        }],
        loaded_at: now(),
        is_removed: false,
        repositories: BTreeSet::new(),
        came_by_itself: false,
    })
}

/// Returns the total size in bytes of a layer's files and links.
fn bytes(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => bytes(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
