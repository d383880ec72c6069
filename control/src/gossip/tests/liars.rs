//! Tests that a member's false claims about others cause no lasting harm.

use super::*;

fn whole(seed: u8) -> Net {
    let mut net = Net::cluster(seed, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net
}

#[test]
fn a_forged_clone_without_the_key_does_not_evict_a_node() {
    let mut net = whole(21);
    let mut twin = net.gossip(0).swim.me().clone();
    twin.life = u32::MAX;
    for _ in 0..60 {
        twin.incarnation += 2;
        let said = Say::Superseded(twin.clone()).bytes();
        net.act(0, |gossip, now| gossip.message(now, &name(3), &said));
        net.run(1_000);
    }
    assert_eq!(net.boards[0].twin, None);
    net.wait(10_000, Net::is_whole).expect("it has its name");
}

#[test]
fn a_node_refutes_a_forged_leave_of_any_incarnation() {
    for incarnation in [7, 1 << 62, u64::MAX] {
        let mut net = whole(22);
        let gone = identity::Identity {
            incarnation,
            is_leaving: true,
            ..net.gossip(0).swim.me().clone()
        };
        let said = Say::Down(vec![foca::Member::down(gone)]).bytes();
        for board in [1, 2, 4] {
            net.act(board, |gossip, now| gossip.message(now, &name(3), &said));
        }
        let back = net.wait(20_000, Net::is_whole);
        assert!(back.is_some(), "buried by {incarnation}");
    }
}

#[test]
fn an_untrusted_member_cannot_mark_another_member_down() {
    for (is_restricted, is_leaving) in [(false, true), (true, false), (true, true)] {
        let mut net = whole(23);
        for board in 0..5 {
            let trusted = is_restricted.then(|| [name(1)].into());
            net.act(board, |gossip, _| gossip.trust_only(trusted));
        }
        for _ in 0..30 {
            let mut victim = net.gossip(0).swim.me().clone();
            victim.incarnation += u64::from(is_leaving);
            victim.is_leaving = is_leaving;
            let said = Say::Down(vec![foca::Member::down(victim)]).bytes();
            for board in [0, 1, 2, 4] {
                net.act(board, |gossip, now| gossip.message(now, &name(3), &said));
            }
            net.run(1_000);
        }
        let is_marked = net
            .boards
            .iter()
            .flat_map(|board| &board.went)
            .any(|(_, _, is_up)| !is_up);
        assert_eq!(is_marked, !is_restricted, "leaving: {is_leaving}");
    }
}

#[test]
fn untrusted_members_still_notice_a_dead_one() {
    let mut net = whole(24);
    for board in 0..5 {
        net.act(board, |gossip, _| gossip.trust_only(Some([name(1)].into())));
    }
    net.crash(2);
    let took = net.wait(8_000, |net| net.all_say(&name(2), false));
    assert!(took.is_some(), "{}", net.tell());
}
