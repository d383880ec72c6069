//! A board that boots without the disk of its data.

use super::*;
use skep_tests::run;
use skep_tests::shop::{BACKUP, mount_disks};
use std::process::Command;

/// Copies the data to an SSD, leaves the old copy on the card, and boots once without the SSD.
fn boot_without_the_ssd(place: Place) -> Shop {
    let mut shop = Shop::open(1, place, false);
    shop.boards[0].pull_plug();
    fs::create_dir(shop.on_card(0, "ssd")).unwrap();
    let old = ["volumes", "srv/shop"].map(|path| shop.on_card(0, path));
    run(Command::new("cp")
        .arg("-a")
        .args(old)
        .arg(shop.on_card(0, "ssd")))
    .ok();
    mount_disks(&mut shop.boards[0], true);
    shop.boards[0].power_on();
    shop.sell(2);

    mount_disks(&mut shop.boards[0], false);
    shop.cut_power(0);
    shop.wait_for_text("status", "is not mounted");
    assert_eq!(shop.try_sales(), None);
    shop.skep(BACKUP).fails_with("is not mounted");
    shop
}

#[test]
fn the_till_waits_for_the_disk_of_its_volume() {
    let mut shop = boot_without_the_ssd(Place::NamedVolume);
    mount_disks(&mut shop.boards[0], true);
    shop.cut_power(0);
    shop.assert_every_sale();
}

#[test]
fn the_till_opens_on_the_cards_older_copy_only_if_the_owner_chooses_that() {
    let shop = boot_without_the_ssd(Place::BoundPath);
    shop.wait_for_text("service ps --no-trunc shop_till", ".skep-without-disk");
    fs::write(shop.on_card(0, "srv/shop/.skep-without-disk"), "").unwrap();
    assert_eq!(shop.sales(), [1, 2, 3]);
}

#[test]
fn a_rename_is_refused_while_the_till_waits_for_its_disk() {
    let mut shop = Shop::prepare(Place::ProjectDirectory, true);
    shop.has_ssd = true;
    shop.start(1);
    mount_disks(&mut shop.boards[0], false);
    shop.cut_power(0);
    shop.wait_for_text("status", "is not mounted");
    shop.project.directory = "renamed".into();
    shop.edit();
    shop.skep("compose up -d --dry-run")
        .fails_with("has its data in");
}
