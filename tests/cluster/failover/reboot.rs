//! Checks that services and data survive a power cut, and that `--drain-on-exit` stops containers
//! with the agent.

use skep_tests::{Lan, Node, until};
use std::fs;
use std::path::Path;
use std::sync::Arc;

#[test]
fn services_and_volumes_survive_a_power_cut() {
    let mut node = Node::start("one");
    node.load("web1");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    node.docker(&[
        "service",
        "create",
        "-d",
        "--name",
        "x",
        "--replicas",
        "2",
        "-p",
        "8000:8000",
        "--mount",
        "type=volume,source=data,target=/data",
        "web:1",
    ])
    .ok();
    node.docker(&[
        "service", "create", "-d", "--name", "g", "--mode", "global", "busybox", "sleep", "1d",
    ])
    .ok();
    node.docker(&[
        "run",
        "-d",
        "--name",
        "kept",
        "--restart",
        "always",
        "busybox",
        "sleep",
        "1d",
    ])
    .ok();
    node.docker(&[
        "run",
        "-d",
        "--name",
        "stopped",
        "--restart",
        "unless-stopped",
        "busybox",
        "sleep",
        "1d",
    ])
    .ok();
    node.docker(&["stop", "-t", "0", "stopped"]).ok();
    node.docker(&["run", "-d", "--name", "plain", "busybox", "sleep", "1d"])
        .ok();
    wait_for_replicas(&node, "x", "2/2");
    wait_for_replicas(&node, "g", "1/1");
    node.docker(&[
        "run",
        "--rm",
        "-v",
        "data:/data",
        "busybox",
        "sh",
        "-c",
        "echo precious > /data/file; sync -f /data",
    ])
    .ok();

    // Reboot twice, because the second boot depends on state written by the first.
    for boot in 1..=2 {
        node.reboot();
        wait_for_replicas(&node, "x", "2/2");
        wait_for_replicas(&node, "g", "1/1");
        until("the page answers", || {
            (node.http_get(8000).code == 0).then_some(())
        });
        let data = node.docker(&[
            "run",
            "--rm",
            "-v",
            "data:/data",
            "busybox",
            "cat",
            "/data/file",
        ]);
        assert_eq!(data.ok(), "precious", "boot {boot}");
        assert_eq!(status(&node, "stopped"), "exited", "boot {boot}");
        assert_eq!(status(&node, "plain"), "exited", "boot {boot}");
        until("the container with restart=always runs", || {
            (status(&node, "kept") == "running").then_some(())
        });
    }
    let nodes = node.docker(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"]);
    assert_eq!(nodes.ok(), "Ready Leader");
    node.docker(&["service", "scale", "-d", "x=3"]).ok();
    wait_for_replicas(&node, "x", "3/3");
}

/// Both tasks exit with status 0 on SIGTERM although they have not finished.
#[test]
fn containers_stopped_by_drain_on_exit_restart_with_the_next_agent() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.set_flags(&["--drain-on-exit"]);
    node.start_agent();
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    node.docker(&["volume", "create", "runs"]).ok();
    let mount_point = ["volume", "inspect", "--format", "{{.Mountpoint}}", "runs"];
    let mount_point = node.docker(&mount_point).ok().to_owned();
    let runs = |name: &str| {
        let text = fs::read_to_string(Path::new(&mount_point).join(name));
        text.unwrap_or_default().lines().count()
    };
    let script = "trap 'exit 0' TERM; echo begun >>/v/$0; while :; do sleep 1; done";
    for (name, kind) in [
        ("job", "--mode=replicated-job"),
        ("service", "--restart-condition=on-failure"),
    ] {
        let create = ["service", "create", "-d", "--name", name, kind];
        let rest = ["--mount", "source=runs,target=/v", "busybox", "sh", "-c"];
        let args = [&create[..], &rest[..], &[script, name]].concat();
        node.docker(&args).ok();
    }
    let kept = "run -d --name kept --restart always --stop-signal KILL busybox sleep 1d";
    let kept: Vec<&str> = kept.split(' ').collect();
    node.docker(&kept).ok();
    until("both begin", || {
        (runs("job") == 1 && runs("service") == 1).then_some(())
    });
    let ids = node.docker(&["ps", "-q"]);
    let pids: Vec<u32> = ids.lines().iter().map(|id| node.pid_of(id)).collect();
    assert_eq!(pids.len(), 3, "{ids}");

    node.stop_agent();
    until("nothing runs without its agent", || {
        let is_alive = |pid: &u32| Path::new("/proc").join(pid.to_string()).exists();
        (!pids.iter().any(is_alive)).then_some(())
    });
    node.start_agent();
    until("both start again", || {
        (runs("job") == 2 && runs("service") == 2).then_some(())
    });
    until("the container with restart=always runs", || {
        (status(&node, "kept") == "running").then_some(())
    });
}

fn wait_for_replicas(node: &Node, service: &str, expected: &str) {
    until(&format!("{service} has {expected}"), || {
        let list = node.docker(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
        let row = format!("{service} {expected}");
        list.lines().iter().any(|line| **line == row).then_some(())
    });
}

fn status(node: &Node, container: &str) -> String {
    node.docker(&["inspect", container, "--format", "{{.State.Status}}"])
        .ok()
        .to_owned()
}
