//! A site of a released version follows the orders of the current client, and upgrades itself by one.

use crate::membership::self_upgrade::{marked, release, runs};
use crate::sites::assert_serves;
use skep_tests::sites::Channel;
use skep_tests::{skep_released_0_3, skep_released_0_4, within};
use std::path::Path;
use std::time::Duration;

#[test]
#[ignore = "needs the binary of 0.3.0: tests/run upgrade"]
fn a_site_of_0_3_0_takes_a_release_and_the_current_binary() {
    follows_and_upgrades(&Channel::start(), &skep_released_0_3());
}

#[test]
#[ignore = "needs the binary of 0.4.0: tests/run upgrade"]
fn a_shared_site_of_0_4_0_takes_a_release_and_the_current_binary() {
    follows_and_upgrades(&Channel::start_shared(), &skep_released_0_4());
}

#[test]
#[ignore = "needs the binary of 0.4.0: tests/run upgrade"]
fn a_client_and_a_board_of_0_4_0_work_until_a_rekey() {
    let released = skep_released_0_4();
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.sites("release", "shop.1.skep").ok();
    let mut board = channel.boot("berlin");
    let current = board.binary().to_owned();
    channel.wait_for("berlin", &["running"]);
    let set_as_colleague = |city: &str| {
        channel.sh(&format!(
            "mkdir -p old; cp shops/sites.key old; {} sites set old berlin CITY={city}",
            released.display()
        ))
    };
    board.upgrade(&released);
    set_as_colleague("Ulm").ok();
    assert_serves(&board, "1 Ulm");
    board.upgrade(&current);
    set_as_colleague("Bonn").ok();
    assert_serves(&board, "1 Bonn");
    channel.wait_for("berlin", &["running"]);

    let rekeyed = channel.sites("rekey", "shops/recovery.key");
    assert!(
        rekeyed.ok().contains("new orders of site berlin"),
        "{rekeyed}"
    );
    set_as_colleague("Kiel").fails_with("of a newer skep");
    channel.wait_for("berlin", &["running"]);
    board.upgrade(&released);
    channel.wait_for("berlin", &["claimed", "fingerprint none"]);
    channel
        .sites("set", "berlin --accept-key none CITY=Jena")
        .ok();
    assert_serves(&board, "1 Jena");
    channel.wait_for("berlin", &["exposed"]);
}

fn follows_and_upgrades(channel: &Channel, released: &Path) {
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.flash(&channel.new_lan(), "berlin", "founder");
    board.use_binary(released);
    board.start_agent();
    channel.wait_for("berlin", &["running"]);
    let rekeyed = channel.sites("rekey", "shops/recovery.key");
    assert!(
        rekeyed.exits(0).err.contains("exposed: site berlin"),
        "{rekeyed}"
    );
    channel.wait_for("berlin", &["exposed", "sites upgrade"]);
    // The released client would drop the pins.
    channel
        .sh(&format!("{} sites step shops", released.display()))
        .fails_with("use a newer skep");

    let archive = release(&board, "current", &marked("current"));
    channel.publish("upgrade", &format!("{archive} --monitor 2s"));
    within(Duration::from_secs(300), "the upgrade ends", || {
        let state = board.skep(&["swarm", "upgrade", "--detach"]).out;
        state.contains("1 of 1 nodes upgraded.").then_some(())
    });
    assert!(runs(board.agent_pid(), "current"));
    channel.publish("set", "berlin CITY=Ulm");
    assert_serves(&board, "1 Ulm");

    let fingerprint = channel.sh(&format!("skep -H {} sites fingerprint", board.host()));
    channel.publish("set", &format!("berlin --accept-key {}", fingerprint.ok()));
    channel.wait_for("berlin", &["running"]);
}
