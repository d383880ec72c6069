//! Starts the runs of scheduled (cron) jobs when they are due.
//!
//! The leader's wall clock is the time source. While that clock is implausible, jobs wait.

use super::*;
use crate::calendar::{Due, Timetable};

/// 2025-01-01 in seconds since 1970. skep did not exist before then, so an earlier clock was never
/// set.
const SET_SINCE: i64 = 1_735_689_600;
/// How far the clock may be behind the latest time in the cluster state and still be trusted, in
/// seconds.
const BEHIND_MAX: i64 = 60;
/// A stored time further ahead than this many seconds came from a wrong clock. It is ignored, or it
/// would block jobs indefinitely.
const WRONG: i64 = 366 * 86_400;
/// Maximum interval between checks of the wall clock, in milliseconds. A clock step delays a run by
/// at most this long.
const LOOK_MS: u64 = 60_000;
/// Interval between warnings that a job is waiting for a valid clock, in milliseconds.
const SAY_MS: u64 = 3_600_000;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let world = draft.world;
    for id in draft.scope.clone() {
        let Some((service, job)) = world.state.service(id).and_then(|of| Some((of, of.job?)))
        else {
            continue;
        };
        // Stored labels were validated on submission.
        let Ok(Some(table)) = Timetable::of(&service.spec.labels) else {
            continue;
        };
        let Some(now) = agreed(world) else {
            if world.now.0 % SAY_MS < LOOK_MS {
                let (name, wall, time) = (&service.spec.name, world.wall, world.state.time());
                log::warn!(
                    "the timetable of {name} is paused: this manager's clock reads \
                     {wall}, but a manager previously recorded {time}; correct the clocks"
                );
            }
            draft.wake(id, world.now.plus(LOOK_MS));
            continue;
        };
        let last = match job.last_execution {
            never if never.is_never() => service.meta.updated_at,
            last => last,
        };
        let last = Some(last.seconds()).filter(|last| last - now < WRONG);
        let due = match table.due(last.unwrap_or(0), now) {
            Due::Now if draft.is_put(id) => continue,
            Due::Now if table.replaces || !jobs::is_under_way(world, service) => {
                begin(draft, service, job);
                continue;
            }
            // The service is replanned when the previous run ends.
            Due::Now | Due::Never => LOOK_MS,
            Due::At(due) => (due - now).unsigned_abs().saturating_mul(1000),
        };
        draft.wake(id, world.now.plus(due.min(LOOK_MS)));
    }
}

/// Returns the time in seconds since 1970, or `None` if this node's clock is implausible.
fn agreed(world: World<'_>) -> Option<i64> {
    let now = world.wall.seconds();
    let ahead = world.state.time().seconds() - now;
    let own = world.described.get(world.leader);
    let label = own.and_then(|own| own.engine.labels.get(CLOCK_LABEL));
    let is_restored = label.is_some_and(|value| value == CLOCK_UNSET);
    let is_set = !is_restored && now >= SET_SINCE && !(BEHIND_MAX + 1..WRONG).contains(&ahead);
    is_set.then_some(now)
}

fn begin(draft: &mut Draft<'_>, service: &Service, mut job: JobStatus) {
    let mut service = service.clone();
    job.job_iteration.index += 1;
    job.last_execution = draft.world.wall;
    service.job = Some(job);
    let changes = draft.world.state.revised(service);
    draft.plan.changes.extend(changes);
}
