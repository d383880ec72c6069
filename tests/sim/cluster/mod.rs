//! Whole clusters of real engines, in one world of virtual time.
//!
//! ```text
//!            operators ──ask──► node: engine, disk, executor, clocks
//!   faults ──────────────────────► │  ▲
//!      └──► network: links, lanes, ▼  │ datagrams
//!                  checks look at all of it
//! ```
//! `shape` draws a world from its seed, `node` is one board of it, `network`
//! what lies between, `vault` what lies sealed on its disk, `faults` what goes
//! wrong, `moves` how boards get other addresses, `operators` who asks for what
//! and what they were promised, `admin` what they ask of the whole swarm,
//! `checks` what must hold at every moment,
//! `rollouts` what of services that are updated,
//! `survivor` what stays when all managers but one are lost, `settled` what
//! must hold in the end, and `newer` how a program of a later version talks.
//! `broken` breaks worlds on purpose, to see that the checks see it. `wifi` stalls
//! links, and times the failover.
//!
//! Invariant: one seed decides everything that is sent.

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

/// Things that happened, kept for telling.
const DIARY_LINES: usize = 160;
/// How often the checks look at everything, in ms.
const LOOK_MS: u64 = 250;

/// Something that comes to be at its time.
enum Event {
    /// A node's writes up to a number are durable; for one start of its agent.
    Stored(usize, u64, u64),
    /// Something comes to a container.
    Fate(usize, u64, Fate),
    /// A node that was switched off, or whose agent ended, starts.
    Start(usize),
    /// It sees to having the certificate that it should have.
    Certify(usize, u64),
    /// Its secrets are to lie on its disk as its engine said.
    Seal(usize, u64),
    /// An operator brings the key to its disk.
    Unlock(usize, u64),
    /// Its agent looks at its address.
    Follow(usize),
    /// Two boards, of which one moved, find each other.
    Found(usize, usize),
    /// Something on the net, for a node.
    Net(usize, Turn),
    /// A node's link stalls, and recovers.
    LinkStalls(usize),
    LinkRecovers(usize),
    /// The checks look.
    Look,
}

/// A world.
struct Cluster {
    chance: Chance,
    now: u64,
    shape: Shape,
    nodes: Vec<Node>,
    network: Network,
    /// By time and order.
    events: BTreeMap<(u64, u64), Event>,
    order: u64,
    /// Nothing goes wrong any more.
    is_calm: bool,
    /// What is wrong with this world that never is with a real one.
    broken: Option<Broken>,
    operators: Operators,
    checks: Checks,
    /// Where it is looked at whenever a process ends.
    capacity: Option<Capacity>,
    /// Of everything sent.
    hash: u64,
    diary: VecDeque<String>,
}

impl Cluster {
    /// A cluster whose first members have joined.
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

    /// The next thing that happens by `until`.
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
        // Nothing happens on a board that stands still.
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

    /// A node's engine takes in `input`, and what it wants done is begun.
    fn input(&mut self, n: usize, input: Input) {
        let Some(effects) = self.nodes[n].step(self.now, input) else {
            return;
        };
        self.checks_of_step(n);
        self.carry_out(n, effects);
    }

    /// The only leader there is.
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

/// Tells of what happened when the story ends badly.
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
