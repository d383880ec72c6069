//! What an export holds of a volume: every name but a socket's, with all its metadata.

use super::{DEPTH_MAX, too_deep};
use serde::{Deserialize, Serialize};
use skep_tree::{Entry, Found, HardLinks, Inode, Kind, Order, TarWriter};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Maximum memory for the files whose other hard links are still to come.
const LINKS_BYTES_MAX: usize = 32 << 20;
/// Maximum size of one file's extended attributes. Go reads no larger PAX header.
const XATTRS_BYTES_MAX: usize = 1 << 20;

/// An entry, and what it takes to append its content later.
#[derive(Serialize, Deserialize)]
pub(super) struct Exported {
    pub(super) entry: Entry,
    /// The numbers of its device and its inode.
    pub(super) inode: [u64; 2],
    /// Only then are holes kept: the zeros of a preallocated file must stay allocated.
    is_sparse: bool,
}

impl Exported {
    pub(super) fn append_to(
        &self,
        tar: &mut TarWriter<impl Write>,
        open: impl FnOnce() -> io::Result<File>,
    ) -> io::Result<()> {
        match (self.entry.size, self.is_sparse) {
            (0, _) => tar.append(&self.entry, io::empty()),
            (_, false) => tar.append(&self.entry, open()?),
            (_, true) => tar.append_sparse(&self.entry, &open()?),
        }
    }
}

/// Appends a tree that nothing changes.
pub(crate) fn append_tree(tar: &mut TarWriter<impl Write>, root: &Path) -> io::Result<()> {
    for_each_entry(root, &mut |exported, inode| {
        exported.append_to(tar, || inode.read_without_waiting())
    })
}

/// Visits each name, with a directory before its content.
pub(super) fn for_each_name(
    root: &Path,
    visit: &mut dyn FnMut(&Found<'_, ()>) -> io::Result<()>,
) -> io::Result<()> {
    skep_tree::walk(
        &File::open(root)?,
        Path::new("."),
        Order::Listed,
        &mut |found| {
            if found.depth > DEPTH_MAX {
                return Err(too_deep());
            }
            visit(found).map(Some)
        },
    )?;
    Ok(())
}

/// Visits each entry of a tree that nothing changes. A file's later names are hard links.
pub(super) fn for_each_entry(
    root: &Path,
    visit: &mut dyn FnMut(&Exported, &Inode) -> io::Result<()>,
) -> io::Result<()> {
    let mut links = HardLinks::new(LINKS_BYTES_MAX);
    for_each_name(root, &mut |found| {
        let Some(inode) = found.open()?.filter(|inode| inode.kind() != Kind::Socket) else {
            return Ok(());
        };
        let mut entry = inode.entry([b"./", found.path.as_os_str().as_bytes()].concat())?;
        if entry.kind == Kind::Directory && found.depth > 0 {
            entry.path.push(b'/');
        }
        entry.xattrs = inode.xattrs(XATTRS_BYTES_MAX)?;
        links.apply(&mut entry, &inode)?;
        let exported = Exported {
            entry,
            inode: inode.id(),
            is_sparse: inode.is_sparse(),
        };
        visit(&exported, &inode)
    })
}
