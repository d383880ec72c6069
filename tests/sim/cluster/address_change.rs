//! Simulates address changes, as when a DHCP lease expires or all nodes move to another network.
//! The agent notices only by polling, and its peers take a while to find it.

use super::node::id;
use super::{Cluster, Event};
use skep_control::engine::Input;
use std::net::SocketAddr;

/// Interval at which an agent checks its addresses, in ms.
pub(crate) const ADDRESS_POLL_MS: u64 = 5_000;
/// Maximum time for two nodes to find each other on the LAN, in ms.
const REDISCOVERY_MS: u64 = 25_000;

/// Returns the address of node `n` after `moves` moves.
pub(crate) fn addr(n: usize, moves: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, moves, n as u8 + 1], 2377))
}

impl Cluster {
    /// Changes the address of node `n` or, at random, of all nodes.
    pub(crate) fn change_address(&mut self, n: usize) {
        let all = 0..self.nodes.len();
        let moved = if self.rng.percent(50) {
            all.clone()
        } else {
            n..n + 1
        };
        for n in moved {
            let node = &mut self.nodes[n];
            node.moves = node.moves.wrapping_add(1);
            self.log(format!("{n} is at {} now", self.nodes[n].addr()));
            let after = self.rng.below(ADDRESS_POLL_MS);
            self.schedule(after, Event::PollAddress(n));
            self.isolate(n);
            for other in all.clone().filter(|other| *other != n) {
                let after = self.rng.below(REDISCOVERY_MS);
                self.schedule(after, Event::Rediscovered(n, other));
            }
        }
    }

    /// Lets an agent check its address and report a change to its engine.
    pub(crate) fn poll_address(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let addr = node.addr();
        let is_up = node.is_serving();
        let Some(member) = node.member.as_mut().filter(|item| item.addr != addr) else {
            return;
        };
        if !is_up {
            return self.schedule(ADDRESS_POLL_MS, Event::PollAddress(n));
        }
        member.addr = addr;
        self.input(n, Input::Moved(addr));
    }

    /// Describes a member that lacks a tunnel to some member's current address, if there is one.
    pub(crate) fn find_stale_tunnel(&self) -> Option<String> {
        let members = || {
            let all = self.nodes.iter().enumerate();
            all.filter(|(_, node)| node.member.is_some())
        };
        members().find_map(|(n, node)| {
            let vteps = node.routes.nodes.iter();
            let vteps: Vec<_> = vteps
                .map(|item| (item.node.clone(), item.data_path))
                .collect();
            let mut all = members().map(|(other, item)| (id(other), item.addr().ip()));
            let (other, ip) = all.find(|vtep| !vteps.contains(vtep))?;
            Some(format!("{n} has no tunnel to {other} at {ip}: {vteps:?}"))
        })
    }
}

#[test]
fn tunnels_follow_boards_that_are_carried_about() {
    use super::{Params, Rng, replay};
    /// Time for a new address to reach all nodes, in ms.
    const PROPAGATION_MS: u64 = 20_000;
    let test = "tunnels_follow_boards_that_are_carried_about";
    replay::run_seeds(test, 20, |seed| {
        let mut cluster = Cluster::with_params(Rng::new(seed), Params::plain(3, 1));
        for _ in 0..4 {
            let pause = cluster.rng.below(REDISCOVERY_MS);
            cluster.run(pause);
            let n = cluster.rng.below(4) as usize;
            cluster.change_address(n);
        }
        cluster.run(REDISCOVERY_MS + PROPAGATION_MS);
        assert_eq!(cluster.find_stale_tunnel(), None);
    });
}
