//! Links that stall and lose packets, as Wi-Fi does.

use skep_tests::{Cluster, Lan, Node, until};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// For each stall of a node: the pause before it and its length, in ms.
const STALLS: [(u64, u64); 4] = [(0, 4_000), (6_000, 1_000), (9_000, 3_000), (7_000, 4_000)];

fn containers(cluster: &Cluster) -> Vec<String> {
    let list = |n: usize| cluster[n].skep(&["ps", "-a", "--format", "{{.ID}} {{.State}}"]);
    cluster.running().map(|n| list(n).ok().to_owned()).collect()
}

#[test]
fn stalls_on_all_links_restart_no_task_and_fail_no_write() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("busybox");
    cluster.create_sleepers(0, "web", 4);
    cluster.wait_for_tasks(0, "web", 4, &[]);
    let before = containers(&cluster);

    cluster[0].lan().set_loss(5);
    let writes = thread::scope(|scope| {
        let stall = |n: usize| {
            let node = &cluster[n];
            scope.spawn(move || {
                thread::sleep(Duration::from_millis(2_300 * n as u64));
                for (pause, length) in STALLS {
                    thread::sleep(Duration::from_millis(pause));
                    node.stall(Duration::from_millis(length));
                }
            })
        };
        let stalls: Vec<_> = (0..4).map(stall).collect();
        let mut writes = 0;
        while stalls.iter().any(|thread| !thread.is_finished()) {
            let name = format!("idle{writes}");
            let create = [
                "service",
                "create",
                "-d",
                "--no-resolve-image",
                "--replicas",
                "0",
                "--name",
                &name,
                "busybox",
            ];
            cluster[writes % 4].skep(&create).ok();
            writes += 1;
            thread::sleep(Duration::from_millis(500));
        }
        writes
    });
    cluster[0].lan().set_loss(0);
    cluster.wait_for_tasks(0, "web", 4, &[]);
    assert_eq!(containers(&cluster), before);
    let services = cluster[0].skep(&["service", "ls", "-q"]);
    assert_eq!(services.lines().len(), writes + 1);

    // The task of a node that really is gone is rescheduled, and the leader logs why.
    let leader = cluster.leader();
    let start = Instant::now();
    let name = cluster[3].hostname().to_owned();
    cluster[3].power_off();
    cluster.wait_for_tasks(leader, "web", 4, &[3]);
    eprintln!("replaced after {:?}", start.elapsed());
    cluster[3].power_on();
    for state in ["Down", "Ready"] {
        until(&format!("a leader logs that {name} is {state}"), || {
            let logs: String = (0..3).map(|n| cluster[n].log()).collect();
            let mut lines = logs.lines().filter(|line| line.contains(&name));
            lines
                .any(|line| line.contains(&format!("is {state}: ")))
                .then_some(())
        });
    }
}

#[test]
fn macvlan_on_a_wireless_parent_is_refused() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "pi");
    node.set_private_mounts(
        "mount -t tmpfs net /sys/class/net && mkdir -p /sys/class/net/eth0/wireless",
    );
    node.start_agent();
    for kind in ["--driver=macvlan", "--config-only"] {
        let create = [
            "network",
            "create",
            kind,
            "-o",
            "parent=eth0",
            "--subnet",
            "192.0.2.0/24",
            "lan",
        ];
        node.skep(&create).fails_with("wireless interface eth0");
    }
}
