//! A site of 0.5.0 follows the orders of the current client, and upgrades itself by one.

use crate::membership::self_upgrade::{marked, release, runs};
use crate::sites::assert_serves;
use skep_tests::sites::Channel;
use skep_tests::{skep_released, within};
use std::time::Duration;

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_site_of_0_5_0_takes_a_release_a_rekey_and_the_current_binary() {
    let released = skep_released();
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.flash(&channel.new_lan(), "berlin", "founder");
    board.use_binary(&released);
    board.start_agent();
    channel.wait_for("berlin", &["running"]);

    let rekeyed = channel.sites("rekey", "shops/recovery.key");
    assert!(
        rekeyed.ok().contains("new orders of site berlin"),
        "{rekeyed}"
    );
    // A colleague's laptop may keep the released client for longer than the owner's.
    let set_as_colleague = |city: &str| {
        let client = released.display();
        channel.sh(&format!(
            "mkdir -p old; cp shops/sites.key old; {client} sites set old berlin CITY={city}"
        ))
    };
    set_as_colleague("Ulm").ok();
    assert_serves(&board, "1 Ulm");
    channel.wait_for("berlin", &["running"]);

    let archive = release(&board, "current", &marked("current"));
    channel.publish("upgrade", &format!("{archive} --monitor 2s"));
    within(Duration::from_secs(300), "the upgrade ends", || {
        let state = board.skep(&["swarm", "upgrade", "--detach"]).out;
        state.contains("1 of 1 nodes upgraded.").then_some(())
    });
    assert!(runs(board.agent_pid(), "current"));
    // These orders are sealed to the key pair that the released agent made.
    channel.publish("set", "berlin CITY=Bonn");
    assert_serves(&board, "1 Bonn");
    set_as_colleague("Kiel").ok();
    assert_serves(&board, "1 Kiel");
    channel.wait_for("berlin", &["running"]);
}
