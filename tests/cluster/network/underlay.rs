//! Tests features that depend on the nodes' physical network: macvlan, ports bound to one
//! interface, a separate data path, and path MTU.

use super::overlay::{can_reach, wait_for_tasks};
use skep_tests::{Cluster, Node, Task, until, within};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

/// Size of the IPv4 and UDP headers, in bytes.
const HEADER_BYTES: usize = 28;
/// How long to wait for a datagram before sending another.
const RECV_TIMEOUT: Duration = Duration::from_millis(300);
/// Timeout for path MTU discovery. Nodes probe their peers every 10 seconds.
const PMTU_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn ports_published_on_an_interface_follow_its_addresses() {
    let cluster = Cluster::start(1, 0);
    cluster.load("web1");
    let node = &cluster[0];
    let run = |line: &str| {
        node.run(&line.split(' ').collect::<Vec<_>>())
            .ok()
            .to_owned()
    };
    run("ip link add side type bridge");
    run("ip addr add 10.99.0.1/24 dev side");
    run("ip link set side up");
    let create = "service create -d --name web --label skep.publish.8000=eth0 -p 8000:8000 \
                  --label skep.publish.8001=eth0 \
                  --publish mode=host,published=8001,target=8000 web:1";
    let args: Vec<&str> = create.split_whitespace().collect();
    node.docker(&args).ok();
    let responds = |address: &str, port: u16| {
        let url = format!("http://{address}:{port}/");
        node.lan().get(&url).out.trim() == "web 1"
    };
    let own = node.address().to_string();
    for port in [8000, 8001] {
        until("it answers at the interface", || {
            responds(&own, port).then_some(())
        });
        let url = format!("http://10.99.0.1:{port}/");
        let elsewhere = node.run(&["curl", "-sS", "--max-time", "2", &url]);
        assert_ne!(elsewhere.code, 0, "{elsewhere}");
    }
    check_fixed_address(node);
    run("ip addr add 10.77.0.200/24 dev eth0");
    for port in [8000, 8001] {
        until("it answers at the new address", || {
            responds("10.77.0.200", port).then_some(())
        });
    }
    run("ip addr del 10.77.0.200/24 dev eth0");
    // The route to the LAN stays with eth0, which has the lower metric.
    run("ip addr add 10.77.0.200/24 dev side metric 200");
    for port in [8000, 8001] {
        until("it is gone with the address", || {
            (!responds("10.77.0.200", port)).then_some(())
        });
        assert!(responds(&own, port));
    }
}

/// Checks that a port published on one address is reachable only there, in both ingress and host
/// mode.
fn check_fixed_address(node: &Node) {
    let create = "service create -d --name fixed --label skep.publish.8002=10.99.0.1 \
                  -p 8002:8000 --label skep.publish.8003=10.99.0.1 \
                  --publish mode=host,published=8003,target=8000 web:1";
    let args: Vec<&str> = create.split_whitespace().collect();
    node.docker(&args).ok();
    let get = |host: &str, port: u16| {
        let url = format!("http://{host}:{port}/");
        node.run(&["curl", "-sS", "--max-time", "2", &url])
    };
    for port in [8002, 8003] {
        until("it answers at its address", || {
            (get("10.99.0.1", port).out.trim() == "web 1").then_some(())
        });
        let elsewhere = get(&node.address().to_string(), port);
        assert_ne!(elsewhere.code, 0, "{elsewhere}");
    }
    node.docker(&["service", "rm", "fixed"]).ok();
}

/// Each node allocates from its own range of the LAN's addresses.
#[test]
fn macvlan_tasks_get_addresses_on_the_lan() {
    let cluster = Cluster::start(1, 2);
    cluster.load("web1");
    for number in 0..3 {
        let range = format!("10.77.0.{}/28", 64 + 16 * number);
        let args = ["network", "create", "--config-only", "--ip-range", &range];
        let subnet = ["--subnet", "10.77.0.0/24", "--gateway", "10.77.0.1"];
        let rest = ["-o", "parent=eth0", "own"];
        let all = [&args[..], &subnet, &rest].concat();
        cluster[number].docker(&all).ok();
    }
    let args = ["network", "create", "-d", "macvlan", "--scope", "swarm"];
    let from = ["--config-from", "own", "street"];
    cluster[0].docker(&[&args[..], &from].concat()).ok();
    let args = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web-street", "--network", "street", "web:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    for (number, _, address) in wait_for_tasks(&cluster, "street") {
        let last = address.strip_prefix("10.77.0.");
        let last: usize = last
            .and_then(|last| last.parse().ok())
            .expect("an address on the LAN");
        assert_eq!((last - 64) / 16, number, "{address} is in its node's range");
        until("it is reachable on the LAN", || {
            let page = cluster[0].lan().get(&format!("http://{address}:8000/"));
            (page.out.trim() == "web 1").then_some(())
        });
    }
}

#[test]
fn overlay_traffic_uses_the_data_path_address_and_port() {
    let cluster = Cluster::unjoined(3);
    cluster.load("web1");
    let path = |number: usize| format!("10.79.0.{}", 2 + number);
    for number in 0..3 {
        let address = format!("{}/24", path(number));
        let add = ["ip", "addr", "add", &address, "dev", "eth0"];
        cluster[number].run(&add).ok();
    }
    let narrow = ["ip", "link", "set", "eth0", "mtu", "1400"];
    cluster[2].run(&narrow).ok();
    let own = cluster[0].address().to_string();
    let data = path(0);
    let args = ["swarm", "init", "--advertise-addr", &own];
    let rest = ["--data-path-addr", &data, "--data-path-port", "4799"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    let token = cluster.token("worker");
    let remote = cluster.join_address(0);
    for number in 1..3 {
        let args = ["swarm", "join", "--token", &token, "--data-path-addr"];
        let own = path(number);
        let args = [&args[..], &[&own, &remote]].concat();
        cluster[number].docker(&args).ok();
    }
    let args = ["network", "create", "-d", "overlay", "front"];
    cluster[0].docker(&args).ok();
    let args = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web-front", "--network", "front", "web:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    let tasks = wait_for_tasks(&cluster, "front");
    for to in &tasks {
        until("they reach each other", || {
            can_reach(&cluster, &tasks[0], to).then_some(())
        });
    }
    // A node announces its data path address shortly after it joins.
    until("the tunnels end at the other addresses", || {
        let entries = cluster[0].run(&["bridge", "fdb", "show"]);
        let lines = entries.ok().lines();
        let mut vteps = lines
            .filter_map(|line| line.split(" dst ").nth(1))
            .peekable();
        let is_some = vteps.peek().is_some();
        (is_some && vteps.all(|vtep| vtep.starts_with("10.79.0."))).then_some(())
    });
    for to in &tasks {
        until("they reach each other there, too", || {
            can_reach(&cluster, &tasks[0], to).then_some(())
        });
    }
    for number in 0..3 {
        let links = cluster[number].run(&["ip", "-d", "link", "show", "type", "vxlan"]);
        let ports = links.ok().matches("dstport 4799").count();
        assert_eq!(ports, links.out.matches("vxlan id").count(), "{links}");
        assert!(ports > 0, "{links}");
    }
    let tasks = cluster.wait_for_addresses("web-front", "front", 3);
    // The last task's node has a smaller MTU than the others.
    for (from, to) in [(&tasks[0], &tasks[2]), (&tasks[2], &tasks[0])] {
        until("a packet of full size arrives", || {
            full_mtu_arrives(from, to).then_some(())
        });
    }
}

/// Simulates a VPN whose routers drop large packets without sending ICMP errors.
#[test]
fn overlay_mtu_adapts_to_a_path_that_drops_large_packets() {
    assert_overlay_mtu_adapts(1300, PMTU_TIMEOUT);
}

#[test]
fn overlay_mtu_adapts_to_a_path_that_narrows_later() {
    assert_overlay_mtu_adapts(1500, 3 * PMTU_TIMEOUT);
}

/// The path carries `first_mtu` bytes until the tasks run, and 1,300 from then on.
fn assert_overlay_mtu_adapts(first_mtu: u32, timeout: Duration) {
    let cluster = Cluster::unjoined(2);
    cluster[1].set_path_mtu(first_mtu);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    let create = ["network", "create", "-d", "overlay"];
    cluster[0].docker(&[&create[..], &["found"]].concat()).ok();
    let fixed = ["-o", "com.docker.network.driver.mtu=1450", "told"];
    cluster[0].docker(&[&create[..], &fixed].concat()).ok();
    let args = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web", "--network", "found", "--network", "told", "web:1"];
    cluster[0].docker(&[&args[..], &rest].concat()).ok();
    let [discovered, fixed] =
        ["found", "told"].map(|network| cluster.wait_for_addresses("web", network, 2));
    let write = "head -c 1000000 /dev/zero >/www/large";
    let exec = ["exec", &discovered[1].name, "sh", "-c", write];
    cluster[1].docker(&exec).ok();
    let downloads = |from: &Task, page: &str| {
        let url = format!("http://{}:8000/{page}", from.address);
        let args = ["curl", "-sS", "--fail", "--max-time", "5"];
        let rest = ["-o", "/dev/null", &url];
        let mut get = discovered[0].command(&[&args[..], &rest].concat());
        skep_tests::run(&mut get).code == 0
    };
    cluster[1].set_path_mtu(1300);
    within(timeout, "a large page comes", || {
        downloads(&discovered[1], "large").then_some(())
    });
    // A network with an explicit MTU keeps it, even though it is too large.
    assert!(downloads(&fixed[1], "index.html"));
    assert!(!downloads(&fixed[1], "large"));
}

/// Returns whether a datagram that fills the sender's MTU arrives.
fn full_mtu_arrives(from: &Task, to: &Task) -> bool {
    let shown = skep_tests::run(&mut from.command(&["ip", "-o", "link", "show", "eth0"]));
    let mtu = shown.ok().split(" mtu ").nth(1);
    let mtu = mtu.and_then(|rest| rest.split(' ').next()?.parse::<usize>().ok());
    let size = mtu.expect("an interface has an MTU") - HEADER_BYTES;
    let socket = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
    let sender = from.in_netns(socket);
    let receiver = to.in_netns(socket);
    let port = receiver.local_addr().expect("it is bound").port();
    receiver
        .set_read_timeout(Some(RECV_TIMEOUT))
        .expect("a time limit");
    let sent = sender.send_to(&vec![0; size], (to.address, port));
    let received = receiver.recv(&mut vec![0; size]);
    sent.is_ok() && received.is_ok_and(|length| length == size)
}
