//! A deterministic simulated network in virtual time, with loss, duplication, delay, partitions and
//! stalls.

use crate::gossip::{Body, Endpoint, Gossip, Keys};
use crate::wire::{Contact, DATAGRAM_MAX};
use skep_model::random::Random;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Per-packet overhead in bytes: the IP, UDP and QUIC headers and the authentication tag.
const OVERHEAD: usize = 60;

/// Fake keys, whose signature is a hash of the node ID and the data.
pub(super) struct FakeKeys {
    pub node: NodeId,
}

impl Keys for FakeKeys {
    fn sign(&self, bytes: &[u8]) -> Vec<u8> {
        let mut sum = 7u64;
        for byte in self.node.0.bytes().chain(bytes.iter().copied()) {
            sum = sum
                .wrapping_mul(1_099_511_628_211)
                .wrapping_add(u64::from(byte));
        }
        let mut long = vec![0; 64];
        long[..8].copy_from_slice(&sum.to_le_bytes());
        long
    }
    fn public(&self) -> Vec<u8> {
        let mut long = self.node.0.clone().into_bytes();
        long.resize(32, 0);
        long
    }
    fn verify(&self, node: &NodeId, public: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
        let owner = Self { node: node.clone() };
        owner.public() == public && owner.sign(bytes) == signature
    }
}

#[derive(Clone, Debug)]
enum Packet {
    Datagram(Vec<u8>),
    Message(Vec<u8>),
}

struct InFlight {
    from: usize,
    to: Contact,
    packet: Packet,
}

/// A simulated node.
pub(super) struct SimNode {
    pub contact: Contact,
    pub gossip: Option<Gossip>,
    /// The members that are up according to its outputs. Must match `Gossip::members`.
    pub up: BTreeSet<NodeId>,
    pub transitions: Vec<(Millis, NodeId, bool)>,
    pub duplicate: Option<crate::gossip::DuplicateNode>,
    pub cloned: Vec<NodeId>,
    /// The addresses that it has sent packets to.
    pub contacted: BTreeSet<SocketAddr>,
    pub sent: usize,
    pub received: usize,
    /// Number of its packets that a blocked link has dropped.
    pub blocked_sends: usize,
    /// Number of timer wake-ups.
    pub wakeups: usize,
    /// The node is frozen until this time.
    pub stalled_until: Millis,
    due: Option<Millis>,
}

pub(super) struct SimNetwork {
    pub now: Millis,
    pub nodes: Vec<SimNode>,
    pub rng: Random,
    /// Datagram loss rate, in thousandths.
    pub loss: usize,
    pub duplicates: usize,
    /// Minimum and maximum latency, in ms.
    pub delay: (u64, u64),
    /// Blocked links, as (sender, recipient).
    pub blocked_links: BTreeSet<(usize, usize)>,
    /// Delivers packets to a node even at an outdated address, as persistent connections and
    /// discovery on the local link would.
    pub routes_by_id: bool,
    /// A hash of everything that was sent.
    pub hash: u64,
    in_flight: BTreeMap<(Millis, u64), InFlight>,
    pub(super) by_addr: BTreeMap<SocketAddr, usize>,
    wakes: BTreeSet<(Millis, usize)>,
    packet_seq: u64,
    /// The arrival time of the last message on each link, which keeps messages in order.
    last_arrival: BTreeMap<(usize, SocketAddr), Millis>,
}

pub(super) fn node_id(n: usize) -> NodeId {
    NodeId(format!("{:0>25}", format!("n{n}")))
}

pub(super) fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (n / 250) as u8, (n % 250) as u8 + 1], 2377))
}

pub(super) fn body(tasks: usize) -> Body {
    let endpoints = (0..tasks).map(|n| {
        let endpoint = Endpoint {
            service: ServiceId(format!("{n:0>25}")),
            slot: n as u64,
            attempt: 1,
            state: TaskState::Running,
            container: ContainerId("c".repeat(64)),
            serves: true,
            ..Endpoint::default()
        };
        (AssignmentId(format!("{n:0>25}")), endpoint)
    });
    Body {
        endpoints: endpoints.collect(),
        ..Body::default()
    }
}

impl SimNetwork {
    pub(super) fn new(seed: u8) -> Self {
        Self {
            now: Millis(1_000),
            nodes: Vec::new(),
            rng: Random::new([seed; 32]),
            loss: 0,
            duplicates: 0,
            delay: (1, 5),
            blocked_links: BTreeSet::new(),
            routes_by_id: false,
            hash: 0,
            in_flight: BTreeMap::new(),
            by_addr: BTreeMap::new(),
            wakes: BTreeSet::new(),
            packet_seq: 0,
            last_arrival: BTreeMap::new(),
        }
    }

    /// Starts `nodes` nodes, each of which announces itself to the first.
    pub(super) fn cluster(seed: u8, nodes: usize) -> Self {
        let mut net = Self::new(seed);
        for n in 0..nodes {
            net.add_node(node_id(n), addr(n));
            net.with_gossip(n, |gossip, now| gossip.set_own(now, body(3)));
            if n > 0 {
                net.announce(n, 0);
            }
        }
        net
    }

    pub(super) fn add_node(&mut self, node: NodeId, addr: SocketAddr) -> usize {
        self.nodes.push(SimNode {
            contact: Contact { node, addr },
            gossip: None,
            up: BTreeSet::new(),
            transitions: Vec::new(),
            duplicate: None,
            cloned: Vec::new(),
            contacted: BTreeSet::new(),
            sent: 0,
            received: 0,
            blocked_sends: 0,
            wakeups: 0,
            stalled_until: Millis(0),
            due: None,
        });
        let n = self.nodes.len() - 1;
        self.by_addr.insert(addr, n);
        self.start(n);
        n
    }

    /// Starts a node with its key and no other state.
    pub(super) fn start(&mut self, n: usize) {
        let mut seed = [0u8; 32];
        seed[..8].copy_from_slice(&self.rng.next_u64().to_le_bytes());
        let host = &mut self.nodes[n];
        let keys = Box::new(FakeKeys {
            node: host.contact.node.clone(),
        });
        host.gossip = Some(Gossip::new(self.now, host.contact.clone(), 0, seed, keys));
        host.up.clear();
        self.collect_output(n);
    }

    pub(super) fn crash(&mut self, n: usize) {
        self.nodes[n].gossip = None;
        self.nodes[n].up.clear();
        self.collect_output(n);
    }

    pub(super) fn move_node(&mut self, n: usize, to: SocketAddr) {
        self.by_addr.remove(&self.nodes[n].contact.addr);
        self.by_addr.insert(to, n);
        self.nodes[n].contact.addr = to;
        self.with_gossip(n, |gossip, now| gossip.moved(now, to));
    }

    pub(super) fn announce(&mut self, n: usize, peer: usize) {
        let contact = self.nodes[peer].contact.clone();
        self.with_gossip(n, |gossip, now| gossip.announce(now, &contact));
    }

    /// Connects two nodes, so that each learns the other's address.
    pub(super) fn link(&mut self, one: usize, other: usize) {
        for (n, to) in [(one, other), (other, one)] {
            let contact = self.nodes[to].contact.clone();
            self.with_gossip(n, |gossip, now| gossip.linked(now, &contact));
        }
    }

    pub(super) fn with_gossip(&mut self, n: usize, act: impl FnOnce(&mut Gossip, Millis)) {
        if let Some(gossip) = &mut self.nodes[n].gossip {
            act(gossip, self.now);
        }
        self.collect_output(n);
    }

    pub(super) fn gossip(&self, n: usize) -> &Gossip {
        self.nodes[n].gossip.as_ref().expect("the node is running")
    }

    /// Blocks traffic from `these` to `those`, and in the other direction unless `is_one_way`.
    pub(super) fn partition(&mut self, these: &[usize], those: &[usize], is_one_way: bool) {
        for a in these {
            for b in those {
                self.blocked_links.insert((*a, *b));
                if !is_one_way {
                    self.blocked_links.insert((*b, *a));
                }
            }
        }
    }

    pub(super) fn run(&mut self, millis: u64) {
        let end = self.now.plus(millis);
        self.run_until(end, |_| false);
    }

    /// Runs until `condition` is true and returns the elapsed ms, or `None` after `max_ms` ms.
    pub(super) fn wait(&mut self, max_ms: u64, condition: impl Fn(&Self) -> bool) -> Option<u64> {
        let start = self.now;
        let end = self.now.plus(max_ms);
        let mut poll_at = start;
        while poll_at < end {
            if condition(self) {
                return Some(self.now.since(start));
            }
            poll_at = poll_at.plus(50);
            self.run_until(poll_at, |_| false);
        }
        condition(self).then(|| self.now.since(start))
    }

    fn run_until(&mut self, end: Millis, stop: impl Fn(&Self) -> bool) {
        while !stop(self) {
            let packet = self.in_flight.keys().next().map(|key| key.0);
            let wake = self.wakes.first().map(|wake| wake.0);
            let Some(next) = packet.into_iter().chain(wake).min().filter(|at| *at <= end) else {
                break;
            };
            self.now = self.now.max(next);
            if packet == Some(next) {
                let (_, in_flight) = self.in_flight.pop_first().expect("the queue is not empty");
                self.deliver(in_flight);
            } else {
                let (_, n) = self.wakes.pop_first().expect("the queue is not empty");
                let stalled = self.nodes[n].stalled_until;
                if stalled > self.now {
                    self.nodes[n].due = Some(stalled);
                    self.wakes.insert((stalled, n));
                } else {
                    self.nodes[n].due = None;
                    self.nodes[n].wakeups += 1;
                    self.with_gossip(n, Gossip::wake);
                }
            }
        }
        self.now = end;
    }

    fn deliver(&mut self, in_flight: InFlight) {
        // Certificates name a node, so the host at the address must be the intended one.
        let is_recipient = |to: &usize| {
            let host = &self.nodes[*to];
            host.contact.node == in_flight.to.node && host.gossip.is_some()
        };
        let to = self
            .by_addr
            .get(&in_flight.to.addr)
            .copied()
            .filter(is_recipient);
        let found = || (0..self.nodes.len()).find(|to| self.routes_by_id && is_recipient(to));
        let to = to.or_else(found);
        let Some(to) = to else {
            return;
        };
        if self.blocked_links.contains(&(in_flight.from, to)) {
            self.nodes[in_flight.from].blocked_sends += 1;
            return;
        }
        let stalled = self.nodes[to].stalled_until;
        if stalled > self.now {
            self.packet_seq += 1;
            self.in_flight.insert((stalled, self.packet_seq), in_flight);
            return;
        }
        let from = self.nodes[in_flight.from].contact.node.clone();
        let size = match &in_flight.packet {
            Packet::Datagram(bytes) | Packet::Message(bytes) => bytes.len(),
        };
        self.nodes[to].received += size + OVERHEAD;
        self.with_gossip(to, |gossip, now| match &in_flight.packet {
            Packet::Datagram(bytes) => gossip.datagram(now, &from, bytes),
            Packet::Message(bytes) => gossip.message(now, &from, bytes),
        });
    }

    /// Collects a node's output and schedules its next wake-up.
    fn collect_output(&mut self, n: usize) {
        let host = &mut self.nodes[n];
        if let Some(due) = host.due.take() {
            self.wakes.remove(&(due, n));
        }
        let Some(gossip) = &mut host.gossip else {
            return;
        };
        let out = gossip.take();
        host.due = gossip.due();
        if let Some(due) = host.due {
            self.wakes.insert((due.max(self.now), n));
            host.due = Some(due.max(self.now));
        }
        let has_changed = !out.up.is_empty() || !out.down.is_empty();
        for contact in out.up {
            host.transitions
                .push((self.now, contact.node.clone(), true));
            host.up.insert(contact.node);
        }
        for (node, _) in out.down {
            host.transitions.push((self.now, node.clone(), false));
            host.up.remove(&node);
        }
        if has_changed {
            let members = gossip.members().map(|member| &member.node);
            assert!(
                members.eq(&host.up),
                "the reported changes must match the member list"
            );
        }
        host.duplicate = out.twin.or(host.duplicate);
        host.cloned
            .extend(out.cloned.into_iter().map(|(node, _)| node));
        for (to, bytes) in out.datagrams {
            assert!(bytes.len() <= DATAGRAM_MAX);
            self.send(n, to, Packet::Datagram(bytes));
        }
        for (to, bytes) in out.messages {
            self.send(n, to, Packet::Message(bytes));
        }
    }

    fn send(&mut self, from: usize, to: Contact, packet: Packet) {
        let (Packet::Datagram(bytes) | Packet::Message(bytes)) = &packet;
        self.nodes[from].contacted.insert(to.addr);
        self.nodes[from].sent += bytes.len() + OVERHEAD;
        for byte in bytes.iter().chain(to.node.0.as_bytes()) {
            self.hash = self.hash.wrapping_mul(31).wrapping_add(u64::from(*byte));
        }
        self.hash = self.hash.wrapping_mul(31).wrapping_add(self.now.0);
        let (min_ms, max_ms) = self.delay;
        let mut copies = 1;
        if matches!(packet, Packet::Datagram(_)) {
            copies += usize::from(self.rng.below(1000) < self.duplicates);
            copies -= usize::from(self.rng.below(1000) < self.loss);
        }
        for _ in 0..copies {
            let mut at = self
                .now
                .plus(min_ms + self.rng.below((max_ms - min_ms + 1) as usize) as u64);
            if matches!(packet, Packet::Message(_)) {
                let last = self.last_arrival.entry((from, to.addr)).or_default();
                at = at.max(*last);
                *last = at;
            }
            self.packet_seq += 1;
            let in_flight = InFlight {
                from,
                to: to.clone(),
                packet: packet.clone(),
            };
            self.in_flight.insert((at, self.packet_seq), in_flight);
        }
    }

    /// Returns true if every running node knows every other one, with its current address and
    /// record.
    pub(super) fn has_converged(&self) -> bool {
        let alive: Vec<&SimNode> = self.nodes.iter().filter(|b| b.gossip.is_some()).collect();
        alive.iter().all(|host| {
            let gossip = host.gossip.as_ref().expect("the node is running");
            host.up.len() + 1 == alive.len()
                && alive.iter().all(|other| {
                    let own = other.gossip.as_ref().expect("the node is running");
                    let node = &other.contact.node;
                    (node == &host.contact.node || gossip.contact(node) == Some(&other.contact))
                        && gossip.record(node).map(|r| r.stamp) == own.record(node).map(|r| r.stamp)
                })
        })
    }

    /// Returns true if all other running nodes consider `node` up (`is_up`) or down.
    pub(super) fn all_agree(&self, node: &NodeId, is_up: bool) -> bool {
        let others = self.nodes.iter().filter(|host| host.contact.node != *node);
        others
            .filter_map(|host| host.gossip.as_ref())
            .all(|gossip| gossip.is_up(node) == is_up)
    }

    /// Formats every node's state for failure messages.
    pub(super) fn dump_state(&self) -> String {
        let nodes = self.nodes.iter().map(|host| {
            let Some(gossip) = &host.gossip else {
                return format!("{}: down", host.contact.node);
            };
            let up: Vec<_> = gossip
                .members()
                .map(|m| (&m.node.0[22..], m.addr))
                .collect();
            let records: Vec<_> = gossip
                .records()
                .map(|(node, record)| (&node.0[22..], record.stamp.epoch, record.stamp.version))
                .collect();
            format!("{}: up {up:?}, says {records:?}\n", host.contact.node)
        });
        nodes.collect()
    }
}
