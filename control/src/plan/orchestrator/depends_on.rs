//! Delays a service's first start until its dependencies are met, and with Compose's meaning its
//! updates too.
//!
//! Invariant: dependencies never block recovery or a move. A rollback waits only for a project's
//! steps, and not even for those while a site tries to regain its channel.

use crate::plan::*;
use crate::state::dependencies::{find, has_started};
use skep_model::calendar::is_scheduled;
use skep_model::project::Project;
use skep_model::site::{Site, Stage};
use skep_model::stack::StackHistory;

/// Returns a message that names the first unmet dependency, if the service must wait.
pub(crate) fn wait_reason(input: PlanInput<'_>, service: &Service) -> Option<String> {
    let waits =
        service.spec.labels.contains_key(DEPENDS_LABEL) && !has_started(input.state, service);
    let is_left_out = |other: Option<&Service>| {
        other.is_some_and(|other| is_left_out(input.state, service, other))
    };
    // A service that the rollback brings back may carry the site's link.
    let is_waived = |other: Option<&Service>, condition| {
        condition == Condition::Completed
            && other.is_some_and(|step| has_failed(input, step))
            && is_regaining_channel(input.state)
    };
    let counts =
        |other: Option<&Service>, condition| !is_left_out(other) && !is_waived(other, condition);
    waits.then(|| first_unmet(input, service, counts))?
}

/// Like `wait_reason`, for a task that would be the first of a new spec. Its predecessor runs on
/// meanwhile.
pub(crate) fn update_wait_reason(
    input: PlanInput<'_>,
    service: &Service,
    task: &Assignment,
) -> Option<String> {
    (task.revision == service.revision).then(|| new_spec_wait_reason(input, service))?
}

/// Returns a message that names the first unmet dependency, if a project's service has started
/// before, but not with its current spec.
pub(super) fn new_spec_wait_reason(input: PlanInput<'_>, service: &Service) -> Option<String> {
    let labels = &service.spec.labels;
    // Each run of a scheduled job counts as a new spec, and is due at its own time.
    if !is_compose(labels)
        || !labels.contains_key(DEPENDS_LABEL)
        || is_scheduled(labels)
        || !has_started(input.state, service)
        || has_spec_started(input.state, service)
    {
        return None;
    }
    let is_rollback = service.update_state().is_some_and(UpdateState::is_rollback);
    let counts = |other: Option<&Service>, condition| {
        // A deploy starts the dependencies along with the update. One that is gone is not about to
        // start, and must not keep the owner from restarting the service.
        let Some(other) = other.filter(|other| !is_left_out(input.state, service, other)) else {
            return false;
        };
        // As under Docker, the owner can restart a container that ran on when its step failed.
        if condition == Condition::Completed
            && is_restarted(input.state, service)
            && has_failed(input, other)
        {
            return false;
        }
        // Its owner has declared that the older version can use the data, however far the step has got.
        if is_rollback
            && condition == Condition::Completed
            && has_failed(input, other)
            && has_returned_alone(input.state, service)
        {
            return false;
        }
        // The older version of a step may refuse the data, which the older service would then damage.
        let is_step = condition == Condition::Completed && !is_scheduled(&other.spec.labels);
        !is_rollback || is_step
    };
    let reason = first_unmet(input, service, counts)?;
    // This service may carry the site's link, without which nobody could repair the step.
    (!is_rollback || !is_regaining_channel(input.state)).then_some(reason)
}

/// Returns true if the service has been rolled back from its project's current revision, because that
/// revision declares that its versions fit either data.
fn has_returned_alone(state: &State, service: &Service) -> bool {
    let released = service.spec.labels.get(STACK_LABEL).and_then(|stack| {
        let history: StackHistory = state.record(stack)?;
        let content = state.stack_content(stack, history.rollout.revision)?;
        content.service(&service.spec.name).cloned()
    });
    released.is_some_and(|spec| {
        fits_either_data(
            state,
            &Service {
                spec,
                ..service.clone()
            },
        )
    })
}

/// Returns true if the owner has ordered the service's start while its dependency was stopped, and so has
/// chosen to do without that. A later stop, as of a migration that is half done, is no such choice.
fn is_left_out(state: &State, service: &Service, dependency: &Service) -> bool {
    let is_cut_short = || {
        let stack = service.spec.labels.get(STACK_LABEL);
        let project = stack.and_then(|stack| state.record::<Project>(stack));
        project.is_some_and(|project| {
            project.has_stopped_since(&dependency.spec.name, &service.spec.name)
        })
    };
    dependency.spec.is_stopped() && !is_cut_short()
}

/// Returns true if the current spec only restarts the containers that the service has had last.
fn is_restarted(state: &State, service: &Service) -> bool {
    let tasks = state.assignments_of(&service.id);
    let latest = tasks
        .filter(|task| task.node.is_some())
        .max_by_key(|task| task.born);
    let older = latest.and_then(|task| state.revision(&service.id, task.revision));
    let current = state.revision(&service.id, service.revision);
    current
        .zip(older)
        .is_some_and(|(current, older)| current.has_restart_since(older))
}

/// Returns true if a task of the service's current spec has had a node since that spec was set.
fn has_spec_started(state: &State, service: &Service) -> bool {
    let mut comparer = RevisionComparer::default();
    let placed = || {
        let tasks = state.assignments_of(&service.id);
        tasks.filter(|task| task.node.is_some())
    };
    // An ended task that others have followed may be from an earlier release of the same spec.
    let newest = placed().max_by_key(|task| task.born);
    let mut telling = placed().filter(|task| task.is_live()).chain(newest);
    telling.any(|task| comparer.matches(state, service, task))
}

/// Returns true if a task of the step's current spec has failed since it last worked.
fn has_failed(input: PlanInput<'_>, step: &Service) -> bool {
    let slots = wanted_slots(input.state, input.seen, step, |_| false);
    slots.iter().any(|slot| slot.history.failures > 0)
}

/// Returns true if Compose would no longer wait for a service: it has failed, or is unhealthy.
pub(in crate::plan) fn has_given_up(input: PlanInput<'_>, service: &Service) -> bool {
    let slots = wanted_slots(input.state, input.seen, service, |_| false);
    slots.iter().any(|slot| {
        let error = slot
            .history
            .latest()
            .and_then(|latest| latest.status.error());
        slot.history.failures > 0
            || slot.history.is_exhausted()
            || matches!(error, Some(TaskError::Unhealthy | TaskError::NeverHealthy))
    })
}

/// Returns true if this swarm is a site that rolls back because it has lost its channel.
pub(super) fn is_regaining_channel(state: &State) -> bool {
    let site = state.record::<Site>("");
    site.is_some_and(|site| site.progress.deployment.stage == Stage::Returning)
}

/// Plans the service again when a dependency without a health check will have run for long enough.
/// No report marks that moment.
pub(super) fn wake_when_healthy(pass: &mut PlanPass<'_>, service: &Service) {
    let input = pass.input;
    // The updated services of an isolated project wait for all others. This pass takes each blocked service.
    let stack = service.spec.labels.get(STACK_LABEL);
    if stack.is_some_and(|stack| input.state.isolation(stack).is_some())
        && let Some(time) = healthy_since(input, service).filter(|time| *time > input.now)
    {
        pass.wake_nodes(time);
    }
    for dependency in Dependency::all(&service.spec.labels).unwrap_or_default() {
        if dependency.condition == Condition::Healthy
            && let Some(other) = find(input.state, service, &dependency.service)
            && is_compose(&other.spec.labels)
            && let Some(time) = healthy_since(input, other).filter(|time| *time > input.now)
        {
            pass.wake(&service.id, time);
        }
    }
}

/// Returns from when a project's service counts as healthy, if one of its tasks runs.
fn healthy_since(input: PlanInput<'_>, service: &Service) -> Option<Millis> {
    let is_down = |node: &NodeId| input.reaches.of(node) == NodeLiveness::Down;
    let slots = wanted_slots(input.state, input.seen, service, is_down);
    let running = slots
        .iter()
        .filter(|slot| slot.task.is_live() && input.is_running(slot.task));
    let times = running.filter_map(|slot| match slot.history.latest()?.health {
        // Without a health check, a task that only crashes also runs for a moment each time.
        Health::None => slot.history.proven_at(),
        _ => Some(Millis(0)),
    });
    times.min()
}

fn first_unmet(
    input: PlanInput<'_>,
    service: &Service,
    counts: impl Fn(Option<&Service>, Condition) -> bool,
) -> Option<String> {
    // Stored labels were validated on submission.
    let dependencies = Dependency::all(&service.spec.labels).ok()?;
    let unmet = dependencies.iter().find_map(|dependency| {
        let condition = dependency.condition.as_str();
        let name = &dependency.service;
        let other = find(input.state, service, name);
        if !counts(other, dependency.condition) {
            return None;
        }
        let Some(other) = other else {
            return Some(format!("service {name} to be there"));
        };
        let is_over = is_met(input, other, dependency.condition)
            || dependency.is_optional && has_given_up(input, other);
        let name = ComposeNames::service_in_files(&other.spec);
        (!is_over).then(|| format!("service {name} to be {condition}"))
    });
    if is_compose(&service.spec.labels) {
        return unmet.map(|what| format!("waits for {what}"));
    }
    unmet.map(|what| format!("waits for {what} ({DEPENDS_LABEL})"))
}

pub(in crate::plan) fn is_met(input: PlanInput<'_>, other: &Service, condition: Condition) -> bool {
    let mut comparer = RevisionComparer::default();
    let is_compose = is_compose(&other.spec.labels);
    // The last release's set-up step says nothing of this one's.
    let counts = |task: &&Assignment| !is_compose || comparer.matches(input.state, other, task);
    let counted: Vec<_> = input
        .state
        .assignments_of(&other.id)
        .filter(counts)
        .collect();
    let tasks = || counted.iter().copied();
    let state_of = |task: &Assignment| {
        let observed = input
            .observed(task)
            .filter(|_| !input.is_on_down_node(task));
        observed.map_or(TaskState::New, Observed::state)
    };
    let latest_attempts = || {
        let live = tasks().filter(|task| task.is_live());
        live.filter_map(|task| input.observed(task)?.latest())
    };
    let awaits_hooks = |latest: &Attempt| latest.awaits_post_start(&other.spec.labels);
    match condition {
        _ if latest_attempts().any(Attempt::has_failed_post_start) => false,
        Condition::Started if latest_attempts().any(awaits_hooks) => false,
        Condition::Started => tasks().any(|task| {
            let state = state_of(task);
            // A completed task also counts as started.
            (task.is_live() && (TaskState::Starting..=TaskState::Running).contains(&state))
                || has_completed(input, task)
                || is_compose && input.observed(task).is_some_and(Observed::has_started)
        }),
        Condition::Healthy if is_compose => {
            healthy_since(input, other).is_some_and(|time| time <= input.now)
        }
        // A task with a health check reaches `Running` only once it is healthy.
        Condition::Healthy => {
            tasks().any(|task| task.is_live() && state_of(task) == TaskState::Running)
        }
        Condition::Completed => {
            let mode = &other.spec.mode;
            let required = match &mode.replicated_job {
                Some(job) => job.completions(),
                None if mode.replicated.is_some() => mode.replicas(),
                None => tasks()
                    .filter(|task| task.desired <= TaskState::Complete)
                    .filter(|task| !input.is_on_down_node(task) || has_completed(input, task))
                    .count() as u64,
            };
            let completed = tasks().filter(|task| has_completed(input, task)).count() as u64;
            completed >= required.max(1)
        }
    }
}

/// Returns true if the task has completed, even if its restart policy started it again.
fn has_completed(input: PlanInput<'_>, task: &Assignment) -> bool {
    let has_succeeded = |observed: &Observed| {
        let mut attempts = observed.attempts.iter();
        attempts.any(|attempt| attempt.status.state == TaskState::Complete)
    };
    task.desired == TaskState::Complete
        || (task.is_live() && input.observed(task).is_some_and(has_succeeded))
}
