//! Keeps replicas from filling their disk.

use crate::disk::Context;
use std::{io, path::Path};

/// The reserve is one part in this many of the disk's bytes and inodes, up to the limits below.
const RESERVE_SHARE: u64 = 20;
const RESERVE_BYTES_MAX: u64 = 512 << 20;
const RESERVE_INODES_MAX: u64 = 10_000;
/// The restore points of all volumes take at most one part in this many of the disk.
const POINTS_SHARE: u64 = 4;

pub(super) struct Space<'a> {
    dir: &'a Path,
    size: u64,
    free: u64,
    reserve: u64,
    has_inodes: bool,
}

impl<'a> Space<'a> {
    pub(super) fn of(dir: &'a Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(dir).on("stat", dir)?;
        let size = disk.f_blocks.saturating_mul(disk.f_frsize);
        Ok(Self {
            dir,
            size,
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            reserve: (size / RESERVE_SHARE).min(RESERVE_BYTES_MAX),
            has_inodes: disk.f_favail >= (disk.f_files / RESERVE_SHARE).min(RESERVE_INODES_MAX),
        })
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        !self.has_room_for_points(0)
    }

    /// Points leave twice the reserve free, so that they give way before a round is refused.
    pub(super) fn has_room_for_points(&self, bytes: u64) -> bool {
        self.require(self.reserve.saturating_add(bytes)).is_ok()
    }

    /// Returns the space that there would be with `bytes` more of it free.
    pub(super) fn after_freeing(self, bytes: u64) -> Self {
        Self {
            free: self.free.saturating_add(bytes),
            ..self
        }
    }

    pub(super) fn points_bytes_max(&self) -> u64 {
        self.size / POINTS_SHARE
    }

    /// Opens most of the reserve to records and commits, so that a deletion still arrives.
    pub(super) fn with_reserve(self) -> Self {
        Self {
            reserve: self.reserve / 4,
            has_inodes: true,
            ..self
        }
    }

    /// Fails unless the reserve remains after `bytes` more.
    pub(super) fn require(&self, bytes: u64) -> io::Result<()> {
        let reason = match self.has_inodes {
            true if self.free.saturating_sub(bytes) >= self.reserve => return Ok(()),
            true => format!("replicas leave {} MiB free", self.reserve >> 20),
            false => "too few inodes are free".to_owned(),
        };
        let text = format!(
            "the disk is full at {:?} ({reason}); free space on that node",
            self.dir
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}
