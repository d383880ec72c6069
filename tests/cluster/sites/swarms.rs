//! Sites of several boards, windows, and what people do at a site.

use super::{assert_serves, history};
use skep_tests::sites::Channel;
use skep_tests::{Node, until};
use std::time::Duration;

fn join(channel: &Channel, manager: &Node) {
    let command = format!("skep -H {} sites join shops berlin", manager.host());
    channel.sh(&command).ok();
}

#[test]
fn a_running_swarm_becomes_a_site_and_a_new_leader_carries_on() {
    let channel = Channel::start();
    let lan = channel.new_lan();
    let mut boards = ["one", "two", "three"].map(|name| Node::start_in(&lan, name));
    boards[0].skep(&["swarm", "init"]).ok();
    let token = boards[0].skep(&["swarm", "join-token", "-q", "manager"]);
    let address = boards[0].address().to_string();
    for board in &boards[1..] {
        board
            .skep(&["swarm", "join", "--token", token.ok(), &address])
            .ok();
    }
    // The swarm takes only signed bundles. An order's signature stands in for that.
    channel.sh("minisign -G -W -p shop.pub -s shop.key").ok();
    let key = channel.path("shop.pub");
    boards[0]
        .skep(&["swarm", "update", "--bundle-key", &key.to_string_lossy()])
        .ok();
    channel.web_bundle(1);
    channel.web_bundle(2);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    join(&channel, &boards[1]);
    assert_eq!(
        channel.wait_for("berlin", &["running runs shop.1.skep"])["Boards"],
        "3/3"
    );

    // From here on, the orders open only with the key that the first leader has made.
    channel.publish("rekey", "shops/recovery.key");
    channel.publish("release", "shop.2.skep");
    assert_serves(&boards[2], "2 nowhere");
    boards[0].power_off();
    channel.publish("set", "berlin CITY=Ulm");
    assert_serves(&boards[2], "2 Ulm");
    until("the report names the board", || {
        let row = channel.wait_for("berlin", &["running runs shop.2.skep"]);
        (row["Boards"] == "2/3").then_some(())
    });
    boards[2]
        .skep(&[
            "service",
            "update",
            "-d",
            "--env-add",
            "CITY=Kiel",
            "shop_web",
        ])
        .ok();
    channel.wait_for("berlin", &["changed runs :"]);
    channel.publish("release", "shop.2.skep");
    assert_serves(&boards[2], "2 Ulm");

    channel.wait_for("berlin", &["running"]);
    boards[2]
        .skep(&["service", "scale", "-d", "shop_web=0"])
        .ok();
    channel.wait_for("berlin", &["changed"]);
    channel.publish("release", "shop.2.skep");
    channel.wait_for("berlin", &["running"]);

    channel.sites("add", "paris").ok();
    let other = format!("skep -H {} sites join shops paris", boards[2].host());
    channel.sh(&other).fails_with("is the site berlin");
    boards[2].skep(&["sites", "leave"]).ok();
    boards[2].skep(&["sites", "leave"]).fails_with("no site");
    assert_serves(&boards[2], "2 Ulm");

    join(&channel, &boards[2]);
    channel.wait_for("berlin", &["claimed"]);
    let fingerprint = boards[2].skep(&["sites", "fingerprint"]);
    channel.publish("set", &format!("berlin --accept-key {}", fingerprint.ok()));
    channel.wait_for("berlin", &["running"]);
    assert_serves(&boards[2], "2 Ulm");
}

#[test]
fn a_site_obeys_its_window_a_halt_a_pin_and_a_rollback() {
    let channel = Channel::start();
    (1..=3).for_each(|number| channel.web_bundle(number));
    channel
        .sites("add", "berlin --window '0 0 29 2 *' --window-length 1m")
        .ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.flash(&channel.new_lan(), "berlin", "founder");
    board.use_disk(200);
    board.start_agent();
    channel.wait_for("berlin", &["running runs shop.1.skep"]);

    channel.publish("release", "shop.2.skep");
    channel.wait_for(
        "berlin",
        &["waiting runs shop.1.skep", "its window opens in"],
    );
    channel.sites("halt", "").ok();
    channel.publish("set", "berlin --window '* * * * *'");
    channel.wait_for("berlin", &["held runs shop.1.skep"]);
    channel.publish("set", "berlin CITY=Ulm");
    assert_serves(&board, "1 Ulm");
    assert!(!history(&board).contains("shop.2"));
    channel.publish("release", "shop.2.skep");
    channel.wait_for("berlin", &["running runs shop.2.skep"]);
    channel.publish("set", "berlin --window '0 0 29 2 *'");
    channel.publish("rollback", "--now");
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    channel.publish("set", "berlin --unset CITY --now");
    assert_serves(&board, "1 nowhere");

    channel.publish("set", "berlin --window ''");
    channel.publish("pin", "berlin shop.2.skep");
    channel.sh("cp -a shops backup").ok();
    channel.publish("release", "shop.3.skep");
    channel.wait_for("berlin", &["running runs shop.2.skep"]);
    channel.publish("pin", "berlin --remove");
    channel.wait_for("berlin", &["running runs shop.3.skep"]);
    assert_serves(&board, "3 nowhere");

    // A backup from before that release must not send the site back.
    for change in [
        "set backup berlin CITY=Bonn",
        "step backup",
        "pin backup berlin shop.1.skep",
    ] {
        let refused = channel.sh(&format!("skep sites {change}"));
        refused.fails_with("is older than the orders of berlin");
    }

    // Polls and reports go on, and write nothing.
    let polls = || {
        channel
            .sh("grep -c PUT access.log")
            .ok()
            .parse::<u32>()
            .unwrap()
    };
    skep_tests::within(
        Duration::from_secs(120),
        "three polls write nothing",
        || {
            rustix::fs::sync();
            let written = board.disk_written_bytes();
            let before = polls();
            until("three polls have passed", || {
                (polls() >= before + 3).then_some(())
            });
            rustix::fs::sync();
            (board.disk_written_bytes() == written).then_some(())
        },
    );

    // A new card counts its reports from the start. The old one had no data to lose.
    drop(board);
    let board = channel.boot("berlin");
    assert_serves(&board, "3 nowhere");
    channel.wait_for("berlin", &["running runs shop.3.skep"]);
}
