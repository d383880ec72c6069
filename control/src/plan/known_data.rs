//! Keeps the record of each volume's and each bound path's data up to date with the nodes' reports,
//! and finds the data that is gone.

use super::*;
use crate::volumes::known::{KnownData, Writers};
use skep_model::backup::BackedUpData;
use skep_model::data_report::{DataReport, data_title};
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
                let tasks = services.iter().map(|service| &service.spec.task_template);
                let forced_updates = tasks.map(|task| task.force_update % RESTART_UNIT).sum();
                let copy = record.copies.entry(holder).or_default();
                copy.follow(seen, forced_updates);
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

/// Returns why the service's tasks wait, if they would start on an empty volume in place of one that
/// has disappeared.
pub(super) fn gone_volume(input: PlanInput<'_>, service: &Service) -> Option<String> {
    let state = input.state;
    let name = &service.spec.name;
    let named = volumes::local_mounts(&service.spec.task_template).filter_map(data_title);
    let kept = state.record_ids::<KnownData>(format!("{name}."));
    let kept = kept.filter(|volume| is_kept_volume_of(name, volume));
    let titles = named.chain(kept).filter(|title| !title.starts_with('/'));
    for volume in titles {
        let holders = holders(input, volume);
        let lacks = |node: &Node| {
            let storage = input.reaches.storage(&node.id);
            storage.is_some_and(|storage| storage.lacks(volume))
        };
        let has_copy = |node: &Node| {
            let storage = input.reaches.storage(&node.id);
            storage.is_some_and(|storage| storage.backing(volume).is_some())
        };
        // The owner may have moved the volume to another node.
        if let Some(holder) = holders.first()
            && holders.iter().copied().all(lacks)
            && !state.nodes().any(has_copy)
            && state.replicated_volume(volume).is_none()
            && volumes::is_sticky(state, service)
        {
            let host = shell_word(holder.display_name());
            return Some(format!(
                "volume {volume} is gone from {host}: put it back and reboot, restore it with `skep \
                 volume import --node {host} {volume} BACKUP`, or start empty with `skep --node \
                 {host} volume create {volume}`"
            ));
        }
    }
    None
}
