//! A colleague leaves with a copy of everything, and boots a board with a site's files.

use skep_tests::sites::{Channel, SERVER};
use skep_tests::{Node, dir_contains, until, within};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(200);

fn fingerprint(board: &Node) -> String {
    until("the site has its key", || {
        let shown = board.skep(&["sites", "fingerprint"]);
        (shown.code == 0).then(|| shown.ok().to_owned())
    })
}

fn in_task(board: &Node, script: &str) -> String {
    let task = board.skep(&["ps", "-q"]);
    board
        .skep(&["exec", task.out.trim(), "sh", "-c", script])
        .out
}

fn await_secret(board: &Node, secret: &str) {
    within(TIMEOUT, secret, || {
        (in_task(board, "cat /run/secrets/token").trim() == secret).then_some(())
    });
}

fn await_backup(board: &Node, name: &str) {
    within(TIMEOUT, name, || {
        let shown = board.skep(&["backup", "schedule"]).out;
        shown.contains(&format!("backup {name} ")).then_some(())
    });
}

/// Returns a channel whose site berlin runs a project with the secret `old`, and that site's board.
fn start() -> (Channel, Node) {
    let channel = Channel::start_shared();
    channel.write(
        "compose.yaml",
        "{name: shop, services: {web: {image: busybox, init: true, restart: always, command: [sleep, 1d], \
         secrets: [token], volumes: ['sales:/data']}}, secrets: {token: {file: shops/token}}, volumes: {sales: {}}}",
    );
    channel.write("shops/token", "of the project");
    channel.write("shops/old.txt", "old");
    channel.write("shops/new.txt", "the-new-secret");
    channel
        .sites("add", "berlin --secret token=shops/old.txt")
        .ok();
    channel.release_project("").ok();
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    (channel, board)
}

#[test]
fn a_leavers_board_gets_no_new_secret_and_the_owners_gets_it_once_accepted() {
    let (channel, mut board) = start();
    channel
        .sh("mkdir leaver; cp shops/sites.key leaver; skep sites pull leaver")
        .ok();
    board.power_off();
    let rekeyed = channel.sites("rekey", "shops/recovery.key");
    assert!(
        rekeyed.ok().contains("new orders of site berlin"),
        "{rekeyed}"
    );
    channel
        .sh("echo next:$(openssl passwd -apr1 NEW) | tee shops-owner >>shops-all; sed -i /^owner:/d shops-all
             skep sites set shops --all --upload https://next:NEW@$SERVER/shops
             skep sites set shops berlin --secret token=shops/new.txt")
        .ok();

    let mut leaver = channel.flash(&channel.new_lan(), "berlin", "founder");
    let card = leaver.card();
    channel
        .sh(&format!(
            "cp leaver/sites/berlin/founder/* {}",
            card.display()
        ))
        .ok();
    leaver.start_agent();
    channel.wait_for("berlin", &["claimed", &fingerprint(&leaver)]);
    channel.sites("ls", "").exits(1);
    assert!(leaver.info("{{.Warnings}}").contains("another card"));
    assert_eq!(leaver.skep(&["service", "ls", "-q"]).ok(), "");
    assert!(!dir_contains(&leaver.data_dir(), "the-new-secret"));
    board.power_on();
    await_secret(&board, "the-new-secret");
    drop(leaver);

    // These are the guide's steps against a visit to the site's LAN.
    let has_key = || board.skep(&["access", "ls", "-q"]).ok().lines().count() > 0;
    let authority = || board.info("{{.Swarm.Cluster.TLSInfo.TrustRoot}}");
    let old_authority = authority();
    assert!(has_key());
    for command in [
        "access ls",
        "access rm --force admin",
        "swarm ca --rotate --quiet",
        "node ls",
    ] {
        let shown = channel.run_at("berlin", command);
        assert!(!shown.contains("has failed"), "{shown}");
    }
    assert!(!has_key() && authority() != old_authority);

    let file = board.dir().join("owner.access").display().to_string();
    channel.run_at(
        "berlin",
        &format!("access create owner --role admin -o {file}"),
    );
    let print = format!("berlin --wait -- run --rm -v {file}:/key:ro busybox cat /key");
    let printed = channel.sites("run", &print);
    let key = std::fs::read_to_string(&file).unwrap();
    assert!(has_key() && printed.ok().contains(key.trim()), "{printed}");
    assert!(!channel.sites("ls", "berlin").out.contains(key.trim()));

    // The new card starts at the owner's desk.
    drop(board);
    let mut board = channel.flash(&channel.internet, "berlin", "founder");
    board.start_agent();
    let own = fingerprint(&board);
    let asked = channel.sh(
        "skep access import --name berlin shops/sites/berlin/admin.access >&2
         skep -H skep://berlin sites fingerprint",
    );
    assert_eq!(asked.ok(), own);
    channel.wait_for("berlin", &["claimed", &own]);
    channel
        .sites("set", "berlin --accept-new-card")
        .fails_with("--accept-key");
    channel
        .sites("set", &format!("berlin --accept-key {own}"))
        .ok();
    await_secret(&board, "the-new-secret");
    channel.wait_for("berlin", &["replaced"]);
}

#[test]
fn a_leaver_opens_no_later_backup_and_the_owner_restores_from_both() {
    let (channel, board) = start();
    in_task(&board, "echo before >/data/sales");
    let url = format!("https://owner:OWNER_PASSWORD@{SERVER}/shops/backups");
    channel.sites("set", &format!("--all --backup {url}")).ok();
    await_backup(&board, "1.1");
    channel.sh("cp shops/backup-passphrases/berlin copied").ok();
    in_task(&board, "echo after >/data/sales");
    channel.sites("rekey", "shops/recovery.key").ok();
    await_backup(&board, "2.1");
    let verify = |name: &str, file: &str| {
        channel.sh(&format!(
            "skep backup verify srv/shops/backups/berlin#{name} --passphrase-file {file}"
        ))
    };
    verify("2.1", "copied").fails_with("has no backup 2.1");
    verify("2.1", "shops/backup-passphrases/berlin").ok();
    verify("1.1", "shops/backup-passphrases/berlin.0.*").ok();
    for (name, sales) in [("1.1", "before"), ("2.1", "after")] {
        let shown = channel.run_at("berlin", &format!("backup restore --force nightly#{name}"));
        assert!(!shown.contains("has failed"), "{shown}");
        assert_eq!(in_task(&board, "cat /data/sales").trim(), sales);
    }

    // The fleet itself returns from the backup that the leaver can open, and lacks its key.
    let old = fingerprint(&board);
    drop(board);
    let mut board = channel.flash(&channel.new_lan(), "berlin", "member");
    std::fs::remove_file(board.card().join("join-token")).unwrap();
    board.start_agent();
    channel
        .sh(&format!(
            "skep backup extract srv/shops/backups/berlin#1.1 --passphrase-file copied -o first
             skep -H {} swarm init --restore first --passphrase-file copied",
            board.host()
        ))
        .ok();
    let own = fingerprint(&board);
    assert_ne!(own, old);
    channel.wait_for("berlin", &["claimed", &own]);
    channel
        .sites(
            "set",
            &format!("berlin --accept-key {own} --secret token=shops/new.txt"),
        )
        .ok();
    await_secret(&board, "the-new-secret");
}
