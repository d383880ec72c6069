//! Workers behind NAT, which reach their manager and not each other.

use super::net::{SimNetwork, addr, node_id};

const MINUTE_MS: u64 = 60_000;

/// Node 0 is public. The others are behind routers, `site_size` behind each.
fn sites(seed: u8, nodes: usize, site_size: usize) -> SimNetwork {
    let mut net = SimNetwork::cluster(seed, nodes);
    let workers: Vec<_> = (1..nodes).collect();
    for (index, site) in workers.chunks(site_size).enumerate() {
        net.partition(site, &workers[..index * site_size], false);
    }
    net
}

#[test]
fn nodes_behind_nat_stay_up_and_find_whom_they_cannot_reach() {
    for (nodes, site_size) in [(7, 2), (13, 1), (16, 5)] {
        let mut net = sites(1, nodes, site_size);
        net.run(MINUTE_MS);
        for node in &mut net.nodes {
            node.transitions.clear();
        }
        net.run(MINUTE_MS);
        assert!(net.has_converged(), "{nodes} nodes");
        for (number, node) in net.nodes.iter().enumerate().skip(1) {
            assert_eq!(node.transitions, [], "{nodes} nodes");
            let gossip = net.gossip(number);
            let unreached = (0..nodes).filter(|other| gossip.is_out_of_reach(&node_id(*other)));
            assert_eq!(unreached.count(), nodes - 1 - site_size, "{nodes} nodes");
        }
    }
}

#[test]
fn a_node_that_is_out_of_reach_is_still_found_dead() {
    for seed in 0..5 {
        let mut net = sites(seed, 6, 1);
        net.run(MINUTE_MS);
        net.crash(3);
        let took = net.wait(20_000, |net| net.all_agree(&node_id(3), false));
        assert!(took.is_some_and(|took| took <= 8_000), "{took:?} ms");
        // Without the manager, a worker can vouch for nobody.
        net.crash(0);
        net.run(30_000);
        assert!(net.nodes.iter().all(|node| node.up.is_empty()));
    }
}

#[test]
fn a_closed_path_is_tried_every_five_minutes() {
    let mut net = sites(2, 3, 1);
    net.run(15 * MINUTE_MS);
    assert_eq!(net.gossip(1).named_out_of_reach(), [node_id(2)]);
    net.nodes[1].blocked_sends = 0;
    net.run(10 * MINUTE_MS);
    assert_eq!(net.nodes[1].blocked_sends, 2);
    net.blocked_links.clear();
    net.run(5 * MINUTE_MS + 1_000);
    assert!((0..3).all(|number| net.gossip(number).named_out_of_reach().is_empty()));
}

#[test]
fn neither_a_death_nor_lost_packets_put_a_node_out_of_reach() {
    for seed in 0..5 {
        let mut net = SimNetwork::cluster(seed, 6);
        net.run(10_000);
        net.loss = 50;
        net.crash(2);
        let is_any_out =
            |net: &SimNetwork| (0..6).any(|other| net.gossip(0).is_out_of_reach(&node_id(other)));
        assert_eq!(net.wait(2 * MINUTE_MS, is_any_out), None, "seed {seed}");
    }
}

#[test]
fn a_node_that_hears_nobody_after_its_move_finds_all_down() {
    for moves_after_ms in [0, 500, 1_500, 3_000] {
        let mut net = SimNetwork::cluster(3, 4);
        net.run(10_000);
        net.partition(&[0], &[1, 2, 3], false);
        net.run(moves_after_ms);
        net.move_node(0, addr(50));
        net.run(20_000);
        assert!(net.nodes[0].up.is_empty(), "after {moves_after_ms} ms");
    }
}
