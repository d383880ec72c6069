//! The leader's decisions about replicated volumes: where the copies are, and when an epoch ends.
//!
//! The volumes of one task, and those of one stack on one node, form a *group*. A pass that changes a
//! record changes nothing else, so the other stages read the records from the state.

mod adoption;
mod creation;
mod failover;
mod group;
mod grouping;
mod later_writes;
mod local_points;
mod moves;
pub(super) mod orders;
mod points;
pub(super) mod release_points;
mod replicas;
pub(crate) mod requests;
pub(super) mod restores;
mod status;
pub(super) mod tasks;

use super::*;
use group::Group;
use skep_model::replication::{
    Adoption, CopyReport, Epoch, FailoverLog, Fault, LinkReport, Move, Options, Origin, PointOrder,
    PointPolicy, Position, Promotion, ReleaseLog, ReplicatedVolume, StorageNotes, Synced,
    VolumeNotes, lag_text,
};

/// What the planner remembers between passes.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// When a group may try again to move to a node to which that has failed.
    retries: BTreeMap<(String, NodeId), Millis>,
    /// When this leader first saw the present stage of each order for a point.
    orders: BTreeMap<u64, Millis>,
    /// Since when no release has needed each local point.
    spare_points: BTreeMap<u64, Millis>,
    /// Since when the old primary of each failover has been back without later writes.
    returns: BTreeMap<String, Millis>,
    /// When to review the groups if no event occurs first.
    pub(super) due: Option<Millis>,
}

impl Timers {
    /// Returns true if `time` has come, and otherwise schedules a review for it.
    fn has_passed(&mut self, now: Millis, time: Millis) -> bool {
        if time > now {
            self.due = self.due.into_iter().chain([time]).min();
        }
        time <= now
    }
}

/// What a replica has stored about its content. The newer one is the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReplicaAge {
    epoch: u64,
    /// By the clock of that epoch's primary.
    changed: WallTime,
}

impl<'a> PlanInput<'a> {
    fn is_up(&self, node: &NodeId) -> bool {
        self.reaches.of(node) == NodeLiveness::Up
            && self
                .reaches
                .storage(node)
                .is_some_and(|it| it.copies.is_some())
    }

    /// Returns what a node last reported of its copy.
    fn copy(&self, node: &NodeId, volume: &str) -> Option<&'a CopyReport> {
        self.reaches.storage(node)?.copies.as_ref()?.get(volume)
    }

    /// Returns `None` if the node has not reported yet.
    fn notes(&self, node: &NodeId) -> Option<&'a StorageNotes> {
        self.reaches.storage(node)?.notes.as_ref()
    }

    fn point_count(&self, node: &NodeId, volume: &str) -> usize {
        self.volume_notes(node, volume)
            .map_or(0, |notes| notes.points)
    }

    /// Returns true if a replica of the volume could take a point now.
    fn has_replica_for_point(&self, volume: &str, record: &ReplicatedVolume) -> bool {
        record.replicas.iter().any(|node| {
            let copy = self.copy(node, volume);
            self.is_up(node)
                && self.notes(node).is_some()
                && copy.is_some_and(|copy| copy.held.replica.is_some())
        })
    }

    fn volume_notes(&self, node: &NodeId, volume: &str) -> Option<&'a VolumeNotes> {
        self.notes(node)?.volumes.get(volume)
    }

    fn copies(self, volume: &str) -> impl Iterator<Item = (&'a Node, &'a CopyReport)> {
        self.reaches
            .holders()
            .filter_map(move |(node, copies)| Some((self.state.node(node)?, copies.get(volume)?)))
    }

    /// Returns what the primary last reported of the replica on `node`.
    fn link(
        &self,
        volume: &str,
        record: &ReplicatedVolume,
        node: &NodeId,
    ) -> Option<&'a LinkReport> {
        self.primary_copy(volume, record)?.links.get(node)
    }

    fn primary_copy(&self, volume: &str, record: &ReplicatedVolume) -> Option<&'a CopyReport> {
        self.copy(&record.primary, volume).filter(|it| {
            it.held
                .primary
                .is_some_and(|mark| mark.epoch == record.epoch)
        })
    }

    /// Returns why `node` could not take its step in the record's epoch.
    fn step_error(
        &self,
        volume: &str,
        record: &ReplicatedVolume,
        node: &NodeId,
    ) -> Option<&'a str> {
        let (epoch, error) = self.copy(node, volume)?.error.as_ref()?;
        (*epoch == record.epoch).then_some(error)
    }

    /// Returns when the primary of this epoch last had exactly the content of the replica on `node`.
    fn synced(&self, volume: &str, record: &ReplicatedVolume, node: &NodeId) -> Option<Synced> {
        let copy = self.copy(node, volume)?;
        let position = copy.held.replica.filter(|it| it.epoch == record.epoch)?;
        let sent = self.link(volume, record, node).and_then(|it| it.committed);
        sent.filter(|(round, _)| position.includes(*round))
            .map(|(_, time)| time)
            .max(copy.synced)
    }

    /// Returns the replicas that are up and complete, the newest first. What each has stored decides,
    /// because no lag is known after a power cut.
    fn newest_replicas(
        &self,
        volume: &str,
        record: &ReplicatedVolume,
    ) -> Vec<(&'a Node, ReplicaAge)> {
        let replicas = self
            .copies(volume)
            .filter(|(node, _)| node.id != record.primary && self.is_up(&node.id));
        let mut all: Vec<_> = replicas
            .filter_map(|(node, copy)| {
                let epoch = copy.held.replica?.epoch;
                let age = ReplicaAge {
                    epoch: epoch.number,
                    changed: copy.changed,
                };
                let is_known =
                    record.replicas.contains(&node.id) && epoch.volume == record.epoch.volume;
                is_known.then_some((node, age))
            })
            .collect();
        // A step of the primary's clock can make the stored times lie, and a known lag cannot.
        let synced = |node: &Node| self.synced(volume, record, &node.id);
        let knows_lags = all.iter().all(|(node, _)| synced(node).is_some());
        all.sort_by_key(|(node, age)| {
            std::cmp::Reverse((synced(node).filter(|_| knows_lags), *age))
        });
        all
    }

    /// Returns a replica that has writes which the primary has lost, as after a card's restore.
    fn newer_replica(&self, volume: &str, record: &ReplicatedVolume) -> Option<&'a NodeId> {
        let mut links = self.primary_copy(volume, record)?.links.iter();
        let newer = links.find(|(_, link)| matches!(link.fault, Some((Fault::PrimaryIsOlder, _))));
        newer.map(|(node, _)| node)
    }

    fn node_name(&self, node: &NodeId) -> String {
        self.state
            .node(node)
            .map_or(node.as_str(), Node::display_name)
            .to_owned()
    }
}

/// Returns the changes of records that are due.
pub(super) fn review(
    input: PlanInput<'_>,
    random: &mut Random,
    timers: &mut Timers,
) -> Vec<Change> {
    timers.due = None;
    timers.retries.retain(|_, time| *time > input.now);
    // First, so that the groups have their options before services are fenced for them.
    let mut changes = review_groups(input, random, timers);
    if changes.is_empty() {
        changes = crate::state::fencing::revise(input.state);
    }
    if changes.is_empty() {
        changes = orders::advance(input, timers);
        changes.extend(restores::end_holds(input.state));
        changes.extend(restores::take_over_older(input, random));
        changes.extend(local_points::expire(input, timers));
        changes.extend(adoption::review(input, random));
        changes.extend(later_writes::review(input, timers));
    }
    changes
}

fn review_groups(input: PlanInput<'_>, random: &mut Random, timers: &mut Timers) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut records: BTreeMap<&str, ReplicatedVolume> = input.state.records().collect();
    let mut orphans = creation::orphans(input, &records);
    orphans.retain(|name, _| creation::is_needed(input, name));
    records.extend(orphans);
    if records.is_empty() {
        return changes;
    }
    for (name, record) in records.extract_if(.., |_, it| it.is_removed) {
        if creation::is_deleted(input, name, &record) {
            changes.extend(removal(input.state, name));
        }
    }
    let mut pass = scratch_pass(input, random);
    let mut counts = replicas::Counts::of(records.values());
    for mut group in Group::all(input.state, records) {
        if adoption::withdraw(input.state, &mut group) {
            changes.extend(group.changes(input.state).unwrap_or_default());
            continue;
        }
        if let Some(name) = creation::failed_adoption(input, &group) {
            changes.extend(removal(input.state, name));
            continue;
        }
        changes.extend(creation::establish(input, &mut group));
        if !failover::follow_later_epoch(input, &mut group) {
            moves::review(&mut pass, &mut group, timers);
            failover::review(&mut pass, &mut group, timers);
            replicas::review(input, &mut group, &mut counts, timers);
        }
        let of_points = points::review(&mut pass, &group);
        match of_points.and_then(|()| group.changes(input.state)) {
            Ok(more) => changes.extend(more),
            Err(error) => log::error!(
                "cannot record the copies of volume {}: {}",
                group.name(),
                error.message
            ),
        }
    }
    changes.append(&mut pass.plan.changes);
    changes
}

/// Returns the changes that remove all records of a volume.
fn removal(state: &State, name: &str) -> impl Iterator<Item = Change> {
    let all = [
        state.remove_record::<ReplicatedVolume>(name),
        state.remove_record::<PointPolicy>(name),
        state.remove_record::<ReleaseLog>(name),
        state.remove_record::<FailoverLog>(name),
        state.remove_record::<Promotion>(name),
        state.remove_record::<Adoption>(name),
    ];
    all.into_iter().flatten()
}

/// Returns a pass that can tell where a task would fit. Its plan gathers the changes of the records
/// beside the volumes' own.
fn scratch_pass<'a>(input: PlanInput<'a>, random: &'a mut Random) -> PlanPass<'a> {
    let mut pass = PlanPass::new(input, BTreeSet::new(), random);
    host_paths::review(&mut pass);
    pass.plan.changes.clear();
    pass
}

/// Gives the volume's primary to `node`. The previous node becomes a replica.
fn begin_epoch(
    pass: &mut PlanPass<'_>,
    name: &str,
    record: &mut ReplicatedVolume,
    node: &Node,
    origin: Origin,
) {
    // After a restore of the swarm, the nodes may know later epochs than the record.
    let known = record
        .nodes()
        .chain([&node.id])
        .filter_map(|it| pass.input.copy(it, name)?.held.epoch());
    let latest = known
        .filter(|it| it.is_after(record.epoch))
        .map(|it| it.number)
        .max();
    record.epoch.number = latest.unwrap_or(record.epoch.number).saturating_add(1);
    record.epoch.id = pass.random.next_u64();
    set_primary(pass.input.state, record, node);
    record.origin = Some(origin);
}

fn set_primary(state: &State, record: &mut ReplicatedVolume, node: &Node) {
    record
        .replicas
        .insert(std::mem::replace(&mut record.primary, node.id.clone()));
    record
        .replicas
        .retain(|it| *it != node.id && state.node(it).is_some());
    record.released.clear();
    record.primary_name = node.display_name().to_owned();
    record.origin = None;
    record.moving = None;
    record.moved_by = None;
    record.failed_move = None;
}
