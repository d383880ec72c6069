//! The example `docs/examples/backup`, with real restic.

use super::*;

const NIGHTLY: &str = "backup_nightly";

#[test]
fn the_nightly_example_backs_up_alerts_and_restores() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.in_till("chown 999 /data/sales");
    shop.deploy_nightly_backup();
    for _ in 0..2 {
        shop.sell(1);
        let night = shop.skep(&format!("service update --force {NIGHTLY}"));
        assert!(
            night.code == 0,
            "{night}{}",
            shop.skep(&format!("service logs {NIGHTLY}"))
        );
    }
    shop.wait_for_text("doctor", "with volumes");

    // The next night lacks the sales, so it must neither pass nor take the good one's place.
    fs::rename(
        shop.on_card(0, "srv/shop/data"),
        shop.on_card(0, "srv/shop/moved"),
    )
    .unwrap();
    shop.skep(&format!("service update --force {NIGHTLY}"))
        .fails();
    shop.wait_for_text("status", NIGHTLY);

    let disk = shop.on_card(0, "srv/usb/restic");
    shop.run(&format!("cp -a {} ../restic", disk.display()))
        .ok();
    shop.boards.clear();
    shop.add_board();
    shop.run(
        "cd ..; restic --no-cache -r restic -p passphrase restore --tag complete latest --target night
         skep backup restore --passphrase-file passphrase night/backup/files shop",
    )
    .ok();
    shop.assert_every_sale();
    assert_eq!(shop.in_till("stat -c %u /data/sales").trim(), "999");
}
