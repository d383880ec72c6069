//! Edits of a project that would part the till from its sales.

use super::*;

#[test]
fn a_mistyped_path_and_an_adoption_without_room_leave_the_till_on_its_directory() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.project.directory = "date".into();
    let deploy = Background::start(&mut shop.shell(&format!("exec skep {}", shop.edit())));
    shop.wait_for_text(
        "service ps --no-trunc shop_till",
        "has its data in /srv/shop/data",
    );
    drop(deploy);
    assert!(!shop.on_card(0, "srv/shop/date").exists());
    shop.project.directory = "data".into();
    shop.deploy().ok();
    shop.assert_every_sale();

    shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=50; sync /data/photos");
    shop.leave_room(0, 40);
    shop.project.place = Place::ProjectDirectory;
    shop.project.is_replicated = true;
    shop.deploy().fails_with("free");
    shop.assert_every_sale();
    shop.sell(2);

    shop.boards[0].free_disk();
    shop.deploy().ok();
    shop.assert_every_sale();
    assert!(shop.volume().starts_with("shop_"));
}

#[test]
fn an_adoption_survives_a_power_cut_at_each_stage() {
    // The copy is made in the first directory, and then renamed into the second.
    for stage in ["volumes/.replication/staged", "volumes"] {
        let mut shop = Shop::open(1, Place::BoundPath, false);
        shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=20; sync /data/photos");
        let photos = fs::read(shop.on_card(0, "srv/shop/data/photos")).unwrap();
        shop.boards[0].throttle_disk(Some(8_000_000));
        shop.project.place = Place::ProjectDirectory;
        shop.project.is_replicated = true;
        let deploy = Background::start(&mut shop.shell(&format!("exec skep {}", shop.edit())));
        within(PATIENCE, &format!("{stage} has the volume"), || {
            let mut entries = fs::read_dir(shop.on_card(0, stage)).ok()?.flatten();
            entries.find(|entry| entry.file_name().to_string_lossy().starts_with("shop_"))
        });
        shop.cut_power(0);
        drop(deploy);
        shop.assert_every_sale();
        shop.sell(1);

        shop.retry(shop.edit());
        shop.assert_every_sale();
        let copy = shop.on_card(0, &format!("volumes/{}/_data/data/photos", shop.volume()));
        assert!(fs::read(copy).unwrap() == photos);
    }
}

#[test]
fn a_directory_is_adopted_after_down_too() {
    let mut shop = Shop::open(2, Place::BoundPath, false);
    shop.skep("compose down").ok();
    shop.project.place = Place::ProjectDirectory;
    shop.project.is_replicated = true;
    shop.deploy().ok();
    shop.assert_every_sale();
    shop.sync();
}

#[test]
fn a_renamed_service_gets_its_anonymous_volume_by_the_printed_command() {
    for is_replicated in [false, true] {
        let mut shop = Shop::open(1, Place::AnonymousVolume, is_replicated);
        shop.project.service = "register".into();
        let refusal = shop.deploy().fails().to_owned();
        shop.assert_every_sale();
        shop.run(&printed_command(&refusal, "volume import")).ok();
        shop.deploy().ok();
        shop.assert_every_sale();
    }
}

#[test]
fn a_corrected_target_gets_the_data_by_the_printed_steps() {
    let mut shop = Shop::prepare(Place::AnonymousVolume, false);
    shop.override_with("{services: {till: {volumes: ['sales:/dta']}}, volumes: {sales: {}}}");
    shop.start(1);
    shop.override_with("services: {}");
    shop.project.place = Place::NamedVolume;
    shop.project.directory = "sales".into();
    shop.deploy().fails_with("give that volume a new name");

    shop.project.directory = "sales2".into();
    let refusal = shop.deploy().fails().to_owned();
    shop.skep("compose stop").ok();
    shop.run(&printed_command(&refusal, "volume import")).ok();
    shop.deploy().ok();
    shop.assert_every_sale();
}

#[test]
fn a_renamed_directory_gets_its_files_by_the_printed_command() {
    let mut shop = Shop::open(1, Place::ProjectDirectory, false);
    a_read_only_release_does_not_hide_the_data_from_a_later_rename(&mut shop);
    shop.project.directory = "db".into();
    let refusal = shop.deploy().fails().to_owned();
    shop.skep("compose stop").ok();
    shop.run(&printed_command(&refusal, "volume import")).ok();
    let deployed = shop.deploy();
    deployed.ok();
    assert!(!text(&deployed).contains("leaves its data"), "{deployed}");
    shop.assert_every_sale();
}

#[test]
fn the_till_returns_to_an_older_volume_only_by_a_rollback_that_names_the_newer() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    let move_to = |shop: &mut Shop, volume: &str| {
        shop.project.directory = volume.into();
        let refusal = shop.deploy().fails().to_owned();
        shop.skep("compose stop").ok();
        shop.run(&printed_command(&refusal, "volume import")).ok();
        shop.deploy().ok();
        shop.sell(1);
        shop.assert_every_sale();
    };
    move_to(&mut shop, "sales");

    shop.project.directory = "data".into();
    let refusal = shop.deploy().fails().to_owned();
    assert!(refusal.contains("older data"), "{refusal}");
    shop.assert_every_sale();
    shop.run(&printed_command(&refusal, "volume rm")).ok();
    within(PATIENCE, "the leader knows that the volume is gone", || {
        let planned = shop.skep("compose up -d --dry-run");
        planned.err.contains("volume import").then_some(())
    });
    move_to(&mut shop, "data");

    let rolled_back = shop.skep("stack rollback shop");
    rolled_back.ok();
    assert!(
        rolled_back
            .err
            .contains("later writes stay in volume shop_data"),
        "{rolled_back}"
    );
    let shown = shop.wait_for_text("status", "lacks what it wrote to volume shop_data");
    shop.run(&printed_command(&shown, "volume rm")).ok();
    within(PATIENCE, "the condition ends", || {
        (!text(&shop.skep("status")).contains("lacks what it wrote")).then_some(())
    });
}

#[test]
fn a_stopped_service_keeps_its_dependants_order_and_stays_stopped_through_a_rollback() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    let idle = "image: busybox, command: [sleep, 1d], stop_signal: KILL";
    shop.override_with(&format!(
        "services: {{cache: {{{idle}}}, till: {{depends_on: [cache]}}}}"
    ));
    shop.deploy().ok();
    shop.skep("compose stop").ok();
    shop.skep("compose up -d --no-deps till").ok();
    assert_eq!(shop.skep("compose ps --services").ok(), "till");
    let labels = shop.skep("service inspect -f {{.Spec.Labels}} shop_till");
    assert!(labels.ok().contains("skep.depends-on:cache"), "{labels}");

    shop.override_with("services: {}");
    shop.release(Migration::Crashing).fails_with("rolled back");
    let replicas = shop.skep("service inspect -f {{.Spec.Mode.Replicated.Replicas}} shop_cache");
    assert_eq!(replicas.ok(), "0");
}

#[test]
fn a_migration_that_fails_after_down_names_the_way_back() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.skep("compose down").ok();
    within(PATIENCE, "the stack's history is gone", || {
        (shop.skep("stack history shop").code != 0).then_some(())
    });
    shop.release(Migration::Crashing)
        .fails_with("skep compose rollback -p shop POINT");
}

#[test]
fn a_deploy_that_does_not_wait_names_a_file_that_it_held_back() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.project.mounts = ", './till.conf:/till.conf'".into();
    let settings = shop.laptop.path("shop/till.conf");
    fs::write(&settings, "one").unwrap();
    shop.start(1);
    shop.in_till("echo edited >/till.conf");
    fs::write(&settings, "two").unwrap();
    let deployed = text(&shop.skep("compose up -d"));
    assert!(deployed.contains("WARNING: service till"), "{deployed}");
    shop.skep("compose exec -T till sh -c 'cat >/till.conf' <till.conf")
        .ok();
    assert_eq!(shop.in_till("cat /till.conf"), "two");
}

#[test]
fn the_printed_commands_bring_back_what_a_release_took_out() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.project.mounts = ", './album:/my album', './till.conf:/till.conf'".into();
    shop.run("mkdir -p album/2026; echo photo >album/2026/a; echo old | tee album/notes album/index till.conf").ok();
    shop.start(1);
    shop.run(
        "rm -r album/*; mkdir album/index; echo new | tee album/notes album/index/a till.conf",
    )
    .ok();
    let printed = text(shop.skep("compose up -d").exits(0));
    assert_eq!(shop.in_till("ls '/my album' | xargs"), "index notes\n");
    shop.skep("volume prune -af").ok();

    shop.run(&printed_command(&printed, "till.conf.skep-aside"))
        .ok();
    shop.skep("compose up -d").ok();
    assert_eq!(shop.in_till("cat /till.conf"), "old\n");
    let album = "cd '/my album'; cat 2026/a index.before-release notes | xargs";
    shop.run(&printed_command(&printed, "album.skep-aside.removed"))
        .ok();
    assert_eq!(shop.in_till(album), "photo old new\n");
    shop.run(&printed_command(&printed, "album.skep-aside.replaced"))
        .ok();
    assert_eq!(shop.in_till(album), "photo old old\n");

    shop.run("rm album/index/a").ok();
    let printed = text(&shop.skep("compose run --rm -T till true"));
    shop.run(&printed_command(&printed, "removed-2")).ok();
    assert_eq!(shop.in_till("cat '/my album/index/a'"), "new\n");
}

#[test]
fn the_till_follows_a_volume_that_was_imported_on_another_board() {
    let mut shop = Shop::open(2, Place::NamedVolume, false);
    let other = shop.boards[1 - shop.till_board()].hostname().to_owned();
    shop.skep("compose stop").ok();
    let copy = "skep volume export shop_data | skep volume import shop_sales -";
    shop.run(&format!("{copy} --node {other}")).ok();
    shop.project.directory = "sales".into();
    shop.deploy().ok();
    shop.assert_every_sale();
}

#[test]
fn a_service_that_was_renamed_before_its_adoption_can_be_renamed_again() {
    for goes_down in [false, true] {
        let mut shop = Shop::open(1, Place::BoundPath, false);
        shop.project.service = "register".into();
        shop.deploy().ok();
        shop.project.place = Place::ProjectDirectory;
        shop.project.is_replicated = true;
        shop.deploy().ok();
        shop.sell(1);
        if goes_down {
            shop.skep("compose down").ok();
        }
        shop.project.service = "checkout".into();
        shop.deploy().ok();
        shop.assert_every_sale();
    }
}

#[test]
fn a_rename_is_refused_while_no_task_of_the_till_has_a_board() {
    let mut shop = Shop::open(2, Place::ProjectDirectory, true);
    shop.sync();
    let primary = shop.till_board();
    shop.remove_dead_board(primary);
    shop.project.directory = "renamed".into();
    shop.edit();
    shop.skep("compose up -d --dry-run")
        .fails_with("has its data in");
}

#[test]
fn a_stop_and_a_start_make_no_revision_that_a_rollback_would_take() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.override_with(
        "services: {cache: {image: busybox, command: [sleep, 1d], stop_signal: KILL}}",
    );
    shop.deploy().ok();
    shop.release(Migration::None).ok();
    for verb in [
        "stop",
        "up -d till",
        "run --rm -T till true",
        "up -d till",
        "up --wait",
    ] {
        shop.skep(&format!("compose {verb}")).ok();
    }
    shop.skep("stack rollback shop").ok();
    let release = shop.skep("compose exec -T till sh -c 'echo $RELEASE'");
    assert_eq!(release.ok(), "1");
}

#[test]
fn a_one_off_names_the_service_that_gets_its_changed_files() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.project.mounts = ", './settings:/settings'".into();
    fs::create_dir(shop.laptop.path("shop/settings")).unwrap();
    let file = shop.laptop.path("shop/settings/till.conf");
    fs::write(&file, "one").unwrap();
    shop.start(1);
    let run = "compose run --rm -T till true";
    assert!(!text(&shop.skep(run)).contains("also reach"));
    fs::write(&file, "draft").unwrap();
    assert!(text(&shop.skep(run)).contains("also reach service till"));
    shop.skep("compose restart till").ok();
    assert_eq!(shop.in_till("cat /settings/till.conf"), "draft");
}

#[test]
fn a_prune_keeps_the_volumes_of_a_stopped_service() {
    let mut shop = Shop::prepare(Place::AnonymousVolume, false);
    shop.project.mounts = ", 'notes:/notes'".into();
    shop.override_with("volumes: {notes: {}}");
    shop.start(1);
    shop.in_till("echo note >/notes/one");
    shop.skep("compose stop").ok();
    shop.wait_for_text("status", "0/0, 1 stopped");
    shop.skep("system prune -af --volumes").ok();
    shop.skep("volume prune -af").ok();
    shop.deploy().ok();
    shop.assert_every_sale();
    assert_eq!(shop.in_till("cat /notes/one"), "note\n");
}

/// None of these changes the sales, so they share a board.
#[test]
fn edits_around_a_named_volume_are_refused_or_get_a_warning() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    an_import_by_the_name_in_the_compose_file_names_the_projects_volume(&shop);
    an_option_that_an_existing_volume_lacks_is_refused(&shop);
    a_read_only_release_does_not_hide_the_data_from_a_later_rename(&mut shop);
    a_one_off_does_not_take_the_till_past_the_refusal_of_a_renamed_volume(&mut shop);
    a_dropped_services_volume_does_not_hold_up_the_others_after_down(&shop);
}

fn an_import_by_the_name_in_the_compose_file_names_the_projects_volume(shop: &Shop) {
    let import = |name: &str| {
        let imported = shop.run(&format!(
            "tar -c compose.yaml | skep volume import {name} -"
        ));
        imported.ok();
        imported.err
    };
    let warned = import(&shop.project.directory);
    assert!(
        warned.contains(&format!("import into {}", shop.volume())),
        "{warned}"
    );
    assert!(!import("other").contains("WARNING"));
}

fn an_option_that_an_existing_volume_lacks_is_refused(shop: &Shop) {
    let create = "volume create --driver replicated films -o max-pause";
    shop.skep(&format!("{create}=5s")).ok();
    shop.retry("volume ps films");
    shop.skep(&format!("{create}=20s")).fails_with("max-pause");
    shop.skep(&format!("{create}=5s")).ok();
}

fn a_read_only_release_does_not_hide_the_data_from_a_later_rename(shop: &mut Shop) {
    let file = shop.laptop.path("shop/compose.yaml");
    let writable = fs::read_to_string(&file).unwrap();
    fs::write(&file, writable.replace(":/data'", ":/data:ro'")).unwrap();
    shop.skep("compose up --wait").ok();
    let directory = std::mem::replace(&mut shop.project.directory, "renamed".into());
    shop.deploy().fails_with("has its data in");
    shop.project.directory = directory;
    shop.deploy().ok();
    shop.assert_every_sale();
}

/// Leaves the project down.
fn a_one_off_does_not_take_the_till_past_the_refusal_of_a_renamed_volume(shop: &mut Shop) {
    shop.skep("compose run --rm -T till true").ok();
    let directory = std::mem::replace(&mut shop.project.directory, "sales".into());
    shop.edit();
    for _ in 0..2 {
        shop.skep("compose run --rm -T till true")
            .fails_with("volume import");
        shop.deploy().fails_with("volume import");
        shop.skep("compose down").ok();
    }
    shop.project.directory = directory;
    shop.edit();
}

fn a_dropped_services_volume_does_not_hold_up_the_others_after_down(shop: &Shop) {
    let more = shop.laptop.path("shop/compose.override.yaml");
    let idle = "image: busybox, command: [sleep, 1d], stop_signal: KILL";
    let web = format!("web: {{{idle}}}");
    fs::write(
        &more,
        format!("services: {{{web}, cache: {{{idle}, volumes: [/cache]}}}}"),
    )
    .unwrap();
    shop.deploy().ok();
    shop.skep("compose down").ok();
    fs::write(&more, format!("services: {{{web}}}")).unwrap();
    let deployed = shop.deploy();
    deployed.ok();
    assert!(
        deployed
            .err
            .contains("no service gets the data of shop_cache"),
        "{deployed}"
    );
}
