//! Assembles a project's timeline on the leader, from its records and from what the nodes hold.
//!
//! Invariant: a node that could not be asked is a warning, and never counts as having nothing.

mod changes;
mod kept;
mod points;

pub(crate) use points::StackPoints;

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use skep_backend::{Peers, Replicas, Volumes};
use skep_base::error::{Error, Result};
use skep_control::engine::View;
use skep_control::state::State;
use skep_model::NodeId;
use skep_model::backup::{BackupLog, DataPlace, LoggedBackup};
use skep_model::replication::{
    Failover, FailoverLog, LocalPoint, ReleaseLog, ReplicatedVolume, RestorePoint, WaysBack,
};
use skep_model::stack::{StackHistory, StackRevision};
use skep_types::timeline::{Entry, EntryKind, Timeline};
use skep_units::shell_word;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn routes<B: Peers + Replicas + Volumes>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.get("/skep/v1/stacks/{name}/timeline", show);
    });
    router.with_target(RouteTarget::AnyNode, kept::routes);
}

/// What the leader's records say of a stack, which may have been removed.
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) history: StackHistory,
    /// Its services differ from those of its current revision.
    is_changed_by_hand: bool,
    pub(crate) has_services: bool,
    pub(crate) is_running: bool,
    is_compose: bool,
    volumes: BTreeSet<String>,
    /// The volumes with files that were taken out of its own.
    set_aside: BTreeSet<String>,
    /// Those of `volumes` that are replicated, each with its releases.
    replicated: BTreeMap<String, ReleaseLog>,
    paths: Vec<DataPlace>,
    /// The point of its data that has no replica.
    pub(crate) local_point: Option<LocalPoint>,
}

impl Project {
    pub(crate) fn read(view: View<'_>, name: String) -> Self {
        let state = view.state();
        let volumes = state.volumes_of_stack(&name);
        let is_replicated = |volume: &&String| {
            let record = state.record::<ReplicatedVolume>(volume);
            record.is_some_and(|record| !record.is_removed)
        };
        let replicated = volumes.iter().filter(is_replicated);
        let replicated =
            replicated.map(|volume| (volume.clone(), state.record(volume).unwrap_or_default()));
        let has_services = !skep_control::stack::progress(view, &name).is_empty();
        let mut paths = view.data_paths();
        paths.retain(|place| place.stack == name);
        Self {
            history: state
                .record(&name)
                .filter(|_| has_services)
                .unwrap_or_default(),
            is_changed_by_hand: skep_control::stack::is_changed_by_hand(state, &name),
            has_services,
            is_running: view.stack_runs(&name),
            // Only the verbs of `compose` reach a stack that has been removed.
            is_compose: state.ways_back(&name).is_project || !has_services,
            replicated: replicated.collect(),
            local_point: state
                .record::<LocalPoint>(&name)
                .filter(|point| point.missed.is_none()),
            set_aside: state.set_aside_volumes(&name),
            volumes,
            paths,
            name,
        }
    }

    pub(crate) fn ways_back(&self) -> WaysBack<'_> {
        WaysBack {
            stack: &self.name,
            is_project: self.is_compose,
        }
    }

    /// Returns the volumes and paths that have no replicas.
    pub(crate) fn unreplicated_places(&self) -> impl Iterator<Item = &String> {
        let volumes = self.volumes.iter();
        let local = volumes.filter(|volume| !self.replicated.contains_key(*volume));
        local.chain(self.paths.iter().map(|place| &place.path))
    }

    /// Returns the local point of each volume and path, by its title.
    pub(crate) fn local_points(&self) -> BTreeMap<String, RestorePoint> {
        let mut points = BTreeMap::new();
        if let Some(LocalPoint {
            label,
            time,
            places,
            ..
        }) = &self.local_point
        {
            for (node, volumes) in places {
                let point = RestorePoint {
                    label: label.clone(),
                    node_id: node.clone(),
                    changed_at: *time,
                    created_at: *time,
                    ..RestorePoint::default()
                };
                points.extend(
                    volumes
                        .iter()
                        .map(|saved| (saved.title().to_owned(), point.clone())),
                );
            }
        }
        points
    }

    /// Returns the nodes that may have its points or its kept files.
    fn nodes(&self, view: View<'_>) -> BTreeSet<NodeId> {
        let state = view.state();
        let mut nodes: BTreeSet<NodeId> =
            self.paths.iter().map(|place| place.node.clone()).collect();
        for location in view.volume_locations() {
            if self.volumes.contains(&location.name) || kept::is_of(self, &location.name) {
                nodes.insert(location.node);
            }
        }
        for volume in self.replicated.keys() {
            let record: ReplicatedVolume = state.record(volume).unwrap_or_default();
            nodes.extend(record.nodes().cloned());
            nodes.extend(view.point_holders(volume));
        }
        nodes.retain(|node| state.node(node).is_some());
        nodes
    }

    /// Returns the entries that need no other node.
    fn recorded_entries(&self, state: &State) -> Vec<Entry> {
        let revisions = self.history.revisions.iter();
        let mut entries: Vec<Entry> = revisions.map(|revision| self.release(revision)).collect();
        let record: skep_model::project::Project = state.record(&self.name).unwrap_or_default();
        entries.extend(changes::entries(&self.name, &record, &self.history));
        for (_, log) in state.records::<FailoverLog>() {
            let failovers = log.failovers.iter();
            let own = failovers.filter(|failover| !failover.volumes.is_disjoint(&self.volumes));
            entries.extend(own.map(failover_entry));
        }
        if self.has_services || !self.volumes.is_empty() || !self.paths.is_empty() {
            entries.extend(backups(state, &self.name));
        }
        entries
    }

    fn release(&self, revision: &StackRevision) -> Entry {
        let rollout = &self.history.rollout;
        let is_current = revision.number == rollout.revision;
        let mut parts = vec![revision.status.as_str().to_owned()];
        let standing = if self.is_changed_by_hand {
            "changed by hand since"
        } else {
            "current"
        };
        parts.extend(is_current.then(|| standing.to_owned()));
        let left = rollout.rolled_back_from.filter(|_| is_current);
        parts.extend(left.map(|left| format!("rolled back from revision {left}")));
        let mut description = format!("{} ({})", parts.join(", "), revision.source);
        if !revision.message.is_empty() {
            description += &format!(": {}", revision.message);
        }
        Entry {
            name: revision.number.to_string(),
            kind: EntryKind::Release,
            time: revision.created_at,
            revision: Some(revision.number),
            status: Some(revision.status),
            is_current: is_current && !self.is_changed_by_hand,
            description,
            ..Entry::default()
        }
    }
}

fn failover_entry(failover: &Failover) -> Entry {
    Entry {
        name: format!("failover-{}", failover.name),
        kind: EntryKind::Failover,
        time: failover.time,
        volumes: failover.volumes.clone(),
        board: failover.from_name.clone(),
        description: failover.summary(),
        advice: failover.remedy(),
        ..Entry::default()
    }
}

/// Returns the backups that have the stack's data.
fn backups(state: &State, stack: &str) -> Vec<Entry> {
    let log: BackupLog = state.record("").unwrap_or_default();
    let own = log.entries.iter();
    let own = own.filter(|backup| backup.stacks.contains(stack));
    own.map(|backup| backup_entry(backup, stack)).collect()
}

fn backup_entry(backup: &LoggedBackup, stack: &str) -> Entry {
    let (description, operand) = match backup.target.as_str() {
        "" => ("written to standard output".to_owned(), "FILE".to_owned()),
        target => (format!("written to {target}"), shell_word(target)),
    };
    Entry {
        name: format!("backup-{}", backup.time.seconds()),
        kind: EntryKind::Backup,
        time: backup.time,
        description,
        advice: format!(
            "unless a later backup has replaced it, `skep backup restore --force {operand} {stack}` returns \
             to it, without the later writes"
        ),
        ..Entry::default()
    }
}

async fn show<B: Peers + Replicas + Volumes>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    let name = call.param("name").to_owned();
    let read = node.view(move |view| {
        view.managed()?;
        let project = Project::read(view, name);
        let entries = project.recorded_entries(view.state());
        let nodes = project.nodes(view);
        Ok::<_, Error>((project, entries, nodes))
    });
    let (project, mut entries, nodes) = read.await?;
    let mut warnings = BTreeSet::new();
    for id in nodes {
        match kept::entries_on(node, id, &project).await {
            Ok(found) => entries.extend(found),
            Err(error) => warnings.extend([error.message]),
        }
    }
    let points = StackPoints::gather(node, &project).await?;
    let is_release = |entry: &Entry| entry.kind == EntryKind::Release;
    for release in entries.iter_mut().filter(|entry| entry.status.is_some()) {
        release.time = points.start_of(&project, release).unwrap_or(release.time);
    }
    entries.extend(points.entries(&project));
    warnings.extend(points.lists.into_values().flat_map(|list| list.warnings));
    entries.sort_by_key(|entry| (entry.time, is_release(entry)));
    Ok(response::json(&Timeline {
        entries,
        warnings: warnings.into_iter().collect(),
    }))
}
