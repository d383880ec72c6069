//! Tests features that depend on the nodes' physical network: macvlan, ports bound to one
//! interface, a separate data path, and path MTU.

use crate::networks::{asks, tasks};
use skep_tests::{Board, Cluster, Task, until, within};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

/// Size of the IPv4 and UDP headers, in bytes.
const HEADERS: usize = 28;
/// How long to wait for a datagram before sending another.
const SILENCE: Duration = Duration::from_millis(300);
/// Timeout for path MTU discovery. Nodes probe their peers every 10 seconds.
const FINDING: Duration = Duration::from_secs(60);

#[test]
fn ports_published_on_an_interface_follow_its_addresses() {
    let cluster = Cluster::of(1, 0);
    cluster.load("web1");
    let board = &cluster[0];
    let run = |line: &str| {
        board
            .run(&line.split(' ').collect::<Vec<_>>())
            .ok()
            .to_owned()
    };
    run("ip link add side type bridge");
    run("ip addr add 10.99.0.1/24 dev side");
    run("ip link set side up");
    let create = "service create -d --name web --label skep.publish.8000=eth0 -p 8000:8000 \
                  --label skep.publish.8001=eth0 \
                  --publish mode=host,published=8001,target=8000 web:1";
    let words: Vec<&str> = create.split_whitespace().collect();
    board.docker(&words).ok();
    let answers = |address: &str, port: u16| {
        let url = format!("http://{address}:{port}/");
        board.lan().get(&url).out.trim() == "web 1"
    };
    let own = board.address().to_string();
    for port in [8000, 8001] {
        until("it answers at the interface", || {
            answers(&own, port).then_some(())
        });
        let url = format!("http://10.99.0.1:{port}/");
        let elsewhere = board.run(&["curl", "-sS", "--max-time", "2", &url]);
        assert_ne!(elsewhere.code, 0, "{elsewhere}");
    }
    at_one_address(board);
    run("ip addr add 10.77.0.200/24 dev eth0");
    for port in [8000, 8001] {
        until("it answers at the new address", || {
            answers("10.77.0.200", port).then_some(())
        });
    }
    run("ip addr del 10.77.0.200/24 dev eth0");
    run("ip addr add 10.77.0.200/24 dev side");
    for port in [8000, 8001] {
        until("it is gone with the address", || {
            (!answers("10.77.0.200", port)).then_some(())
        });
        assert!(answers(&own, port));
    }
}

/// Checks that a port published on one address is reachable only there, in both ingress and host
/// mode.
fn at_one_address(board: &Board) {
    let create = "service create -d --name fixed --label skep.publish.8002=10.99.0.1 \
                  -p 8002:8000 --label skep.publish.8003=10.99.0.1 \
                  --publish mode=host,published=8003,target=8000 web:1";
    let words: Vec<&str> = create.split_whitespace().collect();
    board.docker(&words).ok();
    let asks = |host: &str, port: u16| {
        let url = format!("http://{host}:{port}/");
        board.run(&["curl", "-sS", "--max-time", "2", &url])
    };
    for port in [8002, 8003] {
        until("it answers at its address", || {
            (asks("10.99.0.1", port).out.trim() == "web 1").then_some(())
        });
        let elsewhere = asks(&board.address().to_string(), port);
        assert_ne!(elsewhere.code, 0, "{elsewhere}");
    }
    board.docker(&["service", "rm", "fixed"]).ok();
}

/// Each node allocates from its own range of the LAN's addresses.
#[test]
fn macvlan_tasks_get_addresses_on_the_lan() {
    let cluster = Cluster::of(1, 2);
    cluster.load("web1");
    for number in 0..3 {
        let range = format!("10.77.0.{}/28", 64 + 16 * number);
        let words = ["network", "create", "--config-only", "--ip-range", &range];
        let subnet = ["--subnet", "10.77.0.0/24", "--gateway", "10.77.0.1"];
        let rest = ["-o", "parent=eth0", "own"];
        let all = [&words[..], &subnet, &rest].concat();
        cluster[number].docker(&all).ok();
    }
    let words = ["network", "create", "-d", "macvlan", "--scope", "swarm"];
    let from = ["--config-from", "own", "street"];
    cluster[0].docker(&[&words[..], &from].concat()).ok();
    let words = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web-street", "--network", "street", "web:1"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
    for (number, _, address) in tasks(&cluster, "street") {
        let last = address.strip_prefix("10.77.0.");
        let last: usize = last
            .and_then(|last| last.parse().ok())
            .expect("the street's");
        assert_eq!(
            (last - 64) / 16,
            number,
            "{address} is of its board's range"
        );
        until("it is met in the street", || {
            let page = cluster[0].lan().get(&format!("http://{address}:8000/"));
            (page.out.trim() == "web 1").then_some(())
        });
    }
}

#[test]
fn overlay_traffic_uses_the_data_path_address_and_port() {
    let cluster = Cluster::apart(3);
    cluster.load("web1");
    let path = |number: usize| format!("10.79.0.{}", 2 + number);
    for number in 0..3 {
        let address = format!("{}/24", path(number));
        let add = ["ip", "addr", "add", &address, "dev", "eth0"];
        cluster[number].run(&add).ok();
    }
    let narrow = ["ip", "link", "set", "eth0", "mtu", "1400"];
    cluster[2].run(&narrow).ok();
    let (own, data) = (cluster[0].address().to_string(), path(0));
    let words = ["swarm", "init", "--advertise-addr", &own];
    let rest = ["--data-path-addr", &data, "--data-path-port", "4799"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
    let (token, remote) = (cluster.token("worker"), cluster.remote(0));
    for number in 1..3 {
        let words = ["swarm", "join", "--token", &token, "--data-path-addr"];
        let own = path(number);
        let words = [&words[..], &[&own, &remote]].concat();
        cluster[number].docker(&words).ok();
    }
    let words = ["network", "create", "-d", "overlay", "front"];
    cluster[0].docker(&words).ok();
    let words = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web-front", "--network", "front", "web:1"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
    let tasks = tasks(&cluster, "front");
    for to in &tasks {
        until("they reach each other", || {
            asks(&cluster, &tasks[0], to).then_some(())
        });
    }
    // A node announces its data path address shortly after it joins.
    until("the tunnels end at the other addresses", || {
        let entries = cluster[0].run(&["bridge", "fdb", "show"]);
        let lines = entries.ok().lines();
        let mut ends = lines.filter_map(|of| of.split(" dst ").nth(1)).peekable();
        let is_some = ends.peek().is_some();
        (is_some && ends.all(|end| end.starts_with("10.79.0."))).then_some(())
    });
    for to in &tasks {
        until("they reach each other there, too", || {
            asks(&cluster, &tasks[0], to).then_some(())
        });
    }
    for number in 0..3 {
        let links = cluster[number].run(&["ip", "-d", "link", "show", "type", "vxlan"]);
        let ports = links.ok().matches("dstport 4799").count();
        assert_eq!(ports, links.out.matches("vxlan id").count(), "{links}");
        assert!(ports > 0, "{links}");
    }
    let tasks = cluster.tasks_of("web-front", "front", 3);
    // The last task's node has a smaller MTU than the others.
    for (from, to) in [(&tasks[0], &tasks[2]), (&tasks[2], &tasks[0])] {
        until("a packet of full size arrives", || {
            sends_whole(from, to).then_some(())
        });
    }
}

/// Simulates a VPN whose routers drop large packets without sending ICMP errors.
#[test]
fn overlay_mtu_adapts_to_a_path_that_drops_large_packets() {
    let cluster = Cluster::apart(2);
    cluster[1].narrow_cable(1300);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.sees(0, 1, "ready", |node| node.status == "Ready");
    cluster.load("web1");
    let create = ["network", "create", "-d", "overlay"];
    cluster[0].docker(&[&create[..], &["found"]].concat()).ok();
    let told = ["-o", "com.docker.network.driver.mtu=1450", "told"];
    cluster[0].docker(&[&create[..], &told].concat()).ok();
    let words = ["service", "create", "-d", "--mode", "global", "--name"];
    let rest = ["web", "--network", "found", "--network", "told", "web:1"];
    cluster[0].docker(&[&words[..], &rest].concat()).ok();
    let [found, told] = ["found", "told"].map(|network| cluster.tasks_of("web", network, 2));
    let write = "head -c 1000000 /dev/zero >/www/large";
    let exec = ["exec", &found[1].name, "sh", "-c", write];
    cluster[1].docker(&exec).ok();
    let comes = |from: &Task, page: &str| {
        let url = format!("http://{}:8000/{page}", from.address);
        let words = ["curl", "-sS", "--fail", "--max-time", "5"];
        let rest = ["-o", "/dev/null", &url];
        let mut get = found[0].command(&[&words[..], &rest].concat());
        skep_tests::run(&mut get).code == 0
    };
    within(FINDING, "a large page comes", || {
        comes(&found[1], "large").then_some(())
    });
    // A network with an explicit MTU keeps it, even though it is too large.
    assert!(comes(&told[1], "index.html"));
    assert!(!comes(&told[1], "large"));
}

/// Returns whether a datagram that fills the sender's MTU arrives.
fn sends_whole(from: &Task, to: &Task) -> bool {
    let shown = skep_tests::run(&mut from.command(&["ip", "-o", "link", "show", "eth0"]));
    let mtu = shown.ok().split(" mtu ").nth(1);
    let mtu = mtu.and_then(|rest| rest.split(' ').next()?.parse::<usize>().ok());
    let size = mtu.expect("an interface has an MTU") - HEADERS;
    let socket = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
    let (sender, receiver) = (from.inside(socket), to.inside(socket));
    let port = receiver.local_addr().expect("it is bound").port();
    receiver
        .set_read_timeout(Some(SILENCE))
        .expect("a time limit");
    let sent = sender.send_to(&vec![0; size], (to.address, port));
    let heard = receiver.recv(&mut vec![0; size]);
    sent.is_ok() && heard.is_ok_and(|length| length == size)
}
