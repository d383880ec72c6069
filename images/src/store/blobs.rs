//! Blobs on disk: `blobs/sha256/<hex>`, each written under another name
//! first and renamed when its digest is known and, where one was promised,
//! right. A name in the folder therefore tells what is in the file. Plain layers
//! go from there once they are unpacked, and are made again for who reads them.

use crate::{
    compression::Compression,
    digest::{Digest, Hasher, HashingReader},
    error::{Error, Result},
    limits::COPY_BYTES,
    manifest::DOCUMENT_BYTES_MAX,
    store::{
        blob::Blob,
        husks::{Husks, TAR_BYTES_MIN},
    },
    unpack::husk,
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
    /// Blobs of which parts are here, for another try.
    partial: PathBuf,
    pub(crate) husks: Husks,
    serial: AtomicU64,
}

/// A blob's name and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) digest: Digest,
    /// Bytes.
    pub(crate) size: u64,
}

impl Blobs {
    /// Opens the folders and throws unfinished writes away, where it can.
    pub(crate) fn open(root: &Path, is_read_only: bool) -> Result<Self> {
        let folder = root.join("blobs/sha256");
        let drafts = root.join("blobs/ingest");
        make_folder(&folder)?;
        make_folder(&drafts)?;
        // Emptied, not recreated: a full disk may not give the freed block back.
        for draft in fs::read_dir(&drafts).into_iter().flatten().flatten() {
            let path = draft.path();
            if let Err(e) = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)) {
                log::warn!("{}", at(&path, e));
            }
        }
        let partial = root.join("blobs/partial");
        let husks = Husks::new(root);
        // An older agent had none, and what is here is of use without them.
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

    /// Where a blob grows that comes in parts.
    pub(crate) fn partial(&self, digest: &Digest) -> PathBuf {
        self.partial.join(digest.hex())
    }

    /// Forgets blobs of which only parts are here, but for those in use; gives
    /// the bytes freed.
    pub(crate) fn drop_partial(&self, is_used: &dyn Fn(&Digest) -> bool) -> u64 {
        let entries = fs::read_dir(&self.partial).into_iter().flatten().flatten();
        let unused = entries.filter(|entry| {
            // Its list has its name, too.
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

    /// A file that was checked becomes a blob. On the card first: the table may speak
    /// of it already, and there may be a husk, which goes.
    pub(crate) fn adopt(&self, file: &Path, digest: &Digest) -> Result<()> {
        let synced = File::open(file).and_then(|file| file.sync_all());
        synced.map_err(|e| at(file, e))?;
        let path = self.path(digest);
        let renamed = self.husks.replace(digest, || fs::rename(file, &path));
        renamed.map_err(|e| at(&path, e))
    }

    /// Bytes of a blob, packed or not; `None`: it is not here.
    pub(crate) fn size(&self, digest: &Digest) -> Option<u64> {
        match fs::metadata(self.path(digest)) {
            Ok(data) => Some(data.len()),
            Err(_) => self.husks.open(digest).map(|blob| blob.size()),
        }
    }

    /// The name under which messages know a blob, as in an OCI layout.
    pub(crate) fn name(digest: &Digest) -> String {
        format!("blobs/sha256/{}", digest.hex())
    }

    /// Opens a blob, packed or not; an absent one is told in Docker's words.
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

    /// Begins the husk of a blob that is to become a folder, if it is worth one:
    /// without it the blob stays.
    pub(super) fn husk(&self, blob: &Blob) -> Option<husk::Draft> {
        let is_worth_it = blob.size() >= TAR_BYTES_MIN;
        let draft = is_worth_it.then(|| husk::Draft::create(self.draft()));
        draft.and_then(io::Result::ok)
    }

    fn draft(&self) -> PathBuf {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        self.drafts.join(serial.to_string())
    }

    /// A JSON document's bytes, checked again: flash forgets.
    pub(crate) fn document(&self, digest: &Digest) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let file = self.reader(digest)?;
        let within = |e: io::Error| Error::from(e).within(Self::name(digest));
        file.take(DOCUMENT_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(within)?;
        if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
            return Err(Error::invalid(format!(
                "{}: more than {DOCUMENT_BYTES_MAX} bytes are too many for a JSON document",
                Self::name(digest)
            )));
        }
        Self::vouch(digest, Digest::of(&bytes))?;
        Ok(bytes)
    }

    /// Holds a blob's name against what was read of it.
    pub(crate) fn vouch(digest: &Digest, found: Digest) -> Result<()> {
        if found == *digest {
            return Ok(());
        }
        Err(Error::internal(damaged(digest)))
    }

    /// How a blob is packed, by its first bytes.
    pub(crate) fn compression(&self, digest: &Digest) -> Result<Compression> {
        let mut head = Vec::new();
        let within = |e: io::Error| Error::from(e).within(Self::name(digest));
        self.reader(digest)?
            .take(8)
            .read_to_end(&mut head)
            .map_err(within)?;
        Compression::sniff(&head).map_err(within)
    }

    /// Writes a stream to its place. `claim` is called with the digest before
    /// the blob appears under it, so that a collection running beside this
    /// cannot take it away again. Says whether the blob is new here.
    pub(crate) fn write(
        &self,
        from: &mut dyn Read,
        expected: Option<Digest>,
        claim: &mut dyn FnMut(Digest),
    ) -> Result<(Stored, bool)> {
        if let Some(digest) = expected {
            claim(digest);
            if let Ok(mut kept) = self.reader(&digest) {
                // Already here: the two are only compared, which spares flash.
                let (shared, next) = match compare(from, &mut kept)? {
                    Compared::Same(found, size) => {
                        check(found, digest)?;
                        return Ok((Stored { digest, size }, false));
                    }
                    Compared::Differ(shared, next) => (shared, next),
                };
                // The card forgot some of it; or the stream is wrong, which its
                // digest will tell.
                let begun = kept.rewound().take(shared);
                let mut whole = begun.chain(next.as_slice()).chain(from);
                return self.put(&mut whole, expected, claim);
            }
        }
        self.put(from, expected, claim)
    }

    /// The same, whatever is there.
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
            // An image may need it, and a power cut could take the new copy.
            return Ok((Stored { digest, size }, false));
        }
        self.adopt(&draft.0, &digest)?;
        Ok((Stored { digest, size }, is_new))
    }

    /// Whether a blob is here, packed or not, and as it was.
    fn is_whole(&self, digest: &Digest) -> bool {
        self.reader(digest).is_ok_and(|blob| {
            let mut bytes = HashingReader::new(blob);
            io::copy(&mut bytes, &mut io::sink()).is_ok() && bytes.finish().0 == *digest
        })
    }

    /// Removes a packed blob; gives the bytes freed.
    pub(crate) fn remove(&self, digest: &Digest) -> u64 {
        let size = self.size(digest).unwrap_or(0);
        match fs::remove_file(self.path(digest)) {
            Ok(()) => size,
            Err(_) => 0,
        }
    }

    /// Removes every packed blob not in `keep`; gives the bytes freed.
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

    /// All that are packed here, whole or not.
    pub(crate) fn all(&self) -> Vec<Digest> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name());
        let digests = names.filter_map(|name| Digest::from_hex(name.to_str()?).ok());
        digests.collect()
    }

    /// Bytes that all blobs take beside the layers.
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

/// A file that is gone again unless renamed away.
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
        // Absent when it was renamed to its place.
        let _ = fs::remove_file(&self.0);
    }
}

/// A stream beside the copy of it that is here.
enum Compared {
    /// To the end: the digest of both, and their bytes.
    Same(Digest, u64),
    /// After so many bytes, where the stream goes on with these.
    Differ(u64, Vec<u8>),
}

/// Reads a stream for as long as it is what the copy says.
fn compare(from: &mut dyn Read, kept: &mut Blob) -> Result<Compared> {
    let mut hasher = Hasher::new();
    let (mut buffer, mut old) = (vec![0; COPY_BYTES], Vec::new());
    let mut size = 0;
    loop {
        let n = from.read(&mut buffer)?;
        let new = buffer.get(..n).unwrap_or_default();
        old.clear();
        // At the stream's end one more is asked for: there is to be none.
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

/// What is told of a blob whose bytes are not its own any more.
pub(super) fn damaged(digest: &Digest) -> String {
    let name = Blobs::name(digest);
    format!("{name}: damaged on disk: load the image again")
}

/// Holds a promised digest against the one that was found.
pub(super) fn check(found: Digest, expected: Digest) -> Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "its content has the digest {found}, its name says {expected}"
    )))
}

/// A folder of the store: root's alone, as layers contain set-id programs.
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
