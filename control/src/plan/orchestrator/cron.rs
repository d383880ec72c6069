//! Starts the runs of scheduled (cron) jobs when they are due.
//!
//! The leader's wall clock is the time source. While that clock is implausible, jobs wait.

use crate::plan::*;
use skep_model::calendar::{CronSchedule, IMPLAUSIBLE_AHEAD_SECS, NextRun, trusted_time};

/// Maximum interval between checks of the wall clock, in milliseconds. A clock step delays a run by
/// at most this long.
const POLL_INTERVAL_MS: u64 = 60_000;
/// Interval between warnings that a job is waiting for a valid clock, in milliseconds.
const WARN_INTERVAL_MS: u64 = 3_600_000;

pub(crate) fn plan(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    for id in pass.scope.clone() {
        let Some((service, job)) = input.state.service(id).and_then(|it| Some((it, it.job?)))
        else {
            continue;
        };
        if service.spec.is_stopped() {
            continue;
        }
        // Stored labels were validated on submission.
        let Ok(Some(schedule)) = CronSchedule::from_labels(&service.spec.labels) else {
            continue;
        };
        let leader = input.described.get(input.leader);
        let Some(now) = trusted_time(input.wall, input.state.time(), leader) else {
            if input.now.0 % WARN_INTERVAL_MS < POLL_INTERVAL_MS {
                let name = &service.spec.name;
                let wall = input.wall;
                let time = input.state.time();
                log::warn!(
                    "the timetable of {name} is paused: this manager's clock reads \
                     {wall}, but a manager previously recorded {time}; correct the clocks"
                );
            }
            pass.wake(id, input.now.plus(POLL_INTERVAL_MS));
            continue;
        };
        let last = match job.last_execution {
            never if never.is_never() => service.meta.updated_at,
            last => last,
        };
        let last = Some(last.seconds()).filter(|last| last - now < IMPLAUSIBLE_AHEAD_SECS);
        let due = match schedule.next_run(last.unwrap_or(0), now) {
            NextRun::Now if pass.is_modified(id) => continue,
            NextRun::Now
                if schedule.replaces_previous || !super::jobs::is_in_progress(input, service) =>
            {
                start_run(pass, service, job);
                continue;
            }
            // The service is replanned when the previous run ends.
            NextRun::Now | NextRun::Never => POLL_INTERVAL_MS,
            NextRun::At(due) => (due - now).unsigned_abs().saturating_mul(1000),
        };
        pass.wake(id, input.now.plus(due.min(POLL_INTERVAL_MS)));
    }
}

fn start_run(pass: &mut PlanPass<'_>, service: &Service, mut job: JobStatus) {
    let mut service = service.clone();
    job.job_iteration.index += 1;
    job.last_execution = pass.input.wall;
    service.job = Some(job);
    let changes = pass.input.state.revise_service(service);
    pass.plan.changes.extend(changes);
}
