//! Updates services repeatedly while tasks fail, agents crash and new updates interrupt old ones.
//!
//! - A slot may lack a running container only if it is being replaced within the spec's limits, or
//!   if its own task failed.
//! - Every update terminates.
//! - A rollback restores the previous spec exactly.

use super::checks::Slot;
use super::node::{Node, id};
use super::operators::About;
use super::shape::Shape;
use super::{Chance, Cluster};
use crate::replay;
use skep_control::engine::{Request, Step, View};
use skep_control::model::*;
use skep_control::request::Answer;
use skep_control::worker::Observation;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum container start time, in ms. It is long enough for another change to arrive in between.
const SLOW_MS: u64 = 2_000;
/// Number of changes per run.
const CHANGES: usize = 10;
/// Maximum duration of an update, in ms. It covers six tasks in sequence, each monitored for 6 s
/// and restarted after 2 s.
const UPDATE_MS: u64 = 300_000;
/// Time allowed for a healthy service to start all its tasks, in ms.
const START_MS: u64 = 30_000;

/// How long after an agent crash its tasks may be rescheduled, in ms.
const MOVED_MS: u64 = 15_000;

/// Tracks which slots have a running container and which may lack one.
#[derive(Default)]
pub(super) struct Capacity {
    slots: BTreeMap<TaskId, Slot>,
    /// Tasks that received a stop step, possibly before they started.
    told: BTreeSet<TaskId>,
    /// Slots that have had a running container.
    ran: BTreeSet<Slot>,
    /// Slots whose task exited by itself or failed to start.
    failed: BTreeSet<Slot>,
    /// Slots whose node may be considered down, and the time at which that exemption ends.
    moved: BTreeMap<Slot, u64>,
    /// Number of slots of each service that an update may replace at a time.
    replaced: BTreeMap<ServiceId, u64>,
    /// The same limit for a rollback.
    replaced_back: BTreeMap<ServiceId, u64>,
    /// Services that are rolling back, or that have not regained all their tasks since a rollback.
    back: BTreeSet<ServiceId>,
}

impl Capacity {
    /// Returns how many slots of the service may be down. During a rollback, some may still be down
    /// from the update.
    fn most(&self, service: &ServiceId) -> u64 {
        let most = |of: &BTreeMap<ServiceId, u64>| of.get(service).copied().unwrap_or(0);
        match self.back.contains(service) {
            true => most(&self.replaced).max(most(&self.replaced_back)),
            false => most(&self.replaced),
        }
    }

    pub(super) fn step(&mut self, n: usize, step: &Step) {
        if let Step::Prepare(run) = step {
            let own = (run.slot == 0).then_some(n);
            let slot = (run.service.clone(), run.slot, own);
            self.slots.insert(run.task.clone(), slot);
        }
        if let Step::Stop { task, .. } = step {
            self.told.insert(task.clone());
        }
    }

    /// Records an observation and returns whether a container exited. `is_told` means that its node
    /// stopped it.
    fn saw(&mut self, seen: &Observation, is_told: bool) -> bool {
        let slot = seen.task().and_then(|task| self.slots.get(task)).cloned();
        let Some(slot) = slot else { return false };
        match seen {
            Observation::Started { task, .. } if self.told.contains(task) => {}
            Observation::Started { .. } => {
                self.failed.remove(&slot);
                self.ran.insert(slot);
            }
            Observation::Exited { .. } if !is_told => {
                self.failed.insert(slot);
            }
            // With start-first, a rejected task costs no capacity.
            Observation::Rejected { .. } if self.most(&slot.0) != 0 => {
                self.failed.insert(slot);
            }
            _ => {}
        }
        matches!(seen, Observation::Exited { .. })
    }

    /// Checks that no service has too many slots down. `live` holds the slots that should have a
    /// container, and `running` those that do.
    fn check(&mut self, now: u64, live: &BTreeSet<Slot>, running: &BTreeSet<Slot>) {
        self.ran.retain(|slot| live.contains(slot));
        self.moved.retain(|_, until| *until > now);
        let mut down: BTreeMap<&ServiceId, Vec<&Slot>> = BTreeMap::new();
        let is_down = |slot: &&Slot| {
            let is_excused = self.failed.contains(*slot) || self.moved.contains_key(*slot);
            !running.contains(*slot) && !is_excused
        };
        for slot in self.ran.iter().filter(is_down) {
            down.entry(&slot.0).or_default().push(slot);
        }
        for (service, down) in down {
            let most = self.most(service);
            let is_allowed = down.len() as u64 <= most;
            assert!(is_allowed, "{down:?} have no process, of {most} that may");
        }
    }
}

/// Returns the maximum number of slots that `config` allows to be down at a time.
fn replaced(spec: &ServiceSpec, config: Option<&UpdateConfig>) -> u64 {
    match config {
        Some(config) if config.order == "start-first" => 0,
        Some(config) if config.parallelism == 0 => u64::MAX,
        Some(config) => config.parallelism,
        None => u64::from(!spec.name.is_empty()),
    }
}

/// Returns the view of the manager with the highest state version.
fn latest_view(nodes: &[Node]) -> Option<View<'_>> {
    let engines = nodes.iter().filter_map(|node| node.engine.as_ref());
    let views = engines.map(|engine| engine.view());
    let managers = views.filter(|view| view.is_manager());
    managers.max_by_key(|view| view.state().version())
}

fn any_config(chance: &mut Chance, actions: &[&str]) -> UpdateConfig {
    let millis = |ms: u64| (ms * 1_000_000) as i64;
    UpdateConfig {
        parallelism: chance.below(4),
        delay: millis(chance.below(3) * 700),
        monitor: millis(100 + chance.below(6_000)),
        failure_action: actions[chance.below(actions.len() as u64) as usize].into(),
        max_failure_ratio: [0, 0, 300_000][chance.below(3) as usize],
        order: ["start-first", "stop-first"][chance.below(2) as usize].into(),
    }
}

fn any_spec(chance: &mut Chance, name: &str) -> ServiceSpec {
    let mut spec = crate::alone::spec(name, 1 + chance.below(6), "ok", chance);
    spec.update_config = Some(any_config(
        chance,
        &["continue", "pause", "rollback", "rollback"],
    ));
    spec.rollback_config = Some(any_config(chance, &["continue", "pause"]));
    if chance.percent(20) {
        spec.mode = ServiceMode {
            global: Some(Default::default()),
            ..ServiceMode::default()
        };
    }
    spec
}

fn action(config: Option<&UpdateConfig>) -> &str {
    config.map_or("", |of| of.failure_action.as_str())
}

/// An accepted update or rollback request.
struct Asked {
    service: ServiceId,
    is_rollback: bool,
    before: ServiceSpec,
    after: ServiceSpec,
}

impl Cluster {
    /// Checks service capacity after a container changes state.
    pub(super) fn checks_of_capacity(&mut self, seen: &Observation, is_told: bool) {
        self.see_who_goes_back();
        let Some(capacity) = &mut self.capacity else {
            return;
        };
        if !capacity.saw(seen, is_told) {
            return;
        }
        let Some(latest) = latest_view(&self.nodes) else {
            return;
        };
        let place = |node: &NodeId| (0..self.nodes.len()).find(|n| id(*n) == *node);
        let live = latest.state().assignments().filter(|of| of.is_live());
        let live = live.map(|of| {
            let own = of.node.as_ref().filter(|_| of.slot == 0).and_then(place);
            (of.service.clone(), of.slot, own)
        });
        let running = self.nodes.iter().enumerate().flat_map(|(n, node)| {
            let running = node.executor.running();
            running.map(move |(_, of)| (of.service.clone(), of.slot, (of.slot == 0).then_some(n)))
        });
        capacity.check(self.now, &live.collect(), &running.collect());
    }

    /// Records the services that are rolling back. Call it before killing a manager, which may be
    /// the only one that knows.
    fn see_who_goes_back(&mut self) {
        let Some(capacity) = &mut self.capacity else {
            return;
        };
        let Some(latest) = latest_view(&self.nodes) else {
            return;
        };
        let goes_back = |service: &&Service| {
            let state = service.update_status.as_ref().map(|status| status.state);
            matches!(
                state,
                Some(UpdateState::RollbackStarted | UpdateState::RollbackPaused)
            )
        };
        let back = latest.state().services().filter(goes_back);
        capacity.back.extend(back.map(|service| service.id.clone()));
    }

    fn leader_in_time(&mut self) -> usize {
        let end = self.now + START_MS;
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            assert!(self.now < end, "nobody leads");
            self.run(200);
        }
    }

    fn service(&mut self, id: &ServiceId) -> Service {
        let leader = self.leader_in_time();
        let view = self.view_of(leader).expect("it leads");
        view.state().service(id).expect("nobody removes it").clone()
    }

    fn serve_any(&mut self, name: &str) -> ServiceId {
        let spec = any_spec(&mut self.chance, name);
        let leader = self.leader_in_time();
        let request = Request::ServiceCreate(Box::new(spec.clone()));
        let answer = self.ask(leader, request, About::Other);
        let Some(Answer::Service { id, .. }) = answer else {
            panic!("{name} is not begun: {answer:?}");
        };
        let most = replaced(&spec, spec.update_config.as_ref());
        let most_back = replaced(&spec, spec.rollback_config.as_ref());
        let (update, rollback) = (&spec.update_config, &spec.rollback_config);
        self.note(format!(
            "{name} is updated by {update:?}, back by {rollback:?}"
        ));
        let capacity = self.capacity.get_or_insert_default();
        capacity.replaced.insert(id.clone(), most);
        capacity.replaced_back.insert(id.clone(), most_back);
        id
    }

    /// Changes a service's image and sometimes adds replicas, or rolls it back. Returns `None` if
    /// the request was rejected because of a concurrent change.
    fn change(&mut self, id: &ServiceId, is_settled: bool, number: usize) -> Option<Asked> {
        let service = self.service(id);
        let replicas = service.spec.mode.replicas();
        // Never scale down, because a slot that is removed and added again has no container in
        // between.
        let is_smaller = |of: &ServiceSpec| of.mode.replicas() <= replicas;
        let may_go_back = service.previous_spec.as_ref().is_some_and(is_smaller);
        let rollback = may_go_back && self.chance.percent(20);
        let mut after = service.spec.clone();
        if let Some(previous) = service.previous_spec.clone().filter(|_| rollback) {
            after = previous;
        } else {
            let container = &mut after.task_template.container_spec;
            let image = ["ok", "ok", "ok", "flaky", "bad"][self.chance.below(5) as usize];
            container.image = image.into();
            container.args = vec![number.to_string()];
            if after.mode.replicated.is_some() && is_settled && self.chance.percent(30) {
                after.set_replicas(replicas + self.chance.below(3));
            }
        }
        let leader = self.leader_in_time();
        self.see_who_goes_back();
        let request = Request::ServiceUpdate {
            service: id.0.clone(),
            version: service.meta.version.index,
            spec: Box::new(after.clone()),
            rollback,
        };
        self.ask(leader, request, About::Other)?;
        let (name, image) = (&after.name, &after.task_template.container_spec.image);
        self.note(format!(
            "{name} is updated to {image}, rollback: {rollback}"
        ));
        Some(Asked {
            service: id.clone(),
            is_rollback: rollback,
            before: service.spec,
            after,
        })
    }

    /// Randomly restarts an agent, kills a container or does nothing.
    fn interrupt(&mut self) {
        let n = self.chance.below(self.nodes.len() as u64) as usize;
        let killed = match self.chance.below(10) {
            0 => Some(n),
            1 => self.leader(),
            2 => return self.kill_container(n),
            _ => None,
        };
        let Some(n) = killed else { return };
        self.see_who_goes_back();
        if let Some(capacity) = &mut self.capacity {
            let running = self.nodes[n].executor.running();
            let slots = running.filter_map(|(task, _)| capacity.slots.get(task).cloned());
            let until = self.now + MOVED_MS;
            capacity.moved.extend(slots.map(|slot| (slot, until)));
        }
        self.kill_agent(n);
    }

    /// Waits for an update to end and checks its outcome.
    fn see_to_the_end(&mut self, asked: &Asked) {
        let end = self.now + UPDATE_MS;
        let troubles = self.now + self.chance.below(20_000);
        let service = loop {
            let service = self.service(&asked.service);
            let status = service.update_status.as_ref();
            if status.is_some_and(|status| !status.state.is_active()) {
                break service;
            }
            assert!(self.now < end, "it is updated for ever: {status:?}");
            if self.now < troubles {
                self.interrupt();
            }
            self.run(500);
        };
        let state = service.update_status.as_ref().map(|status| status.state);
        let is_back = state.is_some_and(UpdateState::is_rollback);
        // For an explicit rollback, `after` already holds the previous spec.
        let (wanted, previous) = match is_back && !asked.is_rollback {
            true => (&asked.before, None),
            false => (&asked.after, Some(&asked.before)),
        };
        assert_eq!(service.spec, *wanted, "after {state:?}");
        assert_eq!(service.previous_spec.as_ref(), previous, "after {state:?}");
        let on_failure = action(wanted.update_config.as_ref());
        let is_meant = match state {
            Some(UpdateState::Completed) => !asked.is_rollback,
            Some(UpdateState::Paused) => on_failure == "pause",
            Some(UpdateState::RollbackCompleted) => asked.is_rollback || on_failure == "rollback",
            Some(UpdateState::RollbackPaused) => action(wanted.rollback_config.as_ref()) == "pause",
            _ => false,
        };
        assert!(is_meant, "{state:?}, and on failure {on_failure}");
        if !matches!(
            state,
            Some(UpdateState::Completed | UpdateState::RollbackCompleted)
        ) {
            return;
        }
        if let Some(capacity) = &mut self.capacity {
            capacity.back.remove(&service.id);
        }
        if service.spec.task_template.container_spec.image == "ok" {
            self.has_all(&service);
        }
    }

    /// Waits until every slot has one container that matches the current spec.
    fn has_all(&mut self, service: &Service) {
        let wanted = match service.spec.mode.is_global() {
            true => self.nodes.len(),
            false => service.spec.mode.replicas() as usize,
        };
        let container = &service.spec.task_template.container_spec;
        let container = (&container.image, &container.args);
        let end = self.now + START_MS;
        loop {
            let running = self.nodes.iter().flat_map(|node| node.executor.running());
            let own = running.filter(|(_, of)| of.service == service.id);
            let all: Vec<_> = own.map(|(_, of)| (&of.image, &of.args)).collect();
            if all.len() == wanted && all.iter().all(|of| *of == container) {
                return;
            }
            assert!(self.now < end, "{all:?} run, not {wanted} of {container:?}");
            self.run(500);
        }
    }
}

#[test]
fn updates_keep_the_capacity_and_end_and_go_back_to_what_was() {
    let test = "updates_keep_the_capacity_and_end_and_go_back_to_what_was";
    replay::all(test, 33, |seed| {
        replay::twice(seed, || {
            let mut cluster = Cluster::shaped(Chance::new(seed), Shape::plain(3, 2));
            for node in &mut cluster.nodes {
                node.executor.start_ms = SLOW_MS;
            }
            let count = 1 + cluster.chance.below(3);
            let services: Vec<ServiceId> = (0..count)
                .map(|number| cluster.serve_any(&format!("s{number}")))
                .collect();
            for service in &services {
                let service = cluster.service(service);
                cluster.has_all(&service);
            }
            let mut open: BTreeMap<ServiceId, Asked> = BTreeMap::new();
            for number in 0..CHANGES {
                let id = &services[cluster.chance.below(count) as usize];
                let is_settled = !open.contains_key(id);
                if let Some(asked) = cluster.change(id, is_settled, number) {
                    open.insert(id.clone(), asked);
                }
                if cluster.chance.percent(40) {
                    // Let the next change interrupt this update.
                    let pause = cluster.chance.below(8_000);
                    cluster.interrupt();
                    cluster.run(pause);
                    continue;
                }
                for (_, asked) in std::mem::take(&mut open) {
                    cluster.see_to_the_end(&asked);
                }
            }
            for (_, asked) in open {
                cluster.see_to_the_end(&asked);
            }
            (cluster.hash, cluster.now)
        });
    });
}

#[test]
fn capacity_check_detects_too_many_slots_down() {
    let slot = |number| (ServiceId::from("s"), number, None);
    let told = std::panic::catch_unwind(|| {
        let mut capacity = Capacity::default();
        capacity.replaced.insert("s".into(), 1);
        let all = BTreeSet::from([slot(1), slot(2), slot(3)]);
        capacity.ran.clone_from(&all);
        capacity.failed.insert(slot(3));
        capacity.check(0, &all, &BTreeSet::from([slot(1)]));
        // Two slots may be down only during a rollback.
        capacity.replaced_back.insert("s".into(), 2);
        capacity.back.insert("s".into());
        capacity.check(0, &all, &BTreeSet::new());
        capacity.back.clear();
        capacity.check(0, &all, &BTreeSet::new());
    });
    let told = told.expect_err("nobody saw it");
    let told = told.downcast_ref::<String>().map_or("", String::as_str);
    assert!(told.contains("have no process, of 1 that may"), "{told}");
}
