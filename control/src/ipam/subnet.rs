//! IPv4 and IPv6 subnets: parsing, overlap checks and the range of host addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A subnet, stored as its base address and prefix length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subnet {
    base: u128,
    /// Length of the prefix.
    prefix_len: u32,
    is_v6: bool,
}

impl Subnet {
    /// Parses `ADDRESS/BITS` and clears the host bits.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (base, prefix_len) = text.split_once('/')?;
        let base: IpAddr = base.parse().ok()?;
        Self::new(base, prefix_len.parse().ok()?)
    }

    pub(crate) fn new(base: IpAddr, prefix_len: u32) -> Option<Self> {
        let is_v6 = base.is_ipv6();
        let unmasked = Self {
            base: ip_to_bits(base),
            prefix_len,
            is_v6,
        };
        (prefix_len <= unmasked.width()).then(|| Self {
            base: unmasked.base & unmasked.mask(),
            ..unmasked
        })
    }

    /// Returns the IPv6 /64 that contains `base`.
    pub(crate) fn prefix_64(base: Ipv6Addr) -> Self {
        Self {
            base: base.to_bits() & !u128::from(u64::MAX),
            prefix_len: 64,
            is_v6: true,
        }
    }

    pub(crate) fn is_v6(self) -> bool {
        self.is_v6
    }
    pub(crate) fn prefix_len(self) -> u32 {
        self.prefix_len
    }
    fn width(self) -> u32 {
        if self.is_v6 { 128 } else { 32 }
    }
    fn mask(self) -> u128 {
        let host = self.width() - self.prefix_len;
        u128::MAX.checked_shl(host).unwrap_or(0)
    }
    fn last(self) -> u128 {
        let host = self.width() - self.prefix_len;
        self.base | (1u128.checked_shl(host).map_or(u128::MAX, |size| size - 1))
    }
    pub(crate) fn contains(self, ip: IpAddr) -> bool {
        ip.is_ipv6() == self.is_v6 && ip_to_bits(ip) & self.mask() == self.base
    }
    pub(crate) fn contains_subnet(self, inner: Self) -> bool {
        inner.prefix_len >= self.prefix_len && self.contains(inner.address(inner.base))
    }
    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.contains_subnet(other) || other.contains_subnet(self)
    }
    /// Returns the first usable address, which Docker assigns to the gateway.
    pub(crate) fn gateway(self) -> IpAddr {
        self.address(self.base | u128::from(self.prefix_len < self.width()))
    }
    /// Returns the next subnet of the same size, or `None` at the end of the address space.
    pub(crate) fn next_block(self) -> Option<Self> {
        let base = self.last().checked_add(1)?;
        let overflows = !self.is_v6 && base > u128::from(u32::MAX);
        (!overflows).then_some(Self { base, ..self })
    }
    /// Returns the first block in this subnet with prefix length `prefix_len`.
    pub(crate) fn first_block(self, prefix_len: u32) -> Self {
        Self { prefix_len, ..self }
    }
    /// Returns the first and last host address, excluding the network and broadcast addresses.
    pub(crate) fn host_range(self) -> (u128, u128) {
        let (first, last) = (self.base, self.last());
        match (self.width() - self.prefix_len, self.is_v6) {
            (0 | 1, _) => (first, last),
            (_, true) => (first + 1, last),
            (_, false) => (first + 1, last - 1),
        }
    }
    pub(crate) fn base(self) -> IpAddr {
        self.address(self.base)
    }
    /// Returns the first and last address of the subnet.
    pub(crate) fn bounds(self) -> (u128, u128) {
        (self.base, self.last())
    }
    /// Converts a number to an address of this subnet's family.
    pub(crate) fn address(self, number: u128) -> IpAddr {
        match self.is_v6 {
            true => Ipv6Addr::from_bits(number).into(),
            // IPv4 numbers fit in 32 bits.
            false => Ipv4Addr::from_bits(number as u32).into(),
        }
    }
}

/// Converts an address to a number.
pub(crate) fn ip_to_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address(self.base), self.prefix_len)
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
