//! The simulated network. Messages travel over links and are ordered within each channel. Datagrams
//! can be lost, duplicated and reordered.
//!
//! Each node knows only its own end of a link. While a path is cut, messages wait, because QUIC
//! retransmits them. An end that receives nothing for a while closes the link, and messages in
//! flight are lost. A link is also lost when the peer's agent restarts.

use super::node::id;
use super::{Cluster, Event, version_skew};
use skep_control::engine::{Input, Message, TransportEvent, Trust};
use skep_control::wire::Channel;
use skep_model::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Idle timeout of a link, in ms.
const IDLE_TIMEOUT_MS: u64 = 8_000;
/// Dial timeout, in ms. Packets queued for a failed dial are dropped.
const DIAL_TIMEOUT_MS: u64 = 3_000;
/// Interval between dial attempts, in ms.
const DIAL_RETRY_MS: u64 = 250;
/// Retransmission interval on a cut path, in ms.
const RESEND_MS: u64 = 200;
/// Maximum number of packets queued for a dial.
const DIAL_QUEUE_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Network {
    /// Cut paths as (from, to), with the time of the cut.
    cut: BTreeMap<(usize, usize), u64>,
    /// Datagram loss, in percent.
    pub(crate) loss: u64,
    links: BTreeMap<(usize, usize), Link>,
    dials: BTreeMap<(usize, usize), Dial>,
    epochs: u64,
    /// Dials that the peer rejected because the dialer was removed, as (dialer, peer).
    pub(crate) rejections: BTreeSet<(usize, usize)>,
}

struct Link {
    epoch: u64,
    /// Whether each end is open, lower-numbered node first.
    open_ends: [bool; 2],
    /// Messages in flight, by sender and channel.
    channels: BTreeMap<(usize, Channel), Queue>,
}

#[derive(Default)]
struct Queue {
    pending: VecDeque<Vec<u8>>,
    /// Arrival time of the last queued message.
    last_arrival: u64,
}

struct Dial {
    since: u64,
    pending: VecDeque<Packet>,
}

enum Packet {
    Message(Channel, Vec<u8>),
    Datagram(Vec<u8>),
}

/// A network event at one node.
pub(crate) enum NetEvent {
    /// A datagram arrives from the given node.
    Datagram(usize, Vec<u8>),
    /// The next message of a channel arrives. The fields are the sender, the link epoch and the
    /// channel.
    Arrive(usize, u64, Channel),
    /// The node tries to connect to the given node.
    Dial(usize),
    /// A link's idle timeout expires. The fields are the peer, the link epoch and the start of the
    /// silence.
    IdleTimeout(usize, u64, u64),
    /// The node learns that a link was closed.
    Closed(usize, u64),
}

fn pair(one: usize, other: usize) -> (usize, usize) {
    (one.min(other), one.max(other))
}

impl Link {
    fn end_mut(&mut self, own: usize, other: usize) -> &mut bool {
        &mut self.open_ends[usize::from(own > other)]
    }
    fn is_open_at(&self, own: usize, other: usize) -> bool {
        self.open_ends[usize::from(own > other)]
    }
}

impl Network {
    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains_key(&(from, to))
    }
    /// Restores both directions between two nodes.
    pub(crate) fn restore_path(&mut self, one: usize, other: usize) {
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
    pub(crate) fn any_link(&self, pick: u64) -> Option<(usize, usize)> {
        let count = self.links.len() as u64;
        let at = pick.checked_rem(count)?;
        self.links.keys().nth(at as usize).copied()
    }
}

impl Cluster {
    pub(crate) fn handle_net_event(&mut self, n: usize, event: NetEvent) {
        match event {
            NetEvent::Datagram(from, bytes) => self.deliver_datagram(from, n, bytes),
            NetEvent::Arrive(from, epoch, channel) => self.deliver_message(from, n, epoch, channel),
            NetEvent::Dial(to) => self.dial(n, to),
            NetEvent::IdleTimeout(other, epoch, since) => {
                if self.is_silent(other, n, since) {
                    self.close_link_end(n, other, epoch);
                }
            }
            NetEvent::Closed(other, epoch) => self.close_link_end(n, other, epoch),
        }
    }

    /// Cuts the path from `from` to `to`, in that direction only.
    pub(crate) fn cut(&mut self, from: usize, to: usize) {
        if from == to || self.network.is_cut(from, to) {
            return;
        }
        self.network.cut.insert((from, to), self.now);
        self.start_idle_timers(from, Some(to));
    }

    pub(crate) fn heal(&mut self) {
        self.network.cut.clear();
    }

    /// Starts the idle timeout at the peers of node `n`, or only at `to` if given.
    pub(crate) fn start_idle_timers(&mut self, n: usize, to: Option<usize>) {
        let since = self.now;
        for (other, epoch) in self.network.links_of(n) {
            if to.is_none_or(|to| to == other) {
                let after = IDLE_TIMEOUT_MS + self.rng.below(500);
                let event = NetEvent::IdleTimeout(n, epoch, since);
                self.schedule(after, Event::Net(other, event));
            }
        }
    }

    /// Drops a node's link ends and dials because its agent has died.
    pub(crate) fn drop_links(&mut self, n: usize) {
        self.start_idle_timers(n, None);
        for (other, epoch) in self.network.links_of(n) {
            if let Some(link) = self.network.link(n, other, epoch) {
                *link.end_mut(n, other) = false;
                if !link.is_open_at(other, n) {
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
        let frozen = node.frozen.filter(|(_, until)| *until > self.now);
        let frozen = frozen.map(|(since, _)| since);
        let mut all = [cut, node.off_since, frozen].into_iter().flatten();
        all.any(|start| start <= since)
    }

    /// Returns whether both nodes are up and can reach each other.
    pub(crate) fn can_communicate(&self, one: usize, other: usize) -> bool {
        let is_up = |n: usize| {
            let node = &self.nodes[n];
            node.is_serving() && node.frozen_until(self.now).is_none()
        };
        is_up(one)
            && is_up(other)
            && !self.network.is_cut(one, other)
            && !self.network.is_cut(other, one)
    }

    pub(crate) fn send(&mut self, from: usize, to: &NodeId, message: &Message) {
        let Some(to) = (0..self.nodes.len()).find(|n| id(*n) == *to) else {
            panic!("{from} sends a message to unknown node {to}: {message:?}");
        };
        self.checks.on_message(from, message);
        let channel = message.channel();
        if self.params.is_newer[from] {
            if let Some((channel, bytes)) = version_skew::extra_message(&mut self.rng) {
                self.transmit(from, to, Packet::Message(channel, bytes));
            }
            let bytes = version_skew::encode(message, &mut self.rng);
            return self.transmit(from, to, Packet::Message(channel, bytes));
        }
        let bytes = message.to_bytes();
        self.transmit(from, to, Packet::Message(channel, bytes));
    }

    pub(crate) fn send_datagram(&mut self, from: usize, to: &NodeId, bytes: Vec<u8>) {
        let Some(to) = (0..self.nodes.len()).find(|n| id(*n) == *to) else {
            panic!("{from} sends to unknown node {to}");
        };
        if self.params.is_newer[from] && self.rng.percent(5) {
            let bytes = version_skew::datagram(&mut self.rng);
            self.transmit(from, to, Packet::Datagram(bytes));
        }
        self.transmit(from, to, Packet::Datagram(bytes));
    }

    /// Sends a packet, or queues it until a link exists.
    fn transmit(&mut self, from: usize, to: usize, packet: Packet) {
        let (Packet::Message(_, bytes) | Packet::Datagram(bytes)) = &packet;
        for byte in bytes {
            self.hash = self.hash.wrapping_mul(31).wrapping_add(u64::from(*byte));
        }
        if from == to || self.nodes[from].distrusts(to) {
            return;
        }
        let link = self.network.links.get(&pair(from, to));
        let Some(epoch) = link
            .filter(|item| item.is_open_at(from, to))
            .map(|item| item.epoch)
        else {
            return self.queue_for_dial(from, to, packet);
        };
        let lag = self.nodes[to].lag_ms;
        match packet {
            Packet::Message(channel, bytes) => {
                let at = self.now + 1 + self.rng.below(5) + self.rng.below(lag);
                let Some(link) = self.network.link(from, to, epoch) else {
                    return;
                };
                let queue = link.channels.entry((from, channel)).or_default();
                queue.pending.push_back(bytes);
                queue.last_arrival = queue.last_arrival.max(at);
                let after = queue.last_arrival - self.now;
                self.schedule(
                    after,
                    Event::Net(to, NetEvent::Arrive(from, epoch, channel)),
                );
            }
            Packet::Datagram(bytes) => {
                if self.rng.percent(self.network.loss) {
                    return;
                }
                let times = 1 + usize::from(self.rng.percent(self.params.duplicate_percent));
                for _ in 0..times {
                    let after = 1 + self.rng.below(self.params.jitter_ms);
                    let after = after + self.rng.below(lag);
                    let event = NetEvent::Datagram(from, bytes.clone());
                    self.schedule(after, Event::Net(to, event));
                }
            }
        }
    }

    fn queue_for_dial(&mut self, from: usize, to: usize, packet: Packet) {
        let since = self.now;
        let mut is_new = false;
        let dial = self.network.dials.entry((from, to)).or_insert_with(|| {
            is_new = true;
            let pending = VecDeque::new();
            Dial { since, pending }
        });
        if dial.pending.len() < DIAL_QUEUE_MAX {
            dial.pending.push_back(packet);
        }
        if is_new {
            let after = 3 + self.rng.below(12);
            self.schedule(after, Event::Net(from, NetEvent::Dial(to)));
        }
    }

    fn dial(&mut self, from: usize, to: usize) {
        let Some(dial) = self.network.dials.get(&(from, to)) else {
            return;
        };
        let link = self.network.links.get(&pair(from, to));
        let is_linked = link.is_some_and(|item| item.is_open_at(from, to));
        let one = &self.nodes[from];
        let other = &self.nodes[to];
        let Some((own, peer)) = one.peer().zip(other.peer()) else {
            self.network.dials.remove(&(from, to));
            return;
        };
        let is_trusted = !one.distrusts(to) && !other.distrusts(from);
        if other.distrusts(from) && self.can_communicate(from, to) {
            self.network.rejections.insert((from, to));
        }
        if !(is_linked || is_trusted && self.can_communicate(from, to)) {
            if dial.since + DIAL_TIMEOUT_MS < self.now {
                self.network.dials.remove(&(from, to));
            } else {
                self.schedule(DIAL_RETRY_MS, Event::Net(from, NetEvent::Dial(to)));
            }
            return;
        }
        if !is_linked {
            self.network.epochs += 1;
            let link = Link {
                epoch: self.network.epochs,
                open_ends: [true, true],
                channels: BTreeMap::new(),
            };
            self.network.links.insert(pair(from, to), link);
            self.input(to, Input::Heard(TransportEvent::Connected(own)));
            self.input(from, Input::Heard(TransportEvent::Connected(peer)));
        }
        for (one, other) in [(from, to), (to, from)] {
            let dial = self.network.dials.remove(&(one, other));
            for packet in dial.into_iter().flat_map(|dial| dial.pending) {
                self.transmit(one, other, packet);
            }
        }
    }

    fn deliver_message(&mut self, from: usize, to: usize, epoch: u64, channel: Channel) {
        if !self.nodes[to].is_on() {
            return;
        }
        let is_cut = self.network.is_cut(from, to);
        let can_reply = !self.network.is_cut(to, from);
        let Some(link) = self.network.link(from, to, epoch) else {
            return;
        };
        if is_cut {
            let event = NetEvent::Arrive(from, epoch, channel);
            return self.schedule(RESEND_MS, Event::Net(to, event));
        }
        if !link.is_open_at(to, from) {
            // The receiver does not know this link and responds with a reset.
            if can_reply {
                self.schedule(2, Event::Net(from, NetEvent::Closed(to, epoch)));
            }
            return;
        }
        let queue = link.channels.entry((from, channel)).or_default();
        let Some(bytes) = queue.pending.pop_front() else {
            return;
        };
        let Some(peer) = self.nodes[from].peer() else {
            return;
        };
        match Message::read(&bytes) {
            Ok(message) => self.input(
                to,
                Input::Heard(TransportEvent::Received {
                    from: peer,
                    message,
                }),
            ),
            Err(error) => {
                assert!(
                    self.params.is_newer[from],
                    "{to} cannot decode a message from {from}: {error}"
                );
            }
        }
    }

    fn deliver_datagram(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        let link = self.network.links.get(&pair(from, to));
        let is_open = link.is_some_and(|item| item.is_open_at(to, from));
        if !is_open || self.network.is_cut(from, to) {
            return;
        }
        if let Some(peer) = self.nodes[from].peer() {
            self.input(
                to,
                Input::Heard(TransportEvent::Datagram { from: peer, bytes }),
            );
        }
    }

    /// Closes node `n`'s end of a link and notifies the peer if the path is open.
    pub(super) fn close_link_end(&mut self, n: usize, other: usize, epoch: u64) {
        let Some(link) = self.network.link(n, other, epoch) else {
            return;
        };
        if !std::mem::take(link.end_mut(n, other)) {
            return;
        }
        link.channels.clear();
        if !link.is_open_at(other, n) {
            self.network.links.remove(&pair(n, other));
        } else if !self.network.is_cut(n, other) {
            let after = 1 + self.rng.below(20);
            self.schedule(after, Event::Net(other, NetEvent::Closed(n, epoch)));
        }
        self.input(n, Input::Heard(TransportEvent::Disconnected(id(other))));
    }

    /// Closes a link and drops its messages in flight.
    pub(crate) fn break_link(&mut self, one: usize, other: usize) {
        if let Some(link) = self.network.links.get(&pair(one, other)) {
            let epoch = link.epoch;
            self.close_link_end(one, other, epoch);
        }
    }

    /// Applies a node's new trust settings. Closes links to removed nodes and schedules a check of
    /// the certificate's role.
    pub(crate) fn apply_trust(&mut self, n: usize, trust: Trust) {
        self.nodes[n].trust = trust;
        for (other, epoch) in self.network.links_of(n) {
            if self.nodes[n].distrusts(other) {
                self.close_link_end(n, other, epoch);
            }
        }
        let incarnation = self.nodes[n].incarnation;
        let after = 100 + self.rng.below(400);
        self.schedule(after, Event::RenewCertificate(n, incarnation));
    }
}
