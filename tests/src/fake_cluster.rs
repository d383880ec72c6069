//! One real leader engine with many fake workers, for measuring the leader's cost at any cluster
//! size.
//!
//! Nothing here sleeps or reads a clock. The workers are not engines. They accept assignments,
//! treat them as running at once, and send full or incremental reports.

use skep_control::engine::{
    BootstrapCa, Config, Effects, Engine, Input, LogKey, Message, NodeJoin, Peer, Recovered,
    Request, SwarmInit, Ticket, TransportEvent,
};
use skep_control::wire::{Report, ReportAck};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Longer than a new leader's initial waiting period, in ms.
const LEADER_GRACE_MS: u64 = 5_000;

/// A fake worker.
#[derive(Default)]
struct FakeWorker {
    number: usize,
    reports: u64,
    generation: u64,
    info_version: u64,
    assignments: BTreeSet<AssignmentId>,
    /// Changes to `seen` that have not been reported yet.
    unreported: BTreeSet<AssignmentId>,
    has_reported: bool,
    is_connected: bool,
}

impl FakeWorker {
    /// Returns a report that tells only which versions the worker has.
    fn versions(&self, now: Millis) -> Report {
        Report {
            number: self.reports,
            role: NodeRole::Worker,
            generation: self.generation,
            bulletin: self.info_version,
            now,
            ..Report::default()
        }
    }
}

/// The leader engine and its fake workers.
pub struct FakeCluster {
    engine: Engine,
    now: Millis,
    workers: BTreeMap<NodeId, FakeWorker>,
    wake_at: Option<Millis>,
    stored: VecDeque<u64>,
    /// The workers that have yet to acknowledge new cluster info.
    informed: BTreeSet<NodeId>,
    tickets: u64,
    /// Error messages of rejected requests.
    errors: Vec<String>,
    /// Number of reports that the leader has acknowledged.
    pub acknowledged: u64,
    /// Size of all the cluster info that the leader has sent.
    pub info_bytes: usize,
}

fn id(number: usize) -> NodeId {
    NodeId(format!("{number:0>25}"))
}

fn addr(number: usize) -> SocketAddr {
    let [.., high, low] = (number as u32).to_be_bytes();
    SocketAddr::from(([10, 0, high, low], 2377))
}

fn node_description(number: usize) -> NodeDescription {
    let mut description = NodeDescription {
        hostname: format!("board{number}"),
        ..NodeDescription::default()
    };
    description.resources.nano_cpus = 4 * SECOND;
    description
}

impl FakeCluster {
    /// Creates a cluster that contains only the leader.
    ///
    /// # Panics
    /// If the engine cannot be created.
    pub fn new() -> Self {
        let config = Config {
            seed: [1; 32],
            listen_addr: addr(0).to_string(),
            member: None,
            log_keys: Some(LogKey::new([1; 32]).into()),
        };
        let now = Millis(1_000);
        let engine = Engine::new(now, WallTime(1), config, Recovered::default());
        let mut cluster = Self {
            engine: engine.expect("nothing is damaged"),
            now,
            workers: BTreeMap::new(),
            wake_at: None,
            stored: VecDeque::new(),
            tickets: 0,
            errors: Vec::new(),
            acknowledged: 0,
            informed: BTreeSet::new(),
            info_bytes: 0,
        };
        cluster.input(Input::Describe(node_description(0)));
        cluster.request(Request::SwarmInit(Box::new(SwarmInit {
            advertise_addr: addr(0).to_string(),
            founding: BootstrapCa {
                node: id(0),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        })));
        // A new leader first waits to hear from all nodes.
        cluster.advance(LEADER_GRACE_MS);
        cluster
    }

    /// Adds `count` workers, which join, connect and send a report.
    pub fn join(&mut self, count: usize) {
        for _ in 0..count {
            let number = self.workers.len() + 1;
            let token = self.engine.view().cluster();
            let token = token.map(|cluster| cluster.worker_token.clone());
            self.request(Request::NodeJoin(Box::new(NodeJoin {
                token,
                node: id(number),
                addr: addr(number),
                description: node_description(number),
                availability: Availability::Active,
                wants: NodeRole::Worker,
            })));
            let worker = FakeWorker {
                number,
                is_connected: true,
                ..FakeWorker::default()
            };
            self.workers.insert(id(number), worker);
            self.receive(TransportEvent::Connected(peer(number)));
            self.report(number);
        }
    }

    /// Creates a replicated service, which the leader schedules on the workers.
    pub fn create_service(&mut self, name: &str, replicas: u64) {
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        spec.task_template.container_spec.image = "app".into();
        self.request(Request::ServiceCreate(Box::new(spec)));
    }

    /// Sets the number of a service's replicas.
    ///
    /// # Panics
    /// If the service does not exist.
    pub fn scale(&mut self, name: &str, replicas: u64) {
        let view = self.engine.view();
        let service = view.state().service_named(name).expect("it exists");
        let mut spec = service.spec.clone();
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        let request = Request::ServiceUpdate {
            service: name.into(),
            version: service.meta.version.index,
            spec: Box::new(spec),
            rollback: false,
        };
        self.request(request);
    }

    /// Sends a report from every worker that has changes. Returns how many reported.
    pub fn report_all(&mut self) -> usize {
        let all = 1..=self.workers.len();
        let has_changes = |number: &usize| {
            let worker = &self.workers[&id(*number)];
            !worker.unreported.is_empty() || !worker.has_reported
        };
        let all: Vec<usize> = all.filter(has_changes).collect();
        for number in &all {
            self.report(*number);
        }
        all.len()
    }

    /// Sends an incremental report from one worker, as after a restart of one of its tasks.
    pub fn report_delta(&mut self, number: usize) {
        if let Some(worker) = self.workers.get_mut(&id(number)) {
            let first = worker.assignments.first().cloned();
            worker.unreported.extend(first);
        }
        self.report(number);
    }

    /// Disconnects a worker.
    pub fn disconnect(&mut self, number: usize) {
        if let Some(worker) = self.workers.get_mut(&id(number)) {
            worker.is_connected = false;
        }
        self.receive(TransportEvent::Disconnected(id(number)));
    }

    /// Advances time by `ms` ms, waking the engine whenever it is due.
    pub fn advance(&mut self, ms: u64) {
        let until = self.now.plus(ms);
        while let Some(at) = self.wake_at.filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.wake_at = None;
            self.input(Input::Wake);
        }
        self.now = self.now.max(until);
    }

    /// Runs one engine step that has nothing to do.
    pub fn idle_step(&mut self) {
        self.input(Input::Wake);
    }

    /// Returns the number of live assignments that have a node.
    pub fn placed_count(&self) -> usize {
        let view = self.engine.view();
        let all = view.state().assignments();
        all.filter(|item| item.node.is_some() && item.is_live())
            .count()
    }

    /// Returns the number of a service's tasks that the leader sees as running.
    pub fn running_count(&self, name: &str) -> usize {
        let view = self.engine.view();
        let Some(service) = view.state().service_named(name) else {
            return 0;
        };
        let tasks = view.tasks_of(&service.id);
        let is_running = |task: &&Task| task.status.state == TaskState::Running;
        tasks.iter().filter(is_running).count()
    }

    /// Returns the errors of all rejected requests so far.
    pub fn errors(&self) -> &[String] {
        &self.errors
    }

    fn receive(&mut self, event: TransportEvent) {
        self.input(Input::Heard(event));
    }

    fn request(&mut self, request: Request) {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.input(Input::request(ticket, request));
    }

    fn report(&mut self, number: usize) {
        let node = id(number);
        let Some(worker) = self.workers.get_mut(&node) else {
            return;
        };
        worker.reports += 1;
        let is_full = !worker.has_reported;
        worker.has_reported = true;
        let ids = if is_full {
            worker.assignments.clone()
        } else {
            std::mem::take(&mut worker.unreported)
        };
        worker.unreported.clear();
        let assigned = &worker.assignments;
        let observed = ids.into_iter().map(|id| {
            let observed = assigned
                .contains(&id)
                .then(|| running_status(&id, worker.reports));
            (id, observed)
        });
        let report = Report {
            is_whole: is_full,
            description: is_full.then(|| node_description(number)),
            seen: observed.collect(),
            ..worker.versions(self.now)
        };
        self.input(report_input(number, report));
    }

    fn input(&mut self, input: Input) {
        let mut next = Some(input);
        while let Some(input) = next {
            let effects = self.engine.handle(self.now, WallTime(1), input);
            self.apply_effects(effects);
            next = self.stored.pop_front().map(Input::Stored);
            next = next.or_else(|| self.next_acknowledgement());
        }
    }

    fn next_acknowledgement(&mut self) -> Option<Input> {
        let worker = self.workers.get_mut(&self.informed.pop_first()?)?;
        worker.reports += 1;
        Some(report_input(worker.number, worker.versions(self.now)))
    }

    fn apply_effects(&mut self, effects: Effects) {
        self.wake_at = effects.wake_at;
        if !effects.writes.is_empty() {
            self.stored.push_back(effects.stored);
        }
        let errors = effects.answers.into_iter();
        let errors = errors.filter_map(|(_, response)| response.err());
        self.errors.extend(errors.map(|item| item.to_string()));
        for (to, message) in effects.sends {
            let Some(worker) = self.workers.get_mut(&to.node).filter(|it| it.is_connected) else {
                continue;
            };
            if matches!(
                message,
                Message::ClusterInfo { .. } | Message::InfoChanges(_)
            ) {
                self.info_bytes += message.to_bytes().len();
                self.informed.insert(to.node);
            }
            match message {
                Message::ClusterInfo { info, .. } => worker.info_version = info.version,
                Message::InfoChanges(changes) => worker.info_version = changes.version,
                Message::Reported(ReportAck {
                    wants_whole: wants_full,
                    ..
                }) => {
                    self.acknowledged += 1;
                    worker.has_reported &= !wants_full;
                }
                Message::Assign(assign) => {
                    worker.generation = assign.set.generation;
                    let desired = assign.set.assignments.iter();
                    let desired = desired.filter(|item| item.desired <= TaskState::Running);
                    let desired: BTreeSet<AssignmentId> =
                        desired.map(|item| item.id.clone()).collect();
                    let changed = desired.symmetric_difference(&worker.assignments);
                    worker.unreported.extend(changed.cloned());
                    worker.assignments = desired;
                }
                _ => {}
            }
        }
    }
}

impl Default for FakeCluster {
    fn default() -> Self {
        Self::new()
    }
}

fn report_input(number: usize, report: Report) -> Input {
    let message = Message::Report {
        report: Box::new(report),
        storage: None,
    };
    let from = peer(number);
    Input::Heard(TransportEvent::Received { from, message })
}

fn peer(number: usize) -> Peer {
    Peer {
        node: id(number),
        role: NodeRole::Worker,
        addr: addr(number),
    }
}

/// Returns a running status whose start time is the report's `number`.
fn running_status(id: &AssignmentId, number: u64) -> Observed {
    let mut attempt = Attempt {
        task: TaskId::of(id, 1),
        number: 1,
        running_since: Some(Millis(number)),
        ..Attempt::default()
    };
    attempt.status.state = TaskState::Running;
    attempt.status.message = "started".into();
    Observed {
        attempts: vec![attempt],
        ..Observed::default()
    }
}
