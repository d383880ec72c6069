//! Finds the volumes of each stack, also of one that has been removed.

use super::data::{ServiceData, all_kept_volumes};
use crate::state::State;
use skep_model::replication::ReplicatedVolume;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the names of the volumes that a stack's services mount, or have mounted last.
pub(crate) fn by_stack(state: &State) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (service, record) in state.records::<ServiceData>() {
        let names = all.entry(record.stack).or_default();
        let mounts = record.mounts.into_iter();
        let named = mounts.filter(|mount| mount.kind == "volume");
        names.extend(named.map(|mount| mount.source));
        names.extend(record.left_volumes);
        names.extend(
            all_kept_volumes(state, service)
                .into_iter()
                .map(str::to_owned),
        );
    }
    for service in state.services() {
        if let Some(stack) = service.spec.labels.get(STACK_LABEL) {
            let tasks = state.assignments_of(&service.id);
            let volumes = tasks.flat_map(|task| super::all_of(state, task));
            let names = all.entry(stack.clone()).or_default();
            names.extend(volumes.map(|(_, volume)| volume.name));
        }
    }
    for (name, mut record) in state.records::<ReplicatedVolume>() {
        if let Some(stack) = record.labels.remove(STACK_LABEL) {
            all.entry(stack).or_default().insert(name.to_owned());
        }
    }
    all
}
