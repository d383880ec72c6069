//! Engine tests and their single-node harness, which feeds in requests and collects effects. Writes
//! are durable at once unless a test changes that.

mod access;
mod autolock;
mod causes;
mod compat;
mod conditions;
mod data_restore;
mod failures;
mod grants;
mod join_limits;
mod log;
mod log_version;
mod memory;
mod multi_node;
mod net;
mod networks;
mod operations;
mod overload;
mod projects;
mod records;
mod reports;
mod requests;
mod restore;
mod roles;
mod secrets;
mod stacks;
mod steps;
mod tasks;
mod updates;
mod upgrade;
mod verdicts;
mod worker_default;

use super::*;
use crate::wal::format::SEGMENT_BYTES;

/// An engine with an instant in-memory disk and a manually advanced clock.
struct TestNode {
    engine: Engine,
    now: Millis,
    raft_log: Vec<u8>,
    /// Previous Raft log files, newest first.
    old_raft_logs: Vec<Vec<u8>>,
    node_log: Vec<u8>,
    steps: Vec<Step>,
    events: Vec<Event>,
    routes: Routes,
    responses: Vec<(Ticket, Result<RequestReply, ApiError>)>,
    wake_at: Option<Millis>,
    last_ticket: u64,
    sends: Vec<(Contact, Message)>,
    datagrams: Vec<Datagram>,
    trust: Option<Trust>,
    lock: Option<Lock>,
    rekeyed: Vec<LogKey>,
    /// Simulates a full disk: writes never complete.
    is_disk_full: bool,
}

fn config(seed: u8) -> Config {
    Config {
        seed: [seed; 32],
        listen_addr: "192.0.2.1:2377".into(),
        member: None,
        log_keys: Some(LogKey::new([7; 32]).into()),
    }
}

fn description() -> NodeDescription {
    NodeDescription {
        hostname: "pi".into(),
        ..NodeDescription::default()
    }
}

impl TestNode {
    fn new() -> Self {
        Self::start(1, Recovered::default(), Millis(1000))
    }

    fn with_swarm() -> Self {
        let mut node = Self::new();
        node.request(Request::SwarmInit(Box::default())).unwrap();
        node
    }

    fn start(seed: u8, recovered: Recovered, now: Millis) -> Self {
        Self::start_with_config(config(seed), recovered, now)
    }

    fn start_with_config(config: Config, recovered: Recovered, now: Millis) -> Self {
        let raft_log = recovered.consensus.clone();
        let log = recovered.node.clone();
        let engine = Engine::new(now, WallTime(1), config, recovered).unwrap();
        let mut node = Self {
            engine,
            now,
            raft_log,
            old_raft_logs: Vec::new(),
            node_log: log,
            steps: Vec::new(),
            events: Vec::new(),
            routes: Routes::default(),
            responses: Vec::new(),
            wake_at: None,
            last_ticket: 0,
            sends: Vec::new(),
            datagrams: Vec::new(),
            trust: None,
            lock: None,
            rekeyed: Vec::new(),
            is_disk_full: false,
        };
        node.input(Input::Describe(description()));
        node
    }

    /// Simulates an agent crash and restart in which the executor reports `observations`.
    fn restart(self, observations: Vec<Observation>) -> Self {
        let recovered = Recovered {
            consensus: self.raft_log,
            node: self.node_log,
            found: observations,
            ..Recovered::default()
        };
        Self::start(2, recovered, self.now)
    }

    fn input(&mut self, input: Input) {
        let effects = self.engine.handle(self.now, WallTime(1), input);
        self.apply_effects(effects);
    }

    fn submit_operation(&mut self, ticket: Ticket, operation: Request) {
        self.input(Input::request(ticket, operation));
    }

    fn apply_effects(&mut self, effects: Effects) {
        let mut next = Some(effects);
        while let Some(effects) = next.take() {
            if let Some(routes) = effects.routes {
                self.routes = routes;
            }
            self.steps.extend(effects.steps);
            for (ticket, reply) in effects.answers {
                self.responses.push((ticket, reply));
            }
            self.events.extend(effects.events);
            self.wake_at = effects.wake_at;
            self.sends.extend(effects.sends);
            self.datagrams.extend(effects.datagrams);
            if effects.trust.is_some() {
                self.trust = effects.trust;
            }
            if effects.lock.is_some() {
                self.lock = effects.lock;
            }
            self.rekeyed.extend(effects.rekeyed);
            if self.is_disk_full {
                continue;
            }
            let stored = (!effects.writes.is_empty()).then_some(Input::Stored(effects.stored));
            for write in effects.writes {
                self.apply_write(write);
            }
            next = stored.map(|input| self.engine.handle(self.now, WallTime(1), input));
        }
    }

    fn apply_write(&mut self, write: Write) {
        let (Write::At { log, .. } | Write::Replace { log, .. }) = &write;
        let file = match log {
            Log::Consensus => &mut self.raft_log,
            Log::Node => &mut self.node_log,
        };
        match write {
            Write::Replace { bytes, older, .. } => {
                let before = std::mem::replace(file, bytes);
                match older {
                    OldLogPolicy::Stay => {}
                    OldLogPolicy::Keep(count) => {
                        self.old_raft_logs.insert(0, before);
                        self.old_raft_logs.truncate(count);
                    }
                    OldLogPolicy::Go => self.old_raft_logs.clear(),
                }
            }
            Write::At { offset, bytes, .. } => {
                let start = offset as usize;
                let end = offset as usize + bytes.len();
                if file.len() < end {
                    file.resize(end.next_multiple_of(SEGMENT_BYTES as usize), 0);
                }
                file[start..end].copy_from_slice(&bytes);
            }
        }
    }

    fn request(&mut self, request: Request) -> Result<RequestReply, ApiError> {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.submit_operation(ticket, request);
        let (replied_to, response) = self.responses.pop().expect("a response");
        assert_eq!(replied_to, ticket);
        response
    }

    fn create(&mut self, name: &str, change: impl FnOnce(&mut ServiceSpec)) -> ServiceId {
        match self.try_create(name, change).unwrap() {
            RequestReply::Service { id, .. } => id,
            other => panic!("{other:?}"),
        }
    }

    fn try_create(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<RequestReply, ApiError> {
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = "web:1".into();
        change(&mut spec);
        self.request(Request::ServiceCreate(Box::new(spec)))
    }

    fn update(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<RequestReply, ApiError> {
        let service = self.engine.view().state().find_service(name).unwrap();
        let version = service.meta.version.index;
        let mut spec = service.spec.clone();
        change(&mut spec);
        self.request(Request::ServiceUpdate {
            service: name.into(),
            version,
            spec: Box::new(spec),
            rollback: false,
        })
    }

    fn service(&self, name: &str) -> Service {
        let view = self.engine.view();
        view.state().find_service(name).unwrap().clone()
    }

    /// Returns the tasks of the only service, newest first.
    fn tasks(&self) -> Vec<Task> {
        self.engine.view().tasks()
    }
    fn states(&self) -> Vec<TaskState> {
        self.tasks().iter().map(|task| task.status.state).collect()
    }
    fn newest_task(&self) -> TaskId {
        self.tasks()[0].id.clone()
    }

    fn observe(&mut self, observation: Observation) {
        self.input(Input::Observed(observation));
    }
    fn run_task(&mut self, task: &TaskId) {
        self.observe(prepared(task));
        self.observe(started(task));
    }
    fn exit_task(&mut self, task: &TaskId, code: i64) {
        self.observe(exited(task, code));
    }
    fn wake(&mut self) {
        self.now = self.wake_at.expect("a wake-up is scheduled");
        self.input(Input::Wake);
    }
    fn take_steps(&mut self) -> Vec<String> {
        let steps = std::mem::take(&mut self.steps);
        steps
            .iter()
            .map(|step| match step {
                Step::Prepare(_) => "prepare",
                Step::Start { .. } => "start",
                Step::Stop { .. } => "stop",
                Step::Signal { .. } => "signal",
                Step::Remove { .. } => "remove",
                Step::RestartLocal { .. } => "restart",
                Step::KeepFiles { .. } => "files",
                Step::Measure { .. } => "measure",
            })
            .map(str::to_owned)
            .collect()
    }
}

/// Returns the peer identity of a worker in [`net::Net`].
fn worker_peer(number: usize) -> Peer {
    let node = net::id(number);
    Peer {
        addr: net::addr(&node),
        role: NodeRole::Worker,
        node,
    }
}

fn prepared(task: &TaskId) -> Observation {
    Observation::Prepared {
        task: task.clone(),
        container: container_id(task),
    }
}
fn started(task: &TaskId) -> Observation {
    Observation::Started {
        task: task.clone(),
        container: container_id(task),
        pid: 42,
        since: WallTime(77),
        addresses: Vec::new(),
        ports: Vec::new(),
        health: Health::None,
    }
}
fn exited(task: &TaskId, code: i64) -> Observation {
    Observation::Exited {
        task: task.clone(),
        code,
        oom: false,
        message: String::new(),
    }
}

fn error_of(outcome: Result<RequestReply, ApiError>) -> (u16, String) {
    let error = outcome.unwrap_err();
    (error.kind.status(), error.message)
}

/// Returns a request that sets the snapshot interval to `entries`.
fn snapshots_every(entries: u64, cluster: &Cluster) -> Request {
    swarm_update(cluster, |spec| spec.raft.snapshot_interval = entries)
}

/// Publishes an ingress port for the service.
fn publish_port(spec: &mut ServiceSpec) {
    let port = PortConfig {
        target_port: 80,
        published_port: 8000,
        ..PortConfig::default()
    };
    spec.endpoint_spec.get_or_insert_default().ports = vec![port];
}

/// Returns the request for `swarm update`.
fn swarm_update(cluster: &Cluster, change: impl FnOnce(&mut ClusterSpec)) -> Request {
    let mut spec = cluster.spec.clone();
    change(&mut spec);
    Request::SwarmUpdate {
        version: cluster.meta.version.index,
        spec: Box::new(spec),
        rotate_worker_token: false,
        rotate_manager_token: false,
        rotate_manager_unlock_key: false,
    }
}

/// Returns a container ID of Docker's length, derived from the task ID.
fn container_id(task: &TaskId) -> ContainerId {
    ContainerId(format!("{:c<64}", task.as_str()))
}
