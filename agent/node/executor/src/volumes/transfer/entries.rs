//! What an export holds of a volume: every name but a socket's, with all its metadata.

use super::{DEPTH_MAX, too_deep};
use skep_tree::{Found, HardLinks, Kind, Order, TarWriter};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Maximum memory for the files whose other hard links are still to come.
const LINKS_BYTES_MAX: usize = 32 << 20;
/// Maximum size of one file's extended attributes. Go reads no larger PAX header.
const XATTRS_BYTES_MAX: usize = 1 << 20;

/// Returns about how many bytes of data a tree has.
pub(crate) fn data_bytes(root: &Path) -> io::Result<u64> {
    let mut total = 0;
    for_each_name(root, &mut |found| {
        let allocated = found.stat.stx_blocks.saturating_mul(512);
        total += found.size().min(allocated) / u64::from(found.stat.stx_nlink.max(1));
        Ok(())
    })?;
    Ok(total)
}

/// Visits each name, with a directory before its content.
fn for_each_name(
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

/// Appends a tree that nothing changes. A file's later names are hard links.
pub(crate) fn append_tree(tar: &mut TarWriter<impl Write>, root: &Path) -> io::Result<()> {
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
        if entry.size == 0 {
            return tar.append(&entry, io::empty());
        }
        let file = inode.read_without_waiting()?;
        // The zeros of a preallocated file must stay allocated.
        if inode.is_sparse() {
            tar.append_sparse(&entry, &file)
        } else {
            tar.append(&entry, file)
        }
    })
}
