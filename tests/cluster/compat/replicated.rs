//! Starts nodes on stored data directories with a replicated volume, a floating address and a key.

use super::{BUSYBOX, copy, data, import_image, pack, skep, unpack, wait_for_file};
use skep_tests::{Lan, Laptop, Node, until};
use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::PathBuf;
use std::sync::Arc;

/// The data directories `manager` and `worker` after a power cut, and `reader.access`. The worker's
/// primary has `contents(3)`, and the manager's replica `contents(2)`.
const FIXTURE: &str = "format1/replicated.tar.xz";
const ADDRESS: &str = "10.77.0.50";
const OWNER: u32 = 70;

/// It is large enough to have block hashes.
pub(super) fn contents(version: u32) -> String {
    data(version).repeat(3)
}

pub(super) fn new_nodes() -> [Node; 2] {
    let lan = Arc::new(Lan::new());
    ["manager", "worker"].map(|name| Node::prepare(&lan, name))
}

fn in_volume(node: &Node, name: &str) -> PathBuf {
    node.data_dir().join("volumes/data/_data").join(name)
}

pub(super) fn retry(node: &Node, command: &str, text: &str) {
    until(&format!("`{command}` says {text:?}"), || {
        let output = skep(node, command);
        (output.code == 0 && output.out.contains(text)).then_some(())
    });
}

fn wait_for_address(node: &Node) {
    until("the node has the address", || {
        node.run(&["ip", "addr"])
            .out
            .contains(ADDRESS)
            .then_some(())
    });
}

/// Returns a manager that has the image `app:1`, and its worker.
pub(super) fn start_swarm() -> [Node; 2] {
    let [mut manager, mut worker] = new_nodes();
    for node in [&mut manager, &mut worker] {
        node.start_agent();
    }
    // The certificates must outlive the fixture.
    skep(&manager, "swarm init --cert-expiry 170000h").ok();
    let token = skep(&manager, "swarm join-token -q worker");
    skep(
        &worker,
        &format!("swarm join --token {} {}", token.ok(), manager.address()),
    )
    .ok();
    import_image(&manager, 1);
    [manager, worker]
}

fn record() {
    let [mut manager, mut worker] = start_swarm();
    skep(&worker, "volume create -d replicated -o interval=1h data").ok();
    let file = in_volume(&worker, "file");
    fs::write(&file, contents(1)).unwrap();
    chown(&file, Some(OWNER), None).unwrap();
    fs::hard_link(&file, in_volume(&worker, "twin")).unwrap();
    symlink("twin", in_volume(&worker, "link")).unwrap();
    let create = format!(
        "service create -q --name db -p 80:80 -l skep.address={ADDRESS} --mount src=data,dst=/v \
         --mount type=bind,src={BUSYBOX},dst={BUSYBOX},ro app:1 {BUSYBOX} sleep 1d"
    );
    skep(&manager, &create).ok();
    for next in [2, 3] {
        retry(&manager, "volume sync data", "manager");
        fs::write(&file, contents(next)).unwrap();
    }
    let output = manager.dir().join("fixture");
    fs::create_dir(&output).unwrap();
    let key = output.join("reader.access");
    skep(
        &manager,
        &format!("access create reader --role reader -o {}", key.display()),
    )
    .ok();
    for node in [&mut manager, &mut worker] {
        node.power_off();
        copy(&node.data_dir(), &output.join(node.hostname()));
    }
    pack(&output, FIXTURE);
}

fn start(node: &mut Node) {
    static RECORDED: std::sync::Once = std::sync::Once::new();
    RECORDED.call_once(|| {
        if skep_compat::should_record(FIXTURE) {
            record();
        }
    });
    let fixture = node.dir().join("fixture");
    unpack(FIXTURE, &fixture);
    copy(&fixture.join(node.hostname()), &node.data_dir());
    node.start_agent();
}

fn wait_for_service(node: &Node, version: u32) {
    wait_for_file(node, "db", "/v/link", &contents(version));
    let [file, twin] = ["file", "twin"].map(|it| in_volume(node, it).metadata().unwrap());
    assert_eq!((file.uid(), file.ino()), (OWNER, twin.ino()));
}

#[test]
fn a_stored_replica_is_promoted_and_a_stored_key_is_admitted() {
    let [mut manager, _worker] = new_nodes();
    start(&mut manager);
    retry(
        &manager,
        "volume ps --format {{.Node}}:{{.Role}}",
        "manager:replica",
    );
    retry(
        &manager,
        "volume promote -f data manager",
        "will wait until worker",
    );
    skep(&manager, "node rm -f worker").ok();
    wait_for_service(&manager, 2);
    wait_for_address(&manager);

    let laptop = Laptop::new(manager.lan());
    let key = manager.dir().join("fixture/reader.access");
    laptop
        .skep("reader", &format!("access import {}", key.display()))
        .ok();
    assert_eq!(
        laptop.skep("reader", "service ls --format {{.Name}}").ok(),
        "db"
    );
}

#[test]
fn a_stored_primary_serves_alone_and_then_updates_its_replica() {
    let [mut manager, mut worker] = new_nodes();
    start(&mut worker);
    wait_for_service(&worker, 3);
    wait_for_address(&worker);
    start(&mut manager);
    retry(&manager, "volume sync data", "manager");
    skep(&manager, "volume move data manager").ok();
    wait_for_service(&manager, 3);
}
