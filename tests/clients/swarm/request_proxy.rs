//! Tests that any node serves the API: swarm requests sent to a worker, and container operations on
//! a task that runs on another node.

use serde_json::json;
use skep_tests::{Client, Cluster, CmdOutput, Node, until};

/// Script that writes one line each to stdout and stderr, and another on each SIGUSR1.
const LOGGING_SCRIPT: &str = "echo out-$HOSTNAME; echo err-$HOSTNAME >&2; \
     trap 'echo told' USR1; trap exit TERM; while :; do sleep 0.1; done";

/// Starts a manager (0) and a worker (1) with one task each.
fn start_cluster() -> Cluster {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "talk",
        "--replicas",
        "2",
        "--stop-signal",
        "KILL",
        "busybox:latest",
        "sh",
        "-c",
        LOGGING_SCRIPT,
    ];
    // Send the request to the worker.
    cluster[1].docker(&create).ok();
    assert_eq!(cluster.wait_for_tasks(1, "talk", 2, &[]), [0, 1]);
    cluster
}

/// Returns the short name of the task on a node: `talk.1` or `talk.2`.
fn task_on(cluster: &Cluster, number: usize) -> String {
    let name = cluster[number].hostname();
    let filter = format!("node={name}");
    let ps = [
        "service",
        "ps",
        "talk",
        "--format",
        "{{.Name}}",
        "--filter",
        &filter,
    ];
    cluster[number].docker(&ps).ok().to_owned()
}

#[test]
fn a_worker_serves_swarm_api_requests() {
    let cluster = start_cluster();
    let manager = &cluster[0];
    let worker = &cluster[1];
    let output = |node: &Node, args: &[&str]| node.docker(args).ok().to_owned();
    let info = ["info", "--format", "{{.Swarm.ControlAvailable}}"];
    assert_eq!(output(worker, &info), "false");
    for args in [
        &["service", "inspect", "talk"][..],
        &["node", "inspect", "n0", "n1"],
        &["service", "ls"],
        &["swarm", "join-token", "-q", "worker"],
        &[
            "node",
            "ls",
            "--format",
            "{{.Hostname}} {{.Status}} {{.ManagerStatus}}",
        ],
    ] {
        assert_eq!(output(manager, args), output(worker, args), "{args:?}");
    }
    worker
        .docker(&["service", "inspect", "none"])
        .fails_with("no such service: none");
    worker
        .docker(&["service", "create", "--name", "talk", "busybox"])
        .fails_with("name conflicts with an existing object");

    let version = worker.api("GET", "/services/talk", None).json["Version"]["Index"].clone();
    let stale = format!(
        "/services/talk/update?version={}",
        version.as_u64().expect("a number") - 1
    );
    let reply = worker.api("POST", &stale, Some(&json!({"Name": "talk"})));
    assert_eq!(
        (reply.status, reply.json["message"].as_str()),
        (500, Some("update out of sequence"))
    );

    worker
        .docker(&["node", "update", "--label-add", "disk=ssd", "n1"])
        .ok();
    let label = ["node", "inspect", "n1", "--format", "{{.Spec.Labels.disk}}"];
    assert_eq!(output(manager, &label), "ssd");
    check_network_scopes(manager, worker);

    worker.docker(&["service", "rm", "talk"]).ok();
    assert_eq!(output(manager, &["service", "ls", "-q"]), "");
}

/// Checks that a worker lists both its local networks and the swarm's.
fn check_network_scopes(manager: &Node, worker: &Node) {
    worker
        .docker(&["network", "create", "-d", "overlay", "wide"])
        .ok();
    worker.docker(&["network", "create", "near"]).ok();
    let list = ["network", "ls", "--format", "{{.Name}} {{.Scope}}"];
    let names = worker.docker(&list);
    for expected in ["wide swarm", "near local", "bridge local"] {
        assert!(names.lines().contains(&expected), "{names}");
    }
    let id = [
        "network",
        "inspect",
        "wide",
        "--format",
        "{{.Id}} {{.Created}}",
    ];
    assert_eq!(manager.docker(&id).ok(), worker.docker(&id).ok());
    manager
        .docker(&["network", "inspect", "near"])
        .fails_with("not found");
    worker.docker(&["network", "rm", "wide", "near"]).ok();
    manager
        .docker(&["network", "inspect", "wide"])
        .fails_with("not found");
}

#[test]
fn container_commands_work_on_a_task_of_another_node() {
    let cluster = start_cluster();
    for (local, remote) in [(0, 1), (1, 0)] {
        for client in Client::BOTH {
            check_remote_container(&cluster, local, remote, client);
        }
    }
    let name = task_on(&cluster, 1);
    for client in Client::BOTH {
        check_attach(&cluster[0], client, &name);
    }
}

fn check_remote_container(cluster: &Cluster, local: usize, remote: usize, client: Client) {
    let node = &cluster[local];
    let run = |args: &[&str]| node.client(client, args);
    let name = task_on(cluster, remote);
    let name = name.as_str();
    let container = run(&["inspect", "--format", "{{.Id}} {{.Name}}", name]);
    let (id, full) = container.ok().split_once(' ').expect("two words");
    let task = full.rsplit('.').next().expect("a task id");
    let task = matches!(client, Client::Skep).then_some(task);
    for other in [id, &id[..12], full].into_iter().chain(task) {
        let found = run(&[
            "inspect",
            "--type",
            "container",
            "--format",
            "{{.Id}}",
            other,
        ]);
        assert_eq!(found.ok(), id, "by {other}");
    }
    let host = &id[..12];
    assert_eq!(run(&["exec", name, "hostname"]).ok(), host);
    let failed = run(&["exec", name, "sh", "-c", "echo oh >&2; exit 7"]);
    assert_eq!((failed.code, failed.err.trim()), (7, "oh"), "{failed}");
    let echoed =
        node.client_with_input(client, &["exec", "-i", name, "wc", "-c"], &[b'x'; 100_000]);
    assert_eq!(echoed.ok().trim(), "100000");
    let logs = run(&["logs", name]);
    assert_eq!(
        (logs.out.trim(), logs.err.trim()),
        (&*format!("out-{host}"), &*format!("err-{host}")),
        "{logs}"
    );
    assert!(run(&["top", name]).ok().contains("sleep"));
    let stats = [
        "stats",
        "--no-stream",
        "--format",
        "{{.ID}} {{.PIDs}}",
        name,
    ];
    assert!(run(&stats).ok().contains(&id[..12]));
    check_copy(node, client, name);
    run(&["exec", &format!("{name}.none"), "true"]).fails_with("No such container");
}

fn check_attach(node: &Node, client: Client, name: &str) {
    let attach = ["attach", "--no-stdin", "--sig-proxy=false", name];
    let attached = node.spawn_client(client, &attach);
    until("the attached client receives the output", || {
        node.client(client, &["kill", "-s", "USR1", name]).ok();
        attached.output().contains("told").then_some(())
    });
}

fn check_copy(node: &Node, client: Client, name: &str) {
    let file = node.dir().join("sent");
    let content: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
    std::fs::write(&file, &content).expect("written");
    let back = node.dir().join("back");
    let sent = file.display().to_string();
    let got = back.display().to_string();
    let copy = |from: &str, to: &str| node.client(client, &["cp", from, to]);
    copy(&sent, &format!("{name}:/tmp/it")).ok();
    copy(&format!("{name}:/tmp/it"), &got).ok();
    assert!(
        std::fs::read(&back).expect("it came back") == content,
        "the copied file differs"
    );
    std::fs::remove_file(back).expect("removed");
    copy(&format!("{name}:/none"), &got).fails_with("/none");
}

#[test]
fn service_logs_cover_all_nodes_and_name_unavailable_ones() {
    let mut cluster = start_cluster();
    for from in [0, 1] {
        for client in Client::BOTH {
            let logs = cluster[from].client(client, &["service", "logs", "talk"]);
            let streams = sorted_fields(&logs, |line| {
                let (_, text) = line.split_once(" | ").expect("a label");
                text.split_once('-').expect("a host").0
            });
            assert_eq!(streams, ["err", "err", "out", "out"], "{logs}");
            let labels = sorted_fields(&logs, |line| {
                let (label, _) = line.split_once(' ').expect("a label");
                label.split_once('@').expect("a node").1
            });
            assert_eq!(labels, ["n0", "n0", "n1", "n1"], "{logs}");
            let raw =
                cluster[from].client(client, &["service", "logs", "--raw", "-n", "1", "talk"]);
            assert_eq!(raw.lines().len() + raw.err.lines().count(), 2, "{raw}");
        }
    }
    let remote_task = task_on(&cluster, 1);
    let mut follow = cluster[0].client_command(Client::Docker);
    follow.args(["service", "logs", "-f", "--raw", "talk"]);
    let out = std::fs::File::create(cluster[0].dir().join("followed")).expect("a file");
    let mut follow = follow
        .stdout(out)
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("docker runs");
    let followed = |cluster: &Cluster| {
        std::fs::read_to_string(cluster[0].dir().join("followed")).expect("it is there")
    };
    until("the earlier log lines arrive", || {
        (followed(&cluster).matches("out-").count() == 2).then_some(())
    });
    cluster[0]
        .docker(&["kill", "-s", "USR1", &remote_task])
        .ok();
    until("new lines from the other node arrive", || {
        followed(&cluster).contains("told").then_some(())
    });
    follow.kill().expect("it ran");
    follow.wait().expect("it ends");

    let lost = cluster.id_of(1);
    cluster[1].kill_agent();
    let logs = cluster[0].docker(&["service", "logs", "talk"]);
    let missing = format!(
        "incomplete log stream. some logs could not be retrieved for the following reasons: node {lost} is not available"
    );
    assert!(logs.err.contains(&missing), "{logs}");
    assert!(
        logs.out.contains("out-"),
        "available logs are shown: {logs}"
    );
}

fn sorted_fields<'a>(output: &'a CmdOutput, part: impl Fn(&'a str) -> &'a str) -> Vec<&'a str> {
    let mut parts: Vec<&str> = output
        .out
        .lines()
        .chain(output.err.lines())
        .map(part)
        .collect();
    parts.sort_unstable();
    parts
}

#[test]
fn swarm_events_are_visible_on_a_worker() {
    let cluster = Cluster::start(1, 1);
    let worker = &cluster[1];
    let since = worker.run(&["date", "+%s"]).ok().to_owned();
    worker
        .docker(&["network", "create", "-d", "overlay", "wide"])
        .ok();
    worker.docker(&["network", "create", "near"]).ok();
    let until = (since.parse::<u64>().expect("seconds") + 3).to_string();
    let format = "{{.Scope}} {{.Type}} {{.Action}} {{.Actor.Attributes.name}}";
    let events = [
        "events", "--since", &since, "--until", &until, "--format", format,
    ];
    let output = worker.docker(&events);
    for expected in ["swarm network create wide", "local network create near"] {
        assert!(output.lines().contains(&expected), "{output}");
    }
}
