//! Tests macvlan networks that a stack file defines, and ports of containers on macvlan.

use super::fixed_addresses::{at, skep, stack_file};
use skep_tests::{Cluster, Lan, Node, until};
use std::sync::Arc;

const NETWORK: &str =
    "driver: macvlan, driver_opts: {parent: eth0}, ipam: {config: [{subnet: 10.77.0.0/24}]}";

fn wait_for_page(node: &Node, address: &str) {
    until(&format!("{address} answers on the LAN"), || {
        (node.lan().get(&format!("http://{address}/")).out.trim() == "web 1").then_some(())
    });
}

#[test]
fn a_bundle_gives_services_their_addresses_on_the_lan() {
    let cluster = Cluster::start(1, 1);
    cluster.load("web1");
    let node = &cluster[0];
    let on =
        |name: &str| format!("deploy: {{placement: {{constraints: [node.hostname=={name}]}}}}");
    let deploy = |network: &str, host: &str| {
        let fixed = format!("{}, ports: ['8080:8000'], {}", at("10.77.0.200"), on(host));
        let other = format!("{}, {}", at("10.77.0.150"), on("n0"));
        let file = stack_file(node, network, &["networks: [lan]", &fixed, &other]);
        skep(
            node,
            &format!("bundle create {file} --stack app -o {file}.skep"),
        )
        .ok();
        skep(node, &format!("bundle deploy {file}.skep"))
            .exits(0)
            .err
            .clone()
    };
    let network = NETWORK.replace("/24", "/24, ip_range: 10.77.0.200/31") + ", attachable: true";
    for (number, host) in [(1, "n1"), (0, "n0")] {
        assert!(!deploy(&network, host).contains("keeps its driver"));
        until("the task is on its node", || {
            (cluster.task_nodes(0, "app_s1") == [number]).then_some(())
        });
        for last in [150, 200, 201] {
            wait_for_page(node, &format!("10.77.0.{last}:8000"));
        }
        wait_for_page(node, &format!("{}:8080", node.address()));
        until("the service's name leads to it", || {
            let page = skep(node, "exec app_s2.1 wget -qO- http://s1:8000/");
            (page.out.trim() == "web 1").then_some(())
        });
    }
    assert!(deploy(&network.replace("eth0", "eth1"), "n0").contains("keeps its driver"));
    skep(node, "run -d --network app_lan web:1").fails_with("--ip");
    skep(
        node,
        "network create -d macvlan --scope swarm -o parent=eth0 --subnet 10.78.0.0/24 whole",
    )
    .ok();
    skep(node, "service create -d --network whole web:1").fails_with("no --ip-range");
}

#[test]
fn what_cannot_work_is_refused_without_a_swarm() {
    let node = Node::prepare(&Arc::new(Lan::new()), "desk");
    let fixed = at("10.77.0.200");
    for (from, to, service, key) in [
        ("parent: eth0", "", fixed.as_str(), "driver_opts.parent"),
        ("eth0", "wlan0", &fixed, "driver_opts.parent"),
        ("eth0", "eth0.5000", &fixed, "driver_opts.parent"),
        ("eth0", "eth0, macvlan_mode: x", &fixed, "macvlan_mode"),
        ("/24", "/24, gateway: 10.1.1.1", &fixed, "gateway"),
        ("/24", "/24}, {subnet: 'fd00::/64'", &fixed, "enable_ipv6"),
        (
            "{subnet: 10.77.0.0/24}",
            "",
            "networks: [lan]",
            "ipam.config",
        ),
        (
            "",
            "",
            "networks: [lan]",
            "services.s0.networks.lan needs an ipv4_address",
        ),
        ("macvlan", "ipvlan", &fixed, "driver ipvlan"),
    ] {
        let file = stack_file(&node, &NETWORK.replace(from, to), &[service]);
        skep(&node, &format!("bundle create {file} -o {file}.skep")).fails_with(key);
    }
}

#[test]
fn a_port_answers_in_whichever_order_the_networks_are_connected() {
    let node = Node::start("n0");
    node.load("web1");
    skep(&node, "network create -d macvlan -o parent=eth0 --subnet 10.77.0.0/24 --ip-range 10.77.0.64/28 lan").ok();
    skep(&node, "network create near").ok();
    for (port, first, steps) in [
        (8077, "lan", ["network connect near", "start"]),
        (8078, "lan", ["start", "network connect near"]),
        (8079, "near", ["network connect lan", "start"]),
        (8080, "near", ["start", "network connect lan"]),
    ] {
        skep(
            &node,
            &format!("create --name c{port} --network {first} -p {port}:8000 web:1"),
        )
        .ok();
        for step in steps {
            skep(&node, &format!("{step} c{port}")).ok();
        }
        assert!(
            skep(&node, &format!("port c{port}"))
                .ok()
                .contains(&format!(":{port}"))
        );
        wait_for_page(&node, &format!("{}:{port}", node.address()));
    }
}
