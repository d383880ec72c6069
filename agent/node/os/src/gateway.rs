//! Finds out whether a board's gateway exists. The leader and a laptop are often on the board's own
//! LAN, so reaching them proves nothing of the gateway.

use crate::{arp, nmcli};
use std::fs;
use std::net::Ipv4Addr;

/// The kernel gives up on an address after three requests, so these cover several of its attempts.
const ATTEMPTS_MAX: u32 = 20;

pub(crate) fn of_device(device: &str) -> Option<Ipv4Addr> {
    nmcli::device_property(device, "IP4.GATEWAY")
        .ok()?
        .parse()
        .ok()
}

pub(crate) fn responds(gateway: Ipv4Addr) -> bool {
    arp::resolve(gateway, ATTEMPTS_MAX).is_some()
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
