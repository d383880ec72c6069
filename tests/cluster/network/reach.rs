//! Tests nodes that reach their manager but not each other, and a manager that moves.

use super::overlay_quic::create_web_service;
use skep_tests::{Cluster, Node, until, within};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);

fn conditions(cluster: &Cluster) -> String {
    cluster[0]
        .skep(&["alert", "ls", "--format", "{{.Kind}}: {{.Summary}}"])
        .out
}

/// Returns how many tasks `tasks.web-app` lists for the task on a node.
fn backends_seen_from(node: &Node) -> usize {
    let task = node.skep(&["ps", "-q"]);
    let found = node.skep(&["exec", task.ok(), "getent", "ahostsv4", "tasks.web-app"]);
    found.out.matches("STREAM").count()
}

#[test]
fn a_virtual_ip_leaves_out_the_node_that_its_caller_cannot_reach() {
    let cluster = Cluster::start(1, 2);
    cluster.load("web1");
    cluster[0]
        .skep(&["network", "create", "-d", "overlay", "app"])
        .ok();
    create_web_service(&cluster, "app");
    cluster[1].drop_packets_from(&cluster[2]);
    cluster[2].drop_packets_from(&cluster[1]);

    within(TIMEOUT, "the pair is named", || {
        let listed = conditions(&cluster);
        (listed.starts_with("NodesApart") && listed.contains("n1 and n2")).then_some(())
    });
    assert!(cluster[0].skep(&["doctor"]).out.contains("n1 and n2"));
    for (number, expected) in [(0, 3), (1, 2), (2, 2)] {
        until("only reachable tasks are listed", || {
            (backends_seen_from(&cluster[number]) == expected).then_some(())
        });
    }
    let task = cluster[1].skep(&["ps", "-q"]);
    let request = "printf 'GET / HTTP/1.0\\r\\n\\r\\n' | nc -w 5 $(getent hosts web-app | cut -d' ' -f1) 8000";
    for _ in 0..12 {
        let page = cluster[1].skep(&["exec", task.ok(), "sh", "-c", request]);
        assert!(page.ok().ends_with("web 1"), "{page}");
    }

    cluster[1].accept_all_packets();
    cluster[2].accept_all_packets();
    within(TIMEOUT, "the nodes find each other", || {
        (conditions(&cluster).is_empty() && backends_seen_from(&cluster[1]) == 3).then_some(())
    });
}

/// Counts UDP packets of the size of a QUIC Initial that leave a node for the other sites.
const COUNT_HANDSHAKES: &str = "add table ip count; \
    add chain ip count out { type filter hook output priority 0; }; \
    add rule ip count out ip daddr != MANAGER udp dport 2377 udp length > 1200 counter";

#[test]
fn nodes_behind_nat_give_up_dialing_each_other() {
    let mut cluster = Cluster::start(1, 0);
    for number in 1..=3 {
        cluster.add_in(
            cluster[0]
                .lan()
                .behind_nat_with_subnet([192, 168, number as u8]),
        );
        cluster.join(number, "worker").ok();
    }
    within(TIMEOUT, "all pairs are named", || {
        conditions(&cluster)
            .contains("n1 and n2, n1 and n3, n2 and n3")
            .then_some(())
    });
    std::thread::sleep(Duration::from_secs(35));
    let rules = COUNT_HANDSHAKES.replace("MANAGER", &cluster[0].address().to_string());
    cluster[1].run(&["nft", &rules]).ok();
    std::thread::sleep(Duration::from_secs(30));
    let table = cluster[1].run(&["nft", "list table ip count"]);
    let (_, count) = table.ok().split_once("packets ").unwrap();
    let packets: u32 = count.split(' ').next().unwrap().parse().unwrap();
    // At most one dial of each, with its retransmissions.
    assert!(packets <= 20, "{packets} packets");
    let nodes = cluster.node_ls().unwrap();
    assert!(nodes.iter().all(|node| node.status == "Ready"));
}

#[test]
fn a_worker_follows_its_managers_name_to_a_new_address() {
    let mut cluster = Cluster::start(1, 0);
    let mut worker = Node::prepare(&Arc::new(cluster[0].lan().behind_nat()), "shop");
    let hosts = worker.dir().join("hosts");
    let name_manager =
        |manager: &Node| fs::write(&hosts, format!("{} hub.test\n", manager.address())).unwrap();
    name_manager(&cluster[0]);
    worker.set_private_mounts(&format!("mount --bind {} /etc/hosts", hosts.display()));
    worker.start_agent();
    worker
        .skep(&[
            "swarm",
            "join",
            "--token",
            &cluster.token("worker"),
            "hub.test",
        ])
        .ok();

    // The worker is off meanwhile, so it has only what it has stored.
    worker.stop_agent();
    cluster[0].set_address([10, 77, 0, 200]);
    fs::write(&hosts, "").unwrap();
    worker.start_agent();
    let is_name_blamed = || worker.skep(&["doctor"]).out.contains("does not resolve");
    within(TIMEOUT, "doctor blames the name", || {
        is_name_blamed().then_some(())
    });
    name_manager(&cluster[0]);
    cluster[0]
        .skep(&[
            "service",
            "create",
            "-d",
            "--name",
            "x",
            "--constraint",
            "node.role==worker",
            "absent",
        ])
        .ok();
    within(TIMEOUT, "the worker gets a task", || {
        worker.log().contains("image absent").then_some(())
    });
    until("the warning ends", || (!is_name_blamed()).then_some(()));
}
