//! The routes of replicated volumes and their restore points.

use crate::{Client, Query, RequestResult};
use skep_model::replication::{VolumeReply, VolumeRequest, VolumeStatus};
use skep_types::replication::{
    PATH, POINTS_PATH, PointCheck, PointList, RESTORE_PATH, Restore, Restoring, SYNC_PATH,
    SyncResponse, VERIFY_POINTS_PATH,
};

impl Client {
    /// Returns one replicated volume, or all if `name` is empty.
    pub fn replicated_volumes(&self, name: &str) -> RequestResult<Vec<VolumeStatus>> {
        let query = Query::new().with_nonempty("name", name);
        let reply: VolumeReply = self.get_as(&query.append_to(PATH))?;
        Ok(reply.volumes)
    }

    /// Asks the leader to move, promote or remove a replicated volume.
    pub fn change_replicated_volume(&self, request: &VolumeRequest) -> RequestResult<VolumeReply> {
        self.post_as(PATH, request)
    }

    /// Has a round sent to each replica. With `verifies`, the round compares every byte.
    pub fn sync_volume(&self, name: &str, verifies: bool) -> RequestResult<SyncResponse> {
        let query = Query::new().with("name", name).flag("verify", verifies);
        self.post_as(&query.append_to(SYNC_PATH), &())
    }

    pub fn restore_points(&self, volume: &str) -> RequestResult<PointList> {
        self.get_as(&Query::new().with("name", volume).append_to(POINTS_PATH))
    }

    pub fn verify_restore_points(&self, volume: &str) -> RequestResult<PointCheck> {
        let query = Query::new().with("name", volume);
        self.post_as(&query.append_to(VERIFY_POINTS_PATH), &())
    }

    pub fn restore_to_point(&self, request: &Restore) -> RequestResult<Restoring> {
        self.post_as(RESTORE_PATH, request)
    }
}
