//! Periodic checks for unresponsive peers, paths that drop large packets, and the loss of the local
//! address.
//!
//! An idle connection may be silent for a long time, but one with unacknowledged data may not. QUIC
//! keeps retransmitting meanwhile, so a live peer has many chances to respond.
//!
//! A peer's address changes when it moves or when its NAT mapping expires. QUIC migrates a
//! connection only when the peer sends on it, so frame connections, on which the peer may only
//! receive, are closed.

use super::connection::{CloseCode, Link, Liveness, close};
use crate::quic::{path_mtu, socket};
use crate::{Shared, limits, lock};
use skep_base::reactor::Timer;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Runs the checks until the transport is dropped.
pub(crate) async fn run(shared: Weak<Shared>, listen: SocketAddr) {
    let mut bound = listen;
    for check in 1_usize.. {
        Timer::next_tick(limits::CHECK_INTERVAL).await;
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let peers: Vec<_> = shared.members().peers.values().cloned().collect();
        let links: Vec<_> = peers.iter().filter_map(|peer| peer.link()).collect();
        if check.is_multiple_of(limits::CHECKS_PER_MTU_CHECK) {
            // A check would keep an idle connection open.
            let used: Vec<_> = links.iter().filter(|link| !link.is_idle()).collect();
            if let Some(turn) = (check / limits::CHECKS_PER_MTU_CHECK).checked_rem(used.len()) {
                let link = used[turn].clone();
                skep_base::threads::spawn(async move { super::mtu_check::run(&link).await })
                    .detach();
            }
        }
        for link in links {
            check_link(&link, shared.slowed(limits::DEAD_PEER_TIMEOUT));
            if link.has_moved() {
                shared.frames.close_where(|node, _| *node == link.node);
            }
            // Keep the connection alive, so that the idle timeout does not cut off a quiet log
            // stream.
            if link.is_idle() && link.streams.load(Ordering::Relaxed) > 0 {
                skep_base::threads::spawn(
                    async move { link.is_alive(limits::PROBE_TIMEOUT).await },
                )
                .detach();
            }
        }
        if !bound.ip().is_unspecified() && is_address_gone(bound) {
            bound = rebind(&shared, bound);
        }
    }
}

fn check_link(link: &Link, timeout: Duration) {
    let stats = link.connection.stats();
    let frames = stats.frame_tx;
    // `immediate_ack` counts QUIC's loss probes.
    let sent = frames.stream + frames.datagram + frames.ping + frames.immediate_ack;
    let since = lock(&link.liveness).update(stats.udp_rx.datagrams, sent, Instant::now());
    let path = stats.path;
    let mtu = path_mtu::packet_size(path.current_mtu, link.remote().ip());
    lock(&link.path_mtu).update(mtu, path.lost_plpmtud_probes, path.lost_packets);
    if since.is_some_and(|since| since.elapsed() >= timeout) {
        log::info!("node {} is not responding", link.node);
        close(&link.connection, CloseCode::Unresponsive, "no answer");
    }
}

impl Liveness {
    /// Records the total counts of received packets and sent ack-eliciting frames. Returns since
    /// when a response has been outstanding.
    fn update(&mut self, received: u64, sent: u64, now: Instant) -> Option<Instant> {
        self.idle_checks = self.idle_checks.saturating_add(1);
        if received != self.received {
            self.idle_checks = 0;
            self.waiting_since = None;
        } else if sent != self.sent {
            self.waiting_since.get_or_insert(now);
        }
        self.received = received;
        self.sent = sent;
        self.waiting_since
    }
}

/// Returns true if no interface has this address any more.
fn is_address_gone(bound: SocketAddr) -> bool {
    let probe = UdpSocket::bind((bound.ip(), 0));
    probe.is_err_and(|e| e.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Rebinds to the wildcard address; connections migrate to it. Returns the bound address.
fn rebind(shared: &Shared, gone: SocketAddr) -> SocketAddr {
    let any = socket::wildcard(gone);
    match socket::rebind(&shared.endpoint, any) {
        Ok(()) => {
            log::warn!("address {gone} is gone; listening on {any} instead");
            any
        }
        Err(e) => {
            log::warn!("address {gone} is gone, and {any} cannot be listened on: {e}");
            gone
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_peer_counts_as_silent_only_while_a_response_is_outstanding() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut liveness = Liveness::default();
        // Idle for a long time.
        assert_eq!(liveness.update(5, 5, at(0)), None);
        assert_eq!(liveness.update(5, 5, at(60)), None);
        // Sent and acknowledged.
        assert_eq!(liveness.update(6, 6, at(62)), None);
        // Sent and retransmitted, without a response.
        assert_eq!(liveness.update(6, 7, at(64)), Some(at(64)));
        assert_eq!(liveness.update(6, 8, at(66)), Some(at(64)));
        assert_eq!(liveness.update(6, 8, at(68)), Some(at(64)));
        // A late response resets the timer.
        assert_eq!(liveness.update(7, 8, at(70)), None);
    }
}
