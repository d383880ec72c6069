//! A service that Swarm's commands have made keeps its data too.

use super::*;

const IDLE: &str = "--stop-signal KILL busybox sleep 1d";

fn in_task(shop: &Shop, service: &str, script: &str) -> String {
    let exec = shop.retry(&format!("exec {service}.1 sh -ec '{script}'"));
    exec.ok().to_owned()
}

#[test]
fn an_anonymous_volume_outlasts_a_crash_and_a_power_cut_but_not_its_service() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    let create =
        format!("service create -q --name cache --restart-delay 0s --mount dst=/data {IDLE}");
    shop.skep(&create).ok();
    in_task(&shop, "cache", "echo kept >/data/file; sync");
    shop.skep("kill cache.1").ok();
    assert_eq!(in_task(&shop, "cache", "cat /data/file"), "kept");
    shop.boards[0].power_off();
    shop.boards[0].power_on();
    assert_eq!(in_task(&shop, "cache", "cat /data/file"), "kept");

    shop.skep("service rm cache").ok();
    within(PATIENCE, "the anonymous volume is removed", || {
        (shop.boards[0].skep(&["volume", "ls", "-q"]).ok() == "shop_data").then_some(())
    });
}

#[test]
fn no_board_gets_an_empty_volume_in_silence_and_a_removed_one_is_waited_for() {
    let mut shop = Shop::open(2, Place::NamedVolume, false);
    let home = shop.till_board();
    let hostname = shop.boards[home].hostname().to_owned();
    let created = shop.skep(&format!("service create -d --name copy --replicas 0 --mount src=shop_data,dst=/data --constraint node.hostname!={hostname} {IDLE}"));
    assert!(created.err.contains("gets a new, empty one"), "{created}");
    shop.skep("service rm copy").ok();

    shop.override_with(
        "services:
  reader: {image: busybox, command: sleep 1d, stop_signal: KILL, restart: always, volumes: ['sales:/data:ro'], deploy: {mode: global}}
volumes:
  sales: {external: true, name: shop_data}",
    );
    shop.skep("compose up -d --wait-timeout 2");
    shop.wait_for_text("status", "the external volume shop_data is not on");
    assert_eq!(shop.boards[1 - home].skep(&["volume", "ls", "-q"]).ok(), "");
    shop.override_with("services: {}");
    shop.deploy().ok();

    shop.remove_dead_board(home);
    let shown = shop.wait_for_text("status", "which has been removed");
    assert_eq!(shop.try_sales(), None);
    shop.run(&printed_command(&shown, "accept-data")).ok();
    assert!(shop.sales().is_empty());
}
