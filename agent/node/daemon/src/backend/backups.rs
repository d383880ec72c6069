//! Implements [`Backups`] with `swarm` and the executor's volumes.

use super::Node;
use skep_backend::{
    Backups, ExportStream, Finish, RestoreProgress, RestoreWithVolumes, VolumeUpload,
};
use skep_base::error::Result;
use skep_base::threads::unblock;
use skep_model::backup::{HeldCopy, RecordedData, RecordingBasis, SavedVolume};
use skep_model::identity::DataCopy;
use skep_model::replication::PointSource;
use skep_types::backup::{ContainerFiles, FoundPath, FoundSource, Measured, Replacement};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl Backups for Node {
    async fn find_paths(&self, paths: Vec<String>) -> BTreeMap<String, FoundPath> {
        let executor = self.executor().clone();
        let find = move |path: String| {
            let found = executor.find_path(&path);
            (path, found)
        };
        unblock(move || paths.into_iter().map(find).collect()).await
    }

    async fn find_sources(&self, paths: Vec<String>) -> BTreeMap<String, FoundSource> {
        let executor = self.executor().clone();
        let find = move |path: String| {
            let found = executor.find_source(&path);
            (path, found)
        };
        unblock(move || paths.into_iter().map(find).collect()).await
    }

    async fn mark_data(&self, titles: Vec<String>) -> BTreeMap<String, DataCopy> {
        let executor = self.executor().clone();
        let mark = move |title: String| {
            let copy = executor.mark_data(&title)?;
            Some((title, copy))
        };
        unblock(move || titles.into_iter().filter_map(mark).collect()).await
    }

    async fn measure_data(
        &self,
        titles: BTreeSet<String>,
        excluded: BTreeSet<String>,
    ) -> BTreeMap<String, Measured> {
        let executor = self.executor().clone();
        unblock(move || executor.measure_data(titles, &excluded)).await
    }

    async fn survey_containers(&self, without: Vec<String>) -> Vec<ContainerFiles> {
        let executor = self.executor().clone();
        unblock(move || executor.survey_containers(&without)).await
    }

    async fn record_volumes(
        &self,
        data: RecordedData,
        max_pause: Duration,
        basis: RecordingBasis,
    ) -> Result<ExportStream> {
        self.executor().record_volumes(data, max_pause, basis).await
    }

    fn held_copies(&self) -> BTreeMap<String, HeldCopy> {
        self.subsystems.replication.held_copies()
    }

    async fn begin_restore(&self, restore: RestoreWithVolumes) -> Result<RestoreProgress> {
        let swarm = &self.subsystems.swarm;
        let staging = self.executor().restore_staging();
        swarm.begin_restore(restore, staging, self).await
    }

    async fn stage_volumes(&self, session: &str, upload: VolumeUpload) -> Result<()> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        unblock(move || staging.stage(&session, upload)).await
    }

    async fn finish_restore(
        &self,
        session: &str,
        restore: RestoreWithVolumes,
    ) -> Result<RestoreProgress> {
        let swarm = &self.subsystems.swarm;
        let staging = self.executor().restore_staging();
        swarm.finish_restore(session, restore, staging, self).await
    }

    async fn begin_replacement(&self, replacement: Replacement) -> Result<String> {
        let staging = self.executor().restore_staging();
        unblock(move || staging.begin(&replacement)).await
    }

    async fn has_volumes_disk(&self) -> bool {
        let executor = self.executor().clone();
        unblock(move || executor.has_volumes_disk()).await
    }

    async fn look_before_replacement(
        &self,
        replacement: Replacement,
    ) -> Result<BTreeMap<usize, DataCopy>> {
        let staging = self.executor().restore_staging();
        let look = move |(number, saved): (usize, SavedVolume)| Ok((number, staging.look(&saved)?));
        unblock(move || replacement.volumes.into_iter().map(look).collect()).await
    }

    async fn hold_replacement(&self, session: &str) -> Result<()> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        unblock(move || staging.hold(&session)).await
    }

    async fn stage_points(
        &self,
        session: &str,
        points: BTreeMap<String, PointSource>,
    ) -> Result<bool> {
        self.subsystems
            .replication
            .stage_points(session, points)
            .await
    }

    async fn finish_replacement(&self, session: &str, finish: Finish) -> Result<Vec<String>> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        let replaced = unblock(move || staging.replace(&session, finish)).await?;
        for name in &replaced.volumes {
            self.subsystems.replication.start_rounds(name);
        }
        Ok(replaced.notes)
    }

    async fn cancel_restore(&self, session: &str) -> Result<()> {
        let staging = self.executor().restore_staging();
        let session = session.to_owned();
        unblock(move || staging.cancel(&session)).await
    }
}
