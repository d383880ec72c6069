//! The metadata of one name in a volume, and a list of them that needs no memory.

use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::path::Path;

/// A tar consists of blocks of this size.
pub(super) const BLOCK_BYTES: usize = 512;
/// The size of one read or write of a file's content.
pub(super) const BUFFER_BYTES: usize = 128 << 10;
/// Maximum directory depth, as for an image layer. Each level holds descriptors.
pub(super) const DEPTH_MAX: usize = 256;
/// Maximum data ranges of a sparse file, at 16 bytes each. An export fills further holes.
pub(super) const EXTENTS_MAX: usize = 1 << 18;
/// Maximum size of one entry's long name or PAX records, as in Go.
pub(super) const RECORDS_BYTES_MAX: usize = 1 << 20;
pub(super) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Entry {
    /// Relative to the volume's root, which is `.`.
    pub(super) path: Vec<u8>,
    /// The type flag of a tar header.
    pub(super) kind: u8,
    pub(super) link: Vec<u8>,
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    /// Seconds and nanoseconds.
    pub(super) mtime: (i64, u32),
    /// Major and minor.
    pub(super) device: (u32, u32),
    /// A regular file's length, with its holes.
    pub(super) size: u64,
    /// Includes ACLs.
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// In an export: the device and inode number.
    pub(super) inode: (u64, u64),
    /// In an export: the file has fewer blocks than its length needs.
    pub(super) is_sparse: bool,
}

impl Entry {
    pub(super) fn kind(&self) -> tar::EntryType {
        tar::EntryType::new(self.kind)
    }
}

pub(super) fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// Adds a file's name to an error.
pub(super) fn at(path: &[u8], error: &io::Error) -> io::Error {
    let path = String::from_utf8_lossy(path);
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

/// Entries in a temporary file.
pub(super) struct EntryList(BufWriter<File>);

impl EntryList {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::create_new(path)?;
        std::fs::remove_file(path)?;
        Ok(Self(BufWriter::new(file)))
    }

    pub(super) fn push(&mut self, entry: &Entry) -> io::Result<()> {
        let bytes = postcard::to_allocvec(entry).map_err(io::Error::other)?;
        self.0.write_all(&bytes.len().to_ne_bytes())?;
        self.0.write_all(&bytes)
    }

    pub(super) fn for_each(
        self,
        mut visit: impl FnMut(&Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut file = BufReader::new(self.0.into_inner()?);
        file.rewind()?;
        while !file.fill_buf()?.is_empty() {
            let (mut length, mut bytes) = ([0; size_of::<usize>()], Vec::new());
            file.read_exact(&mut length)?;
            let length = usize::from_ne_bytes(length) as u64;
            file.by_ref().take(length).read_to_end(&mut bytes)?;
            let entry: Entry = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
            visit(&entry).map_err(|e| at(&entry.path, &e))?;
        }
        Ok(())
    }
}
