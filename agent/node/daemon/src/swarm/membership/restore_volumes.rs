//! The first and the last step of a restore with volumes. Between them, the client sends the data.
//!
//! Invariant: the volumes are durable before the swarm exists, so no task starts on an empty one.

use super::restore::Checked;
use crate::swarm::Swarm;
use skep_backend::{Peers, RestoreProgress, RestoreWithVolumes};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::model::backup::VolumePlan;
use skep_control::request::VolumeRestore;
use skep_executor::RestoreStaging;
use std::collections::BTreeSet;

impl Swarm {
    /// Finds out which volumes the restore needs, so that those of surviving nodes take no space.
    pub(crate) async fn begin_restore(
        &self,
        mut restore: RestoreWithVolumes,
        staging: RestoreStaging,
        api: &impl Peers,
    ) -> Result<RestoreProgress> {
        let _guard = self.shared.membership_lock.lock().await;
        let checked = self
            .check_restore(&mut restore.swarm, &restore.volumes, api)
            .await?;
        let all = (0..restore.volumes.len()).collect();
        let plan = self.plan_volumes(&mut restore, &checked, &all)?;
        let names = plan.names.clone();
        let session = unblock(move || staging.begin(&names)).await?;
        let node = restore.swarm.init.founding.node;
        Ok(RestoreProgress {
            session,
            node,
            plan,
        })
    }

    pub(crate) async fn finish_restore(
        &self,
        session: &str,
        mut restore: RestoreWithVolumes,
        staging: RestoreStaging,
        api: &impl Peers,
    ) -> Result<RestoreProgress> {
        let guard = self.shared.membership_lock.lock().await;
        // The upload may have taken hours, in which nodes can return.
        let checked = self
            .check_restore(&mut restore.swarm, &restore.volumes, api)
            .await?;
        let staged = {
            let staging = staging.clone();
            let session = session.to_owned();
            unblock(move || staging.numbers(&session)).await?
        };
        let plan = self.plan_volumes(&mut restore, &checked, &staged)?;
        let RestoreWithVolumes { swarm, volumes } = restore;
        let names = plan.names.clone();
        let owned = session.to_owned();
        unblock(move || staging.install(&owned, &names, &volumes)).await?;
        let node = swarm.init.founding.node.clone();
        self.complete_restore(swarm, checked, guard).await?;
        Ok(RestoreProgress {
            session: session.to_owned(),
            node,
            plan,
        })
    }

    fn plan_volumes(
        &self,
        restore: &mut RestoreWithVolumes,
        checked: &Checked,
        available: &BTreeSet<usize>,
    ) -> Result<VolumePlan> {
        let mut seed = [0; 32];
        rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())
            .map_err(|error| Error::internal(format!("no randomness: {error}")))?;
        Ok(restore.swarm.take_volumes(&VolumeRestore {
            volumes: &restore.volumes,
            available,
            survivors: &checked.survivors,
            hostname: &self.hostname(),
            wall: skep_executor::now(),
            seed,
        })?)
    }
}
