//! Checks that no request can crash a manager with 512 MB of memory.

use serde_json::{Value, json};
use skep_tests::{Lan, Node, until};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

/// A manager whose agent is in a memory cgroup of 512 MB.
fn small_manager() -> Node {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "small");
    let (root, file) = if Path::new("/sys/fs/cgroup/memory").is_dir() {
        ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
    } else {
        ("/sys/fs/cgroup", "memory.max")
    };
    let parent = Path::new(root).join(node.cgroup());
    let group = parent.join("agent");
    fs::create_dir_all(&group).unwrap();
    if file == "memory.max" {
        fs::write(parent.join("cgroup.subtree_control"), "+memory").unwrap();
    }
    fs::write(group.join(file), (512 << 20).to_string()).unwrap();
    node.set_private_mounts(&format!("echo $$ > {}/cgroup.procs", group.display()));
    node.start_agent();
    node.skep(&["swarm", "init"]).ok();
    node
}

/// A service that no node can run.
fn unschedulable_spec(name: &str, replicas: u64, container: Value) -> Value {
    let mut spec = json!({
        "Name": name,
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": container, "Placement": {"Constraints": ["node.hostname==none"]}},
    });
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("busybox");
    spec
}

/// A global service of 5 kB whose environment expands to 840 MB.
fn template_bomb() -> Value {
    let bomb = r#"{{range .Service.Labels}}{{range 14000}}{{printf "%1000s" ""}}{{end}}{{end}}"#;
    let env: Vec<String> = (0..60).map(|n| format!("A{n}={bomb}")).collect();
    json!({
        "Name": "bomb",
        "Labels": {"a": "b"},
        "Mode": {"Global": {}},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Env": env}},
    })
}

#[track_caller]
fn assert_limit_error(node: &Node, path: &str, body: &str, limit: &str) {
    let reply = node.api_text("POST", path, Some(body));
    let message = reply.json["message"].as_str().unwrap_or_default();
    assert!(
        reply.status == 400 && message.contains(&format!("limit \"{limit}\"")),
        "{} {message:.400}",
        reply.status
    );
}

fn peak_mib(node: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.agent_pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.unwrap()
        .trim_end_matches("kB")
        .trim()
        .parse::<u64>()
        .unwrap()
        >> 10
}

#[test]
fn costly_requests_are_rejected_with_the_name_of_the_limit() {
    let node = small_manager();
    let create = "/services/create";
    let many = unschedulable_spec("many", 100_000, json!({}));
    assert_limit_error(&node, create, &many.to_string(), "replicas in a swarm");

    assert_limit_error(&node, create, &template_bomb().to_string(), "template work");

    let values = format!(r#"{{"X":[{}0]}}"#, r#"{"a":0},"#.repeat(500_000));
    assert_limit_error(&node, "/containers/create", &values, "values in a request");
    let mounts = format!(
        r#"{{"TaskTemplate":{{"ContainerSpec":{{"Mounts":[{}{{}}]}}}}}}"#,
        "{},".repeat(1_390_000)
    );
    assert_limit_error(&node, create, &mounts, "values in a request");

    let ports = (1..=20_000).map(|port| json!({"TargetPort": port, "PublishedPort": port}));
    let mut published = unschedulable_spec("ports", 1, json!({}));
    published["EndpointSpec"] = json!({"Ports": ports.collect::<Vec<_>>()});
    assert_limit_error(
        &node,
        create,
        &published.to_string(),
        "published ports of a service",
    );

    let network = json!({"Name": "big", "Driver": "overlay", "Labels": {"a": "x".repeat(2 << 20)}});
    assert_limit_error(
        &node,
        "/networks/create",
        &network.to_string(),
        "spec of a network",
    );
    assert_eq!(node.skep(&["service", "ls", "-q"]).ok(), "");
    assert!(peak_mib(&node) < 256, "{} MiB", peak_mib(&node));
}

#[test]
fn large_specs_fill_a_swarm_to_its_limit_and_can_be_listed_and_removed() {
    let mut node = small_manager();
    let large = |name: &str, replicas| {
        unschedulable_spec(
            name,
            replicas,
            json!({"Labels": {"a": "x".repeat(1 << 20)}}),
        )
    };
    assert_eq!(
        node.api("POST", "/services/create", Some(&large("first", 300)))
            .status,
        201
    );
    // The list takes 300 MB, which the agent must not hold at once.
    until("all tasks are listed", || {
        let mut socket = UnixStream::connect(node.socket()).unwrap();
        socket.write_all(b"GET /tasks HTTP/1.0\r\n\r\n").unwrap();
        let bytes = std::io::copy(&mut socket, &mut std::io::sink()).unwrap();
        (bytes > 300 << 20).then_some(())
    });
    let error = (0..40).find_map(|n| {
        let reply = node.api(
            "POST",
            "/services/create",
            Some(&large(&format!("s{n}"), 0)),
        );
        (reply.status != 201).then_some(reply.text)
    });
    assert!(
        error
            .expect("40 MB are too much")
            .contains("specs in a swarm")
    );
    assert!(peak_mib(&node) < 384, "{} MiB", peak_mib(&node));

    node.kill_agent();
    node.start_agent();
    node.skep(&["service", "scale", "-d", "first=1"]).ok();
    node.skep(&["service", "rm", "first"]).ok();
}

#[test]
fn a_node_takes_no_more_tasks_than_its_memory_holds() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "tiny");
    // Enough memory for 8 tasks on the node and 768 in the swarm.
    node.set_flags(&["--label", "skep.memory=12m"]);
    node.start_agent();
    node.skep(&["swarm", "init"]).ok();
    node.load("busybox");
    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "many",
        "--replicas",
        "700",
    ];
    node.skep(
        &[
            &create[..],
            &["--stop-signal", "KILL", "busybox", "sleep", "1d"],
        ]
        .concat(),
    )
    .ok();
    until("8 run and the others say why they wait", || {
        let replicas = node.skep(&["service", "ls", "--format", "{{.Replicas}}"]);
        let tasks = node.skep(&["service", "ps", "--no-trunc", "many"]);
        (replicas.ok() == "8/700" && tasks.ok().contains("tasks on a node")).then_some(())
    });
    assert_eq!(node.skep(&["ps", "-aq"]).lines().len(), 8);
    node.skep(&["service", "rm", "many"]).ok();
}

#[test]
fn streams_beyond_the_limit_are_refused_and_short_requests_served() {
    let node = Node::start("one");
    let follow = || {
        let mut socket = UnixStream::connect(node.socket()).unwrap();
        socket
            .write_all(b"GET /events HTTP/1.1\r\nHost: skep\r\n\r\n")
            .unwrap();
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        (socket, status.ends_with(b"200"))
    };
    let streams: Vec<_> = (0..520).map(|_| follow()).collect();
    assert_eq!(
        streams.iter().filter(|(_, is_served)| *is_served).count(),
        512
    );
    assert_eq!(node.api("GET", "/_ping", None).status, 200);
    assert_eq!(node.api("GET", "/events", None).status, 503);
    assert!(node.log().contains("limit \"API connections\""));
}

#[test]
fn extends_cannot_exhaust_the_clients_stack_or_memory() {
    let node = Node::prepare(&Arc::new(Lan::new()), "desk");
    let file = node.dir().join("stack.yml");
    let config = |base: &str, count: usize, parent: fn(usize) -> usize| {
        let others = (1..count).map(|n| format!("  s{n}: {{extends: s{}}}\n", parent(n)));
        let text = format!("services:\n  s0: {base}\n{}", others.collect::<String>());
        fs::write(&file, text).unwrap();
        node.skep(&["stack", "config", "-c", file.to_str().unwrap()])
    };
    config("{image: web}", 100, |n| n - 1).ok();
    config("{image: web}", 20_000, |n| n - 1).fails_with("limit \"chain of extends\"");
    let large = format!("{{image: web, hostname: {}}}", "x".repeat(500_000));
    config(&large, 10_000, |_| 0).fails_with("limit \"copied by extends\"");
    let variables: Vec<_> = (0..10_000).map(|n| format!("V{n}=x")).collect();
    let many = format!("{{image: web, environment: [{}]}}", variables.join(","));
    config(&many, 100, |_| 0).fails_with("limit \"copied by extends\"");
    fs::write(node.dir().join("many.env"), variables.join("\n")).unwrap();
    config("{image: web, env_file: many.env}", 100, |_| 0).fails_with("limit \"copied by env_file");
}
