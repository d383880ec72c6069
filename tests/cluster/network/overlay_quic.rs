//! Tests overlay networks that are tunneled in QUIC datagrams: encrypted networks, and all networks
//! of a node without VXLAN.

use super::ingress::assert_client_ip_preserved;
use super::overlay::{Task, can_reach, wait_for_tasks};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketType, recv, socket};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_tests::{Client, Cluster, until};
use std::fs::File;
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};

/// A packet socket that captures all traffic between nodes on the test LAN.
struct Sniffer {
    socket: OwnedFd,
}

impl Sniffer {
    fn on_lan(cluster: &Cluster) -> Self {
        let lan = cluster[0].lan().netns_path();
        let opened = std::thread::spawn(move || {
            let lan = File::open(lan).expect("open the LAN namespace");
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(lan.as_fd(), network).expect("enter the LAN namespace");
            /// Linux's `ETH_P_ALL`, in network byte order.
            const ETH_P_ALL: u32 = 0x0003_u16.to_be() as u32;
            let protocol = NonZero::new(ETH_P_ALL).map(Protocol::from_raw);
            socket(AddressFamily::PACKET, SocketType::RAW, protocol).expect("open a packet socket")
        });
        Self {
            socket: opened.join().expect("the sniffer thread succeeds"),
        }
    }

    /// Returns the number of frames captured since the last call that contain `text`.
    fn count_frames(&self, text: &str) -> usize {
        let mut frame = vec![0; 1 << 16];
        let mut count = 0;
        while let Ok((length, _)) = recv(&self.socket, &mut frame[..], RecvFlags::DONTWAIT) {
            let mut windows = frame[..length].windows(text.len());
            count += usize::from(windows.any(|window| window == text.as_bytes()));
        }
        count
    }
}

pub(crate) fn create_network(cluster: &Cluster, args: &[&str]) {
    let create = ["network", "create", "--driver", "overlay"];
    cluster[0].docker(&[&create[..], args].concat()).ok();
}

/// Creates the global service `web-NETWORK` and returns its tasks.
pub(crate) fn create_web_service(cluster: &Cluster, network: &str) -> Vec<Task> {
    let name = format!("web-{network}");
    let args = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = [&name, "--network", network, "web:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    wait_for_tasks(cluster, network)
}

pub(crate) fn wait_for_full_mesh(cluster: &Cluster, tasks: &[Task]) {
    for from in tasks {
        for to in tasks {
            until(&format!("{from:?} reaches {to:?}"), || {
                can_reach(cluster, from, to).then_some(())
            });
        }
    }
}

/// Sends HTTP requests containing `marker` from the task on node `from` to the service's name. It
/// sends enough requests to reach every task.
fn request_by_name(cluster: &Cluster, from: usize, network: &str, marker: &str) {
    let label = format!("label=com.docker.swarm.service.name=web-{network}");
    let container = cluster[from].docker(&["ps", "-q", "--filter", &label]);
    let address = format!("$(getent hosts web-{network} | cut -d' ' -f1)");
    let request = format!("printf 'GET /?{marker} HTTP/1.0\\r\\n\\r\\n'");
    let script = format!("{request} | nc -w 5 {address} 8000");
    for _ in 0..12 {
        let args = ["exec", container.ok(), "sh", "-c", &script];
        let output = cluster[from].docker(&args);
        assert!(output.ok().ends_with("web 1"), "{output}");
    }
}

#[test]
fn encrypted_overlay_traffic_is_unreadable_on_the_lan() {
    let mut cluster = Cluster::start(1, 2);
    cluster.load("web1");
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let open = create_web_service(&cluster, "open");
    let secret = create_web_service(&cluster, "secret");
    wait_for_full_mesh(&cluster, &open);
    wait_for_full_mesh(&cluster, &secret);
    let sniffer = Sniffer::on_lan(&cluster);
    request_by_name(&cluster, 1, "open", "everybody-may-know");
    assert!(
        sniffer.count_frames("everybody-may-know") > 0,
        "the sniffer captured nothing"
    );
    request_by_name(&cluster, 1, "secret", "nobody-may-know");
    assert_eq!(sniffer.count_frames("nobody-may-know"), 0);
    for from in &secret {
        assert!(!can_reach(&cluster, from, &open[0]), "another network");
    }
    // Containers keep running without the agent, and their traffic resumes when it restarts.
    cluster[2].kill_agent();
    cluster[2].start_agent();
    wait_for_full_mesh(&cluster, &secret);
}

#[test]
fn encrypted_overlay_connects_nodes_that_block_inbound_udp() {
    let cluster = Cluster::unjoined(3);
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
    cluster.wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let tasks = create_web_service(&cluster, "secret");
    wait_for_full_mesh(&cluster, &tasks);
}

#[test]
fn node_behind_nat_serves_overlays_and_published_ports() {
    let mut cluster = Cluster::start(1, 1);
    let nat_lan = cluster[0].lan().behind_nat();
    cluster.add_in(nat_lan);
    cluster.join(2, "worker").ok();
    cluster.wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    cluster.load("peer");
    create_network(&cluster, &["open"]);
    create_network(&cluster, &["--opt", "encrypted", "secret"]);
    let networks = ["open", "secret"];
    let tasks = networks.map(|network| create_web_service(&cluster, network));
    for (network, tasks) in networks.into_iter().zip(&tasks) {
        wait_for_full_mesh(&cluster, tasks);
        for from in [0, 2] {
            request_by_name(&cluster, from, network, "who-is-there");
        }
    }
    let output = cluster[2].info("{{.Warnings}}");
    assert!(output.contains("translates its address"), "{output}");
    assert!(!cluster[1].info("{{.Warnings}}").contains("over QUIC"));
    publish_on(&cluster, 2);
    assert_client_ip_preserved(&cluster, &[0, 1], 8000);
    cluster[2].lan().flush_nat();
    for tasks in &tasks {
        wait_for_full_mesh(&cluster, tasks);
    }
}

#[test]
fn node_without_vxlan_serves_overlays_and_published_ports() {
    let mut cluster = Cluster::unjoined(3);
    cluster[2].stop_agent();
    cluster[2].set_flags(&["--no-vxlan"]);
    cluster[2].start_agent();
    cluster.init();
    for number in 1..3 {
        cluster.join(number, "worker").ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.load("web1");
    cluster.load("peer");
    create_network(&cluster, &["open"]);
    let tasks = create_web_service(&cluster, "open");
    wait_for_full_mesh(&cluster, &tasks);
    let links = cluster[2].run(&["ip", "-o", "link", "show", "type", "vxlan"]);
    assert_eq!(links.ok(), "");
    let output = cluster[2].info("{{.Warnings}}");
    assert!(output.contains("overlay networks go over QUIC"), "{output}");
    assert!(!cluster[1].info("{{.Warnings}}").contains("over QUIC"));
    // The client's address is preserved in both directions, to and from the node without VXLAN.
    publish_on(&cluster, 2);
    assert_client_ip_preserved(&cluster, &[0, 1, 2], 8000);
    cluster[0].docker(&["service", "rm", "peer"]).ok();
    publish_on(&cluster, 1);
    assert_client_ip_preserved(&cluster, &[0, 1, 2], 8000);
}

#[test]
fn encrypted_ingress_network_preserves_the_client_address() {
    let cluster = Cluster::start(1, 2);
    cluster.load("peer");
    let args = ["network", "rm", "ingress"];
    cluster[0]
        .client_with_input(Client::Docker, &args, b"y\n")
        .ok();
    create_network(&cluster, &["--ingress", "--opt", "encrypted", "ports"]);
    publish_on(&cluster, 1);
    assert_client_ip_preserved(&cluster, &[0, 1, 2], 8000);
}

/// Publishes a service on node `number` that replies with the client's address.
fn publish_on(cluster: &Cluster, number: usize) {
    let constraint = format!("node.hostname=={}", cluster[number].hostname());
    let args = ["service", "create", "-d", "--name", "peer", "--constraint"];
    let ports = ["-p", "8000:8000", "-p", "8000:8000/udp", "peer:1"];
    cluster[0]
        .docker(&[&args[..], &[&constraint], &ports].concat())
        .ok();
    assert_eq!(cluster.wait_for_tasks(0, "peer", 1, &[]), [number]);
}
