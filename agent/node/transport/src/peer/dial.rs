//! Outgoing connections: dials on demand and retries with backoff.

use super::bidi_stream::{Stream, StreamGuard};
use super::connection::{CloseCode, Link, LinkParams, close, is_expiry, is_removal};
use super::{PeerEntry, sleep_until};
use crate::channel::codec;
use crate::identity::Certificate;
use crate::{Event, Shared, limits, random_byte, tls};
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_control::wire::{Contact, StreamKind};
use smol::Timer;
use smol::future::or;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Starts dialing a node if something is waiting for it and no connection or dial exists.
pub(crate) fn start_if_needed(shared: &Arc<Shared>, peer: &Arc<PeerEntry>) {
    let mut state = peer.state();
    if state.dial.is_running || state.link.is_some() || !state.needs_connection() {
        return;
    }
    state.dial.is_running = true;
    skep_base::threads::spawn(run(shared.clone(), peer.clone())).detach();
}

/// Dials until a connection exists or nothing is waiting for one.
async fn run(shared: Arc<Shared>, peer: Arc<PeerEntry>) {
    loop {
        let not_before = peer.state().dial.not_before;
        sleep_until(not_before).await;
        let address = {
            let mut state = peer.state();
            if state.link.is_some() || !state.needs_connection() {
                state.dial.is_running = false;
                return;
            }
            state.dial.next_address()
        };
        match connect(&shared, &peer, address).await {
            Ok(link) => {
                peer.state().dial.is_running = false;
                shared.register(link).await;
                return;
            }
            Err(error) => {
                let mut state = peer.state();
                if state.dial.failures == 0 {
                    log::info!("cannot connect to node {} at {address}: {error}", peer.node);
                }
                state.dial.record_failure(random_byte());
                shared.trigger_mdns(state.dial.failures);
                if state.link.is_none() {
                    state.drop_queued();
                }
            }
        }
    }
}

/// Replaces, in the background, a connection that was made with an older certificate. The old one
/// is used until the new one is ready.
pub(crate) fn spawn_redial(shared: &Arc<Shared>, peer: &Arc<PeerEntry>) {
    // Boxed because this is recursive: the new connection may need replacing too.
    let redial: Pin<Box<dyn Future<Output = ()> + Send>> =
        Box::pin(redial(shared.clone(), peer.clone()));
    skep_base::threads::spawn(redial).detach();
}

/// Tries for as long as the old connection lasts, because nothing else would show the peer the new
/// certificate. The peer may refuse it until it trusts a new CA, or has renewed its own.
async fn redial(shared: Arc<Shared>, peer: Arc<PeerEntry>) {
    let number = peer.state().dial.begin_redial();
    let Some(link) = peer.link() else {
        return;
    };
    // If another connection with the old certificate replaces this one, it gets a task of its own.
    let is_wanted = || {
        let is_latest = peer.state().dial.latest_redial == number;
        is_latest
            && link.is_current()
            && link.connection.close_reason().is_none()
            && shared.tls().is_some_and(|tls| tls.leaf != link.local_cert)
    };
    let mut backoff = Backoff::new(limits::BACKOFF_MIN, limits::REDIAL_BACKOFF_MAX);
    let mut pause = Duration::ZERO;
    while is_wanted() {
        // The peer must not treat this as a simultaneous dial.
        let earliest = Instant::now().max(link.established + limits::SIMULTANEOUS_DIAL);
        let jitter = Duration::from_millis(u64::from(random_byte()));
        let closed = async {
            link.connection.closed().await;
        };
        or(sleep_until(earliest + pause + jitter), closed).await;
        if !is_wanted() {
            return;
        }
        match connect(&shared, &peer, link.remote()).await {
            // It may still lose the tie-break for simultaneous dials.
            Ok(link) => shared.register(link).await,
            Err(error) if pause.is_zero() => {
                log::info!("node {}: failed to reconnect: {error}", peer.node);
            }
            Err(_) => {}
        }
        pause = backoff.next_pause();
    }
}

async fn connect(shared: &Arc<Shared>, peer: &PeerEntry, address: SocketAddr) -> Result<Arc<Link>> {
    let tls_state = shared.tls();
    let tls_state = tls_state.ok_or_else(|| Error::unavailable("this node is in no cluster"))?;
    let config = tls_state.client.clone();
    let began = Instant::now();
    let connection = handshake(shared, config, address, peer.node.as_str()).await?;
    let chain = tls::peer_chain(&connection);
    let chain = chain.ok_or_else(|| Error::internal("the peer did not present a certificate"))?;
    new_link(connection, &chain, tls_state.leaf.clone(), true, began)
}

/// Creates a link from a connection whose certificates TLS has verified.
pub(crate) fn new_link(
    connection: Connection,
    chain: &tls::PeerCertChain,
    local_cert: Arc<CertificateDer<'static>>,
    dialed: bool,
    began: Instant,
) -> Result<Arc<Link>> {
    let certificate = Certificate::parse(&chain.leaf)?;
    Ok(Link::new(LinkParams {
        connection,
        node: certificate.node,
        role: certificate.role,
        local_role: Certificate::parse(&local_cert)?.role,
        local_cert,
        dialed,
        began,
    }))
}

/// Connects and waits for the server's HANDSHAKE_DONE. In TLS 1.3 the server verifies the client's
/// certificate only after the client has finished its handshake.
pub(crate) async fn handshake(
    shared: &Shared,
    config: quinn::ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<Connection> {
    let connecting = shared.endpoint.connect_with(config, address, name);
    let mut connecting = connecting.map_err(|e| Error::unavailable(e.to_string()))?;
    let no_answer = || Error::unavailable("no answer");
    let connected = async {
        let answer = with_timeout(
            shared.slowed(limits::HANDSHAKE_TIMEOUT),
            connecting.handshake_data(),
        )
        .await;
        answer
            .ok_or_else(no_answer)?
            .map_err(|e| handshake_error(shared, name, &e))?;
        let connection = connecting
            .await
            .map_err(|e| handshake_error(shared, name, &e))?;
        let finished = Instant::now();
        while connection.stats().frame_rx.handshake_done == 0 {
            if let Some(error) = connection.close_reason() {
                return Err(handshake_error(shared, name, &error));
            }
            let pause = CONFIRM_POLL_MIN.max(finished.elapsed() / 2);
            skep_base::reactor::Timer::at(Instant::now() + pause).await;
        }
        Ok(connection)
    };
    with_timeout(shared.slowed(limits::SLOW_HANDSHAKE_TIMEOUT), connected)
        .await
        .ok_or_else(no_answer)?
}

/// First poll interval for HANDSHAKE_DONE. It arrives one round trip after the handshake, and quinn has
/// no API to wait for it.
const CONFIRM_POLL_MIN: Duration = Duration::from_millis(2);

fn handshake_error(shared: &Shared, name: &str, error: &ConnectionError) -> Error {
    // If the queue is full, the next attempt sends the event again.
    if is_removal(error) {
        let _ = shared
            .events
            .try_send(Event::RejectedAsRemoved(name.into()));
    } else if is_expiry(error) {
        let _ = shared
            .events
            .try_send(Event::RejectedAsExpired(name.into()));
    }
    Error::unavailable(error.to_string())
}

/// Opens a bidirectional stream to a node, connecting first if necessary.
pub(crate) async fn open(shared: &Arc<Shared>, to: &Contact, kind: StreamKind) -> Result<Stream> {
    let unreachable = |reason: &str| {
        Error::unavailable(format!(
            "node {} at {} cannot be reached: {reason}",
            to.node, to.addr
        ))
    };
    let peer = shared.peer(to);
    let peer = peer.ok_or_else(|| unreachable("it is not a peer in this cluster"))?;
    let opened = async {
        let link = get_or_connect(shared, &peer).await;
        let link = link.ok_or_else(|| unreachable("no answer"))?;
        let guard = StreamGuard::new(link.clone());
        let streams = link.connection.open_bi().await;
        let (mut send, receive) = streams.map_err(|e| unreachable(&e.to_string()))?;
        if matches!(kind, StreamKind::Round | StreamKind::Point) {
            let _ = send.set_priority(limits::IMAGE_PRIORITY);
        }
        let hello = codec::write_hello(&mut send, link.version, kind).await;
        hello.map_err(|error| unreachable(&error.to_string()))?;
        Ok(Stream::new(send, receive, guard))
    };
    or(opened, async {
        Timer::after(limits::CONNECT_TIMEOUT).await;
        Err(unreachable("no answer"))
    })
    .await
}

/// Returns the connection to a node. If there is none, waits for one dial attempt.
pub(crate) async fn get_or_connect(
    shared: &Arc<Shared>,
    peer: &Arc<PeerEntry>,
) -> Option<Arc<Link>> {
    if let Some(link) = peer.link().filter(|link| link.is_idle()) {
        // Probe first, so that a connection that the peer has lost fails here and not in use.
        link.is_alive(limits::PROBE_TIMEOUT).await;
    }
    let waiting = {
        let mut state = peer.state();
        if let Some(link) = &state.link
            && link.connection.close_reason().is_none()
        {
            return Some(link.clone());
        }
        state.waiters.retain(|waiting| !waiting.is_closed());
        if state.waiters.len() >= limits::WAITING_MAX {
            return None;
        }
        let (sender, waiting) = smol::channel::bounded(1);
        state.waiters.push(sender);
        waiting
    };
    start_if_needed(shared, peer);
    waiting.recv().await.ok()
}

/// Closes a connection normally.
pub(crate) fn close_normally(connection: &Connection) {
    close(connection, CloseCode::Done, "done");
}
