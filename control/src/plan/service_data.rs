//! Keeps the record of where each service's data is up to date with the tasks that have started.

use super::*;
use crate::volumes::data::ServiceData;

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
        let known: Option<ServiceData> = state.record(&spec.name);
        let keeps_volumes = skep_model::replication::keeps_volumes(&spec.labels);
        if known.is_none() && !keeps_volumes && !volumes::data::has_data(state, service) {
            continue;
        }
        let started = latest_starts(input, service, known.as_ref());
        let Some(latest) = started.iter().max_by_key(|task| task.born) else {
            // The owner stops a service to remove and refill one of its volumes.
            if let Some(mut record) = known {
                record.forget_volumes(state);
                pass.plan
                    .changes
                    .extend(state.put_record(&spec.name, &record).ok().flatten());
            }
            continue;
        };
        let Some(revision) = state.revision(&service.id, latest.revision) else {
            continue;
        };
        let nodes = started.iter().filter_map(|task| task.node.clone());
        let mut record = ServiceData::new(&spec.labels, &revision.task, nodes.collect());
        record.succeed(&known.unwrap_or_default(), &spec.labels);
        record.forget_volumes(state);
        let has_data = !record.mounts.is_empty()
            || volumes::kept_volumes(state, service, latest.slot)
                .next()
                .is_some()
            || !volume_records::reported_kept_volumes(input, service, latest).is_empty();
        if !has_data {
            let removal = state.remove_record::<ServiceData>(&spec.name);
            pass.plan.changes.extend(removal);
            continue;
        }
        match state.put_record(&spec.name, &record) {
            Ok(change) => pass.plan.changes.extend(change),
            Err(error) => log::warn!(
                "cannot record where the data of service {} is: {}",
                spec.name,
                error.message
            ),
        }
    }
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

/// Gives a record to each stopped service that has none although a node has its paths, as after a
/// restore. The next backup would otherwise lack them.
fn note_restored(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for Service { spec, .. } in state.services() {
        if !spec.is_stopped() || state.record_version::<ServiceData>(&spec.name) > 0 {
            continue;
        }
        let mounts = spec.task_template.container_spec.mounts.iter();
        let paths = mounts.filter_map(|mount| state.record::<HostPath>(data_path(mount)?));
        let nodes: BTreeSet<NodeId> = paths.flat_map(|path| path.nodes.into_keys()).collect();
        if !nodes.is_empty() {
            let record = ServiceData::new(&spec.labels, &spec.task_template, nodes);
            let change = state.put_record(&spec.name, &record);
            pass.plan.changes.extend(change.ok().flatten());
        }
    }
}

/// Forgets the removed services whose data is gone, or is now that of a service with another name.
pub(super) fn review(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    note_restored(pass);
    for name in state.record_ids::<ServiceData>(String::new()) {
        if state.service_named(name).is_some() {
            continue;
        }
        // If the service returns, the owner must learn that its data has not.
        let stored: ServiceData = state.record(name).unwrap_or_default();
        if !stored.lost(state, name).is_empty() {
            continue;
        }
        let Some(mut record) = ServiceData::of_removed(state, name) else {
            let removal = state.remove_record::<ServiceData>(name);
            pass.plan.changes.extend(removal);
            continue;
        };
        let mounts_before = record.mounts.len();
        for service in state.stack_services(&record.stack.clone()) {
            // A service with an older record has only shared the data, and is no successor.
            let version = |name: &str| state.record_version::<ServiceData>(name);
            let successor = state.record::<ServiceData>(&service.spec.name);
            if let Some(successor) =
                successor.filter(|_| version(&service.spec.name) > version(name))
            {
                record.hand_over(&successor);
            }
        }
        if record.mounts.len() < mounts_before {
            let change = state.put_record(name, &record);
            pass.plan.changes.extend(change.ok().flatten());
        }
    }
}
