//! Bounds the dirty data of bulk writes, so that an fsync of the Raft log, or the unmount of a
//! container's root, never waits behind more than a moment of them.
//!
//! A writer fills one batch while the disk takes the one before. It waits only for its own files,
//! and only when it is faster than the disk. This makes nothing durable.
//!
//! Invariant: a writer has at most two batches that have not reached the disk. Concurrent writers
//! share `BATCH_BYTES_MAX`, down to `BATCH_BYTES_MIN` each.

use rustix::fs::Advice;
use std::{
    fs::File,
    io::{self, Read, Write},
    os::fd::AsRawFd,
    sync::Arc,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

/// The smallest batch. Cards are slow at shorter writes.
const BATCH_BYTES_MIN: usize = 256 << 10;
/// The largest batch. It hides a fast disk's latency, and takes 0.4 s if a card slows to 10 MB/s.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Batches grow while they take less than half of this, and shrink while they take more.
const BATCH_TIME: Duration = Duration::from_millis(100);
/// Maximum files in a batch. Each holds a descriptor.
const BATCH_FILES_MAX: usize = 64;
/// Files after which one is synced. That commits the journal, with about 1 MB of their metadata.
const FILES_PER_COMMIT: usize = 2048;
/// `OVERLAYFS_SUPER_MAGIC`.
const OVERLAYFS: i128 = 0x794c_7630;

/// The writers of this process that have data under way.
static WRITERS: AtomicUsize = AtomicUsize::new(0);

/// Paces one operation's writes to any number of files. Its methods block.
///
/// It keeps the latest files open, so none can be executed before [`Writeback::finish`].
#[derive(Default)]
pub struct Writeback {
    dirty: Vec<Arc<File>>,
    dirty_bytes: usize,
    in_flight: Vec<Arc<File>>,
    batch_bytes: usize,
    /// When the current batch began. While it is set, this writer counts in `WRITERS`.
    batch_start: Option<Instant>,
    uncommitted_files: usize,
}

impl Writeback {
    /// Copies all of `reader` to `file`, and returns the number of bytes.
    pub fn copy(&mut self, mut reader: impl Read, file: &Arc<File>) -> io::Result<u64> {
        let mut total = 0;
        loop {
            let mut step = reader.by_ref().take(BATCH_BYTES_MIN as u64);
            let count = io::copy(&mut step, &mut &**file)?;
            self.wrote(file, usize::try_from(count).unwrap_or(BATCH_BYTES_MIN))?;
            total += count;
            if count < BATCH_BYTES_MIN as u64 {
                return Ok(total);
            }
        }
    }

    /// Returns a paced writer for `file`.
    pub fn writer<'a>(&'a mut self, file: &'a Arc<File>) -> impl Write + 'a {
        PacedFile {
            writeback: self,
            file,
        }
    }

    /// Accounts for `bytes` that were just written to `file`, and waits if the disk is behind.
    pub fn wrote(&mut self, file: &Arc<File>, bytes: usize) -> io::Result<()> {
        let start = *self.batch_start.get_or_insert_with(|| {
            WRITERS.fetch_add(1, Ordering::Relaxed);
            Instant::now()
        });
        if !self.dirty.iter().any(|other| Arc::ptr_eq(other, file)) {
            self.dirty.push(Arc::clone(file));
            self.uncommitted_files += 1;
        }
        self.dirty_bytes = self.dirty_bytes.saturating_add(bytes);
        let share = BATCH_BYTES_MAX / WRITERS.load(Ordering::Relaxed).max(1);
        let limit = self.batch_bytes.min(share).max(BATCH_BYTES_MIN);
        if self.dirty_bytes < limit && self.dirty.len() < BATCH_FILES_MAX {
            return Ok(());
        }
        let submitted = self.dirty_bytes;
        self.submit()?;
        self.batch_bytes = match start.elapsed() {
            time if time > BATCH_TIME => limit / 2,
            time if time < BATCH_TIME / 2 => limit.max(submitted.saturating_mul(2)),
            _ => limit,
        };
        if self.uncommitted_files >= FILES_PER_COMMIT {
            self.uncommitted_files = 0;
            file.sync_data()?;
        }
        self.batch_start = Some(Instant::now());
        Ok(())
    }

    /// Waits until the disk has taken the rest, and closes the files. Less than one batch in all is
    /// left to the kernel, so that a small write never waits.
    pub fn finish(&mut self) -> io::Result<()> {
        let mut last = std::mem::take(self);
        while !last.in_flight.is_empty() {
            last.submit()?;
        }
        Ok(())
    }

    /// Waits for the batch in flight, and starts the next.
    fn submit(&mut self) -> io::Result<()> {
        // overlayfs passes on fsync and fadvise, but not sync_file_range.
        if let Some(file) = self.in_flight.last().filter(|file| is_on_overlay(file)) {
            file.sync_data()?;
        }
        for file in self.in_flight.drain(..) {
            sync_file_range(&file, libc::SYNC_FILE_RANGE_WAIT_BEFORE)?;
        }
        for file in &self.dirty {
            if is_on_overlay(file) {
                rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?
            } else {
                sync_file_range(file, libc::SYNC_FILE_RANGE_WRITE)?
            }
        }
        std::mem::swap(&mut self.in_flight, &mut self.dirty);
        self.dirty_bytes = 0;
        Ok(())
    }
}

impl Drop for Writeback {
    fn drop(&mut self) {
        if self.batch_start.is_some() {
            WRITERS.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

struct PacedFile<'a> {
    writeback: &'a mut Writeback,
    file: &'a Arc<File>,
}

impl Write for PacedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = (&**self.file).write(bytes.get(..BATCH_BYTES_MIN).unwrap_or(bytes))?;
        self.writeback.wrote(self.file, count)?;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_on_overlay(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stats| i128::from(stats.f_type) == OVERLAYFS)
}

/// Applies `flags` to the whole file. A later fsync does not repeat the error of a wait.
fn sync_file_range(file: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the descriptor is open.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // Some emulators and sandboxes lack the call.
        Some(libc::ENOSYS | libc::EPERM | libc::EINVAL) => Ok(()),
        _ => Err(error),
    }
}
