//! Simulates whole clusters of real engines in virtual time.
//!
//! ```text
//!        operators ──requests──► node: engine, disk, executor, clocks
//!   faults ──────────────────────► │  ▲
//!      └──► network: links, queues, ▼  │ datagrams
//!                  checks observe all of it
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `params` | derives the parameters of a run from its seed |
//! | `node` | one simulated node |
//! | `network` | links and datagrams between nodes |
//! | `vault` | encryption keys on a node's disk |
//! | `faults` | random fault injection |
//! | `address_change` | node address changes |
//! | `operators` | API requests, and which were acknowledged |
//! | `admin` | swarm-wide settings |
//! | `safety` | invariants that always hold |
//! | `rollouts` | invariants of service updates |
//! | `releases` | deploys and rollbacks of whole stacks |
//! | `steps` | a project's migrations, in releases that fail |
//! | `updates` | automatic updates, while leaders fail |
//! | `owner` | the promises to the owner of an application |
//! | `force_new_cluster` | recovery when all managers but one are lost |
//! | `liveness` | conditions that hold after faults stop |
//! | `version_skew` | messages from a future version |
//! | `checker_tests` | deliberate bugs that the checks must detect |
//! | `agent` | the agent's loop that renews certificates and detects removal |
//! | `membership` | scenarios of renewal, CA rotation and removal |
//! | `image_authorization` | scenarios of workers that request images |
//! | `replication` | replicated volumes, under moves and failures |
//! | `image_copies` | the copies of needed images, under losses and removals |
//! | `alerts` | what a webhook receives of failures and stalls |
//! | `floating` | the holder of a floating address |
//! | `wifi` | link stalls and failover times |
//!
//! Invariant: the seed determines everything that is sent.

mod address_change;
mod admin;
mod agent;
mod alerts;
mod checker_tests;
mod faults;
mod floating;
mod force_new_cluster;
mod host_paths;
mod image_authorization;
mod image_copies;
mod liveness;
mod membership;
mod network;
mod node;
mod operators;
mod owner;
mod params;
mod releases;
mod replication;
mod restores;
mod rollouts;
mod safety;
mod slow_disks;
mod steps;
mod updates;
mod vault;
mod verdicts;
mod version_skew;
mod wifi;

use crate::executor::ContainerEvent;
use crate::replay;
use crate::rng::Rng;
use checker_tests::InjectedBug;
use network::{NetEvent, Network};
use node::Node;
use operators::Operators;
use params::Params;
use rollouts::Capacity;
use safety::Checks;
use skep_control::engine::Input;
use std::collections::{BTreeMap, VecDeque};

/// Number of recent trace lines kept for failure reports.
const TRACE_LINES: usize = 160;
/// Interval of the periodic checks, in ms.
const CHECK_INTERVAL_MS: u64 = 250;

/// A scheduled simulation event.
enum Event {
    /// A node's writes become durable. The fields are the node, the agent incarnation and the last
    /// write number.
    Stored(usize, u64, u64),
    /// A container changes state.
    Container(usize, u64, ContainerEvent),
    /// A node's agent starts after a power cut or a crash.
    Start(usize),
    /// A node requests a new certificate if its role has changed.
    RenewCertificate(usize, u64),
    /// A node stores its keys as its engine requested.
    StoreKeys(usize, u64),
    /// An operator enters the unlock key on a node.
    Unlock(usize, u64),
    /// A node's agent checks its own address.
    PollAddress(usize),
    /// Two nodes rediscover each other after one of them moved.
    Rediscovered(usize, usize),
    /// A network event at a node.
    Net(usize, NetEvent),
    /// A node's link stalls. `LinkRecovers` ends the stall.
    LinkStalls(usize),
    LinkRecovers(usize),
    /// The periodic checks run.
    Check,
}

/// The complete state of one simulation run.
struct Cluster {
    rng: Rng,
    now: u64,
    params: Params,
    nodes: Vec<Node>,
    network: Network,
    /// Pending events, keyed by time and sequence number.
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    /// True while no faults are injected.
    faults_disabled: bool,
    /// A deliberate bug, used to test the checks.
    injected_bug: Option<InjectedBug>,
    operators: Operators,
    checks: Checks,
    /// If set, service capacity is checked whenever a container exits.
    capacity: Option<Capacity>,
    /// If set, the promises to the owner are checked.
    promises: Option<owner::Promises>,
    /// Hash of all sent bytes.
    hash: u64,
    trace: VecDeque<String>,
}

impl Cluster {
    /// Creates a cluster from `seed` and joins its initial members.
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let params = Params::random(&mut rng);
        Self::with_params(rng, params)
    }

    fn with_params(mut rng: Rng, params: Params) -> Self {
        let nodes = (0..params.node_count()).map(|n| Node::new(n, &mut rng));
        let mut cluster = Self {
            now: 1_000,
            nodes: nodes.collect(),
            rng,
            params,
            network: Network::default(),
            events: BTreeMap::new(),
            sequence: 0,
            faults_disabled: true,
            injected_bug: None,
            operators: Operators::default(),
            checks: Checks::default(),
            capacity: None,
            promises: None,
            hash: 0,
            trace: VecDeque::new(),
        };
        for n in 0..cluster.nodes.len() {
            cluster.start(n);
        }
        cluster.schedule(CHECK_INTERVAL_MS, Event::Check);
        cluster.init_swarm();
        for n in 1..cluster.params.initial_members {
            let role = cluster.params.role(n);
            assert!(cluster.join(n, role), "{n} could not join");
            cluster.run(2_000);
        }
        cluster.run(10_000);
        cluster
    }

    fn run(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.process_next(until) {}
        self.now = until;
    }

    /// Processes the next event that is due by `until`. Returns false if there is none.
    fn process_next(&mut self, until: u64) -> bool {
        let next = self.events.keys().next().map(|(when, _)| *when);
        let wakes = self.nodes.iter().enumerate();
        let wake = wakes.filter_map(|(n, node)| Some((node.wakes_at()?, n)));
        let wake = wake.min();
        let first = next.into_iter().chain(wake.map(|(at, _)| at)).min();
        let Some(when) = first.filter(|when| *when <= until) else {
            return false;
        };
        self.now = self.now.max(when);
        match wake {
            Some((at, n)) if next.is_none_or(|next| at < next) => {
                self.nodes[n].wake_at = None;
                self.input(n, Input::Wake);
            }
            _ => {
                let ((_, sequence), event) =
                    self.events.pop_first().expect("the queue is not empty");
                self.handle_event(sequence, event);
            }
        }
        true
    }

    fn handle_event(&mut self, sequence: u64, event: Event) {
        // Defer the events of a frozen node.
        let node = match &event {
            Event::Stored(n, ..) | Event::Container(n, ..) => Some(*n),
            Event::RenewCertificate(n, _) | Event::Net(n, _) => Some(*n),
            Event::StoreKeys(n, _) | Event::Unlock(n, _) => Some(*n),
            Event::PollAddress(n) => Some(*n),
            Event::Start(_) | Event::Rediscovered(..) | Event::Check => None,
            Event::LinkStalls(_) | Event::LinkRecovers(_) => None,
        };
        let frozen = node.and_then(|n| self.nodes[n].frozen_until(self.now));
        if let Some(until) = frozen {
            self.events.insert((until, sequence), event);
            return;
        }
        match event {
            Event::Stored(n, incarnation, number) => self.on_stored(n, incarnation, number),
            Event::Container(n, incarnation, container_event) => {
                self.on_container_event(n, incarnation, container_event)
            }
            Event::Start(n) => self.start(n),
            Event::RenewCertificate(n, incarnation) => self.renew_certificate(n, incarnation),
            Event::StoreKeys(n, incarnation) => self.store_keys(n, incarnation),
            Event::Unlock(n, incarnation) => self.unlock(n, incarnation),
            Event::PollAddress(n) => self.poll_address(n),
            Event::Rediscovered(one, other) => self.network.restore_path(one, other),
            Event::Net(n, net_event) => self.handle_net_event(n, net_event),
            Event::LinkStalls(n) => self.begin_link_stall(n),
            Event::LinkRecovers(n) => self.end_link_stall(n),
            Event::Check => {
                self.schedule(CHECK_INTERVAL_MS, Event::Check);
                self.run_periodic_checks();
                self.check_promises(owner::Promises::on_tick);
            }
        }
    }

    fn schedule(&mut self, ms: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now + ms, self.sequence), event);
    }

    /// Feeds `input` to a node's engine and starts the resulting effects.
    fn input(&mut self, n: usize, input: Input) {
        let Some(effects) = self.nodes[n].step(self.now, input) else {
            return;
        };
        self.check_after_step(n);
        self.apply_effects(n, effects);
    }

    /// Returns the leader if there is exactly one.
    fn leader(&self) -> Option<usize> {
        let mut leaders = (0..self.nodes.len()).filter(|n| {
            let engine = self.nodes[*n].engine.as_ref();
            engine.is_some_and(|engine| engine.view().is_leader())
        });
        leaders.next().filter(|_| leaders.next().is_none())
    }

    fn log(&mut self, text: String) {
        if self.trace.len() == TRACE_LINES {
            self.trace.pop_front();
        }
        self.trace.push_back(format!("{:>8} {text}", self.now));
    }
}

/// Prints the recent trace when a test panics.
impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines: Vec<String> = self
                .trace
                .iter()
                .map(|line| format!("  {line}\n"))
                .collect();
            eprintln!("{:?}\n{}", self.params, lines.concat());
        }
    }
}

#[test]
fn clusters_keep_their_promises_whatever_happens() {
    let test = "clusters_keep_their_promises_whatever_happens";
    replay::run_seeds(test, 40, |seed| {
        let (_, settled, params) = replay::assert_deterministic(seed, || {
            let mut cluster = Cluster::new(seed);
            cluster.run_fault_phase();
            let settled = cluster.run_recovery_phase();
            (cluster.hash, settled, format!("{:?}", cluster.params))
        });
        eprintln!("cluster {seed}: {params} settled after {settled} ms");
    });
}
