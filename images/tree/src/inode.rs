//! Reads one inode of a tree that a container may be changing.
//!
//! Invariant: its name is looked up once, and no symlink is followed. So nothing outside the tree is
//! read, and no FIFO or device is opened in place of a file.

use crate::{Entry, Kind, Xattr, invalid};
use rustix::fs::{CWD, FileType, Mode, OFlags};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// The kernel's limit for one extended attribute, and for the list of their names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// The usual size of one attribute, or of that list.
const XATTR_BYTES_USUAL: usize = 256;

/// A file of any type, open with `O_PATH`.
pub struct Inode {
    handle: File,
    /// As of when it was opened.
    pub metadata: Metadata,
}

impl Inode {
    /// Follows the symlinks in `path`, except its last component.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_at(CWD, path)
    }

    pub(crate) fn open_at(dir: impl AsFd, name: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Self::new(rustix::fs::openat(dir, name, flags, Mode::empty())?.into())
    }

    pub(crate) fn new(handle: File) -> io::Result<Self> {
        let metadata = handle.metadata()?;
        Ok(Self { handle, metadata })
    }

    /// Returns a path that leads to it while it is open, whatever has become of its name.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd()).into()
    }

    pub fn kind(&self) -> Kind {
        Kind::of_mode(self.metadata.mode())
    }

    /// Returns the numbers of its device and of itself.
    pub fn id(&self) -> [u64; 2] {
        [self.metadata.dev(), self.metadata.ino()]
    }

    /// Returns true if it has fewer blocks than its length needs.
    pub fn is_sparse(&self) -> bool {
        self.metadata.blocks().saturating_mul(512) < self.metadata.len()
    }

    /// Returns what is at `path` below it, if only directories lead there.
    pub fn find(&self, path: &Path) -> io::Result<Option<Self>> {
        let mut found = Self::new(self.handle.try_clone()?)?;
        for part in path.components() {
            let Component::Normal(name) = part else {
                return Err(io::Error::other("the path must stay within its tree"));
            };
            if !found.metadata.is_dir() {
                return Ok(None);
            }
            found = match Self::open_at(&found.handle, name.as_ref()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                next => next?,
            };
        }
        Ok(Some(found))
    }

    pub fn find_dir(&self, path: &Path) -> io::Result<Option<Self>> {
        Ok(self.find(path)?.filter(|found| found.metadata.is_dir()))
    }

    /// Opens a regular file for reading. That changes no access time.
    pub fn read(&self) -> io::Result<File> {
        Ok(open_quietly(CWD, &self.path(), OFlags::RDONLY)?)
    }

    /// Like [`Self::read`], but fails with `WouldBlock` if a process has a lease on the file. A
    /// frozen one would never give it up.
    pub fn read_without_waiting(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NONBLOCK;
        Ok(open_quietly(CWD, &self.path(), flags)?)
    }

    /// Returns its metadata without extended attributes, under the name `path`.
    pub fn entry(&self, path: impl Into<Vec<u8>>) -> io::Result<Entry> {
        Ok(Entry {
            link: self.link()?,
            ..Entry::of_metadata(path, &self.metadata)
        })
    }

    /// Returns the target of a symlink, and otherwise nothing.
    pub fn link(&self) -> io::Result<Vec<u8>> {
        Ok(match self.kind() {
            Kind::Symlink => rustix::fs::readlinkat(&self.handle, c"", Vec::new())?.into_bytes(),
            _ => Vec::new(),
        })
    }

    /// Returns its extended attributes, in the order of the file system.
    ///
    /// # Errors
    /// `InvalidData` if they take more than `bytes_max` together.
    pub fn xattrs(&self, bytes_max: usize) -> io::Result<Vec<Xattr>> {
        let path = self.path();
        let mut xattrs = Vec::new();
        let mut total = 0;
        for name in xattr_names(|list| rustix::fs::listxattr(&path, list))? {
            let value = match read_sized(|value| rustix::fs::getxattr(&path, &name[..], value)) {
                // It was removed meanwhile.
                Err(Errno::NODATA) => continue,
                value => value?,
            };
            total += name.len() + value.len();
            if total > bytes_max {
                return Err(invalid(format!(
                    "its extended attributes exceed {} KiB; remove some",
                    bytes_max >> 10
                )));
            }
            xattrs.push(Xattr { name, value });
        }
        Ok(xattrs)
    }
}

impl Kind {
    /// Returns the type in an `st_mode`.
    pub fn of_mode(mode: u32) -> Self {
        match FileType::from_raw_mode(mode) {
            FileType::RegularFile => Self::File,
            FileType::Directory => Self::Directory,
            FileType::Symlink => Self::Symlink,
            FileType::Fifo => Self::Fifo,
            FileType::CharacterDevice => Self::CharDevice,
            FileType::BlockDevice => Self::BlockDevice,
            FileType::Socket | FileType::Unknown => Self::Socket,
        }
    }
}

/// Opens a file so that reading it keeps its access time, which only root and its owner may do.
pub(crate) fn open_quietly(dir: impl AsFd, path: &Path, flags: OFlags) -> Result<File, Errno> {
    let open = |flags| rustix::fs::openat(&dir, path, flags | OFlags::CLOEXEC, Mode::empty());
    match open(flags | OFlags::NOATIME) {
        Err(Errno::PERM) => open(flags),
        opened => opened,
    }
    .map(File::from)
}

pub(crate) fn xattr_names(
    list: impl Fn(&mut [u8]) -> Result<usize, Errno>,
) -> io::Result<Vec<Vec<u8>>> {
    let names = match read_sized(list) {
        Err(Errno::NOTSUP) => Vec::new(),
        names => names?,
    };
    let names = names.split(|byte| *byte == 0);
    Ok(names
        .filter(|name| !name.is_empty())
        .map(Vec::from)
        .collect())
}

/// Makes a call with a small buffer, and if need be with the largest. rustix cannot ask for the
/// size: it cuts the answer to the length of the empty buffer.
fn read_sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    for size in [XATTR_BYTES_USUAL, XATTR_BYTES_MAX] {
        let mut buffer = vec![0; size];
        match call(&mut buffer) {
            Err(Errno::RANGE) => {}
            length => return Ok(buffer[..length?].to_vec()),
        }
    }
    Err(Errno::RANGE)
}
