//! Checks that a kernel without the memory and pids controllers causes warnings, never failures.
//!
//! The agent runs in its own mount namespace, where either those cgroup v1 hierarchies are
//! unmounted or only cgroup v2 is visible. On a host whose controllers are bound to v1, the v2
//! hierarchy has none.

use serde_json::json;
use skep_tests::{Board, Lan, skep, until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

/// Shell commands that hide the controllers.
const UNMOUNTED: &str = "umount /sys/fs/cgroup/memory /sys/fs/cgroup/pids";
const UNIFIED: &str = "mount -t cgroup2 none /sys/fs/cgroup";
/// For cgroup v2 hosts: mounts a `cgroup.controllers` file that omits the two controllers.
const UNLISTED: &str = "sed 's/memory//; s/pids//' /sys/fs/cgroup/cgroup.controllers >\"$0.list\" && \
     mount --bind \"$0.list\" /sys/fs/cgroup/cgroup.controllers";

fn board(hiding: &str) -> Board {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let wrapper = board.folder().join("bare");
    let script = format!(
        "#!/bin/sh\n[ \"$1\" != hide ] || {{ shift; {hiding} && exec {0} \"$@\"; }}\n\
         [ \"$1\" = agent ] && exec unshare --mount \"$0\" hide \"$@\"\nexec {0} \"$@\"\n",
        skep().display()
    );
    fs::write(&wrapper, script).expect("the wrapper can be written");
    let runs = fs::Permissions::from_mode(0o755);
    fs::set_permissions(&wrapper, runs).expect("the wrapper can be made a program");
    board.use_binary(&wrapper);
    board.start_agent();
    board.load("busybox");
    board
}

#[test]
fn missing_memory_and_pids_controllers_only_cause_warnings() {
    match Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        true => goes_on(&board(UNLISTED)),
        false => [UNMOUNTED, UNIFIED]
            .iter()
            .for_each(|hiding| goes_on(&board(hiding))),
    }
}

fn goes_on(board: &Board) {
    warns(board);
    serves(board);
}

fn warns(board: &Board) {
    let info = board.docker(&["info"]);
    for words in [
        "WARNING: No memory limit support",
        "WARNING: No pids limit support",
    ] {
        assert_eq!(info.err.matches(words).count(), 1, "{words}: {info}");
    }
    let told = ["info", "--format", "{{.MemoryLimit}} {{.PidsLimit}}"];
    assert_eq!(board.docker(&told).ok(), "false false");
    assert!(
        board.log().contains("cgroup_enable=memory"),
        "the log says what can be done"
    );

    let wish = json!({
        "Image": "busybox",
        "Cmd": ["sleep", "1d"],
        "HostConfig": {"Memory": 64 << 20, "PidsLimit": 50, "CgroupnsMode": "host"}
    });
    let made = board.api("POST", "/containers/create?name=cc", Some(&wish));
    assert_eq!(made.status, 201, "{}", made.text);
    assert_eq!(
        made.json["Warnings"],
        json!([
            "Your kernel does not support memory limit capabilities or the cgroup is not mounted. Limitation discarded.",
            "Your kernel does not support PIDs limit capabilities or the cgroup is not mounted. PIDs limit discarded."
        ])
    );
    board.docker(&["start", "cc"]).ok();
    assert_eq!(board.docker(&["exec", "cc", "echo", "fine"]).ok(), "fine");
    let stats = ["stats", "--no-stream", "--format", "{{.Name}}", "cc"];
    assert_eq!(board.docker(&stats).ok(), "cc");
    board.docker(&["pause", "cc"]).ok();
    board.docker(&["unpause", "cc"]).ok();
    let update = board.docker(&["update", "--memory", "32m", "--memory-swap", "64m", "cc"]);
    assert!(update.ok().contains("Limitation discarded"), "{update}");
    board.docker(&["restart", "-t", "0", "cc"]).ok();
    assert!(board.docker(&["top", "cc"]).ok().contains("sleep 1d"));
    board.docker(&["rm", "-f", "cc"]).ok();
}

fn serves(board: &Board) {
    board.docker(&["swarm", "init"]).ok();
    board
        .docker(&[
            "service",
            "create",
            "-d",
            "--name",
            "x",
            "--limit-memory",
            "64m",
            "--limit-pids",
            "50",
            "--stop-signal",
            "KILL",
            "busybox",
            "sleep",
            "1d",
        ])
        .ok();
    let running = || {
        board
            .docker(&["ps", "-q"])
            .lines()
            .first()
            .map(|id| (*id).to_owned())
    };
    let first = until("the task runs", running);
    board.docker(&["kill", &first]).ok();
    until("it is replaced", || running().filter(|id| *id != first));
    board.docker(&["service", "rm", "x"]).ok();
    until("nothing is left", || running().is_none().then_some(()));
}
