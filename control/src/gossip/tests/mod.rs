//! Gossip tests on a simulated network.

mod large_cluster;
mod malicious;
mod net;
mod reach;
mod recovery;

use super::*;
use net::{FakeKeys, SimNetwork, addr, body, node_id};
use std::net::IpAddr;

#[test]
fn five_nodes_converge_on_members_and_records() {
    let mut net = SimNetwork::cluster(1, 5);
    let took = net
        .wait(5_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    assert!(took <= 2_000, "{took} ms");
}

#[test]
fn a_crashed_node_is_detected_in_time() {
    for (nodes, mean_limit, limit) in [(5, 3_800, 5_500), (50, 4_500, 6_500)] {
        let mut sum = 0;
        let mut worst = 0;
        let rounds = if nodes == 5 { 40 } else { 5 };
        for seed in 0..rounds {
            let mut net = SimNetwork::cluster(seed, nodes);
            net.wait(20_000, SimNetwork::has_converged)
                .expect("the cluster converges");
            let pause = net.rng.below(3_000) as u64;
            net.run(pause);
            net.crash(2);
            let took = net.wait(20_000, |net| net.all_agree(&node_id(2), false));
            let took = took.expect("all nodes learn of it");
            sum += took;
            worst = worst.max(took);
        }
        log::info!(
            "{nodes} nodes: death known after {} ms, at worst {worst} ms",
            sum / u64::from(rounds)
        );
        assert!(worst <= limit, "{nodes} nodes: {worst} ms");
        let mean = sum / u64::from(rounds);
        assert!(mean <= mean_limit, "{nodes} nodes: {mean} ms in the mean");
    }
}

#[test]
fn a_graceful_leave_is_known_within_half_a_second() {
    let mut net = SimNetwork::cluster(3, 7);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.with_gossip(3, Gossip::leave);
    let took = net.wait(5_000, |net| net.all_agree(&node_id(3), false));
    assert!(took.expect("all nodes learn of it") <= 500);
    // It rejoins with the same key.
    net.crash(3);
    net.start(3);
    net.with_gossip(3, |gossip, now| gossip.set_own(now, body(1)));
    net.announce(3, 5);
    net.wait(5_000, SimNetwork::has_converged)
        .expect("it is back");
}

#[test]
fn a_node_that_restarts_without_state_is_not_taken_for_a_clone() {
    for seed in 0..10 {
        let mut net = SimNetwork::cluster(seed, 5);
        net.wait(10_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        net.with_gossip(2, |gossip, now| gossip.set_own(now, body(4)));
        net.run(1_000);
        // Restart it either before or after its failure is detected.
        let later = if seed % 2 == 0 { 100 } else { 20_000 };
        net.crash(2);
        net.run(later);
        net.start(2);
        net.with_gossip(2, |gossip, now| gossip.set_own(now, body(2)));
        net.announce(2, 4);
        let took = net
            .wait(20_000, SimNetwork::has_converged)
            .expect("it is back");
        assert!(took <= 12_000, "{took} ms");
        assert_eq!(net.nodes[2].duplicate, None);
        assert!(net.nodes.iter().all(|host| host.cloned.is_empty()));
    }
}

#[test]
fn an_address_change_does_not_mark_a_node_down() {
    let mut net = SimNetwork::cluster(5, 6);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.move_node(4, addr(99));
    let took = net
        .wait(10_000, SimNetwork::has_converged)
        .expect("they follow it");
    assert!(took <= 3_000, "{took} ms");
    let downs = net.nodes.iter().flat_map(|host| &host.transitions);
    assert_eq!(downs.filter(|change| !change.2).count(), 0);
}

/// The entire swarm moves to another network, so every known address is wrong.
#[test]
fn the_cluster_reconverges_after_all_addresses_change() {
    const NODES: usize = 6;
    for seed in 0..8 {
        let mut net = SimNetwork::cluster(seed, NODES);
        net.wait(10_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        // Wait until digest comparisons have become infrequent.
        net.run(60_000);
        net.routes_by_id = true;
        let all: Vec<usize> = (0..NODES).collect();
        let is_partitioned = seed >= 4;
        if is_partitioned {
            net.partition(&all, &all, false);
        }
        for n in 0..NODES {
            net.move_node(n, addr(100 + n));
        }
        if is_partitioned {
            // The announcements of the new addresses are lost.
            net.run(3_000);
            net.blocked_links.clear();
            for n in 1..NODES {
                net.link(0, n);
            }
        }
        let took = net
            .wait(30_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        assert!(took <= 3_000, "seed {seed}: {took} ms");
    }
}

#[test]
fn halves_heal() {
    for seed in 0..5 {
        let mut net = SimNetwork::cluster(seed, 6);
        net.wait(10_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        net.partition(&[0, 1, 2], &[3, 4, 5], seed % 2 == 1);
        net.run(30_000);
        net.with_gossip(0, |gossip, now| gossip.set_own(now, body(7)));
        net.with_gossip(4, |gossip, now| gossip.set_own(now, body(9)));
        net.run(30_000);
        net.blocked_links.clear();
        let took = net
            .wait(60_000, SimNetwork::has_converged)
            .expect("they heal");
        log::info!("healed after {took} ms");
        assert!(took <= 30_000, "{took} ms");
    }
}

#[test]
fn the_cluster_reconverges_after_all_nodes_were_isolated() {
    let mut net = SimNetwork::cluster(7, 5);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    let all: Vec<usize> = (0..5).collect();
    net.partition(&all, &all, false);
    net.run(60_000);
    assert!(net.nodes.iter().all(|host| host.up.is_empty()));
    net.blocked_links.clear();
    let took = net
        .wait(60_000, SimNetwork::has_converged)
        .expect("they heal");
    log::info!("together after {took} ms");
    assert!(took <= 15_000, "{took} ms");
}

#[test]
fn a_returning_isolated_node_marks_no_other_member_down() {
    for seed in 0..10 {
        let mut net = SimNetwork::cluster(seed, 6);
        net.wait(10_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        net.partition(&[5], &[0, 1, 2, 3, 4], false);
        net.run(20_000);
        assert!(net.all_agree(&node_id(5), false));
        net.blocked_links.clear();
        let false_down_after = net.wait(30_000, |net| {
            let all_see = |n: usize, other: usize| net.gossip(n).is_up(&node_id(other));
            (0..5).any(|n| (0..5).any(|other| n != other && !all_see(n, other)))
        });
        assert_eq!(false_down_after, None, "seed {seed}: after so many ms");
        assert!(net.has_converged(), "seed {seed}");
    }
}

#[test]
fn moderate_packet_loss_causes_only_brief_false_failures() {
    for seed in 0..4 {
        let mut net = SimNetwork::cluster(seed, 10);
        net.wait(10_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        net.loss = 50;
        net.duplicates = 50;
        net.delay = (1, 60);
        net.run(300_000);
        let mut longest_down = 0;
        for host in &net.nodes {
            for (at, node, is_up) in &host.transitions {
                if *is_up {
                    continue;
                }
                let back = host
                    .transitions
                    .iter()
                    .find(|(later, other, is_up)| later >= at && other == node && *is_up);
                let back = back.map_or(net.now, |back| back.0);
                longest_down = longest_down.max(back.since(*at));
            }
        }
        log::info!("longest false death {longest_down} ms");
        assert!(longest_down <= 3_000, "{longest_down} ms");
    }
}

#[test]
fn a_stalled_node_marks_no_peer_down() {
    let mut net = SimNetwork::cluster(9, 5);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.run(5_000);
    net.nodes[1].stalled_until = net.now.plus(8_000);
    net.run(30_000);
    let blamed = net.nodes[1]
        .transitions
        .iter()
        .filter(|change| !change.2)
        .count();
    assert_eq!(blamed, 0);
    net.wait(20_000, SimNetwork::has_converged)
        .expect("it is back");
}

#[test]
fn a_change_reaches_fifty_nodes_despite_packet_loss() {
    for seed in 0..5 {
        let mut net = SimNetwork::cluster(seed, 50);
        net.wait(30_000, SimNetwork::has_converged)
            .expect("the cluster converges");
        net.loss = 20;
        for change in 4..8 {
            net.with_gossip(17, |gossip, now| gossip.set_own(now, body(change)));
            let knows = |net: &SimNetwork| {
                let mut all = (0..50).map(|n| net.gossip(n).record(&node_id(17)));
                all.all(|record| record.is_some_and(|r| r.body().endpoints.len() == change))
            };
            let took = net.wait(20_000, knows).expect("all nodes learn of it");
            log::info!("known after {took} ms");
        }
    }
}

#[test]
fn one_change_among_many_tasks_is_sent_as_a_small_delta() {
    let mut net = SimNetwork::cluster(21, 5);
    net.with_gossip(0, |gossip, now| gossip.set_own(now, body(200)));
    net.run(10_000);
    assert!(net.has_converged());
    net.nodes[0].sent = 0;
    net.with_gossip(0, |gossip, now| gossip.set_own(now, body(201)));
    let message = net.nodes[0].sent;
    let record = net.gossip(0).record(&node_id(0)).expect("its own");
    let full = record.full_delta(&node_id(0)).estimated_len();
    assert!(
        (1..full / 10).contains(&message),
        "{message} of {full} bytes"
    );
    net.run(1_000);
    assert!(net.has_converged(), "the delta is enough to converge");
}

/// Nothing grows any further between ten and a hundred nodes, and more would take minutes in a
/// debug build. `tests/bench gossip` goes up to 500.
#[test]
fn idle_traffic_is_flat() {
    let five = idle_traffic(5);
    for nodes in [25, 100] {
        let many = idle_traffic(nodes);
        assert!(many <= five * 6 / 5, "{five}, and {many} at {nodes}");
    }
}

#[test]
fn an_idle_node_is_woken_only_to_probe() {
    const PROBES: usize = 80;
    let mut net = SimNetwork::cluster(12, 5);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.run(25_000);
    let before: Vec<usize> = net.nodes.iter().map(|host| host.wakeups).collect();
    net.run(PROBES as u64 * 750);
    for (host, before) in net.nodes.iter().zip(before) {
        let woken = host.wakeups - before;
        // Allow a few extra wake-ups for digest comparisons.
        assert!(woken <= PROBES + 8, "{woken} times");
    }
}

/// Returns the idle traffic per node in bytes per second, in both directions and including headers.
fn idle_traffic(nodes: usize) -> usize {
    const IDLE_MS: u64 = 20_000;
    let mut net = SimNetwork::cluster(11, nodes);
    let took = net
        .wait(120_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.run(25_000);
    for host in &mut net.nodes {
        host.sent = 0;
        host.received = 0;
    }
    net.run(IDLE_MS);
    let all: usize = net.nodes.iter().map(|b| b.sent + b.received).sum();
    let per_node = all * 1000 / IDLE_MS as usize / nodes;
    log::info!(
        "{nodes} nodes: converged after {took} ms; {per_node} bytes a second each, both ways"
    );
    assert!(per_node <= 1_000, "{nodes} nodes: {per_node}");
    per_node
}

#[test]
fn the_simulation_is_deterministic_for_a_seed() {
    let run = |seed| {
        let mut net = SimNetwork::cluster(seed, 8);
        net.loss = 100;
        net.duplicates = 50;
        net.delay = (1, 200);
        net.run(10_000);
        net.crash(1);
        net.run(10_000);
        net.start(1);
        net.announce(1, 3);
        net.run(10_000);
        net.hash
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn forged_and_malformed_input_is_dropped() {
    let mut net = SimNetwork::cluster(13, 4);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    let mut other = SimNetwork::cluster(14, 4);
    other.with_gossip(2, |gossip, now| gossip.set_own(now, body(9)));
    other
        .wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    // Node 3 sends a record of node 2 with a forged epoch.
    let record = other
        .gossip(2)
        .record(&node_id(2))
        .expect("the record exists")
        .clone();
    let mut delta = record.full_delta(&node_id(2));
    delta.stamp.epoch += 1 << 32;
    let message = GossipMessage::Updates(vec![delta.clone()]).encode();
    net.with_gossip(0, |gossip, now| gossip.message(now, &node_id(3), &message));
    assert_eq!(net.gossip(0).drops.count(DropReason::BadRecord), 1);
    // Node 2's record, relabeled as that of node 3.
    delta = record.full_delta(&node_id(3));
    delta.stamp.epoch += 1 << 32;
    let message = GossipMessage::Updates(vec![delta]).encode();
    net.with_gossip(0, |gossip, now| gossip.message(now, &node_id(3), &message));
    assert_eq!(net.gossip(0).drops.count(DropReason::BadRecord), 2);
    // A datagram whose source is not its sender.
    let mut swim = Swim::new(
        super::identity::Identity::placeholder(&net.nodes[2].contact),
        Random::new([9; 32]),
    );
    swim.announce(
        net.now,
        super::identity::Identity::placeholder(&net.nodes[0].contact),
    );
    let (_, bytes) = swim.take().datagrams.remove(0);
    net.with_gossip(0, |gossip, now| gossip.datagram(now, &node_id(3), &bytes));
    assert_eq!(net.gossip(0).drops.count(DropReason::Forged), 1);
    // Undecodable bytes.
    net.with_gossip(0, |gossip, now| {
        gossip.datagram(now, &node_id(3), &[1, 2, 3])
    });
    net.with_gossip(0, |gossip, now| gossip.message(now, &node_id(3), &[77]));
    assert_eq!(net.gossip(0).drops.count(DropReason::Unreadable), 2);
    assert!(net.has_converged());
    // A claim of the maximum incarnation for this node must not cause an overflow.
    let mut claimed = net.gossip(0).swim.me().clone();
    claimed.incarnation = u64::MAX;
    let message = GossipMessage::Superseded(claimed).encode();
    net.with_gossip(0, |gossip, now| {
        gossip.message(now, &node_id(3), &message);
        gossip.moved(now, addr(50));
        gossip.leave(now);
    });
}

#[test]
fn the_newer_of_two_clones_yields() {
    let mut net = SimNetwork::cluster(15, 5);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.run(30_000);
    let duplicate = net.add_node(node_id(2), addr(77));
    net.announce(duplicate, 0);
    net.run(15_000);
    let original = net.nodes[2].duplicate.expect("it is noticed");
    let copy = net.nodes[duplicate].duplicate.expect("it is noticed");
    assert!(copy.stands_down && !original.stands_down);
    assert_eq!((copy.addr, original.addr), (addr(2), addr(77)));
    let witness = net
        .nodes
        .iter()
        .any(|host| host.cloned.contains(&node_id(2)));
    assert!(witness, "others see it, too");
    net.crash(duplicate);
    // Wait until no packet is in flight to the clone.
    net.run(100);
    net.nodes.pop();
    net.by_addr.remove(&addr(77));
    net.wait(20_000, SimNetwork::has_converged)
        .expect("the original keeps its ID");
}

#[test]
fn a_node_behind_nat_is_notified_once_per_connection() {
    let mut net = SimNetwork::cluster(18, 3);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    let is_notified = |net: &mut SimNetwork, n: usize, from: IpAddr| {
        let before = net.nodes[0].sent;
        net.with_gossip(0, |gossip, _| gossip.comes_from(&node_id(n), from));
        let is_notified = net.nodes[0].sent > before;
        net.run(100);
        is_notified
    };
    let message = addr(1).ip();
    let from = IpAddr::from([192, 0, 2, 1]);
    assert!(is_notified(&mut net, 1, from));
    assert!(!is_notified(&mut net, 1, from), "it knows");
    assert!(
        !is_notified(&mut net, 2, addr(2).ip()),
        "its advertised address matches"
    );
    assert!(!is_notified(&mut net, 2, "fe80::1".parse().unwrap()));
    let mapping = NatMapping {
        said: message,
        from,
    };
    assert_eq!(net.gossip(1).elsewhere(), BTreeSet::from([mapping]));
    assert!(net.gossip(2).elsewhere().is_empty());
    net.link(0, 1);
    assert!(is_notified(&mut net, 1, from), "it may have restarted");
    net.with_gossip(1, |gossip, now| gossip.forget(now, &node_id(0)));
    assert!(net.gossip(1).elsewhere().is_empty(), "it may have lied");
}

#[test]
fn a_removed_node_is_not_readmitted() {
    let mut net = SimNetwork::cluster(16, 4);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    for n in 0..3 {
        net.with_gossip(n, |gossip, now| gossip.forget(now, &node_id(3)));
    }
    net.run(60_000);
    for n in 0..3 {
        let gossip = net.gossip(n);
        assert!(!gossip.is_up(&node_id(3)));
        assert!(gossip.record(&node_id(3)).is_none() && gossip.contact(&node_id(3)).is_none());
    }
}

#[test]
fn the_number_of_remembered_contacts_is_bounded() {
    let mut net = SimNetwork::cluster(17, 2);
    net.wait(10_000, SimNetwork::has_converged)
        .expect("the cluster converges");
    net.with_gossip(0, |gossip, now| {
        // Fill the table as a malicious member could over months, then add one more.
        for n in 2..=NODES_MAX {
            let node = node_id(n);
            let addr = addr(7);
            gossip.contacts.insert(node.clone(), Contact { node, addr });
        }
        let node = node_id(NODES_MAX + 1);
        let addr = addr(8);
        let invented = super::identity::Identity::placeholder(&Contact { node, addr });
        gossip.on_member_up(now, &invented);
        assert!(gossip.is_up(&invented.node));
        gossip.on_member_down(&invented);
        assert!(gossip.contact(&invented.node).is_none());
        assert_eq!(gossip.contacts.len(), NODES_MAX);
    });
}

#[test]
fn the_cluster_converges_after_random_faults() {
    for seed in 20..30 {
        let mut net = SimNetwork::cluster(seed, 9);
        for _ in 0..30 {
            let n = net.rng.below(9);
            match net.rng.below(8) {
                0 => net.crash(n),
                1 | 2 => {
                    if net.nodes[n].gossip.is_none() {
                        net.start(n);
                        net.with_gossip(n, |gossip, now| gossip.set_own(now, body(1)));
                        net.announce(n, (n + 1) % 9);
                    }
                }
                3 => {
                    let other = net.rng.below(9);
                    net.partition(&[n], &[other], true);
                }
                4 => net.blocked_links.clear(),
                5 => net.loss = net.rng.below(300),
                6 => {
                    let to = addr(100 + net.rng.below(100));
                    if net.nodes.iter().all(|host| host.contact.addr != to) {
                        net.move_node(n, to);
                    }
                }
                _ => {
                    let tasks = net.rng.below(20);
                    net.with_gossip(n, |gossip, now| gossip.set_own(now, body(tasks)));
                }
            }
            let pause = net.rng.below(6_000) as u64;
            net.run(pause);
        }
        net.loss = 10;
        net.blocked_links = BTreeSet::new();
        for n in 0..9 {
            if net.nodes[n].gossip.is_none() {
                net.start(n);
                // A real node always knows some manager.
                net.announce(n, (n + 1) % 9);
                net.announce(n, (n + 2) % 9);
            }
        }
        let took = net
            .wait(120_000, SimNetwork::has_converged)
            .unwrap_or_else(|| panic!("seed {seed}: they do not agree: {}", net.dump_state()));
        log::info!("seed {seed}: agreed after {took} ms");
        assert!(
            net.nodes.iter().all(|host| host.duplicate.is_none()),
            "seed {seed}"
        );
    }
}

#[test]
fn a_signed_record_round_trips_through_a_full_delta() {
    let record = Record::sign(
        &FakeKeys { node: node_id(1) },
        &node_id(1),
        Stamp {
            epoch: 0,
            version: 1,
        },
        &body(2),
    );
    assert_eq!(
        Record::merge(
            &FakeKeys { node: node_id(2) },
            None,
            &record.full_delta(&node_id(1))
        ),
        super::record::MergeOutcome::Updated(Box::new(record))
    );
}

#[test]
fn link_mtu_is_unknown_unless_the_record_has_it() {
    let read = |link_mtu| {
        let mut body = body(1);
        body.condition.link_mtu = link_mtu;
        let record = Record::sign(
            &FakeKeys { node: node_id(1) },
            &node_id(1),
            Stamp::default(),
            &body,
        );
        record.body().condition.link_mtu
    };
    assert_eq!(read(Some(1400)), Some(1400));
    assert_eq!(read(None), None);
}

#[test]
fn listeners_decode_both_alone_and_with_the_body() {
    let mut body = body(1);
    let sign = |body: &Body| {
        Record::sign(
            &FakeKeys { node: node_id(1) },
            &node_id(1),
            Stamp::default(),
            body,
        )
    };
    assert!(sign(&body).listeners().is_empty());
    let sshd = skep_model::Listener {
        protocol: "tcp".into(),
        port: 22,
        process: "sshd".into(),
    };
    body.condition.listeners = vec![sshd];
    let record = sign(&body);
    assert_eq!(record.listeners(), body.condition.listeners);
    assert_eq!(record.body().condition, body.condition);
}
