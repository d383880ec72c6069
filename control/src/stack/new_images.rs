//! Finds out what the new images of a failed revision have done to their services' data.
//!
//! Invariant: data counts as unchanged only if each node on which a newer image has run reports that it is
//! as the image to which the leader would return has left it.

use super::*;
use crate::plan::fits_either_data;
use crate::request::mount_sources::mounts;
use crate::volumes::data::ServiceData;
use crate::volumes::data::has_data;
use crate::volumes::known::titles;
use skep_model::data_report::{ImageChange, data_title};
use std::sync::Arc;

/// Notes in the rollout which services have changed data that the revision to which the leader would return
/// has too, and which have not.
pub(super) fn judge(
    evidence: Evidence<'_>,
    storage: &BTreeMap<NodeId, Arc<NodeStorage>>,
    stack: &str,
    history: &mut StackHistory,
) {
    let state = evidence.state;
    let target = history.automatic_target();
    let earlier = target.and_then(|target| state.stack_content(stack, target));
    let earlier = earlier.unwrap_or_default();
    let rollout = &mut history.rollout;
    rollout.changed_data.clear();
    rollout.unchanged_data.clear();
    for service in state.revision_services(stack) {
        let name = &service.spec.name;
        if earlier
            .service(name)
            .is_some_and(|old| has_left_data_of(state, old))
        {
            rollout.changed_data.insert(name.clone());
            continue;
        }
        let old_image = earlier
            .service(name)
            .map(|old| image_of(&old.task_template));
        if old_image == Some(image_of(&service.spec.task_template)) {
            continue;
        }
        let is_harmless = |run: &Run<'_>| {
            let report = storage
                .get(run.node)
                .and_then(|storage| storage.data.as_ref());
            let change = report.and_then(|report| report.unchanged.get(name));
            change
                .is_some_and(|ImageChange { from, to }| Some(from) == old_image && to == run.image)
        };
        let runs = newer_runs(evidence, service, old_image);
        let mut on_old_data = runs
            .iter()
            .filter(|run| has_data_of(state, &earlier, service, run.task));
        if !on_old_data.all(is_harmless) {
            rollout.changed_data.insert(name.clone());
        } else if old_image.is_some()
            && has_data(state, service)
            && !fits_either_data(state, service)
        {
            // The node checks this again, so it also covers an image that has yet to start.
            rollout.unchanged_data.insert(name.clone());
        }
    }
}

fn image_of(task: &TaskSpec) -> &String {
    &task.container_spec.image
}

/// A task that may have had a process.
struct Run<'a> {
    task: &'a Assignment,
    node: &'a NodeId,
    image: &'a String,
}

/// Returns the runs of other images since the last one of `old_image`. They include those of an earlier
/// revision that has failed too.
fn newer_runs<'a>(
    evidence: Evidence<'a>,
    service: &'a Service,
    old_image: Option<&String>,
) -> Vec<Run<'a>> {
    let state = evidence.state;
    let tasks = state.assignments_of(&service.id);
    let runs = tasks
        .filter(|task| may_have_run(evidence, task))
        .filter_map(|task| {
            Some(Run {
                task,
                node: task.node.as_ref()?,
                image: image_of(&state.revision(&service.id, task.revision)?.task),
            })
        });
    let (old, mut newer): (Vec<_>, Vec<_>) = runs.partition(|run| Some(run.image) == old_image);
    let last_old = old.iter().map(|run| run.task.born).max();
    // During a rolling update, a slot may get the old image again after another has got the new one.
    newer.retain(|run| Some(run.task.born) > last_old || run.task.revision == service.revision);
    newer
}

/// Returns true if the service has started on another source at a target with data. A return to the `old` one
/// would take from it what it has written since.
fn has_left_data_of(state: &State, old: &ServiceSpec) -> bool {
    let current = ServiceData::of(state, &old.name).unwrap_or_default();
    mounts(old)
        .iter()
        .filter(|before| holds_data(before))
        .any(|before| {
            let mut all = current.mounts.iter();
            all.any(|after| after.target == before.target && after.source != before.source)
        })
}

/// Returns false only if the task is known never to have had a process.
fn may_have_run(evidence: Evidence<'_>, task: &Assignment) -> bool {
    let Some(observed) = evidence.observed.get(&task.id) else {
        return task.desired != TaskState::Ready;
    };
    // The node may have discarded the earliest attempts.
    let lacks_attempts = observed
        .attempts
        .first()
        .is_some_and(|first| first.number > 1);
    lacks_attempts || observed.attempts.iter().any(Attempt::may_have_run)
}

/// Returns true if the task writes to data that a service of the `earlier` revision writes to.
fn has_data_of(
    state: &State,
    earlier: &StackContent,
    service: &Service,
    task: &Assignment,
) -> bool {
    let is_in = |spec: &ServiceSpec, title: &str| {
        mounts(spec)
            .iter()
            .any(|mount| data_title(mount) == Some(title))
    };
    let on_servers = mounts(&service.spec)
        .iter()
        .filter(|mount| writes_to_server(mount));
    let mut written = titles(state, task);
    written.extend(on_servers.map(|mount| mount.source.clone()));
    written.iter().any(|title| {
        // A name that no spec has is that of a template, or of a volume that the image declares.
        let is_own = !is_in(&service.spec, title) && earlier.service(&service.spec.name).is_some();
        is_own || earlier.services.iter().any(|spec| is_in(spec, title))
    })
}
