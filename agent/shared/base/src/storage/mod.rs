//! Disk storage for the engine's two logs, and the lock on the data directory.
//!
//! `consensus/log` and `node/log` are preallocated files. The engine chooses the offsets and
//! interprets the contents (`skep_control::wal::format`), including torn tails: after the last
//! write, a log contains zeros or the remains of a torn write.
//!
//! Invariants:
//! - Data is durable before the caller is notified.
//! - A batch of writes needs only one fdatasync.
//! - A file is replaced atomically.
//! - Nothing is written when nothing changes.

mod device;

pub(crate) use device::{Device, Directory};

use crate::error::{Error, Result};
use skep_model::OldLogPolicy;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An agent waits up to three seconds for the lock on its data directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// A log grows in zero-filled segments of this size, each enough for several hundred commits. A
/// write within the file's size changes no metadata, which saves two thirds of a commit's disk
/// writes.
const SEGMENT_BYTES: u64 = 256 << 10;
/// Maximum log size in bytes. The engine compacts long before this.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// Stands for the contents of a log of which nothing can be read. No log begins like this, so its
/// reader finds it damaged at the first byte.
pub const UNREADABLE: &[u8] = b"unreadable";

/// What is reported of a log with a torn tail. A failing disk can leave one too.
pub const TORN_HINT: &str =
    "its unreadable end was dropped; a power cut during a write explains that";

const FILE: &str = "log";
const STAGED: &str = "log.new";
/// The copy of a damaged log that is kept for manual recovery.
const DAMAGED: &str = "log.damaged";
/// Upper bound on the number of old logs kept, whatever the swarm's setting.
const OLD_LOGS_MAX: usize = 9;

/// One log of the engine. Calls block on the disk.
pub struct Log<D: Device = Directory> {
    device: D,
    /// The file's size in bytes.
    allocated: u64,
    /// Written and not yet synced.
    dirty: bool,
}

impl Log<Directory> {
    /// Opens the log in `dir` and reads all of it.
    pub fn open(dir: &Path) -> Result<(Self, Vec<u8>)> {
        let (log, bytes) = Self::with_device(Directory::open(dir))?;
        // A log is created with its first frame, and removed when it is erased.
        let is_emptied = bytes.iter().all(|byte| *byte == 0) && log_path(dir).exists();
        Ok((
            log,
            if is_emptied {
                UNREADABLE.to_vec()
            } else {
                bytes
            },
        ))
    }
}

impl<D: Device> Log<D> {
    /// Opens the log on `device` and returns it with its contents.
    pub(crate) fn with_device(mut device: D) -> Result<(Self, Vec<u8>)> {
        // Discard an unfinished replacement. On a read-only disk this fails, but the log can still
        // be read.
        let _ = device.remove(STAGED);
        let bytes = device.read(FILE, LOG_BYTES_MAX)?.unwrap_or_default();
        let log = Self {
            device,
            allocated: bytes.len() as u64,
            dirty: false,
        };
        Ok((log, bytes))
    }

    /// Writes bytes at an offset. They are durable after [`Log::sync`].
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = offset.saturating_add(bytes.len() as u64);
        if end > LOG_BYTES_MAX {
            return Err(Error::internal(format!(
                "a log of {end} bytes is more than {LOG_BYTES_MAX}"
            )));
        }
        self.dirty = true;
        if end > self.allocated {
            let size = end.next_multiple_of(SEGMENT_BYTES);
            self.device.zero_fill(FILE, self.allocated, size)?;
            self.allocated = size;
        }
        self.device.write(FILE, offset, bytes)
    }

    /// Makes all writes durable.
    pub fn sync(&mut self) -> Result<()> {
        if self.dirty {
            self.device.sync(FILE)?;
            self.dirty = false;
        }
        Ok(())
    }

    /// Atomically and durably replaces the log's contents. Empty `bytes` erase the log. A failure
    /// to keep the old log is not an error.
    pub fn replace(&mut self, bytes: &[u8], retention: OldLogPolicy) -> Result<()> {
        if bytes.is_empty() {
            // Remove the log last: after a power loss, a missing log means the erase is complete.
            self.remove_old_logs()?;
            self.device.remove(FILE)?;
            self.device.sync_dir()?;
            self.allocated = 0;
            self.dirty = false;
            return Ok(());
        }
        if matches!(retention, OldLogPolicy::Keep(1..))
            && let Err(error) = self.device.link(FILE, &old_log_name(0))
        {
            log::warn!("failed to keep the previous log: {error}");
        }
        let length = bytes.len() as u64;
        // Preallocate, so that the next write need not extend the file.
        let size = length.next_multiple_of(SEGMENT_BYTES);
        let staged = self
            .device
            .remove(STAGED)
            .and_then(|()| self.device.write(STAGED, 0, bytes))
            .and_then(|()| self.device.zero_fill(STAGED, length, size))
            .and_then(|()| self.device.sync(STAGED))
            .and_then(|()| self.device.rename(STAGED, FILE));
        if staged.is_err() {
            // Free the space, in case the disk is full.
            let _ = self.device.remove(STAGED);
        }
        staged?;
        if retention == OldLogPolicy::Go {
            self.remove_old_logs()?;
        }
        self.device.sync_dir()?;
        self.allocated = size;
        self.dirty = false;
        if let OldLogPolicy::Keep(count) = retention {
            self.rotate_old_logs(count.min(OLD_LOGS_MAX));
        }
        Ok(())
    }

    /// Removes the old and damaged logs, which hold the same sensitive data as the current one.
    fn remove_old_logs(&mut self) -> Result<()> {
        self.device.remove(DAMAGED)?;
        (0..=OLD_LOGS_MAX).try_for_each(|number| self.device.remove(&old_log_name(number)))
    }

    /// Rotates the old logs, keeping `count`. The log that was just replaced becomes number 1.
    fn rotate_old_logs(&mut self, count: usize) {
        for number in (0..=OLD_LOGS_MAX).rev() {
            // Most of these files do not exist.
            let _ = if number < count {
                self.device
                    .rename(&old_log_name(number), &old_log_name(number + 1))
            } else {
                self.device.remove(&old_log_name(number))
            };
        }
    }
}

/// Returns the name of an old log: 1 is the newest, and 0 is the log being replaced. A retry after
/// a failed replacement keeps an existing number 0.
fn old_log_name(number: usize) -> String {
    format!("{FILE}.{number}")
}

/// Returns the path of the log in `dir`.
pub fn log_path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// Preserves the damaged log in `dir` as a hard link, so that it survives being replaced.
pub fn preserve_damaged(dir: &Path) -> Result<()> {
    let log = dir.join(FILE);
    let kept = dir.join(DAMAGED);
    // Remove an earlier copy. If this fails, the link reports the error.
    let _ = std::fs::remove_file(&kept);
    std::fs::hard_link(&log, &kept).map_err(|e| crate::disk::io_error("link", &log, &e))
}

/// Locks the data directory against other agents until the returned file is dropped. Blocks for a
/// few seconds if the lock is taken.
pub fn lock(data_dir: &Path) -> Result<File> {
    let path = data_dir.join(crate::disk::LOCK_FILE);
    let file = File::create(&path).or_else(|e| match e.kind() {
        // On a worn-out disk, running containers must still be listable and stoppable.
        ErrorKind::ReadOnlyFilesystem => {
            log::error!(
                "{}: read-only file system: changes cannot be saved; replace or remount the disk and restart the agent",
                data_dir.display()
            );
            File::open(&path)
        }
        _ => Err(e),
    });
    let file = file.map_err(|e| crate::disk::io_error("open", &path, &e))?;
    wait_for_lock(&file, &path).map_err(|_| {
        Error::conflict(format!(
            "{}: another agent uses this data directory; stop it or give this one another --data-dir",
            data_dir.display()
        ))
    })?;
    Ok(file)
}

/// A child that the previous agent was starting holds that agent's lock until its `exec`. Giving up
/// at once would fail an upgrade's trial, or leave containers running at a shutdown.
fn wait_for_lock(file: &File, path: &Path) -> std::io::Result<()> {
    skep_tree::lock_file(file, Duration::ZERO).or_else(|_| {
        log::info!("waiting for the lock {}", path.display());
        skep_tree::lock_file(file, LOCK_TIMEOUT)
    })
}

#[cfg(test)]
mod tests {
    use super::device::crash::{Crash, SimDisk};
    use super::*;

    /// Commits numbered bytes at increasing offsets, with a replacement in the middle. Returns the
    /// contents acknowledged as durable before the first failure.
    fn run_workload(disk: &SimDisk) -> Vec<u8> {
        let mut acked = Vec::new();
        let Ok((mut log, _)) = Log::with_device(disk.clone()) else {
            return acked;
        };
        for round in 0..12_u8 {
            let bytes = [round + 1; 7];
            let done = match round {
                5 => log
                    .replace(&[99; 21], OldLogPolicy::Keep(2))
                    .map(|()| vec![99; 21]),
                _ => log
                    .write(acked.len() as u64, &bytes)
                    .and_then(|()| log.sync())
                    .map(|()| [acked.as_slice(), &bytes].concat()),
            };
            match done {
                Ok(now) => acked = now,
                Err(_) => return acked,
            }
        }
        acked
    }

    #[test]
    fn acknowledged_writes_survive_a_power_loss_at_any_operation() {
        let operations = {
            let disk = SimDisk::new(usize::MAX, 0);
            run_workload(&disk);
            disk.operations()
        };
        assert!(operations > 20, "the workload has enough crash points");
        for fails_after in 0..operations {
            for seed in 0..8 {
                let disk = SimDisk::new(fails_after, seed);
                let acked = run_workload(&disk);
                let (_, recovered) =
                    Log::with_device(disk.crash(Crash::PowerLoss)).expect("opens again");
                let in_place = recovered.get(..acked.len());
                let replaced = recovered.get(..21) == Some(&[99; 21][..]);
                assert!(
                    in_place == Some(&acked[..]) || (replaced && acked.len() == 35),
                    "failed after {fails_after}, seed {seed}: {acked:?} became {recovered:?}"
                );
            }
        }
    }

    #[test]
    fn unsynced_writes_survive_a_killed_agent() {
        let disk = SimDisk::new(usize::MAX, 0);
        let (mut log, _) = Log::with_device(disk.clone()).expect("opens");
        log.write(0, b"unsynced").expect("writes");
        let (_, recovered) = Log::with_device(disk.crash(Crash::Killed)).expect("opens again");
        assert!(recovered.starts_with(b"unsynced") && recovered.len() as u64 == SEGMENT_BYTES);
        assert!(recovered.iter().skip(8).all(|byte| *byte == 0));
    }

    #[test]
    fn nothing_is_written_when_nothing_changes() {
        let disk = SimDisk::new(usize::MAX, 0);
        let (mut log, _) = Log::with_device(disk.clone()).expect("opens");
        let before = disk.operations();
        log.write(0, b"").expect("nothing");
        log.sync().expect("nothing");
        assert_eq!(disk.operations(), before);
    }

    #[test]
    fn a_damaged_log_is_kept_until_the_log_is_erased() {
        let name = format!("skep-damaged-{}", std::process::id());
        let dir = std::env::temp_dir().join(name);
        let (mut log, _) = Log::open(&dir).expect("opens");
        log.write(0, b"damaged").expect("writes");
        preserve_damaged(&dir).expect("links");
        log.replace(b"told again", OldLogPolicy::Keep(0))
            .expect("replaces");
        let kept = std::fs::read(dir.join(DAMAGED)).expect("is kept");
        assert!(kept.starts_with(b"damaged"));
        log.replace(b"", OldLogPolicy::Go).expect("erases");
        assert!(!dir.join(DAMAGED).exists());
        let _ = std::fs::remove_dir_all(&dir);
    }

    #[test]
    fn old_logs_are_erased_before_the_current_log() {
        let erase = |disk: &SimDisk| -> Result<()> {
            let (mut log, _) = Log::with_device(disk.clone())?;
            log.replace(&[1], OldLogPolicy::Keep(1))?;
            log.replace(&[2], OldLogPolicy::Keep(1))?;
            log.replace(&[], OldLogPolicy::Go)
        };
        let disk = SimDisk::new(usize::MAX, 0);
        erase(&disk).expect("erases");
        for fails_after in 0..=disk.operations() {
            let disk = SimDisk::new(fails_after, 0);
            let _ = erase(&disk);
            let mut left = disk.crash(Crash::Killed);
            let mut exists = |name: &str| left.read(name, LOG_BYTES_MAX).expect("reads").is_some();
            assert!(exists(FILE) || !exists(&old_log_name(1)), "{fails_after}");
        }
    }

    #[test]
    fn old_logs_are_rotated_kept_and_erased_as_requested() {
        let dir = std::env::temp_dir().join(format!("skep-older-{}", std::process::id()));
        let (mut log, _) = Log::open(&dir).expect("opens");
        let mut replace = |byte: u8, retention| {
            log.replace(&[byte], retention).expect("replaces");
            log.write(1, &[byte]).expect("writes");
            let read = |number| std::fs::read(dir.join(old_log_name(number)));
            let last = (0..4).map(|number| read(number).map_or(0, |bytes| bytes[1]));
            last.collect::<Vec<u8>>()
        };
        for byte in 1..4 {
            replace(byte, OldLogPolicy::Keep(2));
        }
        assert_eq!(replace(4, OldLogPolicy::Keep(2)), [0, 3, 2, 0]);
        assert_eq!(replace(5, OldLogPolicy::Stay), [0, 3, 2, 0]);
        assert_eq!(replace(6, OldLogPolicy::Keep(1)), [0, 5, 0, 0]);
        preserve_damaged(&dir).expect("links");
        assert_eq!(replace(7, OldLogPolicy::Go), [0; 4]);
        assert!(!dir.join(DAMAGED).exists());
        let _ = std::fs::remove_dir_all(&dir);
    }

    #[test]
    fn a_data_directory_cannot_be_locked_twice() {
        let dir = std::env::temp_dir().join(format!("skep-lock-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("makes");
        let guard = lock(&dir).expect("is free");
        assert!(
            lock(&dir)
                .expect_err("is taken")
                .message
                .contains("--data-dir")
        );
        drop(guard);
        assert!(lock(&dir).is_ok());
        let _ = std::fs::remove_dir_all(&dir);
    }
}
