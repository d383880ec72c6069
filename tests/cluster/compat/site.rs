//! Continues a released channel: the owner's directory, the server's files and a site's board.

use super::{BUSYBOX, copy, data, import_image, pack, skep, unpack, wait_for_file};
use skep_tests::sites::Channel;
use skep_tests::{Node, until};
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
    let mut board = Node::prepare(&channel.new_lan(), "board");
    join(&channel, &mut board);
    run_first_release(&channel, &board);
    record_with_open_order(&channel, &mut board, FIXTURE);
}

fn join(channel: &Channel, board: &mut Node) {
    board.start_agent();
    // The certificates must outlive the fixture.
    skep(board, "swarm init --cert-expiry 170000h").ok();
    channel.sites("add", "berlin --set CITY=berlin").ok();
    channel
        .sh(&format!("skep -H {} sites join shops berlin", board.host()))
        .ok();
}

fn run_first_release(channel: &Channel, board: &Node) {
    release(channel, 1);
    channel.wait_for("berlin", &["runs shop.1.skep"]);
    until("the leader has judged the release", || {
        let log = board.log();
        log.contains("of stack shop is deployed").then_some(())
    });
}

/// Cuts the board's power, orders release 2, and writes the fixture.
fn record_with_open_order(channel: &Channel, board: &mut Node, fixture: &str) {
    board.power_off();
    release(channel, 2);
    let output = channel.path("fixture");
    fs::create_dir(&output).unwrap();
    copy(&board.data_dir(), &output.join("board"));
    for name in ["shops", "srv"] {
        copy(&channel.path(name), &output.join(name));
    }
    pack(&output, fixture);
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

/// Like `FIXTURE`, with a shared roster. The board has had an OS release too, which it skipped.
const OF_0_4_0: &str = "format1/site-0.4.0.tar.xz";

/// Returns a board that trusts the certificate of the channel's server.
fn trusting_board(channel: &Channel) -> Node {
    let mut board = Node::prepare(&channel.new_lan(), "board");
    board.set_private_mounts(&format!(
        "mount --bind {} /etc/ssl/certs/ca-certificates.crt",
        channel.path("root.crt").display()
    ));
    board
}

fn wait_for_os_release(channel: &Channel) {
    until("the site reports on the OS release", || {
        let shown = channel.sites("ls", "berlin").out;
        shown.contains("it runs in namespaces").then_some(())
    });
}

fn record_shared() {
    let channel = Channel::start_shared();
    let mut board = trusting_board(&channel);
    join(&channel, &mut board);
    let create = "mkdir os; echo dtparam=spi=on >os/config.txt; skep bundle create --os os --no-fallback -o os.1.skep";
    channel.sh(create).ok();
    channel.publish("release", "os.1.skep");
    wait_for_os_release(&channel);
    run_first_release(&channel, &board);
    record_with_open_order(&channel, &mut board, OF_0_4_0);
}

#[test]
fn a_shared_site_of_0_4_0_takes_a_stored_order_and_then_a_colleagues() {
    if skep_compat::should_record(OF_0_4_0) {
        record_shared();
    }
    let channel = Channel::prepare_shared();
    unpack(OF_0_4_0, &channel.path(""));
    assert_eq!(channel.list()[0]["Release"], "shop.1.skep");
    let mut board = trusting_board(&channel);
    copy(&channel.path("board"), &board.data_dir());
    board.start_agent();
    wait_for_file(&board, "shop_web", "/data", &data(2));
    channel.wait_for("berlin", &["runs shop.2.skep"]);
    wait_for_os_release(&channel);

    let colleague =
        "mkdir colleague; cp shops/sites.key colleague; skep sites set colleague berlin CITY=ulm";
    channel.sh(colleague).ok();
    wait_for_file(&board, "shop_web", "/etc/hostname", "ulm");
    let shown = channel.sites("ls", "berlin");
    assert!(shown.out.contains("CITY=\"ulm\""), "{shown}");
}

/// Like `OF_0_4_0`, after a rekey: the open order is sealed to the site's key pair.
const OF_0_5_0: &str = "format1/site-0.5.0.tar.xz";

fn record_rekeyed() {
    let channel = Channel::start_shared();
    let mut board = trusting_board(&channel);
    join(&channel, &mut board);
    run_first_release(&channel, &board);
    channel.wait_for("berlin", &["running"]);
    let rekeyed = channel.sites("rekey", "shops/recovery.key");
    assert!(
        rekeyed.ok().contains("new orders of site berlin"),
        "{rekeyed}"
    );
    channel.publish("set", "berlin CITY=bonn");
    wait_for_file(&board, "shop_web", "/etc/hostname", "bonn");
    channel.wait_for("berlin", &["running"]);
    record_with_open_order(&channel, &mut board, OF_0_5_0);
}

#[test]
fn a_rekeyed_site_of_0_5_0_takes_a_sealed_order_and_then_a_colleagues() {
    if skep_compat::should_record(OF_0_5_0) {
        record_rekeyed();
    }
    let channel = Channel::prepare_shared();
    unpack(OF_0_5_0, &channel.path(""));
    assert_eq!(channel.list()[0]["Release"], "shop.1.skep");
    let mut board = trusting_board(&channel);
    copy(&channel.path("board"), &board.data_dir());
    board.start_agent();
    wait_for_file(&board, "shop_web", "/data", &data(2));
    wait_for_file(&board, "shop_web", "/etc/hostname", "bonn");
    // A site that had lost its key pair would be `claimed`.
    channel.wait_for("berlin", &["running runs shop.2.skep"]);

    let colleague =
        "mkdir colleague; cp shops/sites.key colleague; skep sites set colleague berlin CITY=ulm";
    channel.sh(colleague).ok();
    wait_for_file(&board, "shop_web", "/etc/hostname", "ulm");
}
