//! Records that the agent saves for its successor in RUN/network. They do not survive a reboot.
//!
//! With them, a restarted agent has correct rules before it hears from the cluster.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use std::path::{Path, PathBuf};

#[derive(Clone)]
pub(crate) struct StateDir {
    path: PathBuf,
}

impl StateDir {
    pub(crate) fn open(run_dir: &Path) -> Result<Self> {
        let path = run_dir.join("network");
        std::fs::create_dir_all(&path).map_err(|e| disk::io_error("create", &path, &e))?;
        Ok(Self { path })
    }

    /// Saves a record, and logs a failure. It needs no fsync, since the run directory is in memory.
    pub(crate) fn save<T: Serialize>(&self, name: &str, value: &T) {
        if let Err(e) = disk::write_record(&self.path.join(name), value, Durability::Cached) {
            log::warn!("network: failed to save state for the next agent: {e}");
        }
    }

    /// Returns a record, or `None` if it is missing or damaged.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        disk::read_record(&self.path.join(name)).ok().flatten()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.path.join(name).exists()
    }
}
