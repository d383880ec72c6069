//! Continues a channel of 0.3.0: the owner's directory, the server's files and a site's board.

use super::{BUSYBOX, copy, data, import_image, pack, skep, unpack, wait_for_file};
use skep_tests::Node;
use skep_tests::sites::Channel;
use std::fs;

/// The owner's directory `shops`, the server's `srv`, and the data directory `board` after a power
/// cut. The board runs release 1, and the server has an order for release 2 with its delta.
const FIXTURE: &str = "format1/site-0.3.0.tar.xz";

fn release(channel: &Channel, version: u32) {
    let builder = Node::start("builder");
    import_image(&builder, version);
    let stack = format!(
        "x-skep-site: [CITY]
services:
  web:
    image: app:{version}
    hostname: ${{CITY:-nowhere}}
    command: [{BUSYBOX}, sleep, 1d]
    volumes: ['{BUSYBOX}:{BUSYBOX}:ro']
    deploy: {{update_config: {{monitor: 1s}}}}"
    );
    channel.write("stack.yml", &stack);
    let bundle = format!("shop.{version}.skep");
    let host = builder.host();
    channel
        .sh(&format!(
            "skep -H {host} bundle create --from socket stack.yml -o {bundle}"
        ))
        .ok();
    channel.publish("release", &bundle);
}

fn record() {
    let channel = Channel::start();
    let mut board = Node::start_in(&channel.new_lan(), "board");
    // The certificates must outlive the fixture.
    skep(&board, "swarm init --cert-expiry 170000h").ok();
    channel.sites("add", "berlin --set CITY=berlin").ok();
    release(&channel, 1);
    channel
        .sh(&format!("skep -H {} sites join shops berlin", board.host()))
        .ok();
    channel.wait_for("berlin", &["running"]);
    board.power_off();
    release(&channel, 2);
    let output = channel.path("fixture");
    fs::create_dir(&output).unwrap();
    copy(&board.data_dir(), &output.join("board"));
    for name in ["shops", "srv"] {
        copy(&channel.path(name), &output.join(name));
    }
    pack(&output, FIXTURE);
}

#[test]
fn a_site_of_0_3_0_takes_a_stored_order_and_then_a_new_one() {
    if skep_compat::should_record(FIXTURE) {
        record();
    }
    let channel = Channel::prepare();
    unpack(FIXTURE, &channel.path(""));
    assert_eq!(channel.list()[0]["Release"], "shop.1.skep");
    let mut board = Node::prepare(&channel.new_lan(), "board");
    copy(&channel.path("board"), &board.data_dir());
    board.start_agent();
    wait_for_file(&board, "shop_web", "/data", &data(2));
    wait_for_file(&board, "shop_web", "/etc/hostname", "berlin");
    channel.wait_for("berlin", &["running", "shop.2.skep"]);
    assert!(
        !board.log().contains("needs more than a delta"),
        "{}",
        board.log()
    );

    channel.publish("set", "berlin CITY=ulm");
    wait_for_file(&board, "shop_web", "/etc/hostname", "ulm");
}

/// The file `sites.key` in the directory `colleague`, and the server's `srv`. The one site has CITY=berlin.
const SHARED_FIXTURE: &str = "format1/site-shared.tar.xz";

#[test]
fn a_shared_roster_of_version_2_opens_with_its_key() {
    if skep_compat::should_record(SHARED_FIXTURE) {
        let channel = Channel::start_shared();
        channel.sites("add", "berlin --set CITY=berlin").ok();
        channel.sh("mkdir -p fixture/colleague; cp -r srv fixture; cp shops/sites.key fixture/colleague").ok();
        pack(&channel.path("fixture"), SHARED_FIXTURE);
    }
    let channel = Channel::prepare_shared();
    unpack(SHARED_FIXTURE, &channel.path(""));
    let shown = channel.sh("skep sites ls colleague berlin");
    assert!(shown.out.contains("CITY=\"berlin\""), "{shown}");
    channel
        .sh("skep sites pull colleague; test -s colleague/sites/berlin/admin.access")
        .ok();
    let changed = channel.sh("skep sites set colleague berlin --poll 1h");
    assert_eq!(changed.ok(), "Uploaded 1 order.");
}
