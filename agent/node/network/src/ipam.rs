//! Allocates and releases the addresses of one subnet. No I/O.
//!
//! Invariant: an allocated address is never allocated twice. Allocation is round-robin, which
//! delays the reuse of a released address, so that a peer's stale cache does not point to an
//! unrelated container.
//!
//! Nothing is persisted here. The container records show which addresses are in use.

use ipnet::IpNet;
use skep_base::error::{Error, Result};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The maximum number of candidates tried per allocation, which bounds the search in a full range.
/// It is well above a bridge's limit of 1024 ports.
const CANDIDATES_MAX: u128 = 1 << 17;

fn to_u128(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

fn from_u128(number: u128, family: IpAddr) -> IpAddr {
    match family {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(number as u32)),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(number)),
    }
}

/// The addresses of one subnet.
#[derive(Clone, Debug)]
pub(crate) struct Pool {
    subnet: IpNet,
    /// The range for dynamically allocated addresses.
    range: IpNet,
    allocated: BTreeSet<u128>,
    /// Static addresses of containers, running or not. They are allocated only on explicit request.
    reserved: BTreeSet<u128>,
    /// The address after the most recently allocated one.
    next: u128,
}

impl Pool {
    /// Creates a pool. `taken` holds the gateway and auxiliary addresses, which are never
    /// allocated.
    pub(crate) fn new(subnet: IpNet, range: Option<IpNet>, taken: &[IpAddr]) -> Self {
        let subnet = subnet.trunc();
        let range = range.map_or(subnet, |range| range.trunc());
        Self {
            subnet,
            range,
            allocated: taken.iter().map(|address| to_u128(*address)).collect(),
            reserved: BTreeSet::new(),
            next: to_u128(range.network()),
        }
    }

    pub(crate) fn subnet(&self) -> IpNet {
        self.subnet
    }

    pub(crate) fn reserve(&mut self, addresses: &[IpAddr]) {
        let inside = addresses.iter().filter(|ip| self.subnet.contains(*ip));
        self.reserved = inside.copied().map(to_u128).collect();
    }

    /// Allocates the next free address.
    pub(crate) fn allocate(&mut self) -> Result<IpAddr> {
        // Skip the network address and, in IPv4, the broadcast address. A block of one or two
        // addresses has neither.
        let tiny = self.subnet.max_prefix_len() - self.subnet.prefix_len() <= 1;
        let mut low = to_u128(self.range.network());
        let mut high = to_u128(self.range.broadcast());
        if !tiny {
            low = low.max(to_u128(self.subnet.network()) + 1);
            let reserved = u128::from(self.subnet.addr().is_ipv4());
            high = high.min(to_u128(self.subnet.broadcast()) - reserved);
        }
        if low > high {
            return Err(self.exhausted_error());
        }
        let span = (high - low).saturating_add(1);
        let start = self.next.clamp(low, high);
        for step in 0..span.min(CANDIDATES_MAX) {
            let candidate = low + (start - low + step) % span;
            if !self.reserved.contains(&candidate) && self.allocated.insert(candidate) {
                self.next = candidate + 1;
                if self.next > high {
                    self.next = low;
                }
                return Ok(from_u128(candidate, self.subnet.addr()));
            }
        }
        Err(self.exhausted_error())
    }

    fn exhausted_error(&self) -> Error {
        Error::internal(format!(
            "no available IPv{} addresses on this network's address pools: {}",
            if self.subnet.addr().is_ipv4() { 4 } else { 6 },
            self.range
        ))
    }

    /// Allocates the specific address that the user requested.
    pub(crate) fn allocate_exact(&mut self, requested: IpAddr) -> Result<()> {
        if !self.subnet.contains(&requested) {
            return Err(Error::invalid(format!(
                "invalid endpoint settings:\nno configured subnet or ip-range contain the IP address {requested}"
            )));
        }
        if self.allocated.insert(to_u128(requested)) {
            Ok(())
        } else {
            Err(Error::forbidden("Address already in use"))
        }
    }

    /// Marks a running container's address as allocated, for example after an agent restart.
    pub(crate) fn mark_allocated(&mut self, ip: IpAddr) {
        if self.subnet.contains(&ip) && self.allocated.insert(to_u128(ip)) {
            self.next = self.next.max(to_u128(ip) + 1);
        }
    }

    pub(crate) fn release(&mut self, address: IpAddr) {
        self.allocated.remove(&to_u128(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> IpNet {
        crate::cidr::parse(text).unwrap()
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn released_addresses_are_reused_round_robin() {
        let mut pool = Pool::new(prefix("10.0.0.0/29"), None, &[ip("10.0.0.1")]);
        let all: Vec<_> = (0..5)
            .map(|_| pool.allocate().unwrap().to_string())
            .collect();
        assert_eq!(
            all,
            ["10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.6"]
        );
        assert!(
            pool.allocate().is_err(),
            "broadcast and subnet are never given"
        );
        pool.release(ip("10.0.0.4"));
        assert_eq!(pool.allocate().unwrap(), ip("10.0.0.4"));
        pool.release(ip("10.0.0.2"));
        pool.release(ip("10.0.0.6"));
        assert_eq!(pool.allocate().unwrap(), ip("10.0.0.6"));
        assert_eq!(pool.allocate().unwrap(), ip("10.0.0.2"));
    }

    #[test]
    fn range_limits_dynamic_but_not_static_addresses() {
        let mut pool = Pool::new(prefix("10.0.0.0/24"), Some(prefix("10.0.0.128/30")), &[]);
        assert_eq!(pool.allocate().unwrap(), ip("10.0.0.128"));
        assert!(pool.allocate_exact(ip("10.0.0.7")).is_ok());
        assert!(pool.allocate_exact(ip("10.0.0.7")).is_err());
        assert!(pool.allocate_exact(ip("10.0.1.7")).is_err());
    }

    #[test]
    fn held_addresses_are_not_allocated_after_a_restart() {
        let mut pool = Pool::new(prefix("10.0.0.0/24"), None, &[ip("10.0.0.1")]);
        pool.mark_allocated(ip("10.0.0.2"));
        pool.mark_allocated(ip("10.0.0.9"));
        assert_eq!(pool.allocate().unwrap(), ip("10.0.0.10"));
    }

    #[test]
    fn a_large_ipv6_subnet_and_whole_ranges_do_not_overflow() {
        let mut pool = Pool::new(prefix("fd00::/64"), None, &[ip("fd00::1")]);
        assert_eq!(pool.allocate().unwrap(), ip("fd00::2"));
        let mut all = Pool::new(prefix("::/0"), None, &[]);
        assert_eq!(all.allocate().unwrap(), ip("::1"));
        let mut v4 = Pool::new(prefix("0.0.0.0/0"), None, &[]);
        assert_eq!(v4.allocate().unwrap(), ip("0.0.0.1"));
        let mut one = Pool::new(prefix("10.0.0.0/31"), None, &[]);
        assert_eq!(one.allocate().unwrap(), ip("10.0.0.0"));
    }
}
