//! Checks that bad input yields Docker's error messages and status codes, and leaves no partial
//! state.

use serde_json::json;
use skep_tests::{Client, Lan, Node, sample_for, until, within};
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// An HTTP server that occupies a host port, as sshd or a web server would. The client closes
/// first, so no TIME_WAIT socket remains on the node.
const SERVER: &str = r#"
    use Socket;
    socket(S, PF_INET, SOCK_STREAM, 0) && setsockopt(S, SOL_SOCKET, SO_REUSEADDR, 1)
        && bind(S, sockaddr_in($ARGV[0], INADDR_ANY)) && listen(S, 9) or die $!;
    while (accept(C, S)) {
        while (<C>) { last if /^\r?\n/ }
        syswrite(C, "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nthe board");
        1 while <C>;
        close(C);
    }"#;

/// Timeout for a service to take over a port, which happens a minute after the host process exits.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(150);

/// Waits until no container, task directory, network namespace or veth is left.
fn wait_until_clean(node: &Node) {
    until("no container is left", || {
        node.docker(&["ps", "-aq"]).lines().is_empty().then_some(())
    });
    let count = |dir: &str| std::fs::read_dir(node.data_dir().join(dir)).map_or(0, Iterator::count);
    until("no task directory is left", || {
        (count("tasks") == 0).then_some(())
    });
    // Kernel state is cleaned up asynchronously, shortly after the response.
    until("no network namespace and no veth is left", || {
        let netns = std::fs::read_dir(node.run_dir().join("netns")).map_or(0, Iterator::count);
        let links = node.run(&["ip", "-brief", "link", "show", "type", "veth"]);
        let is_uplink = |line: &&str| line.starts_with("eth0");
        (netns == 0 && links.lines().iter().all(is_uplink)).then_some(())
    });
}

#[test]
fn unknown_objects_and_invalid_flags_are_rejected() {
    let node = Node::start("one");
    for destination in ["nosuch:/", "nosuch:/tmp/", "nosuch:/tmp/name"] {
        node.skep(&["cp", "/etc/passwd", destination])
            .exits(1)
            .fails_with("No such container: nosuch");
    }
    for client in Client::BOTH {
        let cli = |args: &[&str]| node.client(client, args);
        let run = cli(&["run", "--rm", "nosuch:1"]);
        run.exits(125)
            .fails_with("Unable to find image 'nosuch:1' locally");
        cli(&["rm", "nosuch"])
            .exits(1)
            .fails_with("No such container: nosuch");
        cli(&["start", "nosuch"])
            .exits(1)
            .fails_with("No such container: nosuch");
        cli(&["logs", "nosuch"])
            .exits(1)
            .fails_with("No such container: nosuch");
        cli(&["exec", "nosuch", "true"])
            .exits(1)
            .fails_with("No such container: nosuch");
        cli(&["rmi", "nosuch"])
            .exits(1)
            .fails_with("No such image: nosuch:latest");
        cli(&["volume", "rm", "nosuch"])
            .exits(1)
            .fails_with("no such volume");
        cli(&["network", "rm", "nosuch"])
            .exits(1)
            .fails_with("network nosuch not found");
        cli(&["inspect", "nosuch"])
            .exits(1)
            .fails_with("o such object: nosuch");
        cli(&["run", "--nosuch", "x"])
            .exits(125)
            .fails_with("unknown flag: --nosuch");
        cli(&["service", "nosuch"]).fails();
        cli(&["run"]).fails();
        cli(&["run", "--memory", "much", "busybox"])
            .exits(125)
            .fails_with("invalid argument \"much\" for \"-m, --memory\" flag");
        cli(&["run", "-p", "99999:1", "busybox"])
            .exits(125)
            .fails_with("99999");
        cli(&["run", "--restart", "sometimes", "busybox"])
            .exits(125)
            .fails_with("sometimes");
    }
    wait_until_clean(&node);
}

#[test]
fn malformed_api_requests_get_docker_status_codes() {
    let node = Node::start("one");
    for (method, path, body, status) in [
        ("POST", "/containers/create", "{", 400),
        ("POST", "/containers/create", "", 400),
        ("POST", "/containers/create", "[]", 400),
        (
            "POST",
            "/containers/create",
            "{\"Cmd\": 7, \"Image\": \"x\"}",
            400,
        ),
        (
            "POST",
            "/containers/create?name=a/b",
            "{\"Image\": \"busybox\"}",
            400,
        ),
        ("POST", "/swarm/init", "{\"ListenAddr\": 7}", 400),
        ("POST", "/services/create", "{}", 503),
    ] {
        let reply = node.api_text(method, path, Some(body));
        assert_eq!(
            reply.status, status,
            "{method} {path} {body}: {}",
            reply.text
        );
        assert!(reply.json["message"].is_string(), "{}", reply.text);
    }
    for (method, path, status) in [
        ("GET", "/nosuch", 404),
        ("GET", "/v1.99/info", 400),
        ("GET", "/containers/json?filters=nonsense", 400),
        (
            "GET",
            "/containers/json?filters=%7B%22nosuch%22%3A%5B%22x%22%5D%7D",
            400,
        ),
        ("GET", "/services", 503),
        ("GET", "/images/nosuch/json", 404),
        ("GET", "/containers/..%2f..%2fetc/json", 404),
    ] {
        let reply = node.api(method, path, None);
        assert_eq!(reply.status, status, "{method} {path}: {}", reply.text);
        assert!(reply.json["message"].is_string(), "{}", reply.text);
    }
    // Go accepts unescaped JSON in a URL, and many scripts rely on that.
    let quoted = "/containers/json?filters={\"status\":[\"running\"]}";
    assert_eq!(node.api("GET", quoted, None).status, 200);
    let early = node.api("GET", "/services", None);
    assert_eq!(
        early.json["message"],
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    );
    wait_until_clean(&node);
}

#[test]
fn port_conflict_error_names_the_owner() {
    let node = Node::start("one");
    node.load("web1");
    node.docker(&["run", "-d", "--name", "first", "-p", "8000:8000", "web:1"])
        .ok();
    let second = node.docker(&["run", "-d", "--name", "second", "-p", "8000:8000", "web:1"]);
    second
        .exits(125)
        .fails_with("Bind for 0.0.0.0:8000 failed: port is already allocated");
    assert_eq!(
        node.docker(&["inspect", "second", "-f", "{{.State.Status}}"])
            .ok(),
        "created"
    );
    assert_eq!(
        node.http_get(8000).ok(),
        "web 1",
        "the first is undisturbed"
    );
    node.docker(&["rm", "second"]).ok();

    node.docker(&["swarm", "init"]).ok();
    let create = |name: &str, port: &str| {
        node.docker(&[
            "service",
            "create",
            "-d",
            "--replicas=0",
            "--restart-condition",
            "none",
            "--name",
            name,
            "-p",
            port,
            "web:1",
        ])
    };
    let at_host = "mode=host,published=8000,target=8000";
    for port in ["8000:8000", at_host] {
        create("z", port)
            .fails_with("port 8000/tcp is already in use on node one by container first");
    }
    // The port is free when the service is created, but taken by the time it has a task.
    node.docker(&["stop", "-t", "0", "first"]).ok();
    create("z", at_host).ok();
    node.docker(&["start", "first"]).ok();
    node.docker(&["service", "scale", "-d", "z=1"]).ok();
    until("the task says who has its port", || {
        let ps = ["service", "ps", "z", "--no-trunc", "--format", "{{.Error}}"];
        let reason = "port is already allocated to container ";
        node.docker(&ps).ok().contains(reason).then_some(())
    });
    node.docker(&["service", "rm", "z"]).ok();
    node.docker(&["rm", "-f", "first"]).ok();

    create("x", "8000:8000").ok();
    create("y", "8000:8000").fails_with("port '8000' is already in use by service 'x' (");
    assert_eq!(node.docker(&["service", "ls", "-q"]).lines().len(), 1);
    node.docker(&["service", "rm", "x"]).ok();
    wait_until_clean(&node);
}

/// Otherwise publishing port 22 could lock out an operator who has only ssh access.
#[test]
fn host_process_keeps_its_port_when_a_service_publishes_it() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let server = node.spawn(&["perl", "-e", SERVER, "8022"]);
    until("it answers", || {
        (node.http_get(8022).code == 0).then_some(())
    });
    node.start_agent();
    node.load("web1");
    node.docker(&["swarm", "init"]).ok();
    until("the node reports the port as in use", || {
        let response = node.api("GET", "/skep/v1/nodes", None);
        response.text.contains("\"8022/tcp\"").then_some(())
    });
    let create = |more: &[&str]| {
        let args = ["service", "create", "-d", "--name", "web"];
        node.docker(&[&args[..], more, &["-p", "8022:8000", "web:1"]].concat())
    };
    create(&[]).fails_with("port 8022/tcp is already in use on node one by perl");
    // For a port published on one address, each node checks for conflicts itself.
    let label = format!("skep.publish.8022={}", node.address());
    create(&["--label", &label]).ok();
    until("`info` shows a warning", || {
        let warnings = node.info("{{json .Warnings}}");
        let warning = "port 8022 of service web is not published on this node: the port is in use by process perl";
        warnings.contains(warning).then_some(())
    });
    assert_eq!(node.http_get(8022).ok(), "the board");
    drop(server);
    within(PORT_RELEASE_TIMEOUT, "the service has the port", || {
        (node.http_get(8022).out.trim() == "web 1").then_some(())
    });
    node.docker(&["service", "rm", "web"]).ok();
    wait_until_clean(&node);
}

#[test]
fn commands_that_cannot_run_get_docker_errors_and_exit_codes() {
    let node = Node::start("one");
    node.load("busybox");
    let run = |args: &[&str]| node.docker(&[&["run", "--rm", "busybox"], args].concat());
    run(&["/nosuch"])
        .exits(127)
        .fails_with("exec: \"/nosuch\": stat /nosuch: no such file or directory");
    run(&["nosuch"])
        .exits(127)
        .fails_with("exec: \"nosuch\": executable file not found in $PATH");
    run(&["/etc/passwd"])
        .exits(126)
        .fails_with("permission denied");
    run(&["/etc"])
        .exits(126)
        .fails_with("exec: \"/etc\": is a directory");
    node.docker(&["run", "--rm", "-v", "/proc/nosuch:/x", "busybox", "true"])
        .exits(127)
        .fails_with(
            "error while creating mount source path '/proc/nosuch': \
             mkdir /proc/nosuch: no such file or directory",
        );
    let nowhere = ["--mount", "type=bind,source=/nosuch,target=/y", "busybox"];
    node.docker(&[&["create", "-v", "half:/x"], &nowhere[..]].concat())
        .fails_with("bind source path does not exist: /nosuch");
    let volumes = node.docker(&["volume", "ls", "-q"]);
    assert!(volumes.lines().is_empty(), "{volumes}");
    for code in [0, 1, 7, 255] {
        run(&["sh", "-c", &format!("exit {code}")]).exits(code);
    }
    run(&["sh", "-c", "sh -c 'kill -9 $$'; exit $?"]).exits(137);
    node.docker(&["run", "-d", "--name", "cc", "busybox", "sleep", "1d"])
        .ok();
    let again = json!({"Container": "cc"});
    let again = node.api("POST", "/networks/bridge/connect", Some(&again));
    assert_eq!(again.status, 403, "{}", again.text);
    node.docker(&["exec", "cc", "nosuch"]).exits(127);
    node.docker(&["exec", "cc", "/etc/passwd"]).exits(126);
    node.docker(&["exec", "cc", "sh", "-c", "exit 9"]).exits(9);
    node.docker(&["rm", "cc"])
        .fails_with("container is running: stop the container before removing or force remove");
    node.docker(&["run", "--name", "cc", "busybox"])
        .exits(125)
        .fails_with("Conflict. The container name \"/cc\" is already in use by container");
    node.docker(&["rm", "-f", "cc"]).ok();
    wait_until_clean(&node);
}

#[test]
fn service_with_a_failing_task_reports_the_cause() {
    let node = Node::start("one");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let create = |name: &str, image: &str, command: &[&str]| {
        let args = [
            &[
                "service",
                "create",
                "-d",
                "--restart-delay",
                "200ms",
                "--name",
                name,
                image,
            ],
            command,
        ]
        .concat();
        node.docker(&args).ok();
    };
    create("noimage", "nosuch:1", &[]);
    create("nobinary", "busybox", &["/nosuch"]);
    for (service, args) in [
        ("noimage", "No such image: nosuch:1"),
        ("nobinary", "/nosuch"),
    ] {
        until(&format!("{service} says why"), || {
            let tasks = node.docker(&[
                "service",
                "ps",
                "--no-trunc",
                service,
                "--format",
                "{{.CurrentState}} {{.Error}}",
            ]);
            tasks.ok().contains(args).then_some(())
        });
    }
    for (args, error) in [
        (
            &["--name", "a b", "busybox"][..],
            "name must be valid as a DNS name component",
        ),
        (
            &["--limit-memory", "1m", "busybox"],
            "invalid memory value 1048576: Must be at least 4MiB",
        ),
        (
            &["--mode", "global", "--replicas", "2", "busybox"],
            "replicas can only be used with replicated",
        ),
        (
            &["--name", "nobinary", "busybox"],
            "name conflicts with an existing object",
        ),
    ] {
        node.docker(&[&["service", "create", "-d"], args].concat())
            .fails_with(error);
    }
    node.docker(&["service", "rm", "noimage", "nobinary"]).ok();
    wait_until_clean(&node);
}

#[test]
fn image_for_another_platform_is_reported() {
    let node = Node::start("one");
    let archive = sample_for("busybox", "arm64");
    node.docker(&["load", "-i", &archive.to_string_lossy()])
        .ok();
    node.docker(&["swarm", "init"]).ok();
    node.docker(&[
        "service", "create", "-d", "--name", "x", "busybox", "sleep", "1d",
    ])
    .ok();
    until("the task says why it waits", || {
        let tasks = node.docker(&[
            "service",
            "ps",
            "x",
            "--no-trunc",
            "--format",
            "{{.CurrentState}} {{.Error}}",
        ]);
        tasks
            .ok()
            .contains("no suitable node (unsupported platform on 1 node)")
            .then_some(())
    });
    let run = node.docker(&["run", "--rm", "busybox", "true"]);
    assert!(run.err.contains("platform (linux/arm64"), "{run}");
    node.skep(&["image", "prefetch", "busybox"])
        .fails_with("the image is for linux/arm64, but no node");
    node.docker(&["service", "rm", "x"]).ok();
    wait_until_clean(&node);

    let file = node.dir().join("compose.yaml");
    fs::write(&file, "{name: sun, services: {app: {image: busybox}}}").unwrap();
    node.skep(&["compose", "-f", &file.to_string_lossy(), "up", "-d"])
        .fails_with("its image is for linux/arm64, and the boards are linux/");
    assert_eq!(node.docker(&["service", "ls", "-q"]).ok(), "");
}

#[test]
fn full_disk_fails_writes_but_not_stop_and_kill() {
    let mut node = Node::prepare(&std::sync::Arc::new(skep_tests::Lan::new()), "one");
    node.use_disk(24);
    node.boot();
    node.docker(&["swarm", "init"]).ok();
    node.load("busybox");
    for name in ["stopped", "killed"] {
        let run = ["run", "-d", "--restart", "always", "--name", name];
        let command = ["busybox", "sleep", "1d"];
        node.docker(&[&run[..], &command].concat()).ok();
    }
    node.fill_disk();

    let archive = skep_tests::sample("web1");
    node.docker(&["load", "-i", &archive.to_string_lossy()])
        .fails_with("no space left on device");
    node.docker(&["image", "inspect", "web:1"])
        .fails_with("No such image: web:1");
    let create = node.api(
        "POST",
        "/containers/create?name=cc",
        Some(&json!({"Image": "busybox", "Cmd": ["true"]})),
    );
    assert!(
        create.status == 500 && create.text.contains("no space left"),
        "{}",
        create.text
    );
    // Stop and kill must work, because either container could be the one filling the disk.
    node.docker(&["stop", "-t", "1", "stopped"]).ok();
    node.docker(&["kill", "killed"]).ok();
    assert_eq!(node.docker(&["ps", "-q"]).ok(), "");

    node.free_disk();
    node.docker(&["rm", "stopped", "killed"]).ok();
    node.load("web1");
    assert_eq!(
        node.docker(&["run", "--rm", "busybox", "echo", "fine"])
            .ok(),
        "fine"
    );
    wait_until_clean(&node);
}

/// Simulates thread exhaustion, as when a container without a PID limit forks until the kernel
/// refuses all new processes.
#[test]
fn agent_survives_thread_exhaustion() {
    let node = Node::start("one");
    node.load("busybox");
    let run = ["run", "-d", "--name", "lives", "busybox", "sleep", "1d"];
    node.docker(&run).ok();
    let groups = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"];
    let mut groups = groups.iter().map(|of| Path::new(of).join(node.cgroup()));
    let group = groups.find(|group| group.is_dir());
    let group = group.expect("the containers' control group").join("few");
    fs::create_dir(&group).expect("the agent can have one of its own");
    let put = |file: &str, text: &str| fs::write(group.join(file), text).expect(file);
    put("cgroup.procs", &node.agent_pid().to_string());
    put("pids.max", "1");
    let threads = format!("/proc/{}/task", node.agent_pid());
    until("no thread is left that waits for work", || {
        let threads = fs::read_dir(&threads).ok()?.flatten();
        let names = threads.map(|at| fs::read_to_string(at.path().join("comm")));
        let mut names = names.map(Result::unwrap_or_default);
        names.all(|name| name.trim() != "waiting").then_some(())
    });

    let mut images = node.spawn_client(Client::Skep, &["images"]);
    until("the agent logs the thread failure", || {
        let log = node.log();
        log.contains("the system refuses threads").then_some(())
    });
    // Requests that need no thread are still served.
    assert_eq!(node.api("GET", "/nosuch", None).status, 404);
    assert!(!images.has_exited(), "{}", images.output());

    put("pids.max", "max");
    until("what waited is done", || {
        images.output().contains("busybox").then_some(())
    });
    let run = ["run", "--rm", "busybox", "echo", "fine"];
    assert_eq!(node.docker(&run).ok(), "fine");
    let names = node.docker(&["ps", "--format", "{{.Names}}"]);
    assert_eq!(names.ok(), "lives");
}
