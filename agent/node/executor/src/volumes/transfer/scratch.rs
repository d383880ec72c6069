//! A temporary directory on the volumes' disk, which only root can enter.
//!
//! Invariants: its name is that of a half-deleted volume, so the next agent removes it after a
//! crash. Writes to it fail before they fill the disk, which running applications need.

use crate::volumes::REMOVED_SUFFIX;
use skep_base::disk;
use skep_tree::Writeback;
use std::fs::{DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// One in this many of the disk's blocks stays free, up to [`RESERVE_BYTES_MAX`].
const RESERVE_PARTS: u64 = 20;
const RESERVE_BYTES_MAX: u64 = 128 << 20;
/// The inodes that stay free.
const RESERVE_INODES: u64 = 256;

pub(crate) struct Scratch {
    dir: PathBuf,
    writeback: Writeback,
}

impl Scratch {
    pub(super) fn create(volumes: &Path) -> io::Result<Self> {
        let id = crate::id::random_id().map_err(io::Error::other)?;
        let dir = volumes.join(format!(".{id}{REMOVED_SUFFIX}"));
        DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(Self {
            dir,
            writeback: Writeback::default(),
        })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Fails unless the disk has room for another file of `bytes`.
    pub(super) fn check_room(&self, bytes: u64) -> io::Result<()> {
        check_room(&self.dir, bytes)
    }

    pub(super) fn write_at(&mut self, file: &Arc<File>, bytes: &[u8], at: u64) -> io::Result<()> {
        self.check_room(bytes.len() as u64)?;
        file.write_all_at(bytes, at)?;
        self.writeback.wrote(file, bytes.len())
    }

    /// Waits for the writes, and closes their files.
    pub(super) fn finish_writes(&mut self) -> io::Result<()> {
        self.writeback.finish()
    }
}

/// The only file of a [`Scratch`].
pub(crate) struct ScratchFile {
    file: Arc<File>,
    position: u64,
    scratch: Scratch,
}

impl ScratchFile {
    pub(crate) fn create(scratch: Scratch) -> io::Result<Self> {
        Ok(Self {
            file: Arc::new(File::create_new(scratch.path("file"))?),
            position: 0,
            scratch,
        })
    }
}

impl Read for ScratchFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Write for ScratchFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.scratch.write_at(&self.file, bytes, self.position)?;
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for ScratchFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(position) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.position = position;
        Ok(position)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = disk::remove_tree(&self.dir) {
            log::warn!("{}", disk::io_error("remove", &self.dir, &error));
        }
    }
}

/// Returns the bytes that a disk has free beside its reserve, or `None` if that is used up too.
pub(crate) fn room_of(disk: &rustix::fs::StatVfs) -> Option<u64> {
    let reserve = RESERVE_BYTES_MAX.min(disk.f_blocks * disk.f_frsize / RESERVE_PARTS);
    (disk.f_bavail * disk.f_frsize).checked_sub(reserve)
}

/// Fails unless the disk of `dir` has room for another file of `bytes`, beside its reserve.
pub(crate) fn check_room(dir: &Path, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(dir)?;
    let lacks_inodes = disk.f_files > 0 && disk.f_favail < RESERVE_INODES;
    if lacks_inodes || room_of(&disk).is_none_or(|room| room < bytes) {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "no space left on device",
        ));
    }
    Ok(())
}
