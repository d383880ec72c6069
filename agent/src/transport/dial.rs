//! Outgoing connections: dials on demand and retries with backoff.

use super::link::{CloseCode, Link, Made, close, is_expiry, is_removal};
use super::peers::{Slot, until};
use super::stream::{Held, Stream};
use super::{Event, Shared, frame, limits, spread, tls};
use crate::error::{Error, Result};
use crate::identity::Certificate;
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use skep_control::wire::{Contact, Kind};
use smol::Timer;
use smol::future::or;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Starts dialing a node if something is waiting for it and no connection or dial exists.
pub(super) fn when_needed(shared: &Arc<Shared>, slot: &Arc<Slot>) {
    let mut state = slot.state();
    if state.dial.is_running || state.link.is_some() || !state.wants() {
        return;
    }
    state.dial.is_running = true;
    crate::threads::spawn(run(shared.clone(), slot.clone())).detach();
}

/// Dials until a connection exists or nothing is waiting for one.
async fn run(shared: Arc<Shared>, slot: Arc<Slot>) {
    loop {
        let not_before = slot.state().dial.not_before;
        until(not_before).await;
        let address = {
            let mut state = slot.state();
            if state.link.is_some() || !state.wants() {
                state.dial.is_running = false;
                return;
            }
            state.dial.address()
        };
        match connect(&shared, &slot, address).await {
            Ok(link) => {
                slot.state().dial.is_running = false;
                shared.take(link).await;
                return;
            }
            Err(error) => {
                let mut state = slot.state();
                if state.dial.failures == 0 {
                    log::info!("cannot connect to node {} at {address}: {error}", slot.node);
                }
                state.dial.failed(spread());
                shared.search(state.dial.failures);
                if state.link.is_none() {
                    state.give_up();
                }
            }
        }
    }
}

/// Maximum attempts to replace a connection. Each takes a handshake timeout if the peer does not
/// respond.
const AGAIN_MAX: usize = 8;

/// Replaces, in the background, a connection that was made with an older certificate. The old one
/// is used until the new one is ready.
pub(super) fn again_later(shared: &Arc<Shared>, slot: &Arc<Slot>) {
    // Boxed because this is recursive: the new connection may need replacing too.
    let again: Pin<Box<dyn Future<Output = ()> + Send>> =
        Box::pin(again(shared.clone(), slot.clone()));
    crate::threads::spawn(again).detach();
}

async fn again(shared: Arc<Shared>, slot: Arc<Slot>) {
    for _ in 0..AGAIN_MAX {
        let (Some(link), Some(standing)) = (slot.link(), shared.standing()) else {
            return;
        };
        if link.own == standing.leaf {
            return;
        }
        // Add jitter, and wait long enough that the peer does not treat this as a simultaneous
        // dial.
        let pause = limits::AT_ONCE + Duration::from_millis(u64::from(spread()));
        until(link.since.max(Instant::now() - limits::AT_ONCE) + pause).await;
        if !link.is_current() {
            // The connection that replaced it may also use the old certificate.
            continue;
        }
        match connect(&shared, &slot, link.remote()).await {
            // It may still lose the tie-break for simultaneous dials.
            Ok(link) => shared.take(link).await,
            // The old connection still works.
            Err(error) => log::info!("node {}: failed to reconnect: {error}", slot.node),
        }
    }
}

async fn connect(shared: &Arc<Shared>, slot: &Slot, address: SocketAddr) -> Result<Arc<Link>> {
    let standing = shared.standing();
    let standing = standing.ok_or_else(|| Error::unavailable("this node is in no cluster"))?;
    let config = standing.client.clone();
    let connection = handshake(shared, config, address, slot.node.as_str()).await?;
    let shown = tls::peer(&connection);
    let shown = shown.ok_or_else(|| Error::internal("the peer did not present a certificate"))?;
    link(connection, &shown, standing.leaf.clone(), true)
}

/// Creates a link from a connection whose certificates TLS has verified.
pub(super) fn link(
    connection: Connection,
    shown: &tls::Shown,
    own: Arc<CertificateDer<'static>>,
    dialed: bool,
) -> Result<Arc<Link>> {
    let certificate = Certificate::parse(&shown.leaf)?;
    Ok(Link::new(Made {
        connection,
        node: certificate.node,
        role: certificate.role,
        own_role: Certificate::parse(&own)?.role,
        own,
        dialed,
    }))
}

/// Connects and waits for the server's HANDSHAKE_DONE. In TLS 1.3 the server verifies the client's
/// certificate only after the client has finished its handshake.
pub(super) async fn handshake(
    shared: &Shared,
    config: quinn::ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<Connection> {
    let connecting = shared.endpoint.connect_with(config, address, name);
    let connecting = connecting.map_err(|e| Error::unavailable(e.to_string()))?;
    let made = async {
        let connection = connecting.await.map_err(|e| failure(shared, name, &e))?;
        while connection.stats().frame_rx.handshake_done == 0 {
            if let Some(error) = connection.close_reason() {
                return Err(failure(shared, name, &error));
            }
            Timer::after(CONSENT_POLL).await;
        }
        Ok(connection)
    };
    or(made, async {
        Timer::after(limits::HANDSHAKE).await;
        Err(Error::unavailable("no answer"))
    })
    .await
}

/// Poll interval for HANDSHAKE_DONE. It arrives one round trip after the handshake, and quinn has
/// no API to wait for it.
const CONSENT_POLL: Duration = Duration::from_millis(2);

fn failure(shared: &Shared, name: &str, error: &ConnectionError) -> Error {
    // If the queue is full, the next attempt sends the event again.
    if is_removal(error) {
        let _ = shared.events.try_send(Event::Unwelcome(name.into()));
    } else if is_expiry(error) {
        let _ = shared.events.try_send(Event::Expired(name.into()));
    }
    Error::unavailable(error.to_string())
}

/// Opens a bidirectional stream to a node, connecting first if necessary.
pub(super) async fn open(shared: &Arc<Shared>, to: &Contact, kind: Kind) -> Result<Stream> {
    let unreachable = |why: &str| {
        Error::unavailable(format!(
            "node {} at {} cannot be reached: {why}",
            to.node, to.addr
        ))
    };
    let slot = shared.slot(to);
    let slot = slot.ok_or_else(|| unreachable("it is no other member of this cluster"))?;
    let opened = async {
        let link = reach(shared, &slot).await;
        let link = link.ok_or_else(|| unreachable("no answer"))?;
        let held = Held::new(link.clone());
        let streams = link.connection.open_bi().await;
        let (mut send, receive) = streams.map_err(|e| unreachable(&e.to_string()))?;
        let hello = frame::write_hello(&mut send, link.version, kind).await;
        hello.map_err(|fault| unreachable(&fault.to_string()))?;
        Ok(Stream::new(send, receive, held))
    };
    or(opened, async {
        Timer::after(limits::REACH).await;
        Err(unreachable("no answer"))
    })
    .await
}

/// Returns the connection to a node. If there is none, waits for one dial attempt.
pub(super) async fn reach(shared: &Arc<Shared>, slot: &Arc<Slot>) -> Option<Arc<Link>> {
    if let Some(link) = slot.link().filter(|link| link.rests()) {
        // Probe first, so that a connection that the peer has lost fails here and not in use.
        link.is_alive(limits::ALIVE).await;
    }
    let waiting = {
        let mut state = slot.state();
        if let Some(link) = &state.link
            && link.connection.close_reason().is_none()
        {
            return Some(link.clone());
        }
        state.waiting.retain(|waiting| !waiting.is_closed());
        if state.waiting.len() >= limits::WAITING_MAX {
            return None;
        }
        let (found, waiting) = smol::channel::bounded(1);
        state.waiting.push(found);
        waiting
    };
    when_needed(shared, slot);
    waiting.recv().await.ok()
}

/// Closes a connection normally.
pub(super) fn done(connection: &Connection) {
    close(connection, CloseCode::Done, "done");
}
