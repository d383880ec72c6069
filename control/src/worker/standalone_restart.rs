//! The restart policies of standalone containers, as in dockerd: `no`, `on-failure[:n]`, `always`
//! and `unless-stopped`.

use super::{Observation, Step};
use skep_model::*;
use std::collections::BTreeMap;

/// Docker's initial restart delay. Doubles with each restart.
const DELAY_MS_MIN: u64 = 100;
/// Docker's maximum restart delay.
const DELAY_MS_MAX: u64 = 60_000;
/// After a container has run this long, the delay resets to the minimum, as in Docker.
const RESET_AFTER_MS: u64 = 10_000;

/// The action to take after a container has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    Leave,
    RestartIn { millis: u64 },
}

/// The inputs to the restart decision for a standalone container.
#[derive(Clone, Copy, Debug)]
pub struct LocalExit<'a> {
    pub policy: &'a HostRestartPolicy,
    pub code: i64,
    /// Stopped or killed by a user.
    pub by_user: bool,
    /// The exit was discovered when the agent started.
    pub at_boot: bool,
    /// Restarts by policy since a user started it.
    pub restarts: u32,
    /// The previous restart delay. 0 before the first restart.
    pub pause_ms: u64,
    /// How long the container ran.
    pub up_ms: u64,
}

/// Applies Docker's restart rules to one exit.
pub fn decide_restart(exit: LocalExit<'_>) -> RestartDecision {
    let restarts = match exit.policy.name.as_str() {
        // A manual stop lasts until the agent restarts.
        "always" => exit.at_boot || !exit.by_user,
        "unless-stopped" => !exit.by_user,
        "on-failure" => {
            let max = exit.policy.maximum_retry_count;
            !exit.by_user && exit.code != 0 && (max <= 0 || i64::from(exit.restarts) < max)
        }
        _ => false,
    };
    if !restarts {
        return RestartDecision::Leave;
    }
    let millis = match exit.pause_ms {
        _ if exit.at_boot => 0,
        0 => DELAY_MS_MIN,
        _ if exit.up_ms >= RESET_AFTER_MS => DELAY_MS_MIN,
        last => last.saturating_mul(2).min(DELAY_MS_MAX),
    };
    RestartDecision::RestartIn { millis }
}

/// The restart state of one container.
#[derive(Clone, Debug, Default)]
struct RestartState {
    up_since: Option<Millis>,
    restarts: u32,
    delay_ms: u64,
    due: Option<Millis>,
}

/// The restart state of all standalone containers. An entry is dropped when a user starts or stops
/// the container, and the number of containers bounds the size.
#[derive(Debug, Default)]
pub(super) struct LocalRestarts {
    containers: BTreeMap<ContainerId, RestartState>,
}

impl LocalRestarts {
    pub(super) fn observe(&mut self, now: Millis, observation: Observation) {
        match observation {
            Observation::LocalStarted { container } => {
                let local = self.containers.entry(container).or_default();
                local.up_since = Some(now);
                local.due = None;
            }
            Observation::LocalForgotten { container } => {
                self.containers.remove(&container);
            }
            Observation::LocalExited {
                container,
                policy,
                code,
                by_user,
                at_boot,
            } => {
                let local = self.containers.entry(container.clone()).or_default();
                let decision = decide_restart(LocalExit {
                    policy: &policy,
                    code,
                    by_user,
                    at_boot,
                    restarts: local.restarts,
                    pause_ms: local.delay_ms,
                    up_ms: local.up_since.map_or(0, |since| now.since(since)),
                });
                match decision {
                    RestartDecision::Leave => {
                        self.containers.remove(&container);
                    }
                    RestartDecision::RestartIn { millis } => {
                        local.up_since = None;
                        local.restarts = local.restarts.saturating_add(1);
                        local.delay_ms = millis;
                        local.due = Some(now.plus(millis));
                    }
                }
            }
            _ => {}
        }
    }

    pub(super) fn wake(&mut self, now: Millis) -> Vec<Step> {
        let mut steps = Vec::new();
        for (container, local) in &mut self.containers {
            if local.due.is_some_and(|due| due <= now) {
                local.due = None;
                let container = container.clone();
                steps.push(Step::RestartLocal { container });
            }
        }
        steps
    }

    pub(super) fn due(&self) -> Option<Millis> {
        self.containers.values().filter_map(|local| local.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restart_policy(name: &str, max: i64) -> HostRestartPolicy {
        HostRestartPolicy {
            name: name.into(),
            maximum_retry_count: max,
        }
    }

    fn decide(policy: &str, code: i64, by_user: bool, at_boot: bool) -> bool {
        let policy = restart_policy(policy, 0);
        let decision = decide_restart(LocalExit {
            policy: &policy,
            code,
            by_user,
            at_boot,
            restarts: 0,
            pause_ms: 0,
            up_ms: 0,
        });
        decision != RestartDecision::Leave
    }

    #[test]
    fn restart_depends_on_policy_exit_code_and_manual_stop() {
        assert!(!decide("no", 1, false, false));
        assert!(!decide("", 1, false, false));
        assert!(decide("on-failure", 1, false, false));
        assert!(!decide("on-failure", 0, false, false));
        assert!(decide("always", 0, false, false));
        assert!(!decide("always", 0, true, false));
        assert!(decide("always", 0, true, true));
        assert!(decide("unless-stopped", 0, false, true));
        assert!(!decide("unless-stopped", 0, true, true));
    }

    #[test]
    fn the_delay_doubles_and_resets_after_ten_seconds_of_uptime() {
        let mut locals = LocalRestarts::default();
        let container = ContainerId::from("c");
        let mut now = Millis(1000);
        let mut delays = Vec::new();
        for round in 0..12 {
            let started = Observation::LocalStarted {
                container: container.clone(),
            };
            locals.observe(now, started);
            now = now.plus(if round == 11 { RESET_AFTER_MS } else { 5 });
            let exited = Observation::LocalExited {
                container: container.clone(),
                policy: restart_policy("always", 0),
                code: 1,
                by_user: false,
                at_boot: false,
            };
            locals.observe(now, exited);
            let due = locals.due().unwrap();
            delays.push(due.since(now));
            now = due;
            assert_eq!(locals.wake(now).len(), 1);
        }
        assert_eq!(delays[..4], [100, 200, 400, 800]);
        assert_eq!(delays[10], DELAY_MS_MAX);
        assert_eq!(delays[11], DELAY_MS_MIN);
    }

    #[test]
    fn on_failure_stops_at_the_maximum_retry_count() {
        let mut locals = LocalRestarts::default();
        let container = ContainerId::from("c");
        let mut restarts = 0;
        let mut now = Millis(0);
        for _ in 0..9 {
            let exited = Observation::LocalExited {
                container: container.clone(),
                policy: restart_policy("on-failure", 3),
                code: 1,
                by_user: false,
                at_boot: false,
            };
            locals.observe(now, exited);
            let Some(due) = locals.due() else { break };
            now = due;
            restarts += locals.wake(now).len();
        }
        assert_eq!(restarts, 3);
    }
}
