//! Block-level deduplication of a file against its older version, on file systems with reflinks
//! (Btrfs, XFS). Sharing is invisible to containers, so owner, mode and mtime need not match. Only
//! the changed blocks are written.
//!
//! Only complete blocks at the same offset in both files can be shared, so nothing is shared after
//! an insertion or deletion.

use crate::limits::COPY_BUFFER_BYTES;
use rustix::fs::{Mode, OFlags};
use skep_tree::Writeback;
use std::{
    fs::File,
    io::{self, Read},
    ops::Range,
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

/// The smallest block size that file systems share. With larger blocks, the kernel copies what it
/// cannot share.
const BLOCK_BYTES: usize = 4 << 10;

/// Returns true if the directory's file system supports reflinks.
pub(super) fn is_supported(dir: &Path) -> bool {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let open_tmpfile = || rustix::fs::open(dir, flags, Mode::RUSR);
    let result =
        open_tmpfile().and_then(|source| rustix::fs::ioctl_ficlone(open_tmpfile()?, source));
    result.is_ok()
}

/// A file in another layer that may share many blocks with a new file.
pub(super) struct ReflinkSource {
    pub(super) file: File,
}

impl ReflinkSource {
    /// Fills an empty file with `body` and returns its size in bytes. Corrupt or unreadable blocks
    /// of the older file count as different.
    pub(super) fn write_file(
        &self,
        file: &Arc<File>,
        body: &mut dyn Read,
        writeback: &mut Writeback,
    ) -> io::Result<u64> {
        let mut ours = Vec::with_capacity(COPY_BUFFER_BYTES);
        let mut theirs = [0; BLOCK_BYTES];
        // The pending range: it matches the older file and has not been written yet.
        let mut matching = 0..0;
        loop {
            ours.clear();
            if body.take(COPY_BUFFER_BYTES as u64).read_to_end(&mut ours)? == 0 {
                self.clone_range(file, matching.clone())?;
                return Ok(matching.end);
            }
            for block in ours.chunks(BLOCK_BYTES) {
                let offset = matching.end;
                let end = matching.end + block.len() as u64;
                let theirs = theirs.get_mut(..block.len()).unwrap_or_default();
                if self.file.read_exact_at(theirs, offset).is_ok() && theirs == block {
                    matching.end = end;
                    continue;
                }
                self.clone_range(file, matching)?;
                file.write_all_at(block, offset)?;
                writeback.wrote(file, block.len())?;
                matching = end..end;
            }
        }
    }

    fn clone_range(&self, file: &File, bytes: Range<u64>) -> io::Result<()> {
        let mut from = bytes.start;
        let mut to = bytes.start;
        while from < bytes.end {
            // Copy at most 1 GiB at a time, which fits a `usize` on every platform and is
            // block-aligned.
            let count = usize::try_from((bytes.end - from).min(1 << 30)).unwrap_or(BLOCK_BYTES);
            if rustix::fs::copy_file_range(&self.file, Some(&mut from), file, Some(&mut to), count)?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
