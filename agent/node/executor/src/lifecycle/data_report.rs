//! Finds the data that tasks mount, and its disks, for the node's report to the leader, and compares
//! it with what the leader has recorded. Calls block.

use super::Executor;
use crate::container::record::Record;
use skep_base::error::{Error, Result};
use skep_base::{files::resolve_symlinks, mount_check::Mounts};
use skep_control::worker::{Observation, TaskRun};
use skep_model::Labels;
use skep_model::data_report::data_title;
use skep_model::data_terms::{DataTerms, mismatch_remedy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// On which data a prepared task may start.
#[derive(Clone, Default)]
pub(super) struct StartOrder {
    pub(super) terms: DataTerms,
    /// The name and the labels of its service, for the remedy of a refusal.
    pub(super) service: String,
    pub(super) labels: Labels,
}

impl StartOrder {
    pub(super) fn of(run: &TaskRun) -> Self {
        Self {
            terms: DataTerms::of(&run.service_labels),
            service: run.service_name.clone(),
            labels: run.service_labels.clone(),
        }
    }
}

/// Returns the volumes and the paths in which a task's container has data.
pub(super) fn titles(record: &Record) -> impl Iterator<Item = &str> {
    let mounts = record.create.host.mounts.iter();
    mounts
        .filter(|_| record.task.is_some())
        .filter_map(data_title)
}

impl Executor {
    /// Returns the directory or the file that has the data, if a backup would take it.
    pub(super) fn place_of(&self, title: &str) -> Option<PathBuf> {
        if !title.starts_with('/') {
            let volumes = &self.inner.mounts.volumes;
            let is_plain = volumes.get(title).ok()?.options.is_empty();
            return is_plain.then(|| volumes.path(title));
        }
        let path = resolve_symlinks(Path::new(title));
        let is_own = path.starts_with(resolve_symlinks(self.inner.paths.data_dir()));
        (!is_own && (path.is_dir() || path.is_file())).then_some(path)
    }

    pub(super) fn note_data(&self, record: &Record) {
        let identities = &self.inner.mounts.volumes.identities;
        for title in titles(record) {
            if let Some(place) = self.place_of(title) {
                identities.note_mounted(title, &place);
            }
        }
    }

    /// Notes that a restore has put a backup's files at this title.
    pub(super) fn note_placed(&self, title: &str) {
        if let Some(place) = self.place_of(title) {
            let identities = &self.inner.mounts.volumes.identities;
            identities.note_placed(title, &place);
        }
    }

    /// Notes the data of the containers that an earlier agent has started.
    pub fn note_running_data(&self) {
        for container in self.inner.containers.all() {
            let inner = container.lock();
            let record = inner.state.is_running().then(|| inner.record.clone());
            drop(inner);
            record.iter().for_each(|record| self.note_data(record));
        }
    }

    /// Sends each change of the report to the engine. Never returns, and only one task may call it.
    pub async fn report_data(&self) {
        loop {
            self.inner.mounts.volumes.identities.changed().await;
            self.send_data_report().await;
        }
    }

    /// The report travels with the observations of tasks, so that it keeps its order among them.
    pub(super) async fn send_data_report(&self) {
        let report = Box::new(self.inner.mounts.volumes.identities.report());
        self.inner.observer.observe(Observation::Data(report)).await;
    }

    /// Fails if a container would start on other data than the leader has recorded. Its data must have
    /// been noted.
    pub(super) fn check_identities(&self, record: &Record, order: &StartOrder) -> Result<()> {
        if order.terms.copies.is_empty() {
            return Ok(());
        }
        let report = self.inner.mounts.volumes.identities.report();
        for title in titles(record) {
            let both = order.terms.copies.get(title).zip(report.seen.get(title));
            if let Some(mismatch) = both.and_then(|(known, seen)| known.mismatch_with(seen)) {
                return Err(Error::conflict(format!(
                    "{title} {}: {}",
                    mismatch.describe(&order.service),
                    mismatch_remedy(&order.service, &order.labels)
                )));
            }
        }
        Ok(())
    }

    /// Returns the mount points of the disks with the volumes or with a task's data, each with whether
    /// it is mounted. The root and the data directory's own disk are not among them.
    pub fn data_disks(&self) -> BTreeMap<PathBuf, bool> {
        let data_dir = self.inner.paths.data_dir();
        let mut sources = BTreeSet::from([data_dir.join("volumes")]);
        let mut containers = self.inner.containers.all();
        containers.sort_by_cached_key(|container| Reverse(container.lock().record.created));
        let mut slots = BTreeSet::new();
        for container in containers {
            let inner = container.lock();
            let slot = inner.record.name.rsplit_once('.');
            // The container of an earlier release may name a disk that the owner has given up.
            let is_latest = slot.is_some_and(|(slot, _)| slots.insert(slot.to_owned()));
            if is_latest || inner.state.is_running() {
                let paths = titles(&inner.record).filter(|title| title.starts_with('/'));
                sources.extend(paths.map(PathBuf::from));
            }
        }
        let mounts = Mounts::read();
        let data_dir = resolve_symlinks(data_dir);
        let own_disk = mounts.mount_point_of(&data_dir);
        let mut disks = BTreeMap::new();
        for source in sources.iter().map(|source| resolve_symlinks(source)) {
            if let Some(point) = self.inner.mounts.disks().missing(&mounts, &source) {
                disks.insert(point, false);
            } else if let Some(point) = mounts.mount_point_of(&source)
                && Some(point) != own_disk
            {
                disks.insert(point.to_owned(), true);
            }
        }
        disks
    }
}
