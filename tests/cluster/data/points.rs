//! Restore points and rollbacks with data, on one board and with a board that is away.

use super::*;
use skep_tests::{Client, run_with_timeout};
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROLL_BACK: &str = "stack rollback --with-data --force shop";

#[test]
fn one_board_undoes_a_migration_that_was_tried_twice() {
    let mut shop = Shop::open(1, Place::ProjectDirectory, true);
    shop.release(Migration::Crashing).fails();
    let failed = shop.release(Migration::Crashing);
    assert!(
        failed.err.contains("die with that board's card"),
        "{failed}"
    );
    assert_ne!(shop.sales(), shop.ledger);
    let command = printed_command(failed.fails(), "--with-data");
    let undone = shop.run(&format!("{command} --force"));
    undone.ok();
    assert!(undone.err.contains("was tried 2 times"), "{undone}");
    shop.assert_every_sale();
}

#[test]
fn a_rollback_without_room_for_its_point_changes_nothing() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=30; sync /data/photos");
    shop.release(Migration::Silent).ok();
    shop.leave_room(0, 28);
    shop.skep(ROLL_BACK).fails_with("was not rolled back");
    assert_eq!(shop.in_till("echo $RELEASE; cat /data/sales"), "2\n2\n3\n");

    shop.boards[0].free_disk();
    shop.skep(ROLL_BACK).ok();
    assert_eq!(shop.in_till("echo $RELEASE"), "1\n");
    shop.assert_every_sale();
}

#[test]
fn a_release_has_its_own_point_while_the_replicas_board_is_off() {
    let mut shop = Shop::open(3, Place::NamedVolume, true);
    shop.sync();
    shop.release(Migration::Silent).ok();
    shop.skep(ROLL_BACK).ok();
    shop.sell(5);
    shop.sync();
    let replica = replica_board(&shop);
    shop.boards[replica].pull_plug();
    shop.wait_for_text("node ls", "Down");
    shop.release(Migration::Silent).ok();
    shop.boards[replica].power_on();
    shop.wait_for_boards();
    shop.sync();
    shop.skep(ROLL_BACK).ok();
    shop.assert_every_sale();
}

#[test]
fn a_replica_that_missed_the_release_does_not_decide_its_point() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.override_with("x-skep-replicate: {copies: 3}");
    shop.start(3);
    shop.wait_for_text(
        "volume ps shop_data --format {{.State}}",
        "Ready\nReady\nReady",
    );
    shop.retry("volume sync shop_data");
    let stale = replica_board(&shop);
    shop.boards[stale].disconnect();
    shop.sell(5);
    shop.wait_for_text("node ls", "Down");
    shop.release(Migration::Silent).ok();
    shop.boards[stale].reconnect();
    shop.wait_for_boards();
    shop.skep(ROLL_BACK).ok();
    shop.assert_every_sale();
}

#[test]
fn one_board_makes_its_daily_point_after_a_boot_too() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    // Two periodic points are at least `keep` apart, if that is less than an hour.
    shop.override_with("x-skep-replicate: {keep: 1s}");
    shop.start(1);
    shop.cut_power(0);
    within(PATIENCE, "a daily point has every sale", || {
        let points = shop.skep("volume points shop_data --format {{.Cause}}:{{.Name}}");
        let lines = points.lines();
        let mut daily = lines.iter().filter_map(|line| line.strip_prefix("daily:"));
        let has_every_sale = |point: &str| {
            let script = format!("skep volume export --at {point} shop_data | tar -xO ./sales");
            shop.run(&script).out == "1\n2\n3\n"
        };
        daily.any(has_every_sale).then_some(())
    });
}

fn replica_board(shop: &Shop) -> usize {
    let copies = shop.skep("volume ps shop_data --format {{.Role}}:{{.Node}}");
    let mut boards = shop.boards.iter();
    let found = boards.position(|board| {
        copies
            .out
            .contains(&format!("replica:{}", board.hostname()))
    });
    found.unwrap_or_else(|| panic!("{copies}"))
}

#[test]
fn a_planned_replacement_keeps_the_points() {
    let mut shop = Shop::open(3, Place::NamedVolume, true);
    shop.sync();
    shop.release(Migration::Silent).ok();
    shop.sync();
    let old = replica_board(&shop);
    let hostname = shop.boards[old].hostname().to_owned();
    shop.skep(&format!("node update --availability drain {hostname}"))
        .ok();
    within(PATIENCE, "the drained board has nothing", || {
        let copies = shop.skep("volume ps");
        (copies.code == 0 && !text(&copies).contains(&hostname)).then_some(())
    });
    shop.retry(&format!("node demote {hostname}"));
    shop.boards.remove(old);
    shop.retry(&format!("node rm --force {hostname}"));
    shop.skep(ROLL_BACK).ok();
    shop.assert_every_sale();
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let with_children = |path: PathBuf| {
        if path.is_dir() {
            files_below(&path)
        } else {
            vec![path]
        }
    };
    entries.flat_map(with_children).collect()
}

#[test]
fn verify_names_a_damaged_point() {
    let mut shop = Shop::open(2, Place::NamedVolume, true);
    shop.in_till("yes 'only in the point' | head -c 300000 >/data/photos");
    shop.sync();
    shop.release(Migration::None).ok();
    shop.in_till("head -c 300000 /dev/urandom >/data/photos");
    shop.sync();
    shop.skep("volume verify shop_data").ok();

    let all = files_below(&shop.on_card(replica_board(&shop), "volumes"));
    let has_old_blocks = |path: &&PathBuf| {
        let content = fs::read(path).unwrap_or_default();
        String::from_utf8_lossy(&content).contains("only in the point")
    };
    let point = all.iter().find(has_old_blocks).unwrap();
    let mut content = fs::read(point).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(point, content).unwrap();
    shop.skep("volume verify shop_data")
        .fails_with("restore point");
}

#[test]
fn verify_outlasts_a_slow_card_through_a_node_that_does_not_lead() {
    let mut shop = Shop::open(2, Place::NamedVolume, true);
    shop.in_till("head -c 12000000 /dev/urandom >/data/photos");
    shop.sync();
    shop.release(Migration::None).ok();
    shop.in_till("rm /data/photos");
    shop.sync();
    // The point then takes 40 s to read, and a node waits 30 s for the leader's response to begin.
    shop.boards[replica_board(&shop)].throttle_disk_reads(300_000);

    let mut client = shop.boards[1].client_command(Client::Skep);
    client.args(["volume", "verify", "shop_data"]);
    let verified = run_with_timeout(Duration::from_secs(600), &mut client);
    assert!(
        verified.exits(0).err.contains("that are intact"),
        "{verified}"
    );
}

#[test]
fn a_file_that_the_host_writes_during_the_pause_gives_no_torn_replica() {
    use std::os::unix::fs::FileExt;
    use std::sync::atomic::{AtomicBool, Ordering};
    const END: u64 = 20 << 20;
    let shop = Shop::open(2, Place::NamedVolume, true);
    shop.in_till("dd if=/dev/zero of=/data/counters bs=1M count=21");
    shop.sync();
    let path = shop.on_card(shop.till_board(), "volumes/shop_data/_data/counters");
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for count in (1u64..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                file.write_all_at(&count.to_le_bytes(), 0).unwrap();
                file.write_all_at(&count.to_le_bytes(), END).unwrap();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        // The round may be refused.
        let _ = shop.run("timeout 20 skep volume sync shop_data");
        is_over.store(true, Ordering::Relaxed);
    });
    let copy = files_below(&shop.on_card(replica_board(&shop), "volumes"));
    let is_large = |path: &&PathBuf| fs::metadata(path).is_ok_and(|found| found.len() == 21 << 20);
    let copy = copy.iter().find(is_large).unwrap();
    let content = fs::read(copy).unwrap();
    let [first, last] = [0, END as usize]
        .map(|offset| u64::from_le_bytes(content[offset..][..8].try_into().unwrap()));
    assert!(first.abs_diff(last) <= 1, "{first} and {last}");
}

#[test]
fn a_release_does_not_begin_on_a_nearly_full_card() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    let status = text(&shop.skep("status"));
    assert!(!status.contains("of 2 copies"), "{status}");
    shop.leave_room(0, 8);
    shop.wait_for_text("status", "full");
    shop.project.release += 1;
    shop.edit();
    let refusal = "would have no restore point";
    shop.skep("compose up -d --dry-run").fails_with(refusal);
    shop.deploy().fails_with(refusal);
}

#[test]
fn a_rollback_names_the_point_before_a_migration_by_a_one_off() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.skep("compose run --rm -T till sed -i 1d /data/sales")
        .ok();
    shop.release(Migration::None).ok();
    let printed = text(&shop.skep(ROLL_BACK));
    let command = printed_command(&printed, "compose rollback");
    shop.run(&format!("{command} --force")).ok();
    let sales = shop.skep("compose exec -T till cat /data/sales");
    assert_eq!(sales.lines(), ["1", "2", "3"], "{sales}");
}

#[test]
fn a_rollback_with_data_leaves_a_renamed_volume_as_its_revision_has_left_it() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.project.mounts = ", './photos:/photos'".into();
    fs::create_dir(shop.laptop.path("shop/photos")).unwrap();
    shop.start(1);
    shop.release(Migration::Crashing).fails();
    shop.retry("stack rollback --with-data --force shop");
    shop.sell(2);

    shop.project.directory = "sales".into();
    let refusal = shop.deploy().fails().to_owned();
    shop.skep("compose stop").ok();
    shop.run(&printed_command(&refusal, "volume import")).ok();
    shop.deploy().ok();
    shop.retry("stack rollback --with-data --force shop");
    assert_eq!(shop.volume(), "shop_data");
    shop.assert_every_sale();
}
