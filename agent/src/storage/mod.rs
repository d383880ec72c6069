//! Disk storage for the engine's two logs, and the lock on the data directory.
//!
//! `consensus/log` and `node/log` are preallocated files. The engine chooses the offsets and
//! interprets the contents (`skep_control::journal`), including torn tails: after the last write, a
//! log contains zeros or the remains of a torn write.
//!
//! Invariants:
//! - Data is durable before the caller is notified.
//! - A batch of writes needs only one fdatasync.
//! - A file is replaced atomically.
//! - Nothing is written when nothing changes.

mod device;

pub(crate) use device::{Device, Folder};

use crate::error::{Error, Result};
use rustix::fs::FlockOperation;
use skep_control::journal::Older;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

/// A log grows in zero-filled segments of this size, each enough for several hundred commits. A
/// write within the file's size changes no metadata, which saves two thirds of a commit's disk
/// writes.
const SEGMENT_BYTES: u64 = 256 << 10;
/// Maximum log size in bytes. The engine compacts long before this.
const LOG_BYTES_MAX: u64 = 1 << 30;

const FILE: &str = "log";
const STAGED: &str = "log.new";
/// The copy of a damaged log that is kept for manual recovery.
const DAMAGED: &str = "log.damaged";
/// Upper bound on the number of old logs kept, whatever the swarm's setting.
const OLDER_MAX: usize = 9;

/// One log of the engine. Calls block on the disk.
pub(crate) struct Log<D: Device = Folder> {
    device: D,
    /// The file's size in bytes.
    allocated: u64,
    /// Written and not yet synced.
    dirty: bool,
}

impl Log<Folder> {
    /// Opens the log in `folder` and reads all of it.
    pub(crate) fn open(folder: &Path) -> Result<(Self, Vec<u8>)> {
        Self::on(Folder::open(folder)?)
    }
}

impl<D: Device> Log<D> {
    /// Opens the log on `device` and returns it with its contents.
    pub(crate) fn on(mut device: D) -> Result<(Self, Vec<u8>)> {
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
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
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
            let wanted = end.next_multiple_of(SEGMENT_BYTES);
            self.device.fill(FILE, self.allocated, wanted)?;
            self.allocated = wanted;
        }
        self.device.write(FILE, offset, bytes)
    }

    /// Makes all writes durable.
    pub(crate) fn sync(&mut self) -> Result<()> {
        if self.dirty {
            self.device.sync(FILE)?;
            self.dirty = false;
        }
        Ok(())
    }

    /// Atomically and durably replaces the log's contents. Empty `bytes` erase the log. A failure
    /// to keep the old log is not an error.
    pub(crate) fn replace(&mut self, bytes: &[u8], older: Older) -> Result<()> {
        if bytes.is_empty() {
            // Remove the log last: after a power loss, a missing log means the erase is complete.
            self.forget_older()?;
            self.device.remove(FILE)?;
            self.device.sync_folder()?;
            (self.allocated, self.dirty) = (0, false);
            return Ok(());
        }
        if matches!(older, Older::Keep(1..))
            && let Err(error) = self.device.link(FILE, &numbered(0))
        {
            log::warn!("failed to keep the previous log: {error}");
        }
        let length = bytes.len() as u64;
        // Preallocate, so that the next write need not extend the file.
        let wanted = length.next_multiple_of(SEGMENT_BYTES);
        let staged = self
            .device
            .remove(STAGED)
            .and_then(|()| self.device.write(STAGED, 0, bytes))
            .and_then(|()| self.device.fill(STAGED, length, wanted))
            .and_then(|()| self.device.sync(STAGED))
            .and_then(|()| self.device.rename(STAGED, FILE));
        if staged.is_err() {
            // Free the space, in case the disk is full.
            let _ = self.device.remove(STAGED);
        }
        staged?;
        if older == Older::Go {
            self.forget_older()?;
        }
        self.device.sync_folder()?;
        (self.allocated, self.dirty) = (wanted, false);
        if let Older::Keep(count) = older {
            self.shift_older(count.min(OLDER_MAX));
        }
        Ok(())
    }

    /// Removes the old and damaged logs, which hold the same sensitive data as the current one.
    fn forget_older(&mut self) -> Result<()> {
        self.device.remove(DAMAGED)?;
        (0..=OLDER_MAX).try_for_each(|number| self.device.remove(&numbered(number)))
    }

    /// Rotates the old logs, keeping `count`. The log that was just replaced becomes number 1.
    fn shift_older(&mut self, count: usize) {
        for number in (0..=OLDER_MAX).rev() {
            // Most of these files do not exist.
            let _ = match number < count {
                true => self.device.rename(&numbered(number), &numbered(number + 1)),
                false => self.device.remove(&numbered(number)),
            };
        }
    }
}

/// Returns the name of an old log: 1 is the newest, and 0 is the log being replaced. A retry after
/// a failed replacement keeps an existing number 0.
fn numbered(number: usize) -> String {
    format!("{FILE}.{number}")
}

/// Preserves the damaged log in `folder` as a hard link, so that it survives being replaced.
pub(crate) fn keep_damaged(folder: &Path) -> Result<()> {
    let (log, kept) = (folder.join(FILE), folder.join(DAMAGED));
    // Remove an earlier copy. If this fails, the link reports the error.
    let _ = std::fs::remove_file(&kept);
    std::fs::hard_link(&log, &kept).map_err(|e| crate::disk::failure("link", &log, &e))
}

/// Locks the data directory against other agents until the returned file is dropped.
pub(crate) fn lock(data_dir: &Path) -> Result<File> {
    let path = data_dir.join("lock");
    let file = File::create(&path).or_else(|e| match e.kind() {
        // On a worn-out disk, running containers must still be listable and stoppable.
        ErrorKind::ReadOnlyFilesystem => {
            log::error!(
                "{}: read-only file system: nothing new is kept; replace the card, or mount it anew and restart the agent",
                data_dir.display()
            );
            File::open(&path)
        }
        _ => Err(e),
    });
    let file = file.map_err(|e| crate::disk::failure("open", &path, &e))?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(|_| {
        Error::conflict(format!(
            "{}: another agent uses this data folder; stop it or give this one another --data-dir",
            data_dir.display()
        ))
    })?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::device::crash::{Crash, Disk};
    use super::*;

    /// Commits numbered bytes at increasing offsets, with a replacement in the middle. Returns the
    /// contents acknowledged as durable before the first failure.
    fn history(disk: &Disk) -> Vec<u8> {
        let mut promised = Vec::new();
        let Ok((mut log, _)) = Log::on(disk.clone()) else {
            return promised;
        };
        for round in 0..12_u8 {
            let bytes = [round + 1; 7];
            let done = match round {
                5 => log
                    .replace(&[99; 21], Older::Keep(2))
                    .map(|()| vec![99; 21]),
                _ => log
                    .write(promised.len() as u64, &bytes)
                    .and_then(|()| log.sync())
                    .map(|()| [promised.as_slice(), &bytes].concat()),
            };
            match done {
                Ok(now) => promised = now,
                Err(_) => return promised,
            }
        }
        promised
    }

    #[test]
    fn acknowledged_writes_survive_a_power_loss_at_any_operation() {
        let operations = {
            let disk = Disk::new(usize::MAX, 0);
            history(&disk);
            disk.operations()
        };
        assert!(operations > 20, "the history is worth crashing");
        for fails_after in 0..operations {
            for seed in 0..8 {
                let disk = Disk::new(fails_after, seed);
                let promised = history(&disk);
                let (_, found) = Log::on(disk.crash(Crash::PowerCut)).expect("opens again");
                let in_place = found.get(..promised.len());
                let replaced = found.get(..21) == Some(&[99; 21][..]);
                assert!(
                    in_place == Some(&promised[..]) || (replaced && promised.len() == 35),
                    "failed after {fails_after}, seed {seed}: {promised:?} became {found:?}"
                );
            }
        }
    }

    #[test]
    fn unsynced_writes_survive_a_killed_agent() {
        let disk = Disk::new(usize::MAX, 0);
        let (mut log, _) = Log::on(disk.clone()).expect("opens");
        log.write(0, b"unsynced").expect("writes");
        let (_, found) = Log::on(disk.crash(Crash::Killed)).expect("opens again");
        assert!(found.starts_with(b"unsynced") && found.len() as u64 == SEGMENT_BYTES);
        assert!(found.iter().skip(8).all(|byte| *byte == 0));
    }

    #[test]
    fn nothing_is_written_when_nothing_changes() {
        let disk = Disk::new(usize::MAX, 0);
        let (mut log, _) = Log::on(disk.clone()).expect("opens");
        let before = disk.operations();
        log.write(0, b"").expect("nothing");
        log.sync().expect("nothing");
        assert_eq!(disk.operations(), before);
    }

    #[test]
    fn a_damaged_log_is_kept_until_the_log_is_erased() {
        let name = format!("skep-damaged-{}", std::process::id());
        let folder = std::env::temp_dir().join(name);
        let (mut log, _) = Log::open(&folder).expect("opens");
        log.write(0, b"damaged").expect("writes");
        keep_damaged(&folder).expect("links");
        log.replace(b"told again", Older::Keep(0))
            .expect("replaces");
        let kept = std::fs::read(folder.join(DAMAGED)).expect("is kept");
        assert!(kept.starts_with(b"damaged"));
        log.replace(b"", Older::Go).expect("erases");
        assert!(!folder.join(DAMAGED).exists());
        let _ = std::fs::remove_dir_all(&folder);
    }

    #[test]
    fn old_logs_are_erased_before_the_current_log() {
        let erase = |disk: &Disk| -> Result<()> {
            let (mut log, _) = Log::on(disk.clone())?;
            log.replace(&[1], Older::Keep(1))?;
            log.replace(&[2], Older::Keep(1))?;
            log.replace(&[], Older::Go)
        };
        let disk = Disk::new(usize::MAX, 0);
        erase(&disk).expect("erases");
        for fails_after in 0..=disk.operations() {
            let disk = Disk::new(fails_after, 0);
            let _ = erase(&disk);
            let mut left = disk.crash(Crash::Killed);
            let mut is_there =
                |name: &str| left.read(name, LOG_BYTES_MAX).expect("reads").is_some();
            assert!(is_there(FILE) || !is_there(&numbered(1)), "{fails_after}");
        }
    }

    #[test]
    fn old_logs_are_rotated_kept_and_erased_as_requested() {
        let folder = std::env::temp_dir().join(format!("skep-older-{}", std::process::id()));
        let (mut log, _) = Log::open(&folder).expect("opens");
        let mut replace = |byte: u8, older| {
            log.replace(&[byte], older).expect("replaces");
            log.write(1, &[byte]).expect("writes");
            let read = |number| std::fs::read(folder.join(numbered(number)));
            let last = (0..4).map(|number| read(number).map_or(0, |bytes| bytes[1]));
            last.collect::<Vec<u8>>()
        };
        for byte in 1..4 {
            replace(byte, Older::Keep(2));
        }
        assert_eq!(replace(4, Older::Keep(2)), [0, 3, 2, 0]);
        assert_eq!(replace(5, Older::Stay), [0, 3, 2, 0]);
        assert_eq!(replace(6, Older::Keep(1)), [0, 5, 0, 0]);
        keep_damaged(&folder).expect("links");
        assert_eq!(replace(7, Older::Go), [0; 4]);
        assert!(!folder.join(DAMAGED).exists());
        let _ = std::fs::remove_dir_all(&folder);
    }

    #[test]
    fn a_data_directory_cannot_be_locked_twice() {
        let folder = std::env::temp_dir().join(format!("skep-lock-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("makes");
        let held = lock(&folder).expect("is free");
        assert!(
            lock(&folder)
                .expect_err("is taken")
                .message
                .contains("--data-dir")
        );
        drop(held);
        assert!(lock(&folder).is_ok());
        let _ = std::fs::remove_dir_all(&folder);
    }
}
