//! Decides when timestamps prove that an inode has not changed.
//!
//! Invariant: if a file had a stamp before it was written back and read, every later change gives
//! it another. A reboot, a new mount, a step of the clock and a new epoch change all stamps.

use super::Source;
use crate::blocks::digest;
use crate::disk::{self, Context};
use crate::walk::Entry;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::time::{ClockId, clock_gettime};
use skep_tree::ctime::FileSystem;
use std::time::{Duration, Instant};
use std::{fs::File, io, path::Path};

/// After this many files that waited for the disk, one `syncfs` writes back the rest.
const SLOW_FILES_MAX: u32 = 1000;
/// Writing back a clean file takes less than this.
const SLOW_FILE: Duration = Duration::from_micros(40);
const NANOS: i128 = 1_000_000_000;
/// `STATX_MNT_ID_UNIQUE`. Before Linux 6.8 the answer is an ID that is used again.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// The stamps of one pass.
pub(super) struct Stamps {
    era: [u8; 16],
    recent: Duration,
    file_system: FileSystem,
    slow_files: u32,
}

impl Stamps {
    pub(super) fn new(source: &Source) -> io::Result<Self> {
        let data = &source.data;
        let boot = Path::new("/proc/sys/kernel/random/boot_id");
        let boot = std::fs::read(boot).on("read", boot)?;
        let mount =
            rustix::fs::statx(CWD, data, AtFlags::empty(), UNIQUE_MOUNT_ID).on("open", data)?;
        // Only a step changes this difference. Preemption between the readings can only raise it.
        let boot_time = || {
            let up = clock_gettime(ClockId::Boottime);
            i128::from(disk::wall_nanos()) - i128::from(up.tv_sec) * NANOS - i128::from(up.tv_nsec)
        };
        let boot_second = boot_time().min(boot_time()) / NANOS;
        let numbers = [
            mount.stx_mnt_id,
            boot_second as u64,
            source.epoch.number,
            source.epoch.id,
        ];
        Ok(Self {
            era: digest(&[&boot, numbers.map(u64::to_le_bytes).as_flattened()]),
            recent: source.recent,
            file_system: FileSystem::of(disk::open(data)?).on("open", data)?,
            slow_files: 0,
        })
    }

    /// Returns 0 if the entry's timestamps prove nothing.
    pub(super) fn of(&self, entry: &Entry) -> u64 {
        let changed = entry.stat.stx_ctime;
        let changed = i128::from(changed.tv_sec) * NANOS + i128::from(changed.tv_nsec);
        let age = i128::from(disk::wall_nanos()) - changed;
        // An unknown file system is trusted, or every round would read all files in its pause.
        let misses_stores = self.file_system.tracks_mapped_stores() == Some(false);
        if age.unsigned_abs() < self.recent.as_nanos() || (misses_stores && entry.size() > 0) {
            return 0;
        }
        // A ctime in the future holds only until the clock reaches it.
        let numbers = [
            entry.identity,
            entry.stat.stx_size,
            changed as u64,
            (age < 0).into(),
        ];
        u64::from_le_bytes(digest(&[
            &self.era,
            numbers.map(u64::to_le_bytes).as_flattened(),
        ]))
    }

    /// Returns true if a file's content cannot change while its ctime stays.
    pub(super) fn sees_all_writes(&self) -> bool {
        self.file_system.tracks_mapped_stores() == Some(true)
    }

    pub(super) fn expects_reflinks(&self) -> bool {
        self.file_system.may_have_reflinks()
    }

    /// Makes the file's next change show in its stamp.
    pub(super) fn write_back(&mut self, file: &File) -> io::Result<()> {
        let start = Instant::now();
        self.file_system.write_back(file)?;
        if start.elapsed() > SLOW_FILE {
            self.slow_files += 1;
            if self.slow_files == SLOW_FILES_MAX {
                rustix::fs::syncfs(file)?;
            }
        }
        Ok(())
    }
}

/// The sum of a tree's stamps, or `None` if one of them proves nothing.
pub(super) fn add(sum: Option<u64>, stamp: u64) -> Option<u64> {
    sum.filter(|_| stamp != 0)
        .map(|sum| sum.wrapping_add(stamp))
}
