//! Finds out whether a board's gateways exist. The leader and a laptop are often on the board's own
//! LAN, so reaching them proves nothing of a gateway.

use crate::arp::DISCARD_PORT;
use crate::program::run;
use crate::wire;
use skep_base::interfaces;
use skep_uplink::Gateway;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket};
use std::time::Duration;

/// The seconds that a gateway gets in one look.
pub(crate) const ATTEMPTS: u32 = 3;
/// The same for a profile that has just come up.
const FIRST_ATTEMPTS: u32 = 10;

/// A default route.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) device: String,
    /// Unspecified for a link that has only one other end, such as a modem's.
    pub(crate) gateway: IpAddr,
    pub(crate) metric: u32,
}

/// Returns those of IPv4 and then those of IPv6, each with the one in use first.
pub(crate) fn routes() -> Vec<Route> {
    let read = |name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
    parse(&read("route"), &read("ipv6_route"))
}

fn parse(ipv4: &str, ipv6: &str) -> Vec<Route> {
    let route = |line: &str| {
        let columns: Vec<_> = line.split_whitespace().collect();
        match columns[..] {
            [device, _, gateway, _, _, _, metric, "00000000", _, _, _] => Some(Route {
                device: device.to_owned(),
                gateway: u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes().into(),
                metric: metric.parse().ok()?,
            }),
            [_, "00", _, _, gateway, metric, _, _, _, device] if device != "lo" => Some(Route {
                device: device.to_owned(),
                gateway: u128::from_str_radix(gateway, 16).ok()?.to_be_bytes().into(),
                metric: u32::from_str_radix(metric, 16).ok()?,
            }),
            _ => None,
        }
    };
    let mut routes: Vec<_> = ipv4.lines().chain(ipv6.lines()).filter_map(route).collect();
    routes.sort_by_key(|route| (route.gateway.is_ipv6(), route.metric));
    routes
}

/// Returns the address from which `device` speaks to `other`.
pub(crate) fn own_address(device: &str, other: Ipv4Addr) -> Ipv4Addr {
    let mut own = interfaces::addresses();
    own.retain(|address| address.interface == device && address.ip.is_ipv4());
    let best = own
        .iter()
        .min_by_key(|address| !address.is_neighbour(other.into()));
    match best.map(|address| address.ip) {
        Some(IpAddr::V4(address)) => address,
        _ => Ipv4Addr::UNSPECIFIED,
    }
}

impl Route {
    /// A gateway that cannot be asked counts as one that responds.
    pub(crate) fn responds(&self, attempts: u32) -> bool {
        let flags = wire::attribute(&self.device, "flags").unwrap_or_default();
        let flags = i32::from_str_radix(flags.trim_start_matches("0x"), 16).unwrap_or(0);
        match self.gateway {
            _ if self.gateway.is_unspecified() || flags & libc::IFF_NOARP != 0 => true,
            IpAddr::V4(gateway) => {
                let own = own_address(&self.device, gateway);
                wire::ask(&self.device, own, gateway, attempts).unwrap_or(true)
            }
            IpAddr::V6(gateway) => (0..attempts).any(|_| self.is_neighbour(gateway)),
        }
    }

    /// Has the kernel look for `gateway`. It notices one that has gone within ten seconds of that.
    fn is_neighbour(&self, gateway: Ipv6Addr) -> bool {
        let index = wire::attribute(&self.device, "ifindex").unwrap_or_default();
        if let Ok(socket) = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
            let to = SocketAddrV6::new(gateway, DISCARD_PORT, 0, index.parse().unwrap_or(0));
            let _ = socket.send_to(&[], to);
        }
        std::thread::sleep(Duration::from_secs(1));
        let entry = run(
            "ip",
            [
                "neighbour",
                "show",
                "to",
                &gateway.to_string(),
                "dev",
                &self.device,
            ],
        );
        entry.ok().is_none_or(|entry| entry.contains("lladdr"))
    }
}

pub(crate) fn of_device(device: &str) -> Option<Route> {
    let mut routes = routes().into_iter();
    routes.find(|route| route.device == device && !route.gateway.is_unspecified())
}

/// Checks the gateway of a profile that has just come up, if it has one.
pub(crate) fn check(device: &str) -> Result<(), String> {
    match of_device(device).filter(|route| !route.responds(FIRST_ATTEMPTS)) {
        Some(route) => Err(format!("the gateway {} does not respond", route.gateway)),
        None => Ok(()),
    }
}

/// Returns whether the gateway of any link responds.
pub(crate) fn any_responds() -> bool {
    let routes = routes();
    let mut links = routes.iter().filter_map(|route| of_device(&route.device));
    links.any(|route| route.responds(ATTEMPTS))
}

/// Asks only the gateways that the kernel uses, because a dead one hides all of a higher metric.
pub(crate) fn in_use() -> Gateway {
    let routes = routes();
    let responds = |is_ipv6| {
        let first = routes
            .iter()
            .find(|route| route.gateway.is_ipv6() == is_ipv6);
        first.is_some_and(|route| route.responds(ATTEMPTS))
    };
    if responds(false) {
        Gateway::Ipv4
    } else if responds(true) {
        Gateway::Ipv6
    } else {
        Gateway::None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_routes_are_in_the_order_of_their_use() {
        let ipv4 = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
            wlan0 00000000 0100580A 0003 0 0 600 00000000 0 0 0
            eth0 00000000 01004D0A 0003 0 0 100 00000000 0 0 0
            eth0 00004D0A 00000000 0001 0 0 100 00FFFFFF 0 0 0";
        let ipv6 = "0 00 0 00 0 ffffffff 1 0 00200200 lo
            0 00 0 00 fe800000000000000000000000000001 00000001 1 0 00000003 eth0";
        let routes = parse(ipv4, ipv6).into_iter();
        let gateways: Vec<_> = routes.map(|route| route.gateway.to_string()).collect();
        assert_eq!(gateways, ["10.77.0.1", "10.88.0.1", "fe80::1"]);
    }
}
