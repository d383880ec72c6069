//! Per-peer state: send queues, the current connection and dial backoff.
//!
//! **Invariants:** at most one connection to a node is in use at a time. After a simultaneous dial,
//! both sides keep the connection that the lower node ID dialed. Queued messages survive a change
//! of connection, and no message is split across two connections. State is keyed by node ID, never
//! by address.

use super::limits;
use super::link::{CloseCode, Link, close};
use super::queue::{Frame, Pushed, Queue};
use skep_control::model::NodeId;
use skep_control::wire::Lane;
use smol::channel::Sender;
use smol::lock::Semaphore;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Number of lanes. The arrays are indexed by `Lane` variant.
const LANES: usize = 4;

/// The state of one peer.
pub(super) struct Slot {
    pub(super) node: NodeId,
    state: Mutex<SlotState>,
    /// Held while the current connection is changed and the event is sent, so that the last event
    /// matches the actual state.
    pub(super) changing: smol::lock::Mutex<()>,
    /// Per-lane lock, held by the connection that writes the lane.
    turns: [smol::lock::Mutex<()>; LANES],
    /// Wakes a lane's writer when a message is queued. A semaphore is used because a channel would
    /// take 640 bytes.
    bells: [Semaphore; LANES],
}

pub(super) struct SlotState {
    queues: [Queue; LANES],
    datagrams: VecDeque<Vec<u8>>,
    pub(super) link: Option<Arc<Link>>,
    /// Replaced connections that are still open, oldest first.
    pub(super) lingering: Vec<Arc<Link>>,
    pub(super) dial: Dial,
    /// Tasks waiting for a connection. The senders are dropped if the dial fails.
    pub(super) waiting: Vec<Sender<Arc<Link>>>,
}

/// Candidate addresses and backoff state for dialing a peer.
pub(super) struct Dial {
    /// The peer's advertised address.
    pub(super) told: SocketAddr,
    /// The address of the last connection.
    pub(super) seen: Option<SocketAddr>,
    /// The address found by mDNS.
    pub(super) nearby: Option<SocketAddr>,
    pub(super) is_running: bool,
    pub(super) failures: u32,
    pub(super) not_before: Instant,
}

impl Dial {
    /// Returns all candidate addresses, without duplicates.
    pub(super) fn places(&self) -> Vec<SocketAddr> {
        let mut places = vec![self.told];
        for place in [self.seen, self.nearby].into_iter().flatten() {
            if !places.contains(&place) {
                places.push(place);
            }
        }
        places
    }

    /// Returns the next address to try, in round-robin order.
    pub(super) fn address(&self) -> SocketAddr {
        let places = self.places();
        let turn = self.failures as usize % places.len();
        places.get(turn).copied().unwrap_or(self.told)
    }

    /// Records a failed dial and sets the backoff. `spread` is a random byte.
    pub(super) fn failed(&mut self, spread: u8) {
        let pause = limits::BACKOFF_MIN.saturating_mul(1 << self.failures.min(8));
        let pause = pause.min(limits::BACKOFF_MAX);
        self.failures = self.failures.saturating_add(1);
        // Jitter to 50-100%, so that nodes that failed together do not retry together.
        let pause = pause.mul_f32(0.5 + f32::from(spread) / 512.0);
        self.not_before = Instant::now() + pause;
    }
}

/// The outcome of registering a new connection.
pub(super) enum Settled {
    /// There was no connection before.
    First,
    /// It replaces the old one. `anew` is true if data sent on the old one may be lost, or if
    /// either node's role has changed.
    Instead { anew: bool },
    /// The existing connection stays in use.
    Loses,
}

impl Slot {
    pub(super) fn new(node: NodeId, told: SocketAddr) -> Self {
        Self {
            node,
            state: Mutex::new(SlotState {
                queues: Default::default(),
                datagrams: VecDeque::new(),
                link: None,
                lingering: Vec::new(),
                dial: Dial {
                    told,
                    seen: None,
                    nearby: None,
                    is_running: false,
                    failures: 0,
                    not_before: Instant::now(),
                },
                waiting: Vec::new(),
            }),
            changing: Default::default(),
            turns: Default::default(),
            bells: std::array::from_fn(|_| Semaphore::new(0)),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, SlotState> {
        super::lock(&self.state)
    }

    pub(super) fn link(&self) -> Option<Arc<Link>> {
        self.state().link.clone()
    }

    pub(super) fn turn(&self, lane: Lane) -> &smol::lock::Mutex<()> {
        &self.turns[lane as usize]
    }

    /// Queues a message and wakes the lane's writer. `since` is the protocol version that
    /// introduced the message.
    pub(super) fn push(&self, lane: Lane, frame: Frame, since: u16) -> Pushed {
        let pushed = self.state().queues[lane as usize].push(lane, frame, since);
        let bell = &self.bells[lane as usize];
        // One pending wakeup is enough.
        if bell.available_permits() == 0 {
            bell.add_permits(1);
        }
        pushed
    }

    /// Pops the next message that protocol `version` supports.
    pub(super) fn pop(&self, lane: Lane, version: u16) -> Option<Frame> {
        self.state().queues[lane as usize].pop(version)
    }

    /// Waits until a message is queued on the lane. May wake spuriously.
    pub(super) async fn rung(&self, lane: Lane) {
        self.bells[lane as usize].acquire().await.forget();
    }

    /// Queues a datagram until there is a connection. Keeps only the newest few.
    pub(super) fn keep(&self, bytes: Vec<u8>) {
        let mut state = self.state();
        while state.datagrams.len() >= limits::DATAGRAMS_KEPT {
            state.datagrams.pop_front();
        }
        state.datagrams.push_back(bytes);
    }

    /// Decides which of two connections is used; `own` is this node's id.
    pub(super) fn settle(&self, own: &NodeId, new: &Arc<Link>) -> Settled {
        let mut state = self.state();
        state.dial.seen = Some(new.remote());
        let settled = match state.link.take() {
            None => Settled::First,
            Some(old) if old.connection.close_reason().is_some() => Settled::Instead { anew: true },
            Some(old) => {
                let at_once = new.dialed != old.dialed && old.since.elapsed() < limits::AT_ONCE;
                let is_own_lower = *own < self.node;
                if at_once && new.dialed != is_own_lower {
                    state.link = Some(old);
                    new.supersede();
                    state.lingering.push(new.clone());
                    return Settled::Loses;
                }
                old.supersede();
                state.lingering.push(old.clone());
                // In a simultaneous dial, one connection may predate a promotion.
                let roles = |link: &Link| (link.own_role, link.role);
                let anew = !at_once || roles(new) != roles(&old);
                Settled::Instead { anew }
            }
        };
        state.link = Some(new.clone());
        for bytes in state.datagrams.drain(..) {
            let _ = new.connection.send_datagram(bytes.into());
        }
        for waiting in state.waiting.drain(..) {
            let _ = waiting.try_send(new.clone());
        }
        settled
    }
}

impl SlotState {
    /// Returns all open connections: the current one and the replaced ones.
    pub(super) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.link.iter().chain(&self.lingering)
    }

    /// Returns true if there is room for another replaced connection. If full, closes the oldest
    /// once it is old enough, so that a long-lived stream such as a log follower cannot block
    /// certificate renewals.
    pub(super) fn make_room(&mut self) -> bool {
        let is_full = self.lingering.len() >= limits::LINGERING_MAX;
        let is_old = |link: &Arc<Link>| link.since.elapsed() >= limits::IDLE;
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
    pub(super) fn wants(&mut self) -> bool {
        self.waiting.retain(|waiting| !waiting.is_closed());
        let is_quiet = self.queues.iter().all(Queue::is_empty);
        !is_quiet || !self.datagrams.is_empty() || !self.waiting.is_empty()
    }

    /// Drops everything that is queued. It would arrive late, and the senders will resend it.
    pub(super) fn give_up(&mut self) {
        self.queues.iter_mut().for_each(Queue::clear);
        self.datagrams.clear();
        self.waiting.clear();
    }
}

/// Waits until another connection has replaced this one.
pub(super) async fn superseded(link: &Link) {
    link.superseded.wait().await;
}

/// Sleeps until `moment`. Returns immediately if it has passed.
pub(super) async fn until(moment: Instant) {
    let left = moment.saturating_duration_since(Instant::now());
    if left > Duration::ZERO {
        smol::Timer::after(left).await;
    }
}
