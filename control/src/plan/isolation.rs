//! Holds back the services that have no part in an isolated update, and ends the isolation after it.
//!
//! Invariant: an isolation ends in the log entry that stops its tasks, so no container stays cut off.

use super::orchestrator::depends_on;
use super::*;
use skep_model::stack::{RevisionStatus, StackHistory};
use skep_model::updates::{ProjectUpdates, UpdateStage};

/// Returns true until the update has a verdict, and after a failure until the old images have one.
fn is_needed(state: &State, stack: &str, record: &ProjectUpdates) -> bool {
    let history: StackHistory = state.record(stack).unwrap_or_default();
    let is_deploying = history
        .current()
        .is_some_and(|current| current.status == RevisionStatus::Deploying);
    state.current_update(stack).is_some_and(|update| {
        update.is_under_way()
            || update.stage == UpdateStage::Undone && is_deploying && !record.needs_network
    })
}

/// Returns the changes that end the isolations which are no longer needed.
pub(super) fn review(input: PlanInput<'_>) -> Vec<Change> {
    let state = input.state;
    let mut changes = Vec::new();
    for (stack, mut record) in state.records::<ProjectUpdates>() {
        if record.isolation.is_none() || is_needed(state, stack, &record) {
            continue;
        }
        let since = record.isolation.take().unwrap_or_default().since;
        // The record shrinks, so its quota cannot refuse it.
        changes.extend(state.put_record(stack, &record).ok().flatten());
        // A step that has done its work does not run again.
        let is_done = |task: &Assignment| {
            input.observed(task).is_some_and(|observed| {
                observed.is_exhausted && observed.state() == TaskState::Complete
            })
        };
        let tasks = state
            .stack_services(stack)
            .flat_map(|service| state.assignments_of(&service.id));
        let isolated = tasks.filter(|task| {
            task.is_live() && task.born > since && task.node.is_some() && !is_done(task)
        });
        changes.extend(isolated.map(|task| Change::SetDesired {
            assignment: task.id.clone(),
            desired: TaskState::Shutdown,
        }));
    }
    changes
}

/// Returns why a service gets no new task now.
pub(super) fn wait_reason(input: PlanInput<'_>, service: &Service) -> Option<String> {
    let state = input.state;
    let stack = service.spec.labels.get(STACK_LABEL)?;
    let isolation = state.isolation(stack)?;
    if !isolation.services.contains(&service.spec.name) {
        return Some("waits while the fleet tries an update of its project".to_owned());
    }
    let is_updated = |service: &Service| isolation.changed.contains(&service.spec.name);
    if !is_updated(service) {
        return None;
    }
    // All start at once, and a database that no `depends_on` names would make the new image crash.
    let steps = Steps::around(input, service);
    let updated = state
        .revision_services(stack)
        .filter(|other| is_updated(other));
    let later = steps
        .graph()
        .with_dependants(updated.map(|other| other.spec.name.as_str()));
    let mut earlier = isolation
        .services
        .iter()
        .filter(|name| !later.contains(name.as_str()));
    earlier.find_map(|name| {
        let other = state.service_named(name)?;
        let is_settled = other.spec.mode.slots() == 0
            || other.spec.is_stopped()
            || steps.contains(name)
            || depends_on::is_met(input, other, Condition::Healthy)
            || depends_on::has_given_up(input, other);
        (!is_settled).then(|| {
            format!(
                "waits for service {} to start",
                ComposeNames::service_in_files(&other.spec)
            )
        })
    })
}
