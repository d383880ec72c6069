//! IPv4 and IPv6 subnets: parsing, overlap checks and the range of host addresses.

use ipnet::{IpNet, Ipv6Net};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A CIDR block whose host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet {
    block: IpNet,
}

impl Subnet {
    /// Parses `ADDRESS/BITS` and clears the host bits.
    pub fn parse(text: &str) -> Option<Self> {
        skep_units::parse_cidr(text).map(|block| Self {
            block: block.trunc(),
        })
    }

    /// Returns the subnet that contains `base`, or `None` if the prefix is too long.
    pub fn new(base: IpAddr, prefix_len: u32) -> Option<Self> {
        let block = IpNet::new(base, prefix_len.try_into().ok()?).ok()?;
        Some(Self {
            block: block.trunc(),
        })
    }

    /// Returns the IPv6 /64 that contains `base`.
    pub fn prefix_64(base: Ipv6Addr) -> Self {
        Self {
            block: Ipv6Net::new_assert(base, 64).trunc().into(),
        }
    }

    pub fn is_v6(self) -> bool {
        self.base().is_ipv6()
    }
    pub fn prefix_len(self) -> u32 {
        self.block.prefix_len().into()
    }
    fn host_bits(self) -> u8 {
        self.block.max_prefix_len() - self.block.prefix_len()
    }
    pub fn contains(self, ip: IpAddr) -> bool {
        self.block.contains(&ip)
    }
    pub fn contains_subnet(self, inner: Self) -> bool {
        self.block.contains(&inner.block)
    }
    pub fn overlaps(self, other: Self) -> bool {
        self.contains_subnet(other) || other.contains_subnet(self)
    }
    /// Returns the first usable address, which Docker assigns to the gateway.
    pub fn gateway(self) -> IpAddr {
        self.address(ip_to_bits(self.base()) | u128::from(self.host_bits() > 0))
    }
    /// Returns the next subnet of the same size, or `None` at the end of the address space.
    pub fn next_block(self) -> Option<Self> {
        let base: IpAddr = match self.block.broadcast() {
            IpAddr::V4(last) => Ipv4Addr::from_bits(last.to_bits().checked_add(1)?).into(),
            IpAddr::V6(last) => Ipv6Addr::from_bits(last.to_bits().checked_add(1)?).into(),
        };
        Self::new(base, self.prefix_len())
    }
    /// Returns the first and last host address, excluding the network and broadcast addresses.
    pub fn host_range(self) -> (u128, u128) {
        let (first, last) = self.bounds();
        match (self.host_bits(), self.is_v6()) {
            (0 | 1, _) => (first, last),
            (_, true) => (first + 1, last),
            (_, false) => (first + 1, last - 1),
        }
    }
    pub fn base(self) -> IpAddr {
        self.block.addr()
    }
    /// Returns the first and last address of the subnet.
    pub fn bounds(self) -> (u128, u128) {
        (ip_to_bits(self.base()), ip_to_bits(self.block.broadcast()))
    }
    /// Converts a number to an address of this subnet's family.
    pub fn address(self, number: u128) -> IpAddr {
        if self.is_v6() {
            Ipv6Addr::from_bits(number).into()
        } else {
            // IPv4 numbers fit in 32 bits.
            Ipv4Addr::from_bits(number as u32).into()
        }
    }
}

/// Converts an address to a number.
pub fn ip_to_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl From<IpNet> for Subnet {
    fn from(block: IpNet) -> Self {
        Self {
            block: block.trunc(),
        }
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subnet(text: &str) -> Subnet {
        Subnet::parse(text).unwrap()
    }

    #[test]
    fn parses_subnets_and_computes_their_addresses() {
        let small = subnet("10.0.1.77/24");
        assert_eq!(small.to_string(), "10.0.1.0/24");
        assert_eq!(small.gateway().to_string(), "10.0.1.1");
        let (first, last) = small.host_range();
        assert_eq!(small.address(first).to_string(), "10.0.1.1");
        assert_eq!(small.address(last).to_string(), "10.0.1.254");
        assert_eq!(small.next_block().unwrap().to_string(), "10.0.2.0/24");
        assert_eq!(subnet("255.255.255.0/24").next_block(), None);
        let v6 = subnet("fd00:1::5/64");
        assert_eq!(v6.to_string(), "fd00:1::/64");
        assert_eq!(v6.gateway().to_string(), "fd00:1::1");
        assert_eq!(subnet("10.9.9.9/32").gateway().to_string(), "10.9.9.9");
        assert_eq!(subnet("::/0").host_range().1, u128::MAX);
        for invalid in ["", "10.0.0.0", "10.0.0.0/33", "fd00::/129", "x/8"] {
            assert_eq!(Subnet::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn subnets_overlap_only_within_one_family() {
        let large = subnet("10.0.0.0/8");
        let small = subnet("10.3.0.0/16");
        assert!(large.overlaps(small) && small.overlaps(large));
        assert!(large.contains_subnet(small) && !small.contains_subnet(large));
        assert!(!small.overlaps(subnet("10.4.0.0/16")));
        assert!(!subnet("0.0.0.0/0").overlaps(subnet("::/0")));
        assert!(small.contains("10.3.255.255".parse().unwrap()));
        assert!(!small.contains("::a03:1".parse().unwrap()));
    }
}
