//! The operations on replicated volumes.

use crate::{ExportStream, Handle};
use skep_base::error::Result;
use skep_model::replication::{
    ReplicatedVolume, RestorePoint, RestoreRequest, VolumeReply, VolumeRequest,
};
use skep_types::replication::{PointCheck, SyncedCopy};
use skep_types::system::CopyUsage;
use std::collections::BTreeMap;

/// Replicated volumes and their restore points.
pub trait Replicas: Handle {
    /// Returns the swarm's replicated volumes as this node knows them, also without a leader.
    fn replicated_volumes(&self) -> BTreeMap<String, ReplicatedVolume>;
    /// Shows or changes a replicated volume, on the leader.
    fn change_volume(&self, request: VolumeRequest) -> later!(Result<VolumeReply>);
    /// Sends a round to each replica of this node's primary. `verifies` compares every byte.
    fn sync_volume(&self, name: &str, verifies: bool) -> later!(Result<Vec<SyncedCopy>>);
    /// Returns true if this node has a complete replica of the volume, or restore points of it.
    fn has_replica(&self, name: &str) -> bool;
    /// Streams one of this node's restore points as a tar, or without one its replica.
    fn replica_export(&self, name: &str, point: Option<&str>) -> Result<ExportStream>;
    /// Returns this node's restore points of a volume, without its ID and name.
    fn restore_points(&self, name: &str) -> later!(Result<Vec<RestorePoint>>);
    /// Measures this node's restore points and replicas.
    fn copy_usage(&self) -> later!(Result<Vec<CopyUsage>>);
    /// Reads every byte of this node's restore points of a volume.
    fn verify_points(&self, name: &str) -> later!(Result<PointCheck>);
    /// Begins a restore to points, on the leader, and returns its ID.
    fn restore_volumes(&self, request: RestoreRequest) -> later!(Result<u64>);
}
