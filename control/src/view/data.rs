//! Lists the places at which services have their data, for backups and for `doctor`.

use super::*;
use crate::state::datasets::is_kept_volume_at;
use crate::volumes::Standing;
use crate::volumes::data::{ServiceData, all_kept_volumes, has_data};
use skep_model::backup::{
    BackedUpData, BoundPath, DataPlace, LastBackup, SavedData, SavedVolume, name_of_path,
};
use skep_model::identity::compare;
use skep_model::identity::{Comparison, DataIdentity};
use skep_model::replication::{ReleaseAttempt, ReleaseLog};

impl State {
    /// Returns whether a project has a service.
    pub fn is_deployed(&self, project: &str) -> bool {
        self.services().any(|service| {
            let stack = service.spec.labels.get(STACK_LABEL);
            stack.is_some_and(|stack| stack == project)
        })
    }

    /// Returns the paths that a project has on its boards, and that none of its services mounts now:
    /// its Compose files, and while it is down also what its services have mounted.
    pub fn unmounted_paths_of(&self, project: &str) -> BTreeSet<String> {
        let is_deployed = self.is_deployed(project);
        let mut paths = BTreeSet::new();
        if let Some((_, files)) = self.project_files().find(|(name, _)| *name == project) {
            paths.extend(files.paths_on_board(is_deployed));
        }
        if !is_deployed {
            let places = data_paths(self).into_iter();
            let own = places.filter(|place| place.stack == project);
            paths.extend(own.map(|place| place.path));
        }
        paths
    }
}

impl View<'_> {
    /// Returns each host path in which a service has data, once for each node and service. Those
    /// of removed services are among them.
    pub fn data_paths(&self) -> Vec<DataPlace> {
        data_paths(self.state)
    }

    /// Returns the image with which each service has last started on its data, by the service's name.
    pub fn images_on_data(&self) -> BTreeMap<String, String> {
        let pinned = ServiceData::all(self.state).filter(|(_, data)| data.image.contains('@'));
        pinned
            .map(|(service, data)| (service.to_owned(), data.image))
            .collect()
    }

    /// Returns the directories whose data has moved into a project's volume.
    pub fn left_paths(&self) -> Vec<String> {
        let mounts = self
            .state
            .datasets()
            .flat_map(|(_, dataset)| &dataset.mounts);
        let copied = mounts.filter(|recorded| recorded.standing == Standing::Copied);
        copied
            .map(|recorded| recorded.mount.source.clone())
            .collect()
    }

    /// Returns the volumes and paths whose data was on a node that has been removed, each with the
    /// name of its service. A path has `bound`.
    pub fn lost_data(&self) -> Vec<(String, SavedVolume)> {
        let mut all = Vec::new();
        for (service, record) in ServiceData::all(self.state) {
            let mut lost = record.lost(self.state, service);
            lost.retain(|lost| {
                lost.target.is_empty() || !lists_target(&record.no_backup, &lost.target)
            });
            for lost in lost {
                let stack = Some(&record.stack).filter(|stack| !stack.is_empty());
                let label = stack.map(|stack| (STACK_LABEL.to_owned(), stack.clone()));
                let mut volume = SavedVolume {
                    name: lost.source.clone(),
                    hostname: lost.hostname.unwrap_or_else(|| lost.node.to_string()),
                    node: lost.node,
                    labels: label.into_iter().collect(),
                    current_at: WallTime::NEVER,
                    ..SavedVolume::default()
                };
                if lost.source.starts_with('/') {
                    volume.name = name_of_path(&lost.source);
                    volume.bound = Some(BoundPath {
                        path: lost.source,
                        ..BoundPath::default()
                    });
                }
                all.push((service.to_owned(), volume));
            }
        }
        all
    }

    /// Names the data of deployed services that the last backup lacks. It is empty if that is unknown.
    pub fn unsaved_data(&self) -> BTreeSet<String> {
        let state = self.state;
        let last: LastBackup = state.record("").unwrap_or_default();
        let backup: BackedUpData = state.record("").unwrap_or_default();
        if last.with_volumes.is_some_and(|time| time != backup.time) {
            return BTreeSet::new();
        }
        let excluded = self.excluded_volumes();
        let mut volumes = self.volume_locations();
        volumes.retain(|volume| !volume.services.is_empty() && !excluded.contains(&volume.name));
        let volumes = volumes.into_iter().map(|volume| {
            let node = (!volume.is_replicated).then_some(volume.node);
            (volume.name, node.unwrap_or_default())
        });
        let mut paths = self.data_paths();
        let excluded = paths.iter().filter(|place| place.is_excluded);
        let excluded: BTreeSet<_> = excluded.map(|place| place.path.clone()).collect();
        paths.retain(|place| place.is_in_use && !excluded.contains(&place.path));
        let paths = paths.into_iter().map(|place| (place.path, place.node));
        let mut saved: BTreeMap<&str, Vec<&SavedData>> = BTreeMap::new();
        for data in &backup.data {
            saved.entry(&data.title).or_default().push(data);
        }
        let unsaved = volumes.chain(paths).filter_map(|(title, holder)| {
            // Only what a node has reported is data that a backup would take, unlike a socket or NFS.
            let known = state.dataset(&title).identities.get(&holder)?;
            let above = title.match_indices('/').map(|(end, _)| &title[..end]);
            let candidates = above.chain([title.as_str()]);
            let mut candidates = candidates.filter_map(|title| saved.get(title)).flatten();
            if candidates.any(|data| covers(data, &title, &holder, known.identity.as_ref())) {
                return None;
            }
            Some(match state.node(&holder) {
                Some(node) => format!("{title} on {}", node.display_name()),
                None => title.clone(),
            })
        });
        unsaved.collect()
    }

    /// Returns the volumes that a service's label excludes from backups.
    pub fn excluded_volumes(&self) -> BTreeSet<String> {
        let state = self.state;
        let mut excluded = BTreeSet::new();
        for (service, record) in current_records(state) {
            for target in record.no_backup.split(',').map(str::trim) {
                let named = record.mounts.iter();
                let named = named.filter(|mount| lists_target(target, &mount.target));
                excluded.extend(named.map(|mount| mount.source.clone()));

                let kept = all_kept_volumes(state, service).into_iter();
                excluded.extend(
                    kept.filter(|name| is_kept_volume_at(name, target))
                        .map(str::to_owned),
                );
            }
        }
        // One project volume holds all paths below its top-level name, so it is excluded only if
        // every mount of it is.
        for (_, record) in current_records(state) {
            for mount in record
                .mounts
                .iter()
                .filter(|mount| mount.project().is_some())
            {
                if !lists_target(&record.no_backup, &mount.target) {
                    excluded.remove(&mount.source);
                }
            }
        }
        excluded
    }

    /// Returns the latest release of each of the stack's replicated volumes. A rollback after a
    /// failure is none.
    pub fn latest_attempts(&self, stack: &str, revision: u64) -> BTreeMap<String, ReleaseAttempt> {
        let state = self.state;
        if state
            .record_ids::<ReleaseLog>(String::new())
            .next()
            .is_none()
        {
            return BTreeMap::new();
        }
        let volumes = self.stack_volumes(stack, revision).into_iter();
        let attempts = volumes.filter_map(|volume| {
            let mut attempts = state.record::<ReleaseLog>(&volume)?.attempts.into_iter();
            Some((
                volume,
                attempts.rfind(|attempt| !attempt.keeps_failed_data)?,
            ))
        });
        attempts.collect()
    }

    /// Returns those of the replicated `volumes` that no service has mounted since this revision of
    /// their stack.
    pub fn dropped_volumes(&self, volumes: &BTreeSet<String>, revision: u64) -> BTreeSet<String> {
        let locations = self.volume_locations().into_iter();
        let idle =
            locations.filter(|location| location.is_replicated && location.services.is_empty());
        let names = idle.map(|location| location.name);
        let dropped = names.filter(|name| {
            let log: ReleaseLog = self.state.record(name).unwrap_or_default();
            volumes.contains(name) && log.ends_at(revision)
        });
        dropped.collect()
    }

    /// Returns true if a task of the stack runs, or is meant to.
    pub fn stack_runs(&self, stack: &str) -> bool {
        let services = self.state.stack_services(stack);
        let mut tasks = services.flat_map(|service| self.state.assignments_of(&service.id));
        tasks.any(|task| task.is_live())
    }

    /// Returns true if a service of the stack has data that a release may change.
    pub fn stack_has_data(&self, stack: &str) -> bool {
        let mut services = self.state.stack_services(stack);
        services.any(|service| has_data(self.state, service))
    }
}

/// Returns true if `saved`, which has this title or is a directory above it, has the data of `holder`.
fn covers(saved: &SavedData, title: &str, holder: &NodeId, own: Option<&DataIdentity>) -> bool {
    let is_same_place =
        *holder == NodeId::default() || saved.node.as_ref().is_none_or(|node| node == holder);
    if saved.title != title || own.is_none() || saved.identity.is_none() {
        return is_same_place;
    }
    compare(own, saved.identity.as_ref()) != Comparison::Other
}

/// Returns the record of each service that has data. It is made from the live tasks too, because a
/// leader before 0.4.0 stores none, and none is stored for a global service.
fn current_records(state: &State) -> Vec<(&str, ServiceData)> {
    let mut records = Vec::new();
    for (name, mut record) in ServiceData::all(state) {
        match state.service_named(name) {
            Some(service) => {
                let label = service.spec.labels.get(NO_BACKUP_LABEL);
                record.no_backup = label.cloned().unwrap_or_default();
                records.push((name, record));
            }
            None => records.extend(ServiceData::of_removed(state, name).map(|left| (name, left))),
        }
    }
    for service in state.services() {
        let spec = &service.spec;
        let mut nodes: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
        for task in state.assignments_of(&service.id) {
            if matches!(task.desired, TaskState::Running | TaskState::Complete) {
                let known = nodes.entry(task.revision).or_default();
                known.extend(task.node.clone());
            }
        }
        for (revision, nodes) in nodes {
            let revision = state.revision(&service.id, revision);
            let record =
                revision.map(|revision| ServiceData::new(&spec.labels, &revision.task, nodes));
            records.extend(record.map(|record| (spec.name.as_str(), record)));
        }
    }
    records
}

fn data_paths(state: &State) -> Vec<DataPlace> {
    let mut places = BTreeSet::new();
    for (service, record) in current_records(state) {
        let nodes = record.nodes.iter().filter_map(|node| state.node(node));
        for node in nodes {
            for mount in &record.mounts {
                places.extend(data_path(mount).map(|path| DataPlace {
                    path: path.to_owned(),
                    target: mount.target.clone(),
                    node: node.id.clone(),
                    hostname: node.description.hostname.clone(),
                    service: service.to_owned(),
                    stack: record.stack.clone(),
                    volume: (mount.kind == "volume").then(|| mount.source.clone()),
                    is_in_use: state.service_named(service).is_some(),
                    is_excluded: lists_target(&record.no_backup, &mount.target),
                }));
            }
        }
    }
    places.into_iter().collect()
}
