//! A site keeps no binary with which it would get no further order.

use super::assert_serves;
use crate::membership::self_upgrade::{marked, release, runs};
use skep_tests::sites::Channel;

const MARK: &str = "a release that would strand the site";

/// Returns the binary under test, changed so that every poll of its channel fails.
fn binary_whose_requests_fail() -> Vec<u8> {
    // HTTP allows no line break in this header of a poll.
    let header = b"no-cache";
    let mut binary = marked(MARK);
    for start in 0..binary.len() - header.len() {
        if binary[start] == header[0] && binary[start..].starts_with(header) {
            binary[start + 2] = b'\n';
        }
    }
    binary
}

#[test]
fn a_site_falls_back_from_a_binary_whose_requests_fail() {
    let channel = Channel::start();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);

    let archive = release(&board, "next", &binary_whose_requests_fail());
    channel.publish("upgrade", &format!("{archive} --monitor 2s --timeout 45s"));
    channel.wait_for("berlin", &["failed", "got no order of its site"]);
    assert!(!runs(board.agent_pid(), MARK));
    channel.publish("set", "berlin CITY=Ulm");
    assert_serves(&board, "1 Ulm");
    assert!(
        channel
            .publish("rollback", "")
            .contains("Undid the change of CITY")
    );
    assert!(
        channel
            .publish("rollback", "")
            .contains("The upgrade is withdrawn")
    );
    channel.wait_for("berlin", &["running"]);
}
