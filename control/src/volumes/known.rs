//! Finds the identities of a task's data, and the services that write to a dataset.

use crate::state::State;
use skep_model::data_report::data_title;
use skep_model::data_terms::KnownCopy;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the key of a node's copy in the record with this title.
pub(crate) fn holder(state: &State, title: &str, node: &NodeId) -> NodeId {
    match state.replicated_volume(title) {
        Some(_) => NodeId::default(),
        None => node.clone(),
    }
}

/// Returns the titles of the volumes and paths to which a task writes.
pub(crate) fn titles(state: &State, task: &Assignment) -> BTreeSet<String> {
    let revision = state.revision(&task.service, task.revision);
    let mounts = revision
        .iter()
        .flat_map(|revision| &revision.task.container_spec.mounts);
    let paths = mounts.filter_map(data_path).map(str::to_owned);
    let volumes = super::all_of(state, task).into_iter();
    let written = volumes.filter(|(mount, _)| mount.is_none_or(holds_data));
    paths
        .chain(written.map(|(_, volume)| volume.name))
        .collect()
}

/// Returns what the fleet knows of a task's data on the task's node, by its titles. It is empty if the
/// owner lets the task start on any data.
pub(crate) fn copies_of(state: &State, task: &Assignment) -> BTreeMap<String, KnownCopy> {
    let service = state.service(&task.service);
    let is_checked = service
        .is_some_and(|service| label_bool(&service.spec.labels, STICKY_LABEL) != Some(false));
    let Some(node) = task.node.as_ref().filter(|_| is_checked) else {
        return BTreeMap::new();
    };
    let copies = titles(state, task).into_iter().filter_map(|title| {
        let copy = state
            .dataset(&title)
            .identities
            .get(&holder(state, &title, node))?
            .clone();
        Some((title, copy))
    });
    copies.collect()
}

/// Finds the services that write to the data with some title.
pub(crate) struct Writers<'a> {
    state: &'a State,
    by_title: BTreeMap<&'a str, Vec<&'a Service>>,
}

impl<'a> Writers<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut by_title: BTreeMap<&str, Vec<&Service>> = BTreeMap::new();
        // A one-off comes and goes with a copy of its service's spec.
        let services = state.services();
        for service in services.filter(|service| !is_one_off(&service.spec.labels)) {
            let mounts = &service.spec.task_template.container_spec.mounts;
            for title in mounts.iter().filter_map(data_title) {
                by_title.entry(title).or_default().push(service);
            }
        }
        Self { state, by_title }
    }

    pub(crate) fn of(&self, title: &str) -> Vec<&'a Service> {
        let owner = title.rsplitn(3, '.').nth(2);
        let owner = owner.filter(|service| is_kept_volume_of(service, title));
        let owner = owner.and_then(|service| self.state.service_named(service));
        let named = self.by_title.get(title).into_iter().flatten().copied();
        named.chain(owner).collect()
    }
}
