//! What a backup has, and the ways back from one.

use super::*;
use skep_tests::shop::{BACKUP, RESTORE};
use skep_tests::{Lan, Node};
use std::sync::Arc;

const KEY: &str = "--passphrase-file ../passphrase";

#[test]
fn a_backup_has_bound_paths_except_those_that_a_label_excludes() {
    let mut shop = Shop::prepare(Place::BoundPath, false);
    shop.project.mounts =
        ", '/srv/films:/films', '/var/run/docker.sock:/var/run/docker.sock', '/sys/class:/leds'"
            .into();
    shop.project.labels = ", skep.no-backup=/films".into();
    shop.start(1);
    shop.in_till("echo film >/films/one; chown 999:998 /data/sales; ln -s sales /data/link");
    let saved = shop.skep(BACKUP);
    saved.ok();
    assert!(saved.err.contains("lacks /srv/films"), "{saved}");
    let listed = shop.skep(&format!("backup ls -q {KEY} ../site.backup"));
    assert_eq!(listed.lines(), ["shop", "/srv/shop/data", "images"]);
    let verified = shop.skep(&format!("backup verify {KEY} ../site.backup"));
    assert!(verified.ok().contains("is intact"), "{verified}");
    shop.skep(&format!(
        "backup extract {KEY} -o ../one ../site.backup /srv/shop/data"
    ))
    .ok();
    let extracted = fs::read_to_string(shop.laptop.path("one/paths/srv_shop_data/link"));
    assert_eq!(extracted.unwrap(), "1\n2\n3\n");

    shop.boards.clear();
    shop.add_board();
    let restored = shop.skep(RESTORE);
    restored.ok();
    assert!(restored.err.contains("mounts at /films"), "{restored}");
    shop.assert_every_sale();
    assert_eq!(shop.in_till("stat -Lc %u:%g /data/link").trim(), "999:998");
}

#[test]
fn a_restore_that_fails_at_any_stage_changes_nothing() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=30");
    shop.skep(BACKUP).ok();
    let saved = shop.ledger.clone();
    shop.sell(2);
    let tasks = shop.skep("stack ps -q shop").ok().to_owned();
    let whole = fs::read(shop.laptop.path("site.backup")).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for (name, content) in [
        ("empty", &[][..]),
        ("head", &whole[..100]),
        ("half", &whole[..whole.len() / 2]),
        ("flipped", &flipped),
    ] {
        fs::write(shop.laptop.path(name), content).unwrap();
        for verb in ["verify", "ls", "extract", "restore --force"] {
            shop.skep(&format!("backup {verb} {KEY} ../{name}"))
                .fails_with(name);
        }
        assert!(!shop.laptop.path(&format!("{name}.files")).exists());
    }
    shop.run("echo wrong | skep backup restore --force ../site.backup")
        .fails_with("passphrase");
    shop.skep(RESTORE).fails_with("--force");
    shop.skep(&format!("{RESTORE} --force other"))
        .fails_with("has no project other");
    shop.leave_room(0, 25);
    shop.skep(&format!("{RESTORE} --force"))
        .fails_with("nothing was restored");
    shop.boards[0].free_disk();
    shop.assert_every_sale();
    assert_eq!(shop.skep("stack ps -q shop").ok(), tasks);

    shop.skep(&format!("{RESTORE} --force shop")).ok();
    assert_eq!(shop.sales(), saved);
    let kept = shop.run("skep volume export shop_data.before-restore-1 | tar -xO ./sales");
    assert_eq!(kept.lines().len(), shop.ledger.len());
}

#[test]
fn a_lost_volume_stops_the_till_and_the_backup_until_it_is_imported() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.skep(BACKUP).ok();
    let good = fs::read(shop.laptop.path("site.backup")).unwrap();
    shop.boards[0].pull_plug();
    fs::remove_dir_all(shop.on_card(0, "volumes/shop_data/_data")).unwrap();
    shop.boards[0].power_on();
    let shown = shop.wait_for_text("service ps --no-trunc shop_till", "volume import");
    assert_eq!(shop.try_sales(), None);
    shop.skep(BACKUP).fails_with("shop_data");
    assert!(fs::read(shop.laptop.path("site.backup")).unwrap() == good);

    let command = printed_command(&shown, "volume import");
    shop.run(&command.replace("BACKUP", &format!("../site.backup {KEY}")))
        .ok();
    shop.assert_every_sale();
}

#[test]
fn a_restored_swarm_remembers_that_the_stolen_board_has_the_key() {
    let mut shop = Shop::open(1, Place::ProjectDirectory, true);
    shop.skep(BACKUP).ok();
    shop.boards.clear();
    shop.add_board();
    let board = &shop.boards[0];
    let file = shop.laptop.path("site.backup").display().to_string();
    let passphrase = shop.laptop.path("passphrase").display().to_string();
    let restore = [
        "swarm",
        "init",
        "--restore",
        &file,
        "--passphrase-file",
        &passphrase,
    ];
    board.skep(&restore).fails_with("skep backup restore");
    board.skep(&["swarm", "leave", "--force"]).ok();
    board.skep(&restore).ok();
    shop.assert_every_sale();
    let removed = within(PATIENCE, "the stolen board is removed", || {
        Some(board.skep(&["node", "rm", "--force", "board1"])).filter(|output| output.code == 0)
    });
    assert!(text(&removed).contains("ca --rotate"), "{removed}");
}

#[test]
fn a_restored_swarm_runs_on_a_volume_that_was_made_again_after_its_backup() {
    let mut shop = Shop::prepare(Place::NamedVolume, true);
    shop.override_with(
        "services: {till: {deploy: {placement: {constraints: [node.role==worker]}}}}",
    );
    shop.add_board();
    shop.add_board();
    shop.skep("node demote board2").ok();
    shop.start(0);
    shop.skep(&format!("swarm backup {KEY} -o ../site.backup"))
        .ok();
    shop.skep("compose down -v").ok();
    shop.ledger.clear();
    shop.retry(shop.edit());
    shop.sell(2);

    shop.flash(0);
    let file = shop.laptop.path("site.backup").display().to_string();
    let passphrase = shop.laptop.path("passphrase").display().to_string();
    let restore = ["swarm", "init", "--restore", &file];
    shop.boards[0]
        .skep(&[&restore[..], &["--passphrase-file", &passphrase]].concat())
        .ok();
    shop.wait_for_text("service ls", "1/1");
    shop.assert_every_sale();
}

/// Deploys the stack `books`, whose service has these keys too.
fn deploy_books(shop: &Shop, keys: &str) {
    let file = format!(
        "{{services: {{app: {{image: busybox, command: [sleep, 1d], stop_signal: KILL, {keys}}}}}, \
         volumes: {{own: {{}}, shop_data: {{external: true}}}}}}"
    );
    fs::create_dir_all(shop.laptop.path("books")).unwrap();
    fs::write(shop.laptop.path("books/compose.yaml"), file).unwrap();
    shop.run("cd ../books; skep compose up -d").ok();
}

#[test]
fn stacks_that_share_a_volume_are_one_instant_and_are_restored_apart() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.project.mounts = ", '/srv/receipts:/receipts'".into();
    shop.start(1);
    deploy_books(&shop, "volumes: ['own:/own', 'shop_data:/sales']");
    let saved = shop.skep(BACKUP);
    saved.ok();
    assert_eq!(text(&saved).matches("with a pause").count(), 1, "{saved}");
    shop.sell(2);
    let tasks = shop.skep("stack ps -q shop").ok().to_owned();
    let restored = shop.skep(&format!("{RESTORE} --force books"));
    restored.ok();
    assert!(
        restored.err.contains("shop_data stays as it is"),
        "{restored}"
    );
    assert_eq!(shop.skep("stack ps -q shop").ok(), tasks);
    shop.assert_every_sale();
}

#[test]
fn a_service_whose_board_is_gone_stays_stopped_until_a_restore_gives_a_new_one_its_data() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.add_board();
    let keys = "volumes: ['own:/own'], deploy: {placement: {constraints: [node.hostname!=board1, node.hostname!=board3]}}";
    deploy_books(&shop, keys);
    shop.run("cd ../books; skep compose exec -T app touch /own/entry")
        .ok();
    shop.skep(BACKUP).ok();
    shop.boards.clear();
    shop.add_board();
    shop.skep(RESTORE).fails_with("books_app stays stopped");
    shop.assert_every_sale();
    shop.add_board();
    shop.skep(&format!("{RESTORE} --force books")).ok();
    shop.run("cd ../books; skep compose exec -T app ls /own/entry")
        .ok();
}

#[test]
fn an_old_backup_undoes_an_adoption_and_a_rename_and_the_next_deploy_keeps_its_sales() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.skep(BACKUP).ok();
    let saved = shop.ledger.clone();
    shop.project.place = Place::ProjectDirectory;
    shop.project.is_replicated = true;
    shop.deploy().ok();
    shop.project.service = "register".into();
    shop.deploy().ok();
    shop.sell(1);
    shop.skep(&format!("{RESTORE} --force shop")).ok();
    shop.ledger = saved;
    shop.sell(1);

    for service in ["register", "till"] {
        shop.project.service = service.into();
        shop.deploy().fails_with("would start on");
        shop.assert_every_sale();
    }
    let refusal = shop.deploy().fails().to_owned();
    shop.run(&printed_command(&refusal, "volume rm")).ok();
    shop.deploy().ok();
    shop.assert_every_sale();
}

#[test]
fn a_stack_returns_beside_one_that_has_its_subnet_and_is_named_if_it_was_down() {
    let mut shop = Shop::prepare(Place::AnonymousVolume, false);
    shop.project.mounts = ", 'notes:/notes'".into();
    shop.override_with("volumes: {notes: {}}");
    shop.start(1);
    shop.in_till("echo note >/notes/one");
    let saved = shop.skep(BACKUP);
    saved.ok();
    assert!(!text(&saved).contains("is not deployed"), "{saved}");
    shop.skep("compose down").ok();
    let saved = shop.skep(&BACKUP.replace("site.backup", "down.backup"));
    saved.ok();
    assert!(saved.err.contains("shop is not deployed"), "{saved}");
    for arguments in ["site.backup shop", "down.backup shop", "down.backup"] {
        shop.boards.clear();
        shop.add_board();
        shop.boards[0].load("busybox");
        shop.skep("network create -d overlay other").ok();
        let restored = shop.skep(&format!("backup restore {KEY} ../{arguments}"));
        restored.ok();
        let is_named = restored.err.contains("shop was not deployed");
        assert_eq!(is_named, arguments.starts_with("down"), "{restored}");
        shop.deploy().ok();
        shop.assert_every_sale();
        assert_eq!(shop.in_till("cat /notes/one"), "note\n");
    }
}

#[test]
fn a_path_of_a_disk_is_not_restored_onto_the_card() {
    let mut shop = Shop::prepare(Place::BoundPath, false);
    shop.has_ssd = true;
    shop.start(1);
    shop.skep(BACKUP).ok();
    shop.boards.clear();
    shop.has_ssd = false;
    shop.add_board();
    shop.skep(RESTORE).fails_with("not mounted at /srv/shop");
    fs::write(shop.on_card(0, "srv/shop/.skep-without-disk"), "").unwrap();
    shop.skep(RESTORE).ok();
    shop.assert_every_sale();
}

#[test]
fn a_rollback_with_data_does_not_take_a_restores_data_for_the_earlier_releases() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.skep(BACKUP).ok();
    shop.boards.clear();
    shop.add_board();
    shop.project.release += 1;
    shop.ledger.clear();
    shop.start(0);
    shop.skep(&format!("{RESTORE} --force")).ok();
    shop.skep("stack rollback --with-data --force shop")
        .fails_with("came from a backup");
}

/// The first two leave the shop as it is, so all three share a board and its backup.
#[test]
fn one_backup_is_extracted_restored_elsewhere_and_restored_in_place() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    shop.skep(BACKUP).ok();
    an_extracted_backup_that_lacks_a_file_is_refused(&shop);
    a_restore_founds_a_swarm_on_a_board_that_is_in_none(&shop);
    the_volume_that_a_restore_names_has_the_replaced_files(&mut shop);
}

fn an_extracted_backup_that_lacks_a_file_is_refused(shop: &Shop) {
    shop.skep(&format!("backup extract {KEY} -o ../files ../site.backup"))
        .ok();
    shop.skep(&format!("backup verify {KEY} ../files")).ok();
    fs::remove_file(shop.laptop.path("files/volumes/shop_data/sales")).unwrap();
    for verb in ["verify", "restore --force"] {
        shop.skep(&format!("backup {verb} {KEY} ../files"))
            .fails_with("has 0 files");
    }
    shop.assert_every_sale();
}

fn a_restore_founds_a_swarm_on_a_board_that_is_in_none(shop: &Shop) {
    let mut board = Node::prepare(&Arc::new(Lan::new()), "new");
    board.boot();
    let file = shop.laptop.path("site.backup").display().to_string();
    let passphrase = shop.laptop.path("passphrase").display().to_string();
    let restore =
        |file: &str| board.skep(&["backup", "restore", "--passphrase-file", &passphrase, file]);
    assert_ne!(restore(&passphrase).code, 0);
    board
        .skep(&["node", "ls"])
        .fails_with("not a swarm manager");
    restore(&file).ok();
    let sales = board.skep(&["exec", "shop_till", "cat", "/data/sales"]);
    assert_eq!(sales.lines(), ["1", "2", "3"], "{sales}");
}

fn the_volume_that_a_restore_names_has_the_replaced_files(shop: &mut Shop) {
    let forced = format!("{RESTORE} --force");
    shop.skep(&forced).ok();
    shop.skep(BACKUP).ok();
    shop.skep("volume rm shop_data.before-restore-1").ok();
    shop.sell(2);
    let restored = text(&shop.skep(&forced));
    let kept = "shop_data had are kept as volume shop_data.before-restore-2.";
    assert!(restored.contains(kept), "{restored}");
    let sales = shop.skep("run --rm -v shop_data.before-restore-2:/kept busybox cat /kept/sales");
    assert_eq!(sales.ok().lines().count(), 5);
}

#[test]
fn a_restore_takes_over_an_unused_volume_whose_primary_was_removed() {
    let mut shop = Shop::open(2, Place::NamedVolume, true);
    shop.sync();
    shop.skep(BACKUP).ok();
    let primary = shop.till_board();
    shop.remove_dead_board(primary);
    // While the till waits for it, the replica is the owner's to choose.
    shop.skep(&format!("{RESTORE} --force"))
        .fails_with("skep volume promote shop_data");
    shop.skep("compose down").ok();
    shop.skep(RESTORE).fails_with("--force");
    shop.skep(&format!("{RESTORE} --force")).ok();
    shop.assert_every_sale();
}

#[test]
fn a_restore_makes_a_volume_anew_that_has_lost_every_copy() {
    let mut shop = Shop::open(1, Place::NamedVolume, true);
    shop.skep(BACKUP).ok();
    shop.add_board();
    shop.add_board();
    shop.sync();
    let listed = shop.skep("volume ps shop_data --format {{.Node}}");
    for hostname in listed.lines() {
        let mut boards = shop.boards.iter();
        let number = boards.position(|board| board.hostname() == hostname);
        shop.remove_dead_board(number.unwrap());
    }
    let forced = format!("{RESTORE} --force");
    let refusal = shop.skep(&forced).fails().to_owned();
    shop.run(&printed_command(&refusal, "service rm")).ok();
    shop.skep(&forced).ok();
    shop.assert_every_sale();
}

#[test]
fn no_backup_destroys_the_only_copy_of_a_removed_boards_data() {
    for place in [Place::NamedVolume, Place::BoundPath] {
        for verb in ["stop", "down"] {
            let mut shop = Shop::open(2, place, false);
            let board = shop.till_board();
            shop.skep(BACKUP).ok();
            shop.skep(&format!("compose {verb}")).ok();
            let removed = shop.remove_dead_board(board);
            assert!(removed.contains("stay behind"), "{removed}");

            let later = shop.skep(BACKUP);
            assert!(later.err.contains("been removed"), "{later}");
            let kept = if verb == "stop" {
                later.fails_with("incomplete");
                "../site.backup"
            } else {
                later.ok();
                "../site.backup.earlier-1"
            };
            shop.skep("compose up -d --wait-timeout 5");
            shop.wait_for_text("service ps --no-trunc shop_till", "has been removed");
            shop.skep(&format!("backup restore --force {KEY} {kept}"))
                .ok();
            shop.assert_every_sale();
        }
    }
}

#[test]
fn a_rollback_to_a_restored_revision_leaves_no_later_data_behind() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.skep(BACKUP).ok();
    shop.project.place = Place::ProjectDirectory;
    shop.project.is_replicated = true;
    shop.deploy().ok();
    shop.skep(&format!("{RESTORE} --force")).ok();
    let refusal = shop.deploy().fails().to_owned();
    shop.run(&printed_command(&refusal, "volume rm")).ok();
    shop.retry(shop.edit());
    shop.sell(2);
    shop.skep("stack rollback shop").ok();
    shop.assert_every_sale();
}

#[test]
fn a_stopped_stack_that_was_restored_has_its_directory_in_the_next_backup() {
    let mut shop = Shop::open(1, Place::BoundPath, false);
    shop.skep("compose stop").ok();
    shop.skep(BACKUP).ok();
    shop.lose_board(0);
    shop.add_board();
    let restored = shop.skep(RESTORE);
    restored.ok();
    assert!(restored.err.contains("shop_till is stopped"), "{restored}");
    within(PATIENCE, "a backup has the directory", || {
        shop.skep(BACKUP).ok();
        let listed = shop.skep(&format!("backup ls {KEY} ../site.backup"));
        listed.ok().contains("/srv/shop/data").then_some(())
    });
}

#[test]
fn a_backup_keeps_the_earlier_one_unless_it_continues_it() {
    let mut shop = Shop::open(1, Place::NamedVolume, false);
    let file = shop.laptop.path("site.backup");
    let mut count = 0;
    let mut assert_kept = |shop: &Shop, command: &str, reason: &str| {
        let earlier = fs::read(&file).unwrap();
        let saved = shop.skep(command);
        saved.ok();
        assert!(saved.err.contains(reason), "{saved}");
        count += 1;
        let kept = file.with_added_extension(format!("earlier-{count}"));
        assert!(fs::read(kept).unwrap() == earlier, "{saved}");
        assert!(fs::read(&file).unwrap() != earlier, "{saved}");
    };
    shop.skep(BACKUP).ok();
    shop.cut_power(0);
    shop.wait_for_boards();
    shop.sell(1);
    let saved = shop.skep(BACKUP);
    saved.ok();
    assert!(!saved.err.contains("is kept as"), "{saved}");

    shop.boards.clear();
    shop.start(1);
    assert_kept(&shop, BACKUP, "of another fleet");
    shop.skep("compose down -v").ok();
    shop.retry(shop.edit());
    shop.sell(3);
    assert_kept(&shop, BACKUP, "made anew");
    shop.in_till(": >/data/sales");
    assert_kept(&shop, BACKUP, "has lost half");
    shop.skep("compose down").ok();
    assert_kept(&shop, BACKUP, "the services of project shop");
    let only_state = format!("swarm backup {KEY} -o ../site.backup");
    assert_kept(&shop, &only_state, "does not have shop_data");
    fs::write(shop.laptop.path("passphrase"), "another").unwrap();
    assert_kept(&shop, &only_state, "wrong passphrase");
}

#[test]
fn a_backup_fails_while_a_container_writes_to_a_source_that_was_replaced() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.start(1);
    let project = shop.laptop.path("notes");
    let data = project.join("data");
    let moved = project.join("moved");
    fs::create_dir_all(&data).unwrap();
    let compose_file = project.join("compose.yaml");
    let service = "{image: busybox, command: [sleep, 1d], stop_signal: KILL, volumes: ['./data:/data', './list:/list']}";
    fs::write(project.join("list"), "one").unwrap();
    fs::write(&compose_file, format!("services: {{web: {service}}}")).unwrap();
    shop.boards[0]
        .skep(&["compose", "-f", compose_file.to_str().unwrap(), "up", "-d"])
        .ok();
    fs::rename(&data, &moved).unwrap();
    fs::create_dir(&data).unwrap();
    shop.skep(BACKUP)
        .fails_with("still writes to the directory");
    fs::rename(&moved, &data).unwrap();
    fs::write(&moved, "edited").unwrap();
    fs::rename(&moved, project.join("list")).unwrap();
    shop.skep(BACKUP).ok();
    shop.run("skep exec notes-web-1 sh -c 'echo two >>/list'")
        .ok();
    shop.skep(BACKUP).fails_with("still writes to the file");
}

#[test]
fn a_restore_returns_each_read_only_source_or_names_it() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    let root = shop.laptop.path("");
    let write = |name: &str, content: &str| {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), content).unwrap();
    };
    for name in ["shop/prices", "blog/site/page", "blog/conf", "films/one"] {
        write(name, name);
    }
    shop.project.mounts = ", './prices:/prices:ro'".into();
    shop.start(1);
    let keys = "image: busybox, command: [sleep, 1d], stop_signal: KILL";
    write(
        "blog/compose.yaml",
        &format!(
            "services:
  web: {{{keys}, volumes: ['./site:/www:ro', './conf:/conf:ro'], deploy: {{mode: global}}}}
  tv: {{{keys}, volumes: ['../films:/films:ro']}}"
        ),
    );
    let compose_file = root.join("blog/compose.yaml").display().to_string();
    shop.boards[0]
        .skep(&["compose", "-f", &compose_file, "up", "--wait"])
        .ok();
    let saved = shop.skep(&BACKUP.replace("--with-images", ""));
    saved.ok();

    shop.boards.clear();
    shop.run("rm -r ../blog ../films").ok();
    shop.add_board();
    shop.boards[0].load("busybox");
    let restored = shop.skep(&format!("{RESTORE} blog"));
    restored.fails_with("blog_tv is not started");
    assert!(!restored.out.contains("is restored"), "{restored}");
    assert!(saved.err.contains("films of board1, which"), "{saved}");
    assert!(!root.join("films").exists() && root.join("blog/compose.yaml").exists());
    let seen = || shop.skep("exec blog_web cat /www/page /conf");
    assert_eq!(seen().ok(), "blog/site/pageblog/conf");

    // This restore must also stop the global service, and start it again.
    write("films/one", "film");
    write("blog/site/page", "later");
    shop.skep(&format!("{RESTORE} --force")).ok();
    assert_eq!(seen().ok(), "blog/site/pageblog/conf");
    assert_eq!(shop.skep("exec blog_tv cat /films/one").ok(), "film");
    assert_eq!(shop.in_till("cat /prices"), "shop/prices");

    // A backup without any files will do while the board has them.
    shop.skep(&format!("swarm backup {KEY} -o ../site.backup"))
        .ok();
    shop.skep(&format!("{RESTORE} --force")).ok();
}
