//! Tests IPv6-only nodes and IPv6 clients.

use crate::carried::{all_reach_each_other, create_network, serve};
use crate::ingress::seen;
use crate::moving::is_found;
use skep_tests::{Client, Cluster, Lan, until};
use std::net::Ipv6Addr;

/// Source address of clients outside the swarm.
const OUTSIDE: &str = "[fd77::1]";

#[test]
fn ipv6_only_nodes_form_a_swarm() {
    let mut cluster = Cluster::of_in(Lan::of_v6(), 1, 2);
    for image in ["web1", "peer"] {
        cluster.load(image);
    }
    let told = cluster[0].docker(&["swarm", "join-token", "worker"]);
    assert!(told.ok().ends_with("[fd77::2]:2377"), "{told}");
    for number in 0..3 {
        is_found(&cluster, number);
        let address = cluster[number].address().to_string();
        assert_eq!(cluster[number].info("{{.Swarm.NodeAddr}}"), address);
    }
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    for network in ["open", "secret"] {
        let tasks = serve(&cluster, network);
        all_reach_each_other(&cluster, &tasks);
    }
    its_ports_answer(&cluster);
    clients_are_seen(&cluster);

    // Move all nodes to another subnet, so that every known address is stale.
    let address = |last| Ipv6Addr::new(0xfd78, 0, 0, 0, 0, 0, 0, last);
    cluster[0].lan().widen(address(1));
    for (number, last) in (2..5).enumerate() {
        cluster[number].move_to(address(last));
    }
    for number in 0..3 {
        is_found(&cluster, number);
    }
}

/// Tasks have no IPv6 address unless their network enables it, so IPv6 clients are proxied to them.
fn its_ports_answer(cluster: &Cluster) {
    publish(cluster, "peer");
    for number in 0..3 {
        for protocol in ["tcp", "udp"] {
            until(&format!("n{number} leads {protocol} to a task"), || {
                seen(cluster, number, protocol, 8000)
            });
        }
        let asked = "exec 3<>/dev/tcp/::1/8000 && echo ask >&3 && read -r told <&3 && echo $told";
        until(&format!("n{number} reaches it at ::1"), || {
            let ran = cluster[number].run(&["timeout", "4", "bash", "-c", asked]);
            (ran.code == 0 && !ran.out.trim().is_empty()).then_some(())
        });
    }
    cluster[0].docker(&["service", "rm", "peer"]).ok();
}

/// With IPv6 on the ingress network, tasks see the client's address.
fn clients_are_seen(cluster: &Cluster) {
    let remove = ["network", "rm", "ingress"];
    until("the ports' network is free", || {
        let removed = cluster[0].client_with_input(Client::Docker, &remove, b"y\n");
        (removed.code == 0).then_some(())
    });
    create_network(cluster, &["--ingress", "--ipv6", "ports"]);
    publish(cluster, "web");
    for number in 0..3 {
        until(&format!("n{number} leads to a task"), || {
            (cluster[number].visit(8000).out.trim() == "web 1").then_some(())
        });
        let page = ["curl", "-sS", "--max-time", "4", "http://[::1]:8000/"];
        until(&format!("n{number} reaches it at ::1"), || {
            (cluster[number].run(&page).out.trim() == "web 1").then_some(())
        });
    }
    until("each client from outside was seen", || {
        let logs = cluster[0].docker(&["service", "logs", "--raw", "web"]);
        let all = format!("{}{}", logs.out, logs.err);
        let seen = all.lines().filter(|line| line.starts_with(OUTSIDE));
        (seen.count() >= 3).then_some(())
    });
}

/// Publishes a service on the last node, so that the other nodes have to forward to it.
fn publish(cluster: &Cluster, name: &str) {
    let ports = ["-p", "8000:8000", "-p", "8000:8000/udp"];
    let words = ["service", "create", "-d", "--name", name, "--constraint"];
    let place = format!("node.hostname=={}", cluster[2].hostname());
    let image = format!("{name}:1");
    let all = [&words[..], &[&place], &ports, &[&image]].concat();
    cluster[0].docker(&all).ok();
    assert_eq!(cluster.settled(0, name, 1, &[]), [2]);
}
