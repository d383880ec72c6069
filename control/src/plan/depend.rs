//! Delays a service's first start until its dependencies are met.
//!
//! Invariant: once any task of the service has been scheduled, dependencies are ignored. They never
//! block recovery, moves or updates.

use super::*;

/// Returns a message that names the first unmet dependency, if the service must wait.
pub(super) fn reason(world: World<'_>, service: &Service) -> Option<String> {
    // Stored labels were validated on submission.
    let dependencies = Dependency::all(&service.spec.labels).ok()?;
    if dependencies.is_empty() || has_started(world.state, service) {
        return None;
    }
    let unmet = dependencies.iter().find_map(|of| {
        let condition = of.condition.as_str();
        let name = &of.service;
        let Some(other) = find(world.state, service, name) else {
            return Some(format!("service {name} to be there"));
        };
        let is_met = is_met(world, other, of.condition);
        (!is_met).then(|| format!("service {} to be {condition}", other.spec.name))
    });
    unmet.map(|what| format!("waits for {what} ({DEPENDS_LABEL})"))
}

fn has_started(state: &State, service: &Service) -> bool {
    let mut tasks = state.assignments_of(&service.id);
    tasks.any(|of| of.node.is_some())
}

/// Looks up a service by its name in the same stack, then by its full name.
fn find<'a>(state: &'a State, service: &Service, name: &str) -> Option<&'a Service> {
    let stack = service.spec.labels.get(crate::model::STACK_LABEL);
    let scoped = stack.and_then(|stack| state.service_named(&format!("{stack}_{name}")));
    scoped.or_else(|| state.service_named(name))
}

fn is_met(world: World<'_>, other: &Service, condition: Condition) -> bool {
    let tasks = || world.state.assignments_of(&other.id);
    let state_of = |of: &Assignment| {
        let seen = world.seen(of).filter(|_| !world.is_lost(of));
        seen.map_or(TaskState::New, Seen::state)
    };
    match condition {
        Condition::Started => tasks().any(|of| {
            let state = state_of(of);
            // A completed task also counts as started.
            (of.is_live() && (TaskState::Starting..=TaskState::Running).contains(&state))
                || has_completed(world, of)
        }),
        // A task with a health check reaches `Running` only once it is healthy.
        Condition::Healthy => tasks().any(|of| of.is_live() && state_of(of) == TaskState::Running),
        Condition::Completed => {
            let mode = &other.spec.mode;
            let wanted = match &mode.replicated_job {
                Some(job) => job.completions(),
                None if mode.replicated.is_some() => mode.replicas(),
                None => tasks()
                    .filter(|of| of.desired <= TaskState::Complete)
                    .filter(|of| !world.is_lost(of) || has_completed(world, of))
                    .count() as u64,
            };
            let completed = tasks().filter(|of| has_completed(world, of)).count() as u64;
            completed >= wanted.max(1)
        }
    }
}

/// Returns true if the task has completed, even if its restart policy started it again.
fn has_completed(world: World<'_>, of: &Assignment) -> bool {
    let ended_well = |seen: &Seen| {
        let mut attempts = seen.attempts.iter();
        attempts.any(|attempt| attempt.status.state == TaskState::Complete)
    };
    of.desired == TaskState::Complete || (of.is_live() && world.seen(of).is_some_and(ended_well))
}
