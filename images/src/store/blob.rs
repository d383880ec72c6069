//! An open blob. It is backed either by its own file, or by an unpacked layer directory plus its
//! tar-split metadata (`Husk`). Readers see no difference.

use crate::{
    digest::{Digest, Hasher},
    store::blobs::{Blobs, damaged},
    unpack::tar_split::Husk,
};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::FileExt,
    path::PathBuf,
};

/// A blob reader that supports sequential and positional reads.
pub struct Blob {
    bytes: Bytes,
    size: u64,
    /// Byte offset of the next sequential read.
    at: u64,
}

enum Bytes {
    Packed(File),
    Remade(Box<Remade>),
}

struct Remade {
    digest: Digest,
    husk: Husk,
    /// Path of the tar-split metadata file.
    path: PathBuf,
    /// Hashes the bytes read sequentially so far.
    hasher: Hasher,
}

impl Blob {
    pub(crate) fn packed(file: File) -> io::Result<Self> {
        let size = file.metadata()?.len();
        Ok(Self {
            bytes: Bytes::Packed(file),
            size,
            at: 0,
        })
    }

    /// Opens a blob that is rebuilt from an unpacked layer. `path` is the tar-split metadata file.
    pub(super) fn remade(digest: Digest, husk: Husk, path: PathBuf) -> Self {
        let size = husk.size();
        let remade = Remade {
            digest,
            husk,
            path,
            hasher: Hasher::new(),
        };
        Self {
            bytes: Bytes::Remade(Box::new(remade)),
            size,
            at: 0,
        }
    }

    /// Returns the size in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Resets the read position to the start.
    pub(super) fn rewound(mut self) -> Self {
        self.at = 0;
        if let Bytes::Remade(remade) = &mut self.bytes {
            remade.hasher = Hasher::new();
        }
        self
    }

    /// Reads at byte offset `at`. The data is not verified against the digest.
    pub(crate) fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        match &self.bytes {
            Bytes::Packed(file) => file.read_at(buf, at),
            Bytes::Remade(of) => of.husk.read_at(buf, at).map_err(|e| match e.kind() {
                ErrorKind::InvalidData | ErrorKind::UnexpectedEof => of.forget(),
                _ => e,
            }),
        }
    }

    /// Fills `buf` from byte offset `at`.
    pub(crate) fn read_exact_at(&self, buf: &mut [u8], at: u64) -> io::Result<()> {
        let mut count = 0;
        while count < buf.len() {
            let rest = buf.get_mut(count..).unwrap_or_default();
            match self.read_at(rest, at + count as u64)? {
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
        let count = self.read_at(buf, self.at)?;
        self.at += count as u64;
        if let Bytes::Remade(of) = &mut self.bytes {
            of.hasher.update(buf.get(..count).unwrap_or_default());
            if count > 0 && self.at == self.size && of.hasher.clone().finish() != of.digest {
                return Err(of.forget());
            }
        }
        Ok(count)
    }
}

impl Remade {
    /// Handles a modified layer directory by deleting its tar-split metadata, so that the blob
    /// counts as missing and is fetched again. Deletes nothing if the image was removed during the
    /// read: the file at that path may then belong to a reloaded image and be its only copy.
    fn forget(&self) -> io::Error {
        if !self.husk.is_at(&self.path) {
            let name = Blobs::name(&self.digest);
            return io::Error::other(format!("{name}: it went while it was read"));
        }
        let message = damaged(&self.digest);
        log::error!("{message}");
        let _ = fs::remove_file(&self.path);
        io::Error::other(message)
    }
}
