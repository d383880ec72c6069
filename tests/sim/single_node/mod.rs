//! Simulates a single node: engine, disk, executor and clocks, driven by one event queue.

mod checks;
mod users;

pub(crate) use users::random_spec;

use crate::disk::Disk;
use crate::executor::{ContainerEvent, Executor};
use crate::rng::Rng;
use checks::Checker;
use skep_control::engine::{Config, Effects, Engine, Input, LogKey, Recovered, Ticket};
use skep_control::request::{Request, RequestReply};
use skep_control::wal::format::{Log, Write};
use skep_control::worker::Step;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use users::Users;

/// Number of recent trace lines kept for failure reports.
const TRACE_LINES: usize = 60;
/// Number of random actions in the fault phase.
const FAULT_ACTIONS: u64 = 60;
/// Time allowed for convergence after faults stop, in ms.
const SETTLE_MS: u64 = 30 * 60 * 1000;

/// Maximum attempts of an update that fails because its version is stale.
const ATTEMPTS_MAX: usize = 5;

/// Events allowed in one run beyond 50 per ms. Any more indicate a busy loop.
const EVENTS_MAX: u64 = 10_000;

/// Number of inputs between checks of all tasks, which are expensive.
const CHECK_INTERVAL: u64 = 10;

#[derive(Debug)]
enum Event {
    Stored(u64),
    Container(ContainerEvent),
}

/// The service that a request changes, and its requested spec (`None` for a removal).
type RequestedChange = Option<(String, Option<ServiceSpec>)>;

pub(crate) struct SimNode {
    rng: Rng,
    engine: Option<Engine>,
    disk: Disk,
    executor: Executor,
    users: Users,
    checker: Checker,
    now: u64,
    wall: i64,
    /// Maps (time, sequence number) to the event and the agent incarnation that it belongs to.
    events: BTreeMap<(u64, u64), (u64, Event)>,
    sequence: u64,
    incarnation: u64,
    wake_at: Option<u64>,
    /// The time until which the executor is busy with each task.
    busy_until: BTreeMap<TaskId, u64>,
    tickets: BTreeMap<u64, RequestedChange>,
    /// Tickets of pending `swarm leave` requests.
    leaving: BTreeSet<u64>,
    next_ticket: u64,
    has_cluster: bool,
    faults_disabled: bool,
    ever_start_first: bool,
    writes: u64,
    /// Hash of all written bytes.
    write_hash: DefaultHasher,
    consensus_writes: u64,
    steps: u64,
    inputs: u64,
    trace: VecDeque<String>,
}

impl SimNode {
    pub(crate) fn new(rng: Rng) -> Self {
        let mut node = Self {
            rng,
            engine: None,
            disk: Disk::default(),
            executor: Executor::default(),
            users: Users::default(),
            checker: Checker::default(),
            now: 1000,
            wall: 0,
            events: BTreeMap::new(),
            sequence: 0,
            incarnation: 0,
            wake_at: None,
            busy_until: BTreeMap::new(),
            tickets: BTreeMap::new(),
            leaving: BTreeSet::new(),
            next_ticket: 0,
            has_cluster: false,
            faults_disabled: false,
            ever_start_first: false,
            writes: 0,
            write_hash: DefaultHasher::new(),
            consensus_writes: 0,
            steps: 0,
            inputs: 0,
            trace: VecDeque::new(),
        };
        node.start(&BTreeSet::new());
        node
    }

    pub(crate) fn trace(&self) -> impl Iterator<Item = &String> {
        self.trace.iter()
    }
    /// Returns the number of disk writes and executor steps so far.
    pub(crate) fn work_done(&self) -> (u64, u64) {
        (self.writes, self.steps)
    }
    pub(crate) fn hash(&self) -> u64 {
        self.write_hash.finish()
    }
    pub(crate) fn consensus_writes(&self) -> u64 {
        self.consensus_writes
    }
    pub(crate) fn disable_faults(&mut self) {
        self.faults_disabled = true;
    }

    /// Runs the fault phase: random user requests, container failures, agent crashes and power
    /// cuts.
    pub(crate) fn run_fault_phase(&mut self) {
        for _ in 0..FAULT_ACTIONS {
            match self.rng.below(12) {
                _ if self.has_cluster && self.rng.percent(1) => self.leave(),
                10 => self.set_availability(Availability::Drain),
                11 => self.set_availability(Availability::Active),
                0 => self.kill_agent(),
                1 => self.lose_power(),
                2 => self.kill_random_container(),
                _ if !self.has_cluster => self.init(),
                _ => self.random_user_request(),
            }
            if self.rng.percent(20) {
                // Set the wall clock to a random time after 1970.
                self.wall = self.rng.below(1 << 61) as i64;
            }
            let pause = self.rng.below(3000);
            self.run_for_ms(pause);
        }
    }

    /// Stops faults and repairs every service, then checks that the node converges and goes idle.
    pub(crate) fn run_recovery_phase(&mut self) {
        self.faults_disabled = true;
        self.run_for_ms(60_000);
        if !self.has_cluster {
            self.init();
            self.run_for_ms(1000);
        }
        self.set_availability(Availability::Active);
        self.run_for_ms(1000);
        let names: Vec<String> = self.users.expectations.keys().cloned().collect();
        for name in names {
            self.repair_service(&name);
        }
        self.run_for_ms(SETTLE_MS);
        self.check_converged();
        let (writes, steps) = self.work_done();
        self.run_for_ms(SETTLE_MS);
        assert_eq!(
            self.work_done(),
            (writes, steps),
            "the node does not go idle"
        );
    }

    /// Updates a service to a working image. Retries, because a concurrent change by the leader can
    /// make the version stale.
    fn repair_service(&mut self, name: &str) {
        for _ in 0..ATTEMPTS_MAX {
            let found = self.view(|view| view.state().service_named(name).cloned());
            let Some(service) = found else { return };
            let mut spec = service.spec;
            spec.task_template.container_spec.image = "ok".into();
            // A repeated update leaves a failed one paused.
            let is_paused = service
                .update_status
                .is_some_and(|it| it.state == UpdateState::Paused);
            spec.task_template.force_update += u64::from(is_paused);
            let request = Request::ServiceUpdate {
                service: name.to_owned(),
                version: service.meta.version.index,
                spec: Box::new(spec.clone()),
                rollback: false,
            };
            self.send_request(request, Some((name.to_owned(), Some(spec.clone()))));
            self.run_for_ms(1000);
            let expected = self.users.expectations.get(name);
            if expected.is_some_and(|expected| expected.acked == Some(spec)) {
                return;
            }
        }
    }

    fn check_converged(&mut self) {
        let services: Vec<Service> = self.view(|view| view.state().services().cloned().collect());
        let mut desired = 0;
        for service in &services {
            let replicas = service.spec.mode.replicas();
            let name = &service.spec.name;
            assert_eq!(
                self.running_count(name) as u64,
                replicas,
                "{name} has the wrong replica count"
            );
            desired += replicas as usize;
            if let Some(status) = &service.update_status {
                assert_eq!(status.state, UpdateState::Completed, "{name}");
            }
        }
        assert_eq!(
            self.executor.running().count(),
            desired,
            "something is left"
        );
        let mut tasks_per_slot: BTreeMap<(ServiceId, u64), usize> = BTreeMap::new();
        for task in self.view(|view| view.tasks()) {
            *tasks_per_slot.entry((task.service, task.slot)).or_default() += 1;
        }
        for (slot, tasks) in tasks_per_slot {
            assert!(tasks <= 5, "{slot:?} keeps {tasks} tasks");
        }
        let known: BTreeSet<TaskId> =
            self.view(|view| view.tasks().into_iter().map(|task| task.id).collect());
        for task in self.executor.containers.keys() {
            assert!(known.contains(task), "container of {task} is left over");
        }
    }

    pub(crate) fn init(&mut self) {
        self.send_request(Request::SwarmInit(Box::default()), None);
        self.run_for_ms(100);
    }

    fn leave(&mut self) {
        self.users.on_leave_request();
        self.send_request(Request::SwarmLeave { force: true }, None);
    }

    fn set_availability(&mut self, availability: Availability) {
        let node = self.view(|view| view.state().nodes().next().cloned());
        let Some(node) = node else { return };
        let mut spec = node.spec;
        spec.availability = availability;
        let request = Request::NodeUpdate {
            node: "self".into(),
            version: node.meta.version.index,
            spec: Box::new(spec),
        };
        self.send_request(request, None);
    }

    pub(crate) fn create_service(&mut self, name: &str, replicas: u64) {
        let spec = random_spec(name, replicas, "ok", &mut self.rng);
        let change = Some((name.to_owned(), Some(spec.clone())));
        self.send_request(Request::ServiceCreate(Box::new(spec)), change);
        self.run_for_ms(100);
    }

    /// Returns the number of running containers of a service.
    pub(crate) fn running_count(&self, name: &str) -> usize {
        let id = self.view(|view| view.state().service_named(name).map(|item| item.id.clone()));
        let id = id.unwrap_or_default();
        let running = self.executor.running();
        running.filter(|(_, item)| item.service == id).count()
    }

    /// Kills a random running container.
    pub(crate) fn kill_random_container(&mut self) {
        let running: Vec<(TaskId, u64)> = self
            .executor
            .running()
            .map(|(task, container)| (task.clone(), container.run))
            .collect();
        if running.is_empty() {
            return;
        }
        let (task, run) = running[self.rng.below(running.len() as u64) as usize].clone();
        self.log(format!("{task} is killed"));
        self.schedule(
            0,
            Event::Container(ContainerEvent::Exit(task, Some(run), 137)),
        );
    }

    pub(crate) fn run_for_ms(&mut self, ms: u64) {
        let until = self.now + ms;
        let mut events = 0;
        loop {
            events += 1;
            assert!(events < EVENTS_MAX + 50 * ms, "busy loop");
            let next = self.events.keys().next().map(|(when, _)| *when);
            let wake = self.wake_at.filter(|_| self.engine.is_some());
            let Some(when) = next.into_iter().chain(wake).min() else {
                break;
            };
            if when > until {
                break;
            }
            self.now = self.now.max(when);
            if wake.is_some_and(|wake| wake <= self.now) && next.is_none_or(|next| next > self.now)
            {
                self.wake_at = None;
                self.input(Input::Wake);
            } else if let Some((_, (incarnation, event))) = self.events.pop_first() {
                self.handle_event(incarnation, event);
            }
        }
        self.now = until;
    }

    fn handle_event(&mut self, incarnation: u64, event: Event) {
        let is_current = incarnation == self.incarnation;
        match event {
            Event::Stored(number) if is_current => {
                self.disk.sync(number);
                self.input(Input::Stored(number));
            }
            // Containers can exit without an agent. All other executor work is lost with the agent
            // that started it.
            Event::Container(container_event)
                if is_current || matches!(container_event, ContainerEvent::Exit(_, Some(_), _)) =>
            {
                let no_faults = self.faults_disabled;
                let (observation, next) =
                    self.executor
                        .apply_event(container_event, no_faults, &mut self.rng);
                if let Some((after, container_event)) = next {
                    self.schedule(after, Event::Container(container_event));
                }
                self.checker
                    .check_slots(&self.executor, self.ever_start_first);
                if let Some(observation) = observation {
                    self.log(format!("{observation:?}"));
                    self.input(Input::Observed(observation));
                }
            }
            _ => {}
        }
    }

    fn input(&mut self, input: Input) {
        let Some(engine) = &mut self.engine else {
            return;
        };
        let effects = engine.handle(Millis(self.now), WallTime(self.wall), input);
        self.checker.check_effects(&effects);
        self.inputs += 1;
        self.apply_effects(effects);
        if self.inputs.is_multiple_of(CHECK_INTERVAL)
            && let Some(engine) = &self.engine
        {
            let is_written = self.disk.is_synced();
            self.checker.check_tasks(&engine.view(), is_written);
        }
    }

    fn apply_effects(&mut self, effects: Effects) {
        self.wake_at = effects.wake_at.map(|at| at.0.max(self.now));
        for step in effects.steps {
            self.steps += 1;
            self.log(format_step(&step));
            let (after, container_event) =
                self.executor
                    .begin_step(step, self.faults_disabled, &mut self.rng);
            // The steps of one task run sequentially.
            let task = container_event.task().clone();
            let begin = self
                .busy_until
                .get(&task)
                .copied()
                .unwrap_or(0)
                .max(self.now);
            self.busy_until.insert(task, begin + after);
            self.schedule(begin + after - self.now, Event::Container(container_event));
        }
        if !effects.writes.is_empty() {
            self.writes += effects.writes.len() as u64;
            let is_raft_log = |write: &&Write| {
                let (Write::At { log, .. } | Write::Replace { log, .. }) = write;
                *log == Log::Consensus
            };
            self.consensus_writes += effects.writes.iter().filter(is_raft_log).count() as u64;
            for write in &effects.writes {
                let (Write::At { bytes, .. } | Write::Replace { bytes, .. }) = write;
                self.write_hash.write(bytes);
            }
            self.disk.write(effects.stored, effects.writes);
            let after = 1 + self.rng.below(20);
            self.schedule(after, Event::Stored(effects.stored));
        }
        for (Ticket(ticket), response) in effects.answers {
            let change = self.tickets.remove(&ticket).expect("answered once");
            self.log(format!("answer {ticket}: {response:?}"));
            match (&response, &change) {
                (Ok(RequestReply::Node(_)), _) => self.has_cluster = true,
                (Ok(RequestReply::Done), None) if self.leaving.remove(&ticket) => {
                    self.has_cluster = false;
                    self.users.on_left();
                }
                _ => {}
            }
            if let Some((name, desired)) = change {
                self.users.on_response(&name, desired, response.is_ok());
            }
        }
    }

    fn random_user_request(&mut self) {
        let Some(engine) = &self.engine else { return };
        let Some((name, desired, request)) =
            self.users.random_request(&engine.view(), &mut self.rng)
        else {
            return;
        };
        self.send_request(request, Some((name, desired)));
    }

    fn send_request(&mut self, request: Request, change: RequestedChange) {
        if let Some((name, desired)) = &change {
            self.users.on_request(name, desired.clone());
            let order = desired
                .as_ref()
                .and_then(|spec| spec.update_config.as_ref());
            self.ever_start_first |= order.is_some_and(|item| item.order == "start-first");
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        let text = change.as_ref().map(|(name, desired)| {
            let image = desired
                .as_ref()
                .map(|spec| spec.task_template.container_spec.image.clone());
            (
                name.clone(),
                image,
                desired.as_ref().map(|spec| spec.mode.replicas()),
            )
        });
        self.log(format!("ask {ticket}: {text:?}"));
        self.tickets.insert(ticket, change);
        if matches!(request, Request::SwarmLeave { .. }) {
            self.leaving.insert(ticket);
        }
        self.input(Input::request(Ticket(ticket), request));
    }

    /// Kills and restarts the agent. Containers keep running.
    fn kill_agent(&mut self) {
        self.log("the agent is killed".into());
        // Writes that had already reached the kernel become durable eventually.
        if self.rng.percent(50) {
            self.disk.sync(u64::MAX);
        } else {
            self.disk.lose_power(&mut self.rng);
            self.checker.on_power_loss();
        }
        self.tickets.clear();
        self.start(&BTreeSet::new());
    }

    fn lose_power(&mut self) {
        self.log("power cut".into());
        self.disk.lose_power(&mut self.rng);
        self.checker.on_power_loss();
        let lost = self.executor.lose_power();
        self.tickets.clear();
        // A real monotonic clock would restart here. The event queue keeps its own time.
        self.start(&lost);
    }

    fn start(&mut self, lost: &BTreeSet<TaskId>) {
        self.incarnation += 1;
        self.busy_until.clear();
        let (consensus, node) = self.disk.files();
        let recovered = Recovered {
            consensus,
            node,
            found: self.executor.observe_all(lost),
            ..Recovered::default()
        };
        let config = Config {
            seed: self.rng.seed(),
            listen_addr: "10.0.0.1:2377".into(),
            member: None,
            log_keys: Some(LogKey::new([9; 32]).into()),
        };
        let now = Millis(self.now);
        let wall = WallTime(self.wall);
        let engine = Engine::new(now, wall, config, recovered);
        self.engine = Some(engine.expect("a torn tail is no damage"));
        self.input(Input::Describe(node_description()));
        self.check_recovery();
    }

    /// Lets the engine replay its log, then checks that no acknowledged change was lost.
    fn check_recovery(&mut self) {
        let until = self.now + 200;
        while self.now < until {
            self.run_for_ms(20);
        }
        let has = self.view(|view| view.cluster().is_some());
        let may_have_left = self.users.take_pending_leave();
        if !has && may_have_left {
            self.users.on_left();
        } else {
            assert!(has || !self.has_cluster, "the cluster membership was lost");
        }
        self.has_cluster = has;
        if let Some(engine) = &self.engine {
            self.users.check_acked(&engine.view());
        }
    }

    fn view<T>(&self, read: impl FnOnce(skep_control::engine::View<'_>) -> T) -> T {
        read(self.engine.as_ref().expect("an agent runs").view())
    }

    fn schedule(&mut self, after: u64, event: Event) {
        self.sequence += 1;
        let when = (self.now + after, self.sequence);
        self.events.insert(when, (self.incarnation, event));
    }

    fn log(&mut self, text: String) {
        if self.trace.len() == TRACE_LINES {
            self.trace.pop_front();
        }
        self.trace.push_back(format!("{:>8} {text}", self.now));
    }
}

fn format_step(step: &Step) -> String {
    match step {
        Step::Prepare(run) => format!("prepare {}", run.name),
        other => format!("{other:?}"),
    }
}

fn node_description() -> NodeDescription {
    NodeDescription {
        hostname: "pi".into(),
        resources: Resources {
            nano_cpus: 4 * SECOND,
            memory_bytes: 1 << 30,
            ..Resources::default()
        },
        ..NodeDescription::default()
    }
}
