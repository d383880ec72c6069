//! Checks that bad input yields Docker's error messages and status codes, and leaves no partial
//! state.

use serde_json::json;
use skep_tests::{Board, Client, Lan, run, sample_for, until, within};
use std::fs;
use std::path::Path;
use std::process::Command;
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
const LEAVING: Duration = Duration::from_secs(150);

/// Waits until no container, task directory, network namespace or veth is left.
fn is_clean(board: &Board) {
    until("no container is left", || {
        board
            .docker(&["ps", "-aq"])
            .lines()
            .is_empty()
            .then_some(())
    });
    let count =
        |folder: &str| std::fs::read_dir(board.data().join(folder)).map_or(0, Iterator::count);
    until("no task folder is left", || {
        (count("tasks") == 0).then_some(())
    });
    // Kernel state is cleaned up asynchronously, shortly after the response.
    until("no network namespace and no veth is left", || {
        let netns = std::fs::read_dir(board.run_dir().join("netns")).map_or(0, Iterator::count);
        let links = board.run(&["ip", "-brief", "link", "show", "type", "veth"]);
        let of_board = |line: &&str| line.starts_with("eth0");
        (netns == 0 && links.lines().iter().all(of_board)).then_some(())
    });
}

#[test]
fn unknown_objects_and_invalid_flags_are_rejected() {
    let board = Board::start("one");
    for client in Client::BOTH {
        let say = |words: &[&str]| board.client(client, words);
        let run = say(&["run", "--rm", "nosuch:1"]);
        run.exits(125)
            .refuses("Unable to find image 'nosuch:1' locally");
        say(&["rm", "nosuch"])
            .exits(1)
            .refuses("No such container: nosuch");
        say(&["start", "nosuch"])
            .exits(1)
            .refuses("No such container: nosuch");
        say(&["logs", "nosuch"])
            .exits(1)
            .refuses("No such container: nosuch");
        say(&["exec", "nosuch", "true"])
            .exits(1)
            .refuses("No such container: nosuch");
        say(&["rmi", "nosuch"])
            .exits(1)
            .refuses("No such image: nosuch:latest");
        say(&["volume", "rm", "nosuch"])
            .exits(1)
            .refuses("no such volume");
        say(&["network", "rm", "nosuch"])
            .exits(1)
            .refuses("network nosuch not found");
        say(&["inspect", "nosuch"])
            .exits(1)
            .refuses("o such object: nosuch");
        say(&["run", "--nosuch", "x"])
            .exits(125)
            .refuses("unknown flag: --nosuch");
        say(&["service", "nosuch"]).fails();
        say(&["run"]).fails();
        say(&["run", "--memory", "much", "busybox"])
            .exits(125)
            .refuses("invalid argument \"much\" for \"-m, --memory\" flag");
        say(&["run", "-p", "99999:1", "busybox"])
            .exits(125)
            .refuses("99999");
        say(&["run", "--restart", "sometimes", "busybox"])
            .exits(125)
            .refuses("sometimes");
    }
    is_clean(&board);
}

#[test]
fn malformed_api_requests_get_docker_status_codes() {
    let board = Board::start("one");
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
        let reply = board.api_text(method, path, Some(body));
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
        let reply = board.api(method, path, None);
        assert_eq!(reply.status, status, "{method} {path}: {}", reply.text);
        assert!(reply.json["message"].is_string(), "{}", reply.text);
    }
    // Go accepts unescaped JSON in a URL, and many scripts rely on that.
    let quoted = "/containers/json?filters={\"status\":[\"running\"]}";
    assert_eq!(board.api("GET", quoted, None).status, 200);
    let early = board.api("GET", "/services", None);
    assert_eq!(
        early.json["message"],
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    );
    is_clean(&board);
}

#[test]
fn port_conflict_error_names_the_owner() {
    let board = Board::start("one");
    board.load("web1");
    board
        .docker(&["run", "-d", "--name", "first", "-p", "8000:8000", "web:1"])
        .ok();
    let second = board.docker(&["run", "-d", "--name", "second", "-p", "8000:8000", "web:1"]);
    second
        .exits(125)
        .refuses("Bind for 0.0.0.0:8000 failed: port is already allocated");
    assert_eq!(
        board
            .docker(&["inspect", "second", "-f", "{{.State.Status}}"])
            .ok(),
        "created"
    );
    assert_eq!(board.visit(8000).ok(), "web 1", "the first is undisturbed");
    board.docker(&["rm", "second"]).ok();

    board.docker(&["swarm", "init"]).ok();
    let create = |name: &str, port: &str| {
        board.docker(&[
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
        create("z", port).refuses("port 8000/tcp is already in use on node one by container first");
    }
    // The port is free when the service is created, but taken by the time it has a task.
    board.docker(&["stop", "-t", "0", "first"]).ok();
    create("z", at_host).ok();
    board.docker(&["start", "first"]).ok();
    board.docker(&["service", "scale", "-d", "z=1"]).ok();
    until("the task says who has its port", || {
        let ps = ["service", "ps", "z", "--no-trunc", "--format", "{{.Error}}"];
        let why = "port is already allocated to container ";
        board.docker(&ps).ok().contains(why).then_some(())
    });
    board.docker(&["service", "rm", "z"]).ok();
    board.docker(&["rm", "-f", "first"]).ok();

    create("x", "8000:8000").ok();
    create("y", "8000:8000").refuses("port '8000' is already in use by service 'x' (");
    assert_eq!(board.docker(&["service", "ls", "-q"]).lines().len(), 1);
    board.docker(&["service", "rm", "x"]).ok();
    is_clean(&board);
}

/// Otherwise publishing port 22 could lock out an operator who has only ssh access.
#[test]
fn host_process_keeps_its_port_when_a_service_publishes_it() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let server = board.program(&["perl", "-e", SERVER, "8022"]);
    until("it answers", || (board.visit(8022).code == 0).then_some(()));
    board.start_agent();
    board.load("web1");
    board.docker(&["swarm", "init"]).ok();
    until("the board says who has the port", || {
        let said = board.api("GET", "/skep/v1/nodes", None);
        said.text.contains("\"8022/tcp\"").then_some(())
    });
    let create = |more: &[&str]| {
        let words = ["service", "create", "-d", "--name", "web"];
        board.docker(&[&words[..], more, &["-p", "8022:8000", "web:1"]].concat())
    };
    create(&[]).refuses("port 8022/tcp is already in use on node one by perl");
    // For a port published on one address, each node checks for conflicts itself.
    let label = format!("skep.publish.8022={}", board.address());
    create(&["--label", &label]).ok();
    until("the operator is told", || {
        let warnings = board.info("{{json .Warnings}}");
        let what = "port 8022 of service web is not published on this node: the port is in use by process perl";
        warnings.contains(what).then_some(())
    });
    assert_eq!(board.visit(8022).ok(), "the board");
    drop(server);
    within(LEAVING, "the service has the port", || {
        (board.visit(8022).out.trim() == "web 1").then_some(())
    });
    board.docker(&["service", "rm", "web"]).ok();
    is_clean(&board);
}

#[test]
fn commands_that_cannot_run_get_docker_errors_and_exit_codes() {
    let board = Board::start("one");
    board.load("busybox");
    let run = |words: &[&str]| board.docker(&[&["run", "--rm", "busybox"], words].concat());
    run(&["/nosuch"])
        .exits(127)
        .refuses("exec: \"/nosuch\": stat /nosuch: no such file or directory");
    run(&["nosuch"])
        .exits(127)
        .refuses("exec: \"nosuch\": executable file not found in $PATH");
    run(&["/etc/passwd"])
        .exits(126)
        .refuses("permission denied");
    run(&["/etc"])
        .exits(126)
        .refuses("exec: \"/etc\": is a directory");
    board
        .docker(&["run", "--rm", "-v", "/proc/nosuch:/x", "busybox", "true"])
        .exits(127)
        .refuses(
            "error while creating mount source path '/proc/nosuch': \
             mkdir /proc/nosuch: no such file or directory",
        );
    let nowhere = ["--mount", "type=bind,source=/nosuch,target=/y", "busybox"];
    board
        .docker(&[&["create", "-v", "half:/x"], &nowhere[..]].concat())
        .refuses("bind source path does not exist: /nosuch");
    let volumes = board.docker(&["volume", "ls", "-q"]);
    assert!(volumes.lines().is_empty(), "{volumes}");
    for code in [0, 1, 7, 255] {
        run(&["sh", "-c", &format!("exit {code}")]).exits(code);
    }
    run(&["sh", "-c", "sh -c 'kill -9 $$'; exit $?"]).exits(137);
    board
        .docker(&["run", "-d", "--name", "cc", "busybox", "sleep", "1d"])
        .ok();
    let again = json!({"Container": "cc"});
    let again = board.api("POST", "/networks/bridge/connect", Some(&again));
    assert_eq!(again.status, 403, "{}", again.text);
    board.docker(&["exec", "cc", "nosuch"]).exits(127);
    board.docker(&["exec", "cc", "/etc/passwd"]).exits(126);
    board.docker(&["exec", "cc", "sh", "-c", "exit 9"]).exits(9);
    board
        .docker(&["rm", "cc"])
        .refuses("container is running: stop the container before removing or force remove");
    board
        .docker(&["run", "--name", "cc", "busybox"])
        .exits(125)
        .refuses("Conflict. The container name \"/cc\" is already in use by container");
    board.docker(&["rm", "-f", "cc"]).ok();
    is_clean(&board);
}

#[test]
fn service_with_a_failing_task_reports_the_cause() {
    let board = Board::start("one");
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    let create = |name: &str, image: &str, command: &[&str]| {
        let words = [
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
        board.docker(&words).ok();
    };
    create("noimage", "nosuch:1", &[]);
    create("nobinary", "busybox", &["/nosuch"]);
    for (service, words) in [
        ("noimage", "No such image: nosuch:1"),
        ("nobinary", "/nosuch"),
    ] {
        until(&format!("{service} says why"), || {
            let tasks = board.docker(&[
                "service",
                "ps",
                "--no-trunc",
                service,
                "--format",
                "{{.CurrentState}} {{.Error}}",
            ]);
            tasks.ok().contains(words).then_some(())
        });
    }
    for (words, refusal) in [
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
        board
            .docker(&[&["service", "create", "-d"], words].concat())
            .refuses(refusal);
    }
    board.docker(&["service", "rm", "noimage", "nobinary"]).ok();
    is_clean(&board);
}

#[test]
fn image_for_another_platform_is_reported() {
    let board = Board::start("one");
    let archive = sample_for("busybox", "arm64");
    board
        .docker(&["load", "-i", &archive.to_string_lossy()])
        .ok();
    board.docker(&["swarm", "init"]).ok();
    board
        .docker(&[
            "service", "create", "-d", "--name", "x", "busybox", "sleep", "1d",
        ])
        .ok();
    until("the task says why it waits", || {
        let tasks = board.docker(&[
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
    let run = board.docker(&["run", "--rm", "busybox", "true"]);
    assert!(run.err.contains("platform (linux/arm64"), "{run}");
    board
        .skep(&["image", "prefetch", "busybox"])
        .refuses("the image is for linux/arm64, and no node");
    board.docker(&["service", "rm", "x"]).ok();
    is_clean(&board);
}

#[test]
fn a_full_card() {
    let mut board = Board::prepare(&std::sync::Arc::new(skep_tests::Lan::new()), "one");
    let card = board.folder().join("card");
    run(Command::new("truncate").args(["-s", "24M"]).arg(&card)).ok();
    run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&card)).ok();
    run(Command::new("mount")
        .args(["-o", "loop"])
        .arg(&card)
        .arg(board.data()))
    .ok();
    board.start_agent();
    board.docker(&["swarm", "init"]).ok();
    board.load("busybox");
    for name in ["stopped", "killed"] {
        let run = ["run", "-d", "--restart", "always", "--name", name];
        let does = ["busybox", "sleep", "1d"];
        board.docker(&[&run[..], &does].concat()).ok();
    }
    let filler = board.data().join("filler");
    // Fill the disk to the last block, with large writes and then small ones.
    for piece in ["bs=64k", "bs=1k"] {
        let of = format!("of={}", filler.display());
        let words = ["if=/dev/zero", "oflag=append", "conv=notrunc", piece];
        run(Command::new("dd").args(words).arg(of)).fails();
    }

    let archive = skep_tests::sample("web1");
    board
        .docker(&["load", "-i", &archive.to_string_lossy()])
        .refuses("no space left on device");
    board
        .docker(&["image", "inspect", "web:1"])
        .refuses("No such image: web:1");
    let create = board.api(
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
    board.docker(&["stop", "-t", "1", "stopped"]).ok();
    board.docker(&["kill", "killed"]).ok();
    assert_eq!(board.docker(&["ps", "-q"]).ok(), "");

    std::fs::remove_file(&filler).expect("the filler goes");
    board.docker(&["rm", "stopped", "killed"]).ok();
    board.load("web1");
    assert_eq!(
        board
            .docker(&["run", "--rm", "busybox", "echo", "fine"])
            .ok(),
        "fine"
    );
    is_clean(&board);
}

/// Simulates thread exhaustion, as when a container without a PID limit forks until the kernel
/// refuses all new processes.
#[test]
fn no_threads() {
    let board = Board::start("one");
    board.load("busybox");
    let run = ["run", "-d", "--name", "lives", "busybox", "sleep", "1d"];
    board.docker(&run).ok();
    let groups = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"];
    let mut groups = groups.iter().map(|of| Path::new(of).join(board.cgroup()));
    let group = groups.find(|group| group.is_dir());
    let group = group.expect("the containers' control group").join("few");
    fs::create_dir(&group).expect("the agent can have one of its own");
    let put = |file: &str, text: &str| fs::write(group.join(file), text).expect(file);
    put("cgroup.procs", &board.agent_pid().to_string());
    put("pids.max", "1");
    let threads = format!("/proc/{}/task", board.agent_pid());
    until("no thread is left that waits for work", || {
        let threads = fs::read_dir(&threads).ok()?.flatten();
        let names = threads.map(|at| fs::read_to_string(at.path().join("comm")));
        let mut names = names.map(Result::unwrap_or_default);
        names.all(|name| name.trim() != "waiting").then_some(())
    });

    let mut images = board.beside(Client::Skep, &["images"]);
    until("the agent says what it lacks", || {
        let log = board.log();
        log.contains("the system refuses threads").then_some(())
    });
    // Requests that need no thread are still served.
    assert_eq!(board.api("GET", "/nosuch", None).status, 404);
    assert!(!images.is_over(), "{}", images.said());

    put("pids.max", "max");
    until("what waited is done", || {
        images.said().contains("busybox").then_some(())
    });
    let run = ["run", "--rm", "busybox", "echo", "fine"];
    assert_eq!(board.docker(&run).ok(), "fine");
    let names = board.docker(&["ps", "--format", "{{.Names}}"]);
    assert_eq!(names.ok(), "lives");
}
