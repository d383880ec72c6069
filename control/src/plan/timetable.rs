//! Jobs that run by a timetable: when it is time, another run begins.
//!
//! What time it is, the leader's clock says, unless it cannot be right: then
//! jobs wait until it is.

use super::*;
use crate::calendar::{Due, Timetable};

/// Before 2025 there was no skep: a clock that says so was never set. In seconds
/// since 1970.
const SET_SINCE: i64 = 1_735_689_600;
/// By how much a clock may be behind what another manager's said already, in
/// seconds, and be right.
const BEHIND_MAX: i64 = 60;
/// What is ahead by more than that, in seconds, a wrong clock said once: it would
/// hold up jobs for ever.
const WRONG: i64 = 366 * 86_400;
/// How long a plan trusts the clock to go on evenly, in milliseconds: one that is
/// set meanwhile makes a run late by so much.
const LOOK_MS: u64 = 60_000;
/// How often it is said that a job waits for the clock, in milliseconds.
const SAY_MS: u64 = 3_600_000;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let world = draft.world;
    for id in draft.scope.clone() {
        let Some((service, job)) = world.state.service(id).and_then(|of| Some((of, of.job?)))
        else {
            continue;
        };
        // What is in the tables was checked.
        let Ok(Some(table)) = Timetable::of(&service.spec.labels) else {
            continue;
        };
        let Some(now) = agreed(world) else {
            if world.now.0 % SAY_MS < LOOK_MS {
                let (name, wall, time) = (&service.spec.name, world.wall, world.state.time());
                log::warn!(
                    "the timetable of {name} waits: it is {wall} by this manager's clock, and a \
                     manager said {time} before; set the clocks"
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
            // The end of the run before brings the service back here.
            Due::Now | Due::Never => LOOK_MS,
            Due::At(due) => (due - now).unsigned_abs().saturating_mul(1000),
        };
        draft.wake(id, world.now.plus(due.min(LOOK_MS)));
    }
}

/// The time in seconds since 1970, if this node knows.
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
