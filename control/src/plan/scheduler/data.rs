//! Places a task on the node that has its data.
//!
//! Invariant: a task leaves that node only if the node is down, drained, removed or excluded by
//! the task's own placement. A sticky task leaves it only if it is removed. Otherwise the task
//! waits, and its reason names the node.

use super::project::replicas_share_volumes;
use super::sticky::is_home;
use super::{Group, NodeLoads};
use crate::plan::*;
use crate::volumes::{TaskVolume, User};

/// Why a task belongs on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tie {
    /// Its slot last ran there.
    Own,
    /// It has something in common with a service there.
    Shared,
}

/// Returns the nodes that have the task's data, the best first. `slot` holds the tasks of its slot.
pub(crate) fn ties(
    pass: &mut PlanPass<'_>,
    service: &Service,
    task: &Assignment,
    slot: &[&Assignment],
) -> Vec<(NodeId, Tie)> {
    let input = pass.input;
    let state = pass.input.state;
    let used = volumes::of_task(state, task);
    let is_sticky = volumes::is_sticky(state, service);
    let others = sharers(pass, service);
    let imported = imported_kept_volume(input, service, task)
        .or_else(|| restored_own_files(input, service, task))
        .map(|node| (node, Tie::Own));
    if used.is_empty() && !is_sticky && others.is_empty() {
        return imported.into_iter().collect();
    }
    let latest = |is_chosen: &dyn Fn(&Assignment) -> bool| {
        let homes = slot
            .iter()
            .filter(|it| it.id != task.id && is_home(input, it) && is_chosen(it));
        homes.max_by_key(|it| it.born)?.node.clone()
    };
    // The leader may not have seen the start of the slot's current task.
    let current = latest(&|old| {
        old.desired == TaskState::Running
            && volumes::of_task(state, old)
                .iter()
                .any(|it| used.contains(it))
    });
    let user = User::of(service, task);
    let recorded = used
        .iter()
        .find_map(|it| Some(pass.datasets.get(&it.name).copy_of(&user)?.node.clone()));
    let mut ties = Vec::from_iter(current.or(recorded).map(|node| (node, Tie::Own)));
    ties.extend(imported);
    let has_common_volume = has_common_volume(state, service, task);
    for volume in used
        .iter()
        .filter(|volume| volume.is_per_slot || volumes::is_single(service) || has_common_volume)
    {
        let copies = pass.datasets.get(&volume.name).used_copies();
        ties.extend(copies.map(|copy| (copy.node.clone(), Tie::Shared)));
    }
    if is_sticky {
        let may_have_started = |old: &Assignment| {
            used.is_empty()
                || old.desired != TaskState::Ready
                    && input.observed(old).is_none_or(Observed::has_started)
        };
        let previous = latest(&may_have_started);
        // A slot that has no data on its previous node follows a volume that an import or a restore
        // has put on another, or it would start on an empty one.
        if let Some(previous) = &previous
            && volumes::is_single(service)
            && !volumes::data::binds_any_data(service)
            && !used.iter().any(|volume| has_copy(input, previous, volume))
        {
            let holders = used.iter().flat_map(|volume| holders_of(input, volume));
            ties.extend(holders.map(|node| (node.id.clone(), Tie::Shared)));
        }
        ties.extend(previous.map(|node| (node, Tie::Own)));
    }
    for other in others
        .iter()
        .copied()
        .chain(has_common_volume.then_some(service))
    {
        ties.extend(nodes_of(pass, other).map(|node| (node.clone(), Tie::Shared)));
    }
    // A task without volumes may start before those that must follow it, and have data.
    for other in others.iter().filter(|_| used.is_empty()) {
        for mount in volumes::local_mounts(&other.spec.task_template) {
            let copies = pass.datasets.get(&mount.source).used_copies();
            ties.extend(copies.map(|copy| (copy.node.clone(), Tie::Shared)));
        }
    }
    ties.retain(|(node, _)| state.node(node).is_some());
    ties
}

/// Returns true if the node reports a volume of this name.
fn has_copy(input: PlanInput<'_>, node: &NodeId, volume: &TaskVolume) -> bool {
    let storage = input.reaches.storage(node);
    storage.is_some_and(|storage| storage.backing(&volume.name).is_some())
}

/// Returns the nodes that report the volume on their own disks, whether or not a task has used it.
fn holders_of<'a>(input: PlanInput<'a>, volume: &TaskVolume) -> impl Iterator<Item = &'a Node> {
    input.state.nodes().filter(move |node| {
        let storage = input.reaches.storage(&node.id);
        storage.and_then(|storage| storage.backing(&volume.name)) == Some(VolumeBacking::Local)
    })
}

/// Returns true if the task must be on one node with the service's other tasks, to share a volume.
pub(super) fn has_common_volume(state: &State, service: &Service, task: &Assignment) -> bool {
    let is_common = |volume: &TaskVolume| !volume.is_per_slot && !volume.is_kept;
    !volumes::is_single(service)
        && replicas_share_volumes(state, service)
        && volumes::of_task(state, task).iter().any(is_common)
}

/// Returns a node that has a volume with the name of one that the task's slot keeps, although the
/// slot has never run. An import or a restore has then put the slot's data there.
fn imported_kept_volume(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
) -> Option<NodeId> {
    let state = input.state;
    if !skep_model::replication::keeps_volumes(&service.spec.labels)
        || volumes::kept_volumes(state, service, task.slot)
            .next()
            .is_some()
    {
        return None;
    }
    let prefix = kept_volume_prefix(&service.spec.name, task.slot);
    let has_volume = |node: &&Node| {
        let inventory = input
            .reaches
            .storage(&node.id)
            .and_then(|storage| storage.volumes.as_ref());
        let names = inventory
            .into_iter()
            .flat_map(|all| all.range(prefix.clone()..));
        let mut names = names.take_while(|(name, _)| name.starts_with(&prefix));
        names.any(|(name, _)| is_kept_volume_of(&service.spec.name, name))
    };
    state.nodes().find(has_volume).map(|node| node.id.clone())
}

/// Returns the node on which a restore has left the own files of the slot's container, until that takes them.
fn restored_own_files(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
) -> Option<NodeId> {
    if !service.has_lasting_containers() {
        return None;
    }
    let own = OwnFiles {
        service: &service.spec.name,
        slot: task.slot,
    };
    let volume = TaskVolume {
        name: own.volume(),
        is_per_slot: true,
        is_kept: false,
    };
    holders_of(input, &volume)
        .next()
        .map(|node| node.id.clone())
}

/// Returns the usable nodes that have a live task of the service, or get one in this pass.
pub(super) fn nodes_of<'a>(
    pass: &'a PlanPass<'_>,
    service: &'a Service,
) -> impl Iterator<Item = &'a NodeId> {
    let is_placed = |it: &&Assignment| {
        it.is_live() && !pass.ended.contains(&it.id) && !pass.input.is_on_unusable_node(it)
    };
    let stored = pass
        .input
        .state
        .assignments_of(&service.id)
        .filter(is_placed);
    stored
        .filter_map(|it| it.node.as_ref())
        .chain(pass.placed.get(&service.id))
}

/// What two services can have in common only on one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared<'a> {
    Volume(&'a str),
    HostPath(&'a str),
    /// Those of the service with this name.
    Namespaces(&'a str),
}

fn shared<'a>(pass: &PlanPass<'a>, service: &'a Service) -> Vec<Shared<'a>> {
    let spec = &service.spec;
    if !volumes::is_single(service) {
        return Vec::new();
    }
    let names = volumes::local_mounts(&spec.task_template).map(|mount| mount.source.as_str());
    let own = is_compose(&spec.labels).then_some(spec.name.as_str());
    (names
        .filter(|name| !name.contains("{{"))
        .map(Shared::Volume))
    .chain(
        host_paths::shared_roots(pass, service)
            .into_iter()
            .map(Shared::HostPath),
    )
    .chain(
        namespace_owners(&spec.labels)
            .chain(own)
            .map(Shared::Namespaces),
    )
    .collect()
}

/// Returns the other single-replica services with which this one has something in common, directly
/// or through one of them.
pub(super) fn sharers<'a>(pass: &mut PlanPass<'a>, service: &Service) -> Vec<&'a Service> {
    let state = pass.input.state;
    let mut open = state
        .service(&service.id)
        .map_or_else(Vec::new, |it| shared(pass, it));
    if open.is_empty() {
        return Vec::new();
    }
    let index = pass.sharers.take().unwrap_or_else(|| {
        let mut index: BTreeMap<Shared<'_>, Vec<&Service>> = BTreeMap::new();
        for service in state.services() {
            for key in shared(pass, service) {
                index.entry(key).or_default().push(service);
            }
        }
        index
    });
    let mut visited = BTreeSet::new();
    let mut found = BTreeMap::new();
    while let Some(name) = open.pop() {
        let users = index.get(&name).filter(|_| visited.insert(name));
        for other in users.into_iter().flatten().filter(|it| it.id != service.id) {
            if found.insert(&other.id, *other).is_none() {
                open.extend(shared(pass, other));
            }
        }
    }
    pass.sharers = Some(index);
    found.into_values().collect()
}

/// Returns the index of the node on which the task must run, if there is one.
pub(super) fn home(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
) -> Option<usize> {
    let input = pass.input;
    let is_sticky = volumes::is_sticky(input.state, group.service);
    let slot = group.slot(task);
    for (id, tie) in ties(pass, group.service, task, slot) {
        let index = loads.node_index(&id)?;
        let node = loads.nodes[index].node;
        let is_awaited = slot.iter().any(|old| input.reschedule_at(old).is_some());
        let is_away = node.spec.availability == Availability::Drain
            || input.reaches.of(&id) == NodeLiveness::Down && !is_awaited;
        let is_excluded = !group.requirement.may_run_on(node)
            || group.failure_after_handover(input, loads, task, index)
                == Some(FilterFailure::ReplicasMax);
        let stays = if is_sticky {
            tie == Tie::Own || !is_excluded
        } else {
            !is_away && !is_excluded && group.requirement.allows_role(node)
        };
        if stays {
            return Some(index);
        }
    }
    spare_copy(pass, loads, group, task)
}

/// Returns a node that fits and has a copy without a user. One that no task has used, such as a
/// restored one, comes before one that a task has left.
fn spare_copy(
    pass: &mut PlanPass<'_>,
    loads: &NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
) -> Option<usize> {
    let input = pass.input;
    let used = volumes::of_task(input.state, task).into_iter();
    let mut used = used.filter(|it| it.is_per_slot || volumes::is_single(group.service));
    used.find_map(|volume| {
        let record = pass.datasets.edit(&volume.name);
        let holders = loads.nodes.iter().enumerate().filter(|(index, load)| {
            let backing = input
                .reaches
                .storage(&load.node.id)
                .and_then(|it| it.backing(&volume.name));
            backing == Some(VolumeBacking::Local)
                && load.failure_penalty(group.index, task.revision) == 0
                && loads
                    .failed_filter(*index, group.index, &group.requirement)
                    .is_none()
        });
        let (index, load) =
            holders.min_by_key(|(_, it)| (record.copy_on(&it.node.id).is_some(), it.tasks))?;
        if record.copy_on(&load.node.id).is_none() && !record.copies.is_empty() {
            let storage = input.reaches.storage(&load.node.id);
            record.add(
                load.node,
                None,
                storage.and_then(|it| it.created(&volume.name)),
            );
        }
        Some(index)
    })
}

/// Returns why the task must wait for the node at `index`, which has its data.
pub(super) fn wait_reason(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
    index: usize,
) -> Option<String> {
    let input = pass.input;
    let state = pass.input.state;
    let node = loads.nodes[index].node;
    let name = node.display_name();
    if let Some(failure) = group.failure(input, loads, task, index) {
        let reason = explain(&FailureCounts::from([(failure, 1)]), &group.requirement);
        return Some(format!("its volumes are on {name}: {reason}"));
    }
    let used = volumes::of_task(state, task);
    for volume in used
        .iter()
        // No command moves a volume whose name the user does not choose.
        .filter(|volume| !volume.is_kept)
        .filter(|_| input.is_sticky(task) && volumes::is_single(group.service))
        .filter(|_| label_bool(&group.service.spec.labels, STICKY_LABEL) != Some(false))
    {
        let record = pass.datasets.get(&volume.name);
        let is_here = record.copy_on(&node.id).is_some() || has_copy(input, &node.id, volume);
        // The deploy's guard has taken a volume that no task has used for the service's data.
        let imported = holders_of(input, volume).filter(|_| record.copies.is_empty());
        let used = record
            .used_copies()
            .filter_map(|copy| state.node(&copy.node));
        let mut holders = used.chain(imported);
        let volume = &volume.name;
        // Services that are pinned to different nodes are meant to have a copy each.
        if let Some(other) = holders.find(|it| !is_here && group.requirement.may_run_on(it)) {
            return Some(format!(
                "it must run on {name}, but volume {volume} is on {}: move that volume with `volume export` and `volume import`, or use one service for each node",
                other.display_name()
            ));
        }
    }
    let is_in_the_way = |old: &Assignment| {
        // A task that is `Ready` waits for its own slot anyway.
        let is_own = old.service == task.service
            && old.slot == task.slot
            && task.desired != TaskState::Ready;
        (is_own && !old.is_live() || state.service(&old.service).is_none())
            && input.is_alive(old)
            && volumes::mounted(state, old)
                .any(|(_, it)| volumes::mounted(state, task).any(|(_, own)| own == it))
    };
    let is_in_use = state.assignments_on(&node.id).any(is_in_the_way);
    is_in_use
        .then(|| format!("its volumes are on {name}: waits for an earlier task to stop using them"))
}
