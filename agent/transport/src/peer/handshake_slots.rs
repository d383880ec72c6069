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

pub(crate) struct SlotPool {
    max: usize,
    state: Mutex<PoolState>,
}

/// Slot holders by sequence number, oldest first.
type Holders = BTreeMap<u64, (IpAddr, Sender<()>)>;

#[derive(Default)]
struct PoolState {
    /// The next sequence number.
    next: u64,
    holders: Holders,
}

/// A slot. Dropping it frees it.
pub(crate) struct SlotPermit {
    pool: Arc<SlotPool>,
    number: u64,
    evicted: Receiver<()>,
}

impl SlotPool {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            state: Mutex::default(),
        })
    }

    pub(super) fn in_use(&self) -> usize {
        lock(&self.state).holders.len()
    }

    /// Takes a slot. Returns `None` if the pool is full and no holder can be evicted for `from`.
    pub(crate) fn acquire(self: &Arc<Self>, from: IpAddr) -> Option<SlotPermit> {
        let from = from.to_canonical();
        let mut state = lock(&self.state);
        if state.holders.len() >= self.max {
            let number = choose_victim(&state.holders, from)?;
            // Dropping the sender notifies the evicted holder.
            state.holders.remove(&number);
        }
        let number = state.next;
        state.next += 1;
        let (sender, evicted) = smol::channel::bounded(1);
        state.holders.insert(number, (from, sender));
        let pool = self.clone();
        Some(SlotPermit {
            pool,
            number,
            evicted,
        })
    }
}

impl SlotPermit {
    /// Waits until this slot is evicted.
    pub(crate) async fn evicted(&self) {
        // Nothing is ever sent.
        let _ = self.evicted.recv().await;
    }
}

impl Drop for SlotPermit {
    fn drop(&mut self) {
        lock(&self.pool.state).holders.remove(&self.number);
    }
}

/// Chooses the slot to evict for `from`: the oldest one of the peer that holds the most.
fn choose_victim(holders: &Holders, from: IpAddr) -> Option<u64> {
    let mut counts: BTreeMap<(IpAddr, Option<IpAddr>), usize> = BTreeMap::new();
    for (addr, _) in holders.values() {
        *counts.entry((network(*addr), None)).or_default() += 1;
        *counts.entry((network(*addr), Some(*addr))).or_default() += 1;
    }
    let count = |key: (IpAddr, Option<IpAddr>)| counts.get(&key).copied().unwrap_or(0);
    let usage = |addr: IpAddr| {
        let network = network(addr);
        (count((network, None)), count((network, Some(addr))))
    };
    let all = holders.iter();
    let most = all.max_by_key(|(number, (addr, _))| (usage(*addr), Reverse(**number)));
    let (number, (addr, _)) = most?;
    let (own, other) = (usage(from), usage(*addr));
    let same_network = network(from) == network(*addr) && own.1 + 1 < other.1;
    (own.0 + 1 < other.0 || same_network).then_some(*number)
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
            let pool = SlotPool::new(4);
            let first = || pool.acquire(ip(greedy));
            let all: Vec<SlotPermit> = (0..4).filter_map(|_| first()).collect();
            assert_eq!((all.len(), first().is_none()), (4, true));
            let others: Vec<SlotPermit> = (0..4).filter_map(|_| pool.acquire(ip(other))).collect();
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
        let pool = SlotPool::new(4);
        let many = (1..=4).filter_map(|host| pool.acquire(ip(&format!("2001:db8::{host}"))));
        let many: Vec<SlotPermit> = many.collect();
        assert_eq!(many.len(), 4);
        assert!(pool.acquire(ip("2001:db8::5")).is_none());
        assert!(pool.acquire(ip("2001:db8:1::1")).is_some());
        assert!(pool.acquire(ip("::ffff:10.0.0.1")).is_some());
    }
}
