//! One connection to an authenticated peer.
//!
//! One task drives the connection: it runs a writer for each lane and accepts incoming streams and
//! datagrams. Each stream that the peer opens gets its own task, up to the stream limit.

use super::frame::{self, Fault, StreamCode};
use super::limits;
use super::path_mtu::Width;
use super::peers::{Slot, superseded};
use super::stream::{Held, Stream};
use super::{Event, Shared, frames, join, lanes, socket, tls};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, TransportErrorCode, VarInt};
use rustls::pki_types::CertificateDer;
use skep_control::model::{NodeId, NodeRole};
use skep_control::wire::{Heard, Kind, Lane, Peer};
use smol::Timer;
use smol::future::{or, zip};
use smol::lock::{OnceCell, Semaphore};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Why a connection was closed. The peer receives this code and a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum CloseCode {
    Stopping = 0,
    /// Another connection between the two nodes is used.
    Replaced = 1,
    /// The peer is no longer a member.
    Removed = 2,
    /// The peer sent invalid or unauthorized data.
    Violation = 3,
    /// Too much data is queued; the peer should reconnect.
    Overflow = 4,
    Busy = 5,
    Silent = 6,
    /// This node left the cluster.
    Left = 7,
    /// The exchange is complete.
    Done = 8,
    /// Two nodes have the same key.
    Copy = 9,
}

/// Closes a connection; the text is for the other side's log.
pub(super) fn close(connection: &Connection, code: CloseCode, why: &str) {
    /// Fits in one packet.
    const TEXT_MAX: usize = 256;
    let text = why.as_bytes();
    let text = text.get(..TEXT_MAX).unwrap_or(text);
    connection.close(VarInt::from_u32(code as u32), text);
}

/// Returns true if the peer closed the connection because this node is no longer a member.
pub(super) fn is_removal(why: &ConnectionError) -> bool {
    /// The TLS alert sent for the certificate of a removed node.
    const CERTIFICATE_REVOKED: u8 = 44;
    match why {
        ConnectionError::ApplicationClosed(close) => {
            close.error_code == VarInt::from_u32(CloseCode::Removed as u32)
        }
        ConnectionError::ConnectionClosed(close) => {
            close.error_code == TransportErrorCode::crypto(CERTIFICATE_REVOKED)
        }
        _ => false,
    }
}

/// Returns true if the peer closed the connection because this node's certificate has expired.
pub(super) fn is_expiry(why: &ConnectionError) -> bool {
    /// The TLS alert `certificate_expired`.
    const CERTIFICATE_EXPIRED: u8 = 45;
    matches!(why, ConnectionError::ConnectionClosed(close)
        if close.error_code == TransportErrorCode::crypto(CERTIFICATE_EXPIRED))
}

/// Returns the close reason for a node whose key is already in use at `first`. [`first_of_copies`]
/// parses it.
pub(super) fn copy_text(first: SocketAddr) -> String {
    format!("this node is at {first} already, with the same key")
}

/// Returns the address of the other node with this node's key, if the peer rejected this node as a
/// duplicate.
pub(super) fn first_of_copies(why: &ConnectionError) -> Option<SocketAddr> {
    let ConnectionError::ApplicationClosed(close) = why else {
        return None;
    };
    let text = str::from_utf8(&close.reason).ok()?;
    let is_so = close.error_code == VarInt::from_u32(CloseCode::Copy as u32);
    let mut words = text.split(' ').filter(|_| is_so);
    words.find_map(|word| word.parse().ok())
}

/// A connection to an authenticated peer.
pub(super) struct Link {
    pub(super) connection: Connection,
    /// The negotiated protocol version.
    pub(super) version: u16,
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    /// The certificate that this node presented.
    pub(super) own: Arc<CertificateDer<'static>>,
    /// This node's role according to that certificate.
    pub(super) own_role: NodeRole,
    /// Whether this node dialed.
    pub(super) dialed: bool,
    pub(super) since: Instant,
    /// Number of open bidirectional streams and large messages in flight. A replaced connection
    /// stays open until it is zero.
    pub(super) streams: AtomicUsize,
    /// Allows only one large frame to be read at a time.
    pub(super) large_in: Semaphore,
    pub(super) large_out: Arc<Semaphore>,
    /// Send halves of the lane streams that the peer opened, kept until the lane has a message to
    /// send.
    pub(super) answers: Mutex<BTreeMap<Lane, SendStream>>,
    /// Set when another connection takes over.
    pub(super) superseded: OnceCell<()>,
    pub(super) pulse: Mutex<Pulse>,
    pub(super) width: Mutex<Width>,
    /// The peer's address at the last check.
    at: Mutex<SocketAddr>,
}

/// Counters for the periodic liveness check.
#[derive(Default)]
pub(super) struct Pulse {
    pub(super) received: u64,
    pub(super) sent: u64,
    /// Number of checks since a packet was last received.
    pub(super) quiet: u32,
    /// Since when sent data has gone without any response.
    pub(super) waiting_since: Option<Instant>,
}

/// Arguments for creating a link.
pub(super) struct Made {
    pub(super) connection: Connection,
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    pub(super) own: Arc<CertificateDer<'static>>,
    pub(super) own_role: NodeRole,
    pub(super) dialed: bool,
}

impl Link {
    pub(super) fn new(made: Made) -> Arc<Self> {
        let one_way = VarInt::from_u32(limits::STREAMS_ONE_WAY);
        made.connection.set_max_concurrent_uni_streams(one_way);
        let both_ways = VarInt::from_u32(limits::STREAMS_AT_FIRST);
        made.connection.set_max_concurrent_bi_streams(both_ways);
        Arc::new(Self {
            version: tls::version(&made.connection),
            at: Mutex::new(socket::remote(&made.connection)),
            connection: made.connection,
            node: made.node,
            role: made.role,
            own: made.own,
            own_role: made.own_role,
            dialed: made.dialed,
            since: Instant::now(),
            streams: AtomicUsize::new(0),
            large_in: Semaphore::new(1),
            large_out: Arc::new(Semaphore::new(limits::LARGE_AT_ONCE)),
            answers: Mutex::default(),
            superseded: OnceCell::new(),
            pulse: Mutex::default(),
            width: Mutex::default(),
        })
    }

    pub(super) fn peer(&self) -> Peer {
        Peer {
            node: self.node.clone(),
            role: self.role,
            addr: self.remote(),
        }
    }

    /// Returns the certificate chain that the peer presented.
    pub(super) fn shown(&self) -> Result<tls::Shown, rustls::Error> {
        tls::peer(&self.connection).ok_or(rustls::Error::NoCertificatesPresented)
    }

    /// Returns the peer's current address.
    pub(super) fn remote(&self) -> SocketAddr {
        socket::remote(&self.connection)
    }

    /// Returns true if the peer's address has changed since the last call.
    pub(super) fn has_moved(&self) -> bool {
        let now = self.remote();
        std::mem::replace(&mut *super::lock(&self.at), now) != now
    }

    /// Marks this connection as replaced by another.
    pub(super) fn supersede(&self) {
        // It may already be set.
        let _ = self.superseded.try_set(());
    }

    pub(super) fn is_current(&self) -> bool {
        !self.superseded.is_initialized()
    }

    /// Returns true if two nodes use the same key: the peer dialed although `old`, an earlier
    /// connection to a different address, is still alive.
    pub(super) async fn is_copy_beside(&self, old: &Self) -> bool {
        if self.dialed || old.since.elapsed() < limits::AT_ONCE || old.remote() == self.remote() {
            return false;
        }
        old.is_alive(limits::ALIVE).await
    }

    /// Returns true if nothing has been received for a long time. The peer may have lost power
    /// since.
    pub(super) fn rests(&self) -> bool {
        super::lock(&self.pulse).quiet >= limits::REST_LOOKS
    }

    /// Probes the peer. Returns true if it responds within `patience`.
    pub(super) async fn is_alive(&self, patience: Duration) -> bool {
        let asked = async {
            let mut stream = lanes::open_one_way(self, Lane::Gossip).await?;
            let _ = stream.finish();
            let arrived = stream.stopped().await;
            arrived.map_err(|e| Fault::Gone(e.to_string()))
        };
        or(async { asked.await.is_ok() }, async {
            Timer::after(patience).await;
            false
        })
        .await
    }

    /// Closes the connection because the peer's role may not open this kind of stream.
    fn forbid(&self, kind: Kind) {
        self.accuse(&format!("a {:?} may not open {kind:?}", self.role));
    }

    /// Logs a protocol violation and closes the connection.
    pub(super) fn accuse(&self, why: &str) {
        log::warn!(
            "node {} at {}: {why}; connection closed",
            self.node,
            self.remote()
        );
        close(&self.connection, CloseCode::Violation, why);
    }
}

/// Drives a connection until it closes.
pub(super) async fn run(shared: Arc<Shared>, slot: Arc<Slot>, link: Arc<Link>) {
    let write = |lane| lanes::write(&shared, &slot, &link, lane);
    let writers = zip(
        zip(write(Lane::Consensus), write(Lane::Control)),
        zip(write(Lane::Gossip), write(Lane::Sync)),
    );
    let readers = zip(
        accept_one_way(&shared, &link),
        zip(accept_both_ways(&shared, &link), datagrams(&shared, &link)),
    );
    let work = zip(writers, zip(readers, linger(&link)));
    let ended = async {
        let why = link.connection.closed().await;
        log::debug!("node {}: connection ended: {why}", link.node);
        // Match the output type of `work`. Wrapping `work` would store that future twice.
        Default::default()
    };
    or(ended, work).await;
    shared.ended(&slot, &link).await;
}

/// Closes a replaced connection once it has no active streams.
async fn linger(link: &Link) {
    superseded(link).await;
    // Keep probing: a restarted peer has lost this connection, and a stream that only reads would
    // never notice.
    while Box::pin(link.is_alive(limits::SILENCE)).await {
        Timer::after(limits::LINGER).await;
        if link.streams.load(Ordering::Relaxed) == 0 {
            return close(&link.connection, CloseCode::Replaced, "replaced");
        }
    }
    close(&link.connection, CloseCode::Silent, "no answer");
}

async fn datagrams(shared: &Shared, link: &Link) {
    while let Ok(bytes) = link.connection.read_datagram().await {
        let (from, bytes) = (link.peer(), bytes.to_vec());
        shared.hear(Heard::Datagram { from, bytes }).await;
    }
}

async fn accept_one_way(shared: &Arc<Shared>, link: &Arc<Link>) {
    while let Ok(mut stream) = link.connection.accept_uni().await {
        let (shared, link) = (shared.clone(), link.clone());
        crate::threads::spawn(async move {
            match frame::read_hello(&mut stream).await {
                Ok(kind) if !kind.may_open(Some(link.role)) => link.forbid(kind),
                Ok(Kind::Messages(lane)) => lanes::listen(&shared, &link, lane, stream),
                Ok(kind) => link.accuse(&format!("{kind:?} requires a bidirectional stream")),
                Err(fault) => refuse(&link, None, &mut stream, fault),
            }
        })
        .detach();
    }
}

async fn accept_both_ways(shared: &Arc<Shared>, link: &Arc<Link>) {
    let mut opened = 0_u32;
    while let Ok((send, receive)) = link.connection.accept_bi().await {
        opened = opened.saturating_add(1);
        if opened == limits::EXCHANGES + 1 {
            let all = VarInt::from_u32(limits::STREAMS_BOTH_WAYS);
            link.connection.set_max_concurrent_bi_streams(all);
        }
        let (shared, link) = (shared.clone(), link.clone());
        crate::threads::spawn(async move { serve(&shared, link, send, receive).await }).detach();
    }
}

async fn serve(
    shared: &Arc<Shared>,
    link: Arc<Link>,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let held = Held::new(link.clone());
    match frame::read_hello(&mut receive).await {
        Ok(kind) if !kind.may_open(Some(link.role)) => link.forbid(kind),
        Ok(Kind::Exchange(lane)) => {
            lanes::accept_exchange(shared, &link, lane, (send, receive)).await;
        }
        Ok(Kind::Api) => {
            let stream = Stream::new(send, receive, held);
            let from = link.peer();
            shared.tell(Event::Api { from, stream }).await;
        }
        Ok(Kind::File) => {
            let stream = Stream::new(send, receive, held);
            let from = link.peer();
            shared.tell(Event::File { from, stream }).await;
        }
        Ok(Kind::Image) => {
            // Control traffic has priority over image transfers.
            let _ = send.set_priority(limits::IMAGE_PRIORITY);
            let stream = Stream::new(send, receive, held);
            let from = link.peer();
            shared.tell(Event::Image { from, stream }).await;
        }
        Ok(Kind::Join) => {
            let from = link.remote();
            if let Err(fault) = join::serve(shared, from, &mut send, &mut receive).await {
                refuse(&link, Some(&mut send), &mut receive, fault);
            }
        }
        Ok(Kind::Frames) => frames::asked(shared, &link).await,
        Ok(kind) => link.accuse(&format!("{kind:?} requires a unidirectional stream")),
        Err(fault) => refuse(&link, Some(&mut send), &mut receive, fault),
    }
}

/// Handles a fault on a stream. Aborts the stream, or closes the connection if the fault is a
/// protocol violation.
pub(super) fn refuse(
    link: &Link,
    send: Option<&mut SendStream>,
    receive: &mut RecvStream,
    fault: Fault,
) {
    match fault {
        Fault::Gone(_) => {
            let _ = receive.stop(VarInt::from_u32(StreamCode::Gone as u32));
        }
        fault => match fault.stream_code() {
            Some(code) => {
                log::warn!("node {}: refused {fault}", link.node);
                let _ = receive.stop(code);
                if let Some(send) = send {
                    let _ = send.reset(code);
                }
            }
            None => link.accuse(&fault.to_string()),
        },
    }
}
