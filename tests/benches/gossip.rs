//! Measures idle gossip traffic and gossip memory per node, in simulated clusters of several sizes
//! under virtual time.

use crate::plan::resident_mb;
use crate::report::{Budget, Report};
use skep_control::gossip::{Body, Endpoint, Gossip, Keys};
use skep_control::wire::Contact;
use skep_model::{Address, Millis, NodeId, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Per-packet overhead in bytes: the IP, UDP and QUIC headers and the authentication tag.
const PACKET_OVERHEAD: usize = 60;
/// One-way latency between nodes, in milliseconds.
const LATENCY_MS: u64 = 2;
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
        report.add_row(&what, "MB", measure_memory(count), None, Budget::None);
    }
    for count in [5, 50, 1_000] {
        let what = format!("gossip while idle, both ways, each of {count} simulated nodes");
        let (bytes, peers) = measure_idle(count);
        report.add_row(&what, "B/s", bytes, None, Budget::AtMost(1_000.0));
        report.add_row(
            "connections that each needs for it",
            "",
            peers,
            None,
            Budget::None,
        );
    }
}

/// Returns the average traffic per node in bytes per second, and the average number of peers that a
/// node sends to.
fn measure_idle(count: usize) -> (f64, f64) {
    let mut swarm = SimCluster::converged(count, &Body::default());
    let before = swarm.bytes;
    swarm.pairs.clear();
    swarm.run(IDLE_SECONDS * 1_000);
    // Count each packet for both its sender and its receiver.
    let bytes = 2 * (swarm.bytes - before);
    let each = |all: usize| all as f64 / count as f64;
    (each(bytes) / IDLE_SECONDS as f64, each(swarm.pairs.len()))
}

/// Returns the memory per node in megabytes, including temporary allocations.
fn measure_memory(count: usize) -> f64 {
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
    let _swarm = SimCluster::converged(count, &body);
    (resident_mb() - before) / count as f64
}

struct SimNode {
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

struct SimCluster {
    now: Millis,
    nodes: Vec<SimNode>,
    indexes: BTreeMap<NodeId, usize>,
    /// Packets in flight, by arrival time and sequence number.
    in_flight: BTreeMap<(Millis, usize), Packet>,
    timers: BTreeSet<(Millis, usize)>,
    /// The (sender, receiver) pairs that have had any traffic.
    pairs: BTreeSet<(usize, usize)>,
    packets: usize,
    /// Total bytes of all packets so far.
    bytes: usize,
}

/// Dummy keys that accept every signature, because no simulated node is malicious.
struct DummyKeys;

impl Keys for DummyKeys {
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

impl SimCluster {
    /// Creates `count` nodes that each publish `body` and join through the first, and runs until
    /// all know each other.
    fn converged(count: usize, body: &Body) -> Self {
        let now = Millis(1_000);
        let nodes = (0..count).map(|n| {
            let contact = Contact {
                node: NodeId(format!("{n:0>25}")),
                addr: SocketAddr::from(([10, 0, (n / 250) as u8, (n % 250) as u8 + 1], 2377)),
            };
            let mut seed = [0; 32];
            seed[..8].copy_from_slice(&(n as u64).to_le_bytes());
            SimNode {
                gossip: Gossip::new(now, contact.clone(), 0, seed, Box::new(DummyKeys)),
                contact,
                due: None,
            }
        });
        let nodes: Vec<SimNode> = nodes.collect();
        let indexes = nodes.iter().enumerate();
        let mut swarm = Self {
            now,
            indexes: indexes
                .map(|(n, node)| (node.contact.node.clone(), n))
                .collect(),
            nodes,
            in_flight: BTreeMap::new(),
            timers: BTreeSet::new(),
            pairs: BTreeSet::new(),
            packets: 0,
            bytes: 0,
        };
        let first = swarm.nodes[0].contact.clone();
        for n in 0..count {
            swarm.with_node(n, |gossip, now| {
                gossip.set_own(now, body.clone());
                gossip.announce(now, &first);
            });
        }
        swarm.run(SETTLED_MS);
        let knows_all = |member: &SimNode| {
            member.gossip.members().count() + 1 == count && member.gossip.records().count() == count
        };
        assert!(
            swarm.nodes.iter().all(knows_all),
            "membership has not converged"
        );
        swarm
    }

    fn run(&mut self, ms: u64) {
        let end = self.now.plus(ms);
        loop {
            let arrival = self.in_flight.keys().next().map(|(at, _)| *at);
            let wake_at = self.timers.first().map(|(at, _)| *at);
            let next = arrival.into_iter().chain(wake_at).min();
            let Some(next) = next.filter(|at| *at <= end) else {
                break;
            };
            self.now = next;
            if arrival == Some(next) {
                self.deliver_packet();
            } else if let Some((_, n)) = self.timers.pop_first() {
                self.nodes[n].due = None;
                self.with_node(n, Gossip::wake);
            }
        }
        self.now = end;
    }

    fn deliver_packet(&mut self) {
        let Some((_, packet)) = self.in_flight.pop_first() else {
            return;
        };
        let from = self.nodes[packet.from].contact.node.clone();
        self.with_node(packet.to, |gossip, now| {
            if packet.is_datagram {
                gossip.datagram(now, &from, &packet.bytes)
            } else {
                gossip.message(now, &from, &packet.bytes)
            }
        });
    }

    /// Runs `with_node` on node `n`, then schedules its next wake-up and its outgoing packets.
    fn with_node(&mut self, n: usize, act: impl FnOnce(&mut Gossip, Millis)) {
        let now = self.now;
        let node = &mut self.nodes[n];
        act(&mut node.gossip, now);
        let out = node.gossip.take();
        let due = node.gossip.due().map(|due| due.max(now));
        if let Some(before) = std::mem::replace(&mut node.due, due) {
            self.timers.remove(&(before, n));
        }
        self.timers.extend(due.map(|due| (due, n)));
        let datagrams = out.datagrams.into_iter().map(|outgoing| (outgoing, true));
        let messages = out.messages.into_iter().map(|outgoing| (outgoing, false));
        for ((to, bytes), is_datagram) in datagrams.chain(messages) {
            self.bytes += bytes.len() + PACKET_OVERHEAD;
            self.packets += 1;
            let packet = Packet {
                from: n,
                to: self.indexes[&to.node],
                bytes,
                is_datagram,
            };
            self.pairs.insert((n, packet.to));
            let arrival = (now.plus(LATENCY_MS), self.packets);
            self.in_flight.insert(arrival, packet);
        }
    }
}
