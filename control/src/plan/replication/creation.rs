//! The first and the last record of a volume.
//!
//! Invariant: a volume starts empty only if no node is known to have data under its name.

use super::*;
use crate::state::DatasetDrafts;

/// The most replicated volumes of a swarm. Their records stay far below their quota, so that a
/// failover always fits.
const VOLUMES_MAX: usize = 256;

/// Returns the record that the nodes' copies imply, for a volume that the swarm does not know: it
/// was founded again, or restored from an older backup.
fn recovered(input: PlanInput<'_>, name: &str) -> Option<ReplicatedVolume> {
    let removed = input
        .state
        .record::<ReplicatedVolume>(name)
        .map(|it| it.epoch.volume);
    let copies = input
        .copies(name)
        .filter_map(|(node, it)| Some((node, it.held.epoch()?, it.held.primary)));
    let copies: Vec<_> = copies.filter(|it| Some(it.1.volume) != removed).collect();
    let (node, epoch, mark) = *copies
        .iter()
        .max_by_key(|it| (it.1.number, it.2.is_some()))?;
    let holders = copies.iter().filter(|it| it.1.volume == epoch.volume);
    let mut record = ReplicatedVolume {
        group: name.to_owned(),
        epoch,
        primary_name: "an unknown node".into(),
        replicas: holders.map(|it| it.0.id.clone()).collect(),
        ..ReplicatedVolume::default()
    };
    record.options.copies = record.options.copies.max(record.replicas.len());
    if mark.is_some_and(|it| it.epoch == epoch) {
        set_primary(input.state, &mut record, node);
    }
    Some(record)
}

/// Returns the implied records of the volumes that are not among `stored`.
pub(super) fn orphans<'a>(
    input: PlanInput<'a>,
    stored: &BTreeMap<&str, ReplicatedVolume>,
) -> BTreeMap<&'a str, ReplicatedVolume> {
    let names = input
        .reaches
        .holders()
        .flat_map(|it| it.1.keys())
        .map(String::as_str);
    let unknown = names.filter(|name| stored.get(name).is_none_or(|it| it.is_removed));
    unknown
        .filter_map(|name| Some((name, recovered(input, name)?)))
        .collect()
}

/// Returns true if a task mounts the orphan `name`. It must get that data, whatever driver it names,
/// unless it still has the local volume that it ran with.
pub(super) fn is_needed(input: PlanInput<'_>, name: &str) -> bool {
    let state = input.state;
    let local = state.dataset(name);
    let has_local = local.used_copies().any(|copy| {
        let listed = input
            .reaches
            .storage(&copy.node)
            .filter(|it| it.volumes.is_some());
        let is_same = listed.is_none_or(|it| {
            !it.lacks(name)
                && copy
                    .created
                    .is_none_or(|time| it.created(name) == Some(time))
        });
        is_same
            && state.node(&copy.node).is_some()
            && input.copy(&copy.node, name).is_none()
            && local.separations.iter().all(|it| it.from != it.to)
    });
    let services = state
        .services()
        .filter(|it| volumes::may_have_volumes(it) && !it.spec.mode.is_global());
    !has_local
        && services.flat_map(|it| group::users(state, it)).any(|user| {
            let prefix = kept_volume_prefix(&user.service.spec.name, user.next.slot);
            let keeps = skep_model::replication::keeps_volumes(&user.service.spec.labels);
            keeps && name.starts_with(&prefix)
                || volumes::mounted(state, &user.next).any(|(_, volume)| volume.name == name)
        })
}

/// Returns the first record of a volume: on the node that has its data, or else on `preferred`.
///
/// # Errors
/// Says why it cannot be created now.
pub(super) fn first_record(
    pass: &mut PlanPass<'_>,
    name: &str,
    preferred: &Node,
    options: Options,
    labels: Labels,
) -> Result<ReplicatedVolume, String> {
    let input = pass.input;
    let state = pass.input.state;
    replication_is_possible(pass, name)?;
    if let Some(record) = recovered(input, name) {
        return Ok(ReplicatedVolume {
            options,
            labels,
            ..record
        });
    }
    let local = state.dataset(name);
    let is_used = |node: &Node| local.used_copies().any(|it| it.node == node.id);
    let holders = state.nodes().filter(|node| {
        let listed = input
            .reaches
            .storage(&node.id)
            .and_then(|it| it.volumes.as_ref());
        let is_removed = input
            .copy(&node.id, name)
            .is_some_and(|it| it.held.primary.is_some());
        !is_removed && listed.map_or_else(|| is_used(node), |it| it.contains_key(name))
    });
    let holder = holders.max_by_key(|it| (is_used(it), it.id == preferred.id));
    let node = holder.unwrap_or(preferred);
    let mut record = ReplicatedVolume {
        options,
        labels,
        group: name.to_owned(),
        ..ReplicatedVolume::default()
    };
    record.epoch.volume = pass.random.next_u64();
    begin_epoch(
        pass,
        name,
        &mut record,
        node,
        holder.map_or(Origin::Empty, |_| Origin::Directory),
    );
    Ok(record)
}

fn replication_is_possible(pass: &PlanPass<'_>, name: &str) -> Result<(), String> {
    let input = pass.input;
    let state = pass.input.state;
    skep_model::replication::check_name(name)?;
    if state.records::<ReplicatedVolume>().count() + pass.replicated.len() >= VOLUMES_MAX {
        return Err(format!(
            "the limit \"replicated volumes\" is {VOLUMES_MAX}: remove one before adding {name}"
        ));
    }
    all_have_reported(input, name)
}

/// Fails while a node that is not down may have data under this name, unknown to the leader.
pub(super) fn all_have_reported(input: PlanInput<'_>, name: &str) -> Result<(), String> {
    let state = input.state;
    let removed = state.record::<ReplicatedVolume>(name);
    let is_awaited = |node: &&Node| {
        let is_deleting = removed
            .as_ref()
            .is_some_and(|it| holds(input, &node.id, name, it));
        input.reaches.of(&node.id) != NodeLiveness::Down && (!input.is_up(&node.id) || is_deleting)
    };
    state.nodes().find(is_awaited).map_or(Ok(()), |node| {
        Err(format!(
            "waits for {} to report whether it has volume {name}",
            node.display_name()
        ))
    })
}

/// Notes the primaries that their node has made. Returns the changes that forget them as local volumes.
pub(super) fn establish(input: PlanInput<'_>, group: &mut Group<'_>) -> Vec<Change> {
    let is_made = |(name, record): &(&str, ReplicatedVolume)| {
        record.origin.is_none() || input.primary_copy(name, record).is_some()
    };
    if !group.volumes.iter().all(is_made) {
        return Vec::new();
    }
    group.records().for_each(|it| it.origin = None);
    let mut datasets = DatasetDrafts::new(input.state);
    for (name, _) in &group.volumes {
        datasets.edit(name).copies.clear();
    }
    // The records shrink, so their quota cannot refuse them.
    datasets.take_changes().flatten().collect()
}

/// Returns a volume that never had a primary, and should be planned anew or stay local.
pub(super) fn failed_adoption<'a>(input: PlanInput<'_>, group: &Group<'a>) -> Option<&'a str> {
    let has_failed = |(name, record): &&(&str, ReplicatedVolume)| {
        let node = &record.primary;
        let is_gone = match record.origin {
            // Its node may have made the copy. Without the record, that would later pass for the data.
            Some(Origin::Empty) if input.state.is_being_adopted(name) => false,
            Some(Origin::Empty) => input.reaches.of(node) == NodeLiveness::Down,
            Some(Origin::Directory) => input
                .reaches
                .storage(node)
                .is_some_and(|it| it.volumes.is_some() && it.backing(name).is_none()),
            _ => return false,
        };
        let is_withdrawn =
            input.step_error(name, record, node).is_some() && !group.declared.contains(name);
        record.epoch.number == 1 && (is_gone || is_withdrawn || input.state.node(node).is_none())
    };
    group.volumes.iter().find(has_failed).map(|it| it.0)
}

fn holds(input: PlanInput<'_>, node: &NodeId, name: &str, record: &ReplicatedVolume) -> bool {
    input.copy(node, name).is_some_and(|it| {
        !it.held.is_empty()
            && it
                .held
                .epoch()
                .is_none_or(|epoch| !epoch.is_after(record.epoch))
    })
}

/// Returns true if every node of a removed volume has deleted its copy and its restore points.
pub(super) fn is_deleted(input: PlanInput<'_>, name: &str, record: &ReplicatedVolume) -> bool {
    let mut nodes = record
        .nodes()
        .chain(&record.released)
        .filter(|it| input.state.node(it).is_some());
    let mut holders = input
        .reaches
        .holders()
        .filter(|(node, _)| input.is_up(node));
    let has_points = |node: &NodeId| {
        input
            .volume_notes(node, name)
            .is_some_and(|notes| notes.points > 0 || notes.is_busy)
    };
    nodes.all(|it| input.is_up(it) && !holds(input, it, name, record))
        && !holders.any(|(node, _)| has_points(node))
}
