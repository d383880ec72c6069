//! Unpacked layers. `layers/<chain id>` is a directory that overlayfs can use directly. Each layer
//! is unpacked under a temporary name and renamed once its tar matches the diff ID in the image's
//! config. Concurrent requests for the same layer unpack it only once.

use crate::{
    compression::Decoder,
    digest::{Digest, HashingReader},
    error::{Error, Result},
    limits::Limits,
    store::{
        blobs::{Blobs, at, make_folder},
        digest_lock::Turns,
    },
    unpack::{Unpacked, dedup::Donors, unpack},
};
use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

/// Name prefix of unfinished layers. `TRASH` marks those awaiting deletion.
const DRAFT: &str = ".draft-";
const TRASH: &str = ".trash-";

pub(crate) struct Layers {
    folder: PathBuf,
    serial: AtomicU64,
    /// Per-layer locks, held while unpacking.
    turns: Turns,
    /// Deduplicates all files across layers, not only programs.
    pub(super) shares_all: AtomicBool,
}

/// A layer's position in its image, and its expected digests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place<'a> {
    /// The image's chain IDs up to and including this layer.
    pub(crate) chain: &'a [Digest],
    pub(crate) diff_id: Digest,
    pub(crate) blob: Digest,
}

impl Place<'_> {
    fn expect(&self, found: Digest) -> Result<()> {
        if found == self.diff_id {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "layer {}: its content has the digest {found}, the image's config says {}",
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

impl Layers {
    pub(crate) fn open(root: &Path) -> Result<Self> {
        let folder = root.join("layers");
        make_folder(&folder)?;
        Ok(Self {
            folder,
            serial: AtomicU64::new(0),
            turns: Turns::default(),
            shares_all: AtomicBool::new(false),
        })
    }

    pub(crate) fn path(&self, chain: &Digest) -> PathBuf {
        self.folder.join(chain.hex())
    }

    /// Unpacks the layer unless it exists. Returns its size in bytes if this call unpacked it. The
    /// directory is then complete but not yet synced to disk.
    pub(crate) fn ensure(
        &self,
        blobs: &Blobs,
        place: Place<'_>,
        limits: Limits,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Option<u64>> {
        let Some((own, below)) = place.chain.split_last() else {
            return Ok(None);
        };
        let _turn = self.turns.take(*own);
        if self.path(own).exists() {
            return Ok(None);
        }
        let draft = Draft(self.unused(DRAFT));
        make_folder(&draft.0)?;
        let parents: Vec<PathBuf> = below.iter().rev().map(|chain| self.path(chain)).collect();
        let blob = blobs.reader(&place.blob)?;
        let husk = blobs.husk(&blob);
        let Unpacked {
            diff_id,
            size,
            husk,
        } = unpack(
            blob,
            &draft.0,
            &parents,
            self.donors(below),
            limits,
            husk,
            progress,
        )
        .map_err(|e| e.within(format_args!("layer {}", place.blob)))?;
        place.expect(diff_id)?;
        let path = self.path(own);
        fs::rename(&draft.0, &path).map_err(|e| at(&path, e))?;
        if let Some(husk) = husk {
            // Key the husk by diff ID. A compressed blob cannot be reproduced byte for byte and is
            // kept, but the husk makes its uncompressed content available too.
            blobs.husks.keep(husk, &place.diff_id, own);
        }
        Ok(Some(size))
    }

    /// Returns the layers to deduplicate files against: all except `below`, newest first.
    fn donors(&self, below: &[Digest]) -> Donors {
        let mut all = BTreeSet::new();
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if let Ok(chain) = Digest::from_hex(&entry.file_name().to_string_lossy())
                && !below.contains(&chain)
                && let Ok(about) = entry.metadata()
            {
                all.insert((about.ctime(), chain));
            }
        }
        let all: Vec<PathBuf> = all
            .iter()
            .rev()
            .map(|(_, chain)| self.path(chain))
            .collect();
        Donors::new(&all, self.shares_all.load(Ordering::Relaxed))
    }

    /// Verifies a blob against the layer's diff ID without unpacking it.
    pub(crate) fn check(&self, blobs: &Blobs, place: Place<'_>, limits: Limits) -> Result<()> {
        if place.blob == place.diff_id {
            return Ok(());
        }
        let within = |e: io::Error| Error::from(e).within(format_args!("layer {}", place.blob));
        let decoder = Decoder::new(blobs.reader(&place.blob)?, limits).map_err(within)?;
        let mut bytes = HashingReader::new(decoder);
        io::copy(&mut bytes, &mut io::sink()).map_err(within)?;
        place.expect(bytes.finish().0)
    }

    /// Renames a layer to a trash directory, which the caller deletes later.
    pub(crate) fn discard(&self, chain: &Digest) -> Result<Option<PathBuf>> {
        let trash = self.unused(TRASH);
        match fs::rename(self.path(chain), &trash) {
            Ok(()) => Ok(Some(trash)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(at(&self.path(chain), e)),
        }
    }

    /// Moves every layer not in `keep` to the trash. `unfinished_too` includes unfinished layers,
    /// and is safe only while nothing is being unpacked.
    pub(crate) fn discard_all_but(
        &self,
        keep: &BTreeSet<Digest>,
        unfinished_too: bool,
    ) -> Result<Vec<PathBuf>> {
        let mut trash = Vec::new();
        for entry in fs::read_dir(&self.folder).map_err(|e| at(&self.folder, e))? {
            let entry = entry.map_err(|e| at(&self.folder, e))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            match Digest::from_hex(&name) {
                Ok(chain) if keep.contains(&chain) => {}
                Ok(chain) => trash.extend(self.discard(&chain)?),
                Err(_) if unfinished_too || name.starts_with(TRASH) => trash.push(entry.path()),
                Err(_) => {}
            }
        }
        Ok(trash)
    }

    fn unused(&self, prefix: &str) -> PathBuf {
        loop {
            let serial = self.serial.fetch_add(1, Ordering::Relaxed);
            let path = self.folder.join(format!("{prefix}{serial}"));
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

struct Draft(PathBuf);

impl Drop for Draft {
    fn drop(&mut self) {
        if self.0.exists() {
            empty_trash(vec![self.0.clone()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_ids_follow_the_oci_definition() {
        let (a, b) = (Digest::of(b"a"), Digest::of(b"b"));
        let chain = chain_ids(&[a, b]);
        assert_eq!(chain, [a, Digest::of(format!("{a} {b}").as_bytes())]);
        assert!(chain_ids(&[]).is_empty());
    }
}
