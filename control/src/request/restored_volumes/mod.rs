//! Decides which volumes of a backup the restoring node takes, and points the state at them.
//!
//! A node that answers before the restore is a *survivor*, and every other node is *lost*.
//!
//! Invariants:
//! - The backup's data replaces only that of lost nodes.
//! - No change makes a node delete or overwrite data, also if a lost node returns.

mod local;
mod paths;
mod replicated;
#[cfg(test)]
mod tests;

use super::*;
use crate::state::DatasetDrafts;
use crate::volumes;
use crate::wire::Contact;
use skep_model::backup::{SavedVolume, Survivor, VolumePlan};
use skep_model::replication::ReplicatedVolume;

/// What the agent knows of the volumes when it restores a backup.
pub struct VolumeRestore<'a> {
    pub volumes: &'a [SavedVolume],
    /// The numbers of the volumes whose data is at hand.
    pub available: &'a BTreeSet<usize>,
    pub survivors: &'a BTreeMap<NodeId, Survivor>,
    /// That of the restoring node.
    pub hostname: &'a str,
    pub wall: WallTime,
    pub seed: [u8; 32],
}

/// The decisions so far.
struct Draft<'a> {
    state: &'a State,
    own: &'a NodeId,
    input: &'a VolumeRestore<'a>,
    plan: VolumePlan,
    /// The lost node from which each volume comes that keeps its name.
    taken: BTreeMap<String, &'a NodeId>,
    /// The same for the paths that services bind.
    taken_paths: BTreeMap<&'a str, &'a NodeId>,
    datasets: DatasetDrafts<'a>,
    changes: Vec<Change>,
}

impl SwarmRestore {
    /// Returns the [witnesses](Self::witnesses), and every other node that has a copy of a volume.
    /// One that was not asked would count as lost.
    pub fn witnesses_of(&self, volumes: &[SavedVolume]) -> Vec<Contact> {
        let state = self.backup.state();
        let mut holders: BTreeSet<_> = volumes.iter().map(|volume| volume.node.clone()).collect();
        for (_, record) in state.records::<ReplicatedVolume>() {
            holders.extend(record.nodes().cloned());
        }
        holders.remove(&self.init.founding.node);
        let mut contacts = self.witnesses();
        for contact in &contacts {
            holders.remove(&contact.node);
        }
        contacts.extend(holders.into_iter().filter_map(|node| {
            let addr = state.node(&node)?.addr.parse().ok()?;
            Some(Contact { node, addr })
        }));
        contacts
    }

    /// Forgets the replicated volumes that were removed and created again after the backup. The
    /// swarm then learns each from the survivors' copies, where the old record would set them aside.
    pub fn forget_replaced_volumes(
        &mut self,
        survivors: &BTreeMap<NodeId, Survivor>,
        wall: WallTime,
    ) {
        let state = self.backup.state();
        let replaced = state
            .records::<ReplicatedVolume>()
            .filter(|(name, record)| {
                let copies = survivors
                    .values()
                    .filter_map(|survivor| survivor.copies.get(*name));
                let mut epochs = copies.filter_map(|copy| copy.held.epoch()).peekable();
                epochs.peek().is_some() && epochs.all(|epoch| epoch.volume != record.epoch.volume)
            });
        let removals =
            replaced.filter_map(|(name, _)| state.remove_record::<ReplicatedVolume>(name));
        let removals: Vec<Change> = removals.collect();
        if !removals.is_empty() {
            self.backup.amend(wall, removals);
        }
    }

    /// Changes the backup's state, so that the services use the volumes that the plan names. The
    /// agent must create those before it hands the restore to the engine.
    ///
    /// # Errors
    /// A record would exceed its quota.
    pub fn take_volumes(&mut self, input: &VolumeRestore<'_>) -> Result<VolumePlan, ApiError> {
        let mut draft = Draft {
            state: self.backup.state(),
            own: &self.init.founding.node,
            input,
            plan: VolumePlan::default(),
            taken: BTreeMap::new(),
            taken_paths: BTreeMap::new(),
            changes: Vec::new(),
            datasets: DatasetDrafts::new(self.backup.state()),
        };
        paths::decide(&mut draft);
        local::decide(&mut draft);
        replicated::decide(&mut draft)?;
        draft.release_tasks();
        let Draft {
            plan,
            mut changes,
            mut datasets,
            ..
        } = draft;
        for change in datasets.take_changes() {
            changes.push(change?);
        }
        self.backup.amend(input.wall, changes);
        Ok(plan)
    }
}

impl<'a> Draft<'a> {
    fn is_lost(&self, node: &NodeId) -> bool {
        !self.input.survivors.contains_key(node)
    }

    /// Returns the record of a volume that the backup has as a replicated one.
    fn replicated_record(&self, volume: &SavedVolume) -> Option<ReplicatedVolume> {
        let record = self.state.replicated_volume(&volume.name);
        record.filter(|_| volume.is_replicated)
    }

    /// Gives the volume to the restoring node under its own name, in place of the copy on `from`.
    fn take(&mut self, number: usize, volume: &'a SavedVolume, from: &'a NodeId) {
        let SavedVolume { name, hostname, .. } = volume;
        self.plan.names.insert(number, name.clone());
        self.taken.insert(name.clone(), from);
        let note = format!("Volume {name} of {hostname} is restored on this node");
        self.plan.notes.push(note);
    }

    fn warn_of_missing(&mut self, volume: &SavedVolume) {
        let SavedVolume { name, hostname, .. } = volume;
        self.plan.warnings.push(format!(
            "volume {name} of {hostname} is not restored, because this node did not get its data: bring {hostname} back, or use `skep volume import`"
        ));
    }

    /// Removes the tasks that would wait for a lost node, although all their data is here now.
    fn release_tasks(&mut self) {
        let state = self.state;
        let mut released = BTreeSet::new();
        let mut services = BTreeSet::new();
        for task in state.assignments().filter(|task| task.slot != 0) {
            let local = volumes::of_task(state, task);
            let replicated = volumes::replicated(state, task);
            let is_local_here = local.iter().all(|volume| {
                let from = self.taken.get(volume.name.as_str());
                from.is_some_and(|from| Some(*from) == task.node.as_ref())
            });
            let is_replicated_here = replicated
                .iter()
                .all(|(name, _)| self.taken.contains_key(name.as_str()));
            let has_volumes =
                !local.is_empty() || !replicated.is_empty() || paths::has_moved(self, task);
            if has_volumes && is_local_here && is_replicated_here {
                services.insert(&task.service);
                // A sticky task also waits for the slot's earlier tasks to stop, which a lost node
                // never reports. A completed one is the only record that its job has run.
                let slot = state.assignments_in(&task.service, task.slot);
                let stranded = slot.filter(|other| {
                    other.desired != TaskState::Complete
                        && other.node.as_ref().is_some_and(|node| self.is_lost(node))
                });
                released.extend(stranded.map(|other| other.id.clone()));
            }
        }
        // The rest of their stacks would wait for the lost nodes too, and then for their leases.
        let labels = services
            .iter()
            .filter_map(|id| Some(&state.service(id)?.spec.labels));
        let stacks: BTreeSet<_> = labels
            .filter_map(|labels| labels.get(STACK_LABEL))
            .collect();
        for service in stacks
            .into_iter()
            .flat_map(|stack| state.stack_services(stack))
        {
            let stateless = state.assignments_of(&service.id).filter(|task| {
                task.slot != 0
                    && task.desired != TaskState::Complete
                    && task.node.as_ref().is_some_and(|node| self.is_lost(node))
                    && volumes::all_of(state, task).is_empty()
            });
            if !volumes::is_sticky(state, service) && !is_fenced(&service.spec.labels) {
                released.extend(stateless.map(|task| task.id.clone()));
            }
        }
        self.changes
            .extend(released.into_iter().map(Change::RemoveAssignment));
        for service in services.into_iter().filter_map(|id| state.service(id)) {
            let placement = service.spec.task_template.placement.as_ref();
            if let Some(placement) = placement.filter(|placement| !placement.constraints.is_empty())
            {
                self.plan.warnings.push(format!(
                    "service {} has its data on this node now, and runs here only if this node meets {}: if it does not, label the node or change the constraint",
                    service.spec.name,
                    placement.constraints.join(" and ")
                ));
            }
        }
    }
}
