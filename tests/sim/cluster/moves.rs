//! Boards get other addresses: a lease runs out, or the shelf is carried to
//! another network. Nobody tells the agent, which looks now and then, and it takes
//! the others a while to find it.

use super::node::id;
use super::{Cluster, Event};
use skep_control::engine::Input;
use std::net::SocketAddr;

/// An agent looks at its addresses so often, in ms.
pub(super) const LOOK_MS: u64 = 5_000;
/// Two boards find each other on the link within this, in ms.
const SEARCH_MS: u64 = 25_000;

/// Where a board is after so many moves.
pub(super) fn addr(n: usize, moves: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, moves, n as u8 + 1], 2377))
}

impl Cluster {
    /// One board, or all of them.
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

    /// An agent looks where it is.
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

    /// Whose tunnels do not end where the members are.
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
    /// What is said of a board has got round by then, in ms.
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
