//! One connection to an authenticated peer.
//!
//! One task drives the connection: it runs a writer for each channel and accepts incoming streams
//! and datagrams. Each stream that the peer opens gets its own task, up to the stream limit.

use super::bidi_stream::{Stream, StreamGuard};
use super::{PeerEntry, channels, superseded};
use crate::channel::codec::{self, FrameError, StreamCode};
use crate::quic::path_mtu::PathMtu;
use crate::quic::socket;
use crate::{Event, Shared, join, limits, overlay_datagrams, tls};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, TransportErrorCode, VarInt};
use rustls::pki_types::CertificateDer;
use skep_control::wire::{Channel, Peer, StreamKind, TransportEvent};
use skep_model::{NodeId, NodeRole};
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
pub(crate) enum CloseCode {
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
    Unresponsive = 6,
    /// This node left the cluster.
    Left = 7,
    /// The exchange is complete.
    Done = 8,
    /// Two nodes have the same key.
    DuplicateKey = 9,
}

/// Closes a connection; the text is for the other side's log.
pub(crate) fn close(connection: &Connection, code: CloseCode, reason: &str) {
    /// Fits in one packet.
    const TEXT_MAX: usize = 256;
    let text = reason.as_bytes();
    let text = text.get(..TEXT_MAX).unwrap_or(text);
    connection.close(VarInt::from_u32(code as u32), text);
}

/// Returns true if the peer closed the connection because this node is no longer a member.
pub(crate) fn is_removal(reason: &ConnectionError) -> bool {
    /// The TLS alert sent for the certificate of a removed node.
    const CERTIFICATE_REVOKED: u8 = 44;
    match reason {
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
pub(super) fn is_expiry(reason: &ConnectionError) -> bool {
    /// The TLS alert `certificate_expired`.
    const CERTIFICATE_EXPIRED: u8 = 45;
    matches!(reason, ConnectionError::ConnectionClosed(close)
        if close.error_code == TransportErrorCode::crypto(CERTIFICATE_EXPIRED))
}

/// Returns the close reason for a node whose key is already in use at `first`.
/// [`parse_duplicate_reason`] parses it.
pub(crate) fn duplicate_reason(first: SocketAddr) -> String {
    format!("this node is at {first} already, with the same key")
}

/// Returns the address of the other node with this node's key, if the peer rejected this node as a
/// duplicate.
pub(crate) fn parse_duplicate_reason(reason: &ConnectionError) -> Option<SocketAddr> {
    let ConnectionError::ApplicationClosed(close) = reason else {
        return None;
    };
    let text = str::from_utf8(&close.reason).ok()?;
    let is_duplicate = close.error_code == VarInt::from_u32(CloseCode::DuplicateKey as u32);
    let mut words = text.split(' ').filter(|_| is_duplicate);
    words.find_map(|word| word.parse().ok())
}

/// A connection to an authenticated peer.
pub(crate) struct Link {
    pub(crate) connection: Connection,
    /// The negotiated protocol version.
    pub(crate) version: u16,
    pub(crate) node: NodeId,
    pub(crate) role: NodeRole,
    /// The certificate that this node presented.
    pub(crate) local_cert: Arc<CertificateDer<'static>>,
    /// This node's role according to that certificate.
    pub(crate) local_role: NodeRole,
    /// Whether this node dialed.
    pub(crate) dialed: bool,
    /// When its handshake began.
    pub(super) began: Instant,
    pub(crate) established: Instant,
    /// Number of open bidirectional streams and large messages in flight. A replaced connection
    /// stays open until it is zero.
    pub(crate) streams: AtomicUsize,
    /// Allows only one large frame to be read at a time.
    pub(crate) large_in: Semaphore,
    pub(crate) large_out: Arc<Semaphore>,
    /// Send halves of the channel streams that the peer opened, kept until the channel has a
    /// message to send.
    pub(crate) reply_streams: Mutex<BTreeMap<Channel, SendStream>>,
    /// Set when another connection takes over.
    pub(super) superseded: OnceCell<()>,
    pub(crate) liveness: Mutex<Liveness>,
    pub(crate) path_mtu: Mutex<PathMtu>,
    /// The peer's address at the last check.
    last_addr: Mutex<SocketAddr>,
}

/// Counters for the periodic liveness check.
#[derive(Default)]
pub(crate) struct Liveness {
    pub(super) received: u64,
    pub(super) sent: u64,
    /// Number of checks since a packet was last received.
    pub(crate) idle_checks: u32,
    /// Since when sent data has gone without any response.
    pub(super) waiting_since: Option<Instant>,
}

/// Arguments for creating a link.
pub(super) struct LinkParams {
    pub(super) connection: Connection,
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    pub(super) local_cert: Arc<CertificateDer<'static>>,
    pub(super) local_role: NodeRole,
    pub(super) dialed: bool,
    pub(super) began: Instant,
}

impl Link {
    pub(super) fn new(params: LinkParams) -> Arc<Self> {
        let uni_limit = VarInt::from_u32(limits::UNI_STREAMS_MAX);
        params.connection.set_max_concurrent_uni_streams(uni_limit);
        let bi_limit = VarInt::from_u32(limits::BI_STREAMS_INITIAL);
        params.connection.set_max_concurrent_bi_streams(bi_limit);
        Arc::new(Self {
            version: tls::negotiated_version(&params.connection),
            last_addr: Mutex::new(socket::remote(&params.connection)),
            connection: params.connection,
            node: params.node,
            role: params.role,
            local_cert: params.local_cert,
            local_role: params.local_role,
            dialed: params.dialed,
            began: params.began,
            established: Instant::now(),
            streams: AtomicUsize::new(0),
            large_in: Semaphore::new(1),
            large_out: Arc::new(Semaphore::new(limits::LARGE_SENDS_MAX)),
            reply_streams: Mutex::default(),
            superseded: OnceCell::new(),
            liveness: Mutex::default(),
            path_mtu: Mutex::default(),
        })
    }

    pub(crate) fn peer(&self) -> Peer {
        Peer {
            node: self.node.clone(),
            role: self.role,
            addr: self.remote(),
        }
    }

    /// Returns the certificate chain that the peer presented.
    pub(crate) fn peer_chain(&self) -> Result<tls::PeerCertChain, rustls::Error> {
        tls::peer_chain(&self.connection).ok_or(rustls::Error::NoCertificatesPresented)
    }

    /// Returns the peer's current address.
    pub(crate) fn remote(&self) -> SocketAddr {
        socket::remote(&self.connection)
    }

    /// Returns true if the peer's address has changed since the last call.
    pub(super) fn has_moved(&self) -> bool {
        let now = self.remote();
        std::mem::replace(&mut *crate::lock(&self.last_addr), now) != now
    }

    /// Marks this connection as replaced by another.
    pub(super) fn supersede(&self) {
        // It may already be set.
        let _ = self.superseded.try_set(());
    }

    pub(crate) fn is_current(&self) -> bool {
        !self.superseded.is_initialized()
    }

    /// Returns true if two nodes use the same key: the peer dialed although `old`, an earlier
    /// connection to a different address, is still alive.
    pub(crate) async fn is_duplicate_of(&self, old: &Self) -> bool {
        if self.dialed
            || old.established.elapsed() < limits::SIMULTANEOUS_DIAL
            || old.remote() == self.remote()
        {
            return false;
        }
        old.is_alive(limits::PROBE_TIMEOUT).await
    }

    /// Returns true if nothing has been received for a long time. The peer may have lost power
    /// since.
    pub(crate) fn is_idle(&self) -> bool {
        crate::lock(&self.liveness).idle_checks >= limits::IDLE_CHECKS
    }

    /// Probes the peer. Returns true if it responds within `timeout`.
    pub(super) async fn is_alive(&self, timeout: Duration) -> bool {
        let probe = async {
            let mut stream = channels::open_uni(self, Channel::Gossip).await?;
            let _ = stream.finish();
            let acked = stream.stopped().await;
            acked.map_err(|e| FrameError::Closed(e.to_string()))
        };
        or(async { probe.await.is_ok() }, async {
            Timer::after(timeout).await;
            false
        })
        .await
    }

    /// Closes the connection because the peer's role may not open this kind of stream.
    fn reject_kind(&self, kind: StreamKind) {
        self.close_for_violation(&format!("a {:?} may not open {kind:?}", self.role));
    }

    /// Logs a protocol violation and closes the connection.
    pub(crate) fn close_for_violation(&self, reason: &str) {
        log::warn!(
            "node {} at {}: {reason}; connection closed",
            self.node,
            self.remote()
        );
        close(&self.connection, CloseCode::Violation, reason);
    }
}

/// Drives a connection until it closes.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<PeerEntry>, link: Arc<Link>) {
    let write = |channel| channels::write(&shared, &peer, &link, channel);
    let writers = zip(
        zip(write(Channel::Consensus), write(Channel::Control)),
        zip(write(Channel::Gossip), write(Channel::Sync)),
    );
    let readers = zip(
        accept_uni_streams(&shared, &link),
        zip(
            accept_bi_streams(&shared, &link),
            read_datagrams(&shared, &link),
        ),
    );
    let work = zip(writers, zip(readers, linger(&link)));
    let ended = async {
        let reason = link.connection.closed().await;
        log::debug!("node {}: connection ended: {reason}", link.node);
        // Match the output type of `work`. Wrapping `work` would store that future twice.
        Default::default()
    };
    or(ended, work).await;
    shared.on_closed(&peer, &link).await;
}

/// Closes a replaced connection once it has no active streams.
async fn linger(link: &Link) {
    superseded(link).await;
    // Keep probing: a restarted peer has lost this connection, and a stream that only reads would
    // never notice.
    while Box::pin(link.is_alive(limits::DEAD_PEER_TIMEOUT)).await {
        Timer::after(limits::LINGER).await;
        if link.streams.load(Ordering::Relaxed) == 0 {
            return close(&link.connection, CloseCode::Replaced, "replaced");
        }
    }
    close(&link.connection, CloseCode::Unresponsive, "no answer");
}

async fn read_datagrams(shared: &Shared, link: &Link) {
    while let Ok(bytes) = link.connection.read_datagram().await {
        let from = link.peer();
        let bytes = bytes.to_vec();
        shared
            .notify_engine(TransportEvent::Datagram { from, bytes })
            .await;
    }
}

async fn accept_uni_streams(shared: &Arc<Shared>, link: &Arc<Link>) {
    while let Ok(mut stream) = link.connection.accept_uni().await {
        let shared = shared.clone();
        let link = link.clone();
        skep_base::threads::spawn(async move {
            match codec::read_hello(&mut stream).await {
                Ok(kind) if !kind.may_open(Some(link.role)) => link.reject_kind(kind),
                Ok(StreamKind::Messages(channel)) => {
                    channels::spawn_reader(&shared, &link, channel, stream)
                }
                Ok(kind) => {
                    link.close_for_violation(&format!("{kind:?} requires a bidirectional stream"))
                }
                Err(error) => handle_stream_error(&link, None, &mut stream, error),
            }
        })
        .detach();
    }
}

async fn accept_bi_streams(shared: &Arc<Shared>, link: &Arc<Link>) {
    let mut opened = 0_u32;
    while let Ok((send, receive)) = link.connection.accept_bi().await {
        opened = opened.saturating_add(1);
        if opened == limits::BI_CHANNELS + 1 {
            let all = VarInt::from_u32(limits::BI_STREAMS_MAX);
            link.connection.set_max_concurrent_bi_streams(all);
        }
        let shared = shared.clone();
        let link = link.clone();
        skep_base::threads::spawn(async move { serve(&shared, link, send, receive).await })
            .detach();
    }
}

async fn serve(
    shared: &Arc<Shared>,
    link: Arc<Link>,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let guard = StreamGuard::new(link.clone());
    match codec::read_hello(&mut receive).await {
        Ok(kind) if !kind.may_open(Some(link.role)) => link.reject_kind(kind),
        Ok(StreamKind::Exchange(channel)) => {
            channels::accept_bi(shared, &link, channel, (send, receive)).await;
        }
        Ok(StreamKind::Api) => {
            let stream = Stream::new(send, receive, guard);
            let from = link.peer();
            shared.emit(Event::Api { from, stream }).await;
        }
        Ok(StreamKind::File) => {
            let stream = Stream::new(send, receive, guard);
            let from = link.peer();
            shared.emit(Event::File { from, stream }).await;
        }
        Ok(StreamKind::Image) => {
            // Control traffic has priority over image transfers.
            let _ = send.set_priority(limits::IMAGE_PRIORITY);
            let stream = Stream::new(send, receive, guard);
            let from = link.peer();
            shared.emit(Event::Image { from, stream }).await;
        }
        Ok(StreamKind::Round) => {
            let stream = Stream::new(send, receive, guard);
            let from = link.peer();
            shared.emit(Event::Round { from, stream }).await;
        }
        Ok(StreamKind::Point) => {
            let _ = send.set_priority(limits::IMAGE_PRIORITY);
            let stream = Stream::new(send, receive, guard);
            let from = link.peer();
            shared.emit(Event::Point { from, stream }).await;
        }
        Ok(StreamKind::Join) => {
            let from = link.remote();
            if let Err(error) = join::serve(shared, from, &mut send, &mut receive).await {
                handle_stream_error(&link, Some(&mut send), &mut receive, error);
            }
        }
        Ok(StreamKind::Frames) => overlay_datagrams::dial_back(shared, &link).await,
        Ok(kind) => link.close_for_violation(&format!("{kind:?} requires a unidirectional stream")),
        Err(error) => handle_stream_error(&link, Some(&mut send), &mut receive, error),
    }
}

/// Handles a fault on a stream. Aborts the stream, or closes the connection if the fault is a
/// protocol violation.
pub(crate) fn handle_stream_error(
    link: &Link,
    send: Option<&mut SendStream>,
    receive: &mut RecvStream,
    error: FrameError,
) {
    match error {
        FrameError::Closed(_) => {
            let _ = receive.stop(VarInt::from_u32(StreamCode::Cancelled as u32));
        }
        error => match error.stream_code() {
            Some(code) => {
                log::warn!("node {}: refused {error}", link.node);
                let _ = receive.stop(code);
                if let Some(send) = send {
                    let _ = send.reset(code);
                }
            }
            None => link.close_for_violation(&error.to_string()),
        },
    }
}
