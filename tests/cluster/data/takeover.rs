//! Of two managers, either can go on alone.

use super::*;

#[test]
fn the_survivor_runs_the_project_and_the_old_board_returns_with_its_last_writes() {
    let mut shop = Shop::open(2, Place::NamedVolume, true);
    shop.skep("fleet takeover -f")
        .fails_with("nothing is taken over");
    shop.sync();
    let first = shop.till_board();
    let hostname = shop.boards[first].hostname().to_owned();
    shop.in_till("echo late >/data/late; sync /data/late /data");
    shop.boards[first].power_off();

    shop.wait_for_text("status", "`skep fleet takeover`");
    let declined = shop.run("echo n | skep fleet takeover");
    declined.fails_with("nothing was taken over");
    assert!(
        declined.out.contains("shop_data returns to its state of"),
        "{declined}"
    );
    assert_eq!(shop.try_sales(), None);
    shop.run("echo y | skep fleet takeover").ok();
    shop.assert_every_sale();
    shop.sell(1);

    shop.boards[first].power_on();
    let export = format!("volume export --node {hostname} shop_data.diverged-1 | tar -xO ./late");
    shop.wait_for_text(&export, "late\n");
    assert_eq!(shop.till_board(), 1 - first);
    shop.retry(&format!("node promote {hostname}"));
    shop.wait_for_boards();

    // The loss of the idle board blocks deploys too.
    shop.boards[first].power_off();
    shop.wait_for_text("status", "`skep fleet takeover`");
    shop.skep("fleet takeover -f").ok();
    shop.release(Migration::None).ok();
    shop.assert_every_sale();
}
