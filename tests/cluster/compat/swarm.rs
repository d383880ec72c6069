//! Starts a manager and a worker on the data directories of 0.2.0, and restores their backup.
//!
//! The swarm has limited join tokens, restricted workers, a catalogue config, the record of a
//! bundle from a read-only directory, and an upgrade that waits for the worker.

use super::{BUSYBOX, bundles, copy, import_image, pack, skep, unpack, wait_for_file};
use crate::membership::self_upgrade::{foreign, release};
use serde_json::{Value, json};
use skep_images::Digest;
use skep_images::bundle::Bundle;
use skep_tests::{Client, Lan, Node, run, until};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// The data directories `manager` and `worker` after a power cut, `backup`, and `shop.skep`.
const FIXTURE: &str = "format1/swarm-0.2.0.tar.xz";
const PASSPHRASE: &[u8] = b"open sesame";
const TEMPLATE: &str = r#"{{range service "reader"}}{{.Name}}:{{.Port}}{{end}}"#;
/// The worker token admitted seven nodes, and the worker has joined.
const USES_LEFT: u64 = 6;
const HOUR_SECONDS: u64 = 3600;

/// Creates the manager and the worker. The manager deploys from `stick`, which it cannot write.
fn new_nodes() -> [Node; 2] {
    let lan = Arc::new(Lan::new());
    let [mut manager, worker] = ["manager", "worker"].map(|name| Node::prepare(&lan, name));
    let stick = manager.dir().join("stick").display().to_string();
    fs::create_dir(&stick).unwrap();
    manager.set_flags(&["--bundle-dir", &stick]);
    manager.set_private_mounts(&format!("mount --bind -o ro {stick} {stick}"));
    [manager, worker]
}

/// Puts `bundle` on the stick as `name`, and waits for the config that records its deployment.
fn deploy_from_stick(manager: &Node, bundle: &Path, name: &str) {
    fs::copy(bundle, manager.dir().join("stick").join(name)).unwrap();
    until("the bundle has a result", || {
        let results = manager.data_dir().join("bundles");
        fs::read_to_string(results.join(format!("{name}.done"))).ok()
    });
    let digest = Bundle::open(bundle, &[]).unwrap().digest().unwrap();
    let swarm = manager.info("{{.Swarm.Cluster.ID}}");
    let marker = format!("{name} {digest} in swarm {swarm}");
    let config = format!("skep.bundle.{:.32}", Digest::of(marker.as_bytes()).hex());
    until(&format!("{config} records {marker}"), || {
        let inspect = skep(manager, &format!("config inspect --pretty {config}"));
        inspect.out.contains(&marker).then_some(())
    });
}

fn populate(manager: &Node, worker: &Node) {
    // The certificates must outlive the fixture.
    let init = "swarm init --cert-expiry 170000h --snapshot-interval 8 --worker-access read";
    skep(manager, init).ok();
    skep(manager, "swarm join-token --expires 720h manager").ok();
    let token = skep(manager, "swarm join-token -q --uses 7 worker");
    let join = format!("swarm join --token {} {}", token.ok(), manager.address());
    skep(worker, &join).ok();

    import_image(worker, 1);
    skep(manager, "network create -d overlay front").ok();
    let config = "config create --template-driver catalog backends -";
    let config: Vec<&str> = config.split(' ').collect();
    manager
        .client_with_input(Client::Skep, &config, TEMPLATE.as_bytes())
        .ok();
    let create = format!(
        "service create -d --name reader --no-resolve-image --network front --config backends \
         --label skep.port=81 --constraint node.role==worker --restart-delay 0s \
         --mount type=bind,src={BUSYBOX},dst={BUSYBOX},ro app:1 {BUSYBOX} sleep 1d"
    );
    skep(manager, &create).ok();
    wait_for_file(worker, "reader", "/backends", "reader:81");
}

fn record() {
    let [mut manager, mut worker] = new_nodes();
    manager.start_agent();
    worker.start_agent();
    populate(&manager, &worker);
    let output = manager.dir().join("fixture");
    fs::create_dir(&output).unwrap();
    let bundle = output.join("shop.skep");
    fs::copy(bundles::create(&worker).join("plain.skep"), &bundle).unwrap();
    deploy_from_stick(&manager, &bundle, "shop.skep");
    skep(&manager, "service rm shop_app").ok();

    worker.power_off();
    until("the worker is down", || {
        let status = skep(&manager, "node inspect -f {{.Status.State}} worker");
        (status.ok() == "down").then_some(())
    });
    let archive = release(&manager, "foreign", &foreign());
    skep(&manager, &format!("swarm upgrade -d {archive}")).ok();
    wait_for_upgrade(&manager, "awaiting-returns");
    skep_compat::value("swarm-0.2.0", &state(&manager));
    let backup = output.join("backup");
    let args = ["swarm", "backup", "-o", backup.to_str().unwrap()];
    manager
        .client_with_input(Client::Skep, &args, PASSPHRASE)
        .ok();

    manager.power_off();
    for node in [&manager, &worker] {
        copy(&node.data_dir(), &output.join(node.hostname()));
    }
    pack(&output, FIXTURE);
}

/// Unpacks the fixture into the node's directory `fixture`.
fn unpack_on(node: &Node) {
    static RECORDED: std::sync::Once = std::sync::Once::new();
    RECORDED.call_once(|| {
        if skep_compat::should_record(FIXTURE) {
            record();
        }
    });
    unpack(FIXTURE, &node.dir().join("fixture"));
}

fn get(manager: &Node, path: &str) -> Value {
    until(&format!("{path} is served"), || {
        let reply = manager.api("GET", path, None);
        (reply.status == 200).then_some(reply.json)
    })
}

fn wait_for_upgrade(manager: &Node, state: &str) {
    // A leader that has just booted waits a minute for a node with tasks.
    let timeout = std::time::Duration::from_secs(100);
    skep_tests::within(timeout, &format!("the upgrade is {state}"), || {
        (get(manager, "/skep/v1/upgrade")["State"] == state).then_some(())
    });
}

/// Returns the state that both a restart and a restore keep.
fn state(manager: &Node) -> Value {
    let swarm = get(manager, "/swarm");
    json!({
        "labels": swarm["Spec"]["Labels"],
        "tokens": swarm["JoinTokens"],
        "secrets": get(manager, "/secrets"),
        "configs": get(manager, "/configs"),
        "reader": get(manager, "/services/reader")["Spec"],
        "archives": get(manager, "/skep/v1/upgrade")["Archives"],
    })
}

/// A ledger that was lost would start afresh, with all of its uses and its whole lifetime.
fn check_ledgers(manager: &Node) {
    let left = |role: &str| get(manager, &format!("/skep/v1/swarm/join-tokens/{role}"));
    assert_eq!(left("worker")["Uses"], USES_LEFT);
    // Each leader before this one has deducted an hour.
    let seconds = left("manager")["Seconds"].as_u64().unwrap();
    let expected = 717 * HOUR_SECONDS..=719 * HOUR_SECONDS;
    assert!(expected.contains(&seconds), "{seconds} s are left");
}

/// Lists the files through which the next agent continues to render catalogue configs.
fn catalog_files(node: &Node) -> Vec<String> {
    let mut find = Command::new("find");
    find.arg(node.run_dir().join("files"));
    let files = run(find.args(["-not", "-type", "d", "-printf", "files/%P\\n"]));
    let paths = files.ok().lines().filter(|path| !path.ends_with(".new"));
    paths.map(super::without_ids).collect()
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn a_swarm_of_0_2_0_opens_with_all_its_state() {
    let [mut manager, mut worker] = new_nodes();
    unpack_on(&manager);
    let fixture = manager.dir().join("fixture");
    for node in [&manager, &worker] {
        copy(&fixture.join(node.hostname()), &node.data_dir());
    }
    // Without its result file, only the config says that the bundle was deployed.
    fs::remove_file(manager.data_dir().join("bundles/shop.skep.done")).unwrap();
    let bundle = fixture.join("shop.skep");
    fs::copy(&bundle, manager.dir().join("stick/shop.skep")).unwrap();
    manager.start_agent();
    skep_compat::value("swarm-0.2.0", &state(&manager));
    check_ledgers(&manager);
    wait_for_upgrade(&manager, "awaiting-returns");

    worker.start_agent();
    wait_for_upgrade(&manager, "complete");
    wait_for_file(&worker, "reader", "/backends", "reader:81");
    skep(&worker, "service ls").ok();
    skep(&worker, "service rm reader").fails();
    skep_compat::names("catalog-files", catalog_files(&worker));

    // Bundles are deployed in the order of their names.
    deploy_from_stick(&manager, &bundle, "till.skep");
    let services = skep(&manager, "service ls --format {{.Name}}");
    assert_eq!(services.lines(), ["reader", "till_app"]);
    for log in [manager.log(), worker.log()] {
        assert!(!log.contains("damaged"), "{log}");
    }
}

#[test]
fn a_backup_of_0_2_0_restores() {
    let node = Node::start("blank");
    unpack_on(&node);
    let backup = node.dir().join("fixture/backup");
    let args = ["swarm", "init", "--restore", backup.to_str().unwrap()];
    node.client_with_input(Client::Skep, &args, PASSPHRASE).ok();
    skep_compat::value("swarm-0.2.0", &state(&node));
    check_ledgers(&node);
}
