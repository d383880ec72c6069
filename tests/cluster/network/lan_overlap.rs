//! Tests nodes whose LAN comes to overlap their container networks.

use super::ingress::observed_client;
use super::overlay_quic::create_network;
use crate::membership::address_change::wait_for_address;
use skep_tests::{Cluster, CmdOutput, Lan, Node, until};
use std::net::Ipv4Addr;
use std::sync::Arc;

#[track_caller]
fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn succeeds(what: &str, run: impl Fn() -> CmdOutput) {
    until(what, || (run().code == 0).then_some(()));
}

fn ping(address: &str) -> [&str; 5] {
    ["busybox", "ping", "-c1", "-W1", address]
}

fn curl(url: &str) -> [&str; 4] {
    ["curl", "-sSf", "-m2", url]
}

fn url(host: &str) -> String {
    if host.contains(':') {
        format!("http://[{host}]:8000/")
    } else {
        format!("http://{host}:8000/")
    }
}

fn wait_for_warning(node: &Node, text: &str, is_expected: bool) {
    until(&format!("doctor says {text:?}: {is_expected}"), || {
        let report = skep(node, "doctor").out;
        let words: Vec<&str> = report.split_whitespace().collect();
        (words.join(" ").contains(text) == is_expected).then_some(())
    });
}

/// The subnets of a bridge network. Its gateway has the first address, and its container the second.
const BRIDGE: &str = "--subnet 10.9.1.0/24 --ipv6 --subnet fd09::/64";
/// A LAN's name, the node's address, its prefix length, and the address of its router and client.
const LANS: [(&str, &str, u8, &str); 9] = [
    ("the router is the gateway", "10.9.1.77", 24, "10.9.1.1"),
    ("the node is the container", "10.9.1.2", 24, "10.9.1.1"),
    ("the node is the gateway", "10.9.1.1", 24, "10.9.1.2"),
    ("a wider LAN", "10.9.7.7", 16, "10.9.1.255"),
    ("a wider LAN, a client outside", "10.9.1.2", 16, "10.9.0.1"),
    ("a narrower LAN", "10.9.1.130", 28, "10.9.1.129"),
    ("IPv6: the router is the gateway", "fd09::77", 64, "fd09::1"),
    ("IPv6: the node is the container", "fd09::2", 64, "fd09::1"),
    ("IPv6: the node is the gateway", "fd09::1", 48, "fd09::2"),
];

#[test]
fn a_bridge_with_a_running_container_hides_no_lan() {
    let mut node = Node::start("one");
    node.load("web1");
    skep(&node, &format!("network create {BRIDGE} own")).ok();
    skep(&node, "run -d --name web --network own -p 8000:8000 web:1").ok();
    let lan = Arc::new(Lan::with_subnet([192, 168, 8]));
    node.add_interface("wlan0", &lan, 600);
    node.link_up("wlan0");
    node.drop_lease("eth0");
    let strict = "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter";
    node.run(&["sh", "-c", strict]).ok();
    let routing = || node.run(&["sh", "-c", "ip rule; ip -6 rule"]).out;
    let before = routing();
    let netns = format!("--net=/proc/{}/ns/net", node.pid_of("web"));
    let inside = |args: &[&str]| node.run(&[&["nsenter", &netns], args].concat());
    let lease = |own: &str, length: u8, router: &str| {
        let (family, flag, far) = if own.contains(':') {
            ("-6", "nodad", "2001:db8::1")
        } else {
            ("-4", "", "192.0.2.1")
        };
        let assign = |link, address| {
            format!(
                "ip addr flush dev {link} scope global; ip neigh flush all; \
                 ip addr add {address}/{length} dev {link} metric 600 {flag}"
            )
        };
        let script = format!("{}; ip addr replace {far} dev lo", assign("br0", router));
        lan.run(&["sh", "-ec", &script]).ok();
        node.run(&["sh", "-ec", &assign("wlan0", own)]).ok();
        let route = format!("ip {family} route replace default via {router} dev wlan0");
        (route, far)
    };
    for (name, own, length, router) in LANS {
        let check = |what, run: &dyn Fn() -> CmdOutput| succeeds(&format!("{name}: {what}"), run);
        let (default_route, far) = lease(own, length, router);
        let gateway = if own.contains(':') {
            "fd09::1"
        } else {
            "10.9.1.1"
        };
        inside(&["ip", "neigh", "flush", "all"]).ok();
        check("the node answers", &|| lan.run(&ping(own)));
        check("the node asks", &|| node.run(&ping(router)));
        check("the port answers", &|| lan.run(&curl(&url(own))));
        for host in [own, "127.0.0.1", "::1"] {
            check(host, &|| node.run(&curl(&url(host))));
        }
        check("the gateway answers", &|| inside(&ping(gateway)));
        check("hairpin", &|| inside(&curl(&url(gateway))));
        check("a route", &|| node.run(&["sh", "-c", &default_route]));
        inside(&["ip", "neigh", "flush", "all"]).ok();
        check("the container gets out", &|| inside(&ping(far)));
        wait_for_warning(&node, "network own overlaps this node's own LAN", true);
    }

    node.run(&["ip", "link", "del", "wlan0"]).ok();
    wait_for_warning(&node, "overlaps", false);
    for container in ["10.9.1.2", "fd09::2"] {
        succeeds(container, || node.run(&curl(&url(container))));
    }
    assert_eq!(routing(), before);
}

#[test]
fn a_bridge_neither_hides_nor_takes_a_route() {
    let mut node = Node::start("one");
    node.load("web1");
    let own = node.address().to_string();
    // The network's subnet, what the node gets, and a client that it then has to answer.
    for (subnet, change, client) in [
        (
            "10.1.1.0/24",
            "ip route add 10.1.0.0/16 dev eth0",
            "10.1.1.77",
        ),
        (
            "10.2.1.0/24",
            "ip route add 10.2.0.0/16 dev eth0 table 52; ip rule add pref 5270 lookup 52",
            "10.2.1.77",
        ),
        (
            "10.3.0.0/24",
            "ip addr add 10.3.5.4/16 dev eth0; ip route add 192.0.2.0/24 via 10.3.0.1 metric 7",
            "10.3.0.1",
        ),
    ] {
        skep(&node, &format!("network create --subnet {subnet} own")).ok();
        skep(&node, "run -d --name web --network own -p 8000:8000 web:1").ok();
        node.kill_agent();
        node.run(&["sh", "-ec", change]).ok();
        node.start_agent();
        let lan = node.lan();
        lan.run(&["ip", "addr", "add", client, "dev", "br0"]).ok();
        succeeds(change, || {
            lan.run(&["curl", "-sSfm2", "--interface", client, &url(&own)])
        });
        succeeds(change, || lan.run(&curl(&url(&own))));
        skep(&node, "rm -f web").ok();
        skep(&node, "network rm own").ok();
    }
    let route = node.run(&["ip", "route", "show", "192.0.2.0/24"]);
    assert_eq!(route.ok(), "192.0.2.0/24 via 10.3.0.1 dev eth0 metric 7");
}

/// Starts two nodes, of which the second runs a published task on the overlay 10.0.1.0/24.
fn swarm_with_a_task() -> Cluster {
    let cluster = Cluster::start(1, 1);
    cluster[1].load("peer");
    create_network(&cluster, &["front"]);
    let create = "service create -d --name peer --network front --constraint node.role==worker \
                  -p 8000:8000 -p 8000:8000/udp peer:1";
    skep(&cluster[0], create).ok();
    cluster.wait_for_tasks(0, "peer", 1, &[]);
    cluster
}

fn check_swarm(cluster: &Cluster, network: &str) {
    for number in 0..2 {
        let node = &cluster[number];
        let address = cluster[number].address().to_string();
        succeeds(&address, || node.lan().run(&ping(&address)));
        wait_for_address(cluster, number);
        for protocol in ["tcp", "udp"] {
            until(&format!("{address} forwards {protocol}"), || {
                observed_client(cluster, number, protocol, 8000)
            });
        }
        wait_for_warning(node, &format!("network {network} overlaps"), true);
    }
}

#[test]
fn a_swarm_boots_on_the_subnet_of_its_ingress_network() {
    let mut cluster = swarm_with_a_task();
    cluster[0].lan().add_subnet([10, 0, 0, 1]);
    // Each node gets the other's address on the ingress network.
    for (number, last) in [(0, 3), (1, 2)] {
        cluster[number].power_cycle();
        cluster[number].set_address([10, 0, 0, last]);
    }
    (0..2).for_each(|number| cluster[number].boot());
    check_swarm(&cluster, "ingress");
}

#[test]
fn a_running_swarm_moves_to_the_subnets_of_its_overlays() {
    let mut cluster = swarm_with_a_task();
    for network in ["front", "ingress"] {
        let task = until("the task runs", || {
            let container = skep(&cluster[1], "ps -q").out;
            let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
            let shown = cluster[1].skep(&["inspect", "-f", &format, container.trim()]);
            shown.out.trim().parse::<Ipv4Addr>().ok()
        });
        let [a, b, c, _] = task.octets();
        cluster[0].lan().add_subnet([a, b, c, 1]);
        cluster[0].set_address(task);
        cluster[1].set_address([a, b, c, 2]);
        check_swarm(&cluster, network);
    }
    cluster[0].kill_agent();
    cluster[0].start_agent();
    check_swarm(&cluster, "ingress");
}

#[test]
fn the_default_bridge_leaves_the_lan_and_follows_bip() {
    let wait_for_gateway = |node: &Node, expected: &str| {
        until(&format!("skep0 has {expected}"), || {
            let shown = node.run(&["ip", "addr", "show", "skep0"]);
            shown.out.contains(expected).then_some(())
        });
        let line = format!("run --rm busybox ping -c1 {}", node.address());
        skep(node, &line).ok();
    };
    let lan = Arc::new(Lan::with_subnet([172, 17, 0]));
    let mut node = Node::prepare(&lan, "one");
    node.boot();
    node.load("busybox");
    wait_for_gateway(&node, "172.18.0.1/16");
    succeeds("the node answers", || lan.run(&ping("172.17.0.2")));

    skep(&node, "run -d --name stays busybox sleep 1d").ok();
    node.kill_agent();
    node.set_flags(&["--bip", "172.30.5.9/24"]);
    node.start_agent();
    wait_for_warning(&node, "--bip 172.30.5.9/24 is not in effect", true);
    wait_for_gateway(&node, "172.18.0.1/16");
    skep(&node, "rm -f stays").ok();
    wait_for_gateway(&node, "172.30.5.9/24");
    wait_for_warning(&node, "--bip", false);
}
