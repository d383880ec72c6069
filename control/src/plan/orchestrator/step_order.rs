//! Stops the changed services that wait for a step before that step starts, as Compose does. An old
//! server would otherwise write to data that is half migrated.
//!
//! Invariants:
//! - The stop is an assignment's desired state, so it holds through a power cut.
//! - No container stops for a step whose own container could not be prepared.

use super::depends_on::{is_met, is_regaining_channel};
use super::update::UpdatePolicy;
use crate::plan::*;
use crate::state::dependencies::awaited_steps;

#[derive(Default)]
pub(in crate::plan) struct StepOrder<'a> {
    /// The steps that may not start yet.
    held: BTreeSet<&'a ServiceId>,
    /// The tasks that must stop now, by their services.
    due: BTreeMap<&'a ServiceId, Vec<&'a Assignment>>,
}

impl<'a> StepOrder<'a> {
    /// Looks at the projects of the services in `scope`.
    pub(in crate::plan) fn of(input: PlanInput<'a>, scope: &BTreeSet<&ServiceId>) -> Self {
        let mut order = Self::default();
        let project_of = |service: &'a Service| {
            let labels = &service.spec.labels;
            labels.get(STACK_LABEL).filter(|_| is_compose(labels))
        };
        let projects: BTreeSet<&String> = scope
            .iter()
            .filter_map(|id| project_of(input.state.service(id)?))
            .collect();
        if projects.is_empty() {
            return order;
        }
        for service in input.state.services() {
            if !service.spec.labels.contains_key(DEPENDS_LABEL)
                || project_of(service).is_none_or(|project| !projects.contains(project))
            {
                continue;
            }
            let outdated = outdated_tasks(input, service);
            // The service may carry the site's link, without which nobody could repair the step.
            if outdated.is_empty() || is_regaining_channel(input.state) {
                continue;
            }
            for step in open_steps(input, service) {
                order.held.insert(&step.id);
                if is_prepared(input, step) {
                    order.due.insert(&service.id, outdated.clone());
                }
            }
        }
        order
    }

    pub(in crate::plan) fn holds(&self, step: &ServiceId) -> bool {
        self.held.contains(step)
    }

    pub(super) fn due_tasks(&self, service: &ServiceId) -> Vec<&'a Assignment> {
        self.due.get(service).cloned().unwrap_or_default()
    }
}

/// Returns the tasks that may run in a container which the service's update replaces.
fn outdated_tasks<'a>(input: PlanInput<'a>, service: &'a Service) -> Vec<&'a Assignment> {
    let state = input.state;
    let current = state.revision(&service.id, service.revision);
    let mut comparer = RevisionComparer::default();
    let is_outdated = |task: &&Assignment| {
        let both = current.zip(state.revision(&service.id, task.revision));
        input.is_alive(task)
            && !comparer.matches(state, service, task)
            && !both.is_some_and(|(new, old)| new.restarts_containers_of(old))
    };
    let tasks: Vec<&Assignment> = state
        .assignments_of(&service.id)
        .filter(is_outdated)
        .collect();
    // With start-first, the owner says that the old version may meet the new data. A paused update
    // would put nothing in the place of the tasks.
    let may_serve_on = || {
        service.job.is_some()
            || service.update_state().is_some_and(UpdateState::is_paused)
            || UpdatePolicy::for_service(state, service, false).is_start_first
    };
    if tasks.is_empty() || may_serve_on() {
        return Vec::new();
    }
    tasks
}

/// Returns the steps that a service needs, directly or through others, and that have yet to complete.
fn open_steps<'a>(input: PlanInput<'a>, service: &'a Service) -> impl Iterator<Item = &'a Service> {
    awaited_steps(input.state, service)
        .filter(move |step| step.id != service.id && !is_met(input, step, Condition::Completed))
}

/// Returns true if a task of the step's current spec is ready to start, or runs.
fn is_prepared(input: PlanInput<'_>, step: &Service) -> bool {
    let is_down = |node: &NodeId| input.reaches.of(node) == NodeLiveness::Down;
    let slots = wanted_slots(input.state, input.seen, step, is_down);
    let mut reports = slots.iter().filter_map(|slot| input.observed(slot.task));
    reports.any(|observed| observed.state() == TaskState::Ready || observed.is_active())
}
