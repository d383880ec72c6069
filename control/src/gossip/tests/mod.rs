//! Gossip tests on a simulated network.

mod crowd;
mod liars;
mod net;

use super::*;
use net::{Net, Seal, addr, body, name};
use std::net::IpAddr;

#[test]
fn five_nodes_converge_on_members_and_records() {
    let mut net = Net::cluster(1, 5);
    let took = net.wait(5_000, Net::is_whole).expect("they do");
    assert!(took <= 2_000, "{took} ms");
}

#[test]
fn a_crashed_node_is_detected_in_time() {
    for (boards, usual, most) in [(5, 3_800, 5_500), (50, 4_500, 6_500)] {
        let (mut sum, mut worst, rounds) = (0, 0, if boards == 5 { 40 } else { 5 });
        for seed in 0..rounds {
            let mut net = Net::cluster(seed, boards);
            net.wait(20_000, Net::is_whole)
                .expect("they find each other");
            let pause = net.chance.below(3_000) as u64;
            net.run(pause);
            net.crash(2);
            let took = net.wait(20_000, |net| net.all_say(&name(2), false));
            let took = took.expect("it is known");
            sum += took;
            worst = worst.max(took);
        }
        log::info!(
            "{boards} boards: death known after {} ms, at worst {worst} ms",
            sum / u64::from(rounds)
        );
        assert!(worst <= most, "{boards} boards: {worst} ms");
        let mean = sum / u64::from(rounds);
        assert!(mean <= usual, "{boards} boards: {mean} ms in the mean");
    }
}

#[test]
fn a_graceful_leave_is_known_within_half_a_second() {
    let mut net = Net::cluster(3, 7);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.act(3, Gossip::leave);
    let took = net.wait(5_000, |net| net.all_say(&name(3), false));
    assert!(took.expect("it is known") <= 500);
    // It rejoins with the same key.
    net.crash(3);
    net.start(3);
    net.act(3, |gossip, now| gossip.set_own(now, body(1)));
    net.greet(3, 5);
    net.wait(5_000, Net::is_whole).expect("it is back");
}

#[test]
fn a_node_that_restarts_without_state_is_not_taken_for_a_clone() {
    for seed in 0..10 {
        let mut net = Net::cluster(seed, 5);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        net.act(2, |gossip, now| gossip.set_own(now, body(4)));
        net.run(1_000);
        // Restart it either before or after its failure is detected.
        let later = if seed % 2 == 0 { 100 } else { 20_000 };
        net.crash(2);
        net.run(later);
        net.start(2);
        net.act(2, |gossip, now| gossip.set_own(now, body(2)));
        net.greet(2, 4);
        let took = net.wait(20_000, Net::is_whole).expect("it is back");
        assert!(took <= 12_000, "{took} ms");
        assert_eq!(net.boards[2].twin, None);
        assert!(net.boards.iter().all(|board| board.cloned.is_empty()));
    }
}

#[test]
fn an_address_change_does_not_mark_a_node_down() {
    let mut net = Net::cluster(5, 6);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.carry(4, addr(99));
    let took = net.wait(10_000, Net::is_whole).expect("they follow it");
    assert!(took <= 3_000, "{took} ms");
    let downs = net.boards.iter().flat_map(|board| &board.went);
    assert_eq!(downs.filter(|went| !went.2).count(), 0);
}

/// The entire swarm moves to another network, so every known address is wrong.
#[test]
fn the_cluster_reconverges_after_all_addresses_change() {
    const BOARDS: usize = 6;
    for seed in 0..8 {
        let mut net = Net::cluster(seed, BOARDS);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        // Wait until digest comparisons have become infrequent.
        net.run(60_000);
        net.finds = true;
        let all: Vec<usize> = (0..BOARDS).collect();
        let is_dark = seed >= 4;
        if is_dark {
            net.part(&all, &all, false);
        }
        for n in 0..BOARDS {
            net.carry(n, addr(100 + n));
        }
        if is_dark {
            // The announcements of the new addresses are lost.
            net.run(3_000);
            net.cut.clear();
            for n in 1..BOARDS {
                net.link(0, n);
            }
        }
        let took = net.wait(30_000, Net::is_whole).expect("they do");
        assert!(took <= 3_000, "seed {seed}: {took} ms");
    }
}

#[test]
fn halves_heal() {
    for seed in 0..5 {
        let mut net = Net::cluster(seed, 6);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        net.part(&[0, 1, 2], &[3, 4, 5], seed % 2 == 1);
        net.run(30_000);
        net.act(0, |gossip, now| gossip.set_own(now, body(7)));
        net.act(4, |gossip, now| gossip.set_own(now, body(9)));
        net.run(30_000);
        net.cut.clear();
        let took = net.wait(60_000, Net::is_whole).expect("they heal");
        log::info!("healed after {took} ms");
        assert!(took <= 30_000, "{took} ms");
    }
}

#[test]
fn the_cluster_reconverges_after_all_nodes_were_isolated() {
    let mut net = Net::cluster(7, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    let all: Vec<usize> = (0..5).collect();
    net.part(&all, &all, false);
    net.run(60_000);
    assert!(net.boards.iter().all(|board| board.up.is_empty()));
    net.cut.clear();
    let took = net.wait(60_000, Net::is_whole).expect("they heal");
    log::info!("together after {took} ms");
    assert!(took <= 15_000, "{took} ms");
}

#[test]
fn a_returning_isolated_node_marks_no_other_member_down() {
    for seed in 0..10 {
        let mut net = Net::cluster(seed, 6);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        net.part(&[5], &[0, 1, 2, 3, 4], false);
        net.run(20_000);
        assert!(net.all_say(&name(5), false));
        net.cut.clear();
        let buried = net.wait(30_000, |net| {
            let all_see = |n: usize, other: usize| net.gossip(n).is_up(&name(other));
            (0..5).any(|n| (0..5).any(|other| n != other && !all_see(n, other)))
        });
        assert_eq!(buried, None, "seed {seed}: after so many ms");
        assert!(net.is_whole(), "seed {seed}");
    }
}

#[test]
fn moderate_packet_loss_causes_only_brief_false_failures() {
    for seed in 0..4 {
        let mut net = Net::cluster(seed, 10);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        (net.loss, net.duplicates, net.delay) = (50, 50, (1, 60));
        net.run(300_000);
        let mut away = 0;
        for board in &net.boards {
            for (at, node, is_up) in &board.went {
                if *is_up {
                    continue;
                }
                let back = board
                    .went
                    .iter()
                    .find(|(later, other, is_up)| later >= at && other == node && *is_up);
                let back = back.map_or(net.now, |back| back.0);
                away = away.max(back.since(*at));
            }
        }
        log::info!("longest false death {away} ms");
        assert!(away <= 3_000, "{away} ms");
    }
}

#[test]
fn a_stalled_node_marks_no_peer_down() {
    let mut net = Net::cluster(9, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.run(5_000);
    net.boards[1].stalled = net.now.plus(8_000);
    net.run(30_000);
    let blamed = net.boards[1].went.iter().filter(|went| !went.2).count();
    assert_eq!(blamed, 0);
    net.wait(20_000, Net::is_whole).expect("it is back");
}

#[test]
fn a_change_reaches_fifty_nodes_despite_packet_loss() {
    for seed in 0..5 {
        let mut net = Net::cluster(seed, 50);
        net.wait(30_000, Net::is_whole)
            .expect("they find each other");
        net.loss = 20;
        for change in 4..8 {
            net.act(17, |gossip, now| gossip.set_own(now, body(change)));
            let knows = |net: &Net| {
                let mut all = (0..50).map(|n| net.gossip(n).record(&name(17)));
                all.all(|record| record.is_some_and(|r| r.body().endpoints.len() == change))
            };
            let took = net.wait(20_000, knows).expect("it is known");
            log::info!("known after {took} ms");
        }
    }
}

#[test]
fn one_change_among_many_tasks_is_sent_as_a_small_delta() {
    let mut net = Net::cluster(21, 5);
    net.act(0, |gossip, now| gossip.set_own(now, body(200)));
    net.run(10_000);
    assert!(net.is_whole());
    net.boards[0].sent = 0;
    net.act(0, |gossip, now| gossip.set_own(now, body(201)));
    let said = net.boards[0].sent;
    let record = net.gossip(0).record(&name(0)).expect("its own");
    let whole = record.whole(&name(0)).weight();
    assert!((1..whole / 10).contains(&said), "{said} of {whole} bytes");
    net.run(1_000);
    assert!(net.is_whole(), "it is all that they lacked");
}

/// Nothing grows any further between ten and a hundred nodes, and more would take minutes in a
/// debug build. `tests/bench gossip` goes up to 500.
#[test]
fn idle_traffic_is_flat() {
    let five = idle_traffic(5);
    for boards in [25, 100] {
        let many = idle_traffic(boards);
        assert!(many <= five * 6 / 5, "{five}, and {many} at {boards}");
    }
}

#[test]
fn an_idle_node_is_woken_only_to_probe() {
    const PROBES: usize = 80;
    let mut net = Net::cluster(12, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.run(25_000);
    let before: Vec<usize> = net.boards.iter().map(|board| board.woken).collect();
    net.run(PROBES as u64 * 750);
    for (board, before) in net.boards.iter().zip(before) {
        let woken = board.woken - before;
        // Allow a few extra wake-ups for digest comparisons.
        assert!(woken <= PROBES + 8, "{woken} times");
    }
}

/// Returns the idle traffic per node in bytes per second, in both directions and including headers.
fn idle_traffic(boards: usize) -> usize {
    const IDLE_MS: u64 = 20_000;
    let mut net = Net::cluster(11, boards);
    let took = net
        .wait(120_000, Net::is_whole)
        .expect("they find each other");
    net.run(25_000);
    for board in &mut net.boards {
        (board.sent, board.received) = (0, 0);
    }
    net.run(IDLE_MS);
    let all: usize = net.boards.iter().map(|b| b.sent + b.received).sum();
    let each = all * 1000 / IDLE_MS as usize / boards;
    log::info!("{boards} boards: whole after {took} ms; {each} bytes a second each, both ways");
    assert!(each <= 1_000, "{boards} boards: {each}");
    each
}

#[test]
fn the_simulation_is_deterministic_for_a_seed() {
    let run = |seed| {
        let mut net = Net::cluster(seed, 8);
        (net.loss, net.duplicates, net.delay) = (100, 50, (1, 200));
        net.run(10_000);
        net.crash(1);
        net.run(10_000);
        net.start(1);
        net.greet(1, 3);
        net.run(10_000);
        net.hash
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn forged_and_malformed_input_is_dropped() {
    let mut net = Net::cluster(13, 4);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    let mut other = Net::cluster(14, 4);
    other.act(2, |gossip, now| gossip.set_own(now, body(9)));
    other
        .wait(10_000, Net::is_whole)
        .expect("they find each other");
    // Node 3 sends a record of node 2 with a forged epoch.
    let record = other
        .gossip(2)
        .record(&name(2))
        .expect("it is there")
        .clone();
    let mut delta = record.whole(&name(2));
    delta.stamp.epoch += 1 << 32;
    let said = Say::News(vec![delta.clone()]).bytes();
    net.act(0, |gossip, now| gossip.message(now, &name(3), &said));
    assert_eq!(net.gossip(0).refused.count(Why::Record), 1);
    // Node 2's record, relabeled as that of node 3.
    delta = record.whole(&name(3));
    delta.stamp.epoch += 1 << 32;
    let said = Say::News(vec![delta]).bytes();
    net.act(0, |gossip, now| gossip.message(now, &name(3), &said));
    assert_eq!(net.gossip(0).refused.count(Why::Record), 2);
    // A datagram whose source is not its sender.
    let mut swim = Swim::new(
        identity::Identity::stranger(&net.boards[2].contact),
        Random::new([9; 32]),
    );
    swim.announce(
        net.now,
        identity::Identity::stranger(&net.boards[0].contact),
    );
    let (_, bytes) = swim.take().datagrams.remove(0);
    net.act(0, |gossip, now| gossip.datagram(now, &name(3), &bytes));
    assert_eq!(net.gossip(0).refused.count(Why::Forged), 1);
    // Undecodable bytes.
    net.act(0, |gossip, now| gossip.datagram(now, &name(3), &[1, 2, 3]));
    net.act(0, |gossip, now| gossip.message(now, &name(3), &[77]));
    assert_eq!(net.gossip(0).refused.count(Why::Unreadable), 2);
    assert!(net.is_whole());
    // A claim of the maximum incarnation for this node must not cause an overflow.
    let mut claimed = net.gossip(0).swim.me().clone();
    claimed.incarnation = u64::MAX;
    let said = Say::Superseded(claimed).bytes();
    net.act(0, |gossip, now| {
        gossip.message(now, &name(3), &said);
        gossip.moved(now, addr(50));
        gossip.leave(now);
    });
}

#[test]
fn the_newer_of_two_clones_yields() {
    let mut net = Net::cluster(15, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.run(30_000);
    let twin = net.add(name(2), addr(77));
    net.greet(twin, 0);
    net.run(15_000);
    let elder = net.boards[2].twin.expect("it is noticed");
    let younger = net.boards[twin].twin.expect("it is noticed");
    assert!(younger.stands_down && !elder.stands_down);
    assert_eq!((younger.addr, elder.addr), (addr(2), addr(77)));
    let witness = net
        .boards
        .iter()
        .any(|board| board.cloned.contains(&name(2)));
    assert!(witness, "others see it, too");
    net.crash(twin);
    // Wait until no packet is in flight to the clone.
    net.run(100);
    net.boards.pop();
    net.places.remove(&addr(77));
    net.wait(20_000, Net::is_whole)
        .expect("the elder has its name");
}

#[test]
fn a_node_behind_nat_is_notified_once_per_connection() {
    let mut net = Net::cluster(18, 3);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    let is_told = |net: &mut Net, n: usize, from: IpAddr| {
        let before = net.boards[0].sent;
        net.act(0, |gossip, _| gossip.comes_from(&name(n), from));
        let is_told = net.boards[0].sent > before;
        net.run(100);
        is_told
    };
    let (said, from) = (addr(1).ip(), IpAddr::from([192, 0, 2, 1]));
    assert!(is_told(&mut net, 1, from));
    assert!(!is_told(&mut net, 1, from), "it knows");
    assert!(!is_told(&mut net, 2, addr(2).ip()), "it is where it says");
    assert!(!is_told(&mut net, 2, "fe80::1".parse().unwrap()));
    let seen = Translated { said, from };
    assert_eq!(net.gossip(1).elsewhere(), BTreeSet::from([seen]));
    assert!(net.gossip(2).elsewhere().is_empty());
    net.link(0, 1);
    assert!(is_told(&mut net, 1, from), "it may have been started anew");
    net.act(1, |gossip, now| gossip.forget(now, &name(0)));
    assert!(net.gossip(1).elsewhere().is_empty(), "it may have lied");
}

#[test]
fn a_removed_node_is_not_readmitted() {
    let mut net = Net::cluster(16, 4);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    for n in 0..3 {
        net.act(n, |gossip, now| gossip.forget(now, &name(3)));
    }
    net.run(60_000);
    for n in 0..3 {
        let gossip = net.gossip(n);
        assert!(!gossip.is_up(&name(3)));
        assert!(gossip.record(&name(3)).is_none() && gossip.contact(&name(3)).is_none());
    }
}

#[test]
fn the_number_of_remembered_contacts_is_bounded() {
    let mut net = Net::cluster(17, 2);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.act(0, |gossip, now| {
        // Fill the table as a malicious member could over months, then add one more.
        for n in 2..=NODES_MAX {
            let (node, addr) = (name(n), addr(7));
            gossip.contacts.insert(node.clone(), Contact { node, addr });
        }
        let (node, addr) = (name(NODES_MAX + 1), addr(8));
        let invented = identity::Identity::stranger(&Contact { node, addr });
        gossip.came_up(now, &invented);
        assert!(gossip.is_up(&invented.node));
        gossip.went_down(&invented);
        assert!(gossip.contact(&invented.node).is_none());
        assert_eq!(gossip.contacts.len(), NODES_MAX);
    });
}

#[test]
fn the_cluster_converges_after_random_faults() {
    for seed in 20..30 {
        let mut net = Net::cluster(seed, 9);
        for _ in 0..30 {
            let n = net.chance.below(9);
            match net.chance.below(8) {
                0 => net.crash(n),
                1 | 2 => {
                    if net.boards[n].gossip.is_none() {
                        net.start(n);
                        net.act(n, |gossip, now| gossip.set_own(now, body(1)));
                        net.greet(n, (n + 1) % 9);
                    }
                }
                3 => {
                    let other = net.chance.below(9);
                    net.part(&[n], &[other], true);
                }
                4 => net.cut.clear(),
                5 => net.loss = net.chance.below(300),
                6 => {
                    let to = addr(100 + net.chance.below(100));
                    if net.boards.iter().all(|board| board.contact.addr != to) {
                        net.carry(n, to);
                    }
                }
                _ => {
                    let tasks = net.chance.below(20);
                    net.act(n, |gossip, now| gossip.set_own(now, body(tasks)));
                }
            }
            let pause = net.chance.below(6_000) as u64;
            net.run(pause);
        }
        (net.loss, net.cut) = (10, BTreeSet::new());
        for n in 0..9 {
            if net.boards[n].gossip.is_none() {
                net.start(n);
                // A real node always knows some manager.
                net.greet(n, (n + 1) % 9);
                net.greet(n, (n + 2) % 9);
            }
        }
        let took = net
            .wait(120_000, Net::is_whole)
            .unwrap_or_else(|| panic!("seed {seed}: they do not agree: {}", net.tell()));
        log::info!("seed {seed}: agreed after {took} ms");
        assert!(
            net.boards.iter().all(|board| board.twin.is_none()),
            "seed {seed}"
        );
    }
}

#[test]
fn a_signed_record_round_trips_through_a_full_delta() {
    let record = Record::sign(
        &Seal(name(1)),
        &name(1),
        Stamp {
            epoch: 0,
            version: 1,
        },
        &body(2),
        &[],
    );
    assert_eq!(
        Record::merge(&Seal(name(2)), None, &record.whole(&name(1))),
        record::Merged::News(Box::new(record))
    );
}

#[test]
fn link_mtu_is_unknown_unless_the_record_has_it() {
    let read = |link_mtu| {
        let mut body = body(1);
        body.condition.link_mtu = link_mtu;
        let record = Record::sign(&Seal(name(1)), &name(1), Stamp::default(), &body, &[]);
        record.body().condition.link_mtu
    };
    assert_eq!(read(Some(1400)), Some(1400));
    assert_eq!(read(None), None);
}

#[test]
fn listeners_decode_both_alone_and_with_the_body() {
    let mut body = body(1);
    let sign = |body: &Body| Record::sign(&Seal(name(1)), &name(1), Stamp::default(), body, &[]);
    assert!(sign(&body).listeners().is_empty());
    let sshd = crate::model::Listener {
        protocol: "tcp".into(),
        port: 22,
        process: "sshd".into(),
    };
    body.condition.listeners = vec![sshd];
    let record = sign(&body);
    assert_eq!(record.listeners(), body.condition.listeners);
    assert_eq!(record.body().condition, body.condition);
}
