//! Resumable blob downloads. `blobs/download/<hex>` (or `blobs/arriving/<hex>` for uploads from a
//! client) holds the bytes received so far. It survives a power failure, and the next attempt
//! appends to it. The data is verified only at the end, against the blob's digest.

use super::blobs::{Arrival, BlobStore, StoredBlob, create_private_dir, path_error, verify_digest};
use super::digest_lock::DigestLocks;
use crate::chunked::TarLister;
use crate::error::{Error, Kind, Result};
use crate::limits::COPY_BUFFER_BYTES;
use crate::oci::digest::{Digest, Hasher};
use crate::oci::manifest::Descriptor;
use crate::resume::{self, OnProgress, OpenAt, Sink};
use crate::staging::{self, Appender};
use std::{
    fs,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

pub(crate) struct Downloads {
    dir: PathBuf,
    locks: DigestLocks,
}

impl Downloads {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            locks: DigestLocks::default(),
        }
    }

    /// Downloads a blob into the store, resuming any earlier attempt. Returns `None` if it was
    /// already there.
    pub(crate) fn download(
        &self,
        blobs: &BlobStore,
        desc: &Descriptor,
        open: &mut OpenAt<'_>,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<Option<Arrival>> {
        let _guard = self.locks.acquire(desc.digest);
        if blobs.size(&desc.digest).is_some() {
            return Ok(None);
        }
        create_private_dir(&self.dir)?;
        let path = self.dir.join(desc.digest.hex());
        let is_resumed = path.exists();
        let mut partial = download_with_retries(&path, desc, open, on_progress)?;
        // Start over, because a power failure can leave a file longer than the data written to it.
        if partial.digest() != desc.digest && is_resumed {
            staging::discard(&path).map_err(|e| path_error(&path, e))?;
            partial = download_with_retries(&path, desc, open, on_progress)?;
        }
        let actual = partial.digest();
        if actual != desc.digest {
            let _ = staging::discard(&path);
            return Err(Error::invalid(format!(
                "blob {}: its content has the digest {actual}",
                desc.digest
            )));
        }
        partial.move_into(blobs).map(Some)
    }

    /// Stores a blob from a stream that starts at byte offset `start` and cannot be reopened. If
    /// the stream is interrupted, the data is kept for the next attempt. Returns `None` without
    /// reading if the blob already exists, or if `start` is 0 and another transfer of it is in
    /// progress.
    pub(crate) fn receive(
        &self,
        blobs: &BlobStore,
        desc: &Descriptor,
        start: u64,
        reader: &mut dyn Read,
    ) -> Result<Option<Arrival>> {
        let resume_error = || {
            Error::conflict(
                "the data received before the interruption cannot be reused: send it again",
            )
        };
        let guard = match start {
            0 => self.locks.try_acquire(desc.digest),
            // Wait for the lock. The previous attempt may hold it, not yet having noticed that it
            // was interrupted.
            _ => Some(self.locks.acquire(desc.digest)),
        };
        if guard.is_none() || blobs.size(&desc.digest).is_some() {
            return Ok(None);
        }
        create_private_dir(&self.dir)?;
        let path = self.dir.join(desc.digest.hex());
        let mut partial = PartialFile::open(&path, start)?;
        if partial.count < start {
            return Err(resume_error());
        }
        if let Err(error) = resume::append(&mut partial, desc.size, reader, &mut |_| Ok(())) {
            // Keep the partial file only after a read error. On a full disk it would waste space.
            if error.kind != Kind::Internal {
                let _ = staging::discard(&path);
            }
            return Err(error);
        }
        if let Err(error) = verify_digest(partial.digest(), desc.digest) {
            let _ = staging::discard(&path);
            // A power failure may have corrupted the part stored earlier.
            return Err(if start == 0 { error } else { resume_error() });
        }
        partial.move_into(blobs).map(Some)
    }

    /// Returns the bytes received so far of a blob. A running transfer may append more, which is
    /// harmless.
    pub(crate) fn received_bytes(&self, blob: &Digest) -> u64 {
        Appender::stored_bytes(&self.dir.join(blob.hex()))
    }

    /// Deletes the partial files that are neither being written nor in use. Returns the bytes
    /// freed.
    pub(crate) fn remove_unused(&self, is_used: &dyn Fn(&Digest) -> bool) -> u64 {
        let mut freed = 0;
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let digest = path
                .file_stem()
                .and_then(|name| name.to_str())
                .and_then(|name| Digest::from_hex(name).ok());
            if digest.is_some_and(|digest| is_used(&digest)) {
                continue;
            }
            let guard = digest.map(|digest| self.locks.try_acquire(digest));
            if !matches!(guard, Some(None)) {
                freed += Appender::stored_bytes(&path.with_extension(""));
                let _ = staging::discard(&path.with_extension(""));
            }
        }
        freed
    }
}

/// Downloads the rest of the file, with retries.
fn download_with_retries(
    path: &Path,
    desc: &Descriptor,
    open: &mut OpenAt<'_>,
    on_progress: &mut OnProgress<'_>,
) -> Result<PartialFile> {
    let mut partial = PartialFile::open(path, desc.size)?;
    resume::download(&mut partial, desc, open, on_progress)?;
    Ok(partial)
}

struct PartialFile {
    file: Appender,
    hasher: Hasher,
    lister: TarLister,
    count: u64,
}

impl PartialFile {
    /// Opens the file for appending. Keeps and hashes at most `keep_bytes` of its existing bytes.
    fn open(path: &Path, keep_bytes: u64) -> Result<Self> {
        let add_context = |e: io::Error| path_error(path, e);
        if keep_bytes == 0 {
            let _ = staging::discard(path);
        }
        let file = Appender::open(path, keep_bytes).map_err(add_context)?;
        let mut partial = Self {
            file,
            hasher: Hasher::new(),
            lister: TarLister::new(),
            count: 0,
        };
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        while let left @ 1.. = partial.file.size() - partial.count {
            buffer.truncate(left.try_into().unwrap_or(usize::MAX));
            let read = partial
                .file
                .file()
                .read_exact_at(&mut buffer, partial.count);
            read.map_err(add_context)?;
            partial.hash_bytes(&buffer);
        }
        Ok(partial)
    }

    fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Stores the file under its digest, which the caller has verified.
    fn move_into(self, blobs: &BlobStore) -> Result<Arrival> {
        let digest = self.digest();
        blobs.adopt(&self.file.finish()?, &digest)?;
        Ok(Arrival {
            stored: StoredBlob {
                digest,
                size: self.count,
            },
            is_new: true,
            chunks: self.lister.finish(),
        })
    }

    fn hash_bytes(&mut self, bytes: &[u8]) {
        self.lister.update(bytes);
        self.hasher.update(bytes);
        self.count += bytes.len() as u64;
    }
}

impl Sink for PartialFile {
    fn count(&self) -> u64 {
        self.count
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)?;
        self.hash_bytes(bytes);
        Ok(())
    }
}
