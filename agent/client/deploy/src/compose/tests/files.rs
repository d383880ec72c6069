//! Tests how edits reach a node's copy of mounted files, and how a one-off's files come back.

use super::{NOTHING, Shop, assert_fails_with, keys};
use crate::compose::fetch::Fetched;
use crate::compose::{RunOptions, WaitOptions};
use skep_model::ContainerSpec;
use skep_tree::{Entry, Format, Kind, TarWriter};
use skep_types::container::{Writing, WrittenFile};
use std::fs;

const SITE: &str = "services:
  web: {image: busybox, environment: [A=1], volumes: ['./app.conf:/app.conf:ro', './www:/www']}
  job: {image: busybox, volumes: ['./www:/www']}";

fn site() -> Shop {
    let shop = Shop::new(SITE);
    shop.write("app.conf", "one");
    shop.write("www/page", "one");
    shop.deploy();
    shop
}

fn web(shop: &Shop) -> ContainerSpec {
    let task = &shop.swarm().services["shop_web"].spec.task_template;
    task.container_spec.clone()
}

#[test]
fn a_start_brings_the_edits_of_mounted_files_and_nothing_else() {
    let wait = WaitOptions::default();
    for verb in ["restart", "start"] {
        let shop = site();
        let before = web(&shop);
        shop.write("app.conf", "two");
        shop.write("compose.yaml", &SITE.replace("A=1", "A=2"));
        if verb == "start" {
            shop.compose().stop(&keys("web"), wait).unwrap();
            shop.take_changes();
            shop.compose().start(&[], wait).unwrap();
        } else {
            shop.compose().restart(&keys("web"), wait).unwrap();
        }
        assert_eq!(shop.take_changes(), ["load", &format!("{verb} shop_web")]);
        assert_eq!(web(&shop).env, before.env);
        assert_ne!(web(&shop).mounts, before.mounts);
        let sent = web(&shop).mounts;
        shop.deploy();
        assert_eq!(web(&shop).mounts, sent);
    }
}

#[test]
fn nothing_restarts_in_a_dry_run_or_if_the_edits_cannot_be_sent() {
    let shop = site();
    shop.write("app.conf", "two");
    let mut compose = shop.compose();
    compose.is_dry_run = true;
    compose.restart(&[], WaitOptions::default()).unwrap();
    shop.swarm().refusals.insert("/skep/v1/bundles", 500);
    let restarted = shop.compose().restart(&[], WaitOptions::default());
    assert_fails_with(restarted, "failed to send the edited files");
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn a_container_that_keeps_an_older_copy_is_named() {
    type Change = fn(&Shop);
    let cases: [(Change, bool, &str); 5] = [
        (|_| {}, true, ""),
        (|shop| shop.write("app.conf", "two"), true, ""),
        (
            |shop| shop.write("app.conf", "two"),
            false,
            "compose restart web",
        ),
        (
            |shop| shop.write("www/page", "two"),
            true,
            "job shares ./www",
        ),
        (
            |shop| fs::remove_file(shop.directory.path().join("app.conf")).unwrap(),
            true,
            "compose up -d web",
        ),
    ];
    for (change, starts, expected) in cases {
        let shop = site();
        change(&shop);
        let compose = shop.compose();
        let (scope, deployed) = compose.open_to_read(&keys("web")).unwrap();
        let services = deployed.in_scope(&scope);
        let starting = &services[..usize::from(starts)];
        let sent = compose.send_edits(&scope, &deployed, &services, starting);
        let warnings = sent.unwrap().warnings.concat();
        assert_eq!(warnings.is_empty(), expected.is_empty(), "{warnings}");
        assert!(warnings.contains(expected), "{warnings}");
    }
}

/// Returns a written file, whose archive names another path.
fn written(path: &str, writing: Writing, kind: Kind) -> (WrittenFile, Vec<u8>) {
    let content = if kind == Kind::File { "node" } else { "" };
    let entry = Entry {
        kind,
        link: if kind == Kind::Symlink {
            b"own".to_vec()
        } else {
            Vec::new()
        },
        ..Entry::file("private/elsewhere", content.len() as u64)
    };
    let mut archive = Vec::new();
    let mut tar = TarWriter::new(&mut archive, Format::Gnu);
    tar.append(&entry, content.as_bytes()).unwrap();
    tar.finish().unwrap();
    let file = WrittenFile {
        container_path: format!("/{path}"),
        path: path.to_owned(),
        size: entry.size,
        writing,
    };
    (file, archive)
}

/// Lets a one-off write a file, in a project that has `out/own`, and a link from `out/link` to `private`.
fn fetch(file: (WrittenFile, Vec<u8>)) -> (Shop, Fetched) {
    let shop = Shop::new("services: {dump: {image: busybox, volumes: ['./out:/out']}}");
    let dir = shop.directory.path();
    shop.write("out/own", "laptop");
    fs::create_dir(dir.join("private")).unwrap();
    std::os::unix::fs::symlink("../private", dir.join("out/link")).unwrap();
    let compose = shop.compose();
    compose
        .run_detached("dump", &RunOptions::default())
        .unwrap();
    let name = shop.one_off().unwrap().name;
    shop.swarm().complete(&name);
    shop.swarm().written.push(file);
    shop.take_changes();
    let service = shop.swarm().services[&name].clone();
    let task = shop.swarm().tasks.last().unwrap().clone();
    let fetched = compose.fetch_files(&service, &task, dir);
    (shop, fetched)
}

#[test]
fn a_new_file_comes_back() {
    let (shop, fetched) = fetch(written("out/new/dump", Writing::Created, Kind::File));
    assert_eq!([fetched.warnings, fetched.failures].concat(), NOTHING);
    let content = fs::read_to_string(shop.directory.path().join("out/new/dump"));
    assert_eq!(content.unwrap(), "node");
    assert_eq!(shop.take_changes(), ["record 1 fetched"]);
}

#[test]
fn whatever_else_the_node_lists_changes_nothing_on_this_computer() {
    let created = |path| written(path, Writing::Created, Kind::File);
    let mut cut = created("out/cut");
    cut.1.truncate(514);
    for (file, is_failure, expected) in [
        (created("out/own"), false, "has that name already"),
        (created("out/link"), false, "has that name already"),
        (
            written("out/db", Writing::Changed, Kind::File),
            false,
            "was there before",
        ),
        (
            written("out/pg", Writing::Database, Kind::File),
            false,
            "a database",
        ),
        (
            written("out/l", Writing::Special, Kind::Symlink),
            false,
            "no regular file",
        ),
        (created("out/.git/config"), false, "belongs to Git"),
        (created("out/../private/x"), false, "plain name"),
        (created("private/x"), true, "cannot have written"),
        (created("out/link/x"), true, "is a file or a symlink"),
        (
            written("out/l", Writing::Created, Kind::Symlink),
            true,
            "has sent no file",
        ),
        (
            cut,
            true,
            "skep volume export --node pi2 shop_skep-project.out",
        ),
    ] {
        let (shop, fetched) = fetch(file);
        assert_eq!(
            fetched.failures.len(),
            usize::from(is_failure),
            "{fetched:?}"
        );
        assert!(format!("{fetched:?}").contains(expected), "{fetched:?}");
        let dir = shop.directory.path();
        let count = |path| fs::read_dir(dir.join(path)).unwrap().count();
        assert_eq!(["", "out", "private"].map(count), [3, 2, 0], "{expected}");
        assert_eq!(fs::read_to_string(dir.join("out/own")).unwrap(), "laptop");
    }
}
