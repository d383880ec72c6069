//! Generates random user requests and tracks which were acknowledged.

use crate::rng::Rng;
use skep_control::engine::View;
use skep_control::request::Request;
use skep_model::*;
use std::collections::BTreeMap;

/// The states that one service may legally be in.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectation {
    /// The last acknowledged spec. `None` means removed.
    pub(crate) acked: Option<ServiceSpec>,
    /// Unanswered requests, which may or may not have been applied.
    pub(crate) pending: Vec<Option<ServiceSpec>>,
}

#[derive(Debug, Default)]
pub(crate) struct Users {
    pub(crate) expectations: BTreeMap<String, Expectation>,
    next_id: u64,
    /// A `swarm leave` request is pending.
    is_leaving: bool,
}

pub(crate) fn random_spec(name: &str, replicas: u64, image: &str, rng: &mut Rng) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: name.to_owned(),
        ..ServiceSpec::default()
    };
    let task = &mut spec.task_template;
    task.container_spec.image = image.to_owned();
    task.restart_policy = Some(RestartPolicy {
        condition: Some(RestartCondition::Any),
        delay: Some((rng.below(20) * 100) as i64 * 1_000_000),
        max_attempts: None,
        window: None,
    });
    spec.mode.replicated = Some(ReplicatedService {
        replicas: Some(replicas),
    });
    spec.update_config = Some(UpdateConfig {
        parallelism: rng.below(3),
        delay: (rng.below(10) * 100) as i64 * 1_000_000,
        monitor: (1 + rng.below(2000)) as i64 * 1_000_000,
        failure_action: ["continue", "pause"][rng.below(2) as usize].into(),
        max_failure_ratio: 0,
        order: if rng.percent(30) {
            "start-first".into()
        } else {
            "stop-first".into()
        },
    });
    spec
}

impl Users {
    /// Returns a random request, with the service's name and requested spec.
    pub(crate) fn random_request(
        &mut self,
        view: &View<'_>,
        rng: &mut Rng,
    ) -> Option<(String, Option<ServiceSpec>, Request)> {
        let image = ["ok", "ok", "flaky", "bad"][rng.below(4) as usize];
        let services: Vec<&Service> = view.state().services().collect();
        if services.is_empty() || (services.len() < 4 && rng.percent(30)) {
            self.next_id += 1;
            let name = format!("s{}", self.next_id);
            let spec = random_spec(&name, rng.below(4), image, rng);
            let request = Request::ServiceCreate(Box::new(spec.clone()));
            return Some((name, Some(spec), request));
        }
        let service = services[rng.below(services.len() as u64) as usize];
        let name = service.spec.name.clone();
        if rng.percent(10) {
            let service = name.clone();
            return Some((name, None, Request::ServiceRemove { service }));
        }
        let mut spec = service.spec.clone();
        if rng.percent(50) {
            spec.mode.replicated = Some(ReplicatedService {
                replicas: Some(rng.below(5)),
            });
        } else {
            spec.task_template.container_spec.image = image.to_owned();
        }
        let request = Request::ServiceUpdate {
            service: service.id.0.clone(),
            version: service.meta.version.index,
            spec: Box::new(spec.clone()),
            rollback: false,
        };
        Some((name, Some(spec), request))
    }

    pub(crate) fn on_request(&mut self, name: &str, desired: Option<ServiceSpec>) {
        let expected = self.expectations.entry(name.to_owned()).or_default();
        expected.pending.push(desired);
    }

    pub(crate) fn on_response(&mut self, name: &str, desired: Option<ServiceSpec>, is_ok: bool) {
        let expected = self.expectations.entry(name.to_owned()).or_default();
        if let Some(at) = expected.pending.iter().position(|other| *other == desired) {
            expected.pending.remove(at);
        }
        if is_ok {
            expected.acked = desired;
            // This change supersedes earlier unanswered requests.
            expected.pending.clear();
        }
    }

    pub(crate) fn on_leave_request(&mut self) {
        self.is_leaving = true;
    }

    /// Discards all expectations, because the node left the cluster.
    pub(crate) fn on_left(&mut self) {
        self.is_leaving = false;
        self.expectations.clear();
    }

    /// Returns whether a `swarm leave` was pending at the crash, and clears that flag.
    pub(crate) fn take_pending_leave(&mut self) -> bool {
        std::mem::take(&mut self.is_leaving)
    }

    /// Checks after recovery that each service has its acknowledged spec or that of a later
    /// unanswered request.
    pub(crate) fn check_acked(&mut self, view: &View<'_>) {
        for (name, expected) in &mut self.expectations {
            let found = view.state().service_named(name);
            let spec = found.map(|service| service.spec.clone());
            let is_allowed = spec == expected.acked || expected.pending.contains(&spec);
            assert!(
                is_allowed,
                "{name}: {expected:?} was promised, and is {spec:?}"
            );
            expected.acked = spec;
            expected.pending.clear();
        }
    }
}
