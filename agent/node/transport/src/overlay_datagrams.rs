//! Tunnels the containers' overlay frames in QUIC datagrams on dedicated connections.
//!
//! ```text
//!   frame ──► is there a connection? ─yes─► datagrams ──► the other node's handler
//!                     │ no                                       ▲
//!                     ├─ we dialed the node: dial it again ──────┤
//!                     └─ it dialed us: request a dial-back ──────┘
//! ```
//!
//! These connections use the same port and certificates as the control connection, but
//! another protocol (`skep-frames/1`). Bulk traffic thus has its own queue and congestion
//! control and does not delay heartbeats. The side that dialed the control connection also
//! dials this one, so it works for a node behind NAT or a firewall.
//!
//! **Invariants:** sending a frame never blocks. Frames are accepted only from members and
//! are delivered with the sender's authenticated node ID.

use crate::channel::codec;
use crate::identity::Certificate;
use crate::peer::connection::{CloseCode, Link, close};
use crate::peer::{PeerEntry, dial};
use crate::quic::socket;
use crate::{Shared, limits, lock, tls};
use bytes::Bytes;
use quinn::{Connection, SendDatagramError};
use skep_base::clock::with_timeout_or_else;
use skep_base::error::{Error, Result};
use skep_control::wire::overlay_frames::{Frame, HEADER, Reader, datagrams, whole_header};
use skep_control::wire::{Contact, StreamKind};
use skep_model::NodeId;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::poll_once;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Callback for frames that arrived together, with their sender. It must not block.
pub type FrameHandler = Arc<dyn Fn(&NodeId, &[Frame<'_>]) + Send + Sync>;

/// The frame connections to every node with which frames have been exchanged.
pub(crate) struct FrameRoutes {
    on_frame: FrameHandler,
    by_node: Mutex<BTreeMap<NodeId, Arc<FrameRoute>>>,
}

/// The frame connections to one node.
struct FrameRoute {
    /// Wrapping sequence number that distinguishes recent frames.
    sequence: AtomicU16,
    state: Mutex<State>,
    /// Signalled when a connection is established.
    connected: (Sender<()>, Receiver<()>),
}

struct State {
    /// Open connections, oldest first. Frames are sent on the newest.
    open: Vec<FrameConnection>,
    /// (VNI, frame) pairs queued while connecting.
    queued: VecDeque<(u32, Vec<u8>)>,
    is_connecting: bool,
    not_before: Instant,
}

struct FrameConnection {
    connection: Connection,
    chain: Arc<tls::PeerCertChain>,
}

impl FrameRoutes {
    pub(crate) fn new(on_frame: FrameHandler) -> Self {
        Self {
            on_frame,
            by_node: Mutex::default(),
        }
    }

    fn route(&self, node: &NodeId) -> Arc<FrameRoute> {
        let mut routes = lock(&self.by_node);
        if let Some(route) = routes.get(node) {
            return route.clone();
        }
        let route = Arc::new(FrameRoute {
            sequence: AtomicU16::new(0),
            state: Mutex::new(State {
                open: Vec::new(),
                queued: VecDeque::new(),
                is_connecting: false,
                not_before: Instant::now(),
            }),
            connected: bounded(1),
        });
        routes.insert(node.clone(), route.clone());
        route
    }

    /// Returns the number of frame connections to a node.
    #[cfg(test)]
    pub(crate) fn count(&self, node: &NodeId) -> usize {
        let route = lock(&self.by_node).get(node).cloned();
        route.map_or(0, |route| lock(&route.state).open.len())
    }

    /// Closes the connections for which `should_close` returns true, given the node and its
    /// certificate chain.
    pub(crate) fn close_where(&self, should_close: impl Fn(&NodeId, &tls::PeerCertChain) -> bool) {
        let routes = lock(&self.by_node).clone();
        for (node, route) in routes {
            for open in &lock(&route.state).open {
                if should_close(&node, &open.chain) {
                    close(
                        &open.connection,
                        CloseCode::Done,
                        "frames are no longer allowed",
                    );
                }
            }
        }
    }
}

pub(crate) fn send_frames(shared: &Arc<Shared>, to: &Contact, vni: u32, frames: &[[&[u8]; 2]]) {
    let route = shared.frames.route(&to.node);
    let mut state = lock(&route.state);
    let mut open = state.open.iter().rev();
    if open.any(|open| route.send(&open.connection, vni, frames)) {
        return;
    }
    if state.not_before > Instant::now() {
        return;
    }
    let room = limits::QUEUED_FRAMES_MAX.saturating_sub(state.queued.len());
    let queued = frames.iter().take(room).map(|parts| (vni, parts.concat()));
    state.queued.extend(queued);
    if !state.is_connecting {
        state.is_connecting = true;
        drop(state);
        skep_base::threads::spawn(establish(shared.clone(), route, to.clone())).detach();
    }
}

impl FrameRoute {
    /// Sends frames. Returns false if the connection is closed.
    fn send(&self, connection: &Connection, vni: u32, frames: &[[&[u8]; 2]]) -> bool {
        let Some(max_size) = connection.max_datagram_size() else {
            return connection.close_reason().is_none();
        };
        let send = |datagram: Bytes| match connection.send_datagram(datagram) {
            Ok(()) => true,
            Err(SendDatagramError::ConnectionLost(_)) => false,
            // The path MTU has just shrunk. The container will retransmit.
            Err(e) => {
                log::debug!("dropped a frame on network {vni}: {e}");
                true
            }
        };
        if frames.iter().all(|parts| whole_size(parts) <= max_size) {
            let mut groups = frames.chunks(limits::FRAMES_PER_ALLOCATION);
            return groups.all(|group| whole_datagrams(vni, group).all(send));
        }
        frames.iter().all(|parts| {
            let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
            datagrams(vni, &parts.concat(), sequence, max_size).all(|it| send(it.into()))
        })
    }
}

/// Returns the size of the datagram that holds a whole frame.
fn whole_size([headers, payload]: &[&[u8]; 2]) -> usize {
    HEADER + headers.len() + payload.len()
}

/// Encodes each frame as one datagram. The datagrams share one allocation.
fn whole_datagrams(vni: u32, frames: &[[&[u8]; 2]]) -> impl Iterator<Item = Bytes> {
    let header = whole_header(vni);
    let mut all = Vec::with_capacity(frames.iter().map(whole_size).sum());
    for [headers, payload] in frames {
        all.extend_from_slice(&header);
        all.extend_from_slice(headers);
        all.extend_from_slice(payload);
    }
    let mut all = Bytes::from(all);
    frames.iter().map(move |it| all.split_to(whole_size(it)))
}

/// Establishes a frame connection to a node. On failure, drops the queued frames and backs off.
async fn establish(shared: Arc<Shared>, route: Arc<FrameRoute>, to: Contact) {
    let connecting = connect(&shared, &route, &to);
    let result = with_timeout_or_else(limits::CONNECT_TIMEOUT, connecting, || {
        Err(Error::unavailable("no answer"))
    });
    let result = result.await;
    let mut state = lock(&route.state);
    state.is_connecting = false;
    if let Err(error) = result {
        log::info!(
            "node {}: failed to open a frame connection: {error}",
            to.node
        );
        state.queued.clear();
        state.not_before = Instant::now() + limits::BACKOFF_MIN;
    }
}

async fn connect(shared: &Arc<Shared>, route: &FrameRoute, to: &Contact) -> Result<()> {
    let peer = shared.known_peer(to);
    let peer = peer.ok_or_else(|| Error::unavailable("it is not a peer in this cluster"))?;
    let link = dial::get_or_connect(shared, &peer).await;
    let link = link.ok_or_else(|| Error::unavailable("it is unreachable"))?;
    // Discard the signal of an earlier connection.
    let _ = route.connected.1.try_recv();
    if link.dialed {
        return dial_either(shared, &peer, [to.addr, link.remote()]).await;
    }
    let streams = link.connection.open_bi().await;
    let (mut send, _receive) = streams.map_err(|e| Error::unavailable(e.to_string()))?;
    let sent = codec::write_hello(&mut send, link.version, StreamKind::Frames).await;
    sent.map_err(|fault| Error::unavailable(fault.to_string()))?;
    let _ = send.finish();
    let _ = route.connected.1.recv().await;
    Ok(())
}

/// Handles a dial-back request from a node that cannot reach this one.
pub(crate) async fn dial_back(shared: &Arc<Shared>, link: &Link) {
    let address = link.remote();
    let contact = Contact {
        node: link.node.clone(),
        addr: address,
    };
    let Some(peer) = shared.known_peer(&contact) else {
        return;
    };
    if let Err(error) = dial_either(shared, &peer, [address; 2]).await {
        log::info!(
            "node {}: failed to open a frame connection: {error}",
            link.node
        );
    }
}

/// Dials a node at the first address, then at the second if that fails.
async fn dial_either(shared: &Arc<Shared>, peer: &PeerEntry, addrs: [SocketAddr; 2]) -> Result<()> {
    let tls_state = shared.tls();
    let tls_state = tls_state.ok_or_else(|| Error::unavailable("this node is in no cluster"))?;
    let dial = |addr: SocketAddr| {
        let config = tls_state.frames.client.clone();
        dial::handshake(shared, config, addr, peer.node.as_str())
    };
    let [first, second] = addrs;
    let result = match dial(first).await {
        Err(_) if second != first => dial(second).await,
        result => result,
    };
    register(shared, result?);
    Ok(())
}

/// Registers an incoming or outgoing frame connection.
pub(crate) fn register(shared: &Arc<Shared>, connection: Connection) {
    let from = socket::remote(&connection);
    let Some(chain) = tls::peer_chain(&connection).map(Arc::new) else {
        return close(&connection, CloseCode::Violation, "no certificate");
    };
    let node = match Certificate::parse(&chain.leaf) {
        Ok(certificate) => certificate.node,
        Err(error) => return log::warn!("{from}: {error}"),
    };
    let is_trusted = shared.members().is_trusted(&node, &chain);
    if !is_trusted || node == shared.node {
        return close(&connection, CloseCode::Removed, "not welcome");
    }
    let route = shared.frames.route(&node);
    let mut state = lock(&route.state);
    if state.open.len() >= limits::FRAMES_CONNECTIONS_MAX {
        // The peer opened a newer connection and has probably lost the oldest.
        let oldest = state.open.remove(0);
        close(&oldest.connection, CloseCode::Replaced, "replaced");
    }
    log::debug!("node {node}: established a connection for frames with {from}");
    for (vni, frame) in std::mem::take(&mut state.queued) {
        route.send(&connection, vni, &[[&frame[..], &[]]]);
    }
    state.open.push(FrameConnection {
        connection: connection.clone(),
        chain,
    });
    drop(state);
    let _ = route.connected.0.try_send(());
    skep_base::threads::spawn(receive_frames(shared.clone(), route, node, connection)).detach();
}

/// Waits for a datagram, and returns it with those that have already arrived behind it. Returns
/// `None` once the connection is closed.
async fn next_batch(connection: &Connection) -> Option<Vec<Bytes>> {
    let mut batch = vec![connection.read_datagram().await.ok()?];
    while batch.len() < limits::FRAMES_BATCH_MAX
        && let Some(Ok(datagram)) = poll_once(connection.read_datagram()).await
    {
        batch.push(datagram);
    }
    Some(batch)
}

/// Delivers received frames until the connection closes.
async fn receive_frames(
    shared: Arc<Shared>,
    route: Arc<FrameRoute>,
    node: NodeId,
    connection: Connection,
) {
    let mut reader = Reader::default();
    while let Some(batch) = next_batch(&connection).await {
        let mut frames = Vec::with_capacity(batch.len());
        for datagram in &batch {
            match reader.read(datagram) {
                Ok(frame) => frames.extend(frame),
                Err(fault) => {
                    log::warn!("node {node}: {fault}; connection closed");
                    close(&connection, CloseCode::Violation, &fault.to_string());
                }
            }
        }
        (shared.frames.on_frame)(&node, &frames);
    }
    let path = connection.stats().path;
    let sent = path.sent_packets;
    let lost = path.lost_packets;
    log::debug!("node {node}: frame connection closed: {lost} of {sent} packets lost, {path:?}");
    let id = connection.stable_id();
    let mut state = lock(&route.state);
    state.open.retain(|open| open.connection.stable_id() != id);
}
