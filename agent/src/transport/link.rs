//! One connection to a proven peer, and all that flows on it.
//!
//! One task drives a connection: a writer for each lane, and what comes in.
//! Streams that the peer opened have a task each, as many as are allowed.

use super::frame::{self, Fault, StreamCode};
use super::limits;
use super::peers::{Slot, superseded};
use super::stream::{Held, Stream};
use super::width::Width;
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

/// Why a connection was closed; its other end sees the number and a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum CloseCode {
    Stopping = 0,
    /// Another connection between the two is used.
    Replaced = 1,
    /// The peer is no member any more.
    Removed = 2,
    /// What came cannot be, or may not.
    Violation = 3,
    /// Too much waits; begin anew.
    Overflow = 4,
    Busy = 5,
    Silent = 6,
    /// This node left the cluster.
    Left = 7,
    /// The conversation is over.
    Done = 8,
    /// Two nodes have the same key.
    Copy = 9,
}

/// Closes a connection; the text is for the other side's log.
pub(super) fn close(connection: &Connection, code: CloseCode, why: &str) {
    /// Fits one packet.
    const TEXT_MAX: usize = 256;
    let text = why.as_bytes();
    let text = text.get(..TEXT_MAX).unwrap_or(text);
    connection.close(VarInt::from_u32(code as u32), text);
}

/// Whether the other end says that this node is no member any more.
pub(super) fn is_removal(why: &ConnectionError) -> bool {
    /// TLS's alert for the certificate of somebody who was removed.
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

/// Whether the other end says that this node's certificate has run out.
pub(super) fn is_expiry(why: &ConnectionError) -> bool {
    /// TLS's alert for that.
    const CERTIFICATE_EXPIRED: u8 = 45;
    matches!(why, ConnectionError::ConnectionClosed(close)
        if close.error_code == TransportErrorCode::crypto(CERTIFICATE_EXPIRED))
}

/// What a board is told whose key another one has; see [`first_of_copies`].
pub(super) fn copy_text(first: SocketAddr) -> String {
    format!("this node is at {first} already, with the same key")
}

/// Where the first board with this node's key is, when the other end takes
/// this one for a copy.
pub(super) fn first_of_copies(why: &ConnectionError) -> Option<SocketAddr> {
    let ConnectionError::ApplicationClosed(close) = why else {
        return None;
    };
    let text = str::from_utf8(&close.reason).ok()?;
    let is_so = close.error_code == VarInt::from_u32(CloseCode::Copy as u32);
    let mut words = text.split(' ').filter(|_| is_so);
    words.find_map(|word| word.parse().ok())
}

/// A connection whose other end has proven who it is.
pub(super) struct Link {
    pub(super) connection: Connection,
    /// What both ends speak.
    pub(super) version: u16,
    pub(super) node: NodeId,
    pub(super) role: NodeRole,
    /// What this node has shown.
    pub(super) own: Arc<CertificateDer<'static>>,
    /// And thereby was to the other end.
    pub(super) own_role: NodeRole,
    /// Whether this node dialed.
    pub(super) dialed: bool,
    pub(super) since: Instant,
    /// Streams both ways, and large messages under way: a connection that was
    /// replaced waits for them.
    pub(super) streams: AtomicUsize,
    /// Frames that are large are read one at a time.
    pub(super) large_in: Semaphore,
    pub(super) large_out: Arc<Semaphore>,
    /// The own halves of lanes' streams that the other end has opened, until there
    /// is something to say on them.
    pub(super) answers: Mutex<BTreeMap<Lane, SendStream>>,
    /// Set when another connection takes over.
    pub(super) superseded: OnceCell<()>,
    pub(super) pulse: Mutex<Pulse>,
    pub(super) width: Mutex<Width>,
    /// Where the other end was at the last look.
    at: Mutex<SocketAddr>,
}

/// Signs of life, as seen by the watch.
#[derive(Default)]
pub(super) struct Pulse {
    pub(super) received: u64,
    pub(super) sent: u64,
    /// Looks since anything was received.
    pub(super) quiet: u32,
    /// Since when something sent has no answer.
    pub(super) waiting_since: Option<Instant>,
}

/// What a link is made of.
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

    /// What the other end has shown, as TLS keeps it.
    pub(super) fn shown(&self) -> Result<tls::Shown, rustls::Error> {
        tls::peer(&self.connection).ok_or(rustls::Error::NoCertificatesPresented)
    }

    /// Where the other end is.
    pub(super) fn remote(&self) -> SocketAddr {
        socket::remote(&self.connection)
    }

    /// Whether the other end is somewhere else than at the last call.
    pub(super) fn has_moved(&self) -> bool {
        let now = self.remote();
        std::mem::replace(&mut *super::lock(&self.at), now) != now
    }

    /// Another connection is used from now on.
    pub(super) fn supersede(&self) {
        // Once is enough.
        let _ = self.superseded.try_set(());
    }

    pub(super) fn is_current(&self) -> bool {
        !self.superseded.is_initialized()
    }

    /// Whether the same key speaks from two places: the peer dialed although an
    /// older connection to somewhere else is alive, of which it knows nothing.
    pub(super) async fn is_copy_beside(&self, old: &Self) -> bool {
        if self.dialed || old.since.elapsed() < limits::AT_ONCE || old.remote() == self.remote() {
            return false;
        }
        old.is_alive(limits::ALIVE).await
    }

    /// Nothing was heard for long: the other end may have lost its power meanwhile.
    pub(super) fn rests(&self) -> bool {
        super::lock(&self.pulse).quiet >= limits::REST_LOOKS
    }

    /// Asks the other end for a sign of life.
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

    /// Closes it for a stream that is not for the peer's role.
    fn forbid(&self, kind: Kind) {
        self.accuse(&format!("a {:?} may not open {kind:?}", self.role));
    }

    /// Closes it for what the peer did.
    pub(super) fn accuse(&self, why: &str) {
        log::warn!(
            "node {} at {}: {why}; connection closed",
            self.node,
            self.remote()
        );
        close(&self.connection, CloseCode::Violation, why);
    }
}

/// Drives a connection to its end.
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
        // Of the type of `work`: a future around that one would hold it twice.
        Default::default()
    };
    or(ended, work).await;
    shared.ended(&slot, &link).await;
}

/// Closes a connection that was replaced, once nothing is under way on it.
async fn linger(link: &Link) {
    superseded(link).await;
    // A peer that was started anew knows nothing of it, and who only listens
    // on a stream would not hear that.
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
                Ok(kind) => link.accuse(&format!("{kind:?} is a stream both ways")),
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
            // What nodes say to each other goes first.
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
        Ok(kind) => link.accuse(&format!("{kind:?} is a stream one way")),
        Err(fault) => refuse(&link, Some(&mut send), &mut receive, fault),
    }
}

/// Ends a stream for what came on it, or the whole connection when no honest
/// peer would have sent it.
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
