//! Finds out whether a board's gateway exists. The leader and a laptop are often on the board's own
//! LAN, so reaching them proves nothing of the gateway.

use crate::nmcli;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

/// The kernel gives up on an address after three requests, so these cover several of its attempts.
const ATTEMPTS_MAX: u32 = 20;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
/// The port of the discard protocol. Only the ARP request before the datagram matters.
const DISCARD_PORT: u16 = 9;

pub(crate) fn of_device(device: &str) -> Option<Ipv4Addr> {
    nmcli::device_property(device, "IP4.GATEWAY")
        .ok()?
        .parse()
        .ok()
}

/// Returns whether `gateway` responds to ARP, which no firewall blocks.
pub(crate) fn responds(gateway: Ipv4Addr) -> bool {
    (0..ATTEMPTS_MAX).any(|_| {
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) {
            let _ = socket.send_to(&[], (gateway, DISCARD_PORT));
        }
        std::thread::sleep(ATTEMPT_INTERVAL);
        is_resolved(
            &fs::read_to_string("/proc/net/arp").unwrap_or_default(),
            gateway,
        )
    })
}

fn is_resolved(table: &str, address: Ipv4Addr) -> bool {
    table.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [own, _, flags, ..] if own.parse() == Ok(address) && flags != "0x0")
    })
}

/// Returns whether the gateway of any link responds.
pub(crate) fn any_responds() -> bool {
    let active = nmcli::active_connections().unwrap_or_default();
    let mut gateways = active.iter().filter_map(|link| of_device(&link.device));
    gateways.any(responds)
}

pub(crate) fn has_default_route() -> bool {
    let table = fs::read_to_string("/proc/net/route").unwrap_or_default();
    let mut destinations = table
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1));
    destinations.any(|destination| destination == "00000000")
}
