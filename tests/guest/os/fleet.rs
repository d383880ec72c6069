//! What a fleet's applications notice when one of its boards is patched, and when it is halted.

use super::{Board, finish, packages};
use skep_tests::sites::Channel;
use skep_tests::{GUEST_TIMEOUT, System, assert_available_during, sample, within};
use std::fs;
use std::sync::Arc;

/// Writes its last line when it is stopped, and never syncs.
const WRITER: &str =
    r#"trap "echo last >>/v/file; exit" TERM; echo first >>/v/file; sleep 9999 & wait"#;

#[test]
fn an_update_fails_no_request_and_a_halt_loses_no_write() {
    let mut board = Board::install(System::Bookworm, Channel::prepare());
    let leader = board.join_a_leader();
    let web = "--name web --replicas 2 --replicas-max-per-node 1 -p 8080:8000 web:1";
    let archive = sample("web1");
    board
        .sh(&format!(
            "skep load -i {}; skep service create -q {web}",
            archive.display()
        ))
        .ok();
    within(GUEST_TIMEOUT, "both boards serve", || {
        (board.guest.http_get(8080).code == 0 && leader.http_get(8080).code == 0).then_some(())
    });

    packages::build(&board, "deb demo 1 all");
    let lan = Arc::clone(board.guest.lan());
    let urls = [format!("http://{}:8080/", leader.address())];
    assert_available_during(&lan, &urls, || {
        let applying = board.spawn("skep os apply os");
        board.guest.follow_reboot();
        assert!(finish(applying).contains("raspberrypi: updated"));
    });
    let tasks = board.sh("skep service ls --format {{.Replicas}}");
    assert!(tasks.ok().starts_with("2/2"), "{tasks}");

    board
        .root(&format!(
            "skep volume create -d replicated -o interval=1h -o failover=manual data
             skep run -d --name writer -v data:/v --stop-signal TERM --entrypoint sh web:1 -c '{WRITER}'"
        ))
        .ok();
    board.wait_until("the writer runs", "skep exec writer grep first /v/file");
    board
        .sh("skep volume sync data; skep node poweroff raspberrypi")
        .ok();
    within(GUEST_TIMEOUT, "the board halts", || {
        board.guest.is_off().then_some(())
    });
    within(GUEST_TIMEOUT, "the leader takes the volume over", || {
        let promoted = leader.skep(&["volume", "promote", "-f", "data", "leader"]);
        (promoted.code == 0).then_some(())
    });
    let copy = leader.data_dir().join("volumes/data/_data/file");
    assert_eq!(fs::read_to_string(copy).unwrap(), "first\nlast\n");
}
