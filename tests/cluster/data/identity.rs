//! Data is known by its identity: at a deploy, a prune and a backup, and in `status`.

use super::*;
use skep_tests::run;
use skep_tests::shop::{BACKUP, RESTORE};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// An agent looks at its disks at least once in this time.
const DISK_INTERVAL: Duration = Duration::from_secs(22);

fn identity_of(dir: &Path) -> Option<Vec<u8>> {
    let mut text = [0; 1_024];
    let length = rustix::fs::getxattr(dir, "trusted.skep.identity", &mut text[..]).ok()?;
    Some(text[..length].to_vec())
}

fn shell_in(dir: &Path, script: &str) {
    run(Command::new("sh").args(["-ec", script]).current_dir(dir)).ok();
}

#[test]
fn no_prune_takes_a_projects_directory_and_no_copy_gets_its_identity() {
    let shop = Shop::open(1, Place::ProjectDirectory, false);
    let volume = shop.volume();
    let identity = |name: &str| identity_of(&shop.on_card(0, &format!("volumes/{name}/_data")));
    let own = identity(&volume).expect("the first start has given it an origin");
    shop.run(&format!(
        "skep volume export {volume} | skep volume import copy -"
    ))
    .ok();
    assert_eq!(identity("copy"), None);

    shop.skep("compose down -v").ok();
    shop.skep("system prune -f --volumes").ok();
    assert!(shop.skep("volume prune -af").ok().contains("copy"));
    shop.deploy().ok();
    shop.assert_every_sale();
    assert_eq!(identity(&volume), Some(own));
}

#[test]
fn a_service_waits_for_a_directory_that_is_gone_or_older_until_the_owner_chooses() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    let project = shop.on_card(0, "srv/shop");
    shop.wait_for_text("status", "no backup has /srv/shop/data on board1");
    shell_in(&project, "cp -a data clone");
    shop.sell(1);
    shop.skep(BACKUP).ok();
    assert!(!text(&shop.skep("status")).contains("no backup has"));

    shop.skep("compose down").ok();
    shell_in(&project, "mv data moved");
    shop.skep("compose up -d --wait-timeout 2");
    shop.wait_for_text("service ps --no-trunc shop_till", "is gone from board1");
    assert_eq!(shop.try_sales(), None);

    shell_in(&project, "cp -a clone next; mv next data");
    let shown = shop.wait_for_text("status", "is older than its last backup");
    shop.skep("compose up -d --force-recreate --wait --wait-timeout 10")
        .fails_with("");
    assert_eq!(shop.try_sales(), None);
    shop.skep(BACKUP).ok();
    assert!(shop.laptop.path("site.backup.earlier-1").exists());
    shop.run(&printed_command(&shown, "accept-data")).ok();
    assert_eq!(shop.sales(), shop.ledger[..3]);
    assert!(!text(&shop.skep("status")).contains("is older"));

    // A restore of other files is no surprise, but an empty directory is.
    shop.skep(&format!("{RESTORE}.earlier-1 --force")).ok();
    shop.assert_every_sale();
    assert!(!text(&shop.skep("alert ls")).contains("DataReplaced"));
    shop.skep("compose down").ok();
    shell_in(&project, "rm -r data; mkdir data");
    shop.skep("compose up -d --wait-timeout 2");
    shop.wait_for_text("status", "has other data than shop_till had there");
    assert_eq!(shop.try_sales(), None);
    shop.skep("compose accept-data").ok();
    assert!(shop.sales().is_empty());
    let shown = shop.wait_for_text("status", "no backup has /srv/shop/data");
    assert!(!shown.contains("has other data"), "{shown}");
}

#[test]
fn a_board_that_boots_on_an_older_copy_starts_nothing_on_it() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    let project = shop.on_card(0, "srv/shop");
    shell_in(&project, "cp -a data clone");
    shop.sell(1);
    shop.skep(BACKUP).ok();
    shop.skep("compose stop").ok();
    shell_in(&project, "mv data right; mv clone data");
    shop.skep("compose start --wait-timeout 5").fails_with("");
    shop.boards[0].power_off();
    shop.boards[0].power_on();
    shop.wait_for_text(
        "service ps --no-trunc shop_till",
        "is older than its last backup",
    );
    assert_eq!(shop.try_sales(), None);

    shell_in(&project, "rm -r data; mv right data");
    shop.assert_every_sale();
}

#[test]
fn a_backup_does_not_take_a_primary_that_is_older_than_its_replica() {
    let mut shop = Shop::open(2, Place::NamedVolume, true);
    shop.sync();
    let board = shop.till_board();
    let card = shop.on_card(board, "");
    shell_in(&card, "cp -a volumes old");
    shop.sell(2);
    shop.sync();
    shop.boards[board].power_off();
    shell_in(&card, "rm -r volumes; mv old volumes");
    shop.boards[board].power_on();
    shop.wait_for_boards();
    shop.skep(BACKUP).fails_with("is newer than its primary");
}

/// Runs a script among the first board's mounts.
fn on_first_board(shop: &Shop, script: &str) -> String {
    let pid = shop.boards[0].agent_pid().to_string();
    let arguments = ["-t", &pid, "-m", "sh", "-ec", script];
    run(Command::new("nsenter").args(arguments)).ok().to_owned()
}

/// Returns a shop whose till has started again on an empty disk, which is the file `/srv/ssd`.
fn open_on_a_second_disk() -> Shop {
    let shop = Shop::open(1, Place::BoundPath, false);
    on_first_board(
        &shop,
        "truncate -s 16M /srv/ssd; mkfs.ext4 -q -E lazy_itable_init=0,lazy_journal_init=0 /srv/ssd
         mount -o loop /srv/ssd /srv/shop; mkdir /srv/shop/data; touch /srv/shop/data/sales",
    );
    shop.skep("service update --force shop_till").ok();
    shop
}

#[test]
fn containers_restart_on_a_disk_that_returns_as_another_device() {
    let shop = open_on_a_second_disk();
    let idle = "--stop-signal KILL -v /srv/shop/data:/data:ro busybox sleep 1d";
    shop.skep(&format!("run -d --name server --restart always {idle}"))
        .ok();
    shop.skep(&format!("run -d --name command {idle}")).ok();
    let above = "--stop-signal KILL -v /srv:/all:ro busybox sleep 1d";
    shop.skep(&format!("run -d --name above --restart always {above}"))
        .ok();
    shop.skep("volume create -o type=none -o o=bind -o device=/srv/shop/data bound")
        .ok();
    let sharers = ["first", "second"];
    for name in sharers {
        let bound = "--stop-signal KILL -v bound:/data busybox sleep 1d";
        shop.skep(&format!("run -d --name {name} --restart always {bound}"))
            .ok();
    }
    let start_of_command = || shop.skep("inspect -f {{.State.StartedAt}} command").out;
    let first_start = start_of_command();
    shop.in_till("echo before >/data/note; sync /data/note /data");

    shop.boards[0].shut_down_second_disk("/srv/shop");
    on_first_board(
        &shop,
        "umount -l /srv/shop; cp /srv/ssd /srv/returned; mount -o loop /srv/returned /srv/shop",
    );
    skep_tests::until("the till writes again", || {
        shop.try_in_till("echo after >>/data/note")
    });
    shop.wait_for_text("exec server cat /data/note", "before\nafter");
    shop.wait_for_text("exec above cat /all/shop/data/note", "before\nafter");
    for name in sharers {
        shop.wait_for_text(&format!("exec {name} cat /data/note"), "before\nafter");
    }
    assert_eq!(start_of_command(), first_start);
}

#[test]
fn a_container_that_mounts_on_its_shared_bind_does_not_wait_for_that_mount() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    on_first_board(&shop, "mount --make-rshared /srv; mkdir /srv/merged");
    let mount = "--privileged -v /srv/merged:/merged:shared busybox sh -c \
                 'mount -t tmpfs none /merged; exec sleep 1d'";
    shop.skep(&format!("run -d --name server --stop-signal KILL {mount}"))
        .ok();
    let wait_for_mount = || {
        skep_tests::until("the board has the container's mount", || {
            let is_mounted = on_first_board(&shop, "grep -c ' /srv/merged ' /proc/mounts || true");
            (is_mounted != "0").then_some(())
        });
    };
    wait_for_mount();
    // This start finds the first run's mount, which the next boot lacks.
    shop.skep("restart server").ok();
    shop.skep("stop server").ok();
    on_first_board(&shop, "while umount -l /srv/merged; do :; done");
    shop.skep("start server").ok();
    wait_for_mount();
}

#[test]
fn a_writer_above_the_mount_point_of_a_late_disk_waits_for_it() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    on_first_board(
        &shop,
        "mkdir -p /srv/pool/one; echo 'none /srv/pool/one tmpfs nofail' >/srv/fstab
         mount --bind /srv/fstab /etc/fstab",
    );
    let write = "run --rm -v /srv/pool:/pool busybox touch /pool/one/photo";
    shop.skep(write)
        .fails_with("is not mounted at /srv/pool/one");
    shop.skep("run --rm -v /srv/pool:/pool:ro busybox true")
        .ok();
    on_first_board(&shop, "mount -t tmpfs none /srv/pool/one");
    shop.skep(write).ok();
}

#[test]
fn a_disk_with_data_that_fails_is_named() {
    let shop = open_on_a_second_disk();
    let board = &shop.boards[0];
    let on_board = |script: &str| on_first_board(&shop, script);
    // The agent's first look may read the directory.
    std::thread::sleep(DISK_INTERVAL);
    on_board("sync -f /srv/shop");
    let requests = "cat /sys/dev/block/$(mountpoint -d /srv/shop)/stat";
    let idle = on_board(requests);
    std::thread::sleep(DISK_INTERVAL);
    assert_eq!(on_board(requests), idle, "an idle disk gets no request");

    board.shut_down_second_disk("/srv/shop");
    shop.wait_for_text("status", "the disk at /srv/shop answers with I/O errors");
    let deployed = text(&shop.deploy());
    assert!(deployed.contains("data at /srv/shop on"), "{deployed}");
    let backup = shop.skep(skep_tests::shop::BACKUP);
    backup.fails_with("its disk is out of order");
    on_board("umount -l /srv/shop");
    shop.wait_for_text("alert ls", "the disk at /srv/shop is not mounted");
    on_board("mount -t tmpfs -o ro none /srv/shop");
    shop.wait_for_text("alert ls", "the disk at /srv/shop is read-only");
}
