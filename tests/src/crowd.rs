//! One real leader engine with many fake workers, for measuring the leader's cost at any cluster
//! size.
//!
//! Nothing here sleeps or reads a clock. The workers are not engines. They accept assignments,
//! treat them as running at once, and send full or incremental reports.

use skep_control::engine::{
    Config, Effects, Engine, Founding, Heard, Input, LogKey, Message, NodeJoin, Peer, Recovered,
    Request, SwarmInit, Ticket,
};
use skep_control::model::*;
use skep_control::wire::{Report, Reported};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Longer than a new leader's initial waiting period, in ms.
const NEW_MS: u64 = 5_000;

/// A fake worker.
#[derive(Default)]
struct Member {
    reports: u64,
    generation: u64,
    bulletin: u64,
    seen: BTreeSet<AssignmentId>,
    /// Changes to `seen` that have not been reported yet.
    news: BTreeSet<AssignmentId>,
    has_reported: bool,
}

/// The leader engine and its fake workers.
pub struct Crowd {
    engine: Engine,
    now: Millis,
    members: BTreeMap<NodeId, Member>,
    wake_at: Option<Millis>,
    stored: VecDeque<u64>,
    tickets: u64,
    /// Error messages of rejected requests.
    refused: Vec<String>,
    /// Number of reports that the leader has acknowledged.
    pub acknowledged: u64,
}

fn id(number: usize) -> NodeId {
    NodeId(format!("{number:0>25}"))
}

fn addr(number: usize) -> SocketAddr {
    let [.., high, low] = (number as u32).to_be_bytes();
    SocketAddr::from(([10, 0, high, low], 2377))
}

fn describe(number: usize) -> NodeDescription {
    let mut about = NodeDescription {
        hostname: format!("board{number}"),
        ..NodeDescription::default()
    };
    about.resources.nano_cpus = 4 * SECOND;
    about
}

impl Crowd {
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
        let mut crowd = Self {
            engine: engine.expect("nothing is damaged"),
            now,
            members: BTreeMap::new(),
            wake_at: None,
            stored: VecDeque::new(),
            tickets: 0,
            refused: Vec::new(),
            acknowledged: 0,
        };
        crowd.input(Input::Describe(describe(0)));
        crowd.ask(Request::SwarmInit(Box::new(SwarmInit {
            advertise_addr: addr(0).to_string(),
            founding: Founding {
                node: id(0),
                ca_cert_pem: "authority".into(),
                ca_key_pem: "secret".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        })));
        // A new leader first waits to hear from all nodes.
        crowd.rest(NEW_MS);
        crowd
    }

    /// Adds `count` workers, which join, connect and send a report.
    pub fn join(&mut self, count: usize) {
        for _ in 0..count {
            let number = self.members.len() + 1;
            let token = self.engine.view().cluster();
            let token = token.map(|cluster| cluster.worker_token.clone());
            self.ask(Request::NodeJoin(Box::new(NodeJoin {
                token,
                node: id(number),
                addr: addr(number),
                description: describe(number),
                availability: Availability::Active,
                wants: NodeRole::Worker,
            })));
            self.members.insert(id(number), Member::default());
            self.hear(Heard::Connected(peer(number)));
            self.report(number);
        }
    }

    /// Creates a replicated service, which the leader schedules on the workers.
    pub fn serve(&mut self, name: &str, replicas: u64) {
        let mut spec = ServiceSpec {
            name: name.into(),
            ..ServiceSpec::default()
        };
        spec.mode.replicated = Some(ReplicatedService {
            replicas: Some(replicas),
        });
        spec.task_template.container_spec.image = "app".into();
        self.ask(Request::ServiceCreate(Box::new(spec)));
    }

    /// Sends a report from every worker that has changes. Returns how many reported.
    pub fn report_all(&mut self) -> usize {
        let all = 1..=self.members.len();
        let has_news = |number: &usize| {
            let member = &self.members[&id(*number)];
            !member.news.is_empty() || !member.has_reported
        };
        let all: Vec<usize> = all.filter(has_news).collect();
        for number in &all {
            self.report(*number);
        }
        all.len()
    }

    /// Sends an incremental report from one worker, as after a restart of one of its tasks.
    pub fn report_news(&mut self, number: usize) {
        if let Some(member) = self.members.get_mut(&id(number)) {
            let first = member.seen.first().cloned();
            member.news.extend(first);
        }
        self.report(number);
    }

    /// Disconnects a worker.
    pub fn lose(&mut self, number: usize) {
        self.hear(Heard::Disconnected(id(number)));
    }

    /// Advances time by `most` ms, waking the engine whenever it is due.
    pub fn rest(&mut self, most: u64) {
        let until = self.now.plus(most);
        while let Some(at) = self.wake_at.filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.wake_at = None;
            self.input(Input::Wake);
        }
        self.now = self.now.max(until);
    }

    /// Runs one engine step that has nothing to do.
    pub fn idle(&mut self) {
        self.input(Input::Wake);
    }

    /// Returns the number of live assignments that have a node.
    pub fn placed(&self) -> usize {
        let view = self.engine.view();
        let all = view.state().assignments();
        all.filter(|of| of.node.is_some() && of.is_live()).count()
    }

    /// Returns the number of a service's tasks that the leader sees as running.
    pub fn running(&self, name: &str) -> usize {
        let view = self.engine.view();
        let Some(service) = view.state().service_named(name) else {
            return 0;
        };
        let tasks = view.tasks_of(&service.id);
        let runs = |task: &&Task| task.status.state == TaskState::Running;
        tasks.iter().filter(runs).count()
    }

    /// Returns the errors of all rejected requests so far.
    pub fn refused(&self) -> &[String] {
        &self.refused
    }

    fn hear(&mut self, heard: Heard) {
        self.input(Input::Heard(heard));
    }

    fn ask(&mut self, request: Request) {
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.input(Input::Request { ticket, request });
    }

    fn report(&mut self, number: usize) {
        let node = id(number);
        let Some(member) = self.members.get_mut(&node) else {
            return;
        };
        member.reports += 1;
        let is_whole = !member.has_reported;
        member.has_reported = true;
        let ids = match is_whole {
            true => member.seen.clone(),
            false => std::mem::take(&mut member.news),
        };
        member.news.clear();
        let there = &member.seen;
        let seen = ids.into_iter().map(|id| {
            let seen = there.contains(&id).then(|| runs(&id, member.reports));
            (id, seen)
        });
        let report = Report {
            number: member.reports,
            is_whole,
            description: is_whole.then(|| describe(number)),
            role: NodeRole::Worker,
            generation: member.generation,
            bulletin: member.bulletin,
            seen: seen.collect(),
            now: self.now,
            loads: Vec::new(),
        };
        let message = Message::Report(Box::new(report));
        let from = peer(number);
        self.hear(Heard::Received { from, message });
    }

    fn input(&mut self, input: Input) {
        let effects = self.engine.step(self.now, WallTime(1), input);
        self.carry_out(effects);
        while let Some(number) = self.stored.pop_front() {
            let effects = self
                .engine
                .step(self.now, WallTime(1), Input::Stored(number));
            self.carry_out(effects);
        }
    }

    fn carry_out(&mut self, effects: Effects) {
        self.wake_at = effects.wake_at;
        if !effects.writes.is_empty() {
            self.stored.push_back(effects.stored);
        }
        let refusals = effects.answers.into_iter();
        let refusals = refusals.filter_map(|(_, answer)| answer.err());
        self.refused.extend(refusals.map(|of| of.to_string()));
        for send in effects.sends {
            let Some(member) = self.members.get_mut(&send.to.node) else {
                continue;
            };
            match send.message {
                Message::Bulletin(bulletin) => member.bulletin = bulletin.version,
                Message::Reported(Reported { wants_whole, .. }) => {
                    self.acknowledged += 1;
                    member.has_reported &= !wants_whole;
                }
                Message::Assign(assign) => {
                    member.generation = assign.set.generation;
                    let wanted = assign.set.assignments.iter();
                    let wanted = wanted.filter(|of| of.desired <= TaskState::Running);
                    let wanted: BTreeSet<AssignmentId> = wanted.map(|of| of.id.clone()).collect();
                    let other = wanted.symmetric_difference(&member.seen);
                    member.news.extend(other.cloned());
                    member.seen = wanted;
                }
                _ => {}
            }
        }
    }
}

impl Default for Crowd {
    fn default() -> Self {
        Self::new()
    }
}

fn peer(number: usize) -> Peer {
    Peer {
        node: id(number),
        role: NodeRole::Worker,
        addr: addr(number),
    }
}

/// Returns a running status whose start time is the report's `number`.
fn runs(id: &AssignmentId, number: u64) -> Seen {
    let mut attempt = Attempt {
        task: TaskId::of(id, 1),
        number: 1,
        running_since: Some(Millis(number)),
        ..Attempt::default()
    };
    attempt.status.state = TaskState::Running;
    attempt.status.message = "started".into();
    Seen {
        attempts: vec![attempt],
        ..Seen::default()
    }
}
