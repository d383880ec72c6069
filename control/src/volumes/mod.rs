//! Which local volumes a task uses, and which nodes hold them.
//!
//! Each node that has a volume of some name has a *copy*. Copies of a local volume are
//! independent. A *user* is a slot of a service, known by the service's name, so that it
//! outlasts `stack rm`.

pub(crate) mod damage;
pub(crate) mod data;
pub(crate) mod hold;
pub(crate) mod known;
pub(crate) mod points;
mod stacks;
pub(crate) mod unprotected;

pub(crate) use crate::state::datasets::{
    DataMount, Dataset, Separation, Standing, User, VolumeCopy,
};
pub(crate) use skep_model::{binds_data, has_local, is_single, local_mounts, may_have_volumes};

use crate::state::State;
use crate::template::TaskContext;
use skep_model::replication::{Options, ReplicatedVolume, keeps_volumes};
use skep_model::*;

/// A named local volume of one task.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TaskVolume {
    pub(crate) name: String,
    /// A template gives each slot a name of its own.
    pub(crate) is_per_slot: bool,
    /// The node has named it, because the spec does not: see [`kept_volume_name`].
    pub(crate) is_kept: bool,
}

/// Returns true if a task should not change its node without need: it writes to a directory there,
/// or belongs with its Compose project.
pub(crate) fn prefers_its_node(service: &Service) -> bool {
    let mut mounts = service.spec.task_template.container_spec.mounts.iter();
    mounts.any(|mount| matches!(mount.kind.as_str(), "bind" | "") && !mount.read_only)
        || is_compose(&service.spec.labels) && is_single(service)
}

/// Returns true if the task has a mount in which Compose would keep data.
fn has_data(task: &TaskSpec) -> bool {
    let is_data = |mount: &Mount| match mount.kind.as_str() {
        "volume" => mount.source.is_empty(),
        _ => binds_data(mount),
    };
    has_local(task) || task.container_spec.mounts.iter().any(is_data)
}

/// Returns the task's volumes, except those whose name changes with each attempt.
pub(crate) fn mounted<'a>(
    state: &'a State,
    task: &Assignment,
) -> impl Iterator<Item = (&'a Mount, TaskVolume)> + use<'a> {
    let revision = state.revision(&task.service, task.revision);
    let slot = task.slot;
    revision.into_iter().flat_map(move |revision| {
        local_mounts(&revision.task).filter_map(move |mount| {
            let name = expand(mount, revision, slot, "0")?;
            let is_per_slot = expand(mount, revision, slot + 1, "0")? != name;
            let is_stable = expand(mount, revision, slot, "1")? == name;
            let volume = TaskVolume {
                name,
                is_per_slot,
                is_kept: false,
            };
            is_stable.then_some((mount, volume))
        })
    })
}

/// Returns the task's volumes with their mounts, and those that its node has named, which have none.
pub(crate) fn all_of<'a>(
    state: &'a State,
    task: &Assignment,
) -> Vec<(Option<&'a Mount>, TaskVolume)> {
    let service = state.service(&task.service).into_iter();
    let kept = service.flat_map(|service| kept_volumes(state, service, task.slot));
    let kept = kept.map(|name| TaskVolume {
        name: name.to_owned(),
        is_per_slot: true,
        is_kept: true,
    });
    let named = mounted(state, task).map(|(mount, volume)| (Some(mount), volume));
    named.chain(kept.map(|volume| (None, volume))).collect()
}

/// Returns those of the task's volumes that are not replicated, or not yet.
pub(crate) fn of_task(state: &State, task: &Assignment) -> Vec<TaskVolume> {
    let all = all_of(state, task).into_iter().map(|(_, volume)| volume);
    all.filter(|volume| state.replicated_volume(&volume.name).is_none())
        .collect()
}

/// Returns the recorded volumes that nodes have named for a slot of a service that keeps them.
pub(crate) fn kept_volumes<'a>(
    state: &'a State,
    service: &Service,
    slot: u64,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let mut names = std::collections::BTreeSet::new();
    if keeps_volumes(&service.spec.labels) {
        let prefix = kept_volume_prefix(&service.spec.name, slot);
        let used = state
            .kept_datasets(&service.spec.name)
            .filter(|(name, dataset)| name.starts_with(&prefix) && dataset.has_copies());
        names.extend(used.map(|(name, _)| name));
        let replicated = state.record_ids::<ReplicatedVolume>(prefix);
        names.extend(replicated.filter(|name| state.replicated_volume(name).is_some()));
    }
    names.into_iter()
}

/// Returns the nodes that have the data of a task's slot.
pub(crate) fn holders(state: &State, task: &Assignment) -> Vec<NodeId> {
    let Some(service) = state.service(&task.service) else {
        return Vec::new();
    };
    let user = User::of(service, task);
    let local = of_task(state, task)
        .into_iter()
        .filter_map(|volume| Some(state.dataset(&volume.name).copy_of(&user)?.node.clone()));
    let primaries = replicated(state, task).into_iter();
    let primaries = primaries.map(|(_, record)| record.primary);
    let nodes = local.chain(primaries);
    nodes.filter(|node| state.node(node).is_some()).collect()
}

/// Returns the task's replicated volumes, whether or not its mounts name the driver.
pub(crate) fn replicated(state: &State, task: &Assignment) -> Vec<(String, ReplicatedVolume)> {
    let all = all_of(state, task)
        .into_iter()
        .map(|(_, volume)| volume.name);
    all.filter_map(|name| state.replicated_volume(&name).map(|record| (name, record)))
        .collect()
}

/// Returns true if the service mounts a volume that is replicated, or is to be.
pub(crate) fn has_replicated(state: &State, service: &Service) -> bool {
    local_mounts(&service.spec.task_template).any(|mount| {
        Options::requested(&service.spec, Some(mount)).is_some()
            || state.replicated_volume(&mount.source).is_some()
    }) || kept_volumes(state, service, 1).any(|name| state.replicated_volume(name).is_some())
}

/// Expands a volume's name for a task whose ID repeats `digit`. The node's part stays a template,
/// so that the copies on all nodes have one record.
fn expand(mount: &Mount, revision: &Revision, slot: u64, digit: &str) -> Option<String> {
    if !mount.source.contains("{{") {
        return Some(mount.source.clone());
    }
    let task = TaskId::from(digit.repeat(ID_LEN));
    let context = TaskContext {
        service: revision.service.clone(),
        service_name: revision.service_name.clone(),
        service_labels: revision.service_labels.clone(),
        node: "{{.Node.ID}}".into(),
        hostname: "{{.Node.Hostname}}".into(),
        task_name: task_name(&revision.service_name, slot, None, &task),
        task,
        slot,
        ..TaskContext::default()
    };
    let mut spec = ContainerSpec {
        mounts: vec![mount.clone()],
        ..ContainerSpec::default()
    };
    context.fill(&mut spec).ok()?;
    Some(spec.mounts.pop()?.source)
}

/// Returns true if the service's tasks wait for the nodes that they ran on, because their data is there.
pub(crate) fn is_sticky(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    if has_replicated(state, service) {
        return true;
    }
    label_bool(&spec.labels, STICKY_LABEL).unwrap_or_else(|| {
        let task = &spec.task_template;
        if spec.mode.is_global() {
            false
        } else if is_compose(&spec.labels) {
            // Every volume is data, also one that only the image declares.
            has_data(task) || kept_volumes(state, service, 1).next().is_some()
        } else {
            let of_swarm = state
                .cluster()
                .and_then(|cluster| label_bool(&cluster.spec.labels, STICKY_LABEL));
            has_data_on_node(task) && of_swarm != Some(false)
        }
    })
}

/// Returns true if the service's data keeps an old task and its successor from running at once.
pub(crate) fn forbids_overlap(state: &State, service: &Service) -> bool {
    let spec = &service.spec;
    let only_reads = || {
        let mut mounts = spec.task_template.container_spec.mounts.iter();
        mounts.all(|mount| mount.read_only || mount.kind == "tmpfs")
            && kept_volumes(state, service, 1).next().is_none()
            && !spec.labels.contains_key(STICKY_LABEL)
            && !has_replicated(state, service)
    };
    // Two servers on one directory lose writes, unless their owner declares that they do not.
    is_sole_writer(service)
        || is_sticky(state, service) && !may_overlap(&spec.labels) && !only_reads()
}

/// Returns the volumes whose data the task's slot has left on another node.
pub(crate) fn separations(state: &State, task: &Assignment) -> Vec<(String, Separation)> {
    let found = of_task(state, task).into_iter().filter_map(|volume| {
        let user = User::of(state.service(&task.service)?, task);
        let mut all = state.dataset(&volume.name).separations.iter();
        let own = all.find(|separation| {
            separation.user == user && Some(&separation.to) == task.node.as_ref()
        });
        Some((volume.name, own?.clone()))
    });
    found.collect()
}
