//! `compose history` and `compose rollback`, and what a failover says of its lost writes.

use super::*;
use skep_tests::shop::{BACKUP, RESTORE};

/// Returns the name of the last entry that has this text in its kind or its description.
#[track_caller]
fn entry(shop: &Shop, part: &str) -> String {
    let line = "compose -p shop history --format {{.Name}}:{{.Kind}}:{{.Description}}";
    let listed = shop.wait_for_text(line, part);
    let found = listed.lines().rfind(|line| line.contains(part)).unwrap();
    found.split(':').next().unwrap().to_owned()
}

#[test]
fn the_data_returns_after_a_plain_rollback_of_each_of_two_bad_releases() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.release(Migration::Silent).ok();
    shop.project.release += 1;
    shop.release(Migration::Silent).ok();
    assert_eq!(shop.sales(), [3]);

    // Revision 2 deletes a sale at each start.
    let plain = text(shop.skep("compose rollback").exits(0));
    let command = printed_command(&plain, "--with-data");
    assert_eq!(command, "skep compose rollback -p shop --with-data 2");
    let asked = shop.skep("compose rollback --with-data");
    asked.fails_with("before revision 3 of shop), and loses the writes since");
    shop.skep("compose rollback").ok();
    assert!(shop.sales().is_empty());
    shop.skep("stack rollback --with-data --force shop").ok();
    shop.assert_every_sale();
    shop.skep("compose rollback --with-data --force")
        .fails_with("skep compose history");
}

#[test]
fn a_rollback_of_a_rollback_does_not_hide_the_point() {
    let mut shop = Shop::open(1, Place::ProjectDirectory, true);
    shop.release(Migration::Silent).ok();
    shop.skep("compose rollback").ok();
    shop.skep("compose rollback 2").ok();
    shop.skep("compose rollback --with-data --force").ok();
    shop.assert_every_sale();
}

#[test]
fn a_project_claims_no_volume_by_its_name() {
    let shop = Shop::open(1, Place::AnonymousVolume, false);
    let import = |volume: &str, content: &str| {
        shop.run(&format!(
            "echo {content} >../photo; tar -C .. -c photo | skep volume import -f {volume} -"
        ))
        .ok();
    };
    import("shop_photos", "old");
    shop.run(&format!(
        "skep compose -p shop_two up -d --wait; skep compose -p shop_two exec -T till touch /data/sales
        skep compose down; skep {BACKUP}"
    ))
    .ok();
    import("shop_photos", "new");
    shop.skep(&format!("{RESTORE} --force shop_two")).ok();
    let restored = shop.skep(&format!("{RESTORE} --force shop"));
    assert!(
        restored.code == 0 && restored.err.contains("Restored shop_till.1."),
        "{restored}"
    );
    assert_eq!(
        shop.run("skep volume export shop_photos | tar -xO ./photo")
            .ok(),
        "new"
    );

    shop.wait_for_text("compose -p shop_two history", "before-restore-1");
    shop.skep("compose -p shop_two down -v").ok();
    shop.wait_for_text("compose -p shop_two history", "shop_two_till.1.");
    let history = shop.wait_for_text("compose history", "shop_till.1.");
    assert!(!history.contains("shop_two"), "{history}");
}

#[test]
fn a_rollback_with_data_works_just_after_a_stop() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.release(Migration::Silent).ok();
    // A stop gets a point too, which these writes make slow.
    shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=30");
    shop.run("skep compose stop; skep stack rollback --with-data --force shop")
        .ok();
    shop.skep("compose start").ok();
    shop.assert_every_sale();
}

#[test]
fn a_point_returns_all_volumes_with_the_release_that_ran_then() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.project.mounts = ", './photos:/photos'".into();
    fs::create_dir(shop.laptop.path("shop/photos")).unwrap();
    shop.start(1);
    shop.in_till("echo cat >/photos/cat");
    shop.skep("compose run --rm -T till rm /data/sales /photos/cat")
        .ok();
    shop.release(Migration::None).ok();
    let point = entry(&shop, "before compose run");
    let names = shop.skep("compose history -q");
    assert_eq!(names.ok().matches(&point).count(), 1, "{names}");
    let usage = shop.skep("system df");
    assert!(usage.ok().contains("Restore Points"), "{usage}");

    shop.skep(&format!("compose rollback -f {point}")).ok();
    assert_eq!(shop.in_till("echo $RELEASE; cat /photos/cat"), "1\ncat\n");
    shop.assert_every_sale();

    let undone = entry(&shop, "before the rollback");
    shop.skep(&format!("compose rollback -f {undone}")).ok();
    assert_eq!(shop.in_till("echo $RELEASE; ls /photos"), "2\n");
}

#[test]
fn the_points_outlast_down_and_start_no_other_release_on_their_data() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.skep("compose down").ok();
    shop.release(Migration::Silent).ok();
    let point = entry(&shop, "before revision 1");
    let roll_back = format!("cd /; skep compose -p shop rollback -f {point}");
    shop.run(&roll_back).fails_with("skep compose -p shop stop");
    shop.skep("compose down").ok();
    shop.skep("compose rollback").fails_with("has no services");
    shop.run(&roll_back).ok();
    shop.deploy().ok();
    shop.assert_every_sale();
}

#[test]
fn backups_and_kept_files_are_listed_with_their_commands() {
    for place in [Place::BoundPath, Place::NamedVolume] {
        let mut shop = Shop::open(1, place, false);
        shop.skep(BACKUP).ok();
        shop.sell(2);
        shop.skep(&format!("{RESTORE} --force")).ok();
        let backup = entry(&shop, ":backup:");
        shop.skep(&format!("compose rollback {backup}"))
            .fails_with("skep backup restore --force");
        let kept = entry(&shop, ":kept:");
        assert!(kept.ends_with("data.before-restore-1"), "{kept}");
        let advice = shop.skep(&format!("compose rollback {kept}"));
        advice.fails_with("stop the project");
        if place == Place::NamedVolume {
            shop.skep("compose stop").ok();
            shop.run(&printed_command(advice.fails(), "volume import"))
                .ok();
            shop.skep("compose start").ok();
            shop.assert_every_sale();
        }
    }
}

#[test]
fn a_failover_names_the_writes_that_it_leaves_behind_until_it_is_dismissed() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.override_with(
        "x-skep-replicate: {interval: 1h, failover: auto}
services:
  web:
    image: busybox
    deploy: {replicas: 0, labels: {skep.reschedule-after: 10s}}",
    );
    shop.start(3);
    shop.sync();
    shop.sell(2);
    let old = shop.till_board();
    let hostname = shop.boards[old].hostname().to_owned();
    let began = std::time::Instant::now();
    shop.boards[old].pull_plug();
    let status = shop.wait_for_text("status", &format!("after that were left on {hostname}"));
    assert!(began.elapsed().as_secs() < 100, "the label of web counts");

    let failover = entry(&shop, ":failover:");
    let listed = shop.skep("compose history");
    assert!(listed.err.contains("could not be asked"), "{listed}");
    shop.skep(&format!("compose rollback {failover}"))
        .fails_with("skep volume dismiss");
    shop.run(&printed_command(&status, "volume dismiss")).ok();
    within(PATIENCE, "the condition ends", || {
        (!text(&shop.skep("status")).contains("failed over")).then_some(())
    });
    shop.boards[old].power_on();
    assert_eq!(entry(&shop, ":kept:"), "shop_data.diverged-1");
}
