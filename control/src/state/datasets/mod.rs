//! The decoded records of all datasets, with the index of their mounts.

pub(crate) mod conversion;
mod record;

pub(crate) use record::{
    DataMount, Dataset, Separation, Standing, User, VolumeCopy, is_kept_volume_at, kept_mount,
    title_of,
};

use super::records::{DATASET, KNOWN_DATA, REPLICATED_VOLUME, SERVICE_DATA};
use super::*;
use skep_model::backup::SavedVolume;
use skep_model::error::ApiError;
use std::sync::{LazyLock, OnceLock};

static UNKNOWN: LazyLock<Dataset> = LazyLock::new(Dataset::default);

#[derive(Debug, Default)]
struct Decoded {
    by_title: BTreeMap<String, Dataset>,
    /// The titles that each service has a mount of, by its name.
    by_service: BTreeMap<String, BTreeSet<String>>,
}

/// It is filled at the first use after a change, because the planner reads each record many times.
#[derive(Clone, Debug, Default)]
pub(super) struct DatasetIndex {
    decoded: Arc<OnceLock<Decoded>>,
}

/// It only repeats the records, which the state compares.
impl PartialEq for DatasetIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for DatasetIndex {}

impl DatasetIndex {
    /// Follows a change of the hidden secret with this ID.
    pub(super) fn note_change(&mut self, key: &FileId) {
        let sources = [&DATASET, &KNOWN_DATA, &SERVICE_DATA, &REPLICATED_VOLUME];
        if sources.iter().any(|kind| kind.id(key).is_some()) {
            *self = Self::default();
        }
    }
}

impl State {
    fn decoded(&self) -> &Decoded {
        self.dataset_index.decoded.get_or_init(|| {
            let mut decoded = Decoded {
                by_title: conversion::read_all(self),
                ..Decoded::default()
            };
            for (title, dataset) in &decoded.by_title {
                for mount in &dataset.mounts {
                    let titles = decoded.by_service.entry(mount.service.clone()).or_default();
                    titles.insert(title.clone());
                }
            }
            decoded
        })
    }

    /// Returns the dataset with this title, which is empty if the fleet knows none.
    pub(crate) fn dataset(&self, title: &str) -> &Dataset {
        self.decoded().by_title.get(title).unwrap_or(&UNKNOWN)
    }

    pub(crate) fn datasets(&self) -> impl Iterator<Item = (&str, &Dataset)> {
        self.decoded()
            .by_title
            .iter()
            .map(|(title, dataset)| (title.as_str(), dataset))
    }

    /// Returns the datasets of the volumes that nodes have named for the service with this name.
    pub(crate) fn kept_datasets<'a>(
        &'a self,
        service: &str,
    ) -> impl Iterator<Item = (&'a str, &'a Dataset)> + use<'a> {
        // All their names lie between these two, because `/` follows `.`.
        let range = self
            .decoded()
            .by_title
            .range(format!("{service}.")..format!("{service}/"));
        let service = service.to_owned();
        range
            .map(|(title, dataset)| (title.as_str(), dataset))
            .filter(move |(title, _)| is_kept_volume_of(&service, title))
    }

    /// Returns the names of the services that have a recorded mount, also of those that have been removed.
    pub(crate) fn services_with_data(&self) -> impl Iterator<Item = &str> {
        self.decoded().by_service.keys().map(String::as_str)
    }

    /// Returns the recorded mounts of the service with this name, each with its dataset's title.
    pub(crate) fn data_mounts(&self, service: &str) -> Vec<(&str, &DataMount)> {
        let titles = self.decoded().by_service.get(service).into_iter().flatten();
        let all = titles.flat_map(|title| {
            self.dataset(title)
                .mounts
                .iter()
                .map(move |mount| (title.as_str(), mount))
        });
        all.filter(|(_, mount)| mount.service == service).collect()
    }

    /// Returns the project to which a backup's volume or path has belonged, if this is that backup's state.
    pub fn project_of<'a>(&'a self, saved: &'a SavedVolume) -> Option<&'a str> {
        let project = saved
            .labels
            .get(STACK_LABEL)
            .unwrap_or(&self.dataset(saved.title()).project);
        Some(project.as_str()).filter(|project| !project.is_empty())
    }

    /// Returns the volumes with files that were taken out of a project's, also after `down -v`.
    pub fn set_aside_volumes(&self, project: &str) -> BTreeSet<String> {
        let own = self
            .datasets()
            .filter(|(_, dataset)| dataset.set_aside_from.is_some() && dataset.project == project);
        own.map(|(title, _)| title.to_owned()).collect()
    }
}

/// Changes of datasets that go into one log entry. Each would otherwise overwrite the one before it.
pub(crate) struct DatasetDrafts<'a> {
    state: &'a State,
    edited: BTreeMap<String, Dataset>,
}

impl<'a> DatasetDrafts<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self {
            state,
            edited: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self, title: &str) -> &Dataset {
        self.edited
            .get(title)
            .unwrap_or_else(|| self.state.dataset(title))
    }

    pub(crate) fn edit(&mut self, title: &str) -> &mut Dataset {
        let entry = self.edited.entry(title.to_owned());
        entry.or_insert_with(|| self.state.dataset(title).clone())
    }

    /// Replaces all recorded mounts of the service with this name. Each comes with its dataset's title.
    pub(crate) fn set_mounts(&mut self, service: &str, mounts: &[(String, DataMount)]) {
        let earlier = self
            .state
            .data_mounts(service)
            .into_iter()
            .map(|(title, _)| title);
        let titles: BTreeSet<&str> = earlier
            .chain(mounts.iter().map(|(title, _)| title.as_str()))
            .collect();
        for title in titles {
            let own = mounts.iter().filter(|(own, _)| own == title);
            self.edit(title)
                .set_mounts(service, own.map(|(_, mount)| mount.clone()));
        }
    }

    /// Returns the change of each dataset that differs from its record, or why the quota refuses it.
    pub(crate) fn take_changes(
        &mut self,
    ) -> impl Iterator<Item = Result<Change, ApiError>> + use<'a> {
        let state = self.state;
        let changed =
            std::mem::take(&mut self.edited)
                .into_iter()
                .filter_map(move |(title, mut dataset)| {
                    if !dataset.has_copies() {
                        dataset.separations.clear();
                    }
                    if dataset.is_empty() {
                        dataset = Dataset::default();
                    }
                    (dataset != *state.dataset(&title))
                        .then(|| conversion::store(state, &title, dataset))
                });
        changed.filter_map(Result::transpose)
    }
}
