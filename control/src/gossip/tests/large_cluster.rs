//! Tests a cluster with more members than a node has neighbours.

use super::net::{SimNetwork, addr, body, node_id};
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
    assert!((NEIGHBOURS..NEIGHBOURS * 2).contains(&most), "{most}");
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

/// Every packet takes seconds, as when all nodes lack CPU time.
#[test]
fn an_overloaded_swarm_sends_less_and_keeps_its_members() {
    let mut net = SimNetwork::cluster(32, 30);
    net.run(30_000);
    let mut sent_in_a_minute = |delay| {
        net.delay = delay;
        net.run(30_000);
        for node in &mut net.nodes {
            node.sent = 0;
            node.transitions = Vec::new();
        }
        net.run(60_000);
        assert!(
            net.nodes.iter().all(|it| it.transitions.is_empty()),
            "{delay:?}"
        );
        net.nodes.iter().map(|it| it.sent).sum::<usize>()
    };
    let [idle, overloaded, _] = [(1, 5), (500, 2_000), (1, 5)].map(&mut sent_in_a_minute);
    assert!(overloaded < 2 * idle, "{overloaded} bytes against {idle}");
    net.crash(2);
    net.run(6_500);
    assert!(net.all_agree(&node_id(2), false));
}

#[test]
fn restricted_workers_learn_all_members_without_connecting_to_all() {
    let mut net = SimNetwork::cluster(33, NODES);
    for n in 0..NODES {
        net.with_gossip(n, |gossip, _| gossip.trust_only(Some([node_id(0)].into())));
    }
    assert!(net.wait(15_000, SimNetwork::has_converged).is_some());
    let contacted: usize = net.nodes.iter().map(|it| it.contacted.len()).sum();
    assert!(contacted < NODES * NODES * 2 / 3, "{contacted}");
    (1..=20).for_each(|n| net.crash(n));
    assert!(net.wait(60_000, SimNetwork::has_converged).is_some());
}

/// The workers are restricted, so they also contact the members about which they hear claims.
#[test]
fn an_overload_after_forming_does_not_connect_all_members() {
    let mut net = SimNetwork::new(34);
    for number in 0..100 {
        net.add_node(node_id(number), addr(number));
        net.with_gossip(number, |gossip, _| {
            gossip.trust_only(Some([node_id(0)].into()))
        });
        net.announce(number, 0);
        net.run(100);
    }
    assert!(net.wait(30_000, SimNetwork::has_converged).is_some());
    net.delay = (100, 1_500);
    net.run(60_000);
    let total: usize = net.nodes.iter().map(|node| node.contacted.len()).sum();
    let mean = total / net.nodes.len();
    assert!(mean <= 60, "each node has contacted {mean} members");
}
