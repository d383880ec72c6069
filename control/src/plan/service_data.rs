//! Keeps the mounts of datasets up to date with the tasks that have started.

use super::*;
use crate::volumes::data::{ServiceData, all_kept_volumes, holder};
use crate::volumes::{DataMount, Standing};
use skep_model::replication::{keeps_volumes, stands_for};

/// A service's mounts, each with its dataset's title.
type Mounts = Vec<(String, DataMount)>;

fn recorded(state: &State, service: &str) -> Mounts {
    let all = state.data_mounts(service).into_iter();
    all.map(|(title, mount)| (title.to_owned(), mount.clone()))
        .collect()
}

/// Records the mounts with which the latest task of each service has started.
pub(super) fn note_starts(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let state = input.state;
    for service in pass.scope.iter().filter_map(|id| state.service(id)) {
        let spec = &service.spec;
        // The tasks of a global service stay on their nodes, and a one-off has its service's data.
        if spec.mode.is_global() || is_one_off(&spec.labels) {
            continue;
        }
        let known = ServiceData::of(state, &spec.name);
        if known.is_none()
            && !keeps_volumes(&spec.labels)
            && !volumes::data::has_data(state, service)
        {
            continue;
        }
        let mut mounts = recorded(state, &spec.name);
        let started = latest_starts(input, service, known.as_ref());
        let latest = started.iter().max_by_key(|task| task.born);
        if let Some(revision) = latest.and_then(|task| state.revision(&service.id, task.revision)) {
            let nodes = started.iter().filter_map(|task| task.node.clone());
            let data = ServiceData::new(&spec.labels, &revision.task, nodes.collect());
            let mut kept: BTreeSet<String> = BTreeSet::new();
            for task in &started {
                let used = volumes::kept_volumes(state, service, task.slot).map(str::to_owned);
                let reported = volume_records::reported_kept_volumes(input, service, task);
                kept.extend(used.chain(reported.into_iter().map(|volume| volume.name)));
            }
            // A slot that the service has lost keeps its volumes.
            kept.extend(
                all_kept_volumes(state, &spec.name)
                    .into_iter()
                    .map(str::to_owned),
            );
            mounts = succeed(
                state,
                &spec.labels,
                mounts,
                data.to_mounts(&spec.name, &kept),
            );
        }
        // The owner removes a volume to refill it, and one that is then made again has other data.
        mounts.retain(|(title, mount)| {
            let is_left = matches!(mount.standing, Standing::Left | Standing::LeftNewer);
            !is_left || holder(state, title).is_some() || state.replicated_volume(title).is_some()
        });
        if latest.is_some() || known.is_some() {
            pass.datasets.set_mounts(&spec.name, &mounts);
        }
    }
}

/// Returns the `current` mounts of a service, and those of its `earlier` ones whose data it has left for theirs.
fn succeed(state: &State, labels: &Labels, earlier: Mounts, mut current: Mounts) -> Mounts {
    let was_current = || {
        earlier
            .iter()
            .filter(|(_, mount)| mount.standing == Standing::Current)
    };
    let since = was_current()
        .map(|(_, mount)| mount.since)
        .max()
        .unwrap_or(0);
    current
        .iter_mut()
        .for_each(|(_, mount)| mount.since = since);
    // Another image moves no data.
    let stays = |(title, before): &(String, DataMount)| {
        current.iter().any(|(own, after)| {
            own == title
                && *after
                    == DataMount {
                        image: after.image.clone(),
                        ..before.clone()
                    }
        })
    };
    if current.len() != was_current().count() || !was_current().all(stays) {
        current
            .iter_mut()
            .for_each(|(_, mount)| mount.since = state.version());
    }
    if current.is_empty() {
        return current;
    }
    let left = earlier
        .iter()
        .filter(|(title, _)| current.iter().all(|(own, _)| own != title));
    let left = left.filter_map(|(title, before)| {
        let mut named = current
            .iter()
            .filter(|(_, after)| !after.mount.source.is_empty());
        let standing = if before.standing != Standing::Current {
            before.standing
        } else if named
            .clone()
            .any(|(_, after)| stands_for(&after.mount, &before.mount))
        {
            Standing::Copied
        } else if before.mount.kind == "volume" && !before.mount.source.is_empty() {
            let (successor, after) =
                named.find(|(_, after)| after.mount.target == before.mount.target)?;
            let is_older = earlier.iter().any(|(title, mount)| {
                title == successor && matches!(mount.standing, Standing::Left | Standing::LeftNewer)
            });
            // With that label, the owner has chosen to do without the later writes.
            if is_older && !leaves_data(labels, &after.mount.target) {
                Standing::LeftNewer
            } else {
                Standing::Left
            }
        } else {
            return None;
        };
        Some((
            title.clone(),
            DataMount {
                standing,
                ..before.clone()
            },
        ))
    });
    let left: Mounts = left.collect();
    current.extend(left);
    current
}

/// Returns the latest task of each slot that has started.
fn latest_starts<'a>(
    input: PlanInput<'a>,
    service: &'a Service,
    known: Option<&ServiceData>,
) -> Vec<&'a Assignment> {
    // A new leader has no status for the tasks on a node that is down, which still has their data.
    let is_on_recorded_node = |task: &Assignment| {
        let both = task.node.as_ref().zip(known);
        both.is_some_and(|(node, known)| known.nodes.contains(node)) && input.is_on_down_node(task)
    };
    // A task that waits, as for a missing disk, must not return the record to an earlier task's mounts.
    let has_recorded_mounts = |task: &Assignment| {
        let revision = input.state.revision(&service.id, task.revision);
        let Some((known, revision)) = known.zip(revision).filter(|_| task.node.is_some()) else {
            return false;
        };
        let nodes = task.node.iter().cloned().collect();
        let own = ServiceData::new(&service.spec.labels, &revision.task, nodes);
        own.mounts == known.mounts && own.nodes.is_subset(&known.nodes) && !own.mounts.is_empty()
    };
    let has_started = |task: &&Assignment| match input.observed(task) {
        Some(observed) => observed.has_started() || has_recorded_mounts(task),
        None => is_on_recorded_node(task) || has_recorded_mounts(task),
    };
    let all = input.state.assignments_of(&service.id);
    let mut started: Vec<&Assignment> = all.filter(has_started).collect();
    started.sort_by_key(|task| (task.slot, std::cmp::Reverse(task.born)));
    started.dedup_by_key(|task| task.slot);
    started
}

/// Records the mounts of each stopped service that has none although a node has its paths, as after a
/// restore. The next backup would otherwise lack them.
fn note_restored(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for Service { spec, .. } in state.services() {
        if !spec.is_stopped() || ServiceData::of(state, &spec.name).is_some() {
            continue;
        }
        let mounts = spec.task_template.container_spec.mounts.iter();
        let paths = mounts.filter_map(|mount| state.record::<HostPath>(data_path(mount)?));
        let nodes: BTreeSet<NodeId> = paths.flat_map(|path| path.nodes.into_keys()).collect();
        if !nodes.is_empty() {
            let data = ServiceData {
                since: state.version(),
                ..ServiceData::new(&spec.labels, &spec.task_template, nodes)
            };
            pass.datasets
                .set_mounts(&spec.name, &data.to_mounts(&spec.name, &BTreeSet::new()));
        }
    }
}

/// Forgets the mounts of removed services whose data is gone, or is now that of a service with another name.
pub(super) fn review(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    note_restored(pass);
    for name in state
        .services_with_data()
        .filter(|name| state.service_named(name).is_none())
    {
        // If the service returns, the owner must learn that its data has not.
        if ServiceData::of(state, name).is_some_and(|data| !data.lost(state, name).is_empty()) {
            continue;
        }
        let Some(mut data) = ServiceData::of_removed(state, name) else {
            pass.datasets.set_mounts(name, &[]);
            continue;
        };
        let count = data.mounts.len();
        for service in state.stack_services(&data.stack.clone()) {
            // A service that has had its mounts for longer has only shared the data, and is no successor.
            let successor = ServiceData::of(state, &service.spec.name);
            if let Some(successor) = successor.filter(|successor| successor.since > data.since) {
                data.hand_over(&successor);
            }
        }
        if data.mounts.len() < count {
            let mut mounts = recorded(state, name);
            mounts.retain(
                |(
                    _,
                    DataMount {
                        mount, standing, ..
                    },
                )| {
                    *standing != Standing::Current
                        || mount.source.is_empty()
                        || data.has_mount(mount)
                },
            );
            pass.datasets.set_mounts(name, &mounts);
        }
    }
}
