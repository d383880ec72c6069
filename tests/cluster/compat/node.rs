//! Starts the agent on data directories of format 1, and checks the names of
//! the files and metrics that it produces.

use super::{BUSYBOX, copy, data, import_image, pack, skep, unpack, wait_for_file, without_ids};
use serde_json::{Map, Value, json};
use skep_tests::{Lan, Node, run, until};
use std::fs;
use std::process::Command;
use std::sync::Arc;

/// A manager's data directory after a power cut, as `plain` and, with autolock,
/// as `locked`.
const FIXTURE: &str = "format1/node.tar.xz";
const METRICS: &str = "127.0.0.1:9323";

fn new_node() -> Node {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "fixture");
    node.set_flags(&["--metrics-addr", METRICS]);
    node
}

/// Starts the agent and creates one object of each kind that a node stores.
fn populate(node: &mut Node) {
    node.start_agent();
    import_image(node, 1);
    let directory = node.dir();
    fs::write(directory.join("password"), "hunter2").unwrap();
    fs::write(directory.join("page"), "slot {{.Task.Slot}}").unwrap();
    let dir = directory.display();
    let busybox = format!("-v {BUSYBOX}:{BUSYBOX}:ro");
    for command in [
        // The certificates must outlive the fixture.
        "swarm init --cert-expiry 170000h --snapshot-interval 8 --max-snapshots 1 \
         --task-history-limit 3 --default-addr-pool 10.40.0.0/16",
        "node update --label-add rack=3 fixture",
        "tag app:1 registry.test/team/app:stable",
        "volume create --label owner=test store",
        "network create --subnet 172.30.7.0/24 --label owner=test local",
        "network create -d overlay --attachable --opt encrypted --label owner=test front",
        &format!("secret create --label skep.rotate=true password {dir}/password"),
        &format!("config create --template-driver golang page {dir}/page"),
        &format!(
            "service create -d --name web --network front -p 8080:80 -e MODE=test \
             --secret password --config source=page,target=/page \
             --mount type=bind,source={BUSYBOX},target={BUSYBOX},readonly \
             --mount type=volume,source=store,target=/store --constraint node.labels.rack==3 \
             --limit-memory 64m --restart-delay 0s --update-order start-first \
             --label skep.balance=local --label skep.reschedule-after=10m \
             app:1 {BUSYBOX} sleep 1d"
        ),
        "service update -d --label-add revision=2 web",
        &format!(
            "service create -d --name scaled --label skep.autoscale.min=1 \
             --label skep.autoscale.max=3 --label skep.autoscale.cpu=60 \
             --label skep.autoscale.rps=100 --constraint node.labels.rack==4 app:1 {BUSYBOX}"
        ),
        &format!(
            "service create -d --name yearly --mode replicated-job --label skep.schedule=@yearly \
             --label skep.schedule.zone=Europe/Berlin --constraint node.labels.rack==4 \
             app:1 {BUSYBOX}"
        ),
        &format!(
            "run -d --name daemon --restart always --network local --network-alias alias \
             -p 8081:80 --cap-drop NET_RAW {busybox} app:1 {BUSYBOX} sleep 1d"
        ),
    ] {
        let output = skep(node, command);
        assert!(
            output.code == 0 && !output.err.contains("has no effect"),
            "{output}"
        );
    }
    let run = format!("run --name exited -v store:/store {busybox} app:1 {BUSYBOX} sh -c");
    let script = "echo out; echo err >&2; echo kept >/store/file; echo new >/added; exit 3";
    let arguments: Vec<&str> = run.split_whitespace().chain([script]).collect();
    node.skep(&arguments).exits(3);
    wait_for_file(node, "web", "/page", "slot 1");
}

/// Returns the state that the API reports, without the fields that depend on the host or change at
/// a restart.
fn state(node: &Node) -> Value {
    let container = "Id Created Path Args Image Name Config HostConfig";
    let mut state = Map::new();
    for (path, fields) in [
        (
            "/swarm",
            "ID CreatedAt Spec JoinTokens TLSInfo DefaultAddrPool SubnetSize DataPathPort",
        ),
        ("/nodes/fixture", "ID CreatedAt Spec"),
        ("/services/web", "ID CreatedAt Spec PreviousSpec Endpoint"),
        ("/services/scaled", "ID CreatedAt Spec"),
        ("/services/yearly", "ID CreatedAt Spec"),
        ("/secrets/password", "ID Version CreatedAt UpdatedAt Spec"),
        ("/configs/page", "ID Version CreatedAt UpdatedAt Spec"),
        (
            "/networks/front",
            "Id Created Scope Driver IPAM Attachable Options Labels",
        ),
        (
            "/networks/local",
            "Id Created Scope Driver IPAM Options Labels",
        ),
        ("/volumes/store", "Name CreatedAt Driver Labels Options"),
        (
            "/images/app:1/json",
            "Id RepoTags RepoDigests Created Config RootFS Size Metadata",
        ),
        ("/containers/daemon/json", container),
        ("/containers/exited/json", &format!("{container} State")),
        ("/info", "ID"),
    ] {
        let reply = node.api("GET", path, None);
        assert_eq!(reply.status, 200, "{path}: {}", reply.text);
        for field in fields.split(' ') {
            state.insert(format!("{path} {field}"), reply.json[field].clone());
        }
    }
    let logs = skep(node, "logs --timestamps exited");
    state.insert("logs".into(), json!([logs.out, logs.err]));
    Value::Object(state)
}

fn record() {
    let mut node = new_node();
    populate(&mut node);
    skep_compat::value("node", &state(&node));
    let has_snapshot = node.data_dir().join("consensus/log.1").exists();
    assert!(has_snapshot, "the Raft log must contain a snapshot");
    let output = node.dir().join("fixture");
    fs::create_dir(&output).unwrap();
    node.power_off();
    copy(&node.data_dir(), &output.join("plain"));

    node.power_on();
    until("autolock is enabled", || {
        (skep(&node, "swarm update --autolock=true").code == 0).then_some(())
    });
    let key = skep(&node, "swarm unlock-key -q");
    fs::write(output.join("unlock-key"), key.ok()).unwrap();
    node.power_off();
    copy(&node.data_dir(), &output.join("locked"));
    pack(&output, FIXTURE);
}

/// Starts an agent on one of the fixture's data directories.
fn restore(name: &str) -> Node {
    let mut node = new_node();
    let directory = node.dir().join("fixture");
    unpack(FIXTURE, &directory);
    copy(&directory.join(name), &node.data_dir());
    node.start_agent();
    node
}

fn check_workloads(node: &Node) {
    for (path, content) in [
        ("/data", data(1).as_str()),
        ("/page", "slot 1"),
        ("/run/secrets/password", "hunter2"),
        ("/store/file", "kept"),
    ] {
        wait_for_file(node, "web", path, content);
    }
    until("the container with a restart policy runs", || {
        (skep(node, &format!("exec daemon {BUSYBOX} true")).code == 0).then_some(())
    });
    assert!(skep(node, "diff exited").lines().contains(&"A /added"));
    assert!(!node.log().contains("damaged"), "{}", node.log());
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn released_data_directories_open_with_all_their_state() {
    if skep_compat::should_record(FIXTURE) {
        record();
    }
    let node = restore("plain");
    check_workloads(&node);
    skep_compat::value("node", &state(&node));
    skep(&node, "service update -d --label-add revision=3 web").ok();

    let node = restore("locked");
    assert_eq!(node.info("{{.Swarm.LocalNodeState}}"), "locked");
    let key = fs::read(node.dir().join("fixture/unlock-key")).unwrap();
    let unlock = ["swarm", "unlock"];
    node.client_with_input(skep_tests::Client::Skep, &unlock, &key)
        .ok();
    check_workloads(&node);
}

/// An upgraded agent finds running containers by the names in the run
/// directory, and dashboards select metrics by name and label.
#[test]
fn released_run_files_and_metrics_remain() {
    let mut node = new_node();
    // The agent notes that it turned forwarding on. The namespace may have inherited either value.
    node.run(&["sysctl", "net.ipv4.ip_forward=0"]).ok();
    populate(&mut node);

    let mut find = Command::new("find");
    find.arg(node.run_dir())
        .args(["-xdev", "-not", "-type", "d", "-not", "-name", "*.new"]);
    // The first has a hash of the path in its name; the others are libcontainer's.
    find.args(["-not", "-name", ".api-*", "-not", "-path", "*/state/*"]);
    let files = run(find.args(["-printf", "%P\\n"]));
    skep_compat::names("run-files", files.ok().lines().map(without_ids));

    let page = node.run(&["curl", "-sS", &format!("http://{METRICS}/metrics")]);
    let mut names = Vec::new();
    for sample in page.ok().lines().filter(|line| !line.starts_with('#')) {
        let (name, rest) = sample.split_once(['{', ' ']).unwrap();
        let labels = rest.split("\",").filter_map(|pair| pair.split_once("=\""));
        names.extend(labels.map(|(label, _)| format!("{name} {label}")));
        names.push(name.to_owned());
    }
    skep_compat::names("metrics", names);
}
