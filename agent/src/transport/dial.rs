//! Connections that this node begins: when one is needed, and how often it is
//! tried.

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

/// Sees to it that a node is dialed when something waits for it.
pub(super) fn when_needed(shared: &Arc<Shared>, slot: &Arc<Slot>) {
    let mut state = slot.state();
    if state.dial.is_running || state.link.is_some() || !state.wants() {
        return;
    }
    state.dial.is_running = true;
    crate::threads::spawn(run(shared.clone(), slot.clone())).detach();
}

/// Dials until there is a connection or nothing waits for one any more.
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
                    log::info!("node {} at {address} is not reached: {error}", slot.node);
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

/// A connection is made anew so many times at most; each takes a handshake's
/// time when nobody answers.
const AGAIN_MAX: usize = 8;

/// Makes a connection beside the one that there is, which was made with
/// another certificate; the new one takes over.
pub(super) fn again_later(shared: &Arc<Shared>, slot: &Arc<Slot>) {
    // Boxed: a connection that is made may itself be one to make anew.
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
        // Not all at once; and late enough that nobody takes it for one of two
        // dialed at once.
        let pause = limits::AT_ONCE + Duration::from_millis(u64::from(spread()));
        until(link.since.max(Instant::now() - limits::AT_ONCE) + pause).await;
        if !link.is_current() {
            // What took over may have the older certificate, too.
            continue;
        }
        match connect(&shared, &slot, link.remote()).await {
            // It may lose, as one of two dialed at once would.
            Ok(link) => shared.take(link).await,
            // The old one still serves.
            Err(error) => log::info!("node {}: not connected anew: {error}", slot.node),
        }
    }
}

async fn connect(shared: &Arc<Shared>, slot: &Slot, address: SocketAddr) -> Result<Arc<Link>> {
    let standing = shared.standing();
    let standing = standing.ok_or_else(|| Error::unavailable("this node is in no cluster"))?;
    let config = standing.client.clone();
    let connection = handshake(shared, config, address, slot.node.as_str()).await?;
    let shown = tls::peer(&connection);
    let shown = shown.ok_or_else(|| Error::internal("a peer without a certificate"))?;
    link(connection, &shown, standing.leaf.clone(), true)
}

/// A link of a connection whose certificates TLS has found good.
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

/// A connection that the other end has agreed to as well: with TLS 1.3 the
/// server judges the client's certificate when the client is done already.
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

/// The consent comes a round trip after the handshake, and QUIC has no way to
/// wait for it: it is looked for so often.
const CONSENT_POLL: Duration = Duration::from_millis(2);

fn failure(shared: &Shared, name: &str, error: &ConnectionError) -> Error {
    // Nobody takes it: the next attempt says it again.
    if is_removal(error) {
        let _ = shared.events.try_send(Event::Unwelcome(name.into()));
    } else if is_expiry(error) {
        let _ = shared.events.try_send(Event::Expired(name.into()));
    }
    Error::unavailable(error.to_string())
}

/// Opens a stream both ways, on the connection that there is or on a new one.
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

/// The connection to a node; waits for one attempt to make it.
pub(super) async fn reach(shared: &Arc<Shared>, slot: &Arc<Slot>) -> Option<Arc<Link>> {
    if let Some(link) = slot.link().filter(|link| link.rests()) {
        // One that the peer has forgotten ends by this, and not under who needs it.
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

/// Asks for nothing more on a connection.
pub(super) fn done(connection: &Connection) {
    close(connection, CloseCode::Done, "done");
}
