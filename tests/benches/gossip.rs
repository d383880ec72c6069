//! Measures idle gossip traffic and gossip memory per node, in simulated clusters of several sizes
//! under virtual time.

use crate::plan::resident_mb;
use crate::report::{Budget, Report};
use skep_control::gossip::{Body, Endpoint, Gossip, Keys};
use skep_control::model::{Address, Millis, NodeId, TaskState};
use skep_control::wire::Contact;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Per-packet overhead in bytes: the IP, UDP and QUIC headers and the authentication tag.
const OVERHEAD: usize = 60;
/// One-way latency between nodes, in milliseconds.
const WAY_MS: u64 = 2;
/// Time after which all nodes know each other and have no updates left to send.
const SETTLED_MS: u64 = 120_000;
/// Length of the idle measurement, equal to the idle timeout of a connection.
const IDLE_SECONDS: u64 = 600;
/// Tasks per node in the memory measurement.
const TASKS: u64 = 20;

pub(crate) fn measure(report: &mut Report) {
    // Measure memory first, and the smaller cluster first, because the process reuses freed memory.
    for count in [50, 500] {
        let what = format!("memory of gossip, each of {count} simulated nodes with {TASKS} tasks");
        report.row(&what, "MB", kept(count), None, Budget::None);
    }
    for count in [5, 50, 500] {
        let what = format!("gossip while idle, both ways, each of {count} simulated nodes");
        let (bytes, partners) = idle(count);
        report.row(&what, "B/s", bytes, None, Budget::AtMost(1_000.0));
        report.row(
            "connections that each needs for it",
            "",
            partners,
            None,
            Budget::None,
        );
    }
}

/// Returns the average traffic per node in bytes per second, and the average number of peers that a
/// node sends to.
fn idle(count: usize) -> (f64, f64) {
    let mut swarm = Swarm::settled(count, &Body::default());
    let before = swarm.bytes;
    swarm.pairs.clear();
    swarm.run(IDLE_SECONDS * 1_000);
    // Count each packet for both its sender and its receiver.
    let bytes = 2 * (swarm.bytes - before);
    let each = |all: usize| all as f64 / count as f64;
    (each(bytes) / IDLE_SECONDS as f64, each(swarm.pairs.len()))
}

/// Returns the memory per node in megabytes, including temporary allocations.
fn kept(count: usize) -> f64 {
    let endpoints = (0..TASKS).map(|slot| {
        let id = format!("{slot:0>25}");
        let endpoint = Endpoint {
            service: id.as_str().into(),
            slot,
            state: TaskState::Running,
            container: "c".repeat(64).into(),
            addresses: vec![Address {
                network: id.as_str().into(),
                ip: [10, 0, 1, 2].into(),
                prefix_len: 16,
            }],
            ..Endpoint::default()
        };
        (id.into(), endpoint)
    });
    let body = Body {
        endpoints: endpoints.collect(),
        ..Body::default()
    };
    let before = resident_mb();
    let _swarm = Swarm::settled(count, &body);
    (resident_mb() - before) / count as f64
}

struct Node {
    contact: Contact,
    gossip: Gossip,
    due: Option<Millis>,
}

struct Packet {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
    is_datagram: bool,
}

struct Swarm {
    now: Millis,
    nodes: Vec<Node>,
    places: BTreeMap<NodeId, usize>,
    /// Packets in flight, by arrival time and sequence number.
    flying: BTreeMap<(Millis, usize), Packet>,
    wakes: BTreeSet<(Millis, usize)>,
    /// The (sender, receiver) pairs that have had any traffic.
    pairs: BTreeSet<(usize, usize)>,
    packets: usize,
    /// Total bytes of all packets so far.
    bytes: usize,
}

/// Dummy keys that accept every signature, because no simulated node is malicious.
struct Mark;

impl Keys for Mark {
    fn sign(&self, _: &[u8]) -> Vec<u8> {
        vec![1; 64]
    }
    fn public(&self) -> Vec<u8> {
        vec![1; 32]
    }
    fn verify(&self, _: &NodeId, _: &[u8], _: &[u8], _: &[u8]) -> bool {
        true
    }
}

impl Swarm {
    /// Creates `count` nodes that each publish `body` and join through the first, and runs until
    /// all know each other.
    fn settled(count: usize, body: &Body) -> Self {
        let now = Millis(1_000);
        let nodes = (0..count).map(|n| {
            let contact = Contact {
                node: NodeId(format!("{n:0>25}")),
                addr: SocketAddr::from(([10, 0, (n / 250) as u8, (n % 250) as u8 + 1], 2377)),
            };
            let mut seed = [0; 32];
            seed[..8].copy_from_slice(&(n as u64).to_le_bytes());
            Node {
                gossip: Gossip::new(now, contact.clone(), 0, seed, Box::new(Mark)),
                contact,
                due: None,
            }
        });
        let nodes: Vec<Node> = nodes.collect();
        let places = nodes.iter().enumerate();
        let mut swarm = Self {
            now,
            places: places
                .map(|(n, node)| (node.contact.node.clone(), n))
                .collect(),
            nodes,
            flying: BTreeMap::new(),
            wakes: BTreeSet::new(),
            pairs: BTreeSet::new(),
            packets: 0,
            bytes: 0,
        };
        let first = swarm.nodes[0].contact.clone();
        for n in 0..count {
            swarm.act(n, |gossip, now| {
                gossip.set_own(now, body.clone());
                gossip.announce(now, &first);
            });
        }
        swarm.run(SETTLED_MS);
        let knows_all = |of: &Node| {
            of.gossip.members().count() + 1 == count && of.gossip.records().count() == count
        };
        assert!(swarm.nodes.iter().all(knows_all), "some are not known");
        swarm
    }

    fn run(&mut self, ms: u64) {
        let end = self.now.plus(ms);
        loop {
            let arrives = self.flying.keys().next().map(|(at, _)| *at);
            let wakes = self.wakes.first().map(|(at, _)| *at);
            let next = arrives.into_iter().chain(wakes).min();
            let Some(next) = next.filter(|at| *at <= end) else {
                break;
            };
            self.now = next;
            if arrives == Some(next) {
                self.arrive();
            } else if let Some((_, n)) = self.wakes.pop_first() {
                self.nodes[n].due = None;
                self.act(n, Gossip::wake);
            }
        }
        self.now = end;
    }

    fn arrive(&mut self) {
        let Some((_, packet)) = self.flying.pop_first() else {
            return;
        };
        let from = self.nodes[packet.from].contact.node.clone();
        self.act(packet.to, |gossip, now| match packet.is_datagram {
            true => gossip.datagram(now, &from, &packet.bytes),
            false => gossip.message(now, &from, &packet.bytes),
        });
    }

    /// Runs `act` on node `n`, then schedules its next wake-up and its outgoing packets.
    fn act(&mut self, n: usize, act: impl FnOnce(&mut Gossip, Millis)) {
        let now = self.now;
        let node = &mut self.nodes[n];
        act(&mut node.gossip, now);
        let out = node.gossip.take();
        let due = node.gossip.due().map(|due| due.max(now));
        if let Some(before) = std::mem::replace(&mut node.due, due) {
            self.wakes.remove(&(before, n));
        }
        self.wakes.extend(due.map(|due| (due, n)));
        let datagrams = out.datagrams.into_iter().map(|said| (said, true));
        let messages = out.messages.into_iter().map(|said| (said, false));
        for ((to, bytes), is_datagram) in datagrams.chain(messages) {
            self.bytes += bytes.len() + OVERHEAD;
            self.packets += 1;
            let packet = Packet {
                from: n,
                to: self.places[&to.node],
                bytes,
                is_datagram,
            };
            self.pairs.insert((n, packet.to));
            let arrives = (now.plus(WAY_MS), self.packets);
            self.flying.insert(arrives, packet);
        }
    }
}
