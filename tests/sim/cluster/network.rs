//! The simulated network. Messages travel over links and are ordered within each lane. Datagrams
//! can be lost, duplicated and reordered.
//!
//! Each node knows only its own end of a link. While a path is cut, messages wait, because QUIC
//! retransmits them. An end that receives nothing for a while closes the link, and messages in
//! flight are lost. A link is also lost when the peer's agent restarts.

use super::node::id;
use super::{Cluster, Event, newer};
use skep_control::engine::{Heard, Input, Message, Trust};
use skep_control::model::NodeId;
use skep_control::wire::Lane;
use std::collections::{BTreeMap, VecDeque};

/// Idle timeout of a link, in ms.
const SILENCE_MS: u64 = 8_000;
/// Dial timeout, in ms. Packets queued for a failed dial are dropped.
const DIAL_MS: u64 = 3_000;
/// Interval between dial attempts, in ms.
const DIAL_AGAIN_MS: u64 = 250;
/// Retransmission interval on a cut path, in ms.
const RESEND_MS: u64 = 200;
/// Maximum number of packets queued for a dial.
const WAITING_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Network {
    /// Cut paths as (from, to), with the time of the cut.
    cut: BTreeMap<(usize, usize), u64>,
    /// Datagram loss, in percent.
    pub(super) loss: u64,
    links: BTreeMap<(usize, usize), Link>,
    dials: BTreeMap<(usize, usize), Dial>,
    epochs: u64,
}

struct Link {
    epoch: u64,
    /// Whether each end is open, lower-numbered node first.
    held: [bool; 2],
    /// Messages in flight, by sender and lane.
    lanes: BTreeMap<(usize, Lane), Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Vec<u8>>,
    /// Arrival time of the last queued message.
    last: u64,
}

struct Dial {
    since: u64,
    waiting: VecDeque<Packet>,
}

enum Packet {
    Message(Lane, Vec<u8>),
    Datagram(Vec<u8>),
}

/// A network event at one node.
pub(super) enum Turn {
    /// A datagram arrives from the given node.
    Datagram(usize, Vec<u8>),
    /// The next message of a lane arrives. The fields are the sender, the link epoch and the lane.
    Arrive(usize, u64, Lane),
    /// The node tries to connect to the given node.
    Dial(usize),
    /// A link's idle timeout expires. The fields are the peer, the link epoch and the start of the
    /// silence.
    Silence(usize, u64, u64),
    /// The node learns that a link was closed.
    Closed(usize, u64),
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

impl Link {
    fn end(&mut self, own: usize, other: usize) -> &mut bool {
        &mut self.held[usize::from(own > other)]
    }
    fn is_held(&self, own: usize, other: usize) -> bool {
        self.held[usize::from(own > other)]
    }
}

impl Network {
    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains_key(&(from, to))
    }
    /// Restores both directions between two nodes.
    pub(super) fn open(&mut self, one: usize, other: usize) {
        self.cut.remove(&(one, other));
        self.cut.remove(&(other, one));
    }
    fn link(&mut self, one: usize, other: usize, epoch: u64) -> Option<&mut Link> {
        let link = self.links.get_mut(&pair(one, other))?;
        (link.epoch == epoch).then_some(link)
    }
    /// Returns the peer and epoch of each link of node `n`.
    fn links_of(&self, n: usize) -> Vec<(usize, u64)> {
        let own = self.links.iter().filter(|((a, b), _)| *a == n || *b == n);
        own.map(|((a, b), link)| (a + b - n, link.epoch)).collect()
    }
    pub(super) fn any_link(&self, pick: u64) -> Option<(usize, usize)> {
        let count = self.links.len() as u64;
        let at = pick.checked_rem(count)?;
        self.links.keys().nth(at as usize).copied()
    }
}

impl Cluster {
    pub(super) fn net(&mut self, n: usize, turn: Turn) {
        match turn {
            Turn::Datagram(from, bytes) => self.arrive_datagram(from, n, bytes),
            Turn::Arrive(from, epoch, lane) => self.arrive(from, n, epoch, lane),
            Turn::Dial(to) => self.dial(n, to),
            Turn::Silence(other, epoch, since) => {
                if self.is_silent(other, n, since) {
                    self.give_up(n, other, epoch);
                }
            }
            Turn::Closed(other, epoch) => self.give_up(n, other, epoch),
        }
    }

    /// Cuts the path from `from` to `to`, in that direction only.
    pub(super) fn cut(&mut self, from: usize, to: usize) {
        if from == to || self.network.is_cut(from, to) {
            return;
        }
        self.network.cut.insert((from, to), self.now);
        self.fall_silent(from, Some(to));
    }

    pub(super) fn heal(&mut self) {
        self.network.cut.clear();
    }

    /// Starts the idle timeout at the peers of node `n`, or only at `to` if given.
    pub(super) fn fall_silent(&mut self, n: usize, to: Option<usize>) {
        let since = self.now;
        for (other, epoch) in self.network.links_of(n) {
            if to.is_none_or(|to| to == other) {
                let after = SILENCE_MS + self.chance.below(500);
                let turn = Turn::Silence(n, epoch, since);
                self.after(after, Event::Net(other, turn));
            }
        }
    }

    /// Drops a node's link ends and dials because its agent has died.
    pub(super) fn drop_links(&mut self, n: usize) {
        self.fall_silent(n, None);
        for (other, epoch) in self.network.links_of(n) {
            if let Some(link) = self.network.link(n, other, epoch) {
                *link.end(n, other) = false;
                if !link.is_held(other, n) {
                    self.network.links.remove(&pair(n, other));
                }
            }
        }
        self.network.dials.retain(|(from, _), _| *from != n);
    }

    /// Returns whether nothing could get from `from` to `to` since the time `since`.
    fn is_silent(&self, from: usize, to: usize, since: u64) -> bool {
        let node = &self.nodes[from];
        let cut = self.network.cut.get(&(from, to)).copied();
        let still = node.still.filter(|(_, until)| *until > self.now);
        let still = still.map(|(since, _)| since);
        let mut all = [cut, node.off_since, still].into_iter().flatten();
        all.any(|began| began <= since)
    }

    /// Returns whether both nodes are up and can reach each other.
    pub(super) fn is_open(&self, one: usize, other: usize) -> bool {
        let is_there = |n: usize| {
            let node = &self.nodes[n];
            node.is_there() && node.still_until(self.now).is_none()
        };
        is_there(one)
            && is_there(other)
            && !self.network.is_cut(one, other)
            && !self.network.is_cut(other, one)
    }

    pub(super) fn send(&mut self, from: usize, to: &NodeId, message: &Message) {
        let Some(to) = (0..self.nodes.len()).find(|n| id(*n) == *to) else {
            panic!("{from} says something to {to}, who is nobody: {message:?}");
        };
        self.checks.said(from, message);
        let lane = message.lane();
        if self.shape.newer[from] {
            if let Some((lane, bytes)) = newer::also(&mut self.chance) {
                self.put(from, to, Packet::Message(lane, bytes));
            }
            let bytes = newer::encode(message, &mut self.chance);
            return self.put(from, to, Packet::Message(lane, bytes));
        }
        let bytes = message.to_bytes();
        self.put(from, to, Packet::Message(lane, bytes));
    }

    pub(super) fn send_datagram(&mut self, from: usize, to: &NodeId, bytes: Vec<u8>) {
        let Some(to) = (0..self.nodes.len()).find(|n| id(*n) == *to) else {
            panic!("{from} sends to {to}, who is nobody");
        };
        if self.shape.newer[from] && self.chance.percent(5) {
            let bytes = newer::datagram(&mut self.chance);
            self.put(from, to, Packet::Datagram(bytes));
        }
        self.put(from, to, Packet::Datagram(bytes));
    }

    /// Sends a packet, or queues it until a link exists.
    fn put(&mut self, from: usize, to: usize, packet: Packet) {
        let (Packet::Message(_, bytes) | Packet::Datagram(bytes)) = &packet;
        for byte in bytes {
            self.hash = self.hash.wrapping_mul(31).wrapping_add(u64::from(*byte));
        }
        if from == to || self.nodes[from].distrusts(to) {
            return;
        }
        let link = self.network.links.get(&pair(from, to));
        let Some(epoch) = link.filter(|of| of.is_held(from, to)).map(|of| of.epoch) else {
            return self.wait(from, to, packet);
        };
        let lag = self.nodes[to].lag_ms;
        match packet {
            Packet::Message(lane, bytes) => {
                let at = self.now + 1 + self.chance.below(5) + self.chance.below(lag);
                let Some(link) = self.network.link(from, to, epoch) else {
                    return;
                };
                let queue = link.lanes.entry((from, lane)).or_default();
                queue.waiting.push_back(bytes);
                queue.last = queue.last.max(at);
                let after = queue.last - self.now;
                self.after(after, Event::Net(to, Turn::Arrive(from, epoch, lane)));
            }
            Packet::Datagram(bytes) => {
                if self.chance.percent(self.network.loss) {
                    return;
                }
                let times = 1 + usize::from(self.chance.percent(self.shape.doubled));
                for _ in 0..times {
                    let after = 1 + self.chance.below(self.shape.spread_ms);
                    let after = after + self.chance.below(lag);
                    let turn = Turn::Datagram(from, bytes.clone());
                    self.after(after, Event::Net(to, turn));
                }
            }
        }
    }

    fn wait(&mut self, from: usize, to: usize, packet: Packet) {
        let since = self.now;
        let mut is_new = false;
        let dial = self.network.dials.entry((from, to)).or_insert_with(|| {
            is_new = true;
            let waiting = VecDeque::new();
            Dial { since, waiting }
        });
        if dial.waiting.len() < WAITING_MAX {
            dial.waiting.push_back(packet);
        }
        if is_new {
            let after = 3 + self.chance.below(12);
            self.after(after, Event::Net(from, Turn::Dial(to)));
        }
    }

    fn dial(&mut self, from: usize, to: usize) {
        let Some(dial) = self.network.dials.get(&(from, to)) else {
            return;
        };
        let link = self.network.links.get(&pair(from, to));
        let is_linked = link.is_some_and(|of| of.is_held(from, to));
        let (one, other) = (&self.nodes[from], &self.nodes[to]);
        let (Some(own), Some(peer)) = (one.peer(), other.peer()) else {
            self.network.dials.remove(&(from, to));
            return;
        };
        let is_welcome = !one.distrusts(to) && !other.distrusts(from);
        if !(is_linked || is_welcome && self.is_open(from, to)) {
            if dial.since + DIAL_MS < self.now {
                self.network.dials.remove(&(from, to));
            } else {
                self.after(DIAL_AGAIN_MS, Event::Net(from, Turn::Dial(to)));
            }
            return;
        }
        if !is_linked {
            self.network.epochs += 1;
            let link = Link {
                epoch: self.network.epochs,
                held: [true, true],
                lanes: BTreeMap::new(),
            };
            self.network.links.insert(pair(from, to), link);
            self.input(to, Input::Heard(Heard::Connected(own)));
            self.input(from, Input::Heard(Heard::Connected(peer)));
        }
        for (one, other) in [(from, to), (to, from)] {
            let dial = self.network.dials.remove(&(one, other));
            for packet in dial.into_iter().flat_map(|dial| dial.waiting) {
                self.put(one, other, packet);
            }
        }
    }

    fn arrive(&mut self, from: usize, to: usize, epoch: u64, lane: Lane) {
        if !self.nodes[to].is_on() {
            return;
        }
        let is_cut = self.network.is_cut(from, to);
        let answers = !self.network.is_cut(to, from);
        let Some(link) = self.network.link(from, to, epoch) else {
            return;
        };
        if is_cut {
            let turn = Turn::Arrive(from, epoch, lane);
            return self.after(RESEND_MS, Event::Net(to, turn));
        }
        if !link.is_held(to, from) {
            // The receiver does not know this link and responds with a reset.
            if answers {
                self.after(2, Event::Net(from, Turn::Closed(to, epoch)));
            }
            return;
        }
        let queue = link.lanes.entry((from, lane)).or_default();
        let Some(bytes) = queue.waiting.pop_front() else {
            return;
        };
        let Some(peer) = self.nodes[from].peer() else {
            return;
        };
        match Message::read(&bytes) {
            Ok(message) => {
                let from = peer;
                self.input(to, Input::Heard(Heard::Received { from, message }));
            }
            Err(unread) => {
                assert!(self.shape.newer[from], "{from} says what {to} {unread}");
            }
        }
    }

    fn arrive_datagram(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        let link = self.network.links.get(&pair(from, to));
        let is_held = link.is_some_and(|of| of.is_held(to, from));
        if !is_held || self.network.is_cut(from, to) {
            return;
        }
        if let Some(peer) = self.nodes[from].peer() {
            self.input(to, Input::Heard(Heard::Datagram { from: peer, bytes }));
        }
    }

    /// Closes node `n`'s end of a link and notifies the peer if the path is open.
    pub(super) fn give_up(&mut self, n: usize, other: usize, epoch: u64) {
        let Some(link) = self.network.link(n, other, epoch) else {
            return;
        };
        if !std::mem::take(link.end(n, other)) {
            return;
        }
        link.lanes.clear();
        if !link.is_held(other, n) {
            self.network.links.remove(&pair(n, other));
        } else if !self.network.is_cut(n, other) {
            let after = 1 + self.chance.below(20);
            self.after(after, Event::Net(other, Turn::Closed(n, epoch)));
        }
        self.input(n, Input::Heard(Heard::Disconnected(id(other))));
    }

    /// Closes a link and drops its messages in flight.
    pub(super) fn break_link(&mut self, one: usize, other: usize) {
        if let Some(link) = self.network.links.get(&pair(one, other)) {
            let epoch = link.epoch;
            self.give_up(one, other, epoch);
        }
    }

    /// Applies a node's new trust settings. Closes links to removed nodes and schedules a check of
    /// the certificate's role.
    pub(super) fn trust(&mut self, n: usize, trust: Trust) {
        self.nodes[n].trust = trust;
        for (other, epoch) in self.network.links_of(n) {
            if self.nodes[n].distrusts(other) {
                self.give_up(n, other, epoch);
            }
        }
        let start = self.nodes[n].starts;
        let after = 100 + self.chance.below(400);
        self.after(after, Event::Certify(n, start));
    }
}
