//! The content-addressed blob store, `blobs/sha256/<hex>`. A blob is written to a temporary file
//! and renamed once its digest is computed and matches the expected one, if any. Every file name is
//! therefore the digest of its content. Uncompressed layers are deleted once unpacked, and are
//! rebuilt from their directories when read.

use crate::{
    compression::Compression,
    digest::{Digest, Hasher, HashingReader},
    error::{Error, Result},
    limits::COPY_BYTES,
    manifest::DOCUMENT_BYTES_MAX,
    store::{
        blob::Blob,
        tar_split::{Husks, TAR_BYTES_MIN},
    },
    unpack::tar_split,
};
use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

pub(crate) struct Blobs {
    folder: PathBuf,
    drafts: PathBuf,
    /// Directory of partly downloaded blobs, kept for a retry.
    partial: PathBuf,
    pub(crate) husks: Husks,
    serial: AtomicU64,
}

/// A blob's digest and size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) digest: Digest,
    /// Size in bytes.
    pub(crate) size: u64,
}

impl Blobs {
    /// Creates the directories if needed, and deletes unfinished writes where possible.
    pub(crate) fn open(root: &Path, is_read_only: bool) -> Result<Self> {
        let folder = root.join("blobs/sha256");
        let drafts = root.join("blobs/ingest");
        make_folder(&folder)?;
        make_folder(&drafts)?;
        // Empty the directory instead of recreating it, which could fail on a full disk.
        for draft in fs::read_dir(&drafts).into_iter().flatten().flatten() {
            let path = draft.path();
            if let Err(e) = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)) {
                log::warn!("{}", at(&path, e));
            }
        }
        let partial = root.join("blobs/partial");
        let husks = Husks::new(root);
        // Older agents did not create these directories, and the store is usable without them.
        if !is_read_only
            && let Err(e) = make_folder(&partial).and_then(|()| make_folder(&husks.folder))
        {
            log::warn!("{e}");
        }
        Ok(Self {
            folder,
            drafts,
            partial,
            husks,
            serial: AtomicU64::new(0),
        })
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(digest.hex())
    }

    /// Returns the path of a blob's partial download.
    pub(crate) fn partial(&self, digest: &Digest) -> PathBuf {
        self.partial.join(digest.hex())
    }

    /// Deletes the partial downloads that are not in use. Returns the bytes freed.
    pub(crate) fn drop_partial(&self, is_used: &dyn Fn(&Digest) -> bool) -> u64 {
        let entries = fs::read_dir(&self.partial).into_iter().flatten().flatten();
        let unused = entries.filter(|entry| {
            // The chunk list has the same name plus an extension.
            let name = entry.path().with_extension("");
            let hex = name.file_name().and_then(|name| name.to_str());
            let digest = hex.and_then(|hex| Digest::from_hex(hex).ok());
            digest.is_none_or(|digest| !is_used(&digest))
        });
        let freed = unused.map(|entry| {
            const BLOCK: u64 = 512;
            let size = entry.metadata().map_or(0, |data| data.blocks() * BLOCK);
            fs::remove_file(entry.path()).map_or(0, |()| size)
        });
        freed.sum()
    }

    /// Moves a verified file into the store. Calls fsync first, because the table may already refer
    /// to the blob, and because any tar-split metadata for it is deleted.
    pub(crate) fn adopt(&self, file: &Path, digest: &Digest) -> Result<()> {
        let synced = File::open(file).and_then(|file| file.sync_all());
        synced.map_err(|e| at(file, e))?;
        let path = self.path(digest);
        let renamed = self.husks.replace(digest, || fs::rename(file, &path));
        renamed.map_err(|e| at(&path, e))
    }

    /// Returns the size in bytes of a stored or rebuildable blob, or `None` if it is missing.
    pub(crate) fn size(&self, digest: &Digest) -> Option<u64> {
        match fs::metadata(self.path(digest)) {
            Ok(data) => Some(data.len()),
            Err(_) => self.husks.open(digest).map(|blob| blob.size()),
        }
    }

    /// Returns the blob's path in an OCI layout, which is also its name in messages.
    pub(crate) fn name(digest: &Digest) -> String {
        format!("blobs/sha256/{}", digest.hex())
    }

    /// Opens a stored or rebuildable blob. A missing blob gives Docker's error message.
    pub(crate) fn reader(&self, digest: &Digest) -> Result<Blob> {
        let within = |e: io::Error| Error::from(e).within(Self::name(digest));
        match File::open(self.path(digest)) {
            Ok(file) => Blob::packed(file).map_err(within),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                self.husks.open(digest).ok_or_else(|| {
                    let name = Self::name(digest);
                    Error::invalid(format!("open {name}: no such file or directory"))
                })
            }
            Err(e) => Err(within(e)),
        }
    }

    /// Starts the tar-split metadata for a blob that is about to be unpacked, if it is large enough
    /// to be worth it. Without the metadata, the blob is kept.
    pub(super) fn husk(&self, blob: &Blob) -> Option<tar_split::Draft> {
        let is_worth_it = blob.size() >= TAR_BYTES_MIN;
        let draft = is_worth_it.then(|| tar_split::Draft::create(self.draft()));
        draft.and_then(io::Result::ok)
    }

    fn draft(&self) -> PathBuf {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        self.drafts.join(serial.to_string())
    }

    /// Reads a JSON document and verifies its digest again, because flash storage can corrupt data.
    pub(crate) fn document(&self, digest: &Digest) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = self.reader(digest)?;
        let within = |e: io::Error| Error::from(e).within(Self::name(digest));
        file.take(DOCUMENT_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(within)?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "{}: JSON document is too large: more than {DOCUMENT_BYTES_MAX} bytes",
                Self::name(digest)
            )));
        }
        Self::vouch(digest, Digest::of(&bytes))?;
        Ok(bytes)
    }

    /// Reports disk corruption if the digest `found` differs from the blob's name.
    pub(crate) fn vouch(digest: &Digest, found: Digest) -> Result<()> {
        if found == *digest {
            return Ok(());
        }
        Err(Error::internal(damaged(digest)))
    }

    /// Detects a blob's compression from its first bytes.
    pub(crate) fn compression(&self, digest: &Digest) -> Result<Compression> {
        let mut head = Vec::new();
        let within = |e: io::Error| Error::from(e).within(Self::name(digest));
        self.reader(digest)?
            .take(8)
            .read_to_end(&mut head)
            .map_err(within)?;
        Compression::sniff(&head).map_err(within)
    }

    /// Stores a stream as a blob, and also returns whether it is new. Calls `claim` with the digest
    /// before the blob becomes visible, so that a concurrent GC cannot delete it.
    pub(crate) fn write(
        &self,
        from: &mut dyn Read,
        expected: Option<Digest>,
        claim: &mut dyn FnMut(Digest),
    ) -> Result<(Stored, bool)> {
        if let Some(digest) = expected {
            claim(digest);
            if let Ok(mut kept) = self.reader(&digest) {
                // The blob exists, so only compare the two, to avoid flash wear.
                let (shared, next) = match compare(from, &mut kept)? {
                    Compared::Same(found, size) => {
                        check(found, digest)?;
                        return Ok((Stored { digest, size }, false));
                    }
                    Compared::Differ(shared, next) => (shared, next),
                };
                // Either the stored copy is corrupt or the stream is wrong. The digest check
                // decides.
                let begun = kept.rewound().take(shared);
                let mut whole = begun.chain(next.as_slice()).chain(from);
                return self.put(&mut whole, expected, claim);
            }
        }
        self.put(from, expected, claim)
    }

    /// Stores a stream through a temporary file, without first comparing it to an existing copy.
    fn put(
        &self,
        from: &mut dyn Read,
        expected: Option<Digest>,
        claim: &mut dyn FnMut(Digest),
    ) -> Result<(Stored, bool)> {
        let draft = Draft(self.draft());
        let (digest, size) = draft.fill(from)?;
        if let Some(expected) = expected {
            check(digest, expected)?;
        }
        claim(digest);
        let is_new = !self.path(&digest).exists();
        if self.is_whole(&digest) {
            // Keep the existing copy: an image may need it, and the new one could be lost in a
            // power failure.
            return Ok((Stored { digest, size }, false));
        }
        self.adopt(&draft.0, &digest)?;
        Ok((Stored { digest, size }, is_new))
    }

    /// Returns true if the blob is stored or rebuildable and matches its digest.
    fn is_whole(&self, digest: &Digest) -> bool {
        self.reader(digest).is_ok_and(|blob| {
            let mut bytes = HashingReader::new(blob);
            io::copy(&mut bytes, &mut io::sink()).is_ok() && bytes.finish().0 == *digest
        })
    }

    /// Removes a blob's file. Returns the bytes freed.
    pub(crate) fn remove(&self, digest: &Digest) -> u64 {
        let size = self.size(digest).unwrap_or(0);
        match fs::remove_file(self.path(digest)) {
            Ok(()) => size,
            Err(_) => 0,
        }
    }

    /// Removes every blob file not in `keep`. Returns the bytes freed.
    pub(crate) fn sweep(&self, keep: &BTreeSet<Digest>) -> Result<u64> {
        let mut freed = 0;
        for entry in fs::read_dir(&self.folder).map_err(|e| at(&self.folder, e))? {
            let entry = entry.map_err(|e| at(&self.folder, e))?;
            let name = entry.file_name();
            let digest = name.to_str().and_then(|name| Digest::from_hex(name).ok());
            if digest.is_some_and(|digest| keep.contains(&digest)) {
                continue;
            }
            freed += entry.metadata().map_or(0, |data| data.len());
            fs::remove_file(entry.path()).map_err(|e| at(&entry.path(), e))?;
        }
        Ok(freed)
    }

    /// Lists all blobs that are stored as files, without verifying them.
    pub(crate) fn all(&self) -> Vec<Digest> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name());
        let digests = names.filter_map(|name| Digest::from_hex(name.to_str()?).ok());
        digests.collect()
    }

    /// Returns the total bytes of all blob files and tar-split metadata, excluding unpacked layers.
    pub(crate) fn total(&self) -> u64 {
        let folders = [&self.folder, &self.husks.folder].into_iter();
        let entries = folders.filter_map(|folder| fs::read_dir(folder).ok());
        let sizes = entries.flatten().flatten().filter_map(|entry| {
            let data = entry.metadata().ok()?;
            Some(data.len())
        });
        sizes.sum()
    }
}

/// A temporary file that is deleted on drop unless it was renamed.
struct Draft(PathBuf);

impl Draft {
    fn fill(&self, from: &mut dyn Read) -> Result<(Digest, u64)> {
        let mut file = File::create_new(&self.0).map_err(|e| at(&self.0, e))?;
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; COPY_BYTES];
        let mut size = 0;
        loop {
            let n = from.read(&mut buffer)?;
            if n == 0 {
                return Ok((hasher.finish(), size));
            }
            let bytes = buffer.get(..n).unwrap_or_default();
            hasher.update(bytes);
            file.write_all(bytes)?;
            size += n as u64;
        }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // The file is gone if it was renamed into the store.
        let _ = fs::remove_file(&self.0);
    }
}

/// The result of comparing a stream with the stored copy.
enum Compared {
    /// Identical to the end. Holds the digest and the size in bytes.
    Same(Digest, u64),
    /// Different. Holds the number of bytes that matched and the data read from the stream after
    /// them.
    Differ(u64, Vec<u8>),
}

/// Reads the stream for as long as it matches the stored copy.
fn compare(from: &mut dyn Read, kept: &mut Blob) -> Result<Compared> {
    let mut hasher = Hasher::new();
    let (mut buffer, mut old) = (vec![0; COPY_BYTES], Vec::new());
    let mut size = 0;
    loop {
        let n = from.read(&mut buffer)?;
        let new = buffer.get(..n).unwrap_or_default();
        old.clear();
        // At the end of the stream, read one more byte to check that the copy ends too.
        let mut rest = kept.by_ref().take((n as u64).max(1));
        let read = rest.read_to_end(&mut old);
        if read.is_err() || old != new {
            return Ok(Compared::Differ(size, new.to_vec()));
        }
        if n == 0 {
            return Ok(Compared::Same(hasher.finish(), size));
        }
        hasher.update(new);
        size += n as u64;
    }
}

/// Returns the error message for a corrupt blob.
pub(super) fn damaged(digest: &Digest) -> String {
    let name = Blobs::name(digest);
    format!("{name}: damaged on disk: load the image again")
}

/// Fails if `found` differs from the expected digest.
pub(super) fn check(found: Digest, expected: Digest) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "its content has the digest {found}, its name says {expected}"
    )))
}

/// Creates a store directory that only root can access, because layers contain setuid and setgid
/// programs.
pub(crate) fn make_folder(path: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|e| at(path, e))
}

pub(crate) fn at(path: &Path, e: io::Error) -> Error {
    Error::from(e).within(path.display())
}
