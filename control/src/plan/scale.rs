//! Autoscaling: adjusts a service's replicas to its tasks' usage, within the bounds set by its
//! labels.
//!
//! It scales up immediately, and scales down only after demand has stayed low for a while. A
//! cooldown follows each change, so that its effect is measured before the next. This state is not
//! replicated: a new leader restarts the timers, which can only lengthen the wait.

use super::*;

/// Usage that exceeds the target by at most this percentage does not trigger scaling.
const TOLERANCE_PERCENT: u64 = 10;
/// Cooldown after a change, in milliseconds. Long enough for tasks to start and be measured twice.
const REST_MS: u64 = 10_000;
/// How long demand must stay low before scaling down, in milliseconds, so that a brief dip is
/// ignored.
const LOW_MS: u64 = 60_000;

/// One service's autoscaler state between passes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trend {
    rest_until: Millis,
    /// When demand fell below the current replicas, and the highest demand since.
    low: Option<(Millis, u64)>,
}

/// The replica count that the usage calls for, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Demand {
    replicas: u64,
    why: String,
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    let world = draft.world;
    for id in draft.scope.clone() {
        let service = world.state.service(id);
        let scale = service.and_then(|of| Some((of, of.spec.autoscale()?)));
        let Some((service, scale)) = scale else {
            draft.trends.remove(id);
            continue;
        };
        if draft.is_put(id) {
            continue;
        }
        let known = draft.trends.remove(id);
        let mut trend = known.unwrap_or_else(|| Trend::begin(world.now));
        let demand = demand(world, service, scale);
        let current = service.spec.mode.replicas();
        let decided = trend.decide(world.now, current, scale, demand);
        draft.trends.insert(id.clone(), trend);
        match decided {
            Ok(Some(next)) => draft.plan.changes.push(scaled(world, service, &next)),
            Ok(None) => {}
            Err(later) => draft.wake(id, later),
        }
    }
}

/// Computes the replicas needed for the measured usage. Returns `None` if no task is measured yet
/// or an update is unfinished.
fn demand(world: World<'_>, service: &Service, scale: Autoscale) -> Option<Demand> {
    let is_steady = |status: &UpdateStatus| {
        use UpdateState::{Completed, RollbackCompleted};
        matches!(status.state, Completed | RollbackCompleted)
    };
    if !service.update_status.as_ref().is_none_or(is_steady) {
        return None;
    }
    let live = || {
        let all = world.state.assignments_of(&service.id);
        all.filter(|of| of.is_live())
    };
    let running = live().filter(|of| world.runs(of));
    let loads: Vec<&TaskLoad> = running.filter_map(|of| world.usage.get(&of.id)).collect();
    // Tasks that wait for a down node provide no capacity.
    let away = live().filter(|of| services::is_away(world, service, of));
    let away = away.count() as u64;
    let replicas = service.spec.mode.replicas().saturating_sub(away);
    // Nodes can report arbitrary values, so the sums saturate.
    let sum = |of: fn(&TaskLoad) -> u64| {
        loads
            .iter()
            .map(|load| of(load))
            .fold(0, u64::saturating_add)
    };
    let cpu = sum(|load| load.cpu).saturating_mul(SECOND as u64) / allotted(&service.spec);
    let rate = sum(|load| load.rate);
    let count = loads.len() as u64;
    let by_cpu = scale.cpu.and_then(|target| {
        let (replicas, each) = needed(cpu, target, count, replicas)?;
        let why = format!("each task uses {each}% of its CPU, and {target}% is wanted");
        Some(Demand { replicas, why })
    });
    let by_rate = scale.rate.and_then(|target| {
        let (replicas, each) = needed(rate, target, count, replicas)?;
        let why = format!("each task takes {each} connections a second, and {target} are wanted");
        Some(Demand { replicas, why })
    });
    let most = by_cpu
        .into_iter()
        .chain(by_rate)
        .max_by_key(|of| of.replicas)?;
    Some(Demand {
        replicas: most.replicas.saturating_add(away),
        ..most
    })
}

/// Returns a task's CPU allotment in billionths of a core: its reservation, else its limit, else
/// one core.
fn allotted(spec: &ServiceSpec) -> u64 {
    let resources = spec.task_template.resources.as_ref();
    let reserved = resources.and_then(|of| of.reservations.as_ref());
    let limited = resources.and_then(|of| of.limits.as_ref());
    let all = [
        reserved.map_or(0, |of| of.nano_cpus),
        limited.map_or(0, |of| of.nano_cpus),
        SECOND,
    ];
    let first = all.into_iter().find(|nanos| *nanos > 0);
    first.unwrap_or(SECOND).unsigned_abs()
}

/// Returns the replicas needed to meet `target` and the average usage per task, given that `count`
/// of the `replicas` use `used` in total. Unmeasured tasks add no demand, but do not count as idle
/// either.
fn needed(used: u64, target: u64, count: u64, replicas: u64) -> Option<(u64, u64)> {
    let each = used.checked_div(count)?;
    let more = used.div_ceil(target);
    if more > replicas && each.saturating_mul(100) > target * (100 + TOLERANCE_PERCENT) {
        return Some((more, each));
    }
    let unmeasured = replicas.saturating_sub(count);
    Some((more.saturating_add(unmeasured).min(replicas), each))
}

impl Trend {
    /// Starts with a cooldown, because the time of the last change is unknown.
    fn begin(now: Millis) -> Self {
        Self {
            rest_until: now.plus(REST_MS),
            low: None,
        }
    }

    /// Returns the new replica count with its reason, `None` for no change, or `Err` with the time
    /// at which to check again.
    fn decide(
        &mut self,
        now: Millis,
        current: u64,
        scale: Autoscale,
        demand: Option<Demand>,
    ) -> Result<Option<Demand>, Millis> {
        let Autoscale { min, max, .. } = scale;
        if !(min..=max).contains(&current) {
            return Ok(Some(Demand {
                replicas: current.clamp(min, max),
                why: format!("from {min} to {max} are wanted"),
            }));
        }
        if now < self.rest_until {
            self.low = None;
            return Err(self.rest_until);
        }
        let Some(mut demand) = demand else {
            self.low = None;
            return Ok(None);
        };
        demand.replicas = demand.replicas.clamp(min, max);
        if demand.replicas == current {
            self.low = None;
            return Ok(None);
        }
        if demand.replicas < current {
            let (since, most) = self.low.unwrap_or((now, 0));
            demand.replicas = demand.replicas.max(most);
            self.low = Some((since, demand.replicas));
            let until = since.plus(LOW_MS);
            if now < until {
                return Err(until);
            }
        }
        self.low = None;
        self.rest_until = now.plus(REST_MS);
        Ok(Some(demand))
    }
}

/// Returns the change that sets the new replica count and appends the reason to the update status.
fn scaled(world: World<'_>, service: &Service, next: &Demand) -> Change {
    let mut service = service.clone();
    let before = service.spec.mode.replicas();
    service.spec.set_replicas(next.replicas);
    let status = service.update_status.get_or_insert(UpdateStatus {
        state: UpdateState::Completed,
        started_at: world.wall,
        completed_at: world.wall,
        message: String::new(),
        born: 0,
    });
    status.set_scaled(before, next.replicas, &next.why);
    Change::PutService(Box::new(service))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCALE: Autoscale = Autoscale {
        min: 1,
        max: 8,
        cpu: Some(50),
        rate: None,
    };

    fn of(replicas: u64) -> Option<Demand> {
        let why = String::new();
        Some(Demand { replicas, why })
    }

    #[test]
    fn replicas_stay_unchanged_within_the_tolerance() {
        let needed = |each: u64, count, replicas| {
            needed(each * count, 50, count, replicas).map(|(wanted, _)| wanted)
        };
        assert_eq!(needed(50, 2, 2), Some(2));
        assert_eq!(needed(55, 2, 2), Some(2), "within the tolerance");
        assert_eq!(needed(56, 2, 2), Some(3));
        assert_eq!(needed(100, 2, 2), Some(4));
        assert_eq!(needed(24, 2, 2), Some(1));
        assert_eq!(needed(100, 1, 2), Some(2), "the other one is to help first");
        assert_eq!(needed(0, 1, 4), Some(3), "the others may be busy");
        assert_eq!(needed(0, 0, 4), None, "nobody knows");
        assert!(super::needed(u64::MAX, 1, 1, 1).is_some());
    }

    #[test]
    fn scales_up_at_once_and_down_after_a_delay() {
        let mut trend = Trend::default();
        let start = Millis(1_000_000);
        let at = |millis| start.plus(millis);
        assert_eq!(trend.decide(start, 2, SCALE, of(4)), Ok(of(4)));
        let rests = trend.decide(at(1), 4, SCALE, of(8));
        assert_eq!(rests, Err(at(REST_MS)), "the new ones are to show first");
        assert_eq!(trend.decide(at(REST_MS), 4, SCALE, of(99)), Ok(of(8)));
        let low = 2 * REST_MS;
        assert_eq!(
            trend.decide(at(low), 8, SCALE, of(2)),
            Err(at(low + LOW_MS))
        );
        assert_eq!(trend.decide(at(low + 9), 8, SCALE, of(8)), Ok(None));
        let low = low + 10;
        assert_eq!(
            trend.decide(at(low), 8, SCALE, of(5)),
            Err(at(low + LOW_MS))
        );
        assert!(trend.decide(at(low + 9), 8, SCALE, of(1)).is_err());
        let down = trend.decide(at(low + LOW_MS), 8, SCALE, of(1));
        assert_eq!(down, Ok(of(5)), "no fewer than were needed meanwhile");
    }

    #[test]
    fn replicas_stay_within_bounds_regardless_of_usage() {
        let decide = |current, demand| {
            let decided = Trend::default().decide(Millis(9), current, SCALE, demand);
            decided.map(|next| next.map(|next| next.replicas))
        };
        assert_eq!(decide(0, None), Ok(Some(1)));
        assert_eq!(decide(9, of(20)), Ok(Some(8)));
        assert_eq!(decide(8, of(20)), Ok(None));
    }
}
