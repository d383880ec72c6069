//! Checks that services and data survive a power cut, and that `--drain-on-exit` stops containers
//! with the agent.

use skep_tests::{Board, Lan, until};
use std::fs;
use std::path::Path;
use std::sync::Arc;

#[test]
fn services_and_volumes_survive_a_power_cut() {
    let mut board = Board::start("one");
    board.load("web1");
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    board
        .docker(&[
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
    board
        .docker(&[
            "service", "create", "-d", "--name", "g", "--mode", "global", "busybox", "sleep", "1d",
        ])
        .ok();
    board
        .docker(&[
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
    board
        .docker(&[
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
    board.docker(&["stop", "-t", "0", "stopped"]).ok();
    board
        .docker(&["run", "-d", "--name", "plain", "busybox", "sleep", "1d"])
        .ok();
    replicas(&board, "x", "2/2");
    replicas(&board, "g", "1/1");
    board
        .docker(&[
            "run",
            "--rm",
            "-v",
            "data:/data",
            "busybox",
            "sh",
            "-c",
            "echo precious > /data/file; sync",
        ])
        .ok();

    // Reboot twice, because the second boot depends on state written by the first.
    for boot in 1..=2 {
        board.reboot();
        replicas(&board, "x", "2/2");
        replicas(&board, "g", "1/1");
        until("the page answers", || {
            (board.visit(8000).code == 0).then_some(())
        });
        let data = board.docker(&[
            "run",
            "--rm",
            "-v",
            "data:/data",
            "busybox",
            "cat",
            "/data/file",
        ]);
        assert_eq!(data.ok(), "precious", "boot {boot}");
        assert_eq!(status(&board, "stopped"), "exited", "boot {boot}");
        assert_eq!(status(&board, "plain"), "exited", "boot {boot}");
        until("the container with restart=always runs", || {
            (status(&board, "kept") == "running").then_some(())
        });
    }
    let nodes = board.docker(&["node", "ls", "--format", "{{.Status}} {{.ManagerStatus}}"]);
    assert_eq!(nodes.ok(), "Ready Leader");
    board.docker(&["service", "scale", "-d", "x=3"]).ok();
    replicas(&board, "x", "3/3");
}

/// Both tasks exit with status 0 on SIGTERM although they have not finished.
#[test]
fn containers_stopped_by_drain_on_exit_restart_with_the_next_agent() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    board.flags(&["--drain-on-exit"]);
    board.start_agent();
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    board.docker(&["volume", "create", "runs"]).ok();
    let place = ["volume", "inspect", "--format", "{{.Mountpoint}}", "runs"];
    let place = board.docker(&place).ok().to_owned();
    let runs = |name: &str| {
        let told = fs::read_to_string(Path::new(&place).join(name));
        told.unwrap_or_default().lines().count()
    };
    let script = "trap 'exit 0' TERM; echo begun >>/v/$0; while :; do sleep 1; done";
    for (name, kind) in [
        ("job", "--mode=replicated-job"),
        ("service", "--restart-condition=on-failure"),
    ] {
        let create = ["service", "create", "-d", "--name", name, kind];
        let rest = ["--mount", "source=runs,target=/v", "busybox", "sh", "-c"];
        let words = [&create[..], &rest[..], &[script, name]].concat();
        board.docker(&words).ok();
    }
    let kept = "run -d --name kept --restart always --stop-signal KILL busybox sleep 1d";
    let kept: Vec<&str> = kept.split(' ').collect();
    board.docker(&kept).ok();
    until("both begin", || {
        (runs("job") == 1 && runs("service") == 1).then_some(())
    });
    let ids = board.docker(&["ps", "-q"]);
    let pids: Vec<u32> = ids.lines().iter().map(|id| board.pid_of(id)).collect();
    assert_eq!(pids.len(), 3, "{ids}");

    board.stop_agent();
    until("nothing runs without its agent", || {
        let lives = |pid: &u32| Path::new("/proc").join(pid.to_string()).exists();
        (!pids.iter().any(lives)).then_some(())
    });
    board.start_agent();
    until("both begin anew", || {
        (runs("job") == 2 && runs("service") == 2).then_some(())
    });
    until("the container with restart=always runs", || {
        (status(&board, "kept") == "running").then_some(())
    });
}

fn replicas(board: &Board, service: &str, wanted: &str) {
    until(&format!("{service} has {wanted}"), || {
        let list = board.docker(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
        let row = format!("{service} {wanted}");
        list.lines().iter().any(|line| **line == row).then_some(())
    });
}

fn status(board: &Board, container: &str) -> String {
    board
        .docker(&["inspect", container, "--format", "{{.State.Status}}"])
        .ok()
        .to_owned()
}
