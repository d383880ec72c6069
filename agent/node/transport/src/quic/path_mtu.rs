//! Path MTU to other nodes, taken from QUIC's MTU discovery.
//!
//! QUIC sends increasingly large probes on each connection until they are lost. This is the only
//! way to detect a path with a smaller MTU than its end links, such as a site-to-site VPN. Such
//! paths often drop large packets silently, and the overlay tunnels do not probe.
//!
//! Invariant: a reduced MTU is reported only after large probes were lost repeatedly while smaller
//! packets arrived, and the search has finished. A temporary fallback by QUIC to small packets is
//! not enough.

use quinn::MtuDiscoveryConfig;
use std::net::IpAddr;
use std::time::Duration;

/// The Ethernet MTU in bytes, which is the upper bound of the search.
const ETHERNET_MTU: u16 = 1500;
/// Size of the IP and UDP headers in bytes.
const HEADERS_V4: u16 = 28;
const HEADERS_V6: u16 = 48;
/// Precision of the search in bytes. It is enough to detect PPPoE, which takes 8.
const PRECISION: u16 = 4;
/// The wait for a new search after large packets were lost. It outlasts a stall of the link.
const SEARCH_DELAY: Duration = Duration::from_secs(15);
/// Lost probes needed to report a reduced MTU. QUIC gives up on a size after three, but that
/// happens by chance on a lossy link, and the result affects all overlays.
const LOST_PROBES_MIN: u64 = 6;
/// The threshold if ordinary packets were lost too. At 10% loss, one connection in 4000 would lose
/// six probes by chance.
const LOST_PROBES_MIN_LOSSY: u64 = 9;

/// The state of MTU discovery on one connection.
#[derive(Debug, Default)]
pub(crate) struct PathMtu {
    /// The current path MTU in bytes, including the IP and UDP headers.
    current: u16,
    /// Probes lost since the connection began.
    lost: u64,
    /// How many of those were lost before the current search.
    lost_before: u64,
    /// The confirmed reduced MTU. `None` if no reduction is known.
    reduced: Option<u16>,
}

impl PathMtu {
    /// Updates the state from the current MTU (`mtu`), the lost probes (`lost`) and the lost
    /// ordinary packets (`others`). Both counts are totals for the connection.
    pub(crate) fn update(&mut self, mtu: u16, lost: u64, others: u64) {
        let is_full_size = mtu + PRECISION >= ETHERNET_MTU;
        if is_full_size || mtu < self.current {
            self.lost_before = lost;
        }
        let threshold = match others {
            0 => LOST_PROBES_MIN,
            _ => LOST_PROBES_MIN_LOSSY,
        };
        let is_settled = (mtu, lost) == (self.current, self.lost);
        self.current = mtu;
        self.lost = lost;
        if is_full_size {
            self.reduced = None;
        } else if is_settled && lost.saturating_sub(self.lost_before) >= threshold {
            // Ignore small improvements from a later search.
            let known = self.reduced;
            let known = known.filter(|known| (*known..=known + PRECISION).contains(&mtu));
            self.reduced = known.or(Some(mtu));
        }
    }

    /// Returns the confirmed reduced MTU in bytes, if there is one.
    pub(crate) fn reduced(&self) -> Option<u16> {
        self.reduced
    }
}

/// Returns quinn's MTU discovery settings.
pub(crate) fn discovery_config() -> MtuDiscoveryConfig {
    let mut config = MtuDiscoveryConfig::default();
    // Over IPv6 the largest probes exceed the local MTU and count as lost.
    config
        .upper_bound(ETHERNET_MTU - HEADERS_V4)
        .black_hole_cooldown(SEARCH_DELAY)
        .minimum_change(PRECISION);
    config
}

/// Returns the IP packet size for a UDP payload of `payload` bytes sent to `to`.
pub(crate) fn packet_size(payload: u16, to: IpAddr) -> u16 {
    let headers = match to {
        IpAddr::V4(_) => HEADERS_V4,
        IpAddr::V6(_) => HEADERS_V6,
    };
    payload + headers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds steps of (current MTU, lost probes, expected result) to a `PathMtu`.
    fn assert_steps(steps: &[(u16, u64, Option<u16>)]) {
        assert_steps_with_loss(0, steps);
    }

    fn assert_steps_with_loss(others: u64, steps: &[(u16, u64, Option<u16>)]) {
        let mut path_mtu = PathMtu::default();
        for (at, (mtu, lost, expected)) in steps.iter().enumerate() {
            path_mtu.update(*mtu, *lost, others);
            assert_eq!(path_mtu.reduced, *expected, "step {at}: {steps:?}");
        }
    }

    #[test]
    fn a_reduced_mtu_is_reported_when_the_search_has_finished() {
        let known = Some(1298);
        assert_steps(&[
            (1228, 0, None),
            (1295, 9, None),
            (1298, 12, None),
            (1298, 12, known),
            // The next search.
            (1298, 18, known),
            (1300, 27, known),
            (1300, 27, known),
            // The path changes, and QUIC restarts the search after a while.
            (1228, 27, known),
            (1228, 27, known),
            (1432, 30, known),
            (1432, 30, known),
            (1448, 36, known),
            (1448, 36, Some(1448)),
            (1500, 36, None),
            (1500, 36, None),
        ]);
    }

    #[test]
    fn a_lossy_link_needs_more_lost_probes_to_reduce_the_mtu() {
        // Three probes of one size were lost, and a few others.
        assert_steps_with_loss(1, &[(1363, 7, None), (1363, 7, None)]);
        assert_steps_with_loss(1, &[(1298, 12, None), (1298, 12, Some(1298))]);
    }

    #[test]
    fn random_losses_do_not_reduce_the_mtu() {
        // Three probes of one size were lost by chance.
        assert_steps(&[(1432, 3, None), (1432, 3, None), (1500, 5, None)]);
        // A burst of losses made QUIC fall back to the minimum size.
        assert_steps(&[(1500, 7, None), (1228, 7, None), (1228, 7, None)]);
        // IPv6 has larger headers than the search allows for.
        assert_steps(&[(1498, 6, None), (1498, 6, None)]);
        assert_eq!(packet_size(1450, "fd00::1".parse().unwrap()), 1498);
        assert_eq!(packet_size(1472, "10.0.0.1".parse().unwrap()), ETHERNET_MTU);
    }
}
