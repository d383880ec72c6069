//! Decides what an update or a rollback does to a service's previous spec, its update status and
//! its job's run.
//!
//! Invariants:
//! - An update that repeats the spec keeps the previous spec, and runs no completed job again.
//! - A spec whose update has failed, or has not reached every task, never becomes the previous one.
//! - A paused update stays paused while its tasks fail, unless the tasks or its settings change.

use super::*;
use crate::state::spec_diff::{RevisionComparer, has_same_tasks};
use skep_model::calendar::is_scheduled;

/// Completes `service`, which is `current` with a new spec and ports. Returns a warning if its
/// update stays paused.
pub(super) fn record_update(
    context: &Context<'_>,
    current: &Service,
    service: &mut Service,
) -> Option<String> {
    // A start is a new try, for which no earlier failure and no paused update counts. As with
    // `compose up`, a container that has failed for good gets one too.
    let is_started = current.spec.is_stopped() && !service.spec.is_stopped();
    if is_compose(&service.spec.labels)
        && service.job.is_none()
        && has_same_tasks(current, service)
        && (is_started || has_job_failed(context, current))
    {
        service.spec.task_template.start_again();
    }
    let keeps_tasks = has_same_tasks(current, service);
    let old = settings(&current.spec);
    let new = settings(&service.spec);
    let is_repeated = keeps_tasks && old == new;
    if service.job.is_some() {
        if is_repeated {
            service.clone_from(current)
        } else {
            service.previous_spec = Some(current.spec.clone());
        }
        if !is_repeated || has_job_failed(context, current) {
            restart_job(service, current, context.wall);
        }
        return None;
    }
    let state = current.update_state();
    let is_unfinished = keeps_tasks && state.is_some_and(|it| it.is_active() || it.is_paused());
    let is_unproven = is_unproven(context, current);
    match &mut service.previous_spec {
        _ if is_repeated => {}
        Some(previous) if is_unproven => {
            if keeps_tasks && old.mode != new.mode {
                // A rollback then undoes the release, and not the scaling.
                previous.set_replicas(new.mode.replicas());
            }
        }
        previous => *previous = Some(current.spec.clone()),
    }
    if !is_repeated && !is_unfinished {
        service.update_status = None;
    } else if state.is_some_and(UpdateState::is_paused) {
        let monitor_nanos = new.update_config.as_ref().map_or(0, |it| it.monitor);
        let resumes = old.update_config != new.update_config
            || is_repeated && is_safe_to_resume(context, current, monitor_nanos);
        if !resumes {
            return Some(format!(
                "the update of service {0} stays paused, because its new tasks have failed: see `service ps {0}`, then deploy a correction, use `service rollback`, or retry with `service update --force`",
                new.name
            ));
        }
        service.update_status = None;
    }
    None
}

/// Completes `service`, which is `current` with its previous spec.
pub(super) fn record_rollback(context: &Context<'_>, current: &Service, service: &mut Service) {
    let has_failed = match current.update_state() {
        Some(UpdateState::Paused) => true,
        Some(UpdateState::Updating) => {
            current_tasks(context, current).any(|(_, it)| it.is_some_and(Observed::has_failed))
        }
        _ => false,
    };
    service.previous_spec = (!has_failed).then(|| current.spec.clone());
    service.update_status = Some(UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at: context.wall,
        completed_at: WallTime::NEVER,
        message: "manually requested rollback".into(),
        born: 0,
    });
    restart_job(service, current, context.wall);
}

/// Returns a spec without its task template, in the same form whichever client sent it.
fn settings(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = insert_defaults(spec);
    spec.task_template = TaskSpec::default();
    let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
    for port in ports.iter_mut() {
        *port = port.clone().filled_in(&spec.labels);
    }
    ports.sort_by_cached_key(|it| (it.published_port, it.target_port, it.protocol.clone()));
    spec
}

/// Returns the tasks that match the service's spec, ended ones too.
fn current_tasks<'a>(
    context: &Context<'a>,
    service: &'a Service,
) -> impl Iterator<Item = (&'a Assignment, Option<&'a Observed>)> {
    let state = context.state;
    let observed = context.observed;
    let mut comparer = RevisionComparer::default();
    let tasks = state.assignments_of(&service.id);
    let current = tasks.filter(move |task| comparer.matches(state, service, task));
    current.map(|task| (task, observed.get(&task.id)))
}

/// Returns true if the update to the current spec has failed, or has yet to show that it works.
fn is_unproven(context: &Context<'_>, service: &Service) -> bool {
    let mut comparer = RevisionComparer::default();
    let is_outdated = |task: &Assignment| {
        let is_down = task
            .node
            .as_ref()
            .is_some_and(|id| context.liveness.is_down(id));
        task.is_live() && !is_down && !comparer.matches(context.state, service, task)
    };
    let works = |it: &Observed| it.is_running() && !it.has_failed();
    let mut tasks = context.state.assignments_of(&service.id);
    match service.update_state() {
        Some(UpdateState::Paused) => true,
        Some(UpdateState::Updating) => {
            tasks.any(is_outdated)
                || current_tasks(context, service)
                    .any(|(task, it)| task.is_live() && !it.is_some_and(works))
        }
        None => tasks.any(is_outdated),
        Some(_) => false,
    }
}

/// Returns true if each task of a paused update has recovered, or was withdrawn before it started
/// and so has cost no working task.
fn is_safe_to_resume(context: &Context<'_>, service: &Service, monitor_nanos: i64) -> bool {
    let mut tasks = current_tasks(context, service).peekable();
    tasks.peek().is_some()
        && tasks.all(|(task, observed)| match observed {
            None => false,
            Some(it) if task.is_live() => it
                .outlasts_at(monitor_nanos)
                .is_some_and(|at| at <= context.time.now),
            Some(it) => !it.has_started(),
        })
}

/// Returns true if the job's run has ended without any completion.
fn has_job_failed(context: &Context<'_>, service: &Service) -> bool {
    let tasks = current_tasks(context, service);
    let mut tasks = tasks
        .filter(|(task, _)| task.desired <= TaskState::Complete)
        .peekable();
    let has_failed = |it: &Observed| it.is_exhausted && it.state() != TaskState::Complete;
    tasks.peek().is_some() && tasks.all(|(task, it)| task.is_live() && it.is_some_and(has_failed))
}

/// Starts a new run of an updated job. A scheduled job runs only on a forced update, not on a
/// redeploy.
fn restart_job(service: &mut Service, before: &Service, wall: WallTime) {
    let Some(job) = &mut service.job else {
        return;
    };
    service.update_status = None;
    let new = &service.spec;
    let old = &before.spec;
    let is_forced = new.task_template.force_update != old.task_template.force_update;
    if is_forced || !is_scheduled(&new.labels) {
        job.job_iteration.index += 1;
        job.last_execution = wall;
    } else if new != old {
        job.last_execution = WallTime::NEVER;
    }
}
