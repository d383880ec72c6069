//! Starts a swarm of 0.3.0 with a restore point and a BLAKE3 chunk list, and its owner's laptop.

use super::replicated::{contents, new_nodes, retry, start_swarm};
use super::{BUSYBOX, copy, pack, skep, unpack, wait_for_file};
use skep_tests::{Client, Laptop, Node, run, until};
use std::fs;

/// The data directories `manager` and `worker` after a power cut, the laptop's `config` with its
/// `target.json`, and `chunks`, the list of the image's layer. The worker's primary has
/// `contents(2)`, and the manager a point with `contents(1)` from before the second revision.
const FIXTURE: &str = "format1/swarm-0.3.0.tar.xz";
/// A point ages by the machine's uptime, not by the date. This is the longest time allowed.
const KEEP: &str = "365d";

fn deploy(manager: &Node, revision: u32) {
    let stack = format!(
        "services:
  db:
    image: app:1
    command: [{BUSYBOX}, sleep, {revision}d]
    volumes: ['data:/v', '{BUSYBOX}:{BUSYBOX}:ro']
    deploy: {{update_config: {{monitor: 1s}}}}
volumes: {{data: {{driver: replicated, driver_opts: {{interval: 1h, keep: {KEEP}}}}}}}"
    );
    let arguments = ["stack", "deploy", "--detach=false", "-c", "-", "shop"];
    manager
        .client_with_input(Client::Skep, &arguments, stack.as_bytes())
        .ok();
}

fn chunk_list(node: &Node) -> Vec<u8> {
    let layer = node.skep(&[
        "image",
        "inspect",
        "-f",
        "{{index .RootFS.Layers 0}}",
        "app:1",
    ]);
    let url = format!("http://localhost/skep/v1/blobs/{}/chunks", layer.ok());
    let file = node.dir().join("chunks");
    let mut curl = node.in_netns(&["curl", "-fsS", &url, "--unix-socket"]);
    run(curl.arg(node.socket()).arg("-o").arg(&file)).ok();
    fs::read(file).unwrap()
}

fn record() {
    let [mut manager, mut worker] = start_swarm();
    let laptop = Laptop::new(manager.lan());
    laptop.add_key(&manager, "admin");
    skep(&worker, "volume create -d replicated shop_data").ok();
    for revision in [1, 2] {
        deploy(&manager, revision);
        let file = worker.data_dir().join("volumes/shop_data/_data/file");
        fs::write(file, contents(revision)).unwrap();
        retry(&manager, "volume sync shop_data", "manager");
    }
    laptop.skep("admin", "use admin").ok();
    let output = manager.dir().join("fixture");
    fs::create_dir(&output).unwrap();
    copy(&laptop.path("config"), &output.join("config"));
    fs::write(output.join("chunks"), chunk_list(&manager)).unwrap();
    for node in [&mut manager, &mut worker] {
        node.power_off();
        copy(&node.data_dir(), &output.join(node.hostname()));
    }
    pack(&output, FIXTURE);
}

#[test]
fn a_restore_point_a_chunk_list_and_a_chosen_fleet_of_0_3_0_stay_in_use() {
    if skep_compat::should_record(FIXTURE) {
        record();
    }
    let [mut manager, mut worker] = new_nodes();
    let laptop = Laptop::new(manager.lan());
    unpack(FIXTURE, &laptop.path(""));
    for node in [&mut manager, &mut worker] {
        copy(&laptop.path(node.hostname()), &node.data_dir());
        node.start_agent();
    }
    wait_for_file(&worker, "shop_db", "/v/file", &contents(2));

    let recorded = fs::read(laptop.path("chunks")).unwrap();
    assert!(recorded.starts_with(b"blake3"));
    assert_eq!(chunk_list(&manager), recorded);
    // A node that never had the layer must cut and hash it alike, or no delta would match.
    let blank = Node::start("blank");
    let archive = laptop.path("app.tar").display().to_string();
    manager.skep(&["save", "-o", &archive, "app:1"]).ok();
    blank.skep(&["load", "-i", &archive]).ok();
    assert_eq!(chunk_list(&blank), recorded);

    until("the fleet of target.json lists the point", || {
        let mut points = laptop.command("", "volume points shop_data");
        let listed = run(points.env_remove("SKEP_HOST").env_remove("DOCKER_HOST"));
        listed
            .out
            .contains("before revision 2 of shop")
            .then_some(())
    });
    retry(&manager, "volume sync shop_data", "manager");
    skep(&manager, "stack rollback --with-data --force shop").ok();
    wait_for_file(&worker, "shop_db", "/v/file", &contents(1));
}
