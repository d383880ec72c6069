//! `backup schedule`, and the way back from its destination.

use super::*;
use skep_tests::Node;

pub(super) const PHRASE: &str = "--passphrase-file ../passphrase";

/// Runs a script with the mounts of a board's agent.
pub(super) fn on_board(board: &Node, script: &str) -> String {
    let pid = board.agent_pid().to_string();
    let output = board.run(&["nsenter", "-t", &pid, "-m", "sh", "-ec", script]);
    output.ok().to_owned()
}

/// Mounts the directory `usb` of the laptop at `path`.
pub(super) fn plug_disk(shop: &Shop, board: usize, path: &str) {
    let disk = shop.laptop.path("usb");
    let disk = disk.display();
    let script = format!("mkdir -p {disk} {path}; mount --bind {disk} {path}");
    on_board(&shop.boards[board], &script);
}

fn disk_listing(shop: &Shop) -> String {
    let listing = shop.run("find ../usb -type f -exec sha256sum {} + | sort");
    listing.ok().to_owned()
}

#[test]
fn a_disk_gets_each_night_and_brings_a_new_card_back() {
    let mut shop = Shop::open(2, Place::NamedVolume, false);
    plug_disk(&shop, 1, "/srv/usb");
    let schedule = |shop: &Shop, rest: &str| shop.skep(&format!("backup schedule {rest}"));
    schedule(&shop, &format!("{PHRASE} /no-such-disk/skep")).fails_with("the board's own card");
    schedule(&shop, &format!("{PHRASE} /srv/usb/skep")).fails_with("name the board");
    let first = schedule(&shop, &format!("{PHRASE} board2:/srv/usb/skep"));
    assert!(first.ok().contains("board2:/srv/usb/skep#1.1"), "{first}");
    // A mistyped destination leaves the schedule as it is.
    let mistyped = format!("http://ann:hidden@{}:9/", shop.laptop.node.address());
    let refused = schedule(&shop, &format!("{PHRASE} {mistyped}"));
    refused.fails_with("still goes to board2:/srv/usb/skep");
    assert!(!text(&refused).contains("hidden"), "{refused}");

    on_board(&shop.boards[1], "umount /srv/usb");
    schedule(&shop, "--now").fails_with("no disk is mounted at /srv/usb");
    assert_eq!(on_board(&shop.boards[1], "ls -A /srv/usb"), "");
    shop.wait_for_text(
        "status",
        "the nightly backup to board2:/srv/usb/skep has failed",
    );
    plug_disk(&shop, 1, "/srv/usb");
    shop.sell(2);
    schedule(&shop, "--now").ok();
    assert!(schedule(&shop, "").ok().contains("backup 1.2 "));
    let verified = shop.skep(&format!("backup verify {PHRASE} /srv/usb/skep"));
    assert!(verified.ok().contains("and images ("), "{verified}");
    let listed = shop.skep(&format!("backup ls {PHRASE} ../usb/skep#1.1"));
    assert!(listed.ok().contains("shop_data"), "{listed}");

    let before = disk_listing(&shop);
    shop.boards.clear();
    shop.add_board();
    plug_disk(&shop, 0, "/srv/usb");
    shop.skep(&format!("backup restore {PHRASE} /srv/usb/skep"))
        .ok();
    shop.assert_every_sale();
    shop.wait_for_text("status", "is paused");
    assert_eq!(disk_listing(&shop), before);
    let continued = schedule(&shop, "--now");
    assert!(continued.ok().contains("#1.3 is written"), "{continued}");
    let after = disk_listing(&shop);
    let mut stored = before.lines().filter(|line| line.contains("/restic/"));
    assert!(stored.all(|line| after.contains(line)), "{after}");
    schedule(&shop, "--off").ok();
    assert!(schedule(&shop, "").ok().contains("no nightly backup"));
}

#[test]
fn a_missed_night_is_caught_up_and_has_no_earlier_backup_in_it() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.skep(&format!("backup schedule {PHRASE} /srv/shop/data"))
        .ok();
    shop.boards[0].stop_agent();
    shop.boards[0].use_own_clock();
    shop.boards[0].step_clock(86_400);
    shop.boards[0].start_agent();
    shop.wait_for_text("backup schedule", "backup 1.2 ");
    shop.skep(&format!("backup extract {PHRASE} /srv/shop/data"))
        .ok();
    let files = shop.run("find backup.files/paths -type f");
    assert_eq!(files.ok(), "backup.files/paths/srv_shop_data/sales");

    // The revived fleet has the ID of the real one, and must still wait.
    let board = &shop.boards[0];
    board.skep(&["swarm", "leave", "--force"]).ok();
    let phrase = shop.laptop.path("passphrase").display().to_string();
    let revive = [
        "swarm",
        "init",
        "--restore",
        "/srv/shop/data",
        "--skip-volumes",
    ];
    board
        .skep(&[&revive[..], &["--passphrase-file", &phrase]].concat())
        .ok();
    let shown = board.skep(&["backup", "schedule"]);
    assert!(shown.ok().contains("paused"), "{shown}");
}

/// Starts an S3 server on the laptop's port 8333, with the key `owner:secret`.
fn start_bucket(shop: &Shop) -> Background {
    let identities = r#"{"identities": [{"name": "owner", "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": "owner", "secretKey": "secret"}]}]}"#;
    fs::write(shop.laptop.path("s3.json"), identities).unwrap();
    let address = shop.laptop.node.address();
    let server = Background::start(&mut shop.shell(&format!(
        "cd ..; mkdir bucket; exec ${{SKEP_S3_SERVER:?}} server -dir=bucket -ip={address} -s3 \
         -s3.config=s3.json -master.volumeSizeLimitMB=100 -volume.max=64 -master.telemetry=false"
    )));
    within(
        PATIENCE,
        "the server refuses a request without a key",
        || {
            let reply = shop.run(&format!("curl -s --noproxy '*' http://{address}:8333/shop"));
            reply.out.contains("AccessDenied").then_some(())
        },
    );
    server
}

#[test]
fn a_bucket_gets_much_data_from_a_small_process() {
    // Half of this is for scrypt, which makes the key file.
    const PEAK_KB_MAX: u64 = 64_000;
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.card_megabytes = 600;
    shop.start(1);
    shop.in_till("head -c 300000000 /dev/urandom >/data/large");
    let _server = start_bucket(&shop);
    let address = shop.laptop.node.address();
    let url = format!("s3+http://owner:secret@{address}:8333/shop");
    let agent = shop.boards[0].agent_pid();
    let watched = shop.run(&format!(
        "skep backup schedule {PHRASE} {url} >&2 & client=$!
         while kill -0 $client 2>/dev/null; do
             night=$(pgrep -P {agent} -f __night) && awk '/RssAnon/ {{print $2}}' /proc/$night/status || :
             sleep 0.1
         done
         wait $client"
    ));
    let samples = watched
        .ok()
        .lines()
        .map(|line| line.parse::<u64>().unwrap());
    let peak_kb = samples.max().unwrap();
    println!("the night's process had {peak_kb} kB\n{}", watched.err);
    assert!(peak_kb < PEAK_KB_MAX, "{peak_kb}");

    shop.run(&format!(
        "AWS_ACCESS_KEY_ID=owner AWS_SECRET_ACCESS_KEY=secret restic --no-cache -p ../passphrase \
         -r s3:http://{address}:8333/shop/skep-backups/1/restic check --read-data"
    ))
    .ok();
    shop.skep(&format!("backup ls {PHRASE} {url}s"))
        .fails_with("no such bucket");

    shop.boards.clear();
    shop.add_board();
    shop.skep(&format!("backup restore {PHRASE} {url}")).ok();
    shop.assert_every_sale();
    let history = shop.skep("stack history shop");
    assert!(!history.ok().contains("secret"), "{history}");
}
