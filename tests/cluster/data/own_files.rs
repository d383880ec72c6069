//! What a lasting container has written outside its volumes is in a backup, and returns with it.

use super::schedule::{PHRASE, plug_disk};
use super::*;

const DEST: &str = "/srv/usb/skep";
const WRITES: &str =
    "mkdir -p /db /tmp /cache; echo 22 | tee /db/sales /tmp/a /cache/a; rm /bin/yes; chown 7:8 /db";
const STATE: &str =
    "cat /db/sales; stat -c %u:%g /db; ls /bin/yes /tmp/a /cache/a 2>/dev/null || true";

fn state(shop: &Shop) -> String {
    shop.in_till(STATE)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

fn own_files_return(has_ssd: bool) {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.has_ssd = has_ssd;
    shop.project.labels = ", skep.no-backup=/cache".into();
    shop.start(1);
    plug_disk(&shop, 0, "/srv/usb");
    shop.in_till(WRITES);
    let saved = shop.skep(&format!("backup schedule {PHRASE} {DEST}"));
    assert!(!text(&saved).contains("outside its volumes"), "{saved}");
    saved.ok();

    shop.in_till("echo later >/db/sales");
    shop.skep(&format!(
        "backup restore --force --keep-files {PHRASE} {DEST}"
    ))
    .ok();
    assert_eq!(shop.in_till("cat /db/sales").trim(), "later");
    shop.skep(&format!("backup restore --force {PHRASE} {DEST}"))
        .ok();
    assert_eq!(state(&shop), "22 7:8");
    let kept =
        shop.run("skep volume export shop_till.1.own-files.before-restore-1 | tar -xO ./db/sales");
    assert_eq!(kept.ok(), "later");
    // They are taken once, so a restart does not set them back.
    shop.in_till("echo 23 >/db/sales");
    shop.skep("compose restart").ok();
    assert_eq!(state(&shop), "23 7:8");
    shop.skep("backup schedule --now").ok();

    shop.boards.clear();
    shop.add_board();
    plug_disk(&shop, 0, "/srv/usb");
    shop.skep(&format!("backup restore {PHRASE} {DEST}")).ok();
    shop.assert_every_sale();
    assert_eq!(state(&shop), "23 7:8");

    // A new container begins without them, as under Compose. That raises no alert, but their last night stays.
    shop.in_till("head -c 9000 /dev/zero >/db/more");
    shop.skep("backup schedule --now").ok();
    shop.skep("backup schedule --keep last=1").ok();
    shop.skep("compose up -d --wait --force-recreate").ok();
    shop.in_till("echo fresh >/note");
    shop.skep("backup schedule --now").ok();
    let shown = shop.skep("backup schedule");
    assert!(!shown.ok().contains("Risk"), "{shown}");
    let list = |name: &str| {
        shop.skep(&format!(
            "backup ls {PHRASE} {DEST}{name} shop_till.1.own-files/db/more"
        ))
    };
    assert!(list("").ok().contains("1.3"));
    list("#1.1").fails_with("there is no backup");
}

#[test]
fn they_return_to_their_container_and_to_a_new_card() {
    own_files_return(false);
}

#[test]
fn they_return_through_volumes_on_another_disk() {
    own_files_return(true);
}

#[test]
fn a_service_without_volumes_starts_where_its_files_are_restored() {
    let shop = Shop::open(2, Place::NamedVolume, false);
    let project = "services: {app: {image: busybox, command: sleep 1d, restart: always, stop_signal: KILL, scale: 2}}";
    fs::write(shop.laptop.path("notes.yaml"), project).unwrap();
    let compose = |rest: &str| shop.retry(&format!("compose -p notes -f ../notes.yaml {rest}"));
    compose("up -d --wait");
    for slot in 1..=2 {
        compose(&format!(
            "exec -T --index {slot} app sh -c 'echo {slot} >/note'"
        ));
    }
    shop.skep(&format!("backup create {PHRASE} -o ../site.backup"))
        .ok();
    compose("down");
    shop.skep(&format!("backup restore {PHRASE} ../site.backup notes"))
        .ok();
    for slot in 1..=2 {
        assert_eq!(
            compose(&format!("exec -T --index {slot} app cat /note")).ok(),
            slot.to_string()
        );
    }
}
