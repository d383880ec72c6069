//! Finds the volumes of a stack, also of one that has been removed.

use crate::state::State;
use skep_model::replication::ReplicatedVolume;
use skep_model::*;
use std::collections::BTreeSet;

impl State {
    /// Returns the names of the volumes that a stack's services mount, or have mounted last.
    pub fn volumes_of_stack(&self, stack: &str) -> BTreeSet<String> {
        let recorded = self.datasets().filter(|(title, dataset)| {
            !title.starts_with('/') && dataset.mounts.iter().any(|mount| mount.stack == stack)
        });
        let mut names: BTreeSet<String> = recorded.map(|(name, _)| name.to_owned()).collect();
        let tasks = self
            .stack_services(stack)
            .flat_map(|service| self.assignments_of(&service.id));
        names.extend(
            tasks
                .flat_map(|task| super::all_of(self, task))
                .map(|(_, volume)| volume.name),
        );
        let replicated = self.records::<ReplicatedVolume>();
        let labelled = replicated.filter(|(_, record)| {
            record
                .labels
                .get(STACK_LABEL)
                .is_some_and(|own| own == stack)
        });
        names.extend(labelled.map(|(name, _)| name.to_owned()));
        names
    }
}
