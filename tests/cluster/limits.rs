//! Checks that no request can crash a manager with 512 MB of memory.

use serde_json::{Value, json};
use skep_tests::{Board, Lan, skep, until};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

/// A manager whose agent is in a memory cgroup of 512 MB.
pub(crate) fn small_manager(binary: &Path) -> Board {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "small");
    board.use_binary(binary);
    let (root, file) = match Path::new("/sys/fs/cgroup/memory").is_dir() {
        true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        false => ("/sys/fs/cgroup", "memory.max"),
    };
    let parent = Path::new(root).join(board.cgroup());
    let group = parent.join("agent");
    fs::create_dir_all(&group).unwrap();
    if file == "memory.max" {
        fs::write(parent.join("cgroup.subtree_control"), "+memory").unwrap();
    }
    fs::write(group.join(file), (512 << 20).to_string()).unwrap();
    board.own_mounts(&format!("echo $$ > {}/cgroup.procs", group.display()));
    board.start_agent();
    board.skep(&["swarm", "init"]).ok();
    board
}

/// A service that no node can run.
fn unplaceable(name: &str, replicas: u64, container: Value) -> Value {
    let mut spec = json!({
        "Name": name,
        "Mode": {"Replicated": {"Replicas": replicas}},
        "TaskTemplate": {"ContainerSpec": container, "Placement": {"Constraints": ["node.hostname==none"]}},
    });
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("busybox");
    spec
}

/// A global service of 5 kB whose environment expands to 840 MB.
pub(crate) fn template_bomb() -> Value {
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
fn refuses(board: &Board, path: &str, body: &str, limit: &str) {
    let reply = board.api_text("POST", path, Some(body));
    let message = reply.json["message"].as_str().unwrap_or_default();
    assert!(
        reply.status == 400 && message.contains(&format!("limit \"{limit}\"")),
        "{} {message:.400}",
        reply.status
    );
}

fn peak_mib(board: &Board) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", board.agent_pid())).unwrap();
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
    let board = small_manager(&skep());
    let create = "/services/create";
    let many = unplaceable("many", 100_000, json!({}));
    refuses(&board, create, &many.to_string(), "replicas in a swarm");

    refuses(
        &board,
        create,
        &template_bomb().to_string(),
        "template work",
    );

    let values = format!(r#"{{"X":[{}0]}}"#, r#"{"a":0},"#.repeat(500_000));
    refuses(&board, "/containers/create", &values, "values in a request");
    let mounts = format!(
        r#"{{"TaskTemplate":{{"ContainerSpec":{{"Mounts":[{}{{}}]}}}}}}"#,
        "{},".repeat(1_390_000)
    );
    refuses(&board, create, &mounts, "values in a request");

    let ports = (1..=20_000).map(|port| json!({"TargetPort": port, "PublishedPort": port}));
    let mut published = unplaceable("ports", 1, json!({}));
    published["EndpointSpec"] = json!({"Ports": Vec::from_iter(ports)});
    refuses(
        &board,
        create,
        &published.to_string(),
        "published ports of a service",
    );

    let network = json!({"Name": "big", "Driver": "overlay", "Labels": {"a": "x".repeat(2 << 20)}});
    refuses(
        &board,
        "/networks/create",
        &network.to_string(),
        "spec of a network",
    );
    assert_eq!(board.skep(&["service", "ls", "-q"]).ok(), "");
    assert!(peak_mib(&board) < 256, "{} MiB", peak_mib(&board));
}

#[test]
fn large_specs_fill_a_swarm_to_its_limit_and_can_be_listed_and_removed() {
    let mut board = small_manager(&skep());
    let large = |name: &str, replicas| {
        unplaceable(
            name,
            replicas,
            json!({"Labels": {"a": "x".repeat(1 << 20)}}),
        )
    };
    assert_eq!(
        board
            .api("POST", "/services/create", Some(&large("first", 300)))
            .status,
        201
    );
    // The list takes 300 MB, which the agent must not hold at once.
    until("all tasks are listed", || {
        let mut socket = UnixStream::connect(board.socket()).unwrap();
        socket.write_all(b"GET /tasks HTTP/1.0\r\n\r\n").unwrap();
        let bytes = std::io::copy(&mut socket, &mut std::io::sink()).unwrap();
        (bytes > 300 << 20).then_some(())
    });
    let refusal = (0..40).find_map(|n| {
        let reply = board.api(
            "POST",
            "/services/create",
            Some(&large(&format!("s{n}"), 0)),
        );
        (reply.status != 201).then_some(reply.text)
    });
    assert!(
        refusal
            .expect("40 MB are too much")
            .contains("specs in a swarm")
    );
    assert!(peak_mib(&board) < 384, "{} MiB", peak_mib(&board));

    board.kill_agent();
    board.start_agent();
    board.skep(&["service", "scale", "-d", "first=1"]).ok();
    board.skep(&["service", "rm", "first"]).ok();
}

#[test]
fn a_node_takes_no_more_tasks_than_its_memory_holds() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "tiny");
    // Enough memory for 8 tasks on the node and 768 in the swarm.
    board.flags(&["--label", "skep.memory=12m"]);
    board.start_agent();
    board.skep(&["swarm", "init"]).ok();
    board.load("busybox");
    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "many",
        "--replicas",
        "700",
    ];
    board
        .skep(
            &[
                &create[..],
                &["--stop-signal", "KILL", "busybox", "sleep", "1d"],
            ]
            .concat(),
        )
        .ok();
    until("8 run and the others say why they wait", || {
        let replicas = board.skep(&["service", "ls", "--format", "{{.Replicas}}"]);
        let tasks = board.skep(&["service", "ps", "--no-trunc", "many"]);
        (replicas.ok() == "8/700" && tasks.ok().contains("tasks on a node")).then_some(())
    });
    assert_eq!(board.skep(&["ps", "-aq"]).lines().len(), 8);
    board.skep(&["service", "rm", "many"]).ok();
}

#[test]
fn streams_beyond_the_limit_are_refused_and_short_requests_served() {
    let board = Board::start("one");
    let follow = || {
        let mut socket = UnixStream::connect(board.socket()).unwrap();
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
    assert_eq!(board.api("GET", "/_ping", None).status, 200);
    assert_eq!(board.api("GET", "/events", None).status, 503);
    assert!(board.log().contains("limit \"API connections\""));
}

#[test]
fn extends_cannot_exhaust_the_clients_stack_or_memory() {
    let board = Board::prepare(&Arc::new(Lan::new()), "desk");
    let file = board.folder().join("stack.yml");
    let config = |base: &str, count: usize, parent: fn(usize) -> usize| {
        let others = (1..count).map(|n| format!("  s{n}: {{extends: s{}}}\n", parent(n)));
        let text = format!("services:\n  s0: {base}\n{}", String::from_iter(others));
        fs::write(&file, text).unwrap();
        board.skep(&["stack", "config", "-c", file.to_str().unwrap()])
    };
    config("{image: web}", 100, |n| n - 1).ok();
    config("{image: web}", 20_000, |n| n - 1).refuses("limit \"chain of extends\"");
    let large = format!("{{image: web, hostname: {}}}", "x".repeat(500_000));
    config(&large, 10_000, |_| 0).refuses("limit \"copied by extends\"");
}
