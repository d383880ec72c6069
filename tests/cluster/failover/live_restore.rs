//! Checks that containers survive agent crashes and upgrades, and that nothing they do in the
//! meantime is lost.

use skep_tests::{Node, copy_executable, skep, skep_next, until};
use std::fs;
use std::path::{Path, PathBuf};

/// Number of times the agent is killed and replaced by another version. The guarantees must hold in
/// every round.
const ROUNDS: u32 = 20;
/// Prints consecutive numbers, about 1000 lines per second.
const COUNTER: &str = "i=0; while :; do for k in 0 1 2 3 4 5 6 7 8 9; do i=$((i+1)); echo $i; done; usleep 8500; done";

/// Script that polls the mounted API socket and prints the server version whenever it changes.
const GATEWAY: &str = r#"
    $| = 1;
    $SIG{PIPE} = "IGNORE";
    my $last = "";
    while (1) {
        socket(S, 1, 1, 0) && connect(S, pack("S a*", 1, "/var/run/docker.sock\0")) or die "$!";
        syswrite(S, "GET /info HTTP/1.0\r\nHost: x\r\n\r\n");
        my ($version) = join("", <S>) =~ /"ServerVersion":"([^"]+)"/;
        print $last = $version, "\n" if $version && $version ne $last;
        select(undef, undef, undef, 0.1);
    }
"#;

#[test]
fn twenty_kills_and_upgrades_lose_nothing() {
    let mut node = Node::start("one");
    let binary = install_binary(&mut node);
    node.load("busybox");
    node.load("peer");
    node.docker(&["swarm", "init"]).ok();
    node.docker(&[
        "run", "-d", "--name", "counter", "busybox", "sh", "-c", COUNTER,
    ])
    .ok();
    node.docker(&[
        "service",
        "create",
        "-d",
        "--name",
        "s",
        "--replicas",
        "2",
        "busybox",
        "sleep",
        "1d",
    ])
    .ok();
    let socket = format!("{}:/var/run/docker.sock", node.socket().display());
    let args = ["run", "-d", "--name", "gateway", "-v", &socket, "peer:1"];
    let command = ["/usr/bin/perl", "-e", GATEWAY];
    node.docker(&[&args[..], &command].concat()).ok();
    let pids = until("all four run", || {
        let pids = all_pids(&node);
        (pids.len() == 4).then_some(pids)
    });

    for round in 0..ROUNDS {
        if round % 2 == 1 {
            // Also restart the agent gracefully in every other round.
            node.stop_agent();
            node.start_agent();
        }
        let brief = format!("brief{round}");
        let code = i32::try_from(round).unwrap_or(0) + 1;
        let line = format!("echo here; sleep 0.4; echo late; exit {code}");
        node.docker(&["run", "-d", "--name", &brief, "busybox", "sh", "-c", &line])
            .ok();
        node.kill_agent();
        let is_next = round % 2 == 0;
        let other = if is_next { skep_next() } else { skep() };
        replace_binary(&binary, &other);
        // Let the container exit while no agent is running.
        std::thread::sleep(std::time::Duration::from_millis(600));
        node.start_agent();
        let version = node.docker(&["version", "--format", "{{.Server.Version}}"]);
        assert_eq!(version.ok().ends_with("-next"), is_next, "{version}");
        until("the gateway reaches the new agent", || {
            let output = node.docker(&["logs", "gateway"]);
            (output.lines().last() == Some(&version.ok())).then_some(())
        });
        let state = until("the exit is reported", || {
            let state = node.docker(&[
                "inspect",
                &brief,
                "--format",
                "{{.State.Status}} {{.State.ExitCode}}",
            ]);
            state
                .ok()
                .starts_with("exited")
                .then(|| state.out.trim().to_owned())
        });
        assert_eq!(state, format!("exited {code}"), "round {round}");
        let logs = node.docker(&["logs", &brief]);
        assert_eq!(logs.lines(), ["here", "late"], "round {round}: {logs}");
        assert_eq!(all_pids(&node), pids, "round {round}: the same processes");
        node.docker(&["rm", &brief]).ok();
    }

    assert_no_lines_lost(&node);
    // The agent can manage adopted containers like those that it started.
    node.docker(&["stop", "-t", "1", "counter", "gateway"]).ok();
    node.docker(&["service", "scale", "-d", "s=0"]).ok();
    // Only list the containers, because one that is being removed may be gone before it can be
    // inspected.
    until("nothing runs", || {
        node.docker(&["ps", "-q"])
            .ok()
            .trim()
            .is_empty()
            .then_some(())
    });
}

fn assert_no_lines_lost(node: &Node) {
    let logs = node.docker(&["logs", "counter"]);
    logs.ok();
    let numbers: Vec<u64> = logs
        .lines()
        .iter()
        .map(|line| line.parse().expect("a number"))
        .collect();
    assert!(
        numbers.len() > 5_000,
        "it kept counting while the agent was down: {} lines",
        numbers.len()
    );
    for (at, pair) in numbers.windows(2).enumerate() {
        assert_eq!(
            pair[0] + 1,
            pair[1],
            "line {at} is followed by its successor"
        );
    }
    assert_eq!(numbers.first(), Some(&1));
}

/// Returns the sorted names and PIDs of the long-running containers.
fn all_pids(node: &Node) -> Vec<(String, u32)> {
    let names = node.docker(&["ps", "--format", "{{.Names}}"]);
    let mut pids: Vec<(String, u32)> = names
        .lines()
        .into_iter()
        .filter(|name| !name.starts_with("brief"))
        .map(|name| (name.to_owned(), node.pid_of(name)))
        .collect();
    pids.sort();
    pids
}

/// Gives the node its own copy of the binary, which an upgrade can replace.
fn install_binary(node: &mut Node) -> PathBuf {
    let binary = node.dir().join("skep");
    copy_executable(&skep(), &binary);
    node.upgrade(&binary);
    binary
}

/// Replaces the binary by renaming a new file over it, as a package upgrade does.
fn replace_binary(binary: &Path, version: &Path) {
    let new = binary.with_extension("new");
    copy_executable(version, &new);
    fs::rename(&new, binary).expect("the binary can be replaced");
}
