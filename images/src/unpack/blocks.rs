//! Blocks that a file has in common with its older version are on the card once, where
//! the file system can share them (reflinks: Btrfs, XFS). Nobody sees that, so owner,
//! mode and time need not be the same, and what changed in a file is all that is written.
//!
//! Only whole blocks at the same place in both files can be shared: behind bytes that
//! were put in or taken out, a file is its own.

use crate::limits::COPY_BYTES;
use rustix::fs::{Mode, OFlags};
use std::{
    fs::File,
    io::{self, Read},
    ops::Range,
    os::unix::fs::FileExt,
    path::Path,
};

/// Bytes that file systems share at least. Where their blocks are larger, the kernel
/// copies what it cannot share.
const BLOCK_BYTES: usize = 4 << 10;

/// Whether files in a folder can share blocks.
pub(super) fn are_shared_in(folder: &Path) -> bool {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let nameless = || rustix::fs::open(folder, flags, Mode::RUSR);
    let tried = nameless().and_then(|one| rustix::fs::ioctl_ficlone(nameless()?, one));
    tried.is_ok()
}

/// Another layer's file, of which a new one may have much.
pub(super) struct Older(pub(super) File);

impl Older {
    /// Fills an empty file with `body`; gives its bytes. What the card has spoilt of
    /// the older one, or cannot read, differs.
    pub(super) fn fill(&self, file: &File, body: &mut dyn Read) -> io::Result<u64> {
        let (mut ours, mut theirs) = (Vec::with_capacity(COPY_BYTES), [0; BLOCK_BYTES]);
        // What was read and is not in the file yet, as the older one has it.
        let mut same = 0..0;
        loop {
            ours.clear();
            if body.take(COPY_BYTES as u64).read_to_end(&mut ours)? == 0 {
                self.share(file, same.clone())?;
                return Ok(same.end);
            }
            for block in ours.chunks(BLOCK_BYTES) {
                let (at, end) = (same.end, same.end + block.len() as u64);
                let theirs = theirs.get_mut(..block.len()).unwrap_or_default();
                if self.0.read_exact_at(theirs, at).is_ok() && theirs == block {
                    same.end = end;
                    continue;
                }
                self.share(file, same)?;
                file.write_all_at(block, at)?;
                same = end..end;
            }
        }
    }

    fn share(&self, file: &File, bytes: Range<u64>) -> io::Result<()> {
        let (mut from, mut to) = (bytes.start, bytes.start);
        while from < bytes.end {
            // As much as a count has on every platform, in whole blocks.
            let count = usize::try_from((bytes.end - from).min(1 << 30)).unwrap_or(BLOCK_BYTES);
            let places = (Some(&mut from), Some(&mut to));
            if rustix::fs::copy_file_range(&self.0, places.0, file, places.1, count)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
