//! Checks that every field in dockerd's API responses exists in skep's, with the same type.
//!
//! dockerd 20.10 and skep get the same setup commands and the same requests, in that dockerd's API
//! version.

use serde_json::Value;
use skep_tests::{CmdOutput, Dockerd, Node, run, until};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// The paths requested after setup.
const PATHS: &[&str] = &[
    "/version",
    "/info",
    "/system/df",
    "/containers/json?all=1&size=1",
    "/containers/cc/json?size=1",
    "/containers/cc/top",
    "/containers/cc/stats?stream=0",
    "/containers/cc/changes",
    "/images/json",
    "/images/busybox/json",
    "/images/busybox/history",
    "/networks/near",
    "/volumes",
    "/volumes/vol",
    "/exec/EXEC/json",
    "/swarm",
    "/nodes",
    "/services?status=true",
    "/services/x",
    "/tasks",
];

/// Fields that dockerd 20.10 has and skep lacks, with the reason.
const MISSING_FIELDS: &[(&str, &str)] = &[
    ("HostConfig.KernelMemory", "Docker has dropped it"),
    ("HostConfig.KernelMemoryTCP", "Docker has dropped it"),
    (".KernelMemory", "Docker has dropped it"),
    (".KernelMemoryTCP", "Docker has dropped it"),
    (
        "GraphDriver.Data.",
        "it is there while the overlay is mounted by the daemon",
    ),
    (
        ".BridgeNfIp6tables",
        "Docker has dropped it: no rule of ours needs it",
    ),
    (
        ".BridgeNfIptables",
        "Docker has dropped it: no rule of ours needs it",
    ),
    (
        "Commit.Expected",
        "Docker has dropped it: there is no other program",
    ),
    (
        ".Runtimes.",
        "there is one runtime, and it is in the binary",
    ),
    (
        ".RegistryConfig.",
        "Docker has dropped a part of it, and there is no registry",
    ),
    (".BuilderSize", "Docker has dropped it: nothing is built"),
    ("memory_stats.stats.", "they are the kernel's"),
    (".NetworksAttachments[].Network.", "it is named by its id"),
    (".IPAMConfig.IPv4Address", "the address was not asked for"),
    (".DNSConfig", "dockerd writes an empty one"),
];

/// Fields that are maps with arbitrary keys.
const MAP_FIELDS: &[&str] = &[
    ".Labels",
    ".Networks",
    ".Ports",
    ".Containers",
    ".Options",
    ".networks",
    ".Volumes",
];

#[test]
fn responses_have_all_fields_of_dockerd() {
    let node = Node::start("one");
    let peer = Dockerd::start();
    node.load("busybox");
    peer.load("busybox");
    let ours = |args: &[&str]| node.docker(args);
    let theirs = |args: &[&str]| peer.docker(args);
    let exec = [create_objects(&ours), create_objects(&theirs)];
    let mut mismatches = Vec::new();
    for path in PATHS {
        let fields =
            |socket: &Path, exec: &str| field_types(&get_json(socket, &path.replace("EXEC", exec)));
        let ours = fields(&node.socket(), &exec[0]);
        let theirs = fields(&peer.socket(), &exec[1]);
        for (name, kind) in theirs {
            let is_excused = MISSING_FIELDS.iter().any(|(part, _)| name.contains(part));
            match ours.get(&name) {
                None if !is_excused => mismatches.push(format!("{path}: {name} is missing")),
                // Docker itself writes an empty list as either `null` or `[]`.
                Some(other) if *other != kind && *other != "null" && kind != "null" => {
                    mismatches.push(format!("{path}: {name} is {other}, not {kind}"));
                }
                _ => {}
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Creates all objects that the requests refer to. Returns the ID of an exec.
fn create_objects(docker: &dyn Fn(&[&str]) -> CmdOutput) -> String {
    docker(&["network", "create", "--label", "a=b", "near"]).ok();
    docker(&["volume", "create", "--label", "a=b", "vol"]).ok();
    let args = [
        "run",
        "-d",
        "--name",
        "cc",
        "--network",
        "near",
        "-p",
        "8080:80",
        "-v",
        "vol:/v",
        "--memory",
        "64m",
        "--label",
        "a=b",
        "--health-cmd",
        "true",
        "--health-interval",
        "1s",
        "--restart",
        "on-failure:3",
        "busybox",
        "sh",
        "-c",
        "echo > /file; dd if=/dev/zero of=/v/file bs=4k count=1 oflag=direct; exec sleep 1d",
    ];
    // The write bypasses the page cache so that it shows in the I/O statistics.
    docker(&args).ok();
    docker(&["exec", "cc", "true"]).ok();
    // Health probes have their own execs. This one keeps running while it is inspected.
    docker(&["exec", "-d", "cc", "sleep", "1d"]).ok();
    let ids = [
        "inspect",
        "--format",
        "{{range .ExecIDs}}{{.}} {{end}}",
        "cc",
    ];
    let exec = until("the exec runs", || {
        let ids = docker(&ids);
        let first = ids.ok().split(' ').next().unwrap_or_default().to_owned();
        (first.len() == 64).then_some(first)
    });
    create_service(docker);
    exec
}

fn create_service(docker: &dyn Fn(&[&str]) -> CmdOutput) {
    docker(&["swarm", "init", "--advertise-addr", "eth0"]).ok();
    let args = [
        "service",
        "create",
        "-d",
        "--name",
        "x",
        "-p",
        "8000:80",
        "--limit-memory",
        "64m",
        "--mount",
        "type=volume,source=vol,target=/v",
        "--restart-condition",
        "any",
        "--env",
        "A=1",
        "busybox",
        "sleep",
        "1d",
    ];
    docker(&args).ok();
    skep_tests::within(std::time::Duration::from_secs(90), "the task runs", || {
        let list = docker(&["service", "ls", "--format", "{{.Replicas}}"]);
        (list.ok() == "1/1").then_some(())
    });
}

fn get_json(socket: &Path, path: &str) -> Value {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--max-time", "30", "--unix-socket"])
        .arg(socket);
    let output = run(curl.arg(format!("http://x/v1.41{path}")));
    serde_json::from_str(output.ok()).unwrap_or_else(|error| panic!("{path}: {error}: {output}"))
}

/// Maps the path of each field to its type. The first element of a list or map represents all of
/// them.
fn field_types(value: &Value) -> BTreeMap<String, &'static str> {
    let mut types = BTreeMap::new();
    collect_field_types(value, "", &mut types);
    types
}

fn collect_field_types(value: &Value, prefix: &str, types: &mut BTreeMap<String, &'static str>) {
    match value {
        Value::Object(map) if MAP_FIELDS.iter().any(|name| prefix.ends_with(name)) => {
            for inner in map.values().take(1) {
                collect_field_types(inner, &format!("{prefix}.*"), types);
            }
        }
        Value::Object(map) => {
            for (name, inner) in map {
                let path = format!("{prefix}.{name}");
                collect_field_types(inner, &path, types);
                types.insert(path, json_type(inner));
            }
        }
        Value::Array(list) => {
            for inner in list.iter().take(1) {
                collect_field_types(inner, &format!("{prefix}[]"), types);
            }
        }
        _ => {}
    }
}

fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    }
}
