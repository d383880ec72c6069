//! Keeps the record of each volume's and each bound path's data up to date with the nodes' reports,
//! and finds the data that is gone.

use super::*;
use crate::volumes::known::{self, KnownData, Writers};
use crate::volumes::{User, VolumeCopy, VolumeRecord};
use skep_model::backup::BackedUpData;
use skep_model::data_report::{DataReport, data_title};
use skep_model::data_terms::{accept_command, restore_command};
use skep_model::identity::{Comparison, compare};
use skep_units::shell_word;

/// The most records of data that no service mounts. Those that have not changed for longest go first.
const UNUSED_MAX: usize = 512;

fn report<'a>(input: PlanInput<'a>, node: &NodeId) -> Option<&'a DataReport> {
    input.reaches.storage(node)?.data.as_ref()
}

fn was_removed(input: PlanInput<'_>, node: &NodeId, title: &str) -> bool {
    report(input, node).is_some_and(|report| report.has_removed(title))
}

/// Returns true if `node` has the best data that is left of a volume which the node `from` has lost,
/// or has taken along at its removal. A restore has put it there, or it descends from the last backup.
pub(super) fn has_returned(
    input: PlanInput<'_>,
    title: &str,
    from: &NodeId,
    node: &NodeId,
) -> bool {
    let is_gone = from == node || input.state.node(from).is_none();
    let seen = report(input, node).and_then(|report| report.seen.get(title));
    let Some(seen) = seen.filter(|_| is_gone) else {
        return false;
    };
    let backed_up: BackedUpData = input.state.record("").unwrap_or_default();
    let mut saved = backed_up.data.iter().filter(|saved| saved.title == title);
    saved.any(|saved| {
        let Some((own, reference)) = seen.identity.as_ref().zip(saved.identity.as_ref()) else {
            return false;
        };
        seen.is_placed && own.origin() == reference.origin()
            || compare(Some(own), Some(reference)) == Comparison::Newer
    })
}

pub(super) fn review(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let state = input.state;
    let mut records: BTreeMap<&str, KnownData> = state.records().collect();
    let reports = state.nodes();
    let reports = reports.filter_map(|node| Some((&node.id, report(input, &node.id)?)));
    let reports: Vec<_> = reports.collect();
    if records.is_empty() && reports.iter().all(|(_, report)| report.seen.is_empty()) {
        return;
    }
    let stored = records.clone();
    let writers = Writers::new(state);
    for (node, report) in reports {
        for (title, seen) in &report.seen {
            let holder = match state.replicated_volume(title) {
                Some(volume) if volume.primary == *node => NodeId::default(),
                Some(_) => continue,
                None => node.clone(),
            };
            let services = writers.of(title);
            let record = records.entry(title).or_default();
            if !services.is_empty() || record.copies.contains_key(&holder) {
                let copy = record.copies.entry(holder).or_default();
                copy.follow(seen, state.version());
            }
        }
    }
    let titles = stored.keys().copied();
    let mut unused: Vec<&str> = titles
        .filter(|title| writers.of(title).is_empty())
        .collect();
    unused.sort_by_key(|title| std::cmp::Reverse(state.record_version::<KnownData>(title)));
    for title in unused.into_iter().skip(UNUSED_MAX) {
        records.insert(title, KnownData::default());
    }
    for (title, mut record) in records {
        let is_replicated = state.replicated_volume(title).is_some();
        record.copies.retain(|holder, _| {
            if is_replicated {
                return *holder == NodeId::default();
            }
            state.node(holder).is_some() && !was_removed(input, holder, title)
        });
        if record.copies.is_empty() {
            let removal = state.remove_record::<KnownData>(title);
            pass.plan.changes.extend(removal);
        } else if stored.get(title) != Some(&record) {
            match state.put_record(title, &record) {
                Ok(change) => pass.plan.changes.extend(change),
                Err(error) => log::warn!("cannot record the data of {title}: {}", error.message),
            }
        }
    }
}

/// Returns the nodes on which services have had data with this title, and nobody has removed it.
pub(super) fn holders<'a>(input: PlanInput<'a>, title: &str) -> Vec<&'a Node> {
    let record: KnownData = input.state.record(title).unwrap_or_default();
    let nodes = record.copies.keys().filter_map(|id| input.state.node(id));
    let is_known = |node: &&Node| {
        // Each boot empties such a path, so only what the running agent has seen there counts.
        let is_seen = report(input, &node.id).is_some_and(|report| report.seen.contains_key(title));
        (is_seen || !is_volatile_path(title)) && !was_removed(input, &node.id, title)
    };
    nodes.filter(is_known).collect()
}

/// Returns the nodes that have had a local volume which no node has any more.
pub(super) fn lacking_holders<'a>(input: PlanInput<'a>, volume: &str) -> Vec<&'a Node> {
    let state = input.state;
    let storage = |node: &Node| input.reaches.storage(&node.id);
    let lacks = |node: &&Node| storage(node).is_some_and(|storage| storage.lacks(volume));
    // The owner may have moved the volume to another node.
    let has_copy =
        |node: &Node| storage(node).is_some_and(|storage| storage.backing(volume).is_some());
    let mut holders = holders(input, volume);
    if volume.starts_with('/')
        || !holders.iter().all(lacks)
        || state.nodes().any(has_copy)
        || state.replicated_volume(volume).is_some()
    {
        holders.clear();
    }
    holders
}

/// Returns why the service's tasks wait, if they would start on an empty volume in place of one that
/// has disappeared.
pub(super) fn gone_volume(input: PlanInput<'_>, service: &Service) -> Option<String> {
    let state = input.state;
    let name = &service.spec.name;
    let named = volumes::local_mounts(&service.spec.task_template).filter_map(data_title);
    let kept = state.record_ids::<KnownData>(format!("{name}."));
    let kept = kept.filter(|volume| is_kept_volume_of(name, volume));
    named.chain(kept).find_map(|volume| {
        let holder = *lacking_holders(input, volume).first()?;
        let record: KnownData = state.record(volume)?;
        if record.copies.get(&holder.id)?.may_start_empty || !volumes::is_sticky(state, service) {
            return None;
        }
        let host = shell_word(holder.display_name());
        Some(format!(
            "volume {volume} is gone from {host}: put it back and reboot, restore it with `skep \
             volume import --node {host} {volume} BACKUP`, or start empty with `{}`",
            accept_command(name, &service.spec.labels)
        ))
    })
}

/// Returns the node to which the owner has brought the data that a task's slot had on a removed node.
///
/// # Errors
/// No node has that data, so the task waits.
pub(super) fn home_after_removal(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
) -> Result<Option<NodeId>, String> {
    let state = input.state;
    let user = User::of(service, task);
    let mut home = None;
    for volume in volumes::of_task(state, task) {
        let name = &volume.name;
        let record: VolumeRecord = state.record(name).unwrap_or_default();
        // A service that has never run shares the copy that other services have used.
        let shares =
            volume.is_per_slot || volumes::is_single(service) || is_compose(&service.spec.labels);
        let shared = || record.used_copies().next().filter(|_| shares);
        let Some(lost) = record.copy_of(&user).or_else(shared) else {
            continue;
        };
        if state.node(&lost.node).is_some() || !volumes::is_sticky(state, service) {
            continue;
        }
        let has_data = |node: &&Node| {
            let storage = input.reaches.storage(&node.id);
            let is_there = storage.is_some_and(|storage| storage.backing(name).is_some());
            let seen = report(input, &node.id).and_then(|report| report.seen.get(name));
            // A copy that a task has used before is older, unless files have been put into it since.
            let is_filled = |copy: &VolumeCopy| {
                copy.users.is_empty() && seen.is_some_and(|seen| seen.is_placed)
            };
            is_there
                && (record.copy_on(&node.id).is_none_or(is_filled)
                    || has_returned(input, name, &lost.node, &node.id))
        };
        let Some(node) = state.nodes().find(has_data) else {
            return Err(format!(
                "volume {name} was on {}, which has been removed: run `{}`, or start without that \
                 data with `{}`",
                lost.hostname,
                restore_command(&service.spec.labels),
                accept_command(&service.spec.name, &service.spec.labels)
            ));
        };
        home = home.or(Some(node.id.clone()));
    }
    Ok(home)
}

/// Fails if the node lacks a volume that the service's file calls external.
pub(super) fn check_externals(
    input: PlanInput<'_>,
    service: &Service,
    node: &Node,
) -> Result<(), String> {
    let storage = input.reaches.storage(&node.id);
    let mounts = &service.spec.task_template.container_spec.mounts;
    let is_lacking = |name: &&str| {
        let recorded = || {
            input
                .state
                .record::<VolumeRecord>(name)
                .is_some_and(|record| record.copy_on(&node.id).is_some())
        };
        let listed = storage.and_then(|storage| storage.volumes.as_ref());
        let is_there = listed.map_or_else(recorded, |volumes| volumes.contains_key(*name));
        !is_there
            && mounts.iter().any(|mount| mount.source == *name)
            && input.state.replicated_volume(name).is_none()
    };
    match external_volumes(&service.spec.labels).find(is_lacking) {
        None => Ok(()),
        Some(name) => Err(format!(
            "the external volume {name} is not on {host}: create it with `skep --node {host} volume \
             create {name}`, and the options that it needs",
            host = shell_word(node.display_name())
        )),
    }
}

/// Returns true if the task was made before the leader learnt that its node has the wrong data. It may
/// have started on that, as after a boot from an old image of the card.
pub(super) fn may_run_on_wrong_data(state: &State, task: &Assignment) -> bool {
    let copies = known::copies_of(state, task).into_values();
    let mut mismatches = copies.filter_map(|copy| copy.mismatch);
    mismatches.any(|mismatch| task.born <= mismatch.since)
}
