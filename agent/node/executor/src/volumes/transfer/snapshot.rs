//! Keeps one instant of a volume in use on the node's disk, so that no pause waits for a client.
//!
//! Each regular file has a copy that is named by its inode. [`Snapshot::prepare`] makes the copies
//! while the application runs. [`Snapshot::capture`] runs during the freeze: it lists all metadata,
//! and reads only the files that may have changed.
//!
//! Invariant: a *sealed* copy has its source's ctime as its mtime, and equals the source for as
//! long as that keeps this ctime. So nothing is held in memory.

use super::entry::{BUFFER_BYTES, EntryList};
use super::walk::{self, Found, next_data};
use super::{Scratch, TarWriter};
use rustix::fs::{FallocateFlags, Mode, OFlags};
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A write this soon after the last may leave the ctime as it is.
const CTIME_MARGIN: Duration = Duration::from_secs(2);
/// ext4, XFS, Btrfs and F2FS, where a store to a clean mapped page changes the ctime.
const TRACKING_FILE_SYSTEMS: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];
/// The unit in which a copy is compared and rewritten.
const PAGE_BYTES: usize = 4096;

/// Receives the number of bytes that were just read. Its error ends the pass.
type Step<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

pub(crate) struct Snapshot {
    scratch: Scratch,
    buffers: [Vec<u8>; 2],
}

/// The metadata of one instant. It is valid until the snapshot's next pass.
pub(crate) struct Listing(EntryList);

impl Snapshot {
    pub(crate) fn new(scratch: Scratch) -> Self {
        let buffers = [vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES]];
        Self { scratch, buffers }
    }

    /// Returns about how many bytes of data a tree has.
    pub(crate) fn estimate(root: &Path) -> io::Result<u64> {
        let mut total = 0;
        walk::paths(root, &mut |_, Found { meta, .. }| {
            if meta.is_file() {
                total += meta.len().min(meta.blocks() * 512) / meta.nlink().max(1);
            }
            Ok(())
        })?;
        Ok(total)
    }

    pub(crate) fn prepare(&mut self, root: &Path, step: Step<'_>) -> io::Result<()> {
        walk::paths(root, &mut |_, found| match self.update(found, true, step) {
            // The file has shrunk, or has a lease. Its copy stays unsealed.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::UnexpectedEof | io::ErrorKind::WouldBlock
                ) =>
            {
                Ok(())
            }
            result => result,
        })?;
        self.scratch.finish_writes()
    }

    pub(crate) fn capture(&mut self, root: &Path, step: Step<'_>) -> io::Result<Listing> {
        let mut list = EntryList::create(&self.scratch.path("list"))?;
        walk::entries(root, &mut |entry, found| {
            if !entry.kind().is_hard_link() {
                self.update(found, false, step)?;
            }
            list.push(entry)
        })?;
        Ok(Listing(list))
    }

    pub(crate) fn write(mut self, listing: Listing, tar: &mut TarWriter<'_>) -> io::Result<()> {
        self.scratch.finish_writes()?;
        listing
            .0
            .for_each(|entry| tar.append(entry, &|| File::open(self.copy_path(entry.inode))))
    }

    fn copy_path(&self, (device, inode): (u64, u64)) -> PathBuf {
        self.scratch.path(&format!("{device}-{inode}"))
    }

    fn update(&mut self, found: &Found, may_seal: bool, step: Step<'_>) -> io::Result<()> {
        step(0)?;
        let (path, size) = (self.copy_path(found.inode()), found.meta.len());
        let ctime = ctime(&found.meta);
        let is_current = |copy: Metadata| {
            copy.permissions().readonly() && copy.len() == size && copy.modified().ok() == ctime
        };
        if !found.meta.is_file() || size == 0 || fs::metadata(&path).is_ok_and(is_current) {
            return Ok(());
        }
        self.scratch.check_room(0)?;
        let source = found.open()?;
        let seal = ctime.filter(|it| may_seal && will_show_changes(&source, *it));
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let copy = Arc::new(File::from(rustix::fs::open(&path, flags, Mode::empty())?));
        rustix::fs::fchmod(&copy, Mode::RUSR | Mode::WUSR)?;
        copy.set_len(size)?;
        if rustix::fs::ioctl_ficlone(&copy, &source).is_ok() {
            step(size)?;
        } else {
            let mut done = 0;
            while done < size {
                let data = next_data(&source, done..size)?.unwrap_or(size..size);
                if data.start > done {
                    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    rustix::fs::fallocate(&copy, flags, done, data.start - done)?;
                }
                done = data.end;
                self.copy_changes(&source, &copy, data, step)?;
            }
        }
        if let Some(ctime) = seal {
            copy.set_modified(ctime)?;
            rustix::fs::fchmod(&copy, Mode::RUSR)?;
        }
        Ok(())
    }

    fn copy_changes(
        &mut self,
        source: &File,
        copy: &Arc<File>,
        range: Range<u64>,
        step: Step<'_>,
    ) -> io::Result<()> {
        for at in range.clone().step_by(BUFFER_BYTES) {
            let length = (range.end - at).min(BUFFER_BYTES as u64) as usize;
            let [new, old] = self.buffers.each_mut().map(|it| &mut it[..length]);
            source.read_exact_at(new, at)?;
            copy.read_exact_at(old, at)?;
            let pages = new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES));
            let mut start = 0;
            for run in Vec::from_iter(pages.map(|(new, old)| new != old)).chunk_by(bool::eq) {
                let end = length.min(start + run.len() * PAGE_BYTES);
                if run[0] {
                    self.scratch
                        .write_at(copy, &new[start..end], at + start as u64)?;
                }
                start = end;
            }
            step(length as u64)?;
        }
        Ok(())
    }
}

fn ctime(meta: &Metadata) -> Option<SystemTime> {
    let since = Duration::new(
        meta.ctime().try_into().ok()?,
        meta.ctime_nsec().try_into().ok()?,
    );
    SystemTime::UNIX_EPOCH.checked_add(since)
}

/// Returns true if any write from now on will change the file's ctime. For that it writes the file
/// back: a store to a mapped page that is already dirty changes no timestamp.
fn will_show_changes(file: &File, ctime: SystemTime) -> bool {
    let is_tracking =
        |it: rustix::fs::StatFs| TRACKING_FILE_SYSTEMS.contains(&(i128::from(it.f_type) as u32));
    let age = ctime.elapsed().unwrap_or_else(|ahead| ahead.duration());
    if age <= CTIME_MARGIN || !rustix::fs::fstatfs(file).is_ok_and(is_tracking) {
        return false;
    }
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE
        | libc::SYNC_FILE_RANGE_WRITE
        | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes no pointers, and the descriptor is open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) == 0 }
}
