//! Decides on the directories and files of a backup that services bind in place.

use super::*;
use crate::volumes::data::ServiceData;

pub(super) fn decide(draft: &mut Draft<'_>) {
    let input = draft.input;
    let mut saved: Vec<_> = input.volumes.iter().enumerate().collect();
    // Of several nodes with one path, the one that this node replaces keeps it.
    saved.sort_by_key(|(_, volume)| (volume.hostname != input.hostname, &volume.node));
    for (number, volume) in saved {
        let Some(path) = volume.bound.as_ref().map(|bound| bound.path.as_str()) else {
            continue;
        };
        let hostname = &volume.hostname;
        let plan = &mut draft.plan;
        if input.survivors.contains_key(&volume.node) {
            plan.notes
                .push(format!("{path} stays on {hostname}, which has newer data"));
        } else if !input.available.contains(&number) || draft.taken_paths.contains_key(path) {
            plan.warnings.push(format!(
                "{path} of {hostname} is not restored on this node: bring {hostname} back, or take its files out with `skep backup extract`"
            ));
        } else {
            plan.names.insert(number, volume.name.clone());
            plan.notes
                .push(format!("{path} of {hostname} is restored on this node"));
            draft.taken_paths.insert(path, &volume.node);
        }
    }
    for (service, data) in ServiceData::all(draft.state) {
        for mount in data.mounts.iter().filter(|mount| mount.kind == "volume") {
            take_bound_volume(draft, mount);
        }
        let moved = |node: &NodeId| {
            if are_taken(draft, &data.mounts, node) {
                draft.own.clone()
            } else {
                node.clone()
            }
        };
        let nodes: BTreeSet<NodeId> = data.nodes.iter().map(moved).collect();
        for (title, _) in draft.state.data_mounts(service) {
            let mounts = draft.datasets.edit(title).mounts.iter_mut();
            mounts
                .filter(|mount| mount.service == service)
                .for_each(|mount| mount.nodes.clone_from(&nodes));
        }
    }
}

/// Forgets the lost node's copy of a volume whose options bind a restored path. That copy was only a
/// name for the path, and its record would keep the volume's services waiting for the lost node.
fn take_bound_volume(draft: &mut Draft<'_>, mount: &Mount) {
    let mut nodes = draft.taken_paths.values().copied();
    let Some(from) = nodes.find(|node| are_taken(draft, std::slice::from_ref(mount), node)) else {
        return;
    };
    let name = &mount.source;
    draft.taken.insert(name.clone(), from);
    draft
        .datasets
        .edit(name)
        .copies
        .retain(|copy| copy.node != *from);
}

/// Returns true if the task binds paths with data, and this node has got them from the task's node.
pub(super) fn has_moved(draft: &Draft<'_>, task: &Assignment) -> bool {
    let revision = draft.state.revision(&task.service, task.revision);
    let both = revision.zip(task.node.as_ref());
    both.is_some_and(|(revision, node)| {
        are_taken(draft, &revision.task.container_spec.mounts, node)
    })
}

/// One path is enough, because the backup lacks those that the owner has excluded.
fn are_taken(draft: &Draft<'_>, mounts: &[Mount], node: &NodeId) -> bool {
    mounts.iter().filter_map(data_path).any(|path| {
        let mut taken = draft.taken_paths.iter();
        taken.any(|(top, from)| *from == node && std::path::Path::new(path).starts_with(top))
    })
}
