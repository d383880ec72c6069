//! The first and the last step of a restore with volumes. Between them, the client sends the data.
//!
//! Invariant: the volumes are durable before the swarm exists, so no task starts on an empty one.

use super::restore::Checked;
use crate::swarm::Swarm;
use skep_backend::{Peers, RestoreProgress, RestoreWithVolumes};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_control::request::VolumeRestore;
use skep_executor::RestoreStaging;
use skep_model::backup::{SavedVolume, VolumePlan};
use skep_model::identity::Comparison;
use skep_types::backup::Replacement;
use std::collections::{BTreeMap, BTreeSet};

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
        let mut plan = self.plan_volumes(&mut restore, &checked, &all)?;
        let mut volumes = planned(&plan, &restore.volumes);
        let (session, wanted) = unblock(move || {
            let present = present_data(&staging, &volumes);
            volumes.retain(|number, _| !present.contains(number));
            for saved in volumes.values() {
                staging.look(saved)?;
            }
            staging.check_free(&volumes)?;
            let replacement = Replacement {
                volumes,
                ..Replacement::default()
            };
            Ok::<_, Error>((staging.begin(&replacement)?, replacement.volumes))
        })
        .await?;
        plan.names.retain(|number, _| wanted.contains_key(number));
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
        let (staged, present) = {
            let staging = staging.clone();
            let session = session.to_owned();
            let all = restore.volumes.iter().cloned().enumerate().collect();
            unblock(move || {
                Ok::<_, Error>((staging.numbers(&session)?, present_data(&staging, &all)))
            })
            .await?
        };
        let mut plan = self.plan_volumes(&mut restore, &checked, &(&staged | &present))?;
        let RestoreWithVolumes { swarm, volumes } = restore;
        for number in present
            .iter()
            .filter(|number| plan.names.remove(number).is_some())
        {
            let saved = &volumes[*number];
            let restored = format!("{} of ", saved.title());
            plan.notes.retain(|note| !note.starts_with(&restored));
            if saved.bound.is_none() {
                let name = &saved.name;
                let restored = format!("Volume {name} of ");
                plan.notes.retain(|note| !note.starts_with(&restored));
                plan.notes.push(format!(
                    "Volume {name} stays as it is, because this node has the backup's data or newer"
                ));
                continue;
            }
            plan.warnings.push(format!(
                "{} has files on this node, which stay in place of the backup's: `skep backup restore --force` replaces them",
                saved.title()
            ));
        }
        let volumes = planned(&plan, &volumes);
        let owned = session.to_owned();
        unblock(move || staging.install(&owned, volumes)).await?;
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

/// Returns the volumes that the plan takes, with the names that it gives them.
fn planned(plan: &VolumePlan, saved: &[SavedVolume]) -> BTreeMap<usize, SavedVolume> {
    let renamed = plan.names.iter().map(|(number, name)| {
        let volume = SavedVolume {
            name: name.clone(),
            ..saved[*number].clone()
        };
        (*number, volume)
    });
    renamed.collect()
}

/// Returns the paths at which this node has files, and its volumes that descend from the backup's.
/// They may be newer than the backup, as on a disk that has outlived its board. Blocks.
fn present_data(
    staging: &RestoreStaging,
    volumes: &BTreeMap<usize, SavedVolume>,
) -> BTreeSet<usize> {
    let mut present = BTreeSet::new();
    for (number, saved) in volumes {
        // A place that this node cannot take fails the restore only if it is wanted.
        let copy = staging.look(saved).unwrap_or_default();
        let is_newer = copy.compare(saved.identity.as_ref()) == Comparison::Newer;
        if is_newer || copy.has_files && saved.bound.is_some() {
            present.insert(*number);
        }
    }
    present
}
