//! Finds out whether a device of the LAN has an address. It uses ARP, which no firewall blocks.

use crate::program::run;
use std::fs;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
/// These cover the three requests after which the kernel gives up on an address.
pub(crate) const ATTEMPTS_PER_RESOLUTION: u32 = 6;
/// The port of the discard protocol. Only the ARP request before the datagram matters.
pub(crate) const DISCARD_PORT: u16 = 9;

/// Returns the MAC address of the device that has `address`. The board's own addresses have none.
pub(crate) fn resolve(address: Ipv4Addr, attempts: u32) -> Option<String> {
    (0..attempts).find_map(|_| {
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) {
            let _ = socket.send_to(&[], (address, DISCARD_PORT));
        }
        std::thread::sleep(ATTEMPT_INTERVAL);
        let table = fs::read_to_string("/proc/net/arp").unwrap_or_default();
        find_mac(&table, address).map(str::to_owned)
    })
}

/// Removes the kernel's entry for `address`, which outlasts the device that had the address.
pub(crate) fn forget(address: Ipv4Addr) {
    let _ = run("ip", ["neighbour", "flush", "to", &address.to_string()]);
}

/// Returns the devices with which the board has spoken on `device`.
pub(crate) fn neighbours(device: &str) -> Vec<Ipv4Addr> {
    let table = fs::read_to_string("/proc/net/arp").unwrap_or_default();
    let own = table
        .lines()
        .filter(|line| line.split_whitespace().last() == Some(device));
    let addresses = own.filter_map(|line| line.split_whitespace().next()?.parse().ok());
    addresses
        .filter(|address| find_mac(&table, *address).is_some())
        .collect()
}

fn find_mac(table: &str, address: Ipv4Addr) -> Option<&str> {
    table.lines().find_map(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        match columns[..] {
            [own, _, flags, mac, ..] if own.parse() == Ok(address) && flags != "0x0" => Some(mac),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_entry_has_a_mac_address() {
        let table = "\
IP address       HW type     Flags       HW address            Mask     Device
192.168.1.2      0x1         0x0         02:00:00:00:00:02     *        eth0
192.168.1.21     0x1         0x0         00:00:00:00:00:00     *        wlan0
192.168.1.21     0x1         0x2         02:00:00:00:00:21     *        eth0
";
        let mac_of = |host| find_mac(table, Ipv4Addr::new(192, 168, 1, host));
        assert_eq!(mac_of(21), Some("02:00:00:00:00:21"));
        assert_eq!(mac_of(2), None);
        assert_eq!(mac_of(3), None);
    }
}
