//! Connections between nodes: one QUIC endpoint on one UDP port.
//!
//! Owns the endpoint, the connections, the send queues and dialing. Uses mutual TLS 1.3 with
//! ALPN `skep/1`; a node's ID is its server name. A lane is an ordered class of messages.
//!
//! ```text
//!   send ──► lane queue ──► writer ──┐                 ┌► stream reader ─► Heard::Received
//!   datagram ────────────────────────┼── connection ───┼► Heard::Datagram
//!   open ──► bidirectional stream ───┘  one per peer   └► Event::Api, File, Image, Join
//! ```
//!
//! Overlay frames use separate connections on the same port (see [`frames`]).
//!
//! **Invariants:**
//! - The sender's identity comes from the connection, never from message contents.
//! - `send` never waits for a peer; it queues or drops according to the lane's policy.
//! - Input is read only as fast as events are consumed; QUIC flow control slows the sender.
//! - Memory is bounded whatever a peer does (see [`limits`]). A peer that violates the
//!   protocol is disconnected, and the reason is logged.
//!
//! QUIC migration follows a peer whose address changes. If the local address disappears, the
//! endpoint rebinds. A peer that is unreachable at all known addresses is searched by mDNS.
//!
//! A connection closes after [`limits::IDLE`] without use, and the next message redials. In
//! a large cluster, only the connections to gossip neighbours stay open.
//!
//! The transport neither interprets messages nor decides membership.

mod accept;
mod dial;
mod fixed_window;
mod floor;
mod frame;
mod frames;
mod handshake_slots;
mod join;
mod lanes;
mod limits;
mod link;
mod mdns;
mod path_mtu;
mod peers;
mod queue;
mod socket;
mod stream;
mod timer;
mod tls;
mod watch;

pub(crate) use frames::Landing;
pub(crate) use join::{Admitted, JoinAnswer, JoinAsk, JoinReply};
pub(crate) use stream::Stream;

use crate::error::Result;
use crate::identity::{Clock, Membership, NodeKey, node_id};
use handshake_slots::Places;
use link::{CloseCode, Link, close};
use peers::{Settled, Slot};
use queue::Pushed;
use quinn::{ConnectionError, Endpoint};
use skep_control::engine::Trust;
use skep_control::model::NodeId;
use skep_control::wire::{Contact, DATAGRAM_MAX, Heard, Kind, Message, Peer};
use smol::channel::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use tls::Standing;

/// Configuration of the endpoint.
pub(crate) struct Settings {
    /// The UDP address to listen on.
    pub(crate) listen: SocketAddr,
    pub(crate) key: Arc<NodeKey>,
    pub(crate) clock: Arc<Clock>,
    /// Callback for received overlay frames.
    pub(crate) landing: Landing,
}

/// An event that the transport reports to the agent.
pub(crate) enum Event {
    /// Input for the engine.
    Heard(Heard),
    /// A node opened an HTTP stream to this node's API.
    Api { from: Peer, stream: Stream },
    /// A node requests a secret or config for one of its tasks.
    File { from: Peer, stream: Stream },
    /// A node sends an image request.
    Image { from: Peer, stream: Stream },
    /// A node requests to join or to renew its certificate.
    Join {
        /// The request's source address, which is the node's own UDP port.
        from: SocketAddr,
        ask: JoinAsk,
        reply: JoinReply,
    },
    /// That member rejected this node as removed. The claim is unverified; only the managers are
    /// authoritative.
    Unwelcome(NodeId),
    /// That member rejected this node's certificate as expired, according to its own clock.
    Expired(NodeId),
}

/// Handle to the endpoint. Clones share it.
#[derive(Clone)]
pub(crate) struct Transport(Arc<Shared>);

struct Shared {
    endpoint: Endpoint,
    node: NodeId,
    key: Arc<NodeKey>,
    clock: Arc<Clock>,
    events: Sender<Event>,
    /// Triggers an mDNS query for members.
    lost: Sender<()>,
    members: Mutex<Members>,
    /// Slots for incoming handshakes.
    handshakes: Arc<Places>,
    joins: AtomicUsize,
    /// Slots for unauthenticated connections.
    strangers: Arc<Places>,
    /// Rate limit for logging about unauthenticated peers: start of the window, and lines counted
    /// in it.
    lines: Mutex<Option<(Instant, u32)>>,
    frames: frames::Ways,
}

/// This node's TLS identity, the removed nodes and the per-peer state.
#[derive(Default)]
struct Members {
    standing: Option<Arc<Standing>>,
    removed: BTreeSet<NodeId>,
    slots: BTreeMap<NodeId, Arc<Slot>>,
}

impl Transport {
    /// Binds the port and starts the background tasks. Without `member`, no connections are
    /// accepted and only [`Transport::join`] can connect out.
    ///
    /// # Errors
    /// The port is in use, or the certificates are unusable.
    pub(crate) fn start(
        settings: Settings,
        member: Option<&Membership>,
        events: Sender<Event>,
    ) -> Result<Self> {
        let endpoint = socket::endpoint(settings.listen, &settings.key)?;
        let (lost, losses) = smol::channel::bounded(1);
        let shared = Arc::new(Shared {
            endpoint,
            node: node_id(settings.key.public()),
            key: settings.key,
            clock: settings.clock,
            events,
            lost,
            members: Mutex::default(),
            handshakes: Places::new(limits::HANDSHAKES_MAX),
            joins: AtomicUsize::new(0),
            strangers: Places::new(limits::STRANGERS_MAX),
            lines: Mutex::default(),
            frames: frames::Ways::new(settings.landing),
        });
        let transport = Self(shared.clone());
        transport.present(member)?;
        crate::threads::spawn(accept::run(shared.clone())).detach();
        crate::threads::spawn(watch::run(Arc::downgrade(&shared), settings.listen)).detach();
        let searching = mdns::run(Arc::downgrade(&shared), losses, crate::mdns::interfaces);
        crate::threads::spawn(searching).detach();
        Ok(transport)
    }

    /// Switches to a new certificate or set of CAs. Connections that use an older certificate are
    /// replaced without interruption. `None` leaves the cluster and closes all connections.
    pub(crate) fn present(&self, member: Option<&Membership>) -> Result<()> {
        let shared = &self.0;
        let mut members = shared.members();
        let Some(member) = member else {
            shared.endpoint.set_server_config(None);
            for slot in std::mem::take(&mut *members).slots.into_values() {
                shared.cut(&slot, CloseCode::Left, "this node left the cluster");
            }
            shared.frames.cut(|_, _| true);
            return Ok(());
        };
        if members
            .standing
            .as_ref()
            .is_some_and(|s| s.cluster != member.cluster)
        {
            members.removed.clear();
        }
        let removed = members.removed.clone();
        let standing = Standing::new(member, removed, &shared.key, &shared.clock)?;
        let leaf = standing.leaf.clone();
        shared.stand(&mut members, standing);
        let slots = members.slots.values().cloned().collect::<Vec<_>>();
        drop(members);
        for slot in slots {
            if slot.link().is_some_and(|link| link.own != leaf) {
                dial::again_later(shared, &slot);
            }
        }
        Ok(())
    }

    /// Updates the trusted CAs and the removed nodes. Closes the connections of removed nodes and
    /// of peers whose CA is no longer trusted, so reissue certificates before dropping a CA.
    pub(crate) fn trust(&self, trust: &Trust) -> Result<()> {
        let shared = &self.0;
        let mut members = shared.members();
        members.removed.clone_from(&trust.removed);
        let Some(standing) = members.standing.clone() else {
            return Ok(());
        };
        let (key, clock) = (&shared.key, &shared.clock);
        let changed = standing.with(trust, key, clock)?;
        let Some(changed) = changed else {
            return Ok(());
        };
        let judge = changed.judge.clone();
        shared.stand(&mut members, changed);
        let removed = &trust.removed;
        let is_gone =
            |node: &NodeId, shown: &_| removed.contains(node) || judge.still(shown).is_err();
        shared.frames.cut(is_gone);
        let gone = members
            .slots
            .extract_if(.., |node, _| removed.contains(node));
        for (_, slot) in gone {
            shared.cut(
                &slot,
                CloseCode::Removed,
                "the node was removed from the cluster",
            );
        }
        let links = |slot: &Arc<Slot>| slot.state().links().cloned().collect::<Vec<_>>();
        for link in members.slots.values().flat_map(links) {
            if let Err(error) = link.shown().and_then(|shown| judge.still(&shown)) {
                log::warn!("node {}: {error}; connection closed", link.node);
                close(
                    &link.connection,
                    CloseCode::Violation,
                    "certificate not trusted",
                );
            }
        }
        Ok(())
    }

    /// Queues a message and dials if there is no connection. Never blocks.
    ///
    /// A message that cannot be sent is silently dropped, according to its lane's policy. Callers
    /// must rely on the peer's response or on [`Heard::Connected`].
    pub(crate) fn send(&self, to: &Contact, message: &Message) {
        let Some(slot) = self.0.slot(to) else {
            return;
        };
        let Some(frame) = frame::encode(message) else {
            log::error!(
                "node {}: dropped a message larger than the maximum frame size",
                to.node
            );
            return;
        };
        let lane = message.lane();
        match slot.push(lane, frame, message.since()) {
            Pushed::Queued => {}
            Pushed::Dropped => log::debug!(
                "node {}: {lane:?} send queue is full, message dropped",
                to.node
            ),
            Pushed::Overflowed => {
                log::warn!(
                    "node {}: {lane:?} send queue is full; connection closed",
                    to.node
                );
                if let Some(link) = slot.link() {
                    close(&link.connection, CloseCode::Overflow, "send queue overflow");
                }
            }
        }
        dial::when_needed(&self.0, &slot);
    }

    /// Sends an unreliable datagram of at most [`DATAGRAM_MAX`] bytes. If there is no connection,
    /// dials and queues the newest few.
    pub(crate) fn datagram(&self, to: &Contact, bytes: Vec<u8>) {
        if bytes.len() > DATAGRAM_MAX {
            log::error!(
                "node {}: a datagram of {} bytes, where {DATAGRAM_MAX} are allowed",
                to.node,
                bytes.len()
            );
            return;
        }
        let Some(slot) = self.0.slot(to) else {
            return;
        };
        let link = slot.link();
        match link.filter(|link| link.connection.close_reason().is_none()) {
            Some(link) => {
                if let Err(e) = link.connection.send_datagram(bytes.into()) {
                    log::debug!("node {}: datagram: {e}", to.node);
                }
            }
            None => {
                slot.keep(bytes);
                dial::when_needed(&self.0, &slot);
            }
        }
    }

    /// Sends an overlay frame to a node. Frames use a separate connection, so they do not delay
    /// heartbeats. Never blocks; drops the frame if it cannot be sent.
    pub(crate) fn carry(&self, to: &Contact, vni: u32, frame: &[u8]) {
        frames::carry(&self.0, to, vni, frame);
    }

    /// Opens a bidirectional stream to a node.
    ///
    /// # Errors
    /// The node cannot be reached in time.
    pub(crate) async fn open(&self, to: &Contact, kind: Kind) -> Result<Stream> {
        dial::open(&self.0, to, kind).await
    }

    /// Requests a certificate from the manager at `addr`. `digests` identify the trusted CAs: the
    /// one in the join token, or those of this node's current cluster.
    ///
    /// # Errors
    /// The request times out, or the server is not a manager of that cluster.
    pub(crate) async fn join(
        &self,
        addr: SocketAddr,
        digests: &[String],
        ask: JoinAsk,
    ) -> Result<JoinAnswer> {
        join::ask(&self.0, addr, digests, &ask).await
    }

    /// Returns a node's candidate addresses: advertised, last connected and found by mDNS.
    pub(crate) fn places(&self, of: &Contact) -> Vec<SocketAddr> {
        let slot = self.0.known_slot(of);
        let mut places = slot.map_or_else(Vec::new, |slot| slot.state().dial.places());
        if !places.contains(&of.addr) {
            places.push(of.addr);
        }
        places
    }

    /// Closes all connections and releases the port.
    pub(crate) async fn stop(&self) {
        let code = quinn::VarInt::from_u32(CloseCode::Stopping as u32);
        self.0
            .endpoint
            .close(code, b"it stops, or has left the swarm");
        smol::future::or(self.0.endpoint.wait_idle(), async {
            smol::Timer::after(limits::FAREWELL).await;
        })
        .await;
        socket::release(&self.0.endpoint);
    }
}

impl Members {
    /// Verifies a peer again, because trust may have changed during the handshake.
    fn welcome(&self, node: &NodeId, shown: &tls::Shown) -> bool {
        let standing = self.standing.as_ref();
        let is_believed = standing.is_some_and(|it| it.judge.still(shown).is_ok());
        is_believed && !self.removed.contains(node)
    }
}

impl Shared {
    fn members(&self) -> MutexGuard<'_, Members> {
        lock(&self.members)
    }

    fn standing(&self) -> Option<Arc<Standing>> {
        self.members().standing.clone()
    }

    fn stand(&self, members: &mut Members, standing: Standing) {
        self.endpoint
            .set_server_config(Some(standing.server.clone()));
        members.standing = Some(Arc::new(standing));
    }

    /// Returns the state of a peer and updates its advertised address. Returns `None` if this node
    /// may not contact it.
    fn slot(&self, to: &Contact) -> Option<Arc<Slot>> {
        let slot = self.known_slot(to)?;
        slot.state().dial.told = to.addr;
        Some(slot)
    }

    /// Like `slot`, but uses the address in `to` only if the peer is new.
    fn known_slot(&self, to: &Contact) -> Option<Arc<Slot>> {
        let mut members = self.members();
        if to.node == self.node || members.standing.is_none() || members.removed.contains(&to.node)
        {
            log::debug!("not sending to node {}", to.node);
            return None;
        }
        let slot = members.slots.entry(to.node.clone());
        let slot = slot.or_insert_with(|| Arc::new(Slot::new(to.node.clone(), to.addr)));
        Some(slot.clone())
    }

    fn cut(&self, slot: &Slot, code: CloseCode, why: &str) {
        let mut state = slot.state();
        state.give_up();
        for link in state.links() {
            close(&link.connection, code, why);
        }
    }

    async fn tell(&self, event: Event) {
        // The receiver is gone only when the agent is stopping.
        let _ = self.events.send(event).await;
    }

    async fn hear(&self, heard: Heard) {
        self.tell(Event::Heard(heard)).await;
    }

    /// Registers a connection to an authenticated peer and spawns its driver task.
    async fn take(self: &Arc<Self>, link: Arc<Link>) {
        let slot = {
            let shown = link.shown();
            let mut members = self.members();
            let is_welcome = shown.is_ok_and(|shown| members.welcome(&link.node, &shown));
            if !is_welcome || link.node == self.node {
                drop(members);
                close(&link.connection, CloseCode::Removed, "not welcome");
                return;
            }
            let addr = link.remote();
            let slot = members.slots.entry(link.node.clone());
            slot.or_insert_with(|| Arc::new(Slot::new(link.node.clone(), addr)))
                .clone()
        };
        if !slot.state().make_room() {
            close(&link.connection, CloseCode::Busy, "too many connections");
            return;
        }
        if let Some(old) = slot.link()
            && link.is_copy_beside(&old).await
        {
            let (old, new) = (old.remote(), link.remote());
            log::warn!(
                "node {} is at {old} and at {new} with the same key, as from a copied card; the one at {new} is refused: erase its data folder to make it another node",
                link.node
            );
            close(&link.connection, CloseCode::Copy, &link::copy_text(old));
            let (node, addrs) = (link.node.clone(), [old, new]);
            self.hear(Heard::Copied { node, addrs }).await;
            return;
        }
        let _changing = slot.changing.lock().await;
        let peer = link.peer();
        match slot.settle(&self.node, &link) {
            Settled::First => {
                let (node, version) = (&peer.node, link.version);
                log::info!(
                    "node {node} connected from {}, version {version}",
                    peer.addr
                );
                self.hear(Heard::Connected(peer)).await;
            }
            Settled::Instead { anew: true } => {
                log::info!("node {} reconnected from {}", peer.node, peer.addr);
                self.hear(Heard::Connected(peer)).await;
            }
            Settled::Instead { anew: false } | Settled::Loses => {}
        }
        // The certificate may have changed during the handshake, before [`present`] could see this
        // connection.
        if link.is_current() && self.standing().is_some_and(|it| it.leaf != link.own) {
            dial::again_later(self, &slot);
        }
        crate::threads::spawn(link::run(self.clone(), slot.clone(), link)).detach();
    }

    /// Cleans up after a connection has closed, and redials if necessary.
    async fn ended(self: &Arc<Self>, slot: &Arc<Slot>, link: &Arc<Link>) {
        let _changing = slot.changing.lock().await;
        let was_current = {
            let mut state = slot.state();
            let is_it = state.link.as_ref().is_some_and(|it| Arc::ptr_eq(it, link));
            if is_it {
                state.link = None;
                match link.since.elapsed() > limits::AT_ONCE {
                    true => state.dial.failures = 0,
                    // A connection that closes immediately counts as a failed dial.
                    false => state.dial.failed(spread()),
                }
            } else {
                state.lingering.retain(|it| !Arc::ptr_eq(it, link));
            }
            is_it
        };
        if was_current {
            let why = link.connection.close_reason();
            if matches!(why, Some(ConnectionError::LocallyClosed)) {
                // The peer timed out or moved, so its frame connections are dead too.
                self.frames.cut(|node, _| *node == link.node);
            }
            if why.as_ref().is_some_and(link::is_removal) {
                self.tell(Event::Unwelcome(link.node.clone())).await;
            }
            if let Some(first) = why.as_ref().and_then(link::first_of_copies) {
                let by = link.peer();
                self.hear(Heard::TakenForCopy { by, first }).await;
            }
            let why = why.map_or_else(String::new, |why| format!(": {why}"));
            log::info!("node {} disconnected{why}", link.node);
            self.hear(Heard::Disconnected(link.node.clone())).await;
            dial::when_needed(self, slot);
        }
    }
}

/// Locks a mutex, ignoring poisoning.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns a random byte for jitter.
fn spread() -> u8 {
    let mut byte = [128];
    let _ = rustix::rand::getrandom(&mut byte, rustix::rand::GetRandomFlags::empty());
    byte[0]
}

#[cfg(test)]
mod tests;
