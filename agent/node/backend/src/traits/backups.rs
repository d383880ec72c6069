//! The operations on backups.

use crate::{ExportStream, Handle, RestoreProgress, RestoreWithVolumes, VolumeUpload};
use skep_base::error::Result;
use skep_control::model::backup::HeldCopy;
use std::collections::BTreeMap;
use std::time::Duration;

/// Backups and restores with volumes.
pub trait Backups: Handle {
    /// Streams one instant of several volumes, without a copy on the node's disk.
    fn record_volumes(
        &self,
        names: Vec<String>,
        max_pause: Duration,
    ) -> later!(Result<ExportStream>);
    /// Returns this node's copies of replicated volumes.
    fn held_copies(&self) -> BTreeMap<String, HeldCopy>;
    /// Checks a restore, and returns a session for the volumes that it needs.
    fn begin_restore(&self, restore: RestoreWithVolumes) -> later!(Result<RestoreProgress>);
    /// Stores volumes for a restore. They are not visible before it finishes.
    fn stage_volumes(&self, session: &str, upload: VolumeUpload) -> later!(Result<()>);
    /// Creates the staged volumes, and restores the swarm.
    fn finish_restore(
        &self,
        session: &str,
        restore: RestoreWithVolumes,
    ) -> later!(Result<RestoreProgress>);
    /// Deletes the staged volumes.
    fn cancel_restore(&self, session: &str) -> later!(Result<()>);
}
