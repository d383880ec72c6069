//! A leader's engine, driven through the released API of `skep-control`.
//!
//! Its own tasks start at once. The test speaks for the one worker that may join.

use skep_control::engine::{
    BootstrapCa, Config, Effects, Engine, Input, LogKey, Message, NodeJoin, Observation, Peer,
    Recovered, Request, Step, SwarmInit, Ticket, TransportEvent,
};
use skep_control::state::State;
use skep_control::wire::{ClusterInfo, Report};
use skep_model::*;
use std::net::SocketAddr;

pub(super) const LEADER: u8 = 1;
pub(super) const WORKER: u8 = 2;
pub(super) const WALL: WallTime = WallTime(1);
/// The port that every image exposes.
const EXPOSED_PORT: u16 = 8000;
/// Longer than a new leader's wait for its nodes, in ms.
const SETTLE_MS: u64 = 5_000;

pub(super) fn id(node: u8) -> NodeId {
    NodeId(format!("{node:0>25}"))
}

pub(super) fn addr(node: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node], 2377))
}

pub(super) fn peer(node: u8, role: NodeRole) -> Peer {
    let addr = addr(node);
    let node = id(node);
    Peer { node, role, addr }
}

pub(super) fn labels(pairs: &[(&str, &str)]) -> Labels {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

fn description(node: u8) -> NodeDescription {
    NodeDescription {
        hostname: format!("n{node}"),
        ..NodeDescription::default()
    }
}

/// Returns the configuration of a node that is in no swarm.
pub(super) fn config(node: u8) -> Config {
    Config {
        seed: [node; 32],
        listen_addr: addr(node).to_string(),
        member: None,
        log_keys: Some(LogKey::new([node; 32]).into()),
    }
}

pub(super) struct Leader {
    pub(super) engine: Engine,
    pub(super) now: Millis,
    /// The last cluster info for the worker.
    pub(super) info: Option<Box<ClusterInfo>>,
    wake_at: Option<Millis>,
    /// The generation of the worker's last assignments.
    generation: u64,
    /// The last number given to a request or a report.
    serial: u64,
}

impl Leader {
    /// Creates the engine. It is in no swarm until [`Self::init`].
    pub(super) fn new() -> Self {
        let now = Millis(1_000);
        Self {
            engine: Engine::new(now, WALL, config(LEADER), Recovered::default()).unwrap(),
            now,
            info: None,
            wake_at: None,
            generation: 0,
            serial: 0,
        }
    }

    /// Founds a swarm with these labels. Its CA's digest is 50 times `d`.
    pub(super) fn init(mut self, swarm_labels: &[(&str, &str)]) -> Self {
        self.input(Input::Describe(description(LEADER)));
        let mut init = SwarmInit {
            advertise_addr: addr(LEADER).to_string(),
            founding: BootstrapCa {
                node: id(LEADER),
                ca_cert_pem: "certificate".into(),
                ca_key_pem: "key".into(),
                ca_digest: "d".repeat(50),
            },
            ..SwarmInit::default()
        };
        init.spec.labels = labels(swarm_labels);
        self.request(Request::SwarmInit(Box::new(init)));
        self.settle();
        self
    }

    pub(super) fn state(&self) -> &State {
        self.engine.view().state()
    }

    pub(super) fn cluster(&self) -> Cluster {
        self.state().cluster().unwrap().clone()
    }

    /// Performs a request, which must succeed.
    pub(super) fn request(&mut self, operation: Request) {
        self.serial += 1;
        let ticket = Ticket(self.serial);
        let effects = self
            .engine
            .handle(self.now, WALL, Input::request(ticket, operation));
        self.apply(effects);
    }

    pub(super) fn join_worker(&mut self) {
        self.request(Request::NodeJoin(Box::new(NodeJoin {
            token: Some(self.cluster().worker_token),
            node: id(WORKER),
            addr: addr(WORKER),
            description: description(WORKER),
            availability: Availability::Active,
            wants: NodeRole::Worker,
        })));
        let worker = peer(WORKER, NodeRole::Worker);
        self.input(Input::Heard(TransportEvent::Connected(worker)));
        self.report(None);
    }

    /// Sends the worker's whole report, with its one assignment if it has any.
    pub(super) fn report(&mut self, seen: Option<(AssignmentId, Observed)>) {
        self.serial += 1;
        let report = Report {
            number: self.serial,
            is_whole: true,
            description: Some(description(WORKER)),
            role: NodeRole::Worker,
            generation: self.generation,
            bulletin: self.info.as_ref().map_or(0, |info| info.version),
            seen: seen.into_iter().map(|(id, it)| (id, Some(it))).collect(),
            now: self.now,
            loads: Vec::new(),
        };
        self.input(Input::Heard(TransportEvent::Received {
            from: peer(WORKER, NodeRole::Worker),
            message: Message::Report {
                report: Box::new(report),
                storage: None,
            },
        }));
    }

    /// Lets enough time pass for the engine to act on its inputs.
    pub(super) fn settle(&mut self) {
        let end = self.now.plus(SETTLE_MS);
        while let Some(at) = self.wake_at.filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.input(Input::Wake);
        }
        self.now = end;
    }

    fn input(&mut self, input: Input) {
        let effects = self.engine.handle(self.now, WALL, input);
        self.apply(effects);
    }

    pub(super) fn apply(&mut self, effects: Effects) {
        self.wake_at = effects.wake_at;
        for (_, answer) in effects.answers {
            answer.unwrap();
        }
        for (_, message) in effects.sends {
            match message {
                Message::ClusterInfo { info, .. } => self.info = Some(info),
                Message::InfoChanges(changes) => {
                    let after = changes.apply(self.info.as_ref().unwrap(), &Default::default());
                    self.info = Some(Box::new(after.unwrap().0));
                }
                Message::Assign(assign) => self.generation = assign.set.generation,
                _ => {}
            }
        }
        if !effects.writes.is_empty() {
            self.input(Input::Stored(effects.stored));
        }
        effects.steps.into_iter().for_each(|it| self.perform(it));
    }

    fn perform(&mut self, step: Step) {
        let container = ContainerId("c".repeat(64));
        let observation = match step {
            Step::Prepare(run) => {
                let task = run.task.clone();
                self.engine.set_exposed_ports(&task, vec![EXPOSED_PORT]);
                Observation::Prepared { task, container }
            }
            Step::Start { task, .. } => Observation::Started {
                task,
                container,
                pid: 2,
                since: WALL,
                addresses: Vec::new(),
                ports: Vec::new(),
                health: Health::None,
            },
            _ => return,
        };
        self.input(Input::Observed(observation));
    }
}
