//! A failed release goes back by itself only while no older image would meet changed data.

use super::*;

/// Returns a shop whose till has the image `till:1`.
fn open(place: Place) -> Shop {
    let shop = Shop::open(1, place, false);
    shop.release_image(1, "true", "").ok();
    shop
}

fn running_image(shop: &Shop) -> String {
    let format = "{{index .Spec.Labels \"com.docker.stack.image\"}}";
    let inspected = shop.skep(&format!("service inspect -f '{format}' shop_till"));
    inspected.ok().to_owned()
}

#[test]
fn a_service_that_has_written_to_another_volume_is_not_returned_to_the_stale_one() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.run("skep volume export shop_data | skep volume import shop_moved -")
        .ok();
    shop.project.directory = "moved".into();
    shop.override_with("services: {till: {command: [sh, -c, 'until [ -e /data/die ]; do sleep 0.1; done; exit 1']}}");
    shop.deploy().ok();
    shop.sell(1);
    shop.try_in_till("touch /data/die");
    shop.wait_for_text("compose history", "not rolled back: till");
    shop.override_with("services: {}");
    shop.deploy().ok();
    shop.assert_every_sale();
}

#[test]
fn a_restore_does_not_start_its_image_unasked_on_the_data_of_another() {
    let shop = Shop::open(1, Place::NamedVolume, false);
    shop.skep(skep_tests::shop::BACKUP).ok();
    shop.release_image(2, "echo 2 >/data/schema", "").ok();
    shop.skep("compose down").ok();
    let restore = skep_tests::shop::RESTORE;
    shop.skep(restore)
        .fails_with("which another image than the backup's has used");
    shop.skep(&format!("{restore} --force")).ok();
    assert_eq!(shop.in_till("ls /data").trim(), "sales");
}

#[test]
fn an_image_that_has_migrated_stays_and_one_that_has_only_crashed_goes_back() {
    for place in [Place::NamedVolume, Place::AnonymousVolume, Place::BoundPath] {
        let shop = open(place);
        // It writes a file as it was, and sets a mode, as many entrypoints do.
        let harmless =
            "cp /data/sales /tmp; cat /tmp/sales 1<>/data/sales; chmod 700 /data; exit 1";
        let failed = shop.release_image(2, harmless, "");
        failed.fails_with("rolled back to revision");
        assert!(
            text(&failed).contains("The data stays as it is"),
            "{failed}"
        );
        assert_eq!(running_image(&shop), "till:1");
        shop.assert_every_sale();

        let failed = shop.release_image(3, "echo 2 >/data/schema; exit 1", "");
        failed.fails_with("the new version of till has changed the data");
        assert_eq!(running_image(&shop), "till:3");
        // An attempt at a correction changes nothing, but the first image would still meet the migration.
        shop.release_image(4, "exit 1", "")
            .fails_with("not rolled back: till");
        let shown = shop.wait_for_text("status", "not rolled back: till");
        shop.run(&printed_command(&shown, "compose rollback")).ok();
        assert_eq!(running_image(&shop), "till:1");
    }
}

#[test]
fn a_release_does_not_begin_without_its_restore_point() {
    let mut shop = open(Place::NamedVolume);
    let migration = "sed -i 1d /data/sales";
    shop.project.is_replicated = true;
    shop.release_image(2, migration, "")
        .fails_with("deploy the replication alone first");
    shop.override_with("services: {till: {image: 'till:1'}}");
    shop.deploy().ok();
    shop.wait_for_text("compose history", "point");

    // The card has no room for a second copy of this.
    shop.in_till("head -c 110000000 /dev/urandom >/data/large; sync /data/large");
    shop.release_image(3, migration, "")
        .fails_with("no restore point");
    assert_eq!(running_image(&shop), "till:1");
    shop.assert_every_sale();
}

#[test]
fn a_service_whose_versions_fit_either_data_goes_back() {
    let shop = open(Place::NamedVolume);
    let key = "deploy: {update_config: {failure_action: rollback}}";
    let failed = shop.release_image(2, "echo 2 >/data/schema; exit 1", key);
    failed.fails_with("rolled back to revision");
    assert_eq!(running_image(&shop), "till:1");
    shop.assert_every_sale();
}

#[test]
fn the_older_server_returns_beside_a_newer_step_if_its_file_says_so() {
    let shop = open(Place::NamedVolume);
    let release = |number: usize, step: &str, server: &str| {
        shop.make_image(number, server);
        shop.override_with(&format!(
            "services:
  migrate: {{image: 'till:{number}', entrypoint: [sh, -c, 'echo {number} >>/data/steps; {step}'], volumes: ['data:/data']}}
  till:
    image: till:{number}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: {{update_config: {{failure_action: rollback}}}}"
        ));
        shop.deploy()
    };
    release(2, "true", "true").ok();
    for (number, step, server) in [(3, "true", "exit 1"), (4, "exit 1", "true")] {
        release(number, step, server).fails_with("not rolled back: migrate");
        assert_eq!(running_image(&shop), "till:2");
        shop.assert_every_sale();
    }
    assert_eq!(shop.in_till("uniq /data/steps"), "2\n3\n4\n");
}
