//! Connections between nodes: one QUIC endpoint on one UDP port.
//!
//! Owns the endpoint, the connections, the send queues and dialing. Uses mutual TLS 1.3 with
//! ALPN `skep/1`; a node's ID is its server name. A channel is an ordered class of messages.
//!
//! ```text
//!   send ─► send queue ─► writer ─┐                ┌► Event::Received
//!   send_datagram ────────────────┼── connection ──┼► TransportEvent::Datagram
//!   open_stream ──────────────────┘  one per peer  └► Event::Api, File, Image, Join
//! ```
//!
//! | Module | Role |
//! |---|---|
//! | [`identity`] | the node's key and certificate, the cluster's CA, join tokens |
//! | `quic`, `tls` | quinn's socket, timers and congestion control; certificate verification |
//! | `channel` | message framing and send queues |
//! | `peer` | accepts, dials and drives the connection to each member |
//! | `join` | requests a certificate on a connection that presents none |
//! | `clients` | connections from clients with access keys |
//! | `overlay_datagrams` | tunnels overlay frames on separate connections to the same port |
//! | `discovery` | finds members by mDNS |
//! | `limits` | timeouts and size limits |
//!
//! **Invariants:**
//! - The sender's identity comes from the connection, never from message contents.
//! - `send` never waits for a peer; it queues or drops according to the channel's policy.
//! - Input is read only as fast as events are consumed; QUIC flow control slows the sender.
//! - Memory is bounded whatever a peer does (see [`limits`]). A peer that violates the
//!   protocol is disconnected, and the reason is logged.
//!
//! QUIC migration follows a peer whose address changes. If the local address disappears, the
//! endpoint rebinds. A peer that is unreachable at all known addresses is searched by mDNS.
//!
//! A connection closes after [`limits::IDLE_TIMEOUT`] without use, and the next message redials. In
//! a large cluster, only the connections to gossip neighbours stay open.
//!
//! The transport neither interprets messages nor decides membership.

mod channel;
mod clients;
mod discovery;
mod discovery_limits;
pub mod identity;
mod join;
mod limits;
mod manager_search;
mod overlay_datagrams;
mod peer;
mod quic;
pub mod stranded;
mod tls;

pub use clients::{ClientConnection, ClientStream};
pub use join::{Admission, JoinDecision, JoinError, JoinRequest, JoinResponder};
pub use manager_search::{ManagerSearch, VerifiedAddr, verify_managers};
pub use overlay_datagrams::FrameHandler;
pub use peer::bidi_stream::Stream;
pub use skep_remote::protocol::{Greeting, REVOKED};

use channel::send_queue::PushResult;
use identity::{Clock, Membership, NodeKey, node_id};
use peer::connection::{CloseCode, Link, close};
use peer::handshake_slots::SlotPool;
use peer::{LinkOutcome, PeerEntry};
use quinn::{ConnectionError, Endpoint};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_control::engine::Trust;
use skep_control::wire::{Contact, DATAGRAM_MAX, Message, Peer, StreamKind, TransportEvent};
use skep_model::NodeId;
use smol::channel::Sender;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tls::TlsState;

/// Configuration of the endpoint.
pub struct Settings {
    /// The UDP address to listen on.
    pub listen: SocketAddr,
    pub key: Arc<NodeKey>,
    pub clock: Arc<Clock>,
    /// Callback for received overlay frames.
    pub on_frame: FrameHandler,
}

/// An event that the transport reports to the agent.
pub enum Event {
    /// Input for the engine.
    Engine(TransportEvent),
    /// A node opened an HTTP stream to this node's API.
    Api { from: Peer, stream: Stream },
    /// A client with an access key has connected.
    Client(ClientConnection),
    /// A node requests a secret or config for one of its tasks.
    File { from: Peer, stream: Stream },
    /// A node sends an image request.
    Image { from: Peer, stream: Stream },
    /// A node sends a round of replicated volumes.
    Round { from: Peer, stream: Stream },
    /// A node sends a request about a restore point.
    Point { from: Peer, stream: Stream },
    /// A node requests to join or to renew its certificate.
    Join {
        /// The request's source address, which is the node's own UDP port.
        from: SocketAddr,
        request: JoinRequest,
        reply: JoinResponder,
    },
    /// That member rejected this node as removed. The claim is unverified; only the managers are
    /// authoritative.
    RejectedAsRemoved(NodeId),
    /// That member rejected this node's certificate as expired, according to its own clock.
    RejectedAsExpired(NodeId),
    /// A host that dialed this node from that address did the same. It is not authenticated.
    ExpiredForCaller(SocketAddr),
}

/// Handle to the endpoint. Clones share it.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
}

struct Shared {
    endpoint: Endpoint,
    node: NodeId,
    key: Arc<NodeKey>,
    clock: Arc<Clock>,
    events: Sender<Event>,
    /// Triggers an mDNS query for members.
    mdns_trigger: Sender<()>,
    members: Mutex<Members>,
    /// Slots for incoming handshakes.
    handshakes: Arc<SlotPool<{ limits::HANDSHAKES_MAX }>>,
    joins: AtomicUsize,
    /// See [`Transport::set_slowdown`].
    slowdown: AtomicU32,
    /// Slots for unauthenticated connections.
    anonymous: Arc<SlotPool<{ limits::ANONYMOUS_MAX }>>,
    /// Rate limit for logging about unauthenticated peers: start of the window, and lines counted
    /// in it.
    log_limit: Mutex<Option<(Instant, u32)>>,
    frames: overlay_datagrams::FrameRoutes,
}

/// This node's TLS identity, the removed nodes and the per-peer state.
#[derive(Default)]
struct Members {
    tls: Option<Arc<TlsState>>,
    removed: BTreeSet<NodeId>,
    peers: BTreeMap<NodeId, Arc<PeerEntry>>,
}

impl Transport {
    /// Binds the port and starts the background tasks. Without `member`, no connections are
    /// accepted and only [`Transport::join`] can connect out.
    ///
    /// # Errors
    /// The port is in use, or the certificates are unusable.
    pub fn start(
        settings: Settings,
        member: Option<&Membership>,
        events: Sender<Event>,
    ) -> Result<Self> {
        let endpoint = quic::socket::endpoint(settings.listen, &settings.key)?;
        let (trigger, triggers) = smol::channel::bounded(1);
        let shared = Arc::new(Shared {
            endpoint,
            node: node_id(settings.key.public()),
            key: settings.key,
            clock: settings.clock,
            events,
            mdns_trigger: trigger,
            members: Mutex::default(),
            handshakes: Arc::default(),
            joins: AtomicUsize::new(0),
            slowdown: AtomicU32::new(1),
            anonymous: Arc::default(),
            log_limit: Mutex::default(),
            frames: overlay_datagrams::FrameRoutes::new(settings.on_frame),
        });
        let transport = Self {
            shared: shared.clone(),
        };
        transport.set_membership(member)?;
        skep_base::threads::spawn(peer::accept::run(shared.clone())).detach();
        skep_base::threads::spawn(peer::liveness::run(
            Arc::downgrade(&shared),
            settings.listen,
        ))
        .detach();
        // mDNS announces the interfaces' addresses, at none of which such a node listens. Its peers
        // would spend a handshake's timeout on each.
        if !settings.listen.ip().is_loopback() {
            let searching = discovery::run(
                Arc::downgrade(&shared),
                triggers,
                skep_base::mdns::interfaces,
            );
            skep_base::threads::spawn(searching).detach();
        }
        Ok(transport)
    }

    /// Switches to a new certificate or set of CAs. Connections that use an older certificate are
    /// replaced without interruption. `None` leaves the cluster and closes all connections.
    pub fn set_membership(&self, member: Option<&Membership>) -> Result<()> {
        let shared = &self.shared;
        let mut members = shared.members();
        let Some(member) = member else {
            shared.endpoint.set_server_config(None);
            for peer in std::mem::take(&mut *members).peers.into_values() {
                shared.disconnect(&peer, CloseCode::Left, "this node left the cluster");
            }
            shared.frames.close_where(|_, _| true);
            return Ok(());
        };
        if members
            .tls
            .as_ref()
            .is_some_and(|s| s.cluster != member.cluster)
        {
            members.removed.clear();
        }
        let removed = members.removed.clone();
        let tls_state = TlsState::new(member, removed, &shared.key, &shared.clock)?;
        let leaf = tls_state.leaf.clone();
        shared.set_tls(&mut members, tls_state);
        let peers = members.peers.values().cloned().collect::<Vec<_>>();
        drop(members);
        for peer in peers {
            if peer.link().is_some_and(|link| link.local_cert != leaf) {
                peer::dial::spawn_redial(shared, &peer);
            }
        }
        Ok(())
    }

    /// Updates the trusted CAs and the removed nodes. Closes the connections of removed nodes and
    /// of peers whose CA is no longer trusted, so reissue certificates before dropping a CA.
    pub fn set_trust(&self, trust: &Trust) -> Result<()> {
        let shared = &self.shared;
        let mut members = shared.members();
        members.removed.clone_from(&trust.removed);
        let Some(tls_state) = members.tls.clone() else {
            return Ok(());
        };
        let key = &shared.key;
        let clock = &shared.clock;
        let changed = tls_state.with_trust(trust, key, clock)?;
        let Some(changed) = changed else {
            return Ok(());
        };
        let verifier = changed.verifier.clone();
        shared.set_tls(&mut members, changed);
        let removed = &trust.removed;
        let is_untrusted =
            |node: &NodeId, chain: &_| removed.contains(node) || verifier.reverify(chain).is_err();
        shared.frames.close_where(is_untrusted);
        let gone = members
            .peers
            .extract_if(.., |node, _| removed.contains(node));
        for (_, peer) in gone {
            shared.disconnect(
                &peer,
                CloseCode::Removed,
                "the node was removed from the cluster",
            );
        }
        let links = |peer: &Arc<PeerEntry>| peer.state().links().cloned().collect::<Vec<_>>();
        for link in members.peers.values().flat_map(links) {
            if let Err(error) = link
                .peer_chain()
                .and_then(|chain| verifier.reverify(&chain))
            {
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

    /// Lengthens the timeouts of handshakes and silent peers while the swarm is overloaded. Each
    /// one that expires costs both nodes another handshake.
    pub fn set_slowdown(&self, factor: u64) {
        let factor = factor.clamp(1, limits::SLOWDOWN_MAX) as u32;
        self.shared.slowdown.store(factor, Ordering::Relaxed);
    }

    /// Queues a message and dials if there is no connection. Never blocks.
    ///
    /// A message that cannot be sent is silently dropped, according to its channel's policy.
    /// Callers must rely on the peer's response or on [`TransportEvent::Connected`].
    pub fn send(&self, to: &Contact, message: Message) {
        let Some(peer) = self.shared.peer(to) else {
            return;
        };
        let Some(frame) = channel::codec::encode(&message) else {
            log::error!(
                "node {}: dropped a message larger than the maximum frame size",
                to.node
            );
            return;
        };
        let channel = message.channel();
        match peer.push(channel, frame, message.since()) {
            PushResult::Queued => {}
            PushResult::Dropped => log::debug!(
                "node {}: {channel:?} send queue is full, message dropped",
                to.node
            ),
            PushResult::Overflowed => {
                log::warn!(
                    "node {}: {channel:?} send queue is full; connection closed",
                    to.node
                );
                if let Some(link) = peer.link() {
                    close(&link.connection, CloseCode::Overflow, "send queue overflow");
                }
            }
        }
        peer::dial::start_if_needed(&self.shared, &peer);
    }

    /// Sends an unreliable datagram of at most [`DATAGRAM_MAX`] bytes. If there is no connection,
    /// dials and queues the newest few.
    pub fn send_datagram(&self, to: &Contact, bytes: Vec<u8>) {
        if bytes.len() > DATAGRAM_MAX {
            log::error!(
                "node {}: a datagram of {} bytes, where {DATAGRAM_MAX} are allowed",
                to.node,
                bytes.len()
            );
            return;
        }
        let Some(peer) = self.shared.peer(to) else {
            return;
        };
        let link = peer.link();
        match link.filter(|link| link.connection.close_reason().is_none()) {
            Some(link) => {
                if let Err(e) = link.connection.send_datagram(bytes.into()) {
                    log::debug!("node {}: datagram: {e}", to.node);
                }
            }
            None => {
                peer.queue_datagram(bytes);
                peer::dial::start_if_needed(&self.shared, &peer);
            }
        }
    }

    /// Sends overlay frames to a node, each given in two parts. Frames use a separate connection,
    /// so they do not delay heartbeats. Never blocks; drops the frames that cannot be sent.
    pub fn send_frames(&self, to: &Contact, vni: u32, frames: &[[&[u8]; 2]]) {
        overlay_datagrams::send_frames(&self.shared, to, vni, frames);
    }

    /// Opens a bidirectional stream to a node.
    ///
    /// # Errors
    /// The node cannot be reached in time.
    pub async fn open_stream(&self, to: &Contact, kind: StreamKind) -> Result<Stream> {
        peer::dial::open(&self.shared, to, kind).await
    }

    /// Requests a certificate from the manager at `addr`. `digests` identify the trusted CAs: the
    /// one in the join token, or those of this node's current cluster.
    ///
    /// # Errors
    /// The request times out, or the server is not a manager of that cluster.
    pub async fn join(
        &self,
        addr: SocketAddr,
        digests: &[String],
        request: JoinRequest,
    ) -> Result<JoinDecision, JoinError> {
        join::send_request(&self.shared, addr, digests, &request).await
    }

    /// Makes dials to `managers` try `addrs` too. Each address may belong to any of them, or to none.
    pub fn set_resolved_addresses(&self, managers: &[Contact], addrs: &[SocketAddr]) {
        for peer in managers
            .iter()
            .filter_map(|manager| self.shared.known_peer(manager))
        {
            peer.state().dial.resolved = addrs.to_vec();
        }
    }

    /// Returns a node's candidate addresses: advertised, last connected, found by mDNS and resolved.
    pub fn addresses(&self, contact: &Contact) -> Vec<SocketAddr> {
        let peer = self.shared.known_peer(contact);
        let mut addrs = peer.map_or_else(Vec::new, |peer| peer.state().dial.addresses());
        if !addrs.contains(&contact.addr) {
            addrs.push(contact.addr);
        }
        addrs
    }

    /// Returns the remote addresses of the open connections.
    pub fn connected_addrs(&self) -> Vec<SocketAddr> {
        let peers: Vec<_> = self.shared.members().peers.values().cloned().collect();
        let links = peers.iter().filter_map(|peer| peer.link());
        links.map(|link| link.remote()).collect()
    }

    /// Returns the path MTU in bytes for each peer address where it is below Ethernet's.
    pub fn reduced_mtus(&self) -> BTreeMap<IpAddr, u32> {
        let peers: Vec<_> = self.shared.members().peers.values().cloned().collect();
        let links = peers.iter().filter_map(|peer| peer.link());
        let reduced = links.filter_map(|link| {
            let mtu = lock(&link.path_mtu).reduced()?;
            Some((link.remote().ip(), u32::from(mtu)))
        });
        reduced.collect()
    }

    /// Closes all connections and releases the port.
    pub async fn stop(&self) {
        let code = quinn::VarInt::from_u32(CloseCode::Stopping as u32);
        self.shared
            .endpoint
            .close(code, b"the node is stopping or has left the swarm");
        smol::future::or(self.shared.endpoint.wait_idle(), async {
            smol::Timer::after(limits::SHUTDOWN_TIMEOUT).await;
        })
        .await;
        quic::socket::release(&self.shared.endpoint).await;
    }
}

impl Members {
    /// Verifies a peer again, because trust may have changed during the handshake.
    fn is_trusted(&self, node: &NodeId, chain: &tls::PeerCertChain) -> bool {
        let tls_state = self.tls.as_ref();
        let is_verified = tls_state.is_some_and(|it| it.verifier.reverify(chain).is_ok());
        is_verified && !self.removed.contains(node)
    }
}

impl Shared {
    fn slowed(&self, timeout: std::time::Duration) -> std::time::Duration {
        timeout * self.slowdown.load(Ordering::Relaxed)
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        lock(&self.members)
    }

    fn tls(&self) -> Option<Arc<TlsState>> {
        self.members().tls.clone()
    }

    fn set_tls(&self, members: &mut Members, tls_state: TlsState) {
        self.endpoint
            .set_server_config(Some(tls_state.server.clone()));
        members.tls = Some(Arc::new(tls_state));
    }

    /// Returns the state of a peer and updates its advertised address. Returns `None` if this node
    /// may not contact it.
    fn peer(&self, to: &Contact) -> Option<Arc<PeerEntry>> {
        let peer = self.known_peer(to)?;
        peer.state().dial.advertised = to.addr;
        Some(peer)
    }

    /// Like `peer`, but uses the address in `to` only if the peer is new.
    fn known_peer(&self, to: &Contact) -> Option<Arc<PeerEntry>> {
        let mut members = self.members();
        if to.node == self.node || members.tls.is_none() || members.removed.contains(&to.node) {
            log::debug!("not sending to node {}", to.node);
            return None;
        }
        let peer = members.peers.entry(to.node.clone());
        let peer = peer.or_insert_with(|| Arc::new(PeerEntry::new(to.node.clone(), to.addr)));
        Some(peer.clone())
    }

    fn disconnect(&self, peer: &PeerEntry, code: CloseCode, reason: &str) {
        let mut state = peer.state();
        state.drop_queued();
        for link in state.links() {
            close(&link.connection, code, reason);
        }
    }

    async fn emit(&self, event: Event) {
        // The receiver is gone only when the agent is stopping.
        let _ = self.events.send(event).await;
    }

    async fn notify_engine(&self, event: TransportEvent) {
        self.emit(Event::Engine(event)).await;
    }

    /// Registers a connection to an authenticated peer and spawns its driver task.
    async fn register(self: &Arc<Self>, link: Arc<Link>) {
        let entry = {
            let chain = link.peer_chain();
            let mut members = self.members();
            let is_trusted = chain.is_ok_and(|chain| members.is_trusted(&link.node, &chain));
            if !is_trusted || link.node == self.node {
                drop(members);
                close(&link.connection, CloseCode::Removed, "not welcome");
                return;
            }
            let addr = link.remote();
            let entry = members.peers.entry(link.node.clone());
            entry
                .or_insert_with(|| Arc::new(PeerEntry::new(link.node.clone(), addr)))
                .clone()
        };
        if !entry.state().make_room() {
            close(&link.connection, CloseCode::Busy, "too many connections");
            return;
        }
        if let Some(old) = entry.link()
            && link.is_duplicate_of(&old).await
        {
            let old = old.remote();
            let new = link.remote();
            log::warn!(
                "node {} is at {old} and at {new} with the same key, as from a cloned disk; the one at {new} is refused: erase its data directory to make it a new node",
                link.node
            );
            close(
                &link.connection,
                CloseCode::DuplicateKey,
                &peer::connection::duplicate_reason(old),
            );
            let node = link.node.clone();
            let addrs = [old, new];
            self.notify_engine(TransportEvent::Copied { node, addrs })
                .await;
            return;
        }
        let _changing = entry.link_lock.lock().await;
        let peer = link.peer();
        match entry.adopt_link(&self.node, &link) {
            LinkOutcome::First => {
                let node = &peer.node;
                let version = link.version;
                log::info!(
                    "node {node} connected from {}, version {version}",
                    peer.addr
                );
                self.notify_engine(TransportEvent::Connected(peer)).await;
            }
            LinkOutcome::Replaced { is_reset: true } => {
                log::info!("node {} reconnected from {}", peer.node, peer.addr);
                self.notify_engine(TransportEvent::Connected(peer)).await;
            }
            LinkOutcome::Replaced { is_reset: false } | LinkOutcome::Superseded => {}
        }
        // The certificate may have changed during the handshake, before `set_membership` could see
        // this connection.
        if link.is_current() && self.tls().is_some_and(|it| it.leaf != link.local_cert) {
            peer::dial::spawn_redial(self, &entry);
        }
        skep_base::threads::spawn(peer::connection::run(self.clone(), entry.clone(), link))
            .detach();
    }

    /// Cleans up after a connection has closed, and redials if necessary.
    async fn on_closed(self: &Arc<Self>, peer: &Arc<PeerEntry>, link: &Arc<Link>) {
        let _changing = peer.link_lock.lock().await;
        let was_current = {
            let mut state = peer.state();
            let is_current = state.link.as_ref().is_some_and(|it| Arc::ptr_eq(it, link));
            if is_current {
                state.link = None;
                if link.established.elapsed() > limits::SIMULTANEOUS_DIAL {
                    state.dial.failures = 0;
                } else {
                    // A connection that closes immediately counts as a failed dial.
                    state.dial.record_failure(random_byte())
                }
            } else {
                state.lingering.retain(|it| !Arc::ptr_eq(it, link));
            }
            is_current
        };
        if was_current {
            let reason = link.connection.close_reason();
            if matches!(reason, Some(ConnectionError::LocallyClosed)) {
                // The peer timed out or moved, so its frame connections are dead too.
                self.frames.close_where(|node, _| *node == link.node);
            }
            if reason.as_ref().is_some_and(peer::connection::is_removal) {
                self.emit(Event::RejectedAsRemoved(link.node.clone())).await;
            }
            if let Some(first) = reason
                .as_ref()
                .and_then(peer::connection::parse_duplicate_reason)
            {
                let by = link.peer();
                self.notify_engine(TransportEvent::TakenForCopy { by, first })
                    .await;
            }
            let reason = reason.map_or_else(String::new, |reason| format!(": {reason}"));
            log::info!("node {} disconnected{reason}", link.node);
            self.notify_engine(TransportEvent::Disconnected(link.node.clone()))
                .await;
            peer::dial::start_if_needed(self, peer);
        }
    }
}

/// Returns a random byte for jitter.
fn random_byte() -> u8 {
    let mut byte = [128];
    let _ = rustix::rand::getrandom(&mut byte, rustix::rand::GetRandomFlags::empty());
    byte[0]
}

#[cfg(test)]
mod tests;
