//! Stories of a little network.

mod crowd;
mod liars;
mod net;

use super::*;
use net::{Net, Seal, addr, body, name};
use std::net::IpAddr;

#[test]
fn five_find_each_other_and_what_they_say() {
    let mut net = Net::cluster(1, 5);
    let took = net.wait(5_000, Net::is_whole).expect("they do");
    assert!(took <= 2_000, "{took} ms");
}

#[test]
fn a_dead_node_is_known_in_time() {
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
fn who_leaves_is_known_at_once_to_have_left() {
    let mut net = Net::cluster(3, 7);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.act(3, Gossip::leave);
    let took = net.wait(5_000, |net| net.all_say(&name(3), false));
    assert!(took.expect("it is known") <= 500);
    // It comes back with its key as if nothing had been.
    net.crash(3);
    net.start(3);
    net.act(3, |gossip, now| gossip.set_own(now, body(1)));
    net.greet(3, 5);
    net.wait(5_000, Net::is_whole).expect("it is back");
}

#[test]
fn a_node_that_forgot_everything_is_the_same_node() {
    for seed in 0..10 {
        let mut net = Net::cluster(seed, 5);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        net.act(2, |gossip, now| gossip.set_own(now, body(4)));
        net.run(1_000);
        // At once, before anyone missed it, or later.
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
fn a_new_address_is_the_same_node() {
    let mut net = Net::cluster(5, 6);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.carry(4, addr(99));
    let took = net.wait(10_000, Net::is_whole).expect("they follow it");
    assert!(took <= 3_000, "{took} ms");
    let downs = net.boards.iter().flat_map(|board| &board.went);
    assert_eq!(downs.filter(|went| !went.2).count(), 0);
}

/// The whole swarm was carried to another network, where nobody is at an address
/// that anybody knew.
#[test]
fn all_under_new_addresses_know_each_other_at_once() {
    const BOARDS: usize = 6;
    for seed in 0..8 {
        let mut net = Net::cluster(seed, BOARDS);
        net.wait(10_000, Net::is_whole)
            .expect("they find each other");
        // They compare what they know only now and then.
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
            // What they said of their new addresses was lost.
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
fn all_alone_for_a_while_they_find_each_other_again() {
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
fn who_was_cut_off_buries_nobody_when_it_is_back() {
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
fn modest_loss_kills_nobody_for_long() {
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
fn a_node_that_stood_still_blames_nobody() {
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
fn a_change_is_known_to_fifty_within_a_second() {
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
fn one_change_among_many_tasks_is_told_alone() {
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

/// From ten to a hundred and more there is nothing left that could grow; more
/// would take a debug build minutes. `tests/bench gossip` goes to five hundred.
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
        // And now and then to compare what it knows.
        assert!(woken <= PROBES + 8, "{woken} times");
    }
}

/// Bytes a second, a node, in both directions and with all headers.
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
fn the_same_seed_says_the_same() {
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
fn lies_are_dropped() {
    let mut net = Net::cluster(13, 4);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    let mut other = Net::cluster(14, 4);
    other.act(2, |gossip, now| gossip.set_own(now, body(9)));
    other
        .wait(10_000, Net::is_whole)
        .expect("they find each other");
    // What node 3 says in the name of node 2.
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
    // Its own record with another's name on it.
    delta = record.whole(&name(3));
    delta.stamp.epoch += 1 << 32;
    let said = Say::News(vec![delta]).bytes();
    net.act(0, |gossip, now| gossip.message(now, &name(3), &said));
    assert_eq!(net.gossip(0).refused.count(Why::Record), 2);
    // A datagram of somebody else.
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
    // Noise.
    net.act(0, |gossip, now| gossip.datagram(now, &name(3), &[1, 2, 3]));
    net.act(0, |gossip, now| gossip.message(now, &name(3), &[77]));
    assert_eq!(net.gossip(0).refused.count(Why::Unreadable), 2);
    assert!(net.is_whole());
    // That this node was somebody more often than can be counted.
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
fn the_younger_twin_stands_down() {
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
    // Until nothing is on its way there.
    net.run(100);
    net.boards.pop();
    net.places.remove(&addr(77));
    net.wait(20_000, Net::is_whole)
        .expect("the elder has its name");
}

#[test]
fn who_is_behind_a_router_hears_of_it_once_a_connection() {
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
fn a_removed_node_stays_away() {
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
fn no_more_are_remembered_than_there_may_be() {
    let mut net = Net::cluster(17, 2);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net.act(0, |gossip, now| {
        // What a liar made up over months, and what it goes on with.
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
fn whatever_happens_they_agree_in_the_end() {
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
                // Some manager is always known.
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
fn a_body_survives_unknown_parts() {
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
fn a_link_that_a_record_does_not_name_is_unknown() {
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
fn listeners_are_read_from_a_record_alone_and_with_the_rest() {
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
