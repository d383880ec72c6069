//! Autoscaling: adjusts a service's replicas to its tasks' usage, within the bounds set by its
//! labels.
//!
//! It scales up immediately, and scales down only after demand has stayed low for a while. A
//! cooldown follows each change, so that its effect is measured before the next. This state is not
//! replicated: a new leader restarts the timers, which can only lengthen the wait.

use crate::plan::*;

/// Usage that exceeds the target by at most this percentage does not trigger scaling.
const TOLERANCE_PERCENT: u64 = 10;
/// Cooldown after a change, in milliseconds. Long enough for tasks to start and be measured twice.
const COOLDOWN_MS: u64 = 10_000;
/// How long demand must stay low before scaling down, in milliseconds, so that a brief dip is
/// ignored.
const SCALE_DOWN_DELAY_MS: u64 = 60_000;

/// One service's autoscaler state between passes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ScalerState {
    cooldown_until: Millis,
    /// When demand fell below the current replicas, and the highest demand since.
    low_demand: Option<(Millis, u64)>,
}

/// The replica count that the usage calls for, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Demand {
    replicas: u64,
    reason: String,
}

pub(crate) fn plan(pass: &mut PlanPass<'_>) {
    let input = pass.input;
    for id in pass.scope.clone() {
        let service = input.state.service(id);
        let scale = service.and_then(|it| Some((it, it.spec.autoscale()?)));
        let Some((service, scale)) = scale else {
            pass.scaler_states.remove(id);
            continue;
        };
        if pass.is_modified(id) {
            continue;
        }
        let previous = pass.scaler_states.remove(id);
        let mut scaler = previous.unwrap_or_else(|| ScalerState::with_cooldown(input.now));
        let demand = demand(input, service, scale);
        let current = service.spec.mode.replicas();
        let decided = scaler.decide(input.now, current, scale, demand);
        pass.scaler_states.insert(id.clone(), scaler);
        match decided {
            Ok(Some(next)) => pass.plan.changes.push(scale_change(input, service, &next)),
            Ok(None) => {}
            Err(later) => pass.wake(id, later),
        }
    }
}

/// Computes the replicas needed for the measured usage. Returns `None` if no task is measured yet
/// or an update is unfinished.
fn demand(input: PlanInput<'_>, service: &Service, scale: Autoscale) -> Option<Demand> {
    let is_steady = |status: &UpdateStatus| {
        use UpdateState::{Completed, RollbackCompleted};
        matches!(status.state, Completed | RollbackCompleted)
    };
    if !service.update_status.as_ref().is_none_or(is_steady) {
        return None;
    }
    let live = || {
        let all = input.state.assignments_of(&service.id);
        all.filter(|it| it.is_live())
    };
    let running = live().filter(|it| input.is_running(it));
    let loads: Vec<&TaskLoad> = running.filter_map(|it| input.usage.get(&it.id)).collect();
    // Tasks that wait for a down node provide no capacity.
    let unavailable = live().filter(|it| super::is_unavailable(input, service, it));
    let unavailable = unavailable.count() as u64;
    let replicas = service.spec.mode.replicas().saturating_sub(unavailable);
    // Nodes can report arbitrary values, so the sums saturate.
    let sum = |it: fn(&TaskLoad) -> u64| {
        loads
            .iter()
            .map(|load| it(load))
            .fold(0, u64::saturating_add)
    };
    let cpu = sum(|load| load.cpu).saturating_mul(SECOND as u64) / cpu_allotment(&service.spec);
    let rate = sum(|load| load.rate);
    let count = loads.len() as u64;
    let by_cpu = scale.cpu.and_then(|target| {
        let (replicas, average) = needed_replicas(cpu, target, count, replicas)?;
        let reason = format!("each task uses {average}% of its CPU, and {target}% is wanted");
        Some(Demand { replicas, reason })
    });
    let by_rate = scale.rate.and_then(|target| {
        let (replicas, average) = needed_replicas(rate, target, count, replicas)?;
        let reason =
            format!("each task takes {average} connections a second, and {target} are wanted");
        Some(Demand { replicas, reason })
    });
    let highest = by_cpu
        .into_iter()
        .chain(by_rate)
        .max_by_key(|it| it.replicas)?;
    Some(Demand {
        replicas: highest.replicas.saturating_add(unavailable),
        ..highest
    })
}

/// Returns a task's CPU allotment in billionths of a core: its reservation, else its limit, else
/// one core.
fn cpu_allotment(spec: &ServiceSpec) -> u64 {
    let resources = spec.task_template.resources.as_ref();
    let reserved = resources.and_then(|it| it.reservations.as_ref());
    let limited = resources.and_then(|it| it.limits.as_ref());
    let all = [
        reserved.map_or(0, |it| it.nano_cpus),
        limited.map_or(0, |it| it.nano_cpus),
        SECOND,
    ];
    let first = all.into_iter().find(|nanos| *nanos > 0);
    first.unwrap_or(SECOND).unsigned_abs()
}

/// Returns the replicas needed to meet `target` and the average usage per task, given that `count`
/// of the `replicas` use `used` in total. Unmeasured tasks add no demand, but do not count as idle
/// either.
fn needed_replicas(used: u64, target: u64, count: u64, replicas: u64) -> Option<(u64, u64)> {
    let average = used.checked_div(count)?;
    let required = used.div_ceil(target);
    if required > replicas && average.saturating_mul(100) > target * (100 + TOLERANCE_PERCENT) {
        return Some((required, average));
    }
    let unmeasured = replicas.saturating_sub(count);
    Some((required.saturating_add(unmeasured).min(replicas), average))
}

impl ScalerState {
    /// Starts with a cooldown, because the time of the last change is unknown.
    fn with_cooldown(now: Millis) -> Self {
        Self {
            cooldown_until: now.plus(COOLDOWN_MS),
            low_demand: None,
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
                reason: format!("from {min} to {max} are wanted"),
            }));
        }
        if now < self.cooldown_until {
            self.low_demand = None;
            return Err(self.cooldown_until);
        }
        let Some(mut demand) = demand else {
            self.low_demand = None;
            return Ok(None);
        };
        demand.replicas = demand.replicas.clamp(min, max);
        if demand.replicas == current {
            self.low_demand = None;
            return Ok(None);
        }
        if demand.replicas < current {
            let (since, highest) = self.low_demand.unwrap_or((now, 0));
            demand.replicas = demand.replicas.max(highest);
            self.low_demand = Some((since, demand.replicas));
            let until = since.plus(SCALE_DOWN_DELAY_MS);
            if now < until {
                return Err(until);
            }
        }
        self.low_demand = None;
        self.cooldown_until = now.plus(COOLDOWN_MS);
        Ok(Some(demand))
    }
}

/// Returns the change that sets the new replica count and appends the reason to the update status.
fn scale_change(input: PlanInput<'_>, service: &Service, next: &Demand) -> Change {
    let mut service = service.clone();
    let before = service.spec.mode.replicas();
    service.spec.set_replicas(next.replicas);
    let status = service.update_status.get_or_insert(UpdateStatus {
        state: UpdateState::Completed,
        started_at: input.wall,
        completed_at: input.wall,
        message: String::new(),
        born: 0,
    });
    status.set_scaled(before, next.replicas, &next.reason);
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

    fn demand_for(replicas: u64) -> Option<Demand> {
        let reason = String::new();
        Some(Demand { replicas, reason })
    }

    #[test]
    fn replicas_stay_unchanged_within_the_tolerance() {
        let needed = |average: u64, count, replicas| {
            needed_replicas(average * count, 50, count, replicas).map(|(required, _)| required)
        };
        assert_eq!(needed(50, 2, 2), Some(2));
        assert_eq!(needed(55, 2, 2), Some(2), "within the tolerance");
        assert_eq!(needed(56, 2, 2), Some(3));
        assert_eq!(needed(100, 2, 2), Some(4));
        assert_eq!(needed(24, 2, 2), Some(1));
        assert_eq!(needed(100, 1, 2), Some(2), "waits for the unmeasured task");
        assert_eq!(needed(0, 1, 4), Some(3), "the others may be busy");
        assert_eq!(needed(0, 0, 4), None, "no task is measured");
        assert!(super::needed_replicas(u64::MAX, 1, 1, 1).is_some());
    }

    #[test]
    fn scales_up_at_once_and_down_after_a_delay() {
        let mut scaler = ScalerState::default();
        let start = Millis(1_000_000);
        let at = |millis| start.plus(millis);
        assert_eq!(
            scaler.decide(start, 2, SCALE, demand_for(4)),
            Ok(demand_for(4))
        );
        let result = scaler.decide(at(1), 4, SCALE, demand_for(8));
        assert_eq!(result, Err(at(COOLDOWN_MS)), "in cooldown");
        assert_eq!(
            scaler.decide(at(COOLDOWN_MS), 4, SCALE, demand_for(99)),
            Ok(demand_for(8))
        );
        let low = 2 * COOLDOWN_MS;
        assert_eq!(
            scaler.decide(at(low), 8, SCALE, demand_for(2)),
            Err(at(low + SCALE_DOWN_DELAY_MS))
        );
        assert_eq!(
            scaler.decide(at(low + 9), 8, SCALE, demand_for(8)),
            Ok(None)
        );
        let low = low + 10;
        assert_eq!(
            scaler.decide(at(low), 8, SCALE, demand_for(5)),
            Err(at(low + SCALE_DOWN_DELAY_MS))
        );
        assert!(scaler.decide(at(low + 9), 8, SCALE, demand_for(1)).is_err());
        let down = scaler.decide(at(low + SCALE_DOWN_DELAY_MS), 8, SCALE, demand_for(1));
        assert_eq!(
            down,
            Ok(demand_for(5)),
            "no fewer than were needed meanwhile"
        );
    }

    #[test]
    fn replicas_stay_within_bounds_regardless_of_usage() {
        let decide = |current, demand| {
            let decided = ScalerState::default().decide(Millis(9), current, SCALE, demand);
            decided.map(|next| next.map(|next| next.replicas))
        };
        assert_eq!(decide(0, None), Ok(Some(1)));
        assert_eq!(decide(9, demand_for(20)), Ok(Some(8)));
        assert_eq!(decide(8, demand_for(20)), Ok(None));
    }
}
