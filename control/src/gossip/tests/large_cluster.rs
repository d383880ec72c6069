//! Tests a cluster with more members than a node has neighbours.

use super::net::{SimNetwork, body, node_id};
use crate::gossip::neighbours::NEIGHBOURS;

const NODES: usize = 110;

#[test]
fn a_node_contacts_only_its_neighbours_but_knows_all_members() {
    let mut net = SimNetwork::cluster(31, NODES);
    let mut hidden = body(3);
    hidden.condition.lacks_vxlan = true;
    net.with_gossip(0, |gossip, now| gossip.set_own(now, hidden));
    net.run(30_000);
    assert!(net.has_converged());
    net.nodes.iter_mut().for_each(|node| node.contacted.clear());

    // Run two full probe rounds, with a record change and a membership change.
    net.with_gossip(17, |gossip, now| gossip.set_own(now, body(4)));
    net.crash(2);
    net.run(6_500);
    assert!(net.all_agree(&node_id(2), false));
    net.run(2 * 750 * NODES as u64);
    assert!(net.has_converged());
    let partners = |n: usize| net.nodes[n].contacted.len();
    assert!(
        partners(0) >= NODES - 2,
        "a node behind a firewall contacts all members"
    );
    let most = (1..NODES).map(partners).max().expect("there are some");
    assert!((NEIGHBOURS..NEIGHBOURS * 4 / 3).contains(&most), "{most}");
    let changes = net.nodes.iter().flat_map(|node| &node.transitions);
    assert!(
        changes
            .into_iter()
            .all(|(_, node, is_up)| *is_up || *node == node_id(2))
    );

    // The two survivors detect all failures, including those of non-neighbours.
    (0..NODES - 2).for_each(|n| net.crash(n));
    net.run(2 * 750 * NODES as u64);
    assert!(net.has_converged());
}
