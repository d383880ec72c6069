//! Accepts incoming QUIC connections.

use super::handshake_slots::Place;
use super::link::{CloseCode, close};
use super::{Shared, dial, frames, join, limits, lock, socket, tls};
use quinn::Incoming;
use smol::Timer;
use smol::future::or;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

/// Accepts until the endpoint is closed.
pub(super) async fn run(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let under_way = shared.handshakes.taken();
        if under_way >= limits::HANDSHAKES_UNPROVEN && incoming.may_retry() {
            // Cannot fail, because `may_retry` returned true.
            let _ = incoming.retry();
            continue;
        }
        let Some(place) = shared
            .handshakes
            .take(socket::plain(incoming.remote_address()).ip())
        else {
            incoming.ignore();
            continue;
        };
        let shared = shared.clone();
        crate::threads::spawn(async move { handshake(shared, incoming, place).await }).detach();
    }
}

impl Shared {
    /// Logs a message about an unauthenticated peer. Any host that reaches the port can trigger
    /// this, so only the first few lines per minute are logged.
    pub(super) fn tell_of(&self, from: SocketAddr, what: &dyn Display) {
        let now = Instant::now();
        let mut lines = lock(&self.lines);
        let (since, count) = lines
            .filter(|(since, _)| now.duration_since(*since) < limits::LINES_EVERY)
            .unwrap_or((now, 0));
        *lines = Some((since, count + 1));
        drop(lines);
        match count {
            0..limits::LINES_MAX => log::info!("{from}: {what}"),
            limits::LINES_MAX => {
                log::info!("{from}: {what}; further messages are suppressed for now")
            }
            _ => {}
        }
    }
}

async fn handshake(shared: Arc<Shared>, incoming: Incoming, place: Place) {
    let from = socket::plain(incoming.remote_address());
    // The certificate to present is chosen when the first packet is accepted.
    let standing = shared.standing();
    let is_for_frames = frames::is_for_frames(&incoming);
    let connecting = match &standing {
        Some(standing) if is_for_frames => {
            incoming.accept_with(Arc::new(standing.frames.server.clone()))
        }
        _ => incoming.accept(),
    };
    let made = async {
        let connecting = connecting.map_err(|e| e.to_string())?;
        connecting.await.map_err(|e| e.to_string())
    };
    let late = async {
        Timer::after(limits::HANDSHAKE).await;
        Err("no answer".into())
    };
    let crowded_out = async {
        place.lost().await;
        Err("evicted to make room for other handshakes".into())
    };
    let connection = match or(or(made, late), crowded_out).await {
        Ok(connection) => connection,
        Err(why) => return shared.tell_of(from, &format!("connection refused: {why}")),
    };
    drop(place);
    let Some(standing) = standing else {
        return close(&connection, CloseCode::Left, "this node left the cluster");
    };
    if is_for_frames {
        return frames::take(&shared, connection);
    }
    let Some(shown) = tls::peer(&connection) else {
        return join::stranger(&shared, &connection).await;
    };
    match dial::link(connection, &shown, standing.leaf.clone(), false) {
        Ok(link) => shared.take(link).await,
        Err(error) => log::warn!("{from}: {error}"),
    }
}
