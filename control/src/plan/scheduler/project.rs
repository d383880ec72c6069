//! Keeps the services of a Compose project on one node, as Compose has them.
//!
//! A *member* is a service of the project that has one task and no placement of its own.
//!
//! Invariants: a member's new task joins the others, unless it does not fit there. It waits while
//! the node with the project's data is away. No running task is moved for either.

use super::{Group, NodeLoads, data, keep_best, sticky};
use crate::plan::*;
use std::cmp::Reverse;

/// Where a project is, as far as this pass knows.
#[derive(Default)]
pub(in crate::plan) struct Project<'a> {
    members: Vec<&'a Service>,
    /// Its services with one task that have a placement.
    placed_apart: Vec<&'a Service>,
    /// The nodes that have a member's data.
    data_nodes: BTreeSet<NodeId>,
    /// The members that have a task on each node.
    tasks: BTreeMap<NodeId, BTreeSet<ServiceId>>,
}

fn is_single_container(service: &Service) -> bool {
    is_compose(&service.spec.labels) && volumes::is_single(service)
}

fn has_placement(service: &Service) -> bool {
    let placement = service.spec.task_template.placement.as_ref();
    // The platforms are not the file's choice: they come from the image.
    placement.is_some_and(|placement| {
        !placement.constraints.is_empty()
            || !placement.preferences.is_empty()
            || placement.max_replicas > 0
    })
}

fn is_member(service: &Service) -> bool {
    is_single_container(service) && !has_placement(service)
}

/// Returns true if all replicas of a service belong on the node that has its volumes. Under Compose
/// they share those, and on another node a replica would start on an empty volume of the same name.
pub(super) fn replicas_share_volumes(state: &State, service: &Service) -> bool {
    is_compose(&service.spec.labels)
        && service.spec.mode.replicated.is_some()
        && !has_placement(service)
        && volumes::is_sticky(state, service)
}

/// Returns the project of a member.
fn project_of<'a, 'p>(pass: &'p mut PlanPass<'a>, service: &Service) -> Option<&'p Project<'a>> {
    let stack = service.spec.labels.get(STACK_LABEL);
    let stack = stack.filter(|_| is_member(service))?;
    if !pass.projects.contains_key(stack) {
        let project = find_project(pass, stack);
        pass.projects.insert(stack.clone(), project);
    }
    pass.projects.get(stack)
}

fn find_project<'a>(pass: &mut PlanPass<'a>, stack: &str) -> Project<'a> {
    let services = pass.input.state.stack_services(stack);
    let services: Vec<_> = services
        .filter(|service| is_single_container(service))
        .collect();
    let mut project = Project::default();
    for service in services {
        if !is_member(service) {
            project.placed_apart.push(service);
            continue;
        }
        project.members.push(service);
        project.data_nodes.extend(data_nodes(pass, service));
        for node in data::nodes_of(pass, service) {
            let members = project.tasks.entry(node.clone()).or_default();
            members.insert(service.id.clone());
        }
    }
    project
}

/// Returns the nodes on which a service has data that it would wait for.
fn data_nodes(pass: &mut PlanPass<'_>, service: &Service) -> Vec<NodeId> {
    let input = pass.input;
    let state = input.state;
    if !volumes::is_sticky(state, service) {
        return Vec::new();
    }
    let mounts = volumes::local_mounts(&service.spec.task_template);
    let mut names: Vec<_> = mounts.map(|mount| mount.source.as_str()).collect();
    names.extend(volumes::kept_volumes(state, service, 1));
    // A replicated volume takes its service along when it moves, whatever else that has.
    let replicated = names
        .iter()
        .filter_map(|name| state.replicated_volume(name));
    let mut nodes: Vec<_> = replicated.map(|volume| volume.primary).collect();
    if nodes.is_empty() {
        let homes = sticky::homes(input, &service.id).into_values();
        nodes.extend(homes.filter_map(|task| task.node.clone()));
    }
    if nodes.is_empty() {
        // The volumes outlast `skep down`.
        for name in &names {
            let latest = pass.datasets.get(name).used_copies().next();
            nodes.extend(latest.map(|copy| copy.node.clone()));
        }
    }
    if nodes.is_empty() {
        // No task has used a volume that was imported.
        let has_volume = |node: &&Node| {
            let storage = input.reaches.storage(&node.id);
            let backing = |name: &&str| storage.and_then(|storage| storage.backing(name));
            names
                .iter()
                .filter_map(backing)
                .any(|backing| backing == VolumeBacking::Local)
        };
        nodes.extend(state.nodes().filter(has_volume).map(|node| node.id.clone()));
    }
    nodes.retain(|node| state.node(node).is_some());
    nodes
}

pub(super) fn note_placement(pass: &mut PlanPass<'_>, service: &Service, node: &NodeId) {
    let stack = service.spec.labels.get(STACK_LABEL);
    let stack = stack.filter(|_| is_member(service));
    if let Some(project) = stack.and_then(|stack| pass.projects.get_mut(stack)) {
        let members = project.tasks.entry(node.clone()).or_default();
        members.insert(service.id.clone());
    }
}

/// Returns the members whose directories the nodes must look for before the project's node is
/// chosen.
pub(super) fn awaited_lookups<'a>(pass: &mut PlanPass<'a>, service: &Service) -> Vec<&'a Service> {
    let project = project_of(pass, service).filter(|project| project.tasks.is_empty());
    project.map_or_else(Vec::new, |project| project.members.clone())
}

/// Returns the index of the node on which a task joins its project, if there is one.
///
/// # Errors
/// Says which node the task waits for.
pub(super) fn home(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
) -> Result<Option<usize>, String> {
    let input = pass.input;
    let service = group.service;
    if !is_single_container(service) {
        return Ok(None);
    }
    let previous = group.slot(task).last().and_then(|old| old.node.clone());
    let mut with_data = BTreeSet::new();
    let mut nodes = Vec::new();
    if let Some(project) = project_of(pass, service).filter(|project| project.members.len() > 1) {
        with_data.clone_from(&project.data_nodes);
        nodes.extend(project.tasks.keys().chain(&project.data_nodes).cloned());
        nodes.sort_by_key(|node| {
            let members = project.tasks.get(node).map_or(0, BTreeSet::len);
            let is_previous = Some(node) == previous.as_ref();
            Reverse((with_data.contains(node), members, is_previous))
        });
    } else {
        // Even a service with a placement stays with those that join its namespaces.
        for other in data::sharers(pass, service) {
            with_data.extend(data_nodes(pass, other));
        }
    }
    let mut awaited = None;
    for id in nodes.iter().chain(&with_data) {
        let Some(index) = loads.node_index(id) else {
            continue;
        };
        let node = loads.nodes[index].node;
        if !socket_users::suits(input.state, &service.spec, node) {
            continue;
        }
        match group.failure_after_handover(input, loads, task, index) {
            None if loads.nodes[index].failure_penalty(group.index, group.revision) == 0
                && host_paths::missing_on(pass, service, group.revision, node).is_ok()
                // Its other tasks are about to wait for the data, so they are no reason to come.
                && (awaited.is_none() || with_data.contains(id)) =>
            {
                return Ok(Some(index));
            }
            // A task that ran elsewhere has not needed that node so far.
            Some(FilterFailure::NotReady)
                if with_data.contains(id)
                    && group.requirement.may_run_on(node)
                    && previous.as_ref().is_none_or(|previous| previous == id)
                    && label_bool(&service.spec.labels, STICKY_LABEL) != Some(false) =>
            {
                awaited = awaited.or(Some(node));
            }
            _ => {}
        }
    }
    match awaited {
        None => Ok(None),
        Some(node) => Err(format!(
            "its project's data is on {}, which is not available: {STICKY_LABEL}=false lets this \
             service start elsewhere",
            node.display_name()
        )),
    }
}

/// Keeps those of the `fitting` nodes that suit the other members best, so that they can follow.
pub(super) fn keep_roomiest(
    pass: &mut PlanPass<'_>,
    loads: &NodeLoads<'_>,
    service: &Service,
    fitting: &mut Vec<usize>,
) {
    let state = pass.input.state;
    let Some(project) = project_of(pass, service) else {
        return;
    };
    let members = project.members.clone();
    let placed_apart = project.placed_apart.clone();
    let node = |index: &usize| loads.nodes[*index].node;
    let requirement_of = |other: &Service| {
        let revision = state.revision(&other.id, other.revision);
        revision.map_or_else(Requirement::default, |revision| {
            Requirement::from_revision(revision)
        })
    };
    let mut memory_bytes = 0_i64;
    let mut nano_cpus = 0_i64;
    for other in members {
        let requirement = requirement_of(other);
        memory_bytes = memory_bytes.saturating_add(requirement.memory_bytes);
        nano_cpus = nano_cpus.saturating_add(requirement.nano_cpus);
        keep_best(fitting, |index| {
            (
                requirement.may_run_on(node(index)) && requirement.has_devices(node(index)),
                host_paths::missing_on(pass, other, other.revision, node(index)).is_ok(),
                host_paths::affinity(pass, other, node(index)),
                socket_users::suits(state, &other.spec, node(index)),
            )
        });
    }
    keep_best(fitting, |index| {
        let load = &loads.nodes[*index];
        load.memory_bytes_free >= memory_bytes && load.nano_cpus_free >= nano_cpus
    });
    for other in placed_apart {
        let requirement = requirement_of(other);
        keep_best(fitting, |index| {
            let is_there = data::nodes_of(pass, other).any(|id| *id == node(index).id);
            (is_there, requirement.may_run_on(node(index)))
        });
    }
}
