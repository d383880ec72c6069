//! Links and leases that come after the agent has started, and a second interface.

use skep_tests::{Cluster, Lan, Node, until};
use std::sync::Arc;

/// Returns the node's IPv4 routes through `interface`, each as its destination and its metric.
fn routes(node: &Node, interface: &str) -> Vec<String> {
    let shown = node.run(&["ip", "-j", "route", "show", "dev", interface]);
    let routes: Vec<serde_json::Value> = serde_json::from_str(shown.ok()).unwrap();
    let rows = routes.iter();
    rows.map(|route| format!("{} {}", route["dst"].as_str().unwrap(), route["metric"]))
        .collect()
}

fn is_up(node: &Node, interface: &str) -> bool {
    let shown = node.run(&["ip", "link", "show", "dev", interface, "up"]);
    !shown.ok().is_empty()
}

fn advertised(node: &Node) -> String {
    node.info("{{.Swarm.NodeAddr}}")
}

#[test]
fn every_boot_starts_the_agent_before_the_link_is_up() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let seen = node.dir().join("seen");
    node.set_private_mounts(&format!("ip -brief addr show eth0 > {}", seen.display()));
    for boot in [Node::boot, Node::reboot] {
        boot(&mut node);
        let at_start = std::fs::read_to_string(&seen).unwrap();
        let state: Vec<&str> = at_start.split_whitespace().skip(1).collect();
        assert_eq!(state, ["DOWN"]);
        assert_eq!(routes(&node, "eth0"), ["default 100", "10.77.0.0/24 100"]);
    }
}

#[test]
fn a_worker_runs_its_task_offline_and_returns_with_its_lease() {
    let mut cluster = Cluster::start(1, 1);
    assert_eq!(advertised(&cluster[0]), cluster[0].address().to_string());
    cluster[1].load("busybox");
    let create = "service create -d --name s --constraint node.role==worker busybox sleep 1d";
    cluster[0].skep(&create.split(' ').collect::<Vec<_>>()).ok();
    cluster.wait_for_tasks(0, "s", 1, &[0]);

    cluster[1].power_cycle();
    cluster[1].boot_offline();
    until("the task runs without a network", || {
        (cluster.container_count(1, "s") == 1).then_some(())
    });
    assert!(!is_up(&cluster[1], "eth0"));
    cluster[1].link_up("eth0");
    assert!(is_up(&cluster[1], "eth0") && routes(&cluster[1], "eth0").is_empty());
    cluster[1].lease("eth0");
    cluster[0].skep(&["service", "scale", "-d", "s=2"]).ok();
    cluster.wait_for_tasks(0, "s", 2, &[0]);
}

#[test]
fn a_second_interface_has_its_own_lease_and_survives_a_reboot() {
    let mut node = Node::start("one");
    let other = Arc::new(Lan::with_subnet([192, 168, 8]));
    let address = node.add_interface("wwan0", &other, 50);
    assert!(!is_up(&node, "wwan0"));
    node.link_up("wwan0");
    node.lease_without_gateway("wwan0");
    assert_eq!(routes(&node, "wwan0"), ["192.168.8.0/24 50"]);
    node.drop_lease("wwan0");
    assert!(routes(&node, "wwan0").is_empty());

    node.reboot();
    assert_eq!(routes(&node, "wwan0"), ["default 50", "192.168.8.0/24 50"]);
    assert_eq!(routes(&node, "eth0"), ["default 100", "10.77.0.0/24 100"]);
    node.skep(&["swarm", "init"]).ok();
    assert_eq!(advertised(&node), address.to_string(), "the lowest metric");
    let member = Node::start_in(&other, "two");
    let token = node.skep(&["swarm", "join-token", "-q", "worker"]);
    let remote = format!("{address}:2377");
    member
        .skep(&["swarm", "join", "--token", token.ok(), &remote])
        .ok();
}
