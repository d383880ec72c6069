//! The operations on backups.

use crate::{ExportStream, Finish, Handle, RestoreProgress, RestoreWithVolumes, VolumeUpload};
use skep_base::error::Result;
use skep_model::backup::{HeldCopy, RecordedData, RecordingBasis};
use skep_model::identity::DataCopy;
use skep_model::replication::PointSource;
use skep_types::backup::{ContainerFiles, FoundPath, FoundSource, Measured, Replacement};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Backups and restores with volumes.
pub trait Backups: Handle {
    /// Looks at the paths in which services have data.
    fn find_paths(&self, paths: Vec<String>) -> later!(BTreeMap<String, FoundPath>);
    /// Looks at the paths that services bind read-only.
    fn find_sources(&self, paths: Vec<String>) -> later!(BTreeMap<String, FoundSource>);
    /// Gives the volumes and bound directories with these names and paths the mark of a backup.
    fn mark_data(&self, titles: Vec<String>) -> later!(BTreeMap<String, DataCopy>);
    /// Measures the volumes and paths with these names and paths, without the `excluded` ones.
    fn measure_data(
        &self,
        titles: BTreeSet<String>,
        excluded: BTreeSet<String>,
    ) -> later!(BTreeMap<String, Measured>);
    /// Finds the files of containers that are in no named volume.
    fn survey_containers(&self, without: Vec<String>) -> later!(Vec<ContainerFiles>);
    /// Streams one instant of several volumes and paths, without a copy on the node's disk.
    fn record_volumes(
        &self,
        data: RecordedData,
        max_pause: Duration,
        basis: RecordingBasis,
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
    /// Returns a session for volumes and paths that replace this node's, while its swarm runs.
    fn begin_replacement(&self, replacement: Replacement) -> later!(Result<String>);
    /// Returns true if the volumes are on a disk of their own.
    fn has_volumes_disk(&self) -> later!(bool);
    /// Describes what this node has in the place of each volume and path, by its number.
    fn look_before_replacement(
        &self,
        replacement: Replacement,
    ) -> later!(Result<BTreeMap<usize, DataCopy>>);
    /// Keeps a session until it is cancelled, also through a power cut.
    fn hold_replacement(&self, session: &str) -> later!(Result<()>);
    /// Stages restore points of replicated volumes as a held session. Returns false while that is under way.
    fn stage_points(
        &self,
        session: &str,
        points: BTreeMap<String, PointSource>,
    ) -> later!(Result<bool>);
    /// Puts the session's files in place. Returns a sentence about each older copy that it has kept.
    fn finish_replacement(&self, session: &str, finish: Finish) -> later!(Result<Vec<String>>);
    /// Deletes the staged volumes.
    fn cancel_restore(&self, session: &str) -> later!(Result<()>);
}
