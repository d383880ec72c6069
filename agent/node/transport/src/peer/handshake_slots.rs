//! A fair, bounded pool of slots for unauthenticated peers.
//!
//! Any host that reaches the port could take all slots. When the pool is full, a new peer therefore
//! evicts one that holds more slots than the new peer would, compared first by network and then by
//! address.
//!
//! **Invariant:** a peer within its fair share is never evicted. So when many nodes connect at
//! once, even from behind one NAT, they all get in eventually.

use crate::lock;
use smol::channel::{Receiver, Sender};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

/// A pool of `N` slots.
#[derive(Default)]
pub(crate) struct SlotPool<const N: usize> {
    state: Mutex<PoolState<N>>,
}

#[derive(Default)]
struct PoolState<const N: usize> {
    /// The next sequence number.
    next: u64,
    /// Oldest first.
    holders: heapless::Vec<Holder, N>,
}

struct Holder {
    /// The sequence number, which identifies the permit.
    number: u64,
    addr: IpAddr,
    /// Dropping it notifies the holder of its eviction.
    _eviction: Sender<()>,
}

/// A slot. Dropping it frees it.
pub(crate) struct SlotPermit<const N: usize> {
    pool: Arc<SlotPool<N>>,
    number: u64,
    evicted: Receiver<()>,
}

impl<const N: usize> SlotPool<N> {
    pub(super) fn in_use(&self) -> usize {
        lock(&self.state).holders.len()
    }

    /// Takes a slot. Returns `None` if the pool is full and no holder can be evicted for `from`.
    pub(crate) fn acquire(self: &Arc<Self>, from: IpAddr) -> Option<SlotPermit<N>> {
        let addr = from.to_canonical();
        let mut state = lock(&self.state);
        if state.holders.is_full() {
            let victim = choose_victim(&state.holders, addr)?;
            state.holders.remove(victim);
        }
        let number = state.next;
        state.next += 1;
        let (sender, evicted) = smol::channel::bounded(1);
        let holder = Holder {
            number,
            addr,
            _eviction: sender,
        };
        state.holders.push(holder).ok()?;
        Some(SlotPermit {
            pool: self.clone(),
            number,
            evicted,
        })
    }
}

impl<const N: usize> SlotPermit<N> {
    /// Waits until this slot is evicted.
    pub(crate) async fn evicted(&self) {
        // Nothing is ever sent.
        let _ = self.evicted.recv().await;
    }
}

impl<const N: usize> Drop for SlotPermit<N> {
    fn drop(&mut self) {
        let holders = &mut lock(&self.pool.state).holders;
        holders.retain(|holder| holder.number != self.number);
    }
}

/// Returns the index of the slot to evict for `from`: the oldest one of the peer that holds the
/// most.
fn choose_victim(holders: &[Holder], from: IpAddr) -> Option<usize> {
    let mut counts: BTreeMap<(IpAddr, Option<IpAddr>), usize> = BTreeMap::new();
    for Holder { addr, .. } in holders {
        *counts.entry((network(*addr), None)).or_default() += 1;
        *counts.entry((network(*addr), Some(*addr))).or_default() += 1;
    }
    let count = |key: (IpAddr, Option<IpAddr>)| counts.get(&key).copied().unwrap_or(0);
    let usage = |addr: IpAddr| {
        let network = network(addr);
        (count((network, None)), count((network, Some(addr))))
    };
    let all = holders.iter().enumerate();
    let most = all.max_by_key(|(index, holder)| (usage(holder.addr), Reverse(*index)));
    let (index, Holder { addr, .. }) = most?;
    let own = usage(from);
    let other = usage(*addr);
    let same_network = network(from) == network(*addr) && own.1 + 1 < other.1;
    (own.0 + 1 < other.0 || same_network).then_some(index)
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

    fn ip(addr: &str) -> IpAddr {
        addr.parse().expect("an address")
    }

    #[test]
    fn a_peer_that_holds_all_slots_loses_half_to_another() {
        for (greedy, other) in [("10.0.0.1", "10.0.0.2"), ("fd00::1", "fd00::2")] {
            let pool = Arc::new(SlotPool::<4>::default());
            let first = || pool.acquire(ip(greedy));
            let all: Vec<_> = (0..4).filter_map(|_| first()).collect();
            assert_eq!((all.len(), first().is_none()), (4, true));
            let others: Vec<_> = (0..4).filter_map(|_| pool.acquire(ip(other))).collect();
            assert_eq!((others.len(), pool.in_use()), (2, 4));
            let evicted: Vec<bool> = all
                .iter()
                .map(|permit| permit.evicted.is_closed())
                .collect();
            assert_eq!(evicted, [true, true, false, false], "the oldest first");
            drop((all, others));
            assert_eq!(pool.in_use(), 0);
        }
    }

    #[test]
    fn an_ipv6_prefix_counts_as_one_share() {
        let pool = Arc::new(SlotPool::<4>::default());
        let many = (1..=4).filter_map(|host| pool.acquire(ip(&format!("2001:db8::{host}"))));
        let many: Vec<_> = many.collect();
        assert_eq!(many.len(), 4);
        assert!(pool.acquire(ip("2001:db8::5")).is_none());
        assert!(pool.acquire(ip("2001:db8:1::1")).is_some());
        assert!(pool.acquire(ip("::ffff:10.0.0.1")).is_some());
    }
}
