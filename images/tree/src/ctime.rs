//! When an unchanged ctime proves that a file has not changed, so that a frozen container need not
//! wait while it is read again.
//!
//! The rule: the ctime is older than [`RECENT`], and the file was written back before it was read. A
//! store to a mapped page that is already dirty changes no timestamp.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// An inode that changed this recently can change again and keep its ctime.
pub const RECENT: Duration = Duration::from_secs(2);

const EXT4: u32 = 0xef53;
const XFS: u32 = 0x5846_5342;
const BTRFS: u32 = 0x9123_683e;
const F2FS: u32 = 0xf2f5_2010;
const TMPFS: u32 = 0x0102_1994;

/// The type of a file system.
#[derive(Clone, Copy, Debug)]
pub struct FileSystem {
    magic: u32,
}

impl FileSystem {
    pub fn of(file: impl AsFd) -> io::Result<Self> {
        let magic = i128::from(rustix::fs::fstatfs(file)?.f_type) as u32;
        Ok(Self { magic })
    }

    /// Returns whether a store to a clean mapped page changes the ctime, or `None` if that is not
    /// known.
    pub fn tracks_mapped_stores(self) -> Option<bool> {
        match self.magic {
            EXT4 | XFS | BTRFS | F2FS => Some(true),
            // It has no writeback, so its pages are never clean.
            TMPFS => Some(false),
            _ => None,
        }
    }

    pub fn may_have_reflinks(self) -> bool {
        matches!(self.magic, XFS | BTRFS)
    }

    /// Cleans the pages of one of its files, so that the next store to a mapped one changes the
    /// ctime.
    pub fn write_back(self, file: &File) -> io::Result<()> {
        // This takes the inode's lock, so it waits for a long `write` that has already set the ctime.
        crate::next_data(file, 0..1)?;
        let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | libc::SYNC_FILE_RANGE_WRITE
            | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        // It spares the disk a cache flush, but stacked file systems ignore it.
        let is_clean = self.tracks_mapped_stores() == Some(true)
            // SAFETY: the call takes no pointers, and the descriptor is open.
            && unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } == 0;
        if is_clean { Ok(()) } else { file.sync_data() }
    }
}
