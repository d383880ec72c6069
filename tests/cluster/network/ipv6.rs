//! Tests IPv6-only nodes and IPv6 clients.

use super::ingress::observed_client;
use super::overlay_quic::{create_network, create_web_service, wait_for_full_mesh};
use crate::membership::address_change::wait_for_address;
use skep_tests::{Client, Cluster, Lan, until};
use std::net::Ipv6Addr;

/// Source address of clients outside the swarm.
const CLIENT_ADDRESS: &str = "[fd77::1]";

#[test]
fn ipv6_only_nodes_form_a_swarm() {
    let mut cluster = Cluster::start_in(Lan::new_v6(), 1, 2);
    for image in ["web1", "peer"] {
        cluster.load(image);
    }
    let output = cluster[0].docker(&["swarm", "join-token", "worker"]);
    assert!(output.ok().ends_with("[fd77::2]:2377"), "{output}");
    for number in 0..3 {
        wait_for_address(&cluster, number);
        let address = cluster[number].address().to_string();
        assert_eq!(cluster[number].info("{{.Swarm.NodeAddr}}"), address);
    }
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    for network in ["open", "secret"] {
        let tasks = create_web_service(&cluster, network);
        wait_for_full_mesh(&cluster, &tasks);
    }
    check_published_ports(&cluster);
    check_client_addresses(&cluster);

    // Move all nodes to another subnet, so that every known address is stale.
    let address = |last| Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, last);
    cluster[0].lan().add_subnet(address(1));
    for (number, last) in (2..5).enumerate() {
        cluster[number].set_address(address(last));
    }
    for number in 0..3 {
        wait_for_address(&cluster, number);
    }
}

/// Tasks have no IPv6 address unless their network enables it, so IPv6 clients are proxied to them.
fn check_published_ports(cluster: &Cluster) {
    publish(cluster, "peer");
    for number in 0..3 {
        for protocol in ["tcp", "udp"] {
            until(&format!("n{number} forwards {protocol} to a task"), || {
                observed_client(cluster, number, protocol, 8000)
            });
        }
        let script = "exec 3<>/dev/tcp/::1/8000 && echo ask >&3 && read -r told <&3 && echo $told";
        until(&format!("n{number} reaches it at ::1"), || {
            let output = cluster[number].run(&["timeout", "4", "bash", "-c", script]);
            (output.code == 0 && !output.out.trim().is_empty()).then_some(())
        });
    }
    cluster[0].docker(&["service", "rm", "peer"]).ok();
}

/// With IPv6 on the ingress network, tasks see the client's address.
fn check_client_addresses(cluster: &Cluster) {
    let remove = ["network", "rm", "ingress"];
    until("the ports' network is free", || {
        let removed = cluster[0].client_with_input(Client::Docker, &remove, b"y\n");
        (removed.code == 0).then_some(())
    });
    create_network(cluster, &["--ingress", "--ipv6", "ports"]);
    publish(cluster, "web");
    for number in 0..3 {
        until(&format!("n{number} forwards to a task"), || {
            (cluster[number].http_get(8000).out.trim() == "web 1").then_some(())
        });
        let page = ["curl", "-sS", "--max-time", "4", "http://[::1]:8000/"];
        until(&format!("n{number} reaches it at ::1"), || {
            (cluster[number].run(&page).out.trim() == "web 1").then_some(())
        });
    }
    until("each client from outside was seen", || {
        let logs = cluster[0].docker(&["service", "logs", "--raw", "web"]);
        let all = format!("{}{}", logs.out, logs.err);
        let requests = all.lines().filter(|line| line.starts_with(CLIENT_ADDRESS));
        (requests.count() >= 3).then_some(())
    });
}

/// Publishes a service on the last node, so that the other nodes have to forward to it.
fn publish(cluster: &Cluster, name: &str) {
    let ports = ["-p", "8000:8000", "-p", "8000:8000/udp"];
    let args = ["service", "create", "-d", "--name", name, "--constraint"];
    let constraint = format!("node.hostname=={}", cluster[2].hostname());
    let image = format!("{name}:1");
    let all = [&args[..], &[&constraint], &ports, &[&image]].concat();
    cluster[0].docker(&all).ok();
    assert_eq!(cluster.wait_for_tasks(0, name, 1, &[]), [2]);
}
