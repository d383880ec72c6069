//! Tunnels the containers' overlay frames in QUIC datagrams on dedicated connections.
//!
//! ```text
//!   carry ──► is there a connection? ─yes─► datagrams ──► Landing of the other node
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

use super::link::{CloseCode, Link, close};
use super::peers::Slot;
use super::{Shared, dial, frame, limits, lock, socket, tls};
use crate::error::{Error, Result};
use crate::identity::Certificate;
use quinn::{Connection, ConnectionId, Incoming, SendDatagramError};
use skep_control::frames::{Reader, datagrams};
use skep_control::model::NodeId;
use skep_control::wire::{Contact, Kind};
use smol::Timer;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::or;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Callback for a received frame, with the sender and the VNI. It must not block.
pub(crate) type Landing = Arc<dyn Fn(&NodeId, u32, &[u8]) + Send + Sync>;

/// Prefix of the initial destination connection ID of a frame connection. The server must choose
/// its configuration before it can decrypt anything. This is only a hint; TLS determines the
/// protocol.
const MARK: &[u8] = b"frames";
/// Length of that connection ID in bytes. QUIC requires at least 8 unpredictable bytes.
const FIRST_ID_BYTES: usize = 16;

/// The frame connections to every node with which frames have been exchanged.
pub(super) struct Ways {
    landing: Landing,
    of: Mutex<BTreeMap<NodeId, Arc<Way>>>,
}

/// The frame connections to one node.
struct Way {
    /// Wrapping sequence number that distinguishes recent frames.
    number: AtomicU16,
    state: Mutex<State>,
    /// Signalled when a connection is established.
    came: (Sender<()>, Receiver<()>),
}

struct State {
    /// Open connections, oldest first. Frames are sent on the newest.
    open: Vec<Open>,
    /// (VNI, frame) pairs queued while connecting.
    waiting: VecDeque<(u32, Vec<u8>)>,
    is_sought: bool,
    not_before: Instant,
}

struct Open {
    connection: Connection,
    shown: Arc<tls::Shown>,
}

impl Ways {
    pub(super) fn new(landing: Landing) -> Self {
        Self {
            landing,
            of: Mutex::default(),
        }
    }

    fn way(&self, node: &NodeId) -> Arc<Way> {
        let mut ways = lock(&self.of);
        if let Some(way) = ways.get(node) {
            return way.clone();
        }
        let way = Arc::new(Way {
            number: AtomicU16::new(0),
            state: Mutex::new(State {
                open: Vec::new(),
                waiting: VecDeque::new(),
                is_sought: false,
                not_before: Instant::now(),
            }),
            came: bounded(1),
        });
        ways.insert(node.clone(), way.clone());
        way
    }

    /// Returns the number of frame connections to a node.
    #[cfg(test)]
    pub(super) fn count(&self, node: &NodeId) -> usize {
        let way = lock(&self.of).get(node).cloned();
        way.map_or(0, |way| lock(&way.state).open.len())
    }

    /// Closes the connections for which `is_cut` returns true, given the node and its certificate
    /// chain.
    pub(super) fn cut(&self, is_cut: impl Fn(&NodeId, &tls::Shown) -> bool) {
        let ways = lock(&self.of).clone();
        for (node, way) in ways {
            for open in &lock(&way.state).open {
                if is_cut(&node, &open.shown) {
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

/// Returns true if an incoming connection is a frame connection.
pub(super) fn is_for_frames(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(MARK)
}

/// Generates the initial destination connection ID for a frame connection.
pub(super) fn first_id() -> ConnectionId {
    let mut bytes = [0; FIRST_ID_BYTES];
    // If `getrandom` fails, two connections may collide, and one is then retried.
    let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    bytes
        .iter_mut()
        .zip(MARK)
        .for_each(|(to, byte)| *to = *byte);
    ConnectionId::new(&bytes)
}

pub(super) fn carry(shared: &Arc<Shared>, to: &Contact, vni: u32, frame: &[u8]) {
    let way = shared.frames.way(&to.node);
    let mut state = lock(&way.state);
    let mut open = state.open.iter().rev();
    if open.any(|open| way.send(&open.connection, vni, frame)) {
        return;
    }
    if state.not_before > Instant::now() {
        return;
    }
    if state.waiting.len() < limits::FRAMES_KEPT {
        state.waiting.push_back((vni, frame.to_vec()));
    }
    if !state.is_sought {
        state.is_sought = true;
        drop(state);
        crate::threads::spawn(seek(shared.clone(), way, to.clone())).detach();
    }
}

impl Way {
    /// Sends a frame. Returns false if the connection is closed.
    fn send(&self, connection: &Connection, vni: u32, frame: &[u8]) -> bool {
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        let Some(room) = connection.max_datagram_size() else {
            return connection.close_reason().is_none();
        };
        for datagram in datagrams(vni, frame, number, room) {
            match connection.send_datagram(datagram.into()) {
                Ok(()) => {}
                Err(SendDatagramError::ConnectionLost(_)) => return false,
                // The path MTU has just shrunk. The container will retransmit.
                Err(e) => log::debug!("dropped a frame on network {vni}: {e}"),
            }
        }
        true
    }
}

/// Establishes a frame connection to a node. On failure, drops the queued frames and backs off.
async fn seek(shared: Arc<Shared>, way: Arc<Way>, to: Contact) {
    let made = or(connect(&shared, &way, &to), async {
        Timer::after(limits::REACH).await;
        Err(Error::unavailable("no answer"))
    });
    let made = made.await;
    let mut state = lock(&way.state);
    state.is_sought = false;
    if let Err(error) = made {
        log::info!(
            "node {}: failed to open a frame connection: {error}",
            to.node
        );
        state.waiting.clear();
        state.not_before = Instant::now() + limits::BACKOFF_MIN;
    }
}

async fn connect(shared: &Arc<Shared>, way: &Way, to: &Contact) -> Result<()> {
    let slot = shared.known_slot(to);
    let slot = slot.ok_or_else(|| Error::unavailable("it is no other member"))?;
    let link = dial::reach(shared, &slot).await;
    let link = link.ok_or_else(|| Error::unavailable("it is not reached"))?;
    // Discard the signal of an earlier connection.
    let _ = way.came.1.try_recv();
    if link.dialed {
        return dial_one(shared, &slot, [to.addr, link.remote()]).await;
    }
    let streams = link.connection.open_bi().await;
    let (mut send, _receive) = streams.map_err(|e| Error::unavailable(e.to_string()))?;
    let asked = frame::write_hello(&mut send, link.version, Kind::Frames).await;
    asked.map_err(|fault| Error::unavailable(fault.to_string()))?;
    let _ = send.finish();
    let _ = way.came.1.recv().await;
    Ok(())
}

/// Handles a dial-back request from a node that cannot reach this one.
pub(super) async fn asked(shared: &Arc<Shared>, link: &Link) {
    let address = link.remote();
    let contact = Contact {
        node: link.node.clone(),
        addr: address,
    };
    let Some(slot) = shared.known_slot(&contact) else {
        return;
    };
    if let Err(error) = dial_one(shared, &slot, [address; 2]).await {
        log::info!(
            "node {}: failed to open a frame connection: {error}",
            link.node
        );
    }
}

/// Dials a node at the first address, then at the second if that fails.
async fn dial_one(shared: &Arc<Shared>, slot: &Slot, places: [SocketAddr; 2]) -> Result<()> {
    let standing = shared.standing();
    let standing = standing.ok_or_else(|| Error::unavailable("this node is in no cluster"))?;
    let dial = |place: SocketAddr| {
        let config = standing.frames.client.clone();
        dial::handshake(shared, config, place, slot.node.as_str())
    };
    let [first, second] = places;
    let made = match dial(first).await {
        Err(_) if second != first => dial(second).await,
        made => made,
    };
    take(shared, made?);
    Ok(())
}

/// Registers an incoming or outgoing frame connection.
pub(super) fn take(shared: &Arc<Shared>, connection: Connection) {
    let from = socket::remote(&connection);
    let Some(shown) = tls::peer(&connection).map(Arc::new) else {
        return close(&connection, CloseCode::Violation, "no certificate");
    };
    let node = match Certificate::parse(&shown.leaf) {
        Ok(certificate) => certificate.node,
        Err(error) => return log::warn!("{from}: {error}"),
    };
    let is_welcome = shared.members().welcome(&node, &shown);
    if !is_welcome || node == shared.node {
        return close(&connection, CloseCode::Removed, "not welcome");
    }
    let way = shared.frames.way(&node);
    let mut state = lock(&way.state);
    if state.open.len() >= limits::FRAMES_CONNECTIONS_MAX {
        // The peer opened a newer connection and has probably lost the oldest.
        let oldest = state.open.remove(0);
        close(&oldest.connection, CloseCode::Replaced, "replaced");
    }
    log::debug!("node {node}: established a connection for frames with {from}");
    for (vni, frame) in std::mem::take(&mut state.waiting) {
        way.send(&connection, vni, &frame);
    }
    state.open.push(Open {
        connection: connection.clone(),
        shown,
    });
    drop(state);
    let _ = way.came.0.try_send(());
    crate::threads::spawn(land(shared.clone(), way, node, connection)).detach();
}

/// Delivers received frames until the connection closes.
async fn land(shared: Arc<Shared>, way: Arc<Way>, node: NodeId, connection: Connection) {
    let mut reader = Reader::default();
    while let Ok(datagram) = connection.read_datagram().await {
        match reader.read(&datagram) {
            Ok(Some(frame)) => (shared.frames.landing)(&node, frame.vni, &frame.bytes),
            Ok(None) => {}
            Err(fault) => {
                log::warn!("node {node}: {fault}; connection closed");
                close(&connection, CloseCode::Violation, &fault.to_string());
            }
        }
    }
    let path = connection.stats().path;
    let (sent, lost) = (path.sent_packets, path.lost_packets);
    log::debug!("node {node}: frame connection closed: {lost} of {sent} packets lost, {path:?}");
    let id = connection.stable_id();
    let mut state = lock(&way.state);
    state.open.retain(|open| open.connection.stable_id() != id);
}
