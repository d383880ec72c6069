//! Stores the files of an archive as blobs under their digests, and records which path maps to
//! which blob. File order does not matter, and content is streamed in constant memory. A file named
//! after a digest must match it.

use crate::{
    compression::Decoder,
    digest::Digest,
    error::{Error, Result},
    store::{Inner, Lease, Stored},
    unpack::{
        root::clean,
        stream::{Bounds, each_member, skip},
    },
};
use std::{collections::BTreeMap, io::Read};

/// Maximum number of links followed to find one file. Archives of old Docker versions never chain
/// links.
const LINKS_MAX: usize = 8;
const BLOB_FOLDER: &str = "blobs/sha256/";

/// Maps the paths of an archive to the stored blobs.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    files: BTreeMap<String, Stored>,
    /// Link path → target path, both relative to the archive's root.
    links: BTreeMap<String, String>,
}

impl Contents {
    /// Records the blob for a path.
    pub(crate) fn put(&mut self, path: &str, stored: Stored) {
        self.files.insert(path.into(), stored);
    }

    /// Returns the blob at a path, following links.
    pub(crate) fn find(&self, path: &str) -> Option<Stored> {
        let mut path = normal(path.as_bytes()).ok()?;
        for _ in 0..LINKS_MAX {
            if let Some(stored) = self.files.get(&path) {
                return Some(*stored);
            }
            path.clone_from(self.links.get(&path)?);
        }
        None
    }

    /// Like `find`, but returns Docker's error for a missing file.
    pub(crate) fn get(&self, path: &str) -> Result<Stored> {
        self.find(path)
            .ok_or_else(|| Error::invalid(format!("open {path}: no such file or directory")))
    }
}

/// Reads a tar stream, compressed or not, to its end and stores its files.
pub(crate) fn from_stream(
    inner: &Inner,
    lease: &mut Lease,
    from: &mut dyn Read,
) -> Result<Contents> {
    let mut contents = Contents::default();
    let mut bytes = Decoder::of_archive(from, inner.limits)?;
    let bounds = Bounds {
        entries_max: inner.limits.archive_entries_max,
        bytes_max: inner.limits.archive_bytes_max,
        holes_max: inner.limits.expansion_free_bytes,
    };
    each_member(&mut bytes, &bounds, &mut |member, body| {
        let kind = member.kind;
        if kind.is_pax_global_extensions() || kind.is_dir() {
            return clean(&member.name).map(|_| ());
        }
        let path = normal(&member.name)?;
        if kind.is_file() || kind.is_contiguous() || kind.is_gnu_sparse() {
            let promised = promised(&path)?;
            // An existing blob is only verified, so it needs no space.
            let is_new = promised.is_none_or(|digest| inner.blobs.size(&digest).is_none());
            if is_new && !inner.has_room(member.size) {
                inner.check_room(member.size, 0)?;
            }
            let stored = lease.write(body, promised)?;
            contents.links.remove(&path);
            contents.files.insert(path, stored);
        } else if kind.is_symlink() || kind.is_hard_link() {
            let from_root = kind.is_hard_link() || member.link.starts_with(b"/");
            let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
            let folder = if from_root { "" } else { folder };
            let target = [folder.as_bytes(), b"/", &member.link].concat();
            let target = normal(&target).map_err(|e| e.within("its link"))?;
            contents.files.remove(&path);
            contents.links.insert(path, target);
        } else {
            return Err(Error::invalid(format!(
                "an image archive has files, folders and links only, not type {}",
                kind.as_byte()
            )));
        }
        Ok(())
    })?;
    skip(&mut bytes)?;
    Ok(contents)
}

/// Returns the digest that a path under `blobs/sha256/` claims for its content.
fn promised(path: &str) -> Result<Option<Digest>> {
    match path.strip_prefix(BLOB_FOLDER) {
        Some(hex) => Digest::from_hex(hex).map(Some),
        None => Ok(None),
    }
}

/// Returns the normalized path as a string.
fn normal(path: &[u8]) -> Result<String> {
    let components = clean(path)?;
    String::from_utf8(components.join(&b'/')).map_err(|_| Error::invalid("its name is not UTF-8"))
}
