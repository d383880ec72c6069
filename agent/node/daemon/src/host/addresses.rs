//! Lists this host's IP addresses and selects source addresses.

use skep_base::error::{Error, Result};
use skep_base::interfaces::is_self_assigned;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Addresses in the documentation ranges, used to look up the default route. No packet is sent to
/// them.
const PROBE_ADDRS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// An address specified by the user.
pub(crate) struct AddrSpec {
    pub(crate) addr: SocketAddr,
    /// The interface, if the user specified one instead of an IP address.
    pub(crate) interface: Option<String>,
}

/// Parses an IP address or interface name with an optional port. `port` is the default.
///
/// # Errors
/// Fails if the host part is neither an IP address nor an interface that has one.
pub(crate) fn parse_addr_spec(spec: &str, port: u16) -> Result<AddrSpec> {
    let (host, port) = split_host_port(spec, port);
    let (ip, interface) = match host.parse() {
        Ok(ip) => (ip, None),
        Err(_) => {
            let ip = interface_addr(host, false).ok_or_else(|| {
                let message = format!("interface {host} not found, and not an IP address");
                Error::invalid(message)
            })?;
            (ip, Some(host.to_owned()))
        }
    };
    Ok(AddrSpec {
        addr: SocketAddr::new(ip, port),
        interface,
    })
}

fn split_host_port(spec: &str, default: u16) -> (&str, u16) {
    if spec.parse::<IpAddr>().is_ok() {
        return (spec, default);
    }
    let with_port = spec.rsplit_once(':');
    let with_port = with_port.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = with_port.unwrap_or((spec, default));
    (host.trim_matches(['[', ']']), port)
}

/// Returns the source address that the kernel would use to reach `remote`. No packet is sent.
pub(crate) fn source_for(remote: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    if remote.is_ipv6() {
        prefer_stable_source(&socket);
    }
    socket.connect(remote).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    // The kernel falls back on a floating address while the interface has no other.
    let is_floating = || skep_base::floating::addresses().contains(&ip);
    (!ip.is_unspecified() && !is_link_local(ip) && !is_floating()).then_some(ip)
}

/// Prefers a stable IPv6 source address. With privacy extensions, the temporary address changes
/// daily.
fn prefer_stable_source(socket: &UdpSocket) {
    let option = libc::IPV6_ADDR_PREFERENCES;
    let value = libc::IPV6_PREFER_SRC_PUBLIC;
    // If this fails, the kernel uses its default preference.
    let _ = skep_base::socket_options::set_int(socket, libc::IPPROTO_IPV6, option, value);
}

/// Returns whether `ip` is an IPv6 link-local address, which is unusable without an interface.
fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// Returns the source address of the default route, or else an address on a network without a
/// gateway, where other nodes may still be. Prefers IPv6 if `is_v6` is set, and IPv4 otherwise.
pub(crate) fn default_source(is_v6: bool) -> Option<IpAddr> {
    choose_source(&default_route_sources(), &interface_addrs(), is_v6)
}

/// Returns the source address of each family's default route.
pub(crate) fn default_route_sources() -> Vec<IpAddr> {
    let routed = PROBE_ADDRS.map(|ip| source_for((ip, 9).into()));
    routed.into_iter().flatten().collect()
}

/// Chooses among the default routes' source addresses and all addresses of the host.
///
/// Skips container networks, which are all that an unplugged node has. The kernel also picks one of
/// their IPv6 addresses as the default route's source while the uplink has none.
fn choose_source(routed: &[IpAddr], all: &[(String, IpAddr)], is_v6: bool) -> Option<IpAddr> {
    // An agent that itself runs in a network namespace may have a veth as its uplink.
    let is_uplink = |name: &str, ip| name.starts_with("veth") && routed.contains(ip);
    let usable = all.iter().filter(|(name, ip)| {
        !ip.is_loopback() && (!is_container_interface(name) || is_uplink(name, ip))
    });
    let usable = usable.map(|(_, ip)| *ip);
    usable.min_by_key(|ip| {
        (
            !routed.contains(ip),
            is_self_assigned(*ip),
            ip.is_ipv6() != is_v6,
        )
    })
}

/// Returns whether `interface` is named like a container bridge or veth of Docker or skep.
pub(crate) fn is_container_interface(interface: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12;
    interface.strip_prefix("br-").is_some_and(is_network_id)
        || ["skep", "docker", "veth"]
            .iter()
            .any(|own| interface.starts_with(own))
}

/// Returns the result of `default_source`, preferring IPv4, or else the loopback address.
pub(crate) fn default_or_loopback() -> IpAddr {
    default_source(false).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// Returns an address of the interface, preferring the family that `is_v6` selects.
pub(crate) fn interface_addr(name: &str, is_v6: bool) -> Option<IpAddr> {
    let all = interface_addrs().into_iter();
    let own = all.filter_map(|(interface, ip)| (interface == name).then_some(ip));
    own.min_by_key(|ip| (ip.is_ipv6() != is_v6, is_self_assigned(*ip)))
}

/// Returns whether `ip` is assigned to a local interface.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    interface_addrs().iter().any(|(_, own)| *own == ip)
}

/// Lists interface names and addresses, except IPv6 link-local addresses.
fn interface_addrs() -> Vec<(String, IpAddr)> {
    let all = skep_base::interfaces::addresses().into_iter();
    all.map(|it| (it.interface, it.ip)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_bridge_is_never_the_source() {
        let [bridge, uplink]: [IpAddr; 2] = ["fd64::2", "fd78::3"].map(|ip| ip.parse().unwrap());
        let all = [("skep0".into(), bridge), ("br-lan".into(), uplink)];
        assert_eq!(choose_source(&[bridge], &all[..1], true), None);
        assert_eq!(choose_source(&[bridge], &all, true), Some(uplink));
    }

    #[test]
    fn recognizes_container_interfaces_by_name() {
        assert!(
            ["skep0", "docker0", "br-3f2a0c9d41z7", "veth12"].map(is_container_interface)
                == [true; 4]
        );
        assert!(["eth0", "wlan0", "end0", "br0"].map(is_container_interface) == [false; 4]);
    }

    #[test]
    fn parses_an_address_or_interface_with_an_optional_port() {
        let parse = |spec: &str| parse_addr_spec(spec, 2377).expect(spec).addr.to_string();
        assert_eq!(parse("10.1.2.3"), "10.1.2.3:2377");
        assert_eq!(parse("10.1.2.3:99"), "10.1.2.3:99");
        assert_eq!(parse("fd00::1"), "[fd00::1]:2377");
        assert_eq!(parse("[fd00::1]:5"), "[fd00::1]:5");
        assert_eq!(parse("[fd00::1]"), "[fd00::1]:2377");
        assert!(parse_addr_spec("no-such-interface", 1).is_err());
        let lo = parse_addr_spec("lo:7", 1).expect("every machine has it");
        assert_eq!(lo.interface.as_deref(), Some("lo"));
        assert!(is_local(lo.addr.ip()));
    }
}
