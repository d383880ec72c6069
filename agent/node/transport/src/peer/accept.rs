//! Accepts incoming QUIC connections.

use super::connection::{CloseCode, close, is_expiry};
use super::dial;
use super::handshake_slots::SlotPermit;
use crate::quic::{frame_cid, socket};
use crate::{Event, Shared, clients, join, limits, lock, overlay_datagrams, tls};
use quinn::Incoming;
use smol::Timer;
use smol::future::or;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

/// Accepts until the endpoint is closed.
pub(crate) async fn run(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let in_progress = shared.handshakes.in_use();
        if in_progress >= limits::RETRY_THRESHOLD && incoming.may_retry() {
            // Cannot fail, because `may_retry` returned true.
            let _ = incoming.retry();
            continue;
        }
        let Some(permit) = shared
            .handshakes
            .acquire(socket::unmapped(incoming.remote_address()).ip())
        else {
            incoming.ignore();
            continue;
        };
        let shared = shared.clone();
        skep_base::threads::spawn(async move { handshake(shared, incoming, permit).await })
            .detach();
    }
}

impl Shared {
    /// Logs a message about an unauthenticated peer. Any host that reaches the port can trigger
    /// this, so only the first few lines per minute are logged.
    pub(crate) fn log_anonymous(&self, from: SocketAddr, message: &dyn Display) {
        let now = Instant::now();
        let mut limit = lock(&self.log_limit);
        let (since, count) = limit
            .filter(|(since, _)| now.duration_since(*since) < limits::LOG_INTERVAL)
            .unwrap_or((now, 0));
        *limit = Some((since, count + 1));
        drop(limit);
        match count {
            0..limits::LOG_LINES_MAX => log::info!("{from}: {message}"),
            limits::LOG_LINES_MAX => {
                log::info!("{from}: {message}; further messages are suppressed for now")
            }
            _ => {}
        }
    }
}

async fn handshake(
    shared: Arc<Shared>,
    incoming: Incoming,
    permit: SlotPermit<{ limits::HANDSHAKES_MAX }>,
) {
    let from = socket::unmapped(incoming.remote_address());
    let began = Instant::now();
    // The certificate to present is chosen when the first packet is accepted.
    let tls_state = shared.tls();
    let is_for_frames = frame_cid::is_frame_connection(&incoming);
    let is_client = incoming
        .orig_dst_cid()
        .starts_with(skep_remote::protocol::CID_PREFIX);
    let connecting = match &tls_state {
        _ if is_client => match tls_state
            .as_ref()
            .and_then(|it| it.for_clients(&shared.key, &shared.clock))
        {
            Some(config) => incoming.accept_with(Arc::new(config)),
            None => return incoming.refuse(),
        },
        Some(tls_state) if is_for_frames => {
            incoming.accept_with(Arc::new(tls_state.frames.server.clone()))
        }
        _ => incoming.accept(),
    };
    let connected = async {
        let connecting = connecting.map_err(|e| e.to_string())?;
        connecting.await.map_err(|error| {
            if is_expiry(&error) {
                // If the queue is full, the caller's next attempt sends the event again.
                let _ = shared.events.try_send(Event::ExpiredForCaller(from));
            }
            error.to_string()
        })
    };
    let timeout = async {
        Timer::after(shared.slowed(limits::SLOW_HANDSHAKE_TIMEOUT)).await;
        Err("no answer".into())
    };
    let evicted = async {
        permit.evicted().await;
        Err("evicted to make room for other handshakes".into())
    };
    let connection = match or(or(connected, timeout), evicted).await {
        Ok(connection) => connection,
        // A client dials all managers, and abandons those that are slower.
        Err(_) if is_client => return,
        Err(reason) => return shared.log_anonymous(from, &format!("connection refused: {reason}")),
    };
    drop(permit);
    let Some(tls_state) = tls_state else {
        return close(&connection, CloseCode::Left, "this node left the cluster");
    };
    if is_client {
        clients::offer(&shared, connection).await;
        return;
    }
    if is_for_frames {
        return overlay_datagrams::register(&shared, connection);
    }
    let Some(chain) = tls::peer_chain(&connection) else {
        return join::serve_anonymous(&shared, &connection).await;
    };
    match dial::new_link(connection, &chain, tls_state.leaf.clone(), false, began) {
        Ok(link) => shared.register(link).await,
        Err(error) => log::warn!("{from}: {error}"),
    }
}
