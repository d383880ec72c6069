//! Shows which nodes hold which volumes, and which cannot write to their disks.

use super::*;
use crate::state::Change;
use crate::state::records::{DATASET, HOST_PATH, REPLICATED_VOLUME, Record as _};
use crate::volumes::{self, Dataset};
use skep_model::replication::{CopyReport, Fault, ReplicatedVolume};

/// One node's copy of a local volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeLocation {
    pub name: String,
    pub node: NodeId,
    /// The services that last ran with this copy.
    pub services: BTreeSet<String>,
    /// A service has last run with this copy, even if that has been removed since.
    pub was_used: bool,
    /// One for each task that runs with this copy and has left its data on another node, and for each
    /// replica that is newer.
    pub warnings: BTreeSet<String>,
    /// It is the primary of a replicated volume.
    pub is_replicated: bool,
}

impl View<'_> {
    /// Returns the copies of all local volumes. Only the leader knows those that no task has used.
    pub fn volume_locations(&self) -> Vec<VolumeLocation> {
        let state = self.state;
        let mut all: BTreeMap<(String, NodeId), VolumeLocation> = BTreeMap::new();
        for (node, storage) in self.storage.into_iter().flatten() {
            let local = storage
                .volumes
                .iter()
                .flatten()
                .filter(|(_, it)| it.backing == VolumeBacking::Local);
            all.extend(
                local.map(|(name, _)| ((name.clone(), node.clone()), VolumeLocation::default())),
            );
        }
        for (name, record) in state.datasets() {
            for copy in record
                .copies
                .iter()
                .filter(|it| state.node(&it.node).is_some())
            {
                let location = all.entry((name.to_owned(), copy.node.clone())).or_default();
                location.was_used = !copy.users.is_empty();
                location.services.extend(
                    copy.users
                        .iter()
                        .map(|user| user.service.clone())
                        .filter(|it| state.service_named(it).is_some()),
                );
            }
        }
        self.locate_primaries(&mut all);
        for task in state
            .assignments()
            .filter(|task| task.desired <= TaskState::Complete)
        {
            let Some(node) = &task.node else {
                continue;
            };
            let Some(service) = state.service(&task.service) else {
                continue;
            };
            let name = &service.spec.name;
            // The records have no tasks of global services, which never move.
            for volume in volumes::of_task(state, task)
                .into_iter()
                .filter(|_| task.slot == 0)
            {
                all.entry((volume.name, node.clone()))
                    .or_default()
                    .services
                    .insert(name.clone());
            }
            for (volume, separation) in volumes::separations(state, task) {
                let warning = format!("{name}.{} {}", task.slot, separation.message(&volume));
                all.entry((volume, node.clone()))
                    .or_default()
                    .warnings
                    .insert(warning);
            }
        }
        all.into_iter()
            .map(|((name, node), it)| VolumeLocation { name, node, ..it })
            .collect()
    }

    /// Lists each replicated volume on the node of its current primary.
    fn locate_primaries(&self, all: &mut BTreeMap<(String, NodeId), VolumeLocation>) {
        let state = self.state;
        for (name, record) in state.records::<ReplicatedVolume>() {
            let is_former = |node: &NodeId| {
                let copy = self
                    .storage
                    .and_then(|it| it.get(node)?.copies.as_ref()?.get(name));
                copy.is_some_and(|it| it.held.primary.is_some())
            };
            all.retain(|(other, node), _| other != name || !is_former(node));
            if record.is_removed {
                continue;
            }
            let users = state.services().filter(|it| {
                volumes::local_mounts(&it.spec.task_template).any(|mount| mount.source == name)
                    || volumes::kept_volumes(state, it, 1).any(|kept| kept == name)
            });
            let doubts = self.newer_replicas(name, &record).into_iter().map(|host| {
                format!(
                    "its replica on {host} is newer than its primary on {}: choose the copy to keep \
                     with `skep volume promote {name} NODE`",
                    record.primary_name
                )
            });
            let location = all
                .entry((name.to_owned(), record.primary.clone()))
                .or_default();
            location.warnings.extend(doubts);
            location.is_replicated = true;
            location
                .services
                .extend(users.map(|it| it.spec.name.clone()));
        }
    }

    fn copy_report(&self, node: &NodeId, volume: &str) -> Option<&CopyReport> {
        self.storage?.get(node)?.copies.as_ref()?.get(volume)
    }

    /// Returns the hosts with writes that the primary lacks, as after the return of an old card.
    fn newer_replicas(&self, volume: &str, record: &ReplicatedVolume) -> Vec<&str> {
        let primary = self.copy_report(&record.primary, volume);
        let is_newer = |node: &&Node| {
            let link = primary.and_then(|primary| primary.links.get(&node.id));
            let copy = self.copy_report(&node.id, volume);
            let epoch = copy.and_then(|copy| copy.held.epoch());
            link.is_some_and(|link| matches!(link.fault, Some((Fault::PrimaryIsOlder, _))))
                || epoch.is_some_and(|epoch| epoch.is_after(record.epoch))
        };
        let nodes = self.state.nodes().filter(is_newer);
        nodes.map(Node::display_name).collect()
    }

    /// Returns true if some primary has yet to compare itself with a replica, as just after a boot.
    pub fn has_unchecked_primary(&self) -> bool {
        let mut records = self.state.records::<ReplicatedVolume>();
        records.any(|(name, record)| {
            let primary = self.copy_report(&record.primary, name);
            let is_unchecked = |replica: &NodeId| {
                let link = primary.and_then(|primary| primary.links.get(replica));
                let has_begun = link.is_some_and(|link| {
                    link.committed.is_some() || link.fault.is_some() || link.progress.is_some()
                });
                !has_begun && !self.is_down(replica)
            };
            !record.is_removed
                && !self.is_down(&record.primary)
                && record.replicas.iter().any(is_unchecked)
        })
    }

    /// Describes the damage that `reporter` has noted of a volume.
    pub(crate) fn volume_damage(
        &self,
        reporter: &NodeId,
        name: &str,
        damage: &[skep_model::replication::Damage],
    ) -> Vec<volumes::damage::DamageFinding> {
        volumes::damage::findings(self.state, reporter, name, damage)
    }

    /// Returns the damaged files that a primary has noted of its own copy. Only the leader knows them.
    pub fn damaged_files(&self, node: &NodeId, volume: &str) -> Vec<String> {
        let storage = self.storage.and_then(|storage| storage.get(node));
        let notes = storage.and_then(|storage| storage.notes.as_ref()?.volumes.get(volume));
        let damage = notes.into_iter().flat_map(|notes| &notes.damage);
        let own = damage.filter(|damage| damage.node == *node);
        own.map(|damage| damage.path.clone()).collect()
    }

    /// Returns the records that the leader has sent. The pointer changes when they do.
    pub fn node_records(&self) -> &NodeRecords {
        self.node_records
    }

    /// Returns the swarm's replicated volumes by name, on any node.
    pub fn replicated_volumes(&self) -> BTreeMap<String, ReplicatedVolume> {
        self.node_records_of()
    }

    /// Returns the records of one kind that the leader has sent, by their IDs.
    pub fn node_records_of<T: crate::state::records::Record>(&self) -> BTreeMap<String, T> {
        let records = self.node_records.iter();
        let own = records.filter_map(|(key, bytes)| Some((T::KIND.id(key)?, bytes)));
        own.filter_map(|(id, bytes)| Some((id.to_owned(), T::from_bytes(bytes)?)))
            .collect()
    }

    /// Returns the nodes that have restore points of a volume. Only the leader knows them.
    pub fn point_holders(&self, volume: &str) -> Vec<NodeId> {
        let holders = self.storage.into_iter().flatten().filter(|(_, storage)| {
            let notes = storage
                .notes
                .as_ref()
                .and_then(|notes| notes.volumes.get(volume));
            notes.is_some_and(|notes| notes.points > 0)
        });
        holders.map(|(node, _)| node.clone()).collect()
    }

    /// Returns the number of restore points that each node has of each volume. Only the leader knows
    /// them.
    pub fn point_counts(&self) -> Vec<(&NodeId, &String, usize)> {
        let all = self
            .storage
            .into_iter()
            .flatten()
            .flat_map(|(node, storage)| {
                let volumes = storage.notes.iter().flat_map(|notes| &notes.volumes);
                volumes.map(move |(name, notes)| (node, name, notes.points))
            });
        all.filter(|(_, _, count)| *count > 0).collect()
    }

    /// Returns the replicated volumes that the tasks of a stack's revision would mount.
    pub fn stack_volumes(&self, stack: &str, revision: u64) -> BTreeSet<String> {
        let state = self.state;
        let specs = state
            .stack_content(stack, revision)
            .unwrap_or_default()
            .services;
        let mut names = BTreeSet::new();
        for spec in &specs {
            let mounts: Vec<_> = volumes::local_mounts(&spec.task_template).collect();
            names.extend(mounts.iter().map(|mount| mount.source.clone()));
            // Only a task tells the names that a template or the node gives.
            let service = state.service_named(&spec.name).into_iter();
            let tasks = service.flat_map(|service| state.assignments_of(&service.id));
            let all = tasks.flat_map(|task| volumes::all_of(state, task));
            let own = all.filter(|(mount, _)| {
                mount.is_none_or(|mount| mounts.iter().any(|own| own.source == mount.source))
            });
            names.extend(own.map(|(_, volume)| volume.name));
        }
        names.retain(|name| state.replicated_volume(name).is_some());
        names
    }

    /// Returns the host paths that this node is to look for.
    pub fn path_queries(&self) -> Vec<PathQuery> {
        let queries = self.node_records.iter().filter_map(|(key, bytes)| {
            let path = HOST_PATH.id(key)?;
            let record = HostPath::from_bytes(bytes)?;
            let role = record.nodes.get(self.node?);
            (record.is_used || role.is_some()).then(|| PathQuery {
                path: path.to_owned(),
                round: record.round,
                creates: role == Some(&PathRole::Creating),
            })
        });
        queries.collect()
    }

    /// Returns why a node that is ready starts no task.
    pub(crate) fn disk_message(&self, node: &NodeId) -> Option<String> {
        let error = self.storage?.get(node)?.disk_error.as_ref()?;
        let is_ready = self.liveness.state(node) == NodeState::Ready;
        is_ready.then(|| format!("it starts no task until it can write to its disk: {error}"))
    }
}

/// Returns the event of a change that records a task's start without its data.
pub(super) fn separation_event(before: &State, change: &Change, time: WallTime) -> Option<Event> {
    let Change::PutFile(file) = change else {
        return None;
    };
    let record = before.record_change(change)?;
    let name = (*record.kind == DATASET).then_some(record.id)?;
    let known = &before.dataset(name).separations;
    let mut new = Dataset::from_bytes(&file.spec.data)?.separations;
    new.retain(|it| !known.contains(it));
    let messages = new
        .iter()
        .map(|it| format!("{}.{} {}", it.user.service, it.user.slot, it.message(name)));
    let attributes = [
        ("name", name.to_owned()),
        ("node", new.first()?.to.to_string()),
        ("message", messages.collect::<Vec<_>>().join("; ")),
    ];
    Some(Event {
        kind: "volume",
        action: "diverge",
        id: name.to_owned(),
        attributes: attributes
            .map(|(key, value)| (key.to_owned(), value))
            .into(),
        time,
    })
}

/// Returns the event of a change that gives a replicated volume's primary to another node.
pub(super) fn primary_event(before: &State, change: &Change, time: WallTime) -> Option<Event> {
    let Change::PutFile(file) = change else {
        return None;
    };
    let name = REPLICATED_VOLUME.id(&file.id)?;
    let old = before.replicated_volume(name)?;
    let new = ReplicatedVolume::from_bytes(&file.spec.data)?;
    let attributes = [
        ("name", name.to_owned()),
        ("node", new.primary.to_string()),
        ("from", old.primary_name),
        ("to", new.primary_name),
    ];
    (old.primary != new.primary).then(|| Event {
        kind: "volume",
        action: new.moved_by.map_or("promote", |_| "move"),
        id: name.to_owned(),
        attributes: attributes
            .map(|(key, value)| (key.to_owned(), value))
            .into(),
        time,
    })
}
