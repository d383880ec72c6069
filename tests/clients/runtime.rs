//! Containers, their networks and their volumes behave as Docker's users expect.

use serde_json::json;
use skep_tests::{Board, Ran, check_runtime, skep, until};
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

pub(super) fn node() -> Board {
    let board = Board::start("one");
    board.load("busybox");
    board
}

/// Runs a shell script on the node, where `skep` is its client.
pub(super) fn sh(board: &Board, script: &str) -> Ran {
    let (binary, host) = (skep(), board.host());
    let script = format!(
        "skep() {{ {} -H {host} \"$@\"; }}; {script}",
        binary.display()
    );
    board.run(&["sh", "-c", &script])
}

#[test]
fn containers_start_as_under_runc() {
    let board = node();
    check_runtime(
        &|script| sh(&board, script),
        &board.folder().to_string_lossy(),
    );
}

#[test]
fn a_resize_waits_for_its_exec_to_start() {
    let board = node();
    sh(&board, "skep run -d --name box busybox sleep 99").ok();
    let script = "until stty size | grep '33 111'; do sleep 0.1; done";
    let exec = json!({"Cmd": ["sh", "-c", script], "Tty": true, "AttachStdout": true});
    let created = board.api("POST", "/containers/box/exec", Some(&exec));
    let id = created.json["Id"].as_str().unwrap();
    let mut resize = UnixStream::connect(board.socket()).unwrap();
    write!(
        resize,
        "POST /exec/{id}/resize?h=33&w=111 HTTP/1.0\r\nContent-Length: 0\r\n\r\n"
    )
    .unwrap();
    let start = board.api(
        "POST",
        &format!("/exec/{id}/start"),
        Some(&json!({"Tty": true})),
    );
    assert!(start.text.contains("33 111"), "{}", start.text);
    let mut answer = String::new();
    resize.read_to_string(&mut answer).unwrap();
    assert!(answer.contains(" 200 "), "{answer}");
}

#[test]
fn fixed_address_is_not_allocated_to_another_container() {
    let board = node();
    sh(&board, "skep network create --subnet 172.30.0.0/24 home").ok();
    let create = "skep create --network home --ip 172.30.0.2";
    sh(&board, &format!("{create} --name fixed busybox sleep 99")).ok();
    sh(
        &board,
        "skep run -d --network home busybox sleep 99 && skep start fixed",
    )
    .ok();
    sh(
        &board,
        &format!("{create} --name twin busybox true && skep start twin"),
    )
    .refuses("Address already in use: container fixed has 172.30.0.2");
}

#[test]
fn shared_network_namespace_survives_a_restart_of_its_owner() {
    let mut board = node();
    let run = "skep run -d --stop-signal KILL";
    sh(
        &board,
        &format!("skep network create own && {run} --name vpn --network own busybox sleep 999"),
    )
    .ok();
    sh(
        &board,
        &format!("{run} --name app --network container:vpn busybox sleep 999"),
    )
    .ok();
    for restarts_agent in [false, true] {
        sh(&board, "skep stop vpn").ok();
        if restarts_agent {
            board.stop_agent();
            board.start_agent();
        }
        sh(&board, "skep start vpn && skep exec app ping -c1 -W5 vpn").ok();
        sh(
            &board,
            "skep exec vpn sh -c 'echo 10.9.9.9 mark >> /etc/hosts'",
        )
        .ok();
        assert_eq!(
            sh(&board, "skep exec app grep -c mark /etc/hosts").ok(),
            "1"
        );
    }
    sh(&board, "skep stop vpn && skep stop app").ok();
    until("the namespace is removed", || {
        let left = fs::read_dir(board.run_dir().join("netns")).unwrap();
        (left.count() == 0).then_some(())
    });
}

#[test]
fn a_broadcast_reaches_a_published_udp_port() {
    let board = node();
    let ask = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.settimeout(1); \
        s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1); \
        s.sendto(b'who', ('10.77.0.255', 7359)); print(s.recv(99).decode())";
    let answer = "perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalPort => 7359, Proto => \"udp\"); $s->send(\"here\") while $s->recv($_, 99)'";
    // Twice: the port must be free again as soon as its container is gone.
    for _ in 0..2 {
        sh(
            &board,
            "skep run -d --name box -p 7359:7359/udp busybox sleep 999",
        )
        .ok();
        let netns = format!("--net=/proc/{}/ns/net", board.pid_of("box"));
        let _server = board.program(&["nsenter", &netns, "sh", "-c", &format!("exec {answer}")]);
        until("the container answers", || {
            (board.lan().run(&["python3", "-c", ask]).out.trim() == "here").then_some(())
        });
        sh(&board, "skep rm -f box").ok();
    }
}

#[test]
fn a_listener_on_loopback_shares_its_port_with_a_service() {
    let board = node();
    board.load("web1");
    sh(&board, "skep swarm init").ok();
    let page = board.folder().join("index.html");
    fs::write(page, "stub").unwrap();
    let root = board.folder().to_string_lossy().into_owned();
    let _stub = board.program(&[
        "busybox",
        "httpd",
        "-f",
        "-p",
        "127.0.0.53:8053",
        "-h",
        &root,
    ]);
    let stub = || board.run(&["curl", "-sm5", "http://127.0.0.53:8053/"]).out;
    until("the stub listens", || (stub() == "stub").then_some(()));
    sh(
        &board,
        "skep service create -q --name web -p 8053:8000 web:1",
    )
    .ok();
    until("the service answers", || {
        (board.visit(8053).out.trim() == "web 1").then_some(())
    });
    assert_eq!(stub(), "stub");
}

#[test]
fn service_create_warns_about_ineffective_options() {
    let board = node();
    sh(
        &board,
        "skep swarm init && skep network create -d overlay --internal inner",
    )
    .ok();
    for (flags, warning) in [
        ("--network host -p 8030:8000", "port 8030/tcp of service"),
        (
            "--network inner -p mode=host,published=8031,target=80",
            "port 8031/tcp of service",
        ),
        ("--log-driver fluentd", "use one of gelf, journald"),
        ("--isolation hyperv", "Isolation is ignored"),
    ] {
        let created = sh(
            &board,
            &format!("skep service create -d --replicas 0 {flags} busybox 2>&1"),
        );
        assert!(created.ok().contains(warning), "{created}");
    }
}

#[test]
fn changed_volume_options_reach_the_new_tasks() {
    let board = node();
    sh(&board, "skep swarm init").ok();
    for disk in ["old", "new"] {
        let directory = board.folder().join(disk);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("name"), disk).unwrap();
        let stack = json!({
            "services": {"app": {"image": "busybox", "command": "sleep 999", "stop_signal": "KILL",
                "volumes": ["data:/data"], "deploy": {"replicas": 2}}},
            "volumes": {"data": {"driver_opts": {"type": "none", "o": "bind", "device": directory}}},
        });
        sh(
            &board,
            &format!("echo '{stack}' | skep stack deploy -d -c - shop"),
        )
        .ok();
        until("both tasks see the disk", || {
            let seen = sh(
                &board,
                "for id in $(skep ps -q); do skep exec $id cat /data/name; done",
            );
            (seen.out == disk.repeat(2)).then_some(())
        });
    }
}

#[test]
fn a_container_whose_restarts_fail_shows_as_restarting() {
    let board = node();
    let source = board.folder().join("disk");
    fs::create_dir(&source).unwrap();
    let mount = format!("--mount type=bind,src={},dst=/d", source.display());
    sh(
        &board,
        &format!("skep run -d --name box --restart always {mount} busybox sleep 1"),
    )
    .ok();
    fs::remove_dir(&source).unwrap();
    let state = until("a restart fails", || {
        let state = sh(
            &board,
            "skep inspect -f '{{.State.Status}} {{.State.Error}}' box",
        );
        state.out.contains("does not exist").then_some(state.out)
    });
    assert!(state.starts_with("restarting"), "{state}");
}

#[test]
fn api_shows_dockerd_defaults_and_writing_them_back_keeps_the_task() {
    let board = node();
    sh(&board, "skep swarm init").ok();
    let spec = json!({"Name": "web", "Labels": {"skep.publish.8080": "eth0"},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]},
        "TaskTemplate": {"RestartPolicy": {},
            "ContainerSpec": {"Image": "busybox", "Args": ["sleep", "999"]}}});
    assert_eq!(
        board.api("POST", "/services/create", Some(&spec)).status,
        201
    );
    let id = until("its task runs", || {
        Some(sh(&board, "skep ps -q").out).filter(|id| !id.is_empty())
    });
    let service = board.api("GET", "/services", None).json[0].take();
    let (spec, version) = (&service["Spec"], &service["Version"]["Index"]);
    assert_eq!(spec["EndpointSpec"]["Mode"], "vip");
    assert_eq!(spec["EndpointSpec"]["Ports"][0]["Protocol"], "tcp");
    assert_eq!(
        spec["TaskTemplate"]["RestartPolicy"],
        json!({"Condition": "any", "MaxAttempts": 0})
    );
    let container = board
        .api("GET", &format!("/containers/{}/json", id.trim()), None)
        .json;
    assert_eq!(
        container["HostConfig"]["PortBindings"]["80/tcp"][0]["HostIp"],
        ""
    );
    let updated = board.api(
        "POST",
        &format!("/services/web/update?version={version}"),
        Some(spec),
    );
    assert_eq!(updated.status, 200, "{}", updated.text);
    // The client waits until all tasks are up to date. The unchanged task must count as up to date.
    let constrain = "skep service update -q --constraint-add node.role==manager web";
    sh(&board, constrain).ok();
    assert_eq!(sh(&board, "skep ps -q").out, id);
    assert!(board.info("{{.Plugins.Network}}").contains("macvlan"));
}
