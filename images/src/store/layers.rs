//! Unpacked layers. `layers/<chain id>` is a directory that overlayfs can use directly. Each layer
//! is unpacked under a temporary name and renamed once its tar matches the diff ID in the image's
//! config. Concurrent requests for the same layer unpack it only once.

use super::blobs::{BlobStore, create_private_dir, path_error};
use super::digest_lock::DigestLocks;
use crate::chunked::{ChunkList, ChunkLister, ListingReader};
use crate::chunker::Algorithm;
use crate::compression::Decoder;
use crate::error::{Error, Result};
use crate::limits::{COPY_BUFFER_BYTES, Limits};
use crate::oci::digest::{Digest, HashingReader};
use crate::pipeline::read_ahead;
use crate::unpack::dedup::DedupSources;
use crate::unpack::{UnpackedLayer, tar_split::TarSplitWriter, unpack, verify};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

/// Name prefix of unfinished layers. `TRASH_PREFIX` marks those awaiting deletion.
const TEMP_PREFIX: &str = ".draft-";
const TRASH_PREFIX: &str = ".trash-";

pub(crate) struct LayerStore {
    dir: PathBuf,
    serial: AtomicU64,
    /// Per-layer locks, held while unpacking.
    pub(super) locks: DigestLocks,
    /// Deduplicates all files across layers, not only programs.
    pub(super) dedup_all_files: AtomicBool,
}

/// A layer's position in its image, and its expected digests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LayerRef<'a> {
    /// The image's chain IDs up to and including this layer.
    pub(crate) chain: &'a [Digest],
    pub(crate) diff_id: Digest,
    pub(crate) blob: Digest,
}

impl LayerRef<'_> {
    fn verify_diff_id(&self, actual: Digest) -> Result<()> {
        if actual == self.diff_id {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "layer {}: its content has the digest {actual}, the image's config says {}",
            self.blob, self.diff_id
        )))
    }
}

/// Computes chain IDs from diff IDs as OCI defines them, bottom first.
pub(crate) fn chain_ids(diff_ids: &[Digest]) -> Vec<Digest> {
    let mut chain: Vec<Digest> = Vec::with_capacity(diff_ids.len());
    for diff_id in diff_ids {
        chain.push(match chain.last() {
            None => *diff_id,
            Some(below) => Digest::of(format!("{below} {diff_id}").as_bytes()),
        });
    }
    chain
}

impl LayerStore {
    pub(crate) fn open(root: &Path) -> Result<Self> {
        let dir = root.join("layers");
        create_private_dir(&dir)?;
        Ok(Self {
            dir,
            serial: AtomicU64::new(0),
            locks: DigestLocks::default(),
            dedup_all_files: AtomicBool::new(false),
        })
    }

    pub(crate) fn path(&self, chain: &Digest) -> PathBuf {
        self.dir.join(chain.hex())
    }

    /// Unpacks the layer unless it exists. Returns its size in bytes if this call unpacked it. The
    /// directory is then complete but not yet synced to disk. `known` is a verified BLAKE3 chunk list of
    /// the layer's uncompressed tar.
    pub(crate) fn ensure_unpacked(
        &self,
        blobs: &BlobStore,
        layer: LayerRef<'_>,
        known: Option<&ChunkList>,
        limits: Limits,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<u64>> {
        let Some(chain_id) = layer.chain.last() else {
            return Ok(None);
        };
        let _guard = self.locks.acquire(*chain_id);
        if self.path(chain_id).exists() {
            return Ok(None);
        }
        let (temp, UnpackedLayer { size, tar_split }) =
            self.unpack_verified(blobs, layer, known, limits, true, progress)?;
        let path = self.path(chain_id);
        fs::rename(&temp.path, &path).map_err(|e| path_error(&path, e))?;
        if let Some(tar_split) = tar_split {
            // Key it by diff ID. A compressed blob cannot be reproduced byte for byte and is
            // kept, but the tar-split metadata makes its uncompressed content available too.
            blobs.tar_splits.save(tar_split, &layer.diff_id, chain_id);
        }
        Ok(Some(size))
    }

    /// Unpacks the layer `id` again, and replaces what differs in its directory. Returns its new
    /// tar-split metadata. The caller holds the layer's lock.
    pub(super) fn repair(
        &self,
        blobs: &BlobStore,
        layer: LayerRef<'_>,
        id: &Digest,
        limits: Limits,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<TarSplitWriter>> {
        let (temp, unpacked) = self.unpack_verified(blobs, layer, None, limits, true, progress)?;
        verify::repair(&temp.path, &self.path(id))?;
        Ok(unpacked.tar_split)
    }

    /// Unpacks the layer into a temporary directory, and verifies it against its diff ID.
    fn unpack_verified(
        &self,
        blobs: &BlobStore,
        layer: LayerRef<'_>,
        known: Option<&ChunkList>,
        limits: Limits,
        wants_tar_split: bool,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(TempLayerDir, UnpackedLayer)> {
        let temp = TempLayerDir {
            path: self.unique_path(TEMP_PREFIX),
        };
        let dest = temp.path.as_path();
        create_private_dir(dest)?;
        let below = layer.chain.split_last().map(|(_, below)| below);
        let below = below.unwrap_or_default();
        let parents: Vec<PathBuf> = below.iter().rev().map(|chain| self.path(chain)).collect();
        let mut sources = self.dedup_sources(below);
        let blob = blobs.reader(&layer.blob)?;
        let tar_split = wants_tar_split
            .then(|| blobs.start_tar_split(&blob))
            .flatten();
        let staged = blob.staged();
        let stored_chunks = blob.stored_chunks();
        let is_large = blob.size() > COPY_BUFFER_BYTES as u64;
        let add_context = |e: Error| e.within(format_args!("layer {}", layer.blob));
        let decoder = Decoder::new(blob, limits).map_err(|e| add_context(e.into()))?;
        let is_compressed = decoder.is_compressed();
        sources.staged = staged.filter(|_| !is_compressed);
        // An uncompressed blob matched the diff ID when its chunks were listed. Only the disk can
        // have changed it since, and comparing the rebuilt tar with that list detects that too.
        let can_defer = layer.blob == layer.diff_id && !is_compressed && tar_split.is_some();
        let known = known.or(stored_chunks.as_ref()).filter(|_| can_defer);
        let is_hash_deferred = known.is_some();
        let read = decoder.read_count();
        let needs_list = tar_split.is_some() && known.is_none();
        let mut tar = ListingReader {
            inner: decoder,
            lister: needs_list.then(|| ChunkLister::new(Algorithm::Blake3)),
        };
        let unpack_from = |tar: &mut dyn Read| -> Result<UnpackedLayer> {
            let mut report = || progress(read.get());
            let write_files = |tar: &mut dyn Read| {
                let unpacked = unpack(tar, dest, &parents, sources, limits, tar_split, &mut report);
                unpacked.map_err(add_context)
            };
            if is_hash_deferred {
                return write_files(tar);
            }
            let mut tar = HashingReader::new(tar);
            let unpacked = write_files(&mut tar)?;
            layer.verify_diff_id(tar.finish().0)?;
            Ok(unpacked)
        };
        let mut unpacked = if is_large && is_compressed {
            read_ahead(&mut tar, unpack_from)?
        } else {
            unpack_from(&mut tar)?
        };
        // A zstd window may take many megabytes.
        drop(tar.inner);
        let listed = tar.lister.map(ChunkLister::finish);
        if let Some(chunks) = known.or(listed.as_ref()) {
            unpacked.finish_tar_split(dest, &layer.diff_id, chunks);
        }
        if is_hash_deferred && unpacked.tar_split.is_none() {
            // Either the blob is damaged, or it is one of the rare tars that cannot be rebuilt.
            drop(temp);
            return self.unpack_verified(blobs, layer, None, limits, false, progress);
        }
        Ok((temp, unpacked))
    }

    /// Returns the layers to deduplicate files against: all except `below`, newest first.
    fn dedup_sources(&self, below: &[Digest]) -> DedupSources {
        let mut all = BTreeSet::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            if let Ok(chain) = Digest::from_hex(&entry.file_name().to_string_lossy())
                && !below.contains(&chain)
                && let Ok(metadata) = entry.metadata()
            {
                all.insert((metadata.ctime(), chain));
            }
        }
        let all: Vec<PathBuf> = all
            .iter()
            .rev()
            .map(|(_, chain)| self.path(chain))
            .collect();
        DedupSources::new(&all, self.dedup_all_files.load(Ordering::Relaxed))
    }

    /// Verifies a blob against the layer's diff ID without unpacking it.
    pub(crate) fn verify(
        &self,
        blobs: &BlobStore,
        layer: LayerRef<'_>,
        limits: Limits,
    ) -> Result<()> {
        if layer.blob == layer.diff_id {
            return Ok(());
        }
        let add_context =
            |e: io::Error| Error::from(e).within(format_args!("layer {}", layer.blob));
        let decoder = Decoder::new(blobs.reader(&layer.blob)?, limits).map_err(add_context)?;
        let read = HashingReader::new(decoder).read_to_digest();
        layer.verify_diff_id(read.map_err(add_context)?.0)
    }

    /// Renames a layer to a trash directory, which the caller deletes later.
    pub(crate) fn discard(&self, chain: &Digest) -> Result<Option<PathBuf>> {
        let trash = self.unique_path(TRASH_PREFIX);
        match fs::rename(self.path(chain), &trash) {
            Ok(()) => Ok(Some(trash)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(path_error(&self.path(chain), e)),
        }
    }

    /// Moves every layer not in `keep` to the trash. `include_unfinished` includes unfinished
    /// layers, and is safe only while nothing is being unpacked.
    pub(crate) fn discard_all_but(
        &self,
        keep: &BTreeSet<Digest>,
        include_unfinished: bool,
    ) -> Result<Vec<PathBuf>> {
        let mut trash = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(|e| path_error(&self.dir, e))? {
            let entry = entry.map_err(|e| path_error(&self.dir, e))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match Digest::from_hex(&name) {
                Ok(chain) if keep.contains(&chain) => {}
                Ok(chain) => trash.extend(self.discard(&chain)?),
                Err(_) if include_unfinished || name.starts_with(TRASH_PREFIX) => {
                    trash.push(entry.path())
                }
                Err(_) => {}
            }
        }
        Ok(trash)
    }

    fn unique_path(&self, prefix: &str) -> PathBuf {
        loop {
            let serial = self.serial.fetch_add(1, Ordering::Relaxed);
            let path = self.dir.join(format!("{prefix}{serial}"));
            if !path.exists() {
                return path;
            }
        }
    }
}

/// Deletes trash directories. Failed deletions are retried at the next start.
pub(crate) fn empty_trash(trash: Vec<PathBuf>) {
    for path in trash {
        if let Err(e) = fs::remove_dir_all(&path)
            && e.kind() != io::ErrorKind::NotFound
        {
            log::warn!("cannot remove {}: {e}", path.display());
        }
    }
}

struct TempLayerDir {
    path: PathBuf,
}

impl Drop for TempLayerDir {
    fn drop(&mut self) {
        if self.path.exists() {
            empty_trash(vec![self.path.clone()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_ids_follow_the_oci_definition() {
        let a = Digest::of(b"a");
        let b = Digest::of(b"b");
        let chain = chain_ids(&[a, b]);
        assert_eq!(chain, [a, Digest::of(format!("{a} {b}").as_bytes())]);
        assert!(chain_ids(&[]).is_empty());
    }
}
