//! The content-addressed blob store, `blobs/sha256/<hex>`. A blob is written to a temporary file
//! and renamed once its digest is computed and matches the expected one, if any. Every file name is
//! therefore the digest of its content, except for placeholders (see `tar_split`). Uncompressed
//! layers are deleted once unpacked, and are rebuilt from their directories when read.

use super::blob::Blob;
use super::tar_split::{TAR_BYTES_MIN, TarSplitStore, is_placeholder};
use crate::chunked::{ChunkList, TarLister};
use crate::compression::Compression;
use crate::error::{Error, Result};
use crate::limits::COPY_BUFFER_BYTES;
use crate::oci::digest::{Digest, Hasher, HashingReader};
use crate::oci::manifest::DOCUMENT_BYTES_MAX;
use crate::pipeline::for_each_block;
use crate::staging::{self, Appender, StagedFile};
use crate::{tar_limits::drain, unpack::tar_split};
use rustix::fs::{CWD, RenameFlags};
use skep_tree::Writeback;
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    sync::atomic::{AtomicU64, Ordering},
};

pub(crate) struct BlobStore {
    dir: PathBuf,
    ingest_dir: PathBuf,
    /// Directory of partly downloaded blobs, kept for a retry.
    partial_dir: PathBuf,
    pub(crate) tar_splits: TarSplitStore,
    serial: AtomicU64,
}

/// A blob's digest and size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredBlob {
    pub(crate) digest: Digest,
    /// Size in bytes.
    pub(crate) size: u64,
}

/// A blob that a stream has brought.
pub(crate) struct Arrival {
    pub(crate) stored: StoredBlob,
    /// The store had no file for it before.
    pub(crate) is_new: bool,
    /// Its chunk list, if it is uncompressed and was written.
    pub(crate) chunks: Option<ChunkList>,
}

impl BlobStore {
    /// Creates the directories if needed, and deletes unfinished writes where possible.
    pub(crate) fn open(root: &Path, is_read_only: bool) -> Result<Self> {
        let dir = root.join("blobs/sha256");
        let ingest_dir = root.join("blobs/ingest");
        create_private_dir(&dir)?;
        create_private_dir(&ingest_dir)?;
        // Empty the directory instead of recreating it, which could fail on a full disk.
        for entry in fs::read_dir(&ingest_dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if let Err(e) = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)) {
                log::warn!("{}", path_error(&path, e));
            }
        }
        let partial_dir = root.join("blobs/partial");
        let tar_splits = TarSplitStore::new(root);
        // Older agents did not create these directories, and the store is usable without them.
        if !is_read_only
            && let Err(e) =
                create_private_dir(&partial_dir).and_then(|()| create_private_dir(&tar_splits.dir))
        {
            log::warn!("{e}");
        }
        Ok(Self {
            dir,
            ingest_dir,
            partial_dir,
            tar_splits,
            serial: AtomicU64::new(0),
        })
    }

    pub(super) fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.hex())
    }

    /// Returns the path of a blob's partial download.
    pub(crate) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.partial_dir.join(digest.hex())
    }

    /// Deletes the partial downloads that are not in use. Returns the bytes freed.
    pub(crate) fn remove_unused_partials(&self, is_used: &dyn Fn(&Digest) -> bool) -> u64 {
        let entries = fs::read_dir(&self.partial_dir)
            .into_iter()
            .flatten()
            .flatten();
        let unused = entries.filter(|entry| {
            // The chunk list has the same name plus an extension.
            let name = entry.path().with_extension("");
            let hex = name.file_name().and_then(|name| name.to_str());
            let digest = hex.and_then(|hex| Digest::from_hex(hex).ok());
            digest.is_none_or(|digest| !is_used(&digest))
        });
        let freed = unused.map(|entry| {
            let size = staging::allocated_bytes(&entry.path());
            let _ = staging::discard(&entry.path());
            size.saturating_sub(staging::allocated_bytes(&entry.path()))
        });
        freed.sum()
    }

    /// Moves a verified file into the store. Calls fsync first, because the table may already refer
    /// to the blob, and because any tar-split metadata for it is deleted.
    pub(crate) fn adopt(&self, file: &Arc<StagedFile>, digest: &Digest) -> Result<()> {
        let synced = file.finish().and_then(|()| file.sync());
        synced.map_err(|e| path_error(file.path(), e))?;
        let path = self.path(digest);
        let moved = self.tar_splits.replace_with_file(digest, || {
            if !file.has_bodies() {
                return self.put_plain(file.path(), digest);
            }
            self.tar_splits.staged.insert(digest, file)?;
            let _ = fs::remove_file(&path);
            Ok(())
        });
        moved.map_err(|e| path_error(&path, e))
    }

    /// Renames `file` to the blob's file, which replaces a staged copy.
    fn put_plain(&self, file: &Path, digest: &Digest) -> io::Result<()> {
        let blob = Blob::from_file(File::open(file)?)?;
        fs::rename(file, self.path(digest))?;
        self.tar_splits.staged.remove(digest, Some(blob));
        Ok(())
    }

    /// Makes a plain file of each staged blob of an image that no layer rebuilds, such as another
    /// platform's.
    pub(crate) fn unstage(&self, blobs: &BTreeSet<Digest>) -> Result<()> {
        for digest in blobs {
            if let Some(staged) = self.tar_splits.staged.get(digest)
                && self.tar_splits.open(digest).is_none()
            {
                let temp = TempFile {
                    path: self.temp_path(),
                };
                let copy = || {
                    let file = Arc::new(File::create_new(&temp.path)?);
                    Writeback::default().copy(Blob::from_staged(staged)?, &file)?;
                    file.sync_all()?;
                    self.put_plain(&temp.path, digest)
                };
                copy().map_err(|e| path_error(&self.path(digest), e))?;
            }
        }
        Ok(())
    }

    /// Moves a verified file into the store without fsync, and returns true, unless the store has
    /// the blob in some form. The table must not refer to the blob yet. The store syncs before it
    /// does, and deletes the blob at startup otherwise.
    fn adopt_unsynced(&self, file: &Arc<StagedFile>, digest: &Digest) -> bool {
        let path = self.path(digest);
        let splits = &self.tar_splits;
        if !splits.layers_of(digest).is_empty() || splits.has_file_or_placeholder(digest) {
            return false;
        }
        if file.has_bodies() {
            splits.staged.insert(digest, file).is_ok()
        } else {
            rustix::fs::renameat_with(CWD, file.path(), CWD, &path, RenameFlags::NOREPLACE).is_ok()
        }
    }

    /// Replaces a blob's file with a placeholder if the layer `chain` rebuilds the blob, and returns
    /// true if it did. Readers that have the file open keep its content.
    pub(super) fn put_placeholder(&self, digest: &Digest, chain: &Digest) -> bool {
        let temp = TempFile {
            path: self.temp_path(),
        };
        self.tar_splits.replace_if_rebuildable(digest, chain, || {
            File::create_new(&temp.path)?;
            fs::rename(&temp.path, self.path(digest))
        })
    }

    /// Returns the size in bytes of a stored or rebuildable blob, or `None` if it is missing.
    pub(crate) fn size(&self, digest: &Digest) -> Option<u64> {
        if let Some(staged) = self.tar_splits.staged.get(digest) {
            return staged.size().ok();
        }
        match fs::metadata(self.path(digest)) {
            Ok(metadata) if !is_placeholder(digest, metadata.len()) => Some(metadata.len()),
            _ => self.tar_splits.open(digest).map(|blob| blob.size()),
        }
    }

    /// Returns the blob's path in an OCI layout, which is also its name in messages.
    pub(crate) fn layout_path(digest: &Digest) -> String {
        format!("blobs/sha256/{}", digest.hex())
    }

    /// Opens a stored or rebuildable blob. A missing blob gives Docker's error message.
    pub(crate) fn reader(&self, digest: &Digest) -> Result<Blob> {
        let add_context = |e: io::Error| Error::from(e).within(Self::layout_path(digest));
        if let Some(staged) = self.tar_splits.staged.get(digest) {
            return Blob::from_staged(staged).map_err(add_context);
        }
        match File::open(self.path(digest)).and_then(Blob::from_file) {
            Ok(blob) if !is_placeholder(digest, blob.size()) => Ok(blob),
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(add_context(e)),
            _ => self.tar_splits.open(digest).ok_or_else(|| {
                let name = Self::layout_path(digest);
                Error::invalid(format!("open {name}: no such file or directory"))
            }),
        }
    }

    /// Starts the tar-split metadata for a blob that is about to be unpacked, if it is large enough
    /// to be worth it. Without the metadata, the blob is kept.
    pub(super) fn start_tar_split(&self, blob: &Blob) -> Option<tar_split::TarSplitWriter> {
        let is_worthwhile = blob.size() >= TAR_BYTES_MIN;
        let draft = is_worthwhile.then(|| tar_split::TarSplitWriter::create(self.temp_path()));
        draft.and_then(io::Result::ok)
    }

    fn temp_path(&self) -> PathBuf {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        self.ingest_dir.join(serial.to_string())
    }

    /// Reads a JSON document and verifies its digest again, because flash storage can corrupt data.
    pub(crate) fn read_document(&self, digest: &Digest) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = self.reader(digest)?;
        let add_context = |e: io::Error| Error::from(e).within(Self::layout_path(digest));
        file.take(DOCUMENT_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(add_context)?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "{}: JSON document is too large: more than {DOCUMENT_BYTES_MAX} bytes",
                Self::layout_path(digest)
            )));
        }
        Self::verify_stored(digest, Digest::of(&bytes))?;
        Ok(bytes)
    }

    /// Reports disk corruption if the digest `actual` differs from the blob's name.
    pub(crate) fn verify_stored(digest: &Digest, actual: Digest) -> Result<()> {
        if actual == *digest {
            return Ok(());
        }
        Err(Error::internal(corruption_message(digest)))
    }

    /// Detects a blob's compression from its first bytes.
    pub(crate) fn compression(&self, digest: &Digest) -> Result<Compression> {
        let mut head = Vec::new();
        let add_context = |e: io::Error| Error::from(e).within(Self::layout_path(digest));
        self.reader(digest)?
            .take(8)
            .read_to_end(&mut head)
            .map_err(add_context)?;
        Compression::sniff(&head).map_err(add_context)
    }

    /// Stores a stream as a blob. Calls `pin` with the digest
    /// before the blob becomes visible, so that a concurrent GC cannot delete it. `is_recorded`
    /// returns whether the table refers to a blob.
    pub(crate) fn write(
        &self,
        reader: &mut dyn Read,
        expected: Option<Digest>,
        pin: &mut dyn FnMut(Digest),
        is_recorded: &dyn Fn(&Digest) -> bool,
    ) -> Result<Arrival> {
        if let Some(digest) = expected {
            pin(digest);
            if let Ok(mut existing) = self.reader(&digest) {
                // The blob exists, so only compare the two, to avoid flash wear.
                let (matched, next) = match compare(reader, &mut existing)? {
                    Comparison::Same(actual, size) => {
                        verify_digest(actual, digest)?;
                        return Ok(Arrival {
                            stored: StoredBlob { digest, size },
                            is_new: false,
                            chunks: None,
                        });
                    }
                    Comparison::Different(matched, next) => (matched, next),
                };
                // Either the stored copy is corrupt or the stream is wrong. The digest check
                // decides.
                let prefix = existing.rewound().take(matched);
                let mut stream = prefix.chain(next.as_slice()).chain(reader);
                return self.write_new(&mut stream, expected, pin, is_recorded);
            }
        }
        self.write_new(reader, expected, pin, is_recorded)
    }

    /// Stores a stream through a temporary file, without first comparing it to an existing copy.
    fn write_new(
        &self,
        reader: &mut dyn Read,
        expected: Option<Digest>,
        pin: &mut dyn FnMut(Digest),
        is_recorded: &dyn Fn(&Digest) -> bool,
    ) -> Result<Arrival> {
        let temp = TempFile {
            path: self.temp_path(),
        };
        let (file, mut arrival) = temp.fill(reader)?;
        let digest = arrival.stored.digest;
        if let Some(expected) = expected {
            verify_digest(digest, expected)?;
        }
        pin(digest);
        let is_new = !self.tar_splits.has_file_or_placeholder(&digest);
        if self.is_intact(&digest) {
            // Keep the existing copy: an image may need it, and the new one could be lost in a
            // power failure.
            return Ok(arrival);
        }
        if is_recorded(&digest) || !self.adopt_unsynced(&file, &digest) {
            self.adopt(&file, &digest)?;
        }
        arrival.is_new = is_new;
        Ok(arrival)
    }

    /// Returns true if the blob is stored or rebuildable and matches its digest.
    fn is_intact(&self, digest: &Digest) -> bool {
        self.reader(digest).is_ok_and(|mut blob| {
            if blob.verifies_itself() {
                return drain(&mut blob).is_ok();
            }
            let read = HashingReader::new(blob).read_to_digest();
            read.is_ok_and(|(actual, _)| actual == *digest)
        })
    }

    /// Reads a blob, and deletes it if it is damaged. An error that may pass deletes nothing.
    pub(crate) fn discard_if_damaged(&self, digest: &Digest) {
        let Ok(mut blob) = self.reader(digest) else {
            return;
        };
        if blob.verifies_itself() {
            // A failed read deletes the metadata.
            let _ = drain(&mut blob);
            return;
        }
        let path = self.path(digest);
        let inode = || fs::metadata(&path).map(|metadata| metadata.ino()).ok();
        let before = inode();
        let is_damaged = match HashingReader::new(blob).read_to_digest() {
            Ok((actual, _)) => actual != *digest,
            Err(e) => e.raw_os_error() == Some(libc::EIO),
        };
        // A load may have replaced the file meanwhile.
        if is_damaged && inode() == before {
            log::error!("{}", corruption_message(digest));
            self.remove(digest);
        }
    }

    /// Removes a blob's file. Returns the bytes freed.
    pub(crate) fn remove(&self, digest: &Digest) -> u64 {
        let size = self.size(digest).unwrap_or(0);
        let staged = self.tar_splits.staged.remove(digest, None);
        match fs::remove_file(self.path(digest)) {
            Ok(()) => size,
            Err(_) => staged,
        }
    }

    /// Removes every blob file not in `keep`. Returns the bytes freed.
    pub(crate) fn sweep(&self, keep: &BTreeSet<Digest>) -> Result<u64> {
        let staged = self.tar_splits.staged.list().into_iter();
        let unused = staged.filter(|digest| !keep.contains(digest));
        let mut freed: u64 = unused.map(|digest| self.remove(&digest)).sum();
        for entry in fs::read_dir(&self.dir).map_err(|e| path_error(&self.dir, e))? {
            let entry = entry.map_err(|e| path_error(&self.dir, e))?;
            let name = entry.file_name();
            let digest = name.to_str().and_then(|name| Digest::from_hex(name).ok());
            if digest.is_some_and(|digest| keep.contains(&digest)) {
                continue;
            }
            freed += entry.metadata().map_or(0, |metadata| metadata.len());
            fs::remove_file(entry.path()).map_err(|e| path_error(&entry.path(), e))?;
        }
        Ok(freed)
    }

    /// Lists all blobs that are stored as files, without verifying them.
    pub(crate) fn list(&self) -> Vec<Digest> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name());
        let digests = names.filter_map(|name| Digest::from_hex(name.to_str()?).ok());
        digests.collect()
    }

    /// Returns the total bytes of all blob files and tar-split metadata, excluding unpacked layers.
    pub(crate) fn total_bytes(&self) -> u64 {
        let dirs = [&self.dir, &self.tar_splits.dir].into_iter();
        let entries = dirs.filter_map(|dir| fs::read_dir(dir).ok());
        let sizes = entries.flatten().flatten().filter_map(|entry| {
            let metadata = entry.metadata().ok()?;
            Some(metadata.len())
        });
        let staged = self.tar_splits.staged.list().into_iter();
        sizes
            .chain(staged.filter_map(|digest| self.size(&digest)))
            .sum()
    }
}

/// A temporary file that is deleted on drop unless it was renamed.
struct TempFile {
    path: PathBuf,
}

impl TempFile {
    /// Writes a stream to the file. One thread computes the digest, while another writes and lists
    /// the chunks.
    fn fill(&self, reader: &mut dyn Read) -> Result<(Arc<StagedFile>, Arrival)> {
        let mut file = Appender::open(&self.path, 0).map_err(|e| path_error(&self.path, e))?;
        let mut reader = HashingReader::new(reader);
        let mut lister = TarLister::new();
        for_each_block(&mut reader, &mut |block| {
            lister.update(block);
            Ok(file.append(block)?)
        })?;
        let (digest, size) = reader.finish();
        let arrival = Arrival {
            stored: StoredBlob { digest, size },
            is_new: false,
            chunks: lister.finish(),
        };
        Ok((file.finish()?, arrival))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // The file is gone if it was renamed into the store.
        let _ = staging::discard(&self.path);
    }
}

/// The result of comparing a stream with the stored copy.
enum Comparison {
    /// Identical to the end. Holds the digest and the size in bytes.
    Same(Digest, u64),
    /// Different. Holds the number of bytes that matched and the data read from the stream after
    /// them.
    Different(u64, Vec<u8>),
}

/// Reads the stream for as long as it matches the stored copy.
fn compare(reader: &mut dyn Read, existing: &mut Blob) -> Result<Comparison> {
    let mut hasher = Hasher::new();
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut old = Vec::new();
    let mut size = 0;
    loop {
        let n = reader.read(&mut buffer)?;
        let new = buffer.get(..n).unwrap_or_default();
        old.clear();
        // At the end of the stream, read one more byte to check that the copy ends too.
        let mut rest = existing.by_ref().take((n as u64).max(1));
        let read = rest.read_to_end(&mut old);
        if read.is_err() || old != new {
            return Ok(Comparison::Different(size, new.to_vec()));
        }
        if n == 0 {
            return Ok(Comparison::Same(hasher.finish(), size));
        }
        hasher.update(new);
        size += n as u64;
    }
}

/// Returns the error message for a corrupt blob.
pub(super) fn corruption_message(digest: &Digest) -> String {
    let name = BlobStore::layout_path(digest);
    format!("{name}: damaged on disk: load the image again")
}

/// Fails if `actual` differs from the expected digest.
pub(super) fn verify_digest(actual: Digest, expected: Digest) -> Result<()> {
    if actual == expected {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "its content has the digest {actual}, its name says {expected}"
    )))
}

/// Creates a store directory that only root can access, because layers contain setuid and setgid
/// programs.
pub(crate) fn create_private_dir(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|e| path_error(path, e))
}

pub(crate) fn path_error(path: &Path, e: io::Error) -> Error {
    Error::from(e).within(path.display())
}
