//! Keeps the identities of datasets up to date with the nodes' reports,
//! and finds the data that is gone.

use super::*;
use crate::volumes::known::{self, Writers};
use crate::volumes::{Dataset, User, VolumeCopy};
use skep_model::backup::BackedUpData;
use skep_model::data_report::{DataReport, data_title};
use skep_model::data_terms::{accept_command, restore_command};
use skep_model::identity::{Comparison, compare};
use skep_units::shell_word;

/// The most datasets with identities that no service mounts. Those that have not changed for longest go first.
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
    let writers = Writers::new(state);
    let known = state
        .datasets()
        .filter(|(_, dataset)| !dataset.identities.is_empty());
    let mut titles: BTreeSet<&str> = known.map(|(title, _)| title).collect();
    let mut unused: Vec<&str> = titles
        .iter()
        .copied()
        .filter(|title| writers.of(title).is_empty())
        .collect();
    for node in state.nodes() {
        for (title, seen) in report(input, &node.id)
            .iter()
            .flat_map(|report| &report.seen)
        {
            let is_replica = state
                .replicated_volume(title)
                .is_some_and(|volume| volume.primary != node.id);
            let holder = known::holder(state, title, &node.id);
            let is_known = state.dataset(title).identities.contains_key(&holder);
            if !is_replica && (is_known || !writers.of(title).is_empty()) {
                let copy = pass
                    .datasets
                    .edit(title)
                    .identities
                    .entry(holder)
                    .or_default();
                copy.follow(seen, state.version());
                titles.insert(title);
            }
        }
    }
    for title in titles {
        let is_replicated = state.replicated_volume(title).is_some();
        pass.datasets.edit(title).identities.retain(|holder, _| {
            if is_replicated {
                return *holder == NodeId::default();
            }
            state.node(holder).is_some() && !was_removed(input, holder, title)
        });
    }
    unused.sort_by_key(|title| std::cmp::Reverse(state.record_version::<Dataset>(title)));
    for title in unused.into_iter().skip(UNUSED_MAX) {
        pass.datasets.edit(title).identities.clear();
    }
}

/// Returns the nodes on which services have had data with this title, and nobody has removed it.
pub(super) fn holders<'a>(input: PlanInput<'a>, title: &str) -> Vec<&'a Node> {
    let nodes = input
        .state
        .dataset(title)
        .identities
        .keys()
        .filter_map(|id| input.state.node(id));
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
    let kept = state.kept_datasets(name).map(|(volume, _)| volume);
    named.chain(kept).find_map(|volume| {
        let holder = *lacking_holders(input, volume).first()?;
        if state
            .dataset(volume)
            .identities
            .get(&holder.id)?
            .may_start_empty
            || !volumes::is_sticky(state, service)
        {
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
        let record = state.dataset(name);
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
        let recorded = || input.state.dataset(name).copy_on(&node.id).is_some();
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

/// Returns true if the task was made before the leader learnt that its node has the wrong data. Its container
/// may have started on that data, for example after a boot from an old image of the card.
pub(super) fn may_run_on_wrong_data(state: &State, task: &Assignment) -> bool {
    let copies = known::copies_of(state, task).into_values();
    let mut mismatches = copies.filter_map(|copy| copy.mismatch);
    mismatches.any(|mismatch| task.born <= mismatch.since)
}
