//! Implements [`Replicas`] with the engine and `replication`.

use super::Node;
use skep_backend::{ExportStream, Replicas};
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply};
use skep_model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_types::replication::{PointCheck, SyncedCopy};
use skep_types::system::CopyUsage;
use std::collections::BTreeMap;

impl Replicas for Node {
    fn replicated_volumes(&self) -> BTreeMap<String, ReplicatedVolume> {
        self.subsystems.replication.records()
    }

    async fn change_volume(&self, request: VolumeRequest) -> Result<VolumeReply> {
        match self
            .subsystems
            .engine
            .request(Request::Volume(request))
            .await?
        {
            RequestReply::Volume(reply) => Ok(reply),
            other => Err(Error::internal(format!("unexpected reply {other:?}"))),
        }
    }

    async fn sync_volume(&self, name: &str, verifies: bool) -> Result<Vec<SyncedCopy>> {
        self.subsystems.replication.sync(name, verifies).await
    }

    fn has_replica(&self, name: &str) -> bool {
        self.subsystems.replication.has_replica(name)
    }

    fn replica_export(&self, name: &str, point: Option<&str>) -> Result<ExportStream> {
        self.subsystems.replication.export(name, point)
    }

    async fn restore_points(&self, name: &str) -> Result<Vec<RestorePoint>> {
        self.subsystems.replication.points(name).await
    }

    async fn copy_usage(&self) -> Result<Vec<CopyUsage>> {
        self.subsystems.replication.copy_usage().await
    }

    async fn verify_points(&self, name: &str) -> Result<PointCheck> {
        self.subsystems.replication.verify_points(name).await
    }

    async fn restore_volumes(&self, request: RestoreRequest) -> Result<u64> {
        match self
            .subsystems
            .engine
            .request(Request::RestorePoints(request))
            .await?
        {
            RequestReply::Restoring(id) => Ok(id),
            other => Err(Error::internal(format!("unexpected reply {other:?}"))),
        }
    }
}
