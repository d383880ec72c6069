//! Keeps one instant of a volume in use on the node's disk, so that no pause waits for a client.
//!
//! Each regular file has a copy that is named by its inode. [`Snapshot::prepare`] makes the copies
//! while the application runs. [`Snapshot::capture`] runs during the freeze: it lists all metadata,
//! and reads only the files that may have changed.
//!
//! Invariant: a *sealed* copy has its source's ctime as its mtime, and equals the source for as
//! long as that keeps this ctime. So nothing is held in memory.

use super::Scratch;
use super::entries::{Exported, for_each_entry, for_each_name};
use super::list::DiskList;
use rustix::fs::{FallocateFlags, Mode, OFlags};
use skep_tree::ctime::{FileSystem, RECENT};
use skep_tree::{BUFFER_BYTES, Inode, Kind, TarWriter, next_data};
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The unit in which a copy is compared and rewritten.
const PAGE_BYTES: usize = 4096;

/// Receives the number of bytes that were just read. Its error ends the pass.
type Step<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

pub(crate) struct Snapshot {
    scratch: Scratch,
    buffers: [Vec<u8>; 2],
}

/// The metadata of one instant. It is valid until the snapshot's next pass.
pub(crate) struct Listing {
    entries: DiskList<Exported>,
}

impl Snapshot {
    pub(crate) fn new(scratch: Scratch) -> Self {
        let buffers = [vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES]];
        Self { scratch, buffers }
    }

    /// Returns about how many bytes of data a tree has.
    pub(crate) fn estimate(root: &Path) -> io::Result<u64> {
        let mut total = 0;
        for_each_name(root, &mut |found| {
            let allocated = found.stat.stx_blocks.saturating_mul(512);
            total += found.size().min(allocated) / u64::from(found.stat.stx_nlink.max(1));
            Ok(())
        })?;
        Ok(total)
    }

    pub(crate) fn prepare(&mut self, root: &Path, step: Step<'_>) -> io::Result<()> {
        use io::ErrorKind::{UnexpectedEof, WouldBlock};
        for_each_name(root, &mut |found| {
            let Some(inode) = found.open()? else {
                return Ok(());
            };
            match self.update(&inode, true, step) {
                // The file has shrunk, or has a lease. Its copy stays unsealed.
                Err(error) if matches!(error.kind(), UnexpectedEof | WouldBlock) => Ok(()),
                result => result,
            }
        })?;
        self.scratch.finish_writes()
    }

    pub(crate) fn capture(&mut self, root: &Path, step: Step<'_>) -> io::Result<Listing> {
        let mut entries = DiskList::create(&self.scratch.path("list"))?;
        for_each_entry(root, &mut |exported, inode| {
            if exported.entry.kind != Kind::HardLink {
                self.update(inode, false, step)?;
            }
            entries.push(exported)
        })?;
        Ok(Listing { entries })
    }

    pub(crate) fn write(
        mut self,
        listing: Listing,
        tar: &mut TarWriter<impl Write>,
    ) -> io::Result<()> {
        self.scratch.finish_writes()?;
        listing.entries.for_each(|exported| {
            let appended = exported.append_to(tar, || File::open(self.copy_path(exported.inode)));
            appended.map_err(|error| skep_tree::at(&exported.entry.path, &error))
        })
    }

    fn copy_path(&self, [device, inode]: [u64; 2]) -> PathBuf {
        self.scratch.path(&format!("{device}-{inode}"))
    }

    fn update(&mut self, inode: &Inode, may_seal: bool, step: Step<'_>) -> io::Result<()> {
        step(0)?;
        let path = self.copy_path(inode.id());
        let size = inode.metadata.len();
        let ctime = ctime(&inode.metadata);
        let is_current = |copy: Metadata| {
            copy.permissions().readonly() && copy.len() == size && copy.modified().ok() == ctime
        };
        if !inode.metadata.is_file() || size == 0 || fs::metadata(&path).is_ok_and(is_current) {
            return Ok(());
        }
        self.scratch.check_room(0)?;
        let source = inode.read_without_waiting()?;
        let seal = ctime.filter(|ctime| may_seal && will_show_changes(&source, *ctime));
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
            let [new, old] = self.buffers.each_mut().map(|buffer| &mut buffer[..length]);
            source.read_exact_at(new, at)?;
            copy.read_exact_at(old, at)?;
            let pages = new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES));
            let mut start = 0;
            for run in pages
                .map(|(new, old)| new != old)
                .collect::<Vec<_>>()
                .chunk_by(bool::eq)
            {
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

/// Returns true if any write from now on will change the file's ctime.
fn will_show_changes(file: &File, ctime: SystemTime) -> bool {
    let age = ctime.elapsed().unwrap_or_else(|ahead| ahead.duration());
    // A volume may bind any directory, so an unknown file system gets no trust.
    age > RECENT
        && FileSystem::of(file).is_ok_and(|file_system| {
            file_system.tracks_mapped_stores() == Some(true) && file_system.write_back(file).is_ok()
        })
}
