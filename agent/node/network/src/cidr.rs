//! The few operations on IP prefixes that the `ipnet` crate lacks.

use ipnet::{IpAdd, IpNet};
use std::net::IpAddr;

/// Parses CIDR notation such as `10.0.0.0/24`. Keeps the host bits.
///
/// Unlike `IpNet`'s own parser, it accepts a length such as `024`, which stored networks may have.
pub(crate) fn parse(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Returns whether two subnets have an address in common.
pub(crate) fn overlaps(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Returns whether this is an IPv6 link-local address, which the kernel assigns itself.
pub(crate) fn is_link_local(prefix: &IpNet) -> bool {
    matches!(prefix.addr(), IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns the address after the subnet's network address, which is Docker's default gateway.
pub(crate) fn default_gateway(subnet: IpNet) -> IpAddr {
    match subnet {
        IpNet::V4(subnet) => subnet.network().saturating_add(1).into(),
        IpNet::V6(subnet) => subnet.network().saturating_add(1).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        parse(text).unwrap()
    }

    #[test]
    fn prefixes_parse_and_detect_overlap() {
        assert!(overlaps(net("10.0.0.0/8"), net("10.9.0.0/16")));
        assert!(overlaps(net("10.9.0.1/16"), net("10.0.0.0/8")));
        assert!(!overlaps(net("10.0.0.0/16"), net("10.1.0.0/16")));
        assert!(!overlaps(net("::/0"), net("0.0.0.0/0")));
        assert_eq!(net("10.1.2.3/016").to_string(), "10.1.2.3/16");
        assert_eq!(parse("10.0.0.0/33"), None);
        assert_eq!(parse("10.0.0.0"), None);
    }

    #[test]
    fn the_default_gateway_follows_the_network_address() {
        assert_eq!(default_gateway(net("10.1.2.3/16")).to_string(), "10.1.0.1");
        assert_eq!(default_gateway(net("fd00::/64")).to_string(), "fd00::1");
    }
}
