//! Tests that gossip repairs what a node has missed while its link was down.

use super::*;

fn converged_cluster(seed: u8) -> SimNetwork {
    let mut net = SimNetwork::cluster(seed, 5);
    net.wait(5_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.run(30_000);
    net
}

#[test]
fn a_member_refutes_a_suspicion_whose_rumour_it_has_missed() {
    let mut net = converged_cluster(1);
    net.with_gossip(0, |gossip, now| {
        let member = gossip.swim.member(&node_id(1)).unwrap();
        let suspect = foca::Member::new(
            member.id().clone(),
            member.incarnation(),
            foca::State::Suspect,
        );
        // This neither spreads the rumour nor sets a timer.
        gossip.swim.merge_members(now, &[suspect]);
    });
    assert_eq!(net.gossip(0).suspects(), [node_id(1)].into());
    net.wait(6_000, |net| net.gossip(0).suspects().is_empty())
        .expect("the next probe ends the suspicion");
    assert!(net.all_agree(&node_id(1), true));
}

#[test]
fn a_node_that_returns_gets_the_records_soon_after_the_members() {
    for seed in 0..30 {
        let mut net = converged_cluster(seed);
        net.partition(&[0], &[1, 2, 3, 4], false);
        net.run(10_000);
        for other in 1..5 {
            net.with_gossip(other, |gossip, now| gossip.set_own(now, body(7)));
        }
        net.run(10_000);
        net.blocked_links.clear();
        let are_all_up = |net: &SimNetwork| (0..5).all(|node| net.all_agree(&node_id(node), true));
        net.wait(30_000, are_all_up).expect("the members return");
        let took = net.wait(1_000, SimNetwork::has_converged);
        assert!(took.is_some(), "seed {seed}: {}", net.dump_state());
    }
}
