//! Clients that update the same node or swarm at the same time.

use skep_tests::{Client, Cluster, Node};
use std::process::{Output, Stdio};

/// Each refusal means that another client succeeded, so none runs out of retries.
const CLIENTS: usize = 3;
const ROUNDS: usize = 5;

/// Avoids the harness's `run`, which would repeat a stale update in the client's place.
fn run_together(node: &Node, lines: [impl AsRef<str>; CLIENTS]) -> [Output; CLIENTS] {
    let clients = lines.map(|line| {
        let mut client = node.client_command(Client::Skep);
        client.args(line.as_ref().split(' '));
        client.stdout(Stdio::null()).stderr(Stdio::piped());
        client.spawn().unwrap()
    });
    clients.map(|client| client.wait_with_output().unwrap())
}

#[test]
fn a_new_version_of_the_same_spec_fails_no_update() {
    let cluster = Cluster::start(1, 0);
    let mut failures = Vec::new();
    for line in [
        "node update --availability active n0",
        "swarm join-token --rotate worker",
    ] {
        for _ in 0..ROUNDS {
            let outputs = run_together(&cluster[0], [line; CLIENTS]);
            let failure = outputs.into_iter().find(|output| !output.status.success());
            failures.extend(failure.map(|output| (line, output)));
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
}

#[test]
fn a_retry_undoes_no_other_clients_update() {
    let cluster = Cluster::start(1, 0);
    let node_fields = [
        ("node update n0 --label-add a", "/Spec/Labels/a"),
        ("node update n0 --label-add b", "/Spec/Labels/b"),
        ("node update n0 --label-add c", "/Spec/Labels/c"),
    ];
    let swarm_fields = [
        (
            "swarm update --task-history-limit",
            "/Spec/Orchestration/TaskHistoryRetentionLimit",
        ),
        (
            "swarm update --snapshot-interval",
            "/Spec/Raft/SnapshotInterval",
        ),
        (
            "swarm update --max-snapshots",
            "/Spec/Raft/KeepOldSnapshots",
        ),
    ];
    for (path, fields) in [("/nodes/n0", node_fields), ("/swarm", swarm_fields)] {
        for value in 1000..1000 + ROUNDS {
            let lines = fields.map(|(command, _)| format!("{command}={value}"));
            let outputs = run_together(&cluster[0], lines);
            assert!(
                outputs.iter().any(|output| output.status.success()),
                "{outputs:?}"
            );
            let object = cluster[0].api("GET", path, None).json;
            for ((command, pointer), output) in fields.into_iter().zip(outputs) {
                let stored = object
                    .pointer(pointer)
                    .map(ToString::to_string)
                    .unwrap_or_default();
                let is_stored = stored.trim_matches('"') == value.to_string();
                assert_eq!(is_stored, output.status.success(), "{command}: {output:?}");
            }
        }
    }
}
