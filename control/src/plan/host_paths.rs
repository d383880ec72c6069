//! Finds the nodes that have a task's host paths, and has a node create those that none has.
//!
//! Every node reads the paths' records and reports what it finds.
//!
//! Invariants: a directory is created only when every node that is not down has reported it
//! missing. One that a service has used is not created again while any service mounts it, nor ever
//! for a service that would write to it.

use super::*;
use crate::volumes::Standing;
use crate::volumes::data::ServiceData;
use PathRole::{Creating, Holding, Released};
use skep_model::data_terms::{accept_command, restore_command};

/// Why a task cannot start on a node now, the most useful reason first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    Here(String),
    Elsewhere(String),
}

impl Obstacle {
    pub(super) fn into_reason(self) -> String {
        let (Self::Here(reason) | Self::Elsewhere(reason)) = self;
        reason
    }
}

/// Loads the records into the pass, and updates them from the services and the nodes' answers.
pub(super) fn review(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let state = pass.input.state;
    pass.paths = state.records::<HostPath>().collect();
    let scope = pass.scope.iter().filter_map(|id| state.service(id));
    let scope: Vec<_> = scope
        .filter(|it| it.spec.labels.contains_key(CREATE_DIRS_LABEL))
        .collect();
    if pass.paths.is_empty() && scope.is_empty() {
        return;
    }
    let used = state
        .services()
        .flat_map(|it| host_paths(&it.spec.labels, &it.spec.task_template));
    let used: BTreeSet<&str> = used.map(|(path, _)| path).collect();
    for path in &used {
        pass.paths.entry(path).or_default();
    }
    for (path, record) in &mut pass.paths {
        let is_used = used.contains(path);
        if std::mem::replace(&mut record.is_used, is_used) != is_used {
            record.round = state.version();
        }
        let round = record.round;
        record.nodes.retain(|node, role| {
            let found = answer(input, node, path, round);
            *role = match (*role, found) {
                _ if !is_used => Released,
                (Creating, Some(PathState::Present)) => Holding,
                (role, _) => role,
            };
            match role {
                Holding => true,
                // One that is down may have created it, and would later offer an empty one.
                Creating => state.node(node).is_some(),
                // A stack that is down must not return to an empty directory on another node.
                Released if state.node(node).is_none() => has_lost_data(state, path, node),
                Released => !matches!(found, Some(PathState::Missing { .. })),
            }
        });
        record.is_created &= !record.nodes.is_empty();
    }
    scope
        .into_iter()
        .for_each(|service| adopt_tasks(pass, service));
    hold_for_stopped(pass);
}

/// Notes the only node that has a stopped service's path. After a restore, no task has run there.
fn hold_for_stopped(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    let services = input.state.services();
    for service in services.filter(|service| service.spec.is_stopped()) {
        let mounts = &service.spec.task_template.container_spec.mounts;
        for path in mounts.iter().filter_map(data_path) {
            let Some(record) = pass
                .paths
                .get_mut(path)
                .filter(|record| record.nodes.is_empty())
            else {
                continue;
            };
            let has_path = |node: &&Node| {
                answer(input, &node.id, path, record.round) == Some(&PathState::Present)
            };
            let holders: Vec<&Node> = input.state.nodes().filter(has_path).collect();
            if let [only] = holders[..] {
                record.nodes.insert(only.id.clone(), Holding);
            }
        }
    }
}

/// Returns true if a service has left data at `path` on a node that has been removed.
fn has_lost_data(state: &State, path: &str, node: &NodeId) -> bool {
    let mut mounts = state.dataset(path).mounts.iter();
    state.node(node).is_none()
        && mounts.any(|mount| mount.standing == Standing::Current && mount.nodes.contains(node))
}

/// Covers the tasks that got their node before their service had the label.
fn adopt_tasks(pass: &mut PlanPass<'_>, service: &Service) {
    let input = pass.input;
    for task in input
        .state
        .assignments_of(&service.id)
        .filter(|it| it.is_live())
    {
        let Some(node) = task.node.as_ref().and_then(|id| input.state.node(id)) else {
            continue;
        };
        if input
            .observed(task)
            .map_or(input.is_on_down_node(task), Observed::has_started)
        {
            hold(pass, service, task.revision, &node.id);
        }
        if claim(pass, service, task.revision, node).is_err() {
            pass.blocked.insert(service.id.clone());
        }
    }
}

/// Adds the changed records to the plan.
pub(super) fn store(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for (path, record) in std::mem::take(&mut pass.paths) {
        let change = if record.is_used || !record.nodes.is_empty() {
            // `unanswered` tells the user of a full quota.
            state.put_record(path, &record).unwrap_or_default()
        } else {
            state.remove_record::<HostPath>(path)
        };
        pass.plan.changes.extend(change);
    }
}

pub(super) fn answer<'a>(
    input: PlanInput<'a>,
    node: &NodeId,
    path: &str,
    round: u64,
) -> Option<&'a PathState> {
    let (answered, found) = input.reaches.storage(node)?.paths.get(path)?;
    (*answered == round).then_some(found)
}

/// Returns a revision's host paths that the nodes look for, each with whether it is writable.
fn paths<'a>(pass: &PlanPass<'a>, service: &Service, revision: u64) -> Vec<(&'a str, bool)> {
    let revision = pass.input.state.revision(&service.id, revision);
    let mut all = revision.map_or_else(Vec::new, |it| host_paths(&service.spec.labels, &it.task));
    all.retain(|(path, _)| pass.paths.get(path).is_some_and(|it| it.is_used));
    all
}

/// Returns for which node's answer the service's tasks wait. The first to answer would get them all.
pub(super) fn unanswered(pass: &PlanPass<'_>, service: &Service) -> Option<String> {
    let input = pass.input;
    let state = pass.input.state;
    paths(pass, service, service.revision)
        .into_iter()
        .find_map(|(path, _)| {
            let record = &pass.paths[path];
            let node = state.nodes().find(|it| {
                input.reaches.of(&it.id) == NodeLiveness::Up
                    && answer(input, &it.id, path, record.round).is_none()
            })?;
            Some(
                state
                    .put_record(path, record)
                    .map_or_else(|full| full.message, |_| waits_for(node, path)),
            )
        })
}

fn waits_for(node: &Node, path: &str) -> String {
    format!("waits for {} to look for {path}", node.display_name())
}

/// Returns the topmost host path above each of the service's that at most one node has. Services
/// with one of these in common must share a node.
pub(super) fn shared_roots<'a>(pass: &PlanPass<'a>, service: &Service) -> Vec<&'a str> {
    let is_scarce = |path: &&str| {
        pass.paths.get(path).is_some_and(|record| {
            let has = |it: &&Node| {
                answer(pass.input, &it.id, path, record.round) == Some(&PathState::Present)
            };
            record.is_used && pass.input.state.nodes().filter(has).nth(1).is_none()
        })
    };
    let roots = paths(pass, service, service.revision)
        .into_iter()
        .filter_map(|(path, _)| {
            let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
            parents.chain([path]).find(is_scarce)
        });
    roots.collect()
}

/// Returns the directories that `node` must create before a task can start there.
///
/// # Errors
/// The node lacks a path or a volume that it must not create.
pub(super) fn missing_on<'a>(
    pass: &PlanPass<'a>,
    service: &Service,
    revision: u64,
    node: &Node,
) -> Result<Vec<&'a str>, Obstacle> {
    known_data::check_externals(pass.input, service, node).map_err(Obstacle::Here)?;
    let mut missing = Vec::new();
    let name = node.display_name();
    for (path, is_writable) in paths(pass, service, revision) {
        let record = &pass.paths[path];
        let is_on_disk = match answer(pass.input, &node.id, path, record.round) {
            Some(PathState::Present) => continue,
            None => return Err(Obstacle::Here(waits_for(node, path))),
            Some(PathState::Unavailable(why)) => {
                return Err(Obstacle::Here(format!("on {name}, {why}")));
            }
            Some(PathState::Missing { is_on_disk, .. }) => *is_on_disk,
        };
        match record.nodes.get(&node.id) {
            Some(Creating) => {}
            // Each boot empties such a path, so no data is lost unless this agent has seen some there.
            Some(_)
                if is_volatile_path(path)
                    && (record.is_created || !is_holder(pass.input, path, node)) => {}
            Some(_) => return Err(Obstacle::Here(gone(service, path, node))),
            None => {
                let mut holders = known_data::holders(pass.input, path);
                holders.retain(|_| is_writable);
                if holders.iter().any(|holder| holder.id == node.id) {
                    return Err(Obstacle::Here(gone(service, path, node)));
                }
                check_others(pass, service, path, is_on_disk).map_err(Obstacle::Elsewhere)?;
                if let Some(holder) = holders.first()
                    && volumes::is_sticky(pass.input.state, service)
                {
                    return Err(Obstacle::Elsewhere(gone(service, path, holder)));
                }
                check_former_path(pass, service, revision, path).map_err(Obstacle::Here)?;
            }
        }
        missing.push(path);
    }
    Ok(missing)
}

fn is_holder(input: PlanInput<'_>, path: &str, node: &Node) -> bool {
    let holders = known_data::holders(input, path);
    holders.iter().any(|holder| holder.id == node.id)
}

/// Returns the message that `node` has lost `path`.
fn gone(service: &Service, path: &str, node: &Node) -> String {
    let ServiceSpec { name, labels, .. } = &service.spec;
    format!(
        "bind source path {path} is gone from {}: put it back, restore it with `{}`, or start empty \
         with `{}`",
        node.display_name(),
        restore_command(labels),
        accept_command(name, labels)
    )
}

/// Fails if the new directory `path` would take the place of one that still has the service's data,
/// as after a typing mistake.
fn check_former_path(
    pass: &PlanPass<'_>,
    service: &Service,
    revision: u64,
    path: &str,
) -> Result<(), String> {
    let state = pass.input.state;
    let record = ServiceData::of(state, &service.spec.name).unwrap_or_default();
    let Some(revision) = state.revision(&service.id, revision) else {
        return Ok(());
    };
    let mounts = &revision.task.container_spec.mounts;
    let is_mounted = |former: &str| mounts.iter().any(|mount| data_path(mount) == Some(former));
    let is_there = |former: &str| {
        let nodes = pass.paths.get(former).map(|known| known.nodes.keys());
        let mut nodes = nodes.into_iter().flatten();
        nodes.any(|node| state.node(node).is_some())
    };
    let own = mounts.iter().filter(|mount| data_path(mount) == Some(path));
    for Mount { target, .. } in
        own.filter(|mount| !leaves_data(&service.spec.labels, &mount.target))
    {
        let before = record.mounts.iter().filter(|mount| mount.target == *target);
        let mut paths = before.filter_map(data_path);
        if let Some(former) = paths.find(|former| is_there(former) && !is_mounted(former)) {
            return Err(format!(
                "{path} does not exist, and {target} has its data in {former}: correct the mount, move \
                 that directory to {path}, or create {path} to start without the data"
            ));
        }
    }
    Ok(())
}

/// Fails if some node has the path, or may have it.
fn check_others(
    pass: &PlanPass<'_>,
    service: &Service,
    path: &str,
    is_on_disk: bool,
) -> Result<(), String> {
    let input = pass.input;
    let record = &pass.paths[path];
    let spec = &service.spec;
    if record.is_created
        && (spec.mode.is_global() || label_bool(&spec.labels, STICKY_LABEL) == Some(false))
    {
        return Ok(());
    }
    let remedy = "copy it to a node that can run the task, or create it there";
    for node in input.state.nodes() {
        let found = answer(input, &node.id, path, record.round);
        let name = node.display_name();
        match found {
            // All cards of a fleet may have the mount point, and one node the disk.
            Some(PathState::Unavailable(why)) if !is_on_disk => {
                return Err(format!("on {name}, {why}"));
            }
            _ if found == Some(&PathState::Present) || record.nodes.contains_key(&node.id) => {
                return Err(format!("bind source path {path} is on {name}: {remedy}"));
            }
            None if input.reaches.of(&node.id) != NodeLiveness::Down => {
                return Err(waits_for(node, path));
            }
            _ => {}
        }
    }
    if record.nodes.is_empty() {
        Ok(())
    } else {
        Err(format!(
            "bind source path {path} was on a board that has been removed: run `{}`, or start without \
             that data with `{}`",
            restore_command(&spec.labels),
            accept_command(&spec.name, &spec.labels)
        ))
    }
}

/// Ranks a node for the service's paths: higher if its files were there, or else if more of the
/// parent directories are.
pub(super) fn affinity(
    pass: &PlanPass<'_>,
    service: &Service,
    node: &Node,
) -> (usize, usize, usize) {
    let mut paths_with_data = 0;
    let mut paths_on_disk = 0;
    let mut existing_parents = 0_usize;
    for (path, is_writable) in paths(pass, service, service.revision) {
        let record = &pass.paths[path];
        if record.nodes.contains_key(&node.id) {
            paths_with_data += usize::from(
                is_writable
                    && volumes::is_single(service)
                    && (record.is_created || volumes::is_sticky(pass.input.state, service)),
            );
        } else if record.nodes.is_empty()
            && let Some(PathState::Missing {
                is_on_disk,
                parents,
            }) = answer(pass.input, &node.id, path, record.round)
        {
            paths_on_disk += usize::from(*is_on_disk);
            existing_parents = existing_parents.saturating_add(*parents);
        }
    }
    (paths_with_data, paths_on_disk, existing_parents)
}

/// Records that a task is to run on `node`, and has the node create what is missing.
///
/// # Errors
/// Says why the task cannot start there yet.
pub(super) fn claim(
    pass: &mut PlanPass<'_>,
    service: &Service,
    revision: u64,
    node: &Node,
) -> Result<(), String> {
    let missing = missing_on(pass, service, revision, node).map_err(Obstacle::into_reason)?;
    for path in &missing {
        let record = pass.paths.entry(path).or_default();
        record.is_created = true;
        record.nodes.insert(node.id.clone(), Creating);
        pass.input
            .state
            .put_record(path, record)
            .map_err(|full| full.message)?;
    }
    if let Some(path) = missing.first() {
        return Err(format!(
            "waits for {} to create {path}",
            node.display_name()
        ));
    }
    hold(pass, service, revision, &node.id);
    Ok(())
}

/// For a path without data, one node in the record is enough to keep it from being created.
fn hold(pass: &mut PlanPass<'_>, service: &Service, revision: u64, node: &NodeId) {
    let state = pass.input.state;
    for (path, is_writable) in paths(pass, service, revision) {
        let nodes = &mut pass.paths.entry(path).or_default().nodes;
        nodes.retain(|id, _| state.node(id).is_some());
        let is_noted = nodes.is_empty() || is_writable && volumes::is_sticky(state, service);
        if nodes.get(node).map_or(is_noted, |role| *role == Released) {
            nodes.insert(node.clone(), Holding);
        }
    }
}
