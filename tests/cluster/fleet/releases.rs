//! Later releases of a fleet's stack, dropped as bundles. The result file is all that the owner sees.

use super::first_boot::{PUBLIC_KEY, SECRET_KEY};
use super::*;
use skep_tests::{Fleet, Lan};
use std::sync::Arc;

/// Returns a stack whose `web` serves its secret and its config.
fn stack(more_services: &str) -> String {
    format!(
        "
services:
  web:
    image: web:1
    ports: ['8000:8000']
    stop_signal: KILL
    secrets: [{{source: password, target: /www/password}}]
    configs: [{{source: page, target: /www/page}}]
    deploy: {{update_config: {{monitor: 1s}}, rollback_config: {{monitor: 1s}}}}
  {more_services}
secrets: {{password: {{file: content}}}}
configs: {{page: {{file: content}}}}
"
    )
}

fn watch_bundles(node: &mut Node, flags: &[&str]) {
    let dir = node.dir().join("drop");
    fs::create_dir(&dir).unwrap();
    node.set_flags(&[flags, &["--bundle-dir", &dir.to_string_lossy()]].concat());
}

/// Drops the latest bundle as `name`. Returns the text of its `.done` file, or of its `.failed` file.
fn drop_bundle(fleet: &Fleet, node: &Node, name: &str) -> Result<String, String> {
    let dir = node.dir().join("drop");
    fs::copy(fleet.path("shop.skep"), dir.join(name)).unwrap();
    let read = |end| fs::read_to_string(dir.join(format!("{name}.{end}"))).ok();
    let read = |end| read(end).filter(|text| !text.is_empty());
    within(TIMEOUT, name, || {
        read("done").map(Ok).or(read("failed").map(Err))
    })
}

#[test]
fn a_bundle_whose_service_crashes_fails_with_the_tasks_error() {
    let fleet = Fleet::prepare();
    let mut node = Node::prepare(&Arc::new(Lan::new()), "till");
    watch_bundles(&mut node, &[]);
    node.start_agent();
    node.skep(&["swarm", "init"]).ok();
    // The first is a new service, and the second an update.
    for code in [3, 4] {
        let stack = format!("services: {{web: {{image: 'web:1', command: sh -c 'exit {code}'}}}}");
        fleet.create_bundle(&stack, &[]);
        let result = drop_bundle(&fleet, &node, &format!("shop.{code}.skep")).unwrap_err();
        let error = format!("non-zero exit ({code})");
        assert!(
            result.contains("service shop_web") && result.contains(&error),
            "{result}"
        );
    }
}

#[test]
fn a_restricted_worker_takes_signed_releases_and_a_bad_one_is_rolled_back() {
    let fleet = Fleet::prepare();
    fs::write(fleet.path("key"), SECRET_KEY).unwrap();
    fs::write(fleet.path("phrase"), "open sesame").unwrap();
    let create = |content: &str, more_services: &str, flags: &str| {
        fs::write(fleet.path("content"), content).unwrap();
        let flags = format!("--stack shop --prune --rollback-on-failure --with-secrets {flags}");
        fleet.create_bundle(&stack(more_services), &flags.split(' ').collect::<Vec<_>>());
    };
    let signed = "--sign key --passphrase-file phrase";
    create(
        "one",
        "banner: {image: 'web:1', deploy: {replicas: 0}}",
        signed,
    );
    let flags = format!(
        "--managers 1 --bundle shop.skep --bundle-key {PUBLIC_KEY} --passphrase-file phrase"
    );
    fleet.init(&flags.split(' ').collect::<Vec<_>>()).ok();
    let lan = Arc::new(Lan::new());
    let [mut founder, mut worker] = ["founder", "member"].map(|it| fleet.flash(&lan, it));
    let card = worker.card().display().to_string();
    watch_bundles(&mut worker, &["--provision", &card]);
    founder.boot();
    worker.boot();
    wait_for_nodes(&founder, 2);
    let serves = |content: &str, services: &[&str]| {
        for file in ["password", "page"] {
            let url = format!("http://{}:8000/{file}", founder.address());
            wait(&format!("{file} is {content}"), || {
                lan.get(&url).out == content
            });
        }
        assert_eq!(
            founder
                .skep(&["service", "ls", "--format", "{{.Name}}"])
                .lines(),
            services
        );
    };
    serves("one", &["shop_banner", "shop_web"]);

    create("two", "", signed);
    let result = drop_bundle(&fleet, &worker, "SHOP (1).SKEP").unwrap();
    assert!(result.contains("Removing service shop_banner"), "{result}");
    serves("two", &["shop_web"]);

    let broken =
        "new: {image: 'web:1', command: 'false', deploy: {restart_policy: {condition: none}}}";
    create("three", broken, signed);
    let result = drop_bundle(&fleet, &worker, "shop-v3.skep").unwrap_err();
    for text in [
        "shop_new: task: non-zero exit (1)",
        "rolled back to revision 2",
    ] {
        assert!(result.contains(text), "{result}");
    }
    let older = drop_bundle(&fleet, &worker, "shop.2.skep").unwrap_err();
    assert!(older.contains("newer"), "{older}");
    let removals = "events --since 1h --until 0s --filter type=service --filter event=remove";
    let removals = founder.skep(&removals.split(' ').collect::<Vec<_>>());
    assert!(
        removals.ok().contains(&info(&worker, "{{.Name}}")),
        "{removals}"
    );
    let path = fleet.path("shop.skep").display().to_string();
    let deploy = |more: &[&str]| worker.skep(&[&["bundle", "deploy", &path], more].concat());
    deploy(&["other"]).fails_with("was made for the stack shop");
    deploy(&["--prune=false"]).fails_with("only as it was signed");
    create("four", "", "--passphrase-file phrase");
    deploy(&[]).fails_with("is not signed");
    create("four", "", "--sign key --passphrase-file content");
    deploy(&[]).fails_with("the fleet's passphrase does not decrypt");
    founder.skep(&["swarm", "update", "--bundle-key", ""]).ok();
    deploy(&[]).fails_with(&format!("use a manager: {}", info(&founder, "{{.Name}}")));
    serves("two", &["shop_web"]);

    founder.skep(&["stack", "rollback", "shop"]).ok();
    serves("one", &["shop_banner", "shop_web"]);
    let format = "{{.Revision}}{{.Current}} {{.Status}}";
    let history = founder.skep(&["stack", "history", "--format", format, "shop"]);
    assert_eq!(history.lines(), ["1* deployed", "2 deployed", "3 failed"]);
}

#[test]
fn the_highest_release_is_wanted_and_interrupts_an_older_one() {
    let fleet = Fleet::prepare();
    let mut node = Node::prepare(&Arc::new(Lan::new()), "till");
    watch_bundles(&mut node, &[]);
    node.start_agent();
    node.skep(&["swarm", "init"]).ok();
    let create = |keys: &str| {
        fleet.create_bundle(
            &format!("services: {{web: {{image: 'web:1', {keys}}}}}"),
            &[],
        )
    };
    create("healthcheck: {test: [CMD, 'false'], start_period: 10m}");
    fs::copy(fleet.path("shop.skep"), node.dir().join("drop/shop.8.skep")).unwrap();
    within(TIMEOUT, "the first release is under way", || {
        node.skep(&["stack", "history", "shop"])
            .out
            .contains("deploying")
            .then_some(())
    });
    create("hostname: ten");
    drop_bundle(&fleet, &node, "shop.10.skep").unwrap();
    create("hostname: nine");
    let skipped = drop_bundle(&fleet, &node, "shop.9.skep").unwrap_err();
    assert!(skipped.contains("the newer release 10:"), "{skipped}");
    assert_eq!(node.skep(&["exec", "shop_web.1", "hostname"]).ok(), "ten");
}
