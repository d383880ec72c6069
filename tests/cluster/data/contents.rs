//! What `backup create` takes and names, also from a card that takes no writes.

use super::*;
use skep_tests::shop::RESTORE;
use std::os::unix::fs::{MetadataExt as _, chown};

const KEY: &str = "--passphrase-file ../passphrase";
const CREATE: &str = "backup create --passphrase-file ../passphrase -o ../site.backup";
const SLEEPER: &str = "image: busybox, command: [sleep, 1d], stop_signal: KILL";

fn write(shop: &Shop, files: &[(&str, &str)]) {
    for (name, content) in files {
        let path = shop.laptop.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

fn shop_with_a_board() -> Shop {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.add_board();
    shop.boards[0].load("busybox");
    shop
}

#[test]
fn a_lost_laptops_project_is_extracted_and_deploys_without_a_change() {
    let mut shop = shop_with_a_board();
    let base = format!("services: {{base: {{{SLEEPER}}}}}");
    let jobs = format!("services: {{jobs: {{{SLEEPER}, hostname: $QUEUE}}}}");
    let main = "include: [jobs/compose.yaml]
services:
  web:
    extends: {file: ../common/base.yaml, service: base}
    environment: [PASSWORD=$PASSWORD, FROM_SHELL]
    env_file: web.env
    secrets: [key]
    volumes: ['./site:/www:ro', './site/page:/page:ro', './data:/data']
secrets: {key: {file: key.txt}}";
    write(
        &shop,
        &[
            ("common/base.yaml", &base),
            ("shop/jobs/compose.yaml", &jobs),
            ("shop/jobs/.env", "QUEUE=fast"),
            ("shop/main.yaml", main),
            ("shop/live.env", "PASSWORD=hunter2"),
            ("shop/web.env", "COLOUR=red"),
            ("shop/key.txt", "key"),
            ("shop/site/page", "page"),
            ("shop/data/seed", "seed"),
        ],
    );
    shop.run("FROM_SHELL='a $b' skep compose -p till -f main.yaml --env-file live.env up -d")
        .ok();
    assert_eq!(shop.skep("secret ls -q").lines().len(), 1);
    shop.skep(CREATE).ok();

    // The second backup is of the new card, which has the files only from the restore.
    shop.boards.clear();
    shop.run("rm -r ../common ./*").ok();
    shop.add_board();
    shop.skep(RESTORE).ok();
    for _ in 0..2 {
        shop.skep(&format!("backup create {KEY}")).ok();
    }
    assert_eq!(shop.run("ls skep-*.backup").lines().len(), 2);
    shop.run("mv $(ls skep-*.backup | head -1) ../new.backup")
        .ok();
    let listed = shop.skep(&format!("backup ls {KEY} ../new.backup"));
    assert!(listed.ok().contains("live.env"), "{listed}");
    let extracted = shop.skep(&format!(
        "backup extract {KEY} -o ../out ../new.backup till"
    ));
    let command = printed_command(extracted.ok(), "compose");
    let tasks = shop.skep("stack ps -q till").ok().to_owned();
    let deployed = shop.run(&format!("cd ../out/projects/till/shop; {command}"));
    deployed.ok();
    assert_eq!(shop.skep("stack ps -q till").ok(), tasks, "{deployed}");
}

#[test]
fn a_project_that_was_down_on_its_board_returns_to_its_owner() {
    let mut shop = shop_with_a_board();
    let file = format!(
        "services: {{web: {{{SLEEPER}, hostname: $NAME, volumes: ['./site:/www:ro', './data:/data']}}}}"
    );
    let files = [
        ("blog/compose.yaml", file.as_str()),
        ("blog/.env", "NAME=blog"),
        ("blog/site/page", "page"),
        ("blog/data/post", "post"),
    ];
    write(&shop, &files);
    let blog = shop.laptop.path("blog");
    for path in [blog.clone(), blog.join(".env")] {
        chown(path, Some(1234), Some(1234)).unwrap();
    }
    let file = blog.join("compose.yaml").display().to_string();
    shop.boards[0]
        .skep(&["compose", "-f", &file, "up", "-d"])
        .ok();
    shop.boards[0].skep(&["compose", "-f", &file, "down"]).ok();
    let saved = shop.skep(CREATE);
    saved.ok();
    assert!(saved.err.contains("blog is not deployed"), "{saved}");

    shop.boards.clear();
    fs::remove_dir_all(&blog).unwrap();
    shop.add_board();
    shop.skep(RESTORE).ok();
    for (name, content) in files {
        assert_eq!(fs::read_to_string(shop.laptop.path(name)).unwrap(), content);
    }
    for path in [blog.clone(), blog.join(".env")] {
        assert_eq!(path.metadata().unwrap().uid(), 1234, "{path:?}");
    }
}

#[test]
fn a_project_gets_back_the_files_that_it_shares_with_another() {
    let mut shop = shop_with_a_board();
    let file =
        format!("services: {{web: {{{SLEEPER}, volumes: ['./site:/www:ro', './data:/data']}}}}");
    let files = [
        ("blog/compose.yaml", file.as_str()),
        ("blog/site/page", "page"),
        ("blog/data/post", "post"),
    ];
    write(&shop, &files);
    let blog = shop.laptop.path("blog");
    let file = blog.join("compose.yaml").display().to_string();
    for (project, verb) in [
        ("first", "up -d"),
        ("first", "down"),
        ("second", "up -d"),
        ("second", "down"),
        ("third", "up -d"),
    ] {
        let mut arguments = vec!["compose", "-p", project, "-f", &file];
        arguments.extend(verb.split(' '));
        shop.boards[0].skep(&arguments).ok();
    }
    let saved = shop.skep(CREATE);
    saved.ok();

    for project in ["third", "second", "first"] {
        shop.boards.clear();
        fs::remove_dir_all(&blog).unwrap();
        shop.add_board();
        let restored = shop.skep(&format!("{RESTORE} {project}"));
        restored.ok();
        for (name, content) in files {
            let found = fs::read_to_string(shop.laptop.path(name)).unwrap_or_default();
            assert_eq!(found, content, "{project}: {restored}");
        }
        let is_named_down = restored
            .err
            .contains(&format!("{project} was not deployed"));
        assert_eq!(is_named_down, project != "third", "{restored}");
    }
    assert!(!saved.err.contains("is not deployed"), "{saved}");
}

#[test]
fn the_backup_and_its_readers_name_the_same_omissions() {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.project.mounts = ", '/srv/films:/films', '/srv/music:/music'".into();
    shop.project.labels = ", skep.no-backup=/music".into();
    shop.start(1);
    shop.in_till("truncate -s 300M /films/one /music/one; mkdir -p /tmp; echo 1 >/tmp/a");
    let quiet = shop.skep(CREATE);
    quiet.ok();
    assert!(!quiet.err.contains("own-files"), "{quiet}");
    let stated = quiet.err.find("/srv/films of board1 has 31");
    assert!(
        stated.is_some() && stated < quiet.err.find("Added"),
        "{quiet}"
    );
    assert!(quiet.err.contains("skep.no-backup=/films"), "{quiet}");

    shop.skep("run -d --name mqtt -v /srv/mqtt:/m --stop-signal KILL busybox sleep 1d")
        .ok();
    shop.skep(
        "service create --name queue --mount dst=/spool busybox sh -c 'echo 1 | tee /spool/a /queue; sleep 1d'",
    )
    .ok();
    for line in [
        CREATE.to_owned(),
        format!("backup ls {KEY} ../site.backup"),
        format!("backup verify {KEY} ../site.backup"),
        format!("{RESTORE} --force shop"),
    ] {
        let output = shop.skep(&line);
        output.ok();
        assert!(output.err.contains("mounts at /music"), "{output}");
        for other in ["/srv/mqtt", "/spool", "/queue"] {
            let is_named = output.err.contains(other);
            assert_eq!(is_named, !line.contains("restore"), "{other}: {output}");
        }
    }
}

fn check_backup_of_a_card(spoil: fn(&skep_tests::Node)) {
    let mut shop = Shop::open(1, Place::ProjectDirectory, false);
    shop.in_till("dd if=/dev/urandom of=/data/photos bs=1M count=3");
    let sum = "exec shop_till cat /data/photos | md5sum";
    let photos = shop.skep(sum).ok().to_owned();
    spoil(&shop.boards[0]);
    // The first backup's record leaves the manager with a write that it cannot finish.
    for _ in 0..2 {
        shop.skep(CREATE).ok();
    }
    shop.boards.clear();
    shop.add_board();
    shop.skep(RESTORE).ok();
    shop.assert_every_sale();
    assert_eq!(shop.skep(sum).ok(), photos);
}

#[test]
fn a_read_only_card_gives_a_backup() {
    check_backup_of_a_card(skep_tests::Node::fail_disk);
}

#[test]
fn a_full_card_gives_a_backup() {
    check_backup_of_a_card(|board| {
        board.fill_disk();
        board.fill_inodes();
    });
}
