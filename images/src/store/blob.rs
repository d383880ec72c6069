//! An open blob. It is backed either by its own file, or by an unpacked layer directory plus its
//! tar-split metadata (`TarSplit`). Readers see no difference.

use super::blobs::{BlobStore, corruption_message};
use crate::chunked::{ChunkList, ListChecker};
use crate::oci::digest::{Digest, Hasher, HashingReader};
use crate::staging::StagedFile;
use crate::unpack::tar_split::TarSplit;
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::Arc,
};

/// A blob reader that supports sequential and positional reads.
pub struct Blob {
    backing: Backing,
    size: u64,
    /// Byte offset of the next sequential read.
    offset: u64,
}

enum Backing {
    File(File),
    Staged(Arc<StagedFile>),
    Reassembled(Box<ReassembledBlob>),
}

struct ReassembledBlob {
    digest: Digest,
    tar_split: TarSplit,
    /// Path of the tar-split metadata file.
    path: PathBuf,
    /// Has the bytes read sequentially so far. The first such read sets it.
    verifier: Option<Verifier>,
}

enum Verifier {
    Chunks(Box<ListChecker<ChunkList>>),
    /// For metadata that an older version wrote.
    Digest(Box<Hasher>),
}

impl Blob {
    pub(crate) fn from_file(file: File) -> io::Result<Self> {
        let size = file.metadata()?.len();
        Ok(Self {
            backing: Backing::File(file),
            size,
            offset: 0,
        })
    }

    pub(crate) fn from_staged(file: Arc<StagedFile>) -> io::Result<Self> {
        Ok(Self {
            size: file.size()?,
            backing: Backing::Staged(file),
            offset: 0,
        })
    }

    /// Returns the blob's files, if it is staged.
    pub(super) fn staged(&self) -> Option<Arc<StagedFile>> {
        match &self.backing {
            Backing::Staged(file) => Some(Arc::clone(file)),
            _ => None,
        }
    }

    /// Opens a blob that is rebuilt from an unpacked layer. `path` is the tar-split metadata file.
    pub(super) fn from_tar_split(digest: Digest, tar_split: TarSplit, path: PathBuf) -> Self {
        let size = tar_split.size();
        let reassembled = ReassembledBlob {
            digest,
            tar_split,
            path,
            verifier: None,
        };
        Self {
            backing: Backing::Reassembled(Box::new(reassembled)),
            size,
            offset: 0,
        }
    }

    /// Returns the size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Returns true if reading the blob to its end fails unless it matches its digest.
    pub(crate) fn verifies_itself(&self) -> bool {
        matches!(self.backing, Backing::Reassembled(_))
    }

    /// Returns the BLAKE3 chunk list in the blob's tar-split metadata, if there is one.
    pub(crate) fn stored_chunks(&self) -> Option<ChunkList> {
        match &self.backing {
            Backing::File(_) | Backing::Staged(_) => None,
            Backing::Reassembled(reassembled) => reassembled.stored_chunks(),
        }
    }

    /// Returns a reader of the whole blob that does not verify it.
    pub(crate) fn unverified(&self) -> impl Read {
        UnverifiedReader {
            blob: self,
            offset: 0,
        }
    }

    /// Resets the read position to the start.
    pub(super) fn rewound(mut self) -> Self {
        self.offset = 0;
        if let Backing::Reassembled(reassembled) = &mut self.backing {
            reassembled.verifier = None;
        }
        self
    }

    /// Reads at byte offset `offset`. The data is not verified against the digest.
    pub(crate) fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.backing {
            Backing::File(file) => file.read_at(buf, offset),
            Backing::Staged(file) => file.read_at(buf, offset),
            Backing::Reassembled(reassembled) => reassembled
                .tar_split
                .read_at(buf, offset)
                .map_err(|e| match e.kind() {
                    ErrorKind::InvalidData | ErrorKind::UnexpectedEof => reassembled.invalidate(),
                    _ if e.raw_os_error() == Some(libc::EIO) => reassembled.invalidate(),
                    _ => e,
                }),
        }
    }

    /// Fails unless the bytes that were read sequentially, which must be all, are the blob.
    fn verify_reassembled(&self) -> io::Result<()> {
        let Backing::Reassembled(reassembled) = &self.backing else {
            return Ok(());
        };
        let actual = match &reassembled.verifier {
            Some(Verifier::Chunks(checker)) if checker.has_matched_all() => return Ok(()),
            Some(Verifier::Digest(hasher)) => Hasher::clone(hasher).finish(),
            // The damage may be in the chunk list. The files may be the blob's only copy, so only
            // the digest condemns them.
            _ => HashingReader::new(self.unverified()).read_to_digest()?.0,
        };
        if actual == reassembled.digest {
            Ok(())
        } else {
            Err(reassembled.invalidate())
        }
    }

    /// Fills `buf` from byte offset `offset`.
    pub(crate) fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let mut count = 0;
        while count < buf.len() {
            let rest = buf.get_mut(count..).unwrap_or_default();
            match self.read_at(rest, offset + count as u64)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                read => count += read,
            }
        }
        Ok(())
    }
}

impl Read for Blob {
    /// Reads sequentially. If the unpacked files have changed, the last read fails, so that corrupt
    /// data is never accepted as the blob.
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.read_at(buf, self.offset)?;
        self.offset += count as u64;
        if count > 0
            && let Backing::Reassembled(reassembled) = &mut self.backing
        {
            reassembled.note_read(buf.get(..count).unwrap_or_default());
            if self.offset == self.size {
                self.verify_reassembled()?;
            }
        }
        Ok(count)
    }
}

struct UnverifiedReader<'a> {
    blob: &'a Blob,
    offset: u64,
}

impl Read for UnverifiedReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.blob.read_at(buf, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl ReassembledBlob {
    fn stored_chunks(&self) -> Option<ChunkList> {
        self.tar_split.chunks().filter(ChunkList::is_blake3)
    }

    fn note_read(&mut self, bytes: &[u8]) {
        let verifier = self
            .verifier
            .take()
            .unwrap_or_else(|| match self.stored_chunks() {
                Some(chunks) => Verifier::Chunks(Box::new(ListChecker::new(chunks))),
                None => Verifier::Digest(Box::default()),
            });
        match self.verifier.insert(verifier) {
            Verifier::Chunks(checker) => checker.update(bytes),
            Verifier::Digest(hasher) => hasher.update(bytes),
        }
    }

    /// Handles a modified layer directory by deleting its tar-split metadata, so that the blob
    /// counts as missing and is fetched again. Deletes nothing if the image was removed during the
    /// read: the file at that path may then belong to a reloaded image and be its only copy.
    fn invalidate(&self) -> io::Error {
        if !self.tar_split.is_same_file(&self.path) {
            let name = BlobStore::layout_path(&self.digest);
            return io::Error::other(format!("{name}: removed while it was being read"));
        }
        let message = corruption_message(&self.digest);
        log::error!("{message}");
        let _ = fs::remove_file(&self.path);
        io::Error::other(message)
    }
}
