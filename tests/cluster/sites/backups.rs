//! The nightly backup that a site's order sets.

use skep_tests::sites::{Channel, SERVER};
use skep_tests::{Node, within};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(200);

fn await_schedule(board: &Node, text: &str) {
    within(TIMEOUT, text, || {
        let shown = board.skep(&["backup", "schedule"]);
        shown.out.contains(text).then_some(())
    });
}

fn in_task(board: &Node, script: &str) -> String {
    let task = board.skep(&["ps", "-q"]);
    board.skep(&["exec", task.ok(), "sh", "-c", script]).out
}

/// The first task that runs must have these sales.
fn await_sales(board: &Node, sales: &str) {
    within(TIMEOUT, "the task runs", || {
        (!board.skep(&["ps", "-q"]).out.is_empty()).then_some(())
    });
    assert_eq!(in_task(board, "cat /data/sales").trim(), sales);
}

#[test]
fn a_site_backs_up_by_its_order_reports_a_failure_and_restores_a_new_card() {
    let channel = Channel::start_shared();
    channel.bundle(
        "shop.1.skep",
        "sleep 9999",
        "restart: always, volumes: ['sales:/data']}\nvolumes: {sales: {}",
    );
    channel.sites("add", "berlin paris").ok();
    channel.release_project("-f stack.yml -p shop").ok();
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    in_task(&board, "echo sold >/data/sales");

    let url = |password| format!("https://owner:{password}@{SERVER}/shops/backups");
    channel
        .sites("set", &format!("--all --backup {}", url("wrong")))
        .ok();
    within(TIMEOUT, "the site reports its failed night", || {
        let listed = channel.sites("ls", "-q --filter condition=NightlyBackupFailed");
        listed.out.contains("berlin").then_some(())
    });
    let url = url("OWNER_PASSWORD");
    channel.sites("set", &format!("--all --backup {url}")).ok();
    await_schedule(&board, "backup 1.1 ");
    let verify =
        "skep backup verify srv/shops/backups/berlin --passphrase-file shops/backup-passphrases";
    let verified = channel.sh(&format!("{verify}/berlin"));
    assert!(verified.ok().contains("no images"), "{verified}");
    let restic = "restic --no-cache --no-lock -r srv/shops/backups/berlin/skep-backups/1/restic -p shops/backup-passphrases/berlin";
    channel.sh(&format!("{restic} check --read-data")).ok();
    let sales = channel.sh(&format!("{restic} dump latest /volumes/shop_sales/sales"));
    assert_eq!(sales.ok(), "sold");
    channel
        .sh(&format!("{verify}/paris"))
        .fails_with("wrong passphrase");

    // A new card that cannot reach the backups must not start without them.
    drop(board);
    channel
        .sites(
            "set",
            &format!("--all --backup {}", url.replace("OWNER_PASSWORD", "wrong")),
        )
        .ok();
    let board = channel.boot("berlin");
    await_schedule(&board, "has not got the site's data");
    channel.wait_for("berlin", &["replaced"]);
    assert_eq!(board.skep(&["service", "ls", "-q"]).ok(), "");
    channel.sites("set", &format!("--all --backup {url}")).ok();
    await_sales(&board, "sold");
    await_schedule(&board, "has got the data of the site's last backup");
    channel.sites("set", "berlin --accept-new-card").ok();
    channel.wait_for("berlin", &["running"]);
    in_task(&board, "echo again >/data/sales");
    board.skep(&["backup", "schedule", "--now"]).ok();

    drop(board);
    let board = channel.boot("berlin");
    await_sales(&board, "again");
    channel.wait_for("berlin", &["replaced"]);
    let shown = channel.run_at("berlin", "backup restore --force nightly#1.1");
    assert!(shown.contains("Project shop is restored"), "{shown}");
    assert!(!shown.contains("OWNER_PASSWORD"), "{shown}");
    await_sales(&board, "sold");

    channel.sites("set", "--all --backup ''").ok();
    await_schedule(&board, "no nightly backup");
}
