//! Stores the files of an archive as blobs under their digests, and records which path maps to
//! which blob. File order does not matter, and content is streamed in constant memory. A file named
//! after a digest must match it.

use crate::compression::Decoder;
use crate::error::{Error, Result};
use crate::oci::digest::Digest;
use crate::store::{Lease, StoreInner, StoredBlob};
use crate::tar_limits::{TarLimits, for_each_entry};
use crate::unpack::safe_root::normalize_name;
use skep_tree::{Kind, Member};
use std::{collections::BTreeMap, io::Read};

/// Maximum number of links followed to find one file. Archives of old Docker versions never chain
/// links.
const LINKS_MAX: usize = 8;
const BLOB_DIR: &str = "blobs/sha256/";

/// Maps the paths of an archive to the stored blobs.
#[derive(Debug, Default)]
pub(crate) struct ArchiveContents {
    files: BTreeMap<String, StoredBlob>,
    /// Link path → target path, both relative to the archive's root.
    links: BTreeMap<String, String>,
}

impl ArchiveContents {
    /// Records the blob for a path.
    pub(crate) fn put(&mut self, path: &str, stored: StoredBlob) {
        self.files.insert(path.into(), stored);
    }

    /// Returns the blob at a path, following links.
    pub(crate) fn find(&self, path: &str) -> Option<StoredBlob> {
        let mut path = normalize_path(path.as_bytes()).ok()?;
        for _ in 0..LINKS_MAX {
            if let Some(stored) = self.files.get(&path) {
                return Some(*stored);
            }
            path.clone_from(self.links.get(&path)?);
        }
        None
    }

    /// Like `find`, but returns Docker's error for a missing file.
    pub(crate) fn get(&self, path: &str) -> Result<StoredBlob> {
        self.find(path)
            .ok_or_else(|| Error::invalid(format!("open {path}: no such file or directory")))
    }
}

/// Reads a tar stream, compressed or not, to its end and stores its files.
pub(crate) fn from_stream(
    inner: &StoreInner,
    lease: &mut Lease,
    reader: &mut dyn Read,
) -> Result<ArchiveContents> {
    let mut contents = ArchiveContents::default();
    let mut bytes = Decoder::for_archive(reader, inner.limits)?;
    let bounds = TarLimits::of_archive(inner.limits);
    for_each_entry(
        &mut bytes,
        &bounds,
        &mut |Member { entry, body, .. }| {
            if entry.kind == Kind::Directory {
                return normalize_name(&entry.path).map(|_| ());
            }
            let path = normalize_path(&entry.path)?;
            if entry.kind == Kind::File {
                let expected = claimed_digest(&path)?;
                // An existing blob is only verified, so it needs no space.
                let is_new = expected.is_none_or(|digest| inner.blobs.size(&digest).is_none());
                if is_new && !inner.has_space(entry.size) {
                    inner.ensure_space(entry.size, 0)?;
                }
                let stored = lease.write(body, expected)?;
                contents.links.remove(&path);
                contents.files.insert(path, stored);
            } else if matches!(entry.kind, Kind::Symlink | Kind::HardLink) {
                let from_root = entry.kind == Kind::HardLink || entry.link.starts_with(b"/");
                let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
                let dir = if from_root { "" } else { dir };
                let target = [dir.as_bytes(), b"/", &entry.link].concat();
                let target = normalize_path(&target).map_err(|e| e.within("its link"))?;
                contents.files.remove(&path);
                contents.links.insert(path, target);
            } else {
                return Err(Error::invalid(format!(
                    "an image archive may hold only files, directories and links, not type {}",
                    entry.kind.flag().unwrap_or_default()
                )));
            }
            Ok(())
        },
    )?;
    Ok(contents)
}

/// Returns the digest that a path under `blobs/sha256/` claims for its content.
fn claimed_digest(path: &str) -> Result<Option<Digest>> {
    match path.strip_prefix(BLOB_DIR) {
        Some(hex) => Digest::from_hex(hex).map(Some),
        None => Ok(None),
    }
}

/// Returns the normalized path as a string.
fn normalize_path(path: &[u8]) -> Result<String> {
    let components = normalize_name(path)?;
    String::from_utf8(components.join(&b'/')).map_err(|_| Error::invalid("its name is not UTF-8"))
}
