//! Per-peer state: send queues, the current connection and dial backoff.
//!
//! **Invariants:** at most one connection to a node is in use at a time. After a simultaneous dial,
//! both sides keep the connection that the lower node ID dialed. Queued messages survive a change
//! of connection, and no message is split across two connections. State is keyed by node ID, never
//! by address.

pub(crate) mod accept;
pub(crate) mod bidi_stream;
mod channels;
pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod handshake_slots;
pub(crate) mod liveness;
pub(crate) mod mtu_check;

use crate::channel::send_queue::{Frame, PushResult, Queue};
use crate::limits;
use connection::{CloseCode, Link, close};
use skep_base::backoff::after_failures;
use skep_control::wire::Channel;
use skep_model::NodeId;
use smol::channel::Sender;
use smol::lock::Semaphore;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Number of channels. The arrays are indexed by `Channel` variant.
const CHANNELS: usize = 4;

/// The state of one peer.
pub(crate) struct PeerEntry {
    pub(crate) node: NodeId,
    state: Mutex<PeerState>,
    /// Held while the current connection is changed and the event is sent, so that the last event
    /// matches the actual state.
    pub(crate) link_lock: smol::lock::Mutex<()>,
    /// Per-channel lock, held by the connection that writes the channel.
    writer_locks: [smol::lock::Mutex<()>; CHANNELS],
    /// Wakes a channel's writer when a message is queued. A semaphore is used because a channel
    /// would take 640 bytes.
    wakeups: [Semaphore; CHANNELS],
}

pub(super) struct PeerState {
    queues: [Queue; CHANNELS],
    /// Datagrams that wait for a connection, oldest first.
    datagrams: heapless::Deque<Vec<u8>, { limits::QUEUED_DATAGRAMS_MAX }>,
    pub(crate) link: Option<Arc<Link>>,
    /// Replaced connections that are still open, oldest first.
    pub(crate) lingering: Vec<Arc<Link>>,
    pub(crate) dial: DialState,
    /// Tasks waiting for a connection. The senders are dropped if the dial fails.
    pub(super) waiters: Vec<Sender<Arc<Link>>>,
}

/// Candidate addresses and backoff state for dialing a peer.
pub(super) struct DialState {
    /// The peer's advertised address.
    pub(crate) advertised: SocketAddr,
    /// The address of the last connection.
    pub(super) last_connected: Option<SocketAddr>,
    /// The address found by mDNS.
    pub(crate) mdns: Option<SocketAddr>,
    /// What the managers' names resolve to, if the peer is a manager.
    pub(crate) resolved: Vec<SocketAddr>,
    pub(super) is_running: bool,
    pub(crate) failures: u32,
    pub(super) not_before: Instant,
    /// The number of the latest task that replaces the connection. Earlier ones end.
    latest_redial: u64,
}

impl DialState {
    /// Returns the number of a new task that replaces the connection.
    fn begin_redial(&mut self) -> u64 {
        self.latest_redial += 1;
        self.latest_redial
    }

    /// Returns all candidate addresses, without duplicates.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let mut addrs = vec![self.advertised];
        let found = [self.last_connected, self.mdns].into_iter().flatten();
        for addr in found.chain(self.resolved.iter().copied()) {
            if !addrs.contains(&addr) {
                addrs.push(addr);
            }
        }
        addrs
    }

    /// Returns the next address to try, in round-robin order.
    pub(super) fn next_address(&self) -> SocketAddr {
        let addrs = self.addresses();
        let index = self.failures as usize % addrs.len();
        addrs.get(index).copied().unwrap_or(self.advertised)
    }

    /// Records a failed dial and sets the backoff. `jitter` is a random byte.
    pub(crate) fn record_failure(&mut self, jitter: u8) {
        self.failures = self.failures.saturating_add(1);
        let pause = after_failures(self.failures, limits::BACKOFF_MIN, limits::BACKOFF_MAX);
        // Jitter to 50-100%, so that nodes that failed together do not retry together.
        let pause = pause.mul_f32(0.5 + f32::from(jitter) / 512.0);
        self.not_before = Instant::now() + pause;
    }
}

/// The outcome of registering a new connection.
pub(crate) enum LinkOutcome {
    /// There was no connection before.
    First,
    /// It replaces the old one. `is_reset` is true if data sent on the old one may be lost, or if
    /// either node's role has changed.
    Replaced { is_reset: bool },
    /// The existing connection stays in use.
    Superseded,
}

impl PeerEntry {
    pub(crate) fn new(node: NodeId, advertised: SocketAddr) -> Self {
        Self {
            node,
            state: Mutex::new(PeerState {
                queues: Default::default(),
                datagrams: heapless::Deque::new(),
                link: None,
                lingering: Vec::new(),
                dial: DialState {
                    advertised,
                    last_connected: None,
                    mdns: None,
                    resolved: Vec::new(),
                    is_running: false,
                    failures: 0,
                    not_before: Instant::now(),
                    latest_redial: 0,
                },
                waiters: Vec::new(),
            }),
            link_lock: Default::default(),
            writer_locks: Default::default(),
            wakeups: std::array::from_fn(|_| Semaphore::new(0)),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        crate::lock(&self.state)
    }

    pub(crate) fn link(&self) -> Option<Arc<Link>> {
        self.state().link.clone()
    }

    pub(crate) fn writer_lock(&self, channel: Channel) -> &smol::lock::Mutex<()> {
        &self.writer_locks[channel as usize]
    }

    /// Queues a message and wakes the channel's writer. `since` is the protocol version that
    /// introduced the message.
    pub(crate) fn push(&self, channel: Channel, frame: Frame, since: u16) -> PushResult {
        let pushed = self.state().queues[channel as usize].push(channel, frame, since);
        let wakeup = &self.wakeups[channel as usize];
        // One pending wakeup is enough.
        if wakeup.available_permits() == 0 {
            wakeup.add_permits(1);
        }
        pushed
    }

    /// Pops the next message that protocol `version` supports.
    pub(crate) fn pop(&self, channel: Channel, version: u16) -> Option<Frame> {
        self.state().queues[channel as usize].pop(version)
    }

    /// Waits until a message is queued on the channel. May wake spuriously.
    pub(crate) async fn wait_for_message(&self, channel: Channel) {
        self.wakeups[channel as usize].acquire().await.forget();
    }

    /// Queues a datagram until there is a connection. Keeps only the newest few.
    pub(crate) fn queue_datagram(&self, bytes: Vec<u8>) {
        let mut state = self.state();
        if state.datagrams.is_full() {
            state.datagrams.pop_front();
        }
        let _ = state.datagrams.push_back(bytes);
    }

    /// Decides which of two connections is used; `local_id` is this node's id.
    pub(crate) fn adopt_link(&self, local_id: &NodeId, new: &Arc<Link>) -> LinkOutcome {
        let mut state = self.state();
        state.dial.last_connected = Some(new.remote());
        let outcome = match state.link.take() {
            None => LinkOutcome::First,
            Some(old) if old.connection.close_reason().is_some() => {
                LinkOutcome::Replaced { is_reset: true }
            }
            Some(old) => {
                let simultaneous = new.dialed != old.dialed
                    && new.began < old.established + limits::SIMULTANEOUS_DIAL;
                let is_own_lower = *local_id < self.node;
                if simultaneous && new.dialed != is_own_lower {
                    state.link = Some(old);
                    new.supersede();
                    state.lingering.push(new.clone());
                    return LinkOutcome::Superseded;
                }
                old.supersede();
                state.lingering.push(old.clone());
                // In a simultaneous dial, one connection may predate a promotion.
                let roles = |link: &Link| (link.local_role, link.role);
                let is_reset = !simultaneous || roles(new) != roles(&old);
                LinkOutcome::Replaced { is_reset }
            }
        };
        state.link = Some(new.clone());
        while let Some(bytes) = state.datagrams.pop_front() {
            let _ = new.connection.send_datagram(bytes.into());
        }
        for waiter in state.waiters.drain(..) {
            let _ = waiter.try_send(new.clone());
        }
        outcome
    }
}

impl PeerState {
    /// Returns all open connections: the current one and the replaced ones.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.link.iter().chain(&self.lingering)
    }

    /// Returns true if there is room for another replaced connection. If full, closes the oldest
    /// once it is old enough, so that a long-lived stream such as a log follower cannot block
    /// certificate renewals.
    pub(crate) fn make_room(&mut self) -> bool {
        let is_full = self.lingering.len() >= limits::LINGERING_MAX;
        let is_old = |link: &Arc<Link>| link.established.elapsed() >= limits::IDLE_TIMEOUT;
        if is_full && self.lingering.first().is_some_and(is_old) {
            close(
                &self.lingering.remove(0).connection,
                CloseCode::Replaced,
                "replaced",
            );
            return true;
        }
        !is_full
    }

    /// Whether anything needs a connection.
    pub(super) fn needs_connection(&mut self) -> bool {
        self.waiters.retain(|waiter| !waiter.is_closed());
        let is_empty = self.queues.iter().all(Queue::is_empty);
        !is_empty || !self.datagrams.is_empty() || !self.waiters.is_empty()
    }

    /// Drops everything that is queued. It would arrive late, and the senders will resend it.
    pub(crate) fn drop_queued(&mut self) {
        self.queues.iter_mut().for_each(Queue::clear);
        self.datagrams.clear();
        self.waiters.clear();
    }
}

/// Waits until another connection has replaced this one.
pub(crate) async fn superseded(link: &Link) {
    link.superseded.wait().await;
}

/// Sleeps until `deadline`. Returns immediately if it has passed.
pub(super) async fn sleep_until(deadline: Instant) {
    let left = deadline.saturating_duration_since(Instant::now());
    if left > Duration::ZERO {
        smol::Timer::after(left).await;
    }
}
