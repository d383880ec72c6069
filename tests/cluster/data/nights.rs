//! What the nights cost and what they survive. restic is the judge of what they store.

use super::schedule::{PHRASE, on_board, plug_disk};
use super::*;
use std::time::Duration;

const DEST: &str = "/srv/usb/skep";
const REPOSITORY: &str = "../usb/skep/skep-backups/1/restic";
const DATA: &str = "volumes/shop_data/_data";

fn restic(shop: &Shop, arguments: &str) -> String {
    let line = format!("restic --no-cache --no-lock -p ../passphrase -r {REPOSITORY} {arguments}");
    shop.run(&line).ok().to_owned()
}

fn backup(shop: &Shop, verb: &str, operands: &str) -> skep_tests::CmdOutput {
    shop.skep(&format!("backup {verb} {PHRASE} {operands}"))
}

fn night(shop: &Shop) -> String {
    let output = shop.skep("backup schedule --now");
    output.ok();
    text(&output)
}

fn stored_bytes(shop: &Shop) -> u64 {
    shop.run(&format!(
        "find {REPOSITORY} -type f -exec cat {{}} + | wc -c"
    ))
    .ok()
    .parse()
    .unwrap()
}

/// Returns the bytes that the agent has read from files and sockets.
fn agent_read_bytes(shop: &Shop, board: usize) -> u64 {
    let counts =
        fs::read_to_string(format!("/proc/{}/io", shop.boards[board].agent_pid())).unwrap();
    counts.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Lists all that a restore must keep of a directory.
fn describe(shop: &Shop, dir: &str) -> String {
    let format = "'%p %y %m %U:%G %n %l %T@\\n'";
    let script = format!(
        "cd {dir}; (find . -printf {format}; find . -type f -exec sha256sum {{}} +) | sort | cat -v"
    );
    shop.run(&script).ok().to_owned()
}

#[test]
fn a_night_reads_and_stores_only_what_has_changed_and_restic_restores_it() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    // The other board leads the nights or has the data, so the recording crosses the network.
    shop.add_board();
    shop.skep("node demote board1").ok();
    plug_disk(&shop, 1, "/srv/usb");
    let data = shop.on_card(0, DATA).display().to_string();
    shop.run(&format!(
        r#"cd {data}; mkdir photos empty; for number in 1 2 3 4; do head -c 10M /dev/urandom >photos/$number.jpg; done
        head -c 4M /dev/urandom >database; truncate -s 3M sparse; echo end >>sparse; ln database linked; ln -s photos link
        mkfifo pipe; mknod null c 1 3; echo odd >"$(printf 'a "\\\n\377ä')"; : >nothing; chown 999:998 nothing; chmod 6751 nothing
        sleep 2"#
    ))
    .ok();
    let board = |line: &str| shop.boards[1].skep(&line.split(' ').collect::<Vec<_>>());
    let phrase = shop.laptop.path("passphrase").display().to_string();
    within(PATIENCE, "the first night is stored", || {
        (board(&format!(
            "backup schedule --passphrase-file {phrase} board2:{DEST}"
        ))
        .code
            == 0)
            .then_some(())
    });
    let first = describe(&shop, &data);
    let stored = stored_bytes(&shop);
    shop.run(&format!(
        "cd {data}; printf sale | dd of=database bs=1 seek=2000000 conv=notrunc; rm photos/2.jpg"
    ))
    .ok();
    let read = agent_read_bytes(&shop, 0);
    board("backup schedule --now").ok();
    let read = agent_read_bytes(&shop, 0) - read;
    assert!(read < 20_000_000, "the photos were read again: {read}");
    let added = stored_bytes(&shop) - stored;
    assert!(added < 300_000, "{added}");

    restic(&shop, "check --read-data");
    restic(&shop, "restore --tag 1.1 latest --target ../first");
    assert_eq!(describe(&shop, "../first/volumes/shop_data"), first);
    backup(&shop, "extract", "-o ../second ../usb/skep").ok();
    assert_eq!(
        describe(&shop, "../second/volumes/shop_data"),
        describe(&shop, &data)
    );

    let listed = backup(&shop, "ls", "-q ../usb/skep shop_data/photos/");
    assert_eq!(listed.lines(), ["1.jpg", "3.jpg", "4.jpg"]);
    let photo = "shop_data/photos/2.jpg";
    let refusal = backup(&shop, "extract", &format!("../usb/skep {photo}"))
        .fails()
        .to_owned();
    let versions = shop.run(&format!(
        "{} {PHRASE} --format {{{{.Backup}}}}",
        printed_command(&refusal, "backup ls")
    ));
    assert_eq!(versions.lines(), ["1.1"]);
    backup(
        &shop,
        "extract",
        &format!("-o ../one ../usb/skep#1.1 {photo}"),
    )
    .ok();
    assert_eq!(
        shop.run("find ../one ! -type d").ok(),
        format!("../one/volumes/{photo}")
    );
    shop.run(&format!(
        "cmp ../one/volumes/{photo} ../first/volumes/{photo}"
    ))
    .ok();

    // A listing needs no pack with data.
    shop.run(&format!("find {REPOSITORY}/data -size +3M -delete"))
        .ok();
    let listed = backup(&shop, "ls", "../usb/skep");
    assert!(listed.ok().contains("8 files"), "{listed}");
}

#[test]
fn the_owner_chooses_the_settings_and_hears_of_what_a_night_has_noticed() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    plug_disk(&shop, 0, "/srv/usb");
    shop.in_till("head -c 500000 /dev/urandom >/data/rows");
    shop.skep("backup schedule --keep last=2")
        .fails_with("no nightly backup");
    backup(&shop, "schedule", &format!("--at 23:05 {DEST}")).ok();
    let shown = shop.skep("backup schedule --keep last=2 --max-pause 10m");
    for part in ["23:05 UTC", "last=2,", "600s"] {
        assert!(shown.ok().contains(part), "{shown}");
    }
    shop.run(&format!("echo correct hors | skep backup schedule {DEST}"))
        .fails_with("passphrase differs");

    shop.in_till("rm /data/rows");
    (0..3).for_each(|_| drop(night(&shop)));
    shop.wait_for_text(
        "status",
        "has lost half of its data or more, since backup #1.1",
    );
    assert_eq!(restic(&shop, "list snapshots").lines().count(), 3);
    shop.skep("backup schedule --accept").ok();
    assert!(!night(&shop).contains("lost half"));
    within(PATIENCE, "the condition ends", || {
        (!text(&shop.skep("status")).contains("lost half")).then_some(())
    });

    // What a restore has set aside, and the owner has removed, leaves no doubt about the newest backup.
    for _ in 0..2 {
        backup(&shop, "restore", &format!("--force {DEST}")).ok();
        shop.sell(1);
        night(&shop);
        shop.run("skep volume ls -q | grep before-restore | xargs skep volume rm")
            .ok();
        night(&shop);
    }
    backup(&shop, "verify", DEST).ok();
    assert!(!shop.skep("backup schedule").ok().contains("Risk"));

    shop.run("rm -r ../usb/skep").ok();
    night(&shop);
    night(&shop);
    shop.wait_for_text("status", "backup #1.9 is gone");
}

#[test]
fn a_damaged_image_keeps_no_data_from_a_new_card_and_the_next_night_repairs_it() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    plug_disk(&shop, 0, "/srv/usb");
    backup(&shop, "schedule", DEST).ok();
    // Nearly all of the largest pack is the image.
    let damage = format!(
        "printf rot | dd conv=notrunc bs=1 seek=300000 of=$(ls -S {REPOSITORY}/data/*/* | head -1)"
    );
    shop.run(&damage).ok();
    backup(&shop, "verify", DEST).fails_with("is damaged");
    assert!(night(&shop).contains("all that they had is stored again"));
    shop.wait_for_text("status", "1 of the files were damaged");
    backup(&shop, "verify", &format!("{DEST}#1.1")).ok();
    restic(&shop, "check --read-data");

    shop.run(&damage).ok();
    shop.boards.clear();
    shop.add_board();
    plug_disk(&shop, 0, "/srv/usb");
    let restored = backup(&shop, "restore", DEST);
    assert!(restored.err.contains("an image is left out"), "{restored}");
    shop.boards[0].load("busybox");
    shop.assert_every_sale();
}

#[test]
fn a_full_disk_gives_up_its_oldest_backups() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    on_board(
        &shop.boards[0],
        "mkdir /srv/usb; mount -t tmpfs -o size=32m none /srv/usb",
    );
    let fill = || shop.in_till("head -c 8000000 /dev/urandom >/data/rows");
    fill();
    backup(&shop, "schedule", DEST).ok();
    for _ in 0..4 {
        fill();
        night(&shop);
    }
    on_board(&shop.boards[0], "head -c 3000000 /dev/zero >/srv/usb/other");
    night(&shop);
    let shown = shop.wait_for_text("backup schedule", "#1.1 had to go");
    assert!(shown.contains("the disk has only"), "{shown}");
    backup(&shop, "verify", &format!("{DEST}#1.4")).ok();
    let phrase = shop.laptop.path("passphrase").display().to_string();
    on_board(
        &shop.boards[0],
        &format!(
            "restic --no-cache --no-lock -p {phrase} -r {DEST}/skep-backups/1/restic check --read-data"
        ),
    );
}

#[test]
fn a_night_outlasts_an_outage_of_its_server_and_names_a_login_page() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    let address = shop.laptop.node.address();
    let serve = || {
        let server =
            Background::start(&mut shop.shell(
                "mkdir -p ../dav; exec rclone serve webdav --bwlimit 4M --addr :8080 ../dav",
            ));
        within(PATIENCE, "the server listens", || {
            (!shop.run("ss -Hltn 'sport = :8080'").out.is_empty()).then_some(())
        });
        server
    };
    let server = serve();
    shop.in_till("head -c 30000000 /dev/urandom >/data/rows");
    let script =
        format!("skep backup schedule {PHRASE} http://{address}:8080/new/pi; echo status $?");
    let mut night = Background::start(&mut shop.shell(&script));
    within(PATIENCE, "a pack is stored", || {
        (!shop.run("find ../dav -size +3M").out.is_empty()).then_some(())
    });
    drop(server);
    std::thread::sleep(Duration::from_secs(10));
    let _server = serve();
    within(PATIENCE * 2, "the night ends", || {
        night.has_exited().then_some(())
    });
    assert!(
        night.output().contains("#1.1 is written"),
        "{}",
        night.output()
    );
    shop.run("restic --no-cache --no-lock -p ../passphrase -r ../dav/new/pi/skep-backups/1/restic check --read-data").ok();

    let login = "mkdir ../login; echo '<html>Log in' >../login/page; \
                 for number in 0 1; do mkdir -p ../login/skep-backups/$number; cp ../login/page ../login/skep-backups/$number/index; done; \
                 exec busybox httpd -f -p 8081 -h ../login";
    let _login = Background::start(&mut shop.shell(login));
    shop.wait_for_text(
        &format!("backup ls {PHRASE} http://{address}:8081/"),
        "such as a login",
    );
}

#[test]
fn a_disk_that_hangs_fails_the_night() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    plug_disk(&shop, 0, "/srv/usb");
    backup(&shop, "schedule", DEST).ok();
    // To open a pipe without a writer never returns, like any access to a NAS that is gone.
    shop.run("cd ../usb/skep/skep-backups/1; rm unfinished; mkfifo unfinished")
        .ok();
    let _night = Background::start(&mut shop.shell("skep backup schedule --now"));
    within(Duration::from_secs(200), "the night fails", || {
        text(&shop.skep("status"))
            .contains("has not answered")
            .then_some(())
    });
}

/// The disk is the board's own card, so each cut loses what was not synced.
#[test]
fn power_cuts_during_nights_and_their_pruning_spoil_no_backup() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    let card = shop.on_card(0, "srv/usb").display().to_string();
    shop.run(&format!("ln -s {card} ../usb")).ok();
    let fill =
        |shop: &Shop| shop.in_till("head -c 12000000 /dev/urandom >/data/rows; sync /data/rows");
    fill(&shop);
    backup(&shop, "schedule", &format!("--keep last=1 {DEST}")).ok();
    fill(&shop);
    let began = std::time::Instant::now();
    night(&shop);
    let took = began.elapsed();
    let seed = std::process::id();
    println!("seed {seed}, and a night takes {took:?}");
    let mut random = skep_tests::generated::Random { state: seed.into() };
    for _ in 0..8 {
        shop.sell(1);
        fill(&shop);
        let asking = Background::start(&mut shop.shell("skep backup schedule --now"));
        std::thread::sleep(took.mul_f64(random.below(1_000) as f64 / 1_000.0));
        shop.boards[0].pull_plug();
        drop(asking);
        restic(&shop, "check --read-data");
        backup(&shop, "verify", "../usb/skep").ok();
        shop.boards[0].power_on();
        shop.wait_for_boards();
    }
    shop.assert_every_sale();
    fill(&shop);
    night(&shop);
    let checked = restic(&shop, "check --read-data");
    assert!(!checked.contains("additional files"), "{checked}");
    assert!(stored_bytes(&shop) < 24_000_000, "{}", stored_bytes(&shop));
    let sales = restic(&shop, "dump latest /volumes/shop_data/sales");
    assert_eq!(sales.lines().count(), shop.ledger.len());
}
