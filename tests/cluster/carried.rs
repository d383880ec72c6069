//! Tests overlay networks that are tunneled in QUIC datagrams: encrypted networks, and all networks
//! of a node without VXLAN.

use crate::ingress::is_seen_through;
use crate::networks::{Task, asks, tasks};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketType, recv, socket};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_tests::{Client, Cluster, until};
use std::fs::File;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};

/// A packet socket that captures all traffic between nodes on the test LAN.
struct Ear(OwnedFd);

impl Ear {
    fn in_street_of(cluster: &Cluster) -> Self {
        let street = cluster[0].lan().netns_path();
        let opened = std::thread::spawn(move || {
            let street = File::open(street).expect("the street is there");
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(street.as_fd(), network).expect("one may enter it");
            /// Linux's `ETH_P_ALL`, in network byte order.
            const EVERYTHING: u32 = 0x0003_u16.to_be() as u32;
            let everything = NonZero::new(EVERYTHING).map(Protocol::from_raw);
            socket(AddressFamily::PACKET, SocketType::RAW, everything).expect("root hears all")
        });
        Self(opened.join().expect("one hears"))
    }

    /// Returns the number of frames captured since the last call that contain `text`.
    fn heard(&self, text: &str) -> usize {
        let mut frame = vec![0; 1 << 16];
        let mut count = 0;
        while let Ok((length, _)) = recv(&self.0, &mut frame[..], RecvFlags::DONTWAIT) {
            let mut windows = frame[..length].windows(text.len());
            count += usize::from(windows.any(|window| window == text.as_bytes()));
        }
        count
    }
}

pub(crate) fn create_network(cluster: &Cluster, words: &[&str]) {
    let create = ["network", "create", "--driver", "overlay"];
    cluster[0].docker(&[&create[..], words].concat()).ok();
}

/// Creates the global service `web-NETWORK` and returns its tasks.
pub(crate) fn serve(cluster: &Cluster, network: &str) -> Vec<Task> {
    let name = format!("web-{network}");
    let words = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = [&name, "--network", network, "web:1"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
    tasks(cluster, network)
}

pub(crate) fn all_reach_each_other(cluster: &Cluster, tasks: &[Task]) {
    for from in tasks {
        for to in tasks {
            until(&format!("{from:?} reaches {to:?}"), || {
                asks(cluster, from, to).then_some(())
            });
        }
    }
}

/// Sends HTTP requests containing `word` from the task on node `from` to the service's name. It
/// sends enough requests to reach every task.
fn asked_by_name(cluster: &Cluster, from: usize, network: &str, word: &str) {
    let label = format!("label=com.docker.swarm.service.name=web-{network}");
    let container = cluster[from].docker(&["ps", "-q", "--filter", &label]);
    let address = format!("$(getent hosts web-{network} | cut -d' ' -f1)");
    let asked = format!("printf 'GET /?{word} HTTP/1.0\\r\\n\\r\\n'");
    let asks = format!("{asked} | nc -w 5 {address} 8000");
    for _ in 0..12 {
        let words = ["exec", container.ok(), "sh", "-c", &asks];
        let told = cluster[from].docker(&words);
        assert!(told.ok().ends_with("web 1"), "{told}");
    }
}

#[test]
fn encrypted_overlay_traffic_is_unreadable_on_the_lan() {
    let mut cluster = Cluster::of(1, 2);
    cluster.load("web1");
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let (open, secret) = (serve(&cluster, "open"), serve(&cluster, "secret"));
    all_reach_each_other(&cluster, &open);
    all_reach_each_other(&cluster, &secret);
    let ear = Ear::in_street_of(&cluster);
    asked_by_name(&cluster, 1, "open", "everybody-may-know");
    assert!(ear.heard("everybody-may-know") > 0, "the ear is deaf");
    asked_by_name(&cluster, 1, "secret", "nobody-may-know");
    assert_eq!(ear.heard("nobody-may-know"), 0);
    for from in &secret {
        assert!(!asks(&cluster, from, &open[0]), "another network");
    }
    // Containers keep running without the agent, and their traffic resumes when it restarts.
    cluster[2].kill_agent();
    cluster[2].start_agent();
    all_reach_each_other(&cluster, &secret);
}

#[test]
fn encrypted_overlay_connects_nodes_that_block_inbound_udp() {
    let cluster = Cluster::apart(3);
    // Each worker accepts only replies to its own packets, as behind a stateful firewall. They can
    // connect because both sides dial.
    let table = "add table inet router; \
                 add chain inet router in { type filter hook input priority 0; }; \
                 add rule inet router in iifname eth0 meta l4proto udp ct state new drop";
    for number in 1..3 {
        cluster[number].run(&["nft", table]).ok();
    }
    cluster.init();
    for number in 1..3 {
        cluster.join(number, "worker").ok();
    }
    cluster.sees(0, 2, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let tasks = serve(&cluster, "secret");
    all_reach_each_other(&cluster, &tasks);
}

#[test]
fn node_behind_nat_serves_overlays_and_published_ports() {
    let mut cluster = Cluster::of(1, 1);
    let behind = cluster[0].lan().behind();
    cluster.add_in(behind);
    cluster.join(2, "worker").ok();
    cluster.sees(0, 2, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    cluster.load("peer");
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let networks = ["open", "secret"];
    let tasks = networks.map(|network| serve(&cluster, network));
    for (network, tasks) in networks.into_iter().zip(&tasks) {
        all_reach_each_other(&cluster, tasks);
        for from in [0, 2] {
            asked_by_name(&cluster, from, network, "who-is-there");
        }
    }
    let told = cluster[2].info("{{.Warnings}}");
    assert!(told.contains("translates its address"), "{told}");
    assert!(!cluster[1].info("{{.Warnings}}").contains("over QUIC"));
    publish_on(&cluster, 2);
    is_seen_through(&cluster, &[0, 1], 8000);
    cluster[2].lan().forget_translations();
    for tasks in &tasks {
        all_reach_each_other(&cluster, tasks);
    }
}

#[test]
fn node_without_vxlan_serves_overlays_and_published_ports() {
    let mut cluster = Cluster::apart(3);
    cluster[2].stop_agent();
    cluster[2].flags(&["--no-vxlan"]);
    cluster[2].start_agent();
    cluster.init();
    for number in 1..3 {
        cluster.join(number, "worker").ok();
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.load("web1");
    cluster.load("peer");
    create_network(&cluster, &["open"]);
    let tasks = serve(&cluster, "open");
    all_reach_each_other(&cluster, &tasks);
    let links = cluster[2].run(&["ip", "-o", "link", "show", "type", "vxlan"]);
    assert_eq!(links.ok(), "");
    let told = cluster[2].info("{{.Warnings}}");
    assert!(told.contains("overlay networks go over QUIC"), "{told}");
    assert!(!cluster[1].info("{{.Warnings}}").contains("over QUIC"));
    // The client's address is preserved in both directions, to and from the node without VXLAN.
    publish_on(&cluster, 2);
    is_seen_through(&cluster, &[0, 1, 2], 8000);
    cluster[0].docker(&["service", "rm", "peer"]).ok();
    publish_on(&cluster, 1);
    is_seen_through(&cluster, &[0, 1, 2], 8000);
}

#[test]
fn encrypted_ingress_network_preserves_the_client_address() {
    let cluster = Cluster::of(1, 2);
    cluster.load("peer");
    let words = ["network", "rm", "ingress"];
    cluster[0]
        .client_with_input(Client::Docker, &words, b"y\n")
        .ok();
    create_network(&cluster, &["--ingress", "--opt", "encrypted", "ports"]);
    publish_on(&cluster, 1);
    is_seen_through(&cluster, &[0, 1, 2], 8000);
}

/// Publishes a service on node `number` that replies with the client's address.
fn publish_on(cluster: &Cluster, number: usize) {
    let place = format!("node.hostname=={}", cluster[number].hostname());
    let words = ["service", "create", "-d", "--name", "peer", "--constraint"];
    let ports = ["-p", "8000:8000", "-p", "8000:8000/udp", "peer:1"];
    cluster[0]
        .docker(&[&words[..], &[&place], &ports].concat())
        .ok();
    assert_eq!(cluster.settled(0, "peer", 1, &[]), [number]);
}
