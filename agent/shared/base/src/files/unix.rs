//! Files and directories on Linux and macOS.

use std::fs::{self, DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

pub use std::os::unix::fs::symlink;

/// Creates a file for reading and writing. Fails if it exists.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true);
    options.mode(mode).open(path)
}

/// Creates or empties a file for writing.
pub fn create(path: &Path, mode: u32) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    options.mode(mode).open(path)
}

/// Creates a directory that only the user may enter, and its parents, unless it exists.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Fsyncs a directory, which makes its entries durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Writes all that was written below `dir` to its disk.
pub fn sync_tree(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(&dir)?;
    #[cfg(not(target_os = "linux"))]
    rustix::fs::sync();
    dir.sync_all()
}

/// A file's device and inode numbers, which identify it on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    /// Returns the ID of the file at `path`, following symlinks, or `None` if stat(2) fails.
    pub fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }
}

/// Returns whether both paths lead to one existing file.
pub fn is_same_file(one: &Path, other: &Path) -> bool {
    FileId::of(one).is_some_and(|id| Some(id) == FileId::of(other))
}

/// Returns the mode, user and group that a file with this content gets on a node.
pub fn mode_and_owner(metadata: &Metadata, _content: &[u8]) -> [u32; 3] {
    if cfg!(target_os = "linux") {
        return [metadata.mode(), metadata.uid(), metadata.gid()];
    }
    let of_link = if metadata.is_symlink() { 0o777 } else { 0 };
    [
        metadata.mode() | of_link,
        super::FIRST_USER,
        super::FIRST_USER,
    ]
}
