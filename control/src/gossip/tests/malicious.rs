//! Tests that a member's false claims about others cause no lasting harm.

use super::*;

fn converged_cluster(seed: u8) -> SimNetwork {
    let mut net = SimNetwork::cluster(seed, 5);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net
}

#[test]
fn a_forged_clone_without_the_key_does_not_evict_a_node() {
    let mut net = converged_cluster(21);
    let mut forged = net.gossip(0).swim.me().clone();
    forged.boot_id = u32::MAX;
    for _ in 0..60 {
        forged.incarnation += 2;
        let message = GossipMessage::Superseded(forged.clone()).encode();
        net.with_gossip(0, |gossip, now| gossip.message(now, &node_id(3), &message));
        net.run(1_000);
    }
    assert_eq!(net.nodes[0].duplicate, None);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the node keeps its ID");
}

#[test]
fn a_node_refutes_a_forged_leave_of_any_incarnation() {
    for incarnation in [7, 1 << 62, u64::MAX] {
        let mut net = converged_cluster(22);
        let gone = crate::gossip::identity::Identity {
            incarnation,
            is_leaving: true,
            ..net.gossip(0).swim.me().clone()
        };
        let message = GossipMessage::Down(vec![foca::Member::down(gone)]).encode();
        for node in [1, 2, 4] {
            net.with_gossip(node, |gossip, now| {
                gossip.message(now, &node_id(3), &message)
            });
        }
        let back = net.wait(20_000, SimNetwork::has_converged);
        assert!(back.is_some(), "stayed down at incarnation {incarnation}");
    }
}

#[test]
fn an_untrusted_member_cannot_mark_another_member_down() {
    for (is_restricted, is_leaving) in [(false, true), (true, false), (true, true)] {
        let mut net = converged_cluster(23);
        for node in 0..5 {
            let trusted = is_restricted.then(|| [node_id(1)].into());
            net.with_gossip(node, |gossip, _| gossip.trust_only(trusted));
        }
        for _ in 0..30 {
            let mut victim = net.gossip(0).swim.me().clone();
            victim.incarnation += u64::from(is_leaving);
            victim.is_leaving = is_leaving;
            let message = GossipMessage::Down(vec![foca::Member::down(victim)]).encode();
            for node in [0, 1, 2, 4] {
                net.with_gossip(node, |gossip, now| {
                    gossip.message(now, &node_id(3), &message)
                });
            }
            net.run(1_000);
        }
        let is_marked = net
            .nodes
            .iter()
            .flat_map(|node| &node.transitions)
            .any(|(_, _, is_up)| !is_up);
        assert_eq!(is_marked, !is_restricted, "leaving: {is_leaving}");
    }
}

#[test]
fn untrusted_members_still_notice_a_dead_one() {
    let mut net = converged_cluster(24);
    for node in 0..5 {
        net.with_gossip(node, |gossip, _| {
            gossip.trust_only(Some([node_id(1)].into()))
        });
    }
    net.crash(2);
    let took = net.wait(8_000, |net| net.all_agree(&node_id(2), false));
    assert!(took.is_some(), "{}", net.dump_state());
}
