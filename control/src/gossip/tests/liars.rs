//! What a member says of others does no harm that outlasts its words.

use super::*;

fn whole(seed: u8) -> Net {
    let mut net = Net::cluster(seed, 5);
    net.wait(10_000, Net::is_whole)
        .expect("they find each other");
    net
}

#[test]
fn nobody_stands_down_for_a_twin_that_has_not_its_key() {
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
fn who_is_said_to_have_left_objects_whatever_the_number() {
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
