//! Reads a tree that a container may be changing.
//!
//! Invariant: each name is looked up once, and no symlink is followed, so nothing outside the tree
//! is read, and no FIFO or device is opened.

use super::entry::{DEPTH_MAX, Entry, at, invalid};
use rustix::fs::{Dir, FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tar::EntryType;

/// Maximum memory for the files whose other hard links are still to come.
const LINKS_BYTES_MAX: usize = 32 << 20;
/// The memory for one of them, without its name.
const LINK_BYTES: usize = 96;
/// The usual size of an attribute or of a list of their names, and the kernel's maximum.
const XATTR_BUFFER_BYTES: [usize; 2] = [256, 64 << 10];

/// A file of any type, open with `O_PATH`.
pub(super) struct Found {
    handle: File,
    pub(super) meta: Metadata,
}

impl Found {
    fn new(handle: File) -> io::Result<Self> {
        let meta = handle.metadata()?;
        Ok(Self { handle, meta })
    }

    fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd())
    }

    pub(super) fn inode(&self) -> (u64, u64) {
        (self.meta.dev(), self.meta.ino())
    }

    /// Opens a regular file or a directory. It does not wait for a frozen holder of a lease.
    pub(super) fn open(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::open(self.path(), flags, Mode::empty())?.into())
    }

    fn xattrs(&self) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let path = self.path();
        let names = match read_sized(|buffer| rustix::fs::listxattr(&path, buffer)) {
            Err(Errno::NOTSUP) => Vec::new(),
            names => names?,
        };
        let read = |name: &[u8]| {
            let value = read_sized(|buffer| rustix::fs::getxattr(&path, name, buffer))?;
            Ok((name.to_vec(), value))
        };
        names
            .split(|it| *it == 0)
            .filter(|it| !it.is_empty())
            .map(read)
            .collect()
    }

    /// Returns `None` for a socket, which tar cannot store.
    fn describe(&self, path: &[u8]) -> io::Result<Option<Entry>> {
        let meta = &self.meta;
        let kind = match FileType::from_raw_mode(meta.mode()) {
            FileType::RegularFile => EntryType::Regular,
            FileType::Directory => EntryType::Directory,
            FileType::Symlink => EntryType::Symlink,
            FileType::Fifo => EntryType::Fifo,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            FileType::Socket | FileType::Unknown => return Ok(None),
        };
        Ok(Some(Entry {
            path: path.to_vec(),
            kind: kind.as_byte(),
            link: match kind.is_symlink() {
                true => rustix::fs::readlinkat(&self.handle, c"", Vec::new())?.into_bytes(),
                false => Vec::new(),
            },
            mode: meta.mode() & 0o7777,
            owner: (meta.uid(), meta.gid()),
            mtime: (meta.mtime(), meta.mtime_nsec().try_into().unwrap_or(0)),
            device: (
                rustix::fs::major(meta.rdev()),
                rustix::fs::minor(meta.rdev()),
            ),
            size: if kind.is_file() { meta.len() } else { 0 },
            xattrs: self.xattrs()?,
            inode: self.inode(),
            is_sparse: meta.blocks() * 512 < meta.len(),
        }))
    }
}

/// Makes a call with a small buffer, and if need be with the largest. rustix cannot ask for the
/// size: it cuts the answer to the length of the empty buffer.
fn read_sized(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    for size in XATTR_BUFFER_BYTES {
        let mut buffer = vec![0; size];
        match call(&mut buffer) {
            Err(Errno::RANGE) => {}
            length => return Ok(buffer[..length?].to_vec()),
        }
    }
    Err(Errno::RANGE)
}

type Visit<'a, T> = &'a mut dyn FnMut(&T, &Found) -> io::Result<()>;

/// Visits each path, with a directory before its content.
pub(super) fn paths(root: &Path, visit: Visit<'_, [u8]>) -> io::Result<()> {
    descend(b".", &Found::new(File::open(root)?)?, 0, visit)
}

fn descend(path: &[u8], found: &Found, depth: usize, visit: Visit<'_, [u8]>) -> io::Result<()> {
    let failed = |error: io::Error| at(path, &error);
    if depth > DEPTH_MAX {
        return Err(failed(invalid(format!(
            "more than {DEPTH_MAX} directories deep"
        ))));
    }
    visit(path, found).map_err(failed)?;
    if !found.meta.is_dir() {
        return Ok(());
    }
    for child in Dir::new(found.open().map_err(failed)?)? {
        let child = child.map_err(|e| failed(e.into()))?;
        let name = child.file_name().to_bytes();
        if matches!(name, b"." | b"..") {
            continue;
        }
        let path = [path, b"/", name].concat();
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::openat(&found.handle, name, flags, Mode::empty()) {
            Ok(child) => descend(&path, &Found::new(child.into())?, depth + 1, visit)?,
            Err(Errno::NOENT) => {}
            Err(error) => return Err(at(&path, &error.into())),
        }
    }
    Ok(())
}

/// Visits each entry of a tree that nothing changes. A file's later names are hard links.
pub(super) fn entries(root: &Path, visit: Visit<'_, Entry>) -> io::Result<()> {
    let mut links: BTreeMap<(u64, u64), (Vec<u8>, u64)> = BTreeMap::new();
    let mut bytes = 0;
    paths(root, &mut |path, found| {
        let Some(mut entry) = found.describe(path)? else {
            return Ok(());
        };
        let (mut first, mut left) = (path, found.meta.nlink());
        if let Some(known) = links.remove(&entry.inode) {
            (entry.link, left) = known;
            (entry.kind, entry.size, first) = (EntryType::Link.as_byte(), 0, &entry.link);
            bytes -= LINK_BYTES + first.len();
        }
        if left > 1 && !found.meta.is_dir() {
            links.insert(entry.inode, (first.to_vec(), left - 1));
            bytes += LINK_BYTES + first.len();
        }
        if bytes > LINKS_BYTES_MAX {
            return Err(invalid(
                "too many files have hard links: stop the containers, and run tar on the node",
            ));
        }
        visit(&entry, found)
    })
}

/// Returns the first range of data within `range`. It waits for a buffered write in progress.
pub(super) fn next_data(file: &File, range: Range<u64>) -> io::Result<Option<Range<u64>>> {
    let start = rustix::fs::seek(file, SeekFrom::Data(range.start));
    match start.and_then(|it| Ok((it, rustix::fs::seek(file, SeekFrom::Hole(it))?))) {
        // The data may have become a hole between the two calls.
        Ok((start, end)) if start < range.end => Ok(Some(start..end.clamp(start + 1, range.end))),
        Ok(_) | Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
