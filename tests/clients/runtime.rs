//! Containers, their networks and their volumes behave as Docker's users expect.

use serde_json::json;
use skep_tests::{CmdOutput, Node, check_runtime, skep, until};
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

pub(crate) fn start_node() -> Node {
    let node = Node::start("one");
    node.load("busybox");
    node
}

/// Runs a shell script on the node, where `skep` is its client.
pub(crate) fn sh(node: &Node, script: &str) -> CmdOutput {
    let binary = skep();
    let host = node.host();
    let script = format!(
        "skep() {{ {} -H {host} \"$@\"; }}; {script}",
        binary.display()
    );
    node.run(&["sh", "-c", &script])
}

#[test]
fn containers_start_as_under_runc() {
    let node = start_node();
    check_runtime(&|script| sh(&node, script), &node.dir().to_string_lossy());
}

#[test]
fn a_resize_waits_for_its_exec_to_start() {
    let node = start_node();
    sh(&node, "skep run -d --name box busybox sleep 99").ok();
    let script = "until stty size | grep '33 111'; do sleep 0.1; done";
    let exec = json!({"Cmd": ["sh", "-c", script], "Tty": true, "AttachStdout": true});
    let created = node.api("POST", "/containers/box/exec", Some(&exec));
    let id = created.json["Id"].as_str().unwrap();
    let mut resize = UnixStream::connect(node.socket()).unwrap();
    write!(
        resize,
        "POST /exec/{id}/resize?h=33&w=111 HTTP/1.0\r\nContent-Length: 0\r\n\r\n"
    )
    .unwrap();
    let start = node.api(
        "POST",
        &format!("/exec/{id}/start"),
        Some(&json!({"Tty": true})),
    );
    assert!(start.text.contains("33 111"), "{}", start.text);
    let mut response = String::new();
    resize.read_to_string(&mut response).unwrap();
    assert!(response.contains(" 200 "), "{response}");
}

#[test]
fn an_exec_is_refused_until_its_container_runs_again() {
    let node = start_node();
    sh(&node, "skep run -d --name box busybox sleep 999").ok();
    for (halt, reason, resume) in [
        ("pause", "is paused", "unpause"),
        ("kill", "is not running", "start"),
    ] {
        for detach in [false, true] {
            let exec = json!({"Cmd": ["sh", "-c", "exit 7"], "AttachStdout": true});
            let created = node.api("POST", "/containers/box/exec", Some(&exec));
            let path = format!("/exec/{}", created.json["Id"].as_str().unwrap());
            let options = json!({"Detach": detach});
            let start = || node.api("POST", &format!("{path}/start"), Some(&options));
            sh(&node, &format!("skep {halt} box")).ok();
            let refused = start();
            assert_eq!(refused.status, 409, "{halt}: {}", refused.text);
            assert!(refused.text.contains(reason), "{}", refused.text);
            sh(&node, &format!("skep {resume} box")).ok();
            assert_eq!(start().status, 200);
            until("the exec has run", || {
                let inspected = node.api("GET", &format!("{path}/json"), None);
                (inspected.json["ExitCode"] == 7).then_some(())
            });
            assert!(start().text.contains("has already run"));
        }
    }
}

#[test]
fn an_exec_that_races_a_kill_fails_and_says_why() {
    let node = start_node();
    sh(
        &node,
        "skep create --name box --network none busybox sleep 999",
    )
    .ok();
    let script = format!(
        r#"skep start box >/dev/null
        for n in 1 2 3 4; do
            until output=$(docker -H {} exec box sh -c 'exit 7' 2>&1); code=$?; [ $code != 7 ]
            do :; done && echo "$code $output" &
        done
        sleep 0.5; skep kill box >/dev/null; wait"#,
        node.host()
    );
    for _ in 0..15 {
        let raced = sh(&node, &script);
        assert_eq!(raced.lines().len(), 4, "{raced}");
        for line in raced.lines() {
            // Of a refused upgrade, Docker's client prints only the status.
            let reasons = ["is not running", "container exited", "received 409"];
            let has_reason = reasons.iter().any(|reason| line.contains(reason));
            match line.split(' ').next() {
                Some("137") => {}
                Some("1" | "126") if has_reason => {}
                _ => panic!("{line}"),
            }
        }
    }
}

#[test]
fn a_probe_that_ends_with_its_container_does_not_count() {
    let node = start_node();
    let check = "--health-cmd 'touch /probed; sleep 20' --health-interval 10ms --health-retries 1";
    let job = "until [ -e /probed ]; do sleep 0.1; done";
    for number in 0..5 {
        let script = format!(
            "skep run --name job{number} {check} busybox sh -c '{job}' && \
             skep inspect -f '{{{{.State.Health.FailingStreak}}}}' job{number}"
        );
        assert_eq!(sh(&node, &script).ok(), "0");
    }
}

#[test]
fn fixed_address_is_not_allocated_to_another_container() {
    let node = start_node();
    sh(&node, "skep network create --subnet 172.30.0.0/24 home").ok();
    let create = "skep create --network home --ip 172.30.0.2";
    sh(&node, &format!("{create} --name fixed busybox sleep 99")).ok();
    sh(
        &node,
        "skep run -d --network home busybox sleep 99 && skep start fixed",
    )
    .ok();
    sh(
        &node,
        &format!("{create} --name twin busybox true && skep start twin"),
    )
    .fails_with("Address already in use: container fixed has 172.30.0.2");
}

#[test]
fn shared_network_namespace_survives_a_restart_of_its_owner() {
    let mut node = start_node();
    let run = "skep run -d --stop-signal KILL";
    sh(
        &node,
        &format!("skep network create own && {run} --name vpn --network own busybox sleep 999"),
    )
    .ok();
    sh(
        &node,
        &format!("{run} --name app --network container:vpn busybox sleep 999"),
    )
    .ok();
    for restarts_agent in [false, true] {
        sh(&node, "skep stop vpn").ok();
        if restarts_agent {
            node.stop_agent();
            node.start_agent();
        }
        sh(&node, "skep start vpn && skep exec app ping -c1 -W5 vpn").ok();
        sh(
            &node,
            "skep exec vpn sh -c 'echo 10.9.9.9 mark >> /etc/hosts'",
        )
        .ok();
        assert_eq!(sh(&node, "skep exec app grep -c mark /etc/hosts").ok(), "1");
    }
    sh(&node, "skep stop vpn && skep stop app").ok();
    until("the namespace is removed", || {
        let left = fs::read_dir(node.run_dir().join("netns")).unwrap();
        (left.count() == 0).then_some(())
    });
}

#[test]
fn a_broadcast_reaches_a_published_udp_port() {
    let node = start_node();
    let client = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.settimeout(1); \
        s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1); \
        s.sendto(b'who', ('10.77.0.255', 7359)); print(s.recv(99).decode())";
    let response = "perl -MIO::Socket::INET -e '$s = IO::Socket::INET->new(LocalPort => 7359, Proto => \"udp\"); $s->send(\"here\") while $s->recv($_, 99)'";
    // Twice: the port must be free again as soon as its container is gone.
    for _ in 0..2 {
        sh(
            &node,
            "skep run -d --name box -p 7359:7359/udp busybox sleep 999",
        )
        .ok();
        let netns = format!("--net=/proc/{}/ns/net", node.pid_of("box"));
        let _server = node.spawn(&["nsenter", &netns, "sh", "-c", &format!("exec {response}")]);
        until("the container answers", || {
            (node.lan().run(&["python3", "-c", client]).out.trim() == "here").then_some(())
        });
        sh(&node, "skep rm -f box").ok();
    }
}

#[test]
fn a_listener_on_loopback_shares_its_port_with_a_service() {
    let node = start_node();
    node.load("web1");
    sh(&node, "skep swarm init").ok();
    let page = node.dir().join("index.html");
    fs::write(page, "stub").unwrap();
    let root = node.dir().to_string_lossy().into_owned();
    let _stub = node.spawn(&[
        "busybox",
        "httpd",
        "-f",
        "-p",
        "127.0.0.53:8053",
        "-h",
        &root,
    ]);
    let stub = || node.run(&["curl", "-sm5", "http://127.0.0.53:8053/"]).out;
    until("the stub listens", || (stub() == "stub").then_some(()));
    sh(
        &node,
        "skep service create -q --name web -p 8053:8000 web:1",
    )
    .ok();
    until("the service answers", || {
        (node.http_get(8053).out.trim() == "web 1").then_some(())
    });
    assert_eq!(stub(), "stub");
}

#[test]
fn service_create_warns_about_ineffective_options() {
    let node = start_node();
    sh(
        &node,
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
            &node,
            &format!("skep service create -d --replicas 0 {flags} busybox 2>&1"),
        );
        assert!(created.ok().contains(warning), "{created}");
    }
}

#[test]
fn changed_volume_options_reach_the_new_tasks() {
    let node = start_node();
    sh(&node, "skep swarm init").ok();
    for disk in ["old", "new"] {
        let directory = node.dir().join(disk);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("name"), disk).unwrap();
        let stack = json!({
            "services": {"app": {"image": "busybox", "command": "sleep 999", "stop_signal": "KILL",
                "volumes": ["data:/data"], "deploy": {"replicas": 2}}},
            "volumes": {"data": {"driver_opts": {"type": "none", "o": "bind", "device": directory}}},
        });
        sh(
            &node,
            &format!("echo '{stack}' | skep stack deploy -d -c - shop"),
        )
        .ok();
        until("both tasks see the disk", || {
            let output = sh(
                &node,
                "for id in $(skep ps -q); do skep exec $id cat /data/name; done",
            );
            (output.out == disk.repeat(2)).then_some(())
        });
    }
}

#[test]
fn a_container_whose_restarts_fail_shows_as_restarting() {
    let node = start_node();
    let source = node.dir().join("disk");
    fs::create_dir(&source).unwrap();
    let mount = format!("--mount type=bind,src={},dst=/d", source.display());
    sh(
        &node,
        &format!("skep run -d --name box --restart always {mount} busybox sleep 1"),
    )
    .ok();
    fs::remove_dir(&source).unwrap();
    let state = until("a restart fails", || {
        let state = sh(
            &node,
            "skep inspect -f '{{.State.Status}} {{.State.Error}}' box",
        );
        state.out.contains("does not exist").then_some(state.out)
    });
    assert!(state.starts_with("restarting"), "{state}");
}

#[test]
fn api_shows_dockerd_defaults_and_writing_them_back_keeps_the_task() {
    let node = start_node();
    sh(&node, "skep swarm init").ok();
    let spec = json!({"Name": "web", "Labels": {"skep.publish.8080": "eth0"},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}]},
        "TaskTemplate": {"RestartPolicy": {},
            "ContainerSpec": {"Image": "busybox", "Args": ["sleep", "999"]}}});
    assert_eq!(
        node.api("POST", "/services/create", Some(&spec)).status,
        201
    );
    let id = until("its task runs", || {
        Some(sh(&node, "skep ps -q").out).filter(|id| !id.is_empty())
    });
    let service = node.api("GET", "/services", None).json[0].take();
    let spec = &service["Spec"];
    let version = &service["Version"]["Index"];
    assert_eq!(spec["EndpointSpec"]["Mode"], "vip");
    assert_eq!(spec["EndpointSpec"]["Ports"][0]["Protocol"], "tcp");
    assert_eq!(
        spec["TaskTemplate"]["RestartPolicy"],
        json!({"Condition": "any", "MaxAttempts": 0})
    );
    let container = node
        .api("GET", &format!("/containers/{}/json", id.trim()), None)
        .json;
    assert_eq!(
        container["HostConfig"]["PortBindings"]["80/tcp"][0]["HostIp"],
        ""
    );
    let updated = node.api(
        "POST",
        &format!("/services/web/update?version={version}"),
        Some(spec),
    );
    assert_eq!(updated.status, 200, "{}", updated.text);
    // The client waits until all tasks are up to date. The unchanged task must count as up to date.
    let constrain = "skep service update -q --constraint-add node.role==manager web";
    sh(&node, constrain).ok();
    assert_eq!(sh(&node, "skep ps -q").out, id);
    assert!(node.info("{{.Plugins.Network}}").contains("macvlan"));
}
