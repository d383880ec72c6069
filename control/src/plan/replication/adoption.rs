//! Replicates the data that a service already has when it gets the label `skep.replicate`: its local
//! volumes where they are, and the project's directories that it has bound.

use super::*;
use crate::volumes::data::ServiceData;
use skep_model::replication::{ADOPT_LABEL, is_adopted, replicate_options};

impl PlanInput<'_> {
    /// Returns true if the task writes to a directory that is to be copied into a volume.
    pub(in crate::plan) fn binds_adopted_path(&self, task: &Assignment) -> bool {
        let mut all = self.state.records::<Adoption>();
        all.any(|(name, adoption)| {
            !adoption.is_unchecked && is_writer(self.state, name, &adoption, task)
        })
    }
}

fn is_writer(state: &State, name: &str, adoption: &Adoption, task: &Assignment) -> bool {
    let primary = state.replicated_volume(name).map(|record| record.primary);
    let revision = state.revision(&task.service, task.revision);
    primary.is_some()
        && task.node == primary
        && revision.is_some_and(|revision| adoption.is_bound_by(&revision.task))
}

/// Returns the node that has the data of a new project volume as plain paths, and those paths.
pub(super) fn source<'a>(state: &'a State, name: &str) -> Option<(&'a Node, Adoption)> {
    let mut found: Vec<(&Node, &str, String)> = Vec::new();
    for service in state.services() {
        for mount in local_mounts(&service.spec.task_template).filter(|mount| mount.source == name)
        {
            let path = mount.project().filter(|project| !project.is_immutable);
            let Some(path) = path.map(|project| project.path) else {
                continue;
            };
            let origin = bound_before(state, service, mount)
                .or_else(|| recorded(state, service, mount))
                .or_else(|| {
                    let (node, dir) = service.spec.labels.get(ADOPT_LABEL)?.split_once(':')?;
                    Some((state.node(&node.into())?, format!("{dir}/{path}")))
                });
            found.extend(origin.map(|(node, source)| (node, path, source)));
        }
    }
    let (node, ..) = *found.first()?;
    let paths = found.into_iter().filter(|(other, ..)| other.id == node.id);
    let paths =
        paths.map(|(_, path, source)| (path.to_owned(), source.trim_end_matches('/').to_owned()));
    let adoption = Adoption {
        paths: paths.collect(),
        ..Adoption::default()
    };
    Some((node, adoption))
}

/// Returns where the service's latest task with a bind mount in this mount's place has run.
fn bound_before<'a>(
    state: &'a State,
    service: &Service,
    mount: &Mount,
) -> Option<(&'a Node, String)> {
    let tasks = state.assignments_of(&service.id).filter_map(|task| {
        let revision = state.revision(&service.id, task.revision)?;
        let mut earlier = revision.task.container_spec.mounts.iter();
        let bind = earlier.find(|before| is_adopted(before, mount, &service.spec))?;
        Some((
            task.born,
            state.node(task.node.as_ref()?)?,
            bind.source.clone(),
        ))
    });
    let (_, node, source) = tasks.max_by_key(|(born, ..)| *born)?;
    Some((node, source))
}

/// Like [`bound_before`], for a service that has been removed since, and so has no such task.
fn recorded<'a>(state: &'a State, service: &Service, mount: &Mount) -> Option<(&'a Node, String)> {
    let record = ServiceData::of(state, &service.spec.name)?;
    let mut earlier = record.mounts.iter();
    let bind = earlier.find(|before| is_adopted(before, mount, &service.spec))?;
    let node = record.nodes.iter().find_map(|node| state.node(node))?;
    Some((node, bind.source.clone()))
}

/// Returns the adoption after what its node has reported, and its writers have done.
fn advance(
    input: PlanInput<'_>,
    name: &str,
    record: &ReplicatedVolume,
    mut adoption: Adoption,
) -> Adoption {
    let state = input.state;
    let node = &record.primary;
    if adoption.is_unchecked {
        let notes = input.volume_notes(node, name);
        if let Some(check) = notes.and_then(|notes| notes.adoption_check.clone()) {
            adoption.is_unchecked = check.is_err();
            adoption.error = check.err();
        }
    } else if adoption.is_quiet {
        adoption.error = input.step_error(name, record, node).map(str::to_owned);
    } else {
        let mut writers = state
            .assignments()
            .filter(|task| is_writer(state, name, &adoption, task));
        adoption.is_quiet = !writers.any(|task| input.is_alive(task));
    }
    adoption
}

/// Gives up the adoptions that no service wants any more, as after a rollback. Their directories
/// still have the data, so whatever the node has copied is deleted, and no task ever gets it.
pub(super) fn withdraw(state: &State, group: &mut Group<'_>) -> bool {
    let mut has_withdrawn = false;
    for (name, record) in &mut group.volumes {
        if state.is_being_adopted(name) && !group.declared.contains(name) {
            record.is_removed = true;
            has_withdrawn = true;
        }
    }
    has_withdrawn
}

pub(super) fn review(input: PlanInput<'_>, random: &mut Random) -> Vec<Change> {
    let state = input.state;
    let mut changes = Vec::new();
    for (name, adoption) in state.records::<Adoption>() {
        let record = state.replicated_volume(name);
        match record.filter(|record| record.origin.is_some()) {
            None => changes.extend(state.remove_record::<Adoption>(name)),
            Some(record) => {
                let adoption = advance(input, name, &record, adoption);
                changes.extend(state.put_record(name, &adoption).ok().flatten());
            }
        }
    }
    // The label alone replaces no task, and a node names a volume only when its task starts.
    let labelled = state
        .services()
        .filter(|service| replicate_options(&service.spec.labels).is_some());
    let tasks = labelled.flat_map(|service| state.assignments_of(&service.id));
    let mut tasks = tasks
        .filter(|task| task.is_live() && !volumes::of_task(state, task).is_empty())
        .peekable();
    if tasks.peek().is_some() {
        let mut pass = scratch_pass(input, random);
        for task in tasks {
            if let Some(node) = task.node.as_ref().and_then(|node| state.node(node)) {
                super::tasks::adopt(&mut pass, task, node);
            }
        }
        changes.append(&mut pass.plan.changes);
    }
    changes
}
