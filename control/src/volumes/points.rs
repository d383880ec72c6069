//! Finds which restore points a stack's releases have, and which they have missed.

use crate::state::State;
use crate::state::spec_diff::RevisionComparer;
use skep_model::stack::{RevisionStatus, StackHistory};
use skep_model::updates::UpdateStage;
use skep_model::{STACK_LABEL, Service, replication};
use std::collections::BTreeSet;

/// Returns true if a volume's options give it a restore point before each release.
pub(crate) fn gets_points(state: &State, name: &str) -> bool {
    let Some(record) = state.replicated_volume(name) else {
        return false;
    };
    let policy: replication::PointPolicy = state.record(name).unwrap_or_default();
    let has_place = record.options.copies > 1 || state.nodes().nth(1).is_none();
    has_place && policy.keep_ms != Some(0) && policy.release.is_some()
}

/// Returns the services whose tasks stop before a release of these stacks gets its point. `writers` use the data.
pub(crate) fn stopped_for_point<'a>(
    state: &'a State,
    stacks: impl IntoIterator<Item = &'a String>,
    writers: impl Iterator<Item = &'a Service>,
) -> BTreeSet<String> {
    // Such a task would stop before its successor starts anyway, and its last writes would be in no point.
    let is_replaced = |service: &&Service| {
        let mut tasks = state.assignments_of(&service.id);
        super::is_single(service)
            && super::forbids_overlap(state, service)
            && tasks.any(|task| {
                task.is_live() && !RevisionComparer::default().matches(state, service, task)
            })
    };
    let is_isolated = |stack: &&String| {
        let update = state.current_update(stack);
        state.isolation(stack).is_some()
            && update.is_some_and(|update| update.stage == UpdateStage::Deploying)
    };
    let isolated = stacks
        .into_iter()
        .filter(is_isolated)
        .flat_map(|stack| state.stack_services(stack));
    let stopped = writers.filter(is_replaced).chain(isolated);
    stopped.map(|service| service.spec.name.clone()).collect()
}

/// Returns why a stack's current revision has not got a restore point that it needs.
pub(crate) fn missed_point(state: &State, stack: &str) -> Option<String> {
    let reason = lacking_point(state, stack)?;
    state
        .record::<StackHistory>(stack)?
        .rollout
        .needs_points
        .then_some(reason)
}

/// Returns why the revision that is being deployed has got no restore point.
pub(crate) fn lacking_point(state: &State, stack: &str) -> Option<String> {
    let mut logs = state.records::<replication::ReleaseLog>().peekable();
    let local = state.record::<replication::LocalPoint>(stack);
    if logs.peek().is_none() && local.is_none() {
        return None;
    }
    let history: StackHistory = state.record(stack)?;
    if history.current()?.status != RevisionStatus::Deploying {
        return None;
    }
    let local = local.filter(|point| point.id == history.rollout.since);
    if let Some(reason) = local.and_then(|point| point.missed) {
        return Some(format!("its data has no restore point: {reason}"));
    }
    logs.find_map(|(volume, log)| {
        let reason = log.attempt_at(history.rollout.revision)?.missed.as_ref()?;
        let own = state.volumes_of_stack(stack);
        (own.contains(volume) && gets_points(state, volume))
            .then(|| format!("volume {volume} has no restore point: {reason}"))
    })
}

/// Returns why no new task of a service may start: its release would run without a way back.
pub(crate) fn release_without_point(state: &State, service: &Service) -> Option<String> {
    missed_point(state, service.spec.labels.get(STACK_LABEL)?)
}

/// Returns the command that returns a stack to `revision`, and to the data from the end of that.
pub(crate) fn way_back_with_data(state: &State, stack: &str, revision: u64) -> String {
    let ways_back = state.ways_back(stack);
    if let Some(command) = state
        .current_update(stack)
        .and_then(|update| update.way_back(ways_back))
    {
        return command;
    }
    let volumes = state.volumes_of_stack(stack);
    let has_point = |volume: &String| {
        let log: replication::ReleaseLog = state.record(volume).unwrap_or_default();
        let mut attempts = log.attempts.iter();
        attempts
            .rfind(|attempt| attempt.from == revision && attempt.to != revision)
            .is_some_and(|attempt| attempt.missed.is_none())
    };
    if volumes.iter().any(has_point) {
        ways_back.rollback_with_data(Some(revision))
    } else {
        format!("skep backup restore --force FILE {stack}")
    }
}
