//! A fair, bounded pool of slots for unauthenticated peers.
//!
//! Any host that reaches the port could take all slots. When the pool is full, a new peer therefore
//! evicts one that holds more slots than the new peer would, compared first by network and then by
//! address.
//!
//! **Invariant:** a peer within its fair share is never evicted. So when many nodes connect at
//! once, even from behind one NAT, they all get in eventually.

use super::lock;
use smol::channel::{Receiver, Sender};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

pub(super) struct Places {
    max: usize,
    held: Mutex<Held>,
}

/// Slot holders by sequence number, oldest first.
type Holders = BTreeMap<u64, (IpAddr, Sender<()>)>;

#[derive(Default)]
struct Held {
    /// The next sequence number.
    next: u64,
    by: Holders,
}

/// A slot. Dropping it frees it.
pub(super) struct Place {
    of: Arc<Places>,
    number: u64,
    lost: Receiver<()>,
}

impl Places {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            held: Mutex::default(),
        })
    }

    pub(super) fn taken(&self) -> usize {
        lock(&self.held).by.len()
    }

    /// Takes a slot. Returns `None` if the pool is full and no holder can be evicted for `from`.
    pub(super) fn take(self: &Arc<Self>, from: IpAddr) -> Option<Place> {
        let from = from.to_canonical();
        let mut held = lock(&self.held);
        if held.by.len() >= self.max {
            let number = yielding(&held.by, from)?;
            // Dropping the sender notifies the evicted holder.
            held.by.remove(&number);
        }
        let number = held.next;
        held.next += 1;
        let (keeps, lost) = smol::channel::bounded(1);
        held.by.insert(number, (from, keeps));
        let of = self.clone();
        Some(Place { of, number, lost })
    }
}

impl Place {
    /// Waits until this slot is evicted.
    pub(super) async fn lost(&self) {
        // Nothing is ever sent.
        let _ = self.lost.recv().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        lock(&self.of.held).by.remove(&self.number);
    }
}

/// Chooses the slot to evict for `from`: the oldest one of the peer that holds the most.
fn yielding(held: &Holders, from: IpAddr) -> Option<u64> {
    let mut counts: BTreeMap<(IpAddr, Option<IpAddr>), usize> = BTreeMap::new();
    for (addr, _) in held.values() {
        *counts.entry((network(*addr), None)).or_default() += 1;
        *counts.entry((network(*addr), Some(*addr))).or_default() += 1;
    }
    let count = |key: (IpAddr, Option<IpAddr>)| counts.get(&key).copied().unwrap_or(0);
    let has = |addr: IpAddr| {
        let network = network(addr);
        (count((network, None)), count((network, Some(addr))))
    };
    let all = held.iter();
    let most = all.max_by_key(|(number, (addr, _))| (has(*addr), Reverse(**number)));
    let (number, (addr, _)) = most?;
    let (own, other) = (has(from), has(*addr));
    let is_beside = network(from) == network(*addr) && own.1 + 1 < other.1;
    (own.0 + 1 < other.0 || is_beside).then_some(*number)
}

/// Returns the /64 prefix of an IPv6 address, because one host can use many addresses in it. IPv4
/// addresses are unchanged.
fn network(addr: IpAddr) -> IpAddr {
    match addr {
        IpAddr::V4(_) => addr,
        IpAddr::V6(ip) => {
            let [a, b, c, d, ..] = ip.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(addr: &str) -> IpAddr {
        addr.parse().expect("an address")
    }

    #[test]
    fn a_peer_that_holds_all_slots_loses_half_to_another() {
        for (greedy, other) in [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")] {
            let places = Places::new(4);
            let first = || places.take(at(greedy));
            let all: Vec<Place> = (0..4).filter_map(|_| first()).collect();
            assert_eq!((all.len(), first().is_none()), (4, true));
            let others: Vec<Place> = (0..4).filter_map(|_| places.take(at(other))).collect();
            assert_eq!((others.len(), places.taken()), (2, 4));
            let lost: Vec<bool> = all.iter().map(|place| place.lost.is_closed()).collect();
            assert_eq!(lost, [true, true, false, false], "the oldest first");
            drop((all, others));
            assert_eq!(places.taken(), 0);
        }
    }

    #[test]
    fn an_ipv6_prefix_counts_as_one_share() {
        let places = Places::new(4);
        let many = (1..=4).filter_map(|host| places.take(at(&format!("2001:db8::{host}"))));
        let many: Vec<Place> = many.collect();
        assert_eq!(many.len(), 4);
        assert!(places.take(at("2001:db8::5")).is_none());
        assert!(places.take(at("2001:db8:1::1")).is_some());
        assert!(places.take(at("::ffff:10.0.0.1")).is_some());
    }
}
