//! Tests a cluster with more members than a node has neighbours.

use super::net::{Net, body, name};
use crate::gossip::neighbours::NEIGHBOURS;

const BOARDS: usize = 110;

#[test]
fn a_node_contacts_only_its_neighbours_but_knows_all_members() {
    let mut net = Net::cluster(31, BOARDS);
    let mut hidden = body(3);
    hidden.condition.lacks_vxlan = true;
    net.act(0, |gossip, now| gossip.set_own(now, hidden));
    net.run(30_000);
    assert!(net.is_whole());
    net.boards
        .iter_mut()
        .for_each(|board| board.partners.clear());

    // Run two full probe rounds, with a record change and a membership change.
    net.act(17, |gossip, now| gossip.set_own(now, body(4)));
    net.crash(2);
    net.run(6_500);
    assert!(net.all_say(&name(2), false));
    net.run(2 * 750 * BOARDS as u64);
    assert!(net.is_whole());
    let partners = |n: usize| net.boards[n].partners.len();
    assert!(partners(0) >= BOARDS - 2, "who cannot be called calls all");
    let most = (1..BOARDS).map(partners).max().expect("there are some");
    assert!((NEIGHBOURS..NEIGHBOURS * 4 / 3).contains(&most), "{most}");
    let went = net.boards.iter().flat_map(|board| &board.went);
    assert!(
        went.into_iter()
            .all(|(_, node, is_up)| *is_up || *node == name(2))
    );

    // The two survivors detect all failures, including those of non-neighbours.
    (0..BOARDS - 2).for_each(|n| net.crash(n));
    net.run(2 * 750 * BOARDS as u64);
    assert!(net.is_whole());
}
