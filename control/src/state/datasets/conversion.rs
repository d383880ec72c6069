//! Reads the three records that 0.5.0 keeps of data as datasets, and replaces them once no manager can return to it.
//!
//! Invariant: until then the two other records stay as they are, so a leader of 0.5.0 finds all that it has stored.

use super::{DataMount, Dataset, Standing, title_of};
use crate::state::records::{KNOWN_DATA, Record, RecordKind, SERVICE_DATA};
use crate::state::{Change, State};
use serde::{Deserialize, Serialize};
use skep_model::data_terms::KnownCopy;
use skep_model::error::ApiError;
use skep_model::replication::ReplicatedVolume;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// The identities of a dataset, under its title.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OlderIdentities {
    copies: BTreeMap<NodeId, KnownCopy>,
}

/// The mounts of a service, under its name.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OlderMounts {
    stack: String,
    repository: String,
    mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    anonymous_targets: Vec<String>,
    nodes: BTreeSet<NodeId>,
    no_backup: String,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    left_volumes: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    newer_volumes: BTreeSet<String>,
}

impl Record for OlderIdentities {
    const KIND: &'static RecordKind = &KNOWN_DATA;
}

impl Record for OlderMounts {
    const KIND: &'static RecordKind = &SERVICE_DATA;
}

impl OlderMounts {
    fn by_title(self, state: &State, service: &str) -> BTreeMap<String, Vec<DataMount>> {
        let prefix = format!("{service}.");
        let kept = state
            .record_ids::<Dataset>(prefix.clone())
            .chain(state.record_ids::<ReplicatedVolume>(prefix));
        let kept: BTreeSet<&str> = kept
            .filter(|name| is_kept_volume_of(service, name))
            .collect();
        let kept = kept.into_iter().map(|name| {
            (
                name.to_owned(),
                super::kept_mount(name, &self.anonymous_targets),
            )
        });
        let named = self
            .mounts
            .iter()
            .map(|mount| (title_of(mount).to_owned(), mount.clone()));
        let current = named
            .chain(kept)
            .map(|(title, mount)| (title, mount, Standing::Current));
        let left = self.left_volumes.iter().map(|name| {
            let mount = Mount {
                kind: "volume".to_owned(),
                source: name.clone(),
                ..Mount::default()
            };
            let standing = if self.newer_volumes.contains(name) {
                Standing::LeftNewer
            } else {
                Standing::Left
            };
            (name.clone(), mount, standing)
        });
        let mut all: BTreeMap<String, Vec<DataMount>> = BTreeMap::new();
        for (title, mount, standing) in current.chain(left) {
            all.entry(title).or_default().push(DataMount {
                service: service.to_owned(),
                stack: self.stack.clone(),
                image: self.repository.clone(),
                mount,
                nodes: self.nodes.clone(),
                no_backup: self.no_backup.clone(),
                since: state.record_version::<Self>(service),
                standing,
            });
        }
        all
    }
}

/// Returns all datasets, by their titles.
pub(crate) fn read_all(state: &State) -> BTreeMap<String, Dataset> {
    let mut all: BTreeMap<String, Dataset> = state
        .records()
        .map(|(title, dataset)| (title.to_owned(), dataset))
        .collect();
    // An older record counts unless this version has written the dataset since.
    let counts = |dataset: &Dataset, title: &str, version| {
        !dataset.is_whole || state.record_version::<Dataset>(title) < version
    };
    for (title, older) in state.records::<OlderIdentities>() {
        let dataset = all.entry(title.to_owned()).or_default();
        if counts(
            dataset,
            title,
            state.record_version::<OlderIdentities>(title),
        ) {
            dataset.identities = older.copies;
        }
    }
    for (service, older) in state.records::<OlderMounts>() {
        for (title, mounts) in older.by_title(state, service) {
            let dataset = all.entry(title.clone()).or_default();
            if counts(
                dataset,
                &title,
                state.record_version::<OlderMounts>(service),
            ) {
                dataset.set_mounts(service, mounts);
            }
        }
    }
    all.retain(|_, dataset| !dataset.is_empty());
    all.values_mut()
        .for_each(|dataset| dataset.is_whole = false);
    all
}

fn has_older_records(state: &State) -> bool {
    state.has_records(KNOWN_DATA.name) || state.has_records(SERVICE_DATA.name)
}

/// Returns the change that stores a dataset, or that removes an empty one.
pub(crate) fn store(
    state: &State,
    title: &str,
    dataset: Dataset,
) -> Result<Option<Change>, ApiError> {
    // Without a record, the older ones would bring it back.
    if dataset.is_empty() && !has_older_records(state) {
        return Ok(state.remove_record::<Dataset>(title));
    }
    state.put_record(
        title,
        &Dataset {
            is_whole: true,
            ..dataset
        },
    )
}

/// Returns the changes that put all of the older records into the datasets' own, and remove them.
pub(crate) fn finish(state: &State) -> Result<Vec<Change>, ApiError> {
    let mut changes = Vec::new();
    if !has_older_records(state) {
        return Ok(changes);
    }
    for (title, dataset) in state.datasets() {
        changes.extend(store(state, title, dataset.clone())?);
    }
    let empty = state
        .record_ids::<Dataset>(String::new())
        .filter(|title| state.dataset(title).is_empty());
    changes.extend(empty.filter_map(|title| state.remove_record::<Dataset>(title)));
    let identities = state.record_ids::<OlderIdentities>(String::new());
    changes.extend(identities.filter_map(|title| state.remove_record::<OlderIdentities>(title)));
    let mounts = state.record_ids::<OlderMounts>(String::new());
    changes.extend(mounts.filter_map(|service| state.remove_record::<OlderMounts>(service)));
    Ok(changes)
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        // That count showed when a forced update had accepted the data, which a request does now.
        skep_compat::json_without::<super::OlderIdentities>("known-data", &["forced_updates"]);
        skep_compat::json::<super::OlderMounts>("service-data");
    }
}
