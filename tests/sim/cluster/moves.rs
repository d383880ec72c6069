//! Simulates address changes, as when a DHCP lease expires or all nodes move to another network.
//! The agent notices only by polling, and its peers take a while to find it.

use super::node::id;
use super::{Cluster, Event};
use skep_control::engine::Input;
use std::net::SocketAddr;

/// Interval at which an agent checks its addresses, in ms.
pub(super) const LOOK_MS: u64 = 5_000;
/// Maximum time for two nodes to find each other on the LAN, in ms.
const SEARCH_MS: u64 = 25_000;

/// Returns the address of node `n` after `moves` moves.
pub(super) fn addr(n: usize, moves: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, moves, n as u8 + 1], 2377))
}

impl Cluster {
    /// Changes the address of node `n` or, at random, of all nodes.
    pub(super) fn carry(&mut self, n: usize) {
        let all = 0..self.nodes.len();
        let carried = match self.chance.percent(50) {
            true => all.clone(),
            false => n..n + 1,
        };
        for n in carried {
            let node = &mut self.nodes[n];
            node.moves = node.moves.wrapping_add(1);
            self.note(format!("{n} is at {} now", self.nodes[n].addr()));
            let after = self.chance.below(LOOK_MS);
            self.after(after, Event::Follow(n));
            self.isolate(n);
            for other in all.clone().filter(|other| *other != n) {
                let after = self.chance.below(SEARCH_MS);
                self.after(after, Event::Found(n, other));
            }
        }
    }

    /// Lets an agent check its address and report a change to its engine.
    pub(super) fn follow(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let (addr, is_there) = (node.addr(), node.is_there());
        let Some(member) = node.member.as_mut().filter(|of| of.addr != addr) else {
            return;
        };
        if !is_there {
            return self.after(LOOK_MS, Event::Follow(n));
        }
        member.addr = addr;
        self.input(n, Input::Moved(addr));
    }

    /// Describes a member that lacks a tunnel to some member's current address, if there is one.
    pub(super) fn wrong_tunnels(&self) -> Option<String> {
        let members = || {
            let all = self.nodes.iter().enumerate();
            all.filter(|(_, node)| node.member.is_some())
        };
        members().find_map(|(n, node)| {
            let ends = node.routes.nodes.iter();
            let ends: Vec<_> = ends.map(|of| (of.node.clone(), of.data_path)).collect();
            let mut all = members().map(|(other, of)| (id(other), of.addr().ip()));
            let (other, ip) = all.find(|end| !ends.contains(end))?;
            Some(format!("{n} has no tunnel to {other} at {ip}: {ends:?}"))
        })
    }
}

#[test]
fn tunnels_follow_boards_that_are_carried_about() {
    use super::{Chance, Shape, replay};
    /// Time for a new address to reach all nodes, in ms.
    const FOLLOW_MS: u64 = 20_000;
    let test = "tunnels_follow_boards_that_are_carried_about";
    replay::all(test, 20, |seed| {
        let mut cluster = Cluster::shaped(Chance::new(seed), Shape::plain(3, 1));
        for _ in 0..4 {
            let pause = cluster.chance.below(SEARCH_MS);
            cluster.run(pause);
            let n = cluster.chance.below(4) as usize;
            cluster.carry(n);
        }
        cluster.run(SEARCH_MS + FOLLOW_MS);
        assert_eq!(cluster.wrong_tunnels(), None);
    });
}
