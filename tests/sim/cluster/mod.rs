//! Simulates whole clusters of real engines in virtual time.
//!
//! ```text
//!        operators ──requests──► node: engine, disk, executor, clocks
//!   faults ──────────────────────► │  ▲
//!      └──► network: links, lanes, ▼  │ datagrams
//!                  checks observe all of it
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `shape` | derives the parameters of a run from its seed |
//! | `node` | one simulated node |
//! | `network` | links and datagrams between nodes |
//! | `vault` | encryption keys on a node's disk |
//! | `faults` | random fault injection |
//! | `moves` | node address changes |
//! | `operators` | API requests, and which were acknowledged |
//! | `admin` | swarm-wide settings |
//! | `checks` | invariants that always hold |
//! | `rollouts` | invariants of service updates |
//! | `survivor` | recovery when all managers but one are lost |
//! | `settled` | conditions that hold after faults stop |
//! | `newer` | messages from a future version |
//! | `broken` | deliberate bugs that the checks must detect |
//! | `wifi` | link stalls and failover times |
//!
//! Invariant: the seed determines everything that is sent.

mod admin;
mod broken;
mod checks;
mod faults;
mod moves;
mod network;
mod newer;
mod node;
mod operators;
mod rollouts;
mod settled;
mod shape;
mod survivor;
mod vault;
mod wifi;

use crate::chance::Chance;
use crate::executor::Fate;
use crate::replay;
use broken::Broken;
use checks::Checks;
use network::{Network, Turn};
use node::Node;
use operators::Operators;
use rollouts::Capacity;
use shape::Shape;
use skep_control::engine::Input;
use std::collections::{BTreeMap, VecDeque};

/// Number of recent trace lines kept for failure reports.
const DIARY_LINES: usize = 160;
/// Interval of the periodic checks, in ms.
const LOOK_MS: u64 = 250;

/// A scheduled simulation event.
enum Event {
    /// A node's writes become durable. The fields are the node, the agent incarnation and the last
    /// write number.
    Stored(usize, u64, u64),
    /// A container changes state.
    Fate(usize, u64, Fate),
    /// A node's agent starts after a power cut or a crash.
    Start(usize),
    /// A node requests a new certificate if its role has changed.
    Certify(usize, u64),
    /// A node stores its keys as its engine requested.
    Seal(usize, u64),
    /// An operator enters the unlock key on a node.
    Unlock(usize, u64),
    /// A node's agent checks its own address.
    Follow(usize),
    /// Two nodes rediscover each other after one of them moved.
    Found(usize, usize),
    /// A network event at a node.
    Net(usize, Turn),
    /// A node's link stalls. `LinkRecovers` ends the stall.
    LinkStalls(usize),
    LinkRecovers(usize),
    /// The periodic checks run.
    Look,
}

/// The complete state of one simulation run.
struct Cluster {
    chance: Chance,
    now: u64,
    shape: Shape,
    nodes: Vec<Node>,
    network: Network,
    /// Pending events, keyed by time and sequence number.
    events: BTreeMap<(u64, u64), Event>,
    order: u64,
    /// True while no faults are injected.
    is_calm: bool,
    /// A deliberate bug, used to test the checks.
    broken: Option<Broken>,
    operators: Operators,
    checks: Checks,
    /// If set, service capacity is checked whenever a container exits.
    capacity: Option<Capacity>,
    /// Hash of all sent bytes.
    hash: u64,
    diary: VecDeque<String>,
}

impl Cluster {
    /// Creates a cluster from `seed` and joins its initial members.
    fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed);
        let shape = Shape::draw(&mut chance);
        Self::shaped(chance, shape)
    }

    fn shaped(mut chance: Chance, shape: Shape) -> Self {
        let nodes = (0..shape.boards()).map(|n| Node::new(n, &mut chance));
        let mut cluster = Self {
            now: 1_000,
            nodes: nodes.collect(),
            chance,
            shape,
            network: Network::default(),
            events: BTreeMap::new(),
            order: 0,
            is_calm: true,
            broken: None,
            operators: Operators::default(),
            checks: Checks::default(),
            capacity: None,
            hash: 0,
            diary: VecDeque::new(),
        };
        for n in 0..cluster.nodes.len() {
            cluster.start(n);
        }
        cluster.after(LOOK_MS, Event::Look);
        cluster.found();
        for n in 1..cluster.shape.first {
            let role = cluster.shape.role(n);
            assert!(cluster.join(n, role), "{n} is not let in");
            cluster.run(2_000);
        }
        cluster.run(10_000);
        cluster
    }

    fn run(&mut self, ms: u64) {
        let until = self.now + ms;
        while self.turn(until) {}
        self.now = until;
    }

    /// Processes the next event that is due by `until`. Returns false if there is none.
    fn turn(&mut self, until: u64) -> bool {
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
                let ((_, order), event) = self.events.pop_first().expect("it was looked at");
                self.happen(order, event);
            }
        }
        true
    }

    fn happen(&mut self, order: u64, event: Event) {
        // Defer the events of a frozen node.
        let board = match &event {
            Event::Stored(n, ..) | Event::Fate(n, ..) => Some(*n),
            Event::Certify(n, _) | Event::Net(n, _) => Some(*n),
            Event::Seal(n, _) | Event::Unlock(n, _) => Some(*n),
            Event::Follow(n) => Some(*n),
            Event::Start(_) | Event::Found(..) | Event::Look => None,
            Event::LinkStalls(_) | Event::LinkRecovers(_) => None,
        };
        let still = board.and_then(|n| self.nodes[n].still_until(self.now));
        if let Some(until) = still {
            self.events.insert((until, order), event);
            return;
        }
        match event {
            Event::Stored(n, start, number) => self.stored(n, start, number),
            Event::Fate(n, start, fate) => self.fate(n, start, fate),
            Event::Start(n) => self.start(n),
            Event::Certify(n, start) => self.certify(n, start),
            Event::Seal(n, start) => self.sealed(n, start),
            Event::Unlock(n, start) => self.unlock(n, start),
            Event::Follow(n) => self.follow(n),
            Event::Found(one, other) => self.network.open(one, other),
            Event::Net(n, turn) => self.net(n, turn),
            Event::LinkStalls(n) => self.begin_link_stall(n),
            Event::LinkRecovers(n) => self.end_link_stall(n),
            Event::Look => {
                self.after(LOOK_MS, Event::Look);
                self.look();
            }
        }
    }

    fn after(&mut self, ms: u64, event: Event) {
        self.order += 1;
        self.events.insert((self.now + ms, self.order), event);
    }

    /// Feeds `input` to a node's engine and starts the resulting effects.
    fn input(&mut self, n: usize, input: Input) {
        let Some(effects) = self.nodes[n].step(self.now, input) else {
            return;
        };
        self.checks_of_step(n);
        self.carry_out(n, effects);
    }

    /// Returns the leader if there is exactly one.
    fn leader(&self) -> Option<usize> {
        let mut leaders = (0..self.nodes.len()).filter(|n| {
            let engine = self.nodes[*n].engine.as_ref();
            engine.is_some_and(|engine| engine.view().is_leader())
        });
        leaders.next().filter(|_| leaders.next().is_none())
    }

    fn note(&mut self, what: String) {
        if self.diary.len() == DIARY_LINES {
            self.diary.pop_front();
        }
        self.diary.push_back(format!("{:>8} {what}", self.now));
    }
}

/// Prints the recent trace when a test panics.
impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let told: Vec<String> = self
                .diary
                .iter()
                .map(|line| format!("  {line}\n"))
                .collect();
            eprintln!("{:?}\n{}", self.shape, told.concat());
        }
    }
}

#[test]
fn clusters_keep_their_promises_whatever_happens() {
    let test = "clusters_keep_their_promises_whatever_happens";
    replay::all(test, 40, |seed| {
        let (_, settled, shape) = replay::twice(seed, || {
            let mut cluster = Cluster::new(seed);
            cluster.troubled_times();
            let settled = cluster.quiet_times();
            (cluster.hash, settled, format!("{:?}", cluster.shape))
        });
        eprintln!("cluster {seed}: {shape} settled after {settled} ms");
    });
}
