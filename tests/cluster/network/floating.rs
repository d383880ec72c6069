//! Tests `skep.address` and `skep.mdns`. The simulation checks the election's times.

use super::ingress::probe;
use skep_tests::{Avahi, Cluster, CmdOutput, Lan, Node, until};

const ADDRESS: &str = "10.77.0.50";
const PORTS: &str = "-p 8000:8000 -p 8000:8000/udp";

fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

fn create(node: &Node, name: &str, flags: &str) {
    skep(
        node,
        &format!("service create -d --name {name} --stop-signal KILL {flags} peer:1"),
    )
    .ok();
}

fn has(node: &Node, address: &str) -> bool {
    !node
        .run(&["ip", "-o", "addr", "show", "to", address])
        .out
        .trim()
        .is_empty()
}

/// Waits until one of `nodes` has the address.
fn holder(cluster: &Cluster, nodes: &[usize], address: &str) -> usize {
    until(&format!("one of {nodes:?} has {address}"), || {
        let mut holders = nodes.iter().filter(|n| has(&cluster[**n], address));
        holders.next().copied().filter(|_| holders.next().is_none())
    })
}

fn except(n: usize) -> [usize; 2] {
    [(n + 1) % 3, (n + 2) % 3]
}

fn wait_for_release(node: &Node, address: &str) {
    until(&format!("{} lacks {address}", node.hostname()), || {
        (!has(node, address)).then_some(())
    });
}

/// The UDP client is connected, so it accepts replies only from `address`.
fn wait_for_answers(node: &Node, address: &str, port: u16) {
    for protocol in ["tcp", "udp"] {
        until(&format!("{address} answers {protocol} at {port}"), || {
            probe(protocol, address, port, |args| node.lan().run(args))
        });
    }
}

fn wait_for_status(node: &Node, text: &str) {
    until(text, || {
        node.api("GET", "/skep/v1/addresses", None)
            .text
            .contains(text)
            .then_some(())
    });
}

#[test]
fn an_address_follows_the_living_nodes_also_without_a_quorum() {
    let mut cluster = Cluster::start(3, 0);
    cluster.load("peer");
    create(
        &cluster[0],
        "web",
        &format!("--mode global {PORTS} -l skep.address={ADDRESS}"),
    );
    cluster.wait_for_tasks(0, "web", 3, &[]);
    let stopped = holder(&cluster, &[0, 1, 2], ADDRESS);
    wait_for_answers(&cluster[0], ADDRESS, 8000);
    cluster[stopped].stop_agent();
    // An overloaded machine may exceed the agent's wait.
    let has_waited = cluster[stopped].log().contains("they will expire");
    assert!(has_waited || !has(&cluster[stopped], ADDRESS));
    let killed = holder(&cluster, &except(stopped), ADDRESS);
    wait_for_answers(&cluster[0], ADDRESS, 8000);

    cluster[killed].kill_agent();
    let last = holder(&cluster, &[3 - stopped - killed], ADDRESS);
    wait_for_release(&cluster[killed], ADDRESS);
    wait_for_answers(&cluster[0], ADDRESS, 8000);
    wait_for_status(&cluster[last], &format!("held by n{last}"));
    assert!(!cluster[last].log().contains("conflict"));
}

#[test]
fn a_restricted_worker_takes_over_from_a_lost_link_and_boots_alone() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("peer");
    skep(&cluster[0], "swarm update --worker-access none").ok();
    let flags = format!("--mode global {PORTS} -l skep.address={ADDRESS}");
    create(
        &cluster[0],
        "web",
        &format!("{flags} --constraint node.role==manager"),
    );
    holder(&cluster, &[0], ADDRESS);
    skep(
        &cluster[0],
        "service update -d --constraint-rm node.role==manager web",
    )
    .ok();
    cluster.wait_for_tasks(0, "web", 2, &[]);
    cluster[0].disconnect();
    wait_for_release(&cluster[0], ADDRESS);
    wait_for_answers(&cluster[1], ADDRESS, 8000);
    cluster[1].reboot();
    holder(&cluster, &[1], ADDRESS);
    wait_for_answers(&cluster[1], ADDRESS, 8000);
}

#[test]
fn labels_change_without_a_restart_and_names_resolve_beside_avahi() {
    let mut cluster = Cluster::start(1, 0);
    cluster.load("peer");
    let node = &mut cluster[0];
    let laptop = Node::prepare(node.lan(), "laptop");
    let resolver = Avahi::start(&laptop);
    let neighbour = Avahi::start(node);
    create(node, "web", &format!("{PORTS} -l skep.mdns=Shop"));
    resolver.wait_for("shop.local", node.address());
    let tasks = skep(node, "service ps -q web");

    skep(
        node,
        &format!("service update -d --label-add skep.address={ADDRESS} web"),
    )
    .ok();
    resolver.wait_for("shop.local", ADDRESS);
    neighbour.wait_for("shop.local", ADDRESS);
    resolver.wait_for("n0.local", node.address());
    // skep's own resolver is a plain DNS client. Nothing listens at that port.
    let client = node.binary().to_str().unwrap();
    let refused = laptop.run(&[client, "-H", "tcp://shop.local:1", "ps"]);
    assert!(!refused.fails().contains("resolve"), "{refused}");

    node.stop_agent();
    assert!(has(node, ADDRESS), "it stays for the next agent");
    node.start_agent();
    wait_for_status(node, "held by n0");
    node.run(&[
        "sh",
        "-c",
        &format!(
            "ip addr del {}/24 dev eth0; ip addr add 10.77.0.9/24 dev eth0",
            node.address()
        ),
    ])
    .ok();
    until("it advertises its lease", || {
        (node.info("{{.Swarm.NodeAddr}}") == "10.77.0.9").then_some(())
    });
    assert!(!node.log().contains(&format!("changed to {ADDRESS}")));
    wait_for_answers(node, ADDRESS, 8000);

    skep(
        node,
        "service update -d --label-rm skep.address --label-rm skep.mdns web",
    )
    .ok();
    wait_for_release(node, ADDRESS);
    wait_for_status(node, "[]");
    assert_eq!(skep(node, "service ps -q web").ok(), tasks.ok());
}

#[test]
fn a_name_without_an_address_moves_to_a_living_node() {
    let mut cluster = Cluster::start(1, 1);
    cluster.load("peer");
    create(
        &cluster[0],
        "web",
        &format!("--mode global {PORTS} -l skep.mdns=shop"),
    );
    cluster.wait_for_tasks(0, "web", 2, &[]);
    let laptop = Node::prepare(cluster[0].lan(), "laptop");
    let resolver = Avahi::start(&laptop);
    let first = until("it resolves", || resolver.resolve("shop.local", 4));
    let dead = usize::from(first == cluster[1].address().to_string());
    cluster[dead].power_off();
    resolver.wait_for("shop.local", cluster[1 - dead].address());
}

#[test]
fn a_shared_address_goes_where_the_host_mode_ports_are() {
    let cluster = Cluster::start(1, 1);
    cluster.load("peer");
    let label = format!("-l skep.address={ADDRESS}");
    create(
        &cluster[0],
        "web",
        &format!("{PORTS} {label} -l skep.publish.8000={ADDRESS}"),
    );
    let other = 1 - holder(&cluster, &[0, 1], ADDRESS);
    let port = "-p mode=host,published=9000,target=8000";
    create(
        &cluster[0],
        "dns",
        &format!("{port} {port},protocol=udp {label} --constraint node.hostname==n{other}"),
    );
    holder(&cluster, &[other], ADDRESS);
    wait_for_release(&cluster[1 - other], ADDRESS);
    for port in [8000, 9000] {
        wait_for_answers(&cluster[0], ADDRESS, port);
    }
}

#[test]
fn an_ipv6_address_answers_resolves_and_leaves_a_drained_node() {
    let cluster = Cluster::start_in(Lan::new_v6(), 1, 1);
    let address = "fd77::50";
    cluster.load("peer");
    create(
        &cluster[0],
        "web",
        &format!("--mode global {PORTS} -l skep.address={address} -l skep.mdns=shop"),
    );
    create(&cluster[0], "taken", "-p 81:8000 -l skep.address=fd77::1");
    let laptop = Node::prepare(cluster[0].lan(), "laptop");
    Avahi::start(&laptop).wait_for("shop.local", address);
    wait_for_status(&cluster[0], "conflict with the machine at");
    let first = holder(&cluster, &[0, 1], address);
    wait_for_answers(&cluster[0], address, 8000);
    skep(
        &cluster[0],
        &format!("node update --availability drain n{first}"),
    )
    .ok();
    wait_for_release(&cluster[first], address);
    let mac = mac_of(&cluster[1 - first]);
    until("the client's cache follows unasked", || {
        laptop
            .lan()
            .run(&["ip", "neigh", "show", address])
            .out
            .contains(&mac)
            .then_some(())
    });
    wait_for_answers(&cluster[0], address, 8000);
}

#[test]
fn a_wired_uplink_gets_no_address_and_new_clients_still_find_it() {
    for (lan, address) in [(Lan::new(), ADDRESS), (Lan::new_v6(), "fd77::50")] {
        let cluster = Cluster::start_in(lan, 1, 0);
        cluster.load("peer");
        let node = &cluster[0];
        // Boards with two links in one LAN often have these.
        let settings = "cd /proc/sys/net/ipv4/conf/all; echo 1 >arp_ignore; echo 2 >arp_announce; echo 1 >rp_filter";
        node.run(&["sh", "-ec", settings]).ok();
        create(node, "web", &format!("{PORTS} -l skep.address={address}"));
        wait_for_answers(node, address, 8000);
        let uplink = node.run(&["ip", "addr", "show", "dev", "eth0", "to", address]);
        assert_eq!(uplink.ok(), "");

        // A client resolves the address by broadcast or multicast, and later probes it by unicast.
        // Only a solicited reply makes its neighbour entry REACHABLE.
        let laptop = Node::prepare(node.lan(), "laptop");
        let unicast = format!("lladdr {} nud probe", mac_of(node));
        for request in ["use", &unicast] {
            let ask = format!(
                "ip neigh flush to {address}; ip neigh replace {address} dev eth0 {request}; \
                 sleep 0.5; ip neigh show {address}"
            );
            until(&ask, || {
                let entry = laptop.run(&["sh", "-ec", &ask]);
                entry.ok().contains("REACHABLE").then_some(())
            });
        }
    }
}

#[test]
fn a_conflict_with_a_members_own_address_names_that_node() {
    let cluster = Cluster::start(1, 1);
    cluster.load("peer");
    cluster[1]
        .run(&["ip", "addr", "add", &format!("{ADDRESS}/24"), "dev", "eth0"])
        .ok();
    create(
        &cluster[0],
        "web",
        &format!("{PORTS} -l skep.address={ADDRESS}"),
    );
    for number in 0..2 {
        wait_for_status(
            &cluster[number],
            &format!("{} (node n1)", mac_of(&cluster[1])),
        );
    }
}

fn mac_of(node: &Node) -> String {
    let link = node.run(&["ip", "-br", "link", "show", "eth0"]);
    link.ok().split_whitespace().nth(2).unwrap().to_owned()
}

#[test]
fn doctor_says_why_nobody_holds_an_address_and_a_conflict_is_not_fought() {
    let cluster = Cluster::start(1, 0);
    cluster.load("peer");
    let node = &cluster[0];
    let printer = Node::prepare(cluster[0].lan(), "printer");
    let _avahi = Avahi::start(&printer);
    let taken = printer.address().to_string();
    let cases = [
        (
            format!("address={taken}"),
            format!("conflict with the machine at {}", mac_of(&printer)),
        ),
        (
            "mdns=printer".into(),
            format!("conflict with the machine at {taken}"),
        ),
        (
            "address=192.0.2.7".into(),
            "no node has a link in its subnet".into(),
        ),
        ("address=10.77.0.255".into(), "not a host address".into()),
        (
            "address=10.77.0.51 --replicas 0".into(),
            "there is no healthy task".into(),
        ),
    ];
    for (number, (label, _)) in cases.iter().enumerate() {
        create(
            node,
            &format!("s{number}"),
            &format!("-p 900{number}:8000 -l skep.{label}"),
        );
    }
    cases
        .iter()
        .for_each(|(_, text)| wait_for_status(node, text));
    let doctor = skep(node, "doctor");
    let words = doctor.out.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        doctor.code != 0 && cases.iter().all(|it| words.contains(&it.1)),
        "{doctor}"
    );
    assert!(!has(node, &taken));

    printer.drop_lease("eth0");
    holder(&cluster, &[0], &taken);
    printer.lease("eth0");
    wait_for_release(node, &taken);
    wait_for_status(node, &cases[0].1);
}

#[test]
fn bad_values_are_refused_on_the_client_and_at_the_api() {
    let cluster = Cluster::start(1, 0);
    cluster.load("peer");
    let node = &cluster[0];
    let file = cluster[0].dir().join("stack.yml");
    let write = |label: &str, ports: &str| {
        let text = format!(
            "services:\n  web:\n    image: peer:1\n    labels: ['skep.{label}']\n    ports: [{ports}]\n"
        );
        std::fs::write(&file, text).unwrap();
    };
    let path = file.display();
    for (label, port, error) in [
        ("address=shop", "80", "is not an IP address"),
        ("address=", "80", "is not an IP address"),
        ("address=10.77.0.50/24", "80", "has a prefix length"),
        ("address=224.0.0.9", "80", "multicast"),
        ("address=127.0.0.1", "80", "loopback"),
        ("address=255.255.255.255", "80", "reserved"),
        ("address=fe80::1", "80", "link-local"),
        ("address=10.77.0.50", "", "no published port"),
        ("mdns=shop", "", "no published port"),
        ("mdns=shop.local", "80", "write skep.mdns=shop"),
        ("mdns=my_shop", "80", "not a DNS label"),
        ("mdns=shop-", "80", "not a DNS label"),
    ] {
        write(label, port);
        let config = skep(node, &format!("stack config -c {path}"));
        assert!(config.err.contains(error), "{config}");
        skep(node, &format!("bundle create {path} -o {path}.skep")).fails_with(error);
        let publish = if port.is_empty() { "-q" } else { "-p 80" };
        skep(
            node,
            &format!("service create -d {publish} -l skep.{label} peer:1"),
        )
        .fails_with(error);
    }
    let own = format!(
        "service create -d -p 80 -l skep.address={} peer:1",
        node.address()
    );
    skep(node, &own).fails_with("the own address of node n0");

    for (address, is_doubtful) in [("10.7.0.50", true), (ADDRESS, false)] {
        let created = skep(
            node,
            &format!("service create -d -p 80 -l skep.address={address} peer:1"),
        );
        assert_eq!(
            (created.code, created.err.contains("no node advertises")),
            (0, is_doubtful),
            "{created}"
        );
    }

    write("mdns=shop", "80");
    skep(node, &format!("stack deploy -d -c {path} app")).ok();
    wait_for_status(node, "shop.local");
    let spec = &node.api("GET", "/services/app_web", None).json["Spec"];
    assert!(
        !spec["TaskTemplate"].to_string().contains("skep.mdns"),
        "a change would restart it"
    );
}
