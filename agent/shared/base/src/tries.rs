//! Counts on the disk how often some work has begun without coming to its end.
//!
//! Invariant: a try is on the disk before its work begins, so a reset of the board cannot lose it.

use crate::disk::{self, Durability};
use crate::error::Result;
use crate::files;
use std::fs;
use std::path::PathBuf;

/// Further tries write nothing.
const TRIES_MAX: usize = 99;

/// The tries of one piece of work. Its file has one byte for each. All methods block.
#[derive(Clone)]
pub struct Tries {
    path: PathBuf,
}

impl Tries {
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    pub fn count(&self) -> usize {
        fs::read(&self.path).unwrap_or_default().len()
    }

    /// # Errors
    /// The try is not on the disk.
    pub fn add(&self) -> Result<()> {
        let count = self.count();
        if count >= TRIES_MAX {
            return Ok(());
        }
        if let Some(dir) = self.path.parent().filter(|dir| !dir.exists()) {
            files::create_private_dir(dir)
                .and_then(|()| files::sync_dir(dir.parent().unwrap_or(dir)))
                .map_err(|error| disk::io_error("create", dir, &error))?;
        }
        disk::write(&self.path, &b".".repeat(count + 1), Durability::Synced)
    }

    /// Records that the work has made progress. If the disk refuses that, the tries go on counting.
    pub fn clear(&self) {
        if fs::remove_file(&self.path).is_ok()
            && let Some(dir) = self.path.parent()
        {
            let _ = files::sync_dir(dir);
        }
    }
}
