//! Decides on the replicated volumes of a backup. Those of one group go to one node.

use super::*;
use skep_model::backup::HeldCopy;
use skep_model::replication::{Origin, Position};

struct Member<'a> {
    number: usize,
    volume: &'a SavedVolume,
    record: ReplicatedVolume,
}

/// A survivor's complete replicas of a group.
struct Replicas<'a> {
    node: &'a Node,
    /// In the order of the group.
    positions: Vec<Position>,
    latest_epoch: u64,
    latest_change: WallTime,
}

pub(super) fn decide(draft: &mut Draft<'_>) -> Result<(), ApiError> {
    let mut random = Random::new(draft.input.seed);
    let mut groups: BTreeMap<(String, NodeId), Vec<Member<'_>>> = BTreeMap::new();
    for (number, volume) in draft.input.volumes.iter().enumerate() {
        if let Some(record) = draft.replicated_record(volume) {
            let key = (record.group.clone(), record.primary.clone());
            groups.entry(key).or_default().push(Member {
                number,
                volume,
                record,
            });
        }
    }
    for group in groups.into_values() {
        let is_available = |member: &Member<'_>| draft.input.available.contains(&member.number);
        let primary = group
            .iter()
            .find_map(|member| surviving_primary(draft, member));
        if let Some(node) = primary {
            let host = node.display_name();
            draft.plan.notes.extend(group.iter().map(|member| {
                let name = &member.volume.name;
                format!("Volume {name} stays on {host}, which has newer data")
            }));
        } else if let Some(replicas) = newer_replicas(draft, &group) {
            promote(draft, group, &replicas, &mut random)?;
        } else if group.iter().all(is_available) {
            adopt(draft, group, &mut random)?;
        } else {
            for member in &group {
                draft.warn_of_missing(member.volume);
            }
        }
    }
    Ok(())
}

/// Returns what a survivor has of the member's lineage.
fn copy_on(survivor: &Survivor, member: &Member<'_>) -> Option<HeldCopy> {
    let copy = *survivor.copies.get(&member.volume.name)?;
    (copy.held.epoch()?.volume == member.record.epoch.volume).then_some(copy)
}

/// Returns the survivor that has the primary. The leader follows it if the volume has moved there.
fn surviving_primary<'a>(draft: &Draft<'a>, member: &Member<'_>) -> Option<&'a Node> {
    let record = &member.record;
    let has_primary = |(node, survivor): &(&NodeId, &Survivor)| {
        let mark = copy_on(survivor, member).and_then(|copy| copy.held.primary);
        let is_current = mark.is_some_and(|mark| !record.epoch.is_after(mark.epoch));
        // The record is believed if its node has yet to make the primary.
        is_current || **node == record.primary && record.origin.is_some()
    };
    let holders = draft.input.survivors.iter().filter(has_primary);
    holders
        .filter_map(|(node, _)| draft.state.node(node))
        .next()
}

/// Returns the newest replicas on a survivor, if they have writes that the backup may lack.
fn newer_replicas<'a>(draft: &Draft<'a>, group: &[Member<'_>]) -> Option<Replicas<'a>> {
    let is_trusted = draft.state.cluster()?.worker_access() == WorkerAccess::Full;
    let candidates = draft.input.survivors.iter().filter_map(|(id, survivor)| {
        let mut replicas = Replicas {
            node: draft.state.node(id)?,
            positions: Vec::new(),
            latest_epoch: 0,
            latest_change: WallTime::NEVER,
        };
        let mut is_newer = false;
        for member in group {
            // A restricted worker's word is not enough to make it a primary.
            if !is_trusted && !member.record.nodes().any(|node| node == id) {
                return None;
            }
            let copy = copy_on(survivor, member)?;
            let position = copy.held.replica?;
            is_newer |= position.epoch.is_after(member.record.epoch)
                || position.epoch == member.record.epoch && copy.changed > member.volume.current_at;
            replicas.positions.push(position);
            replicas.latest_epoch = replicas.latest_epoch.max(position.epoch.number);
            replicas.latest_change = replicas.latest_change.max(copy.changed);
        }
        is_newer.then_some(replicas)
    });
    candidates.max_by_key(|replicas| (replicas.latest_epoch, replicas.latest_change))
}

/// Makes a survivor's replicas the primaries, as a failover does.
fn promote(
    draft: &mut Draft<'_>,
    group: Vec<Member<'_>>,
    replicas: &Replicas<'_>,
    random: &mut Random,
) -> Result<(), ApiError> {
    let host = replicas.node.display_name();
    // The task would start on the survivor with an empty local volume, so the user must act first.
    let left_behind = local_volume_beside(draft, &group);
    for (mut member, position) in group.into_iter().zip(&replicas.positions) {
        let name = &member.volume.name;
        if let Some(local) = &left_behind {
            draft.plan.warnings.push(format!(
                "the replica of volume {name} on {host} is newer than the backup, and its service also needs the local volume {local}: run `skep volume export {local} | skep volume import --node {host} {local} -`, and then `skep volume promote {name} {host}`"
            ));
            continue;
        }
        let record = &mut member.record;
        record.epoch.number = record.epoch.number.max(replicas.latest_epoch);
        record.replicas.insert(record.primary.clone());
        record.replicas.remove(&replicas.node.id);
        let origin = Origin::Replica(*position);
        begin_epoch(record, &replicas.node.id, host, origin, random);
        draft.changes.extend(draft.state.put_record(name, record)?);
        draft.plan.notes.push(format!(
            "Volume {name} continues from its replica on {host}, which has newer data"
        ));
    }
    Ok(())
}

/// Returns a local volume that a task on a lost node mounts together with the group.
fn local_volume_beside(draft: &Draft<'_>, group: &[Member<'_>]) -> Option<String> {
    let state = draft.state;
    let is_member = |name: &str| group.iter().any(|member| member.volume.name == name);
    let users = state.assignments().filter(|task| {
        task.node.as_ref().is_some_and(|node| draft.is_lost(node))
            && volumes::mounted(state, task).any(|(_, volume)| is_member(&volume.name))
    });
    let mut local = users.flat_map(|task| volumes::of_task(state, task));
    local.next().map(|volume| volume.name)
}

/// Makes the restored directories the primaries.
fn adopt<'a>(
    draft: &mut Draft<'a>,
    group: Vec<Member<'a>>,
    random: &mut Random,
) -> Result<(), ApiError> {
    for mut member in group {
        let record = &mut member.record;
        // Rounds overwrite only replicas of their own lineage. With a new one, each node that still
        // has a copy, or returns with one, keeps it as `NAME.diverged-N`.
        record.epoch.volume = random.next_u64();
        record.replicas.clear();
        let hostname = draft.input.hostname;
        begin_epoch(record, draft.own, hostname, Origin::Directory, random);
        let volume = member.volume;
        let change = draft.state.put_record(&volume.name, record)?;
        draft.changes.extend(change);
        draft.take(member.number, volume, &volume.node);
    }
    Ok(())
}

fn begin_epoch(
    record: &mut ReplicatedVolume,
    node: &NodeId,
    hostname: &str,
    origin: Origin,
    random: &mut Random,
) {
    record.epoch.number = record.epoch.number.saturating_add(1);
    record.epoch.id = random.next_u64();
    record.primary = node.clone();
    hostname.clone_into(&mut record.primary_name);
    record.origin = Some(origin);
    record.released.clear();
    record.moving = None;
    record.moved_by = None;
    record.failed_move = None;
}
