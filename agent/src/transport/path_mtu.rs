//! Path MTU to other nodes, taken from QUIC's MTU discovery.
//!
//! QUIC sends increasingly large probes on each connection until they are lost. This is the only
//! way to detect a path with a smaller MTU than its end links, such as a site-to-site VPN. Such
//! paths often drop large packets silently, and the overlay tunnels do not probe.
//!
//! Invariant: a reduced MTU is reported only after large probes were lost repeatedly while smaller
//! packets arrived, and the search has finished. A temporary fallback by QUIC to small packets is
//! not enough.

use super::{Transport, lock};
use quinn::MtuDiscoveryConfig;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The Ethernet MTU in bytes, which is the upper bound of the search.
const ETHERNET: u16 = 1500;
/// Size of the IP and UDP headers in bytes.
const AROUND_IN_V4: u16 = 28;
const AROUND_IN_V6: u16 = 48;
/// Precision of the search in bytes. It is enough to detect PPPoE, which takes 8.
const MISSED: u16 = 4;
/// Lost probes needed to report a reduced MTU. QUIC gives up on a size after three, but that
/// happens by chance on a lossy link, and the result affects all overlays.
const LOST_ENOUGH: u64 = 6;
/// The threshold if ordinary packets were lost too. At 10% loss, one connection in 4000 would lose
/// six probes by chance.
const LOST_ENOUGH_OF_MANY: u64 = 9;

/// The state of MTU discovery on one connection.
#[derive(Debug, Default)]
pub(super) struct Width {
    /// The current path MTU in bytes, including the IP and UDP headers.
    packet: u16,
    /// Probes lost since the connection began.
    lost: u64,
    /// How many of those were lost before the current search.
    lost_before: u64,
    /// The confirmed reduced MTU. `None` if no reduction is known.
    narrow: Option<u16>,
}

impl Width {
    /// Updates the state from the current MTU (`packet`), the lost probes (`lost`) and the lost
    /// ordinary packets (`others`). Both counts are totals for the connection.
    pub(super) fn look(&mut self, packet: u16, lost: u64, others: u64) {
        let is_whole = packet + MISSED >= ETHERNET;
        if is_whole || packet < self.packet {
            self.lost_before = lost;
        }
        let enough = match others {
            0 => LOST_ENOUGH,
            _ => LOST_ENOUGH_OF_MANY,
        };
        let is_over = (packet, lost) == (self.packet, self.lost);
        (self.packet, self.lost) = (packet, lost);
        if is_whole {
            self.narrow = None;
        } else if is_over && lost.saturating_sub(self.lost_before) >= enough {
            // Ignore small improvements from a later search.
            let known = self.narrow;
            let known = known.filter(|known| (*known..=known + MISSED).contains(&packet));
            self.narrow = known.or(Some(packet));
        }
    }
}

impl Transport {
    /// Returns the path MTU in bytes for each peer address where it is below Ethernet's.
    pub(crate) fn narrow_paths(&self) -> BTreeMap<IpAddr, u32> {
        let slots: Vec<_> = self.0.members().slots.values().cloned().collect();
        let links = slots.iter().filter_map(|slot| slot.link());
        let narrow = links.filter_map(|link| {
            let packet = lock(&link.width).narrow?;
            Some((link.remote().ip(), u32::from(packet)))
        });
        narrow.collect()
    }
}

/// Returns quinn's MTU discovery settings.
pub(super) fn search() -> MtuDiscoveryConfig {
    let mut search = MtuDiscoveryConfig::default();
    // Over IPv6 the largest probes exceed the local MTU and count as lost.
    search
        .upper_bound(ETHERNET - AROUND_IN_V4)
        .minimum_change(MISSED);
    search
}

/// Returns the IP packet size for a UDP payload of `payload` bytes sent to `to`.
pub(super) fn packet(payload: u16, to: IpAddr) -> u16 {
    let around = match to {
        IpAddr::V4(_) => AROUND_IN_V4,
        IpAddr::V6(_) => AROUND_IN_V6,
    };
    payload + around
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds steps of (current MTU, lost probes, expected result) to a `Width`.
    fn looks(story: &[(u16, u64, Option<u16>)]) {
        looks_where_others_are_lost(0, story);
    }

    fn looks_where_others_are_lost(others: u64, story: &[(u16, u64, Option<u16>)]) {
        let mut width = Width::default();
        for (at, (packet, lost, wanted)) in story.iter().enumerate() {
            width.look(*packet, *lost, others);
            assert_eq!(width.narrow, *wanted, "look {at}: {story:?}");
        }
    }

    #[test]
    fn a_reduced_mtu_is_reported_when_the_search_has_finished() {
        let known = Some(1298);
        looks(&[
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
        looks_where_others_are_lost(1, &[(1363, 7, None), (1363, 7, None)]);
        looks_where_others_are_lost(1, &[(1298, 12, None), (1298, 12, Some(1298))]);
    }

    #[test]
    fn random_losses_do_not_reduce_the_mtu() {
        // Three probes of one size were lost by chance.
        looks(&[(1432, 3, None), (1432, 3, None), (1500, 5, None)]);
        // A burst of losses made QUIC fall back to the minimum size.
        looks(&[(1500, 7, None), (1228, 7, None), (1228, 7, None)]);
        // IPv6 has larger headers than the search allows for.
        looks(&[(1498, 6, None), (1498, 6, None)]);
        assert_eq!(packet(1450, "fd00::1".parse().unwrap()), 1498);
        assert_eq!(packet(1472, "10.0.0.1".parse().unwrap()), ETHERNET);
    }
}
