//! Updates services repeatedly while tasks fail, agents crash and new updates interrupt old ones.
//!
//! - A slot may lack a running container only if it is being replaced within the spec's limits, or
//!   if its own task failed.
//! - Every update terminates.
//! - A rollback restores the previous spec exactly.

use super::node::{Node, id};
use super::operators::Subject;
use super::params::Params;
use super::safety::Slot;
use super::{Cluster, Rng};
use crate::replay;
use skep_control::engine::{Request, Step, View};
use skep_control::request::RequestReply;
use skep_control::worker::Observation;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum container start time, in ms. It is long enough for another change to arrive in between.
const SLOW_START_MS: u64 = 2_000;
/// Number of changes per run.
const CHANGES: usize = 10;
/// Maximum duration of an update, in ms. It covers six tasks in sequence, each monitored for 6 s
/// and restarted after 2 s.
const UPDATE_TIMEOUT_MS: u64 = 300_000;
/// Time allowed for a healthy service to start all its tasks, in ms.
const START_TIMEOUT_MS: u64 = 30_000;

/// How long after an agent crash its tasks may be rescheduled, in ms.
const RESCHEDULE_GRACE_MS: u64 = 15_000;

/// Tracks which slots have a running container and which may lack one.
#[derive(Default)]
pub(crate) struct Capacity {
    slots: BTreeMap<TaskId, Slot>,
    /// Tasks that received a stop step, possibly before they started.
    stopped: BTreeSet<TaskId>,
    /// Slots that have had a running container.
    started: BTreeSet<Slot>,
    /// Slots whose task exited by itself or failed to start.
    failed: BTreeSet<Slot>,
    /// Slots whose node may be considered down, and the time at which that exemption ends.
    exempt_until: BTreeMap<Slot, u64>,
    /// Number of slots of each service that an update may replace at a time.
    update_limit: BTreeMap<ServiceId, u64>,
    /// The same limit for a rollback.
    rollback_limit: BTreeMap<ServiceId, u64>,
    /// Services that are rolling back, or that have not regained all their tasks since a rollback.
    rolling_back: BTreeSet<ServiceId>,
}

impl Capacity {
    /// Returns how many slots of the service may be down. During a rollback, some may still be down
    /// from the update.
    fn down_limit(&self, service: &ServiceId) -> u64 {
        let limit = |item: &BTreeMap<ServiceId, u64>| item.get(service).copied().unwrap_or(0);
        if self.rolling_back.contains(service) {
            limit(&self.update_limit).max(limit(&self.rollback_limit))
        } else {
            limit(&self.update_limit)
        }
    }

    pub(crate) fn on_step(&mut self, n: usize, step: &Step) {
        if let Step::Prepare(run) = step {
            let own = (run.slot == 0).then_some(n);
            let slot = (run.service.clone(), run.slot, own);
            self.slots.insert(run.task.clone(), slot);
        }
        if let Step::Stop { task, .. } = step {
            self.stopped.insert(task.clone());
        }
    }

    /// Records an observation and returns whether a container exited. `is_requested` means that its
    /// node stopped it.
    fn observe(&mut self, observation: &Observation, is_requested: bool) -> bool {
        let slot = observation
            .task()
            .and_then(|task| self.slots.get(task))
            .cloned();
        let Some(slot) = slot else { return false };
        match observation {
            Observation::Started { task, .. } if self.stopped.contains(task) => {}
            Observation::Started { .. } => {
                self.failed.remove(&slot);
                self.started.insert(slot);
            }
            Observation::Exited { .. } if !is_requested => {
                self.failed.insert(slot);
            }
            // With start-first, a rejected task costs no capacity.
            Observation::Rejected { .. } if self.down_limit(&slot.0) != 0 => {
                self.failed.insert(slot);
            }
            _ => {}
        }
        matches!(observation, Observation::Exited { .. })
    }

    /// Checks that no service has too many slots down. `live` holds the slots that should have a
    /// container, and `running` those that do.
    fn check(&mut self, now: u64, live: &BTreeSet<Slot>, running: &BTreeSet<Slot>) {
        self.started.retain(|slot| live.contains(slot));
        self.exempt_until.retain(|_, until| *until > now);
        let mut down: BTreeMap<&ServiceId, Vec<&Slot>> = BTreeMap::new();
        let is_down = |slot: &&Slot| {
            let is_excused = self.failed.contains(*slot) || self.exempt_until.contains_key(*slot);
            !running.contains(*slot) && !is_excused
        };
        for slot in self.started.iter().filter(is_down) {
            down.entry(&slot.0).or_default().push(slot);
        }
        for (service, down) in down {
            let limit = self.down_limit(service);
            let is_allowed = down.len() as u64 <= limit;
            assert!(is_allowed, "{down:?} have no process, of {limit} that may");
        }
    }
}

/// Returns the maximum number of slots that `config` allows to be down at a time.
fn max_unavailable(spec: &ServiceSpec, config: Option<&UpdateConfig>) -> u64 {
    match config {
        Some(config) if config.order == "start-first" => 0,
        Some(config) if config.parallelism == 0 => u64::MAX,
        Some(config) => config.parallelism,
        None => u64::from(!spec.name.is_empty()),
    }
}

/// Returns the view of the manager with the highest state version.
pub(super) fn latest_view(nodes: &[Node]) -> Option<View<'_>> {
    let engines = nodes.iter().filter_map(|node| node.engine.as_ref());
    let views = engines.map(|engine| engine.view());
    let managers = views.filter(|view| view.is_manager());
    managers.max_by_key(|view| view.state().version())
}

fn random_config(rng: &mut Rng, actions: &[&str]) -> UpdateConfig {
    let millis = |ms: u64| (ms * 1_000_000) as i64;
    UpdateConfig {
        parallelism: rng.below(4),
        delay: millis(rng.below(3) * 700),
        monitor: millis(100 + rng.below(6_000)),
        failure_action: actions[rng.below(actions.len() as u64) as usize].into(),
        max_failure_ratio: [0, 0, 300_000][rng.below(3) as usize],
        order: ["start-first", "stop-first"][rng.below(2) as usize].into(),
    }
}

fn random_service_spec(rng: &mut Rng, name: &str) -> ServiceSpec {
    let mut spec = crate::single_node::random_spec(name, 1 + rng.below(6), "ok", rng);
    spec.update_config = Some(random_config(
        rng,
        &["continue", "pause", "rollback", "rollback"],
    ));
    spec.rollback_config = Some(random_config(rng, &["continue", "pause"]));
    if rng.percent(20) {
        spec.mode = ServiceMode {
            global: Some(Default::default()),
            ..ServiceMode::default()
        };
    }
    spec
}

fn failure_action(config: Option<&UpdateConfig>) -> &str {
    config.map_or("", |item| item.failure_action.as_str())
}

/// An accepted update or rollback request.
struct Rollout {
    service: ServiceId,
    is_rollback: bool,
    /// What the previous spec may be afterwards.
    previous: Vec<Option<ServiceSpec>>,
    after: ServiceSpec,
}

impl Cluster {
    /// Checks service capacity after a container changes state.
    pub(crate) fn check_capacity(&mut self, observation: &Observation, is_requested: bool) {
        self.record_rollbacks();
        let Some(capacity) = &mut self.capacity else {
            return;
        };
        if !capacity.observe(observation, is_requested) {
            return;
        }
        let Some(latest) = latest_view(&self.nodes) else {
            return;
        };
        let index_of = |node: &NodeId| (0..self.nodes.len()).find(|n| id(*n) == *node);
        let live = latest.state().assignments().filter(|item| item.is_live());
        let live = live.map(|item| {
            let own = item
                .node
                .as_ref()
                .filter(|_| item.slot == 0)
                .and_then(index_of);
            (item.service.clone(), item.slot, own)
        });
        let running = self.nodes.iter().enumerate().flat_map(|(n, node)| {
            let running = node.executor.running();
            running.map(move |(_, item)| {
                (
                    item.service.clone(),
                    item.slot,
                    (item.slot == 0).then_some(n),
                )
            })
        });
        capacity.check(self.now, &live.collect(), &running.collect());
    }

    /// Records the services that are rolling back. Call it before killing a manager, which may be
    /// the only one that knows.
    fn record_rollbacks(&mut self) {
        let Some(capacity) = &mut self.capacity else {
            return;
        };
        let Some(latest) = latest_view(&self.nodes) else {
            return;
        };
        let is_rolling_back = |service: &&Service| {
            let state = service.update_status.as_ref().map(|status| status.state);
            matches!(
                state,
                Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused)
            )
        };
        let back = latest.state().services().filter(is_rolling_back);
        capacity
            .rolling_back
            .extend(back.map(|service| service.id.clone()));
    }

    pub(super) fn wait_for_leader(&mut self) -> usize {
        let end = self.now + START_TIMEOUT_MS;
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(self.now < end, "no leader was elected");
            self.run(200);
        }
    }

    fn service(&mut self, id: &ServiceId) -> Service {
        let leader = self.wait_for_leader();
        let view = self.view_of(leader).expect("the leader runs");
        view.state()
            .service(id)
            .expect("the service is never removed")
            .clone()
    }

    fn create_rollout_service(&mut self, name: &str) -> ServiceId {
        let spec = random_service_spec(&mut self.rng, name);
        let leader = self.wait_for_leader();
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let response = self.request(leader, request, Subject::Other);
        let Some(RequestReply::Service { id, .. }) = response else {
            panic!("{name} was not created: {response:?}");
        };
        let limit = max_unavailable(&spec, spec.update_config.as_ref());
        let rollback_limit = max_unavailable(&spec, spec.rollback_config.as_ref());
        let update = &spec.update_config;
        let rollback = &spec.rollback_config;
        self.log(format!(
            "{name} is updated by {update:?}, back by {rollback:?}"
        ));
        let capacity = self.capacity.get_or_insert_default();
        capacity.update_limit.insert(id.clone(), limit);
        capacity.rollback_limit.insert(id.clone(), rollback_limit);
        id
    }

    /// Changes a service's image and sometimes adds replicas, or rolls it back. Returns `None` if
    /// the request was rejected because of a concurrent change.
    fn start_rollout(
        &mut self,
        id: &ServiceId,
        is_settled: bool,
        number: usize,
    ) -> Option<Rollout> {
        let service = self.service(id);
        let replicas = service.spec.mode.replicas();
        // Never scale down, because a slot that is removed and added again has no container in
        // between.
        let is_smaller = |item: &ServiceSpec| item.mode.replicas() <= replicas;
        let can_roll_back = service.previous_spec.as_ref().is_some_and(is_smaller);
        let rollback = can_roll_back && self.rng.percent(20);
        let mut after = service.spec.clone();
        if let Some(previous) = service.previous_spec.clone().filter(|_| rollback) {
            after = previous;
        } else {
            let container = &mut after.task_template.container_spec;
            let image = ["ok", "ok", "ok", "flaky", "bad"][self.rng.below(5) as usize];
            container.image = image.into();
            container.args = vec![number.to_string()];
            if after.mode.replicated.is_some() && is_settled && self.rng.percent(30) {
                after.set_replicas(replicas + self.rng.below(3));
            }
        }
        let leader = self.wait_for_leader();
        self.record_rollbacks();
        let request = Request::ServiceUpdate {
            service: id.0.clone(),
            version: service.meta.version.index,
            spec: Box::new(after.clone()),
            rollback,
        };
        self.request(leader, request, Subject::Other)?;
        let name = &after.name;
        let image = &after.task_template.container_spec.image;
        self.log(format!(
            "{name} is updated to {image}, rollback: {rollback}"
        ));
        // A spec whose update has failed or is unfinished does not become the previous one.
        let kept = service.previous_spec.filter(|_| !rollback);
        let previous = match service.update_status.map(|status| status.state) {
            Some(UpdateState::Paused) => vec![kept],
            Some(UpdateState::Updating) | None => vec![kept, Some(service.spec)],
            Some(_) => vec![Some(service.spec)],
        };
        Some(Rollout {
            service: id.clone(),
            is_rollback: rollback,
            previous,
            after,
        })
    }

    /// Randomly restarts an agent, kills a container or does nothing.
    fn interrupt(&mut self) {
        let n = self.rng.below(self.nodes.len() as u64) as usize;
        let killed = match self.rng.below(10) {
            0 => Some(n),
            1 => self.leader(),
            2 => return self.kill_container(n),
            _ => None,
        };
        let Some(n) = killed else { return };
        self.record_rollbacks();
        if let Some(capacity) = &mut self.capacity {
            let running = self.nodes[n].executor.running();
            let slots = running.filter_map(|(task, _)| capacity.slots.get(task).cloned());
            let until = self.now + RESCHEDULE_GRACE_MS;
            capacity
                .exempt_until
                .extend(slots.map(|slot| (slot, until)));
        }
        self.kill_agent(n);
    }

    /// Waits for an update to end and checks its outcome.
    fn finish_rollout(&mut self, rollout: &Rollout) {
        let end = self.now + UPDATE_TIMEOUT_MS;
        let faults_until = self.now + self.rng.below(20_000);
        let service = loop {
            let service = self.service(&rollout.service);
            let status = service.update_status.as_ref();
            if status.is_some_and(|status| !status.state.is_active()) {
                break service;
            }
            assert!(self.now < end, "the update never ends: {status:?}");
            if self.now < faults_until {
                self.interrupt();
            }
            self.run(500);
        };
        let state = service.update_status.as_ref().map(|status| status.state);
        let rolled_back = state.is_some_and(UpdateState::is_rollback);
        // For an explicit rollback, `after` already holds the previous spec.
        let expected = &service.spec;
        if rolled_back && !rollout.is_rollback {
            assert!(rollout.previous.contains(&Some(expected.clone())));
            assert_eq!(service.previous_spec, None, "after {state:?}");
        } else {
            assert_eq!(*expected, rollout.after, "after {state:?}");
            assert!(rollout.previous.contains(&service.previous_spec));
        }
        let on_failure = failure_action(expected.update_config.as_ref());
        let is_expected = match state {
            Some(UpdateState::Completed) => !rollout.is_rollback,
            Some(UpdateState::Paused) => on_failure == "pause",
            Some(UpdateState::RollbackCompleted) => rollout.is_rollback || on_failure == "rollback",
            Some(UpdateState::RollbackPaused) => {
                failure_action(expected.rollback_config.as_ref()) == "pause"
            }
            _ => false,
        };
        assert!(is_expected, "{state:?}, and on failure {on_failure}");
        if !matches!(
            state,
            Some(UpdateState::Completed | UpdateState::RollbackCompleted)
        ) {
            return;
        }
        if let Some(capacity) = &mut self.capacity {
            capacity.rolling_back.remove(&service.id);
        }
        if service.spec.task_template.container_spec.image == "ok" {
            self.wait_for_all_slots(&service);
        }
    }

    /// Waits until every slot has one container that matches the current spec.
    fn wait_for_all_slots(&mut self, service: &Service) {
        let expected = if service.spec.mode.is_global() {
            self.nodes.len()
        } else {
            service.spec.mode.replicas() as usize
        };
        let container = &service.spec.task_template.container_spec;
        let container = (&container.image, &container.args);
        let end = self.now + START_TIMEOUT_MS;
        loop {
            let running = self.nodes.iter().flat_map(|node| node.executor.running());
            let own = running.filter(|(_, item)| item.service == service.id);
            let all: Vec<_> = own.map(|(_, item)| (&item.image, &item.args)).collect();
            if all.len() == expected && all.iter().all(|item| *item == container) {
                return;
            }
            assert!(
                self.now < end,
                "{all:?} run, not {expected} of {container:?}"
            );
            self.run(500);
        }
    }
}

#[test]
fn updates_keep_the_capacity_and_end_and_go_back_to_what_was() {
    let test = "updates_keep_the_capacity_and_end_and_go_back_to_what_was";
    replay::run_seeds(test, 33, |seed| {
        replay::assert_deterministic(seed, || {
            let mut cluster = Cluster::with_params(Rng::new(seed), Params::plain(3, 2));
            for node in &mut cluster.nodes {
                node.executor.start_ms = SLOW_START_MS;
            }
            let count = 1 + cluster.rng.below(3);
            let services: Vec<ServiceId> = (0..count)
                .map(|number| cluster.create_rollout_service(&format!("s{number}")))
                .collect();
            for service in &services {
                let service = cluster.service(service);
                cluster.wait_for_all_slots(&service);
            }
            let mut open: BTreeMap<ServiceId, Rollout> = BTreeMap::new();
            for number in 0..CHANGES {
                let id = &services[cluster.rng.below(count) as usize];
                let is_settled = !open.contains_key(id);
                if let Some(rollout) = cluster.start_rollout(id, is_settled, number) {
                    open.insert(id.clone(), rollout);
                }
                if cluster.rng.percent(40) {
                    // Let the next change interrupt this update.
                    let pause = cluster.rng.below(8_000);
                    cluster.interrupt();
                    cluster.run(pause);
                    continue;
                }
                for (_, rollout) in std::mem::take(&mut open) {
                    cluster.finish_rollout(&rollout);
                }
            }
            for (_, rollout) in open {
                cluster.finish_rollout(&rollout);
            }
            (cluster.hash, cluster.now)
        });
    });
}

#[test]
fn capacity_check_detects_too_many_slots_down() {
    let slot = |number| (ServiceId::from("s"), number, None);
    let message = std::panic::catch_unwind(|| {
        let mut capacity = Capacity::default();
        capacity.update_limit.insert("s".into(), 1);
        let all = BTreeSet::from([slot(1), slot(2), slot(3)]);
        capacity.started.clone_from(&all);
        capacity.failed.insert(slot(3));
        capacity.check(0, &all, &BTreeSet::from([slot(1)]));
        // Two slots may be down only during a rollback.
        capacity.rollback_limit.insert("s".into(), 2);
        capacity.rolling_back.insert("s".into());
        capacity.check(0, &all, &BTreeSet::new());
        capacity.rolling_back.clear();
        capacity.check(0, &all, &BTreeSet::new());
    });
    let message = message.expect_err("no check detected the bug");
    let message = message.downcast_ref::<String>().map_or("", String::as_str);
    assert!(
        message.contains("have no process, of 1 that may"),
        "{message}"
    );
}
