//! Name resolution of nodes and containers, and the files that configure it.

use serde_json::json;
use skep_tests::{Cluster, Lan, Node, until};
use std::fs;
use std::sync::Arc;

/// Answers one-shot mDNS queries for an A record of `pi1.local` with the address in
/// its argument.
const RESPONDER: &str = r#"
    use Socket qw(:all);
    my $ip = inet_aton($ARGV[0]);
    socket(S, PF_INET, SOCK_DGRAM, 0) && setsockopt(S, SOL_SOCKET, SO_REUSEADDR, 1)
        && setsockopt(S, SOL_SOCKET, SO_REUSEPORT, 1) && bind(S, sockaddr_in(5353, INADDR_ANY))
        && setsockopt(S, IPPROTO_IP, IP_ADD_MEMBERSHIP, pack_ip_mreq(inet_aton("224.0.0.251"), $ip))
        or die $!;
    my $name = "\3pi1\5local\0";
    while (my $from = recv(S, my $query, 1500, 0)) {
        next unless index($query, "$name\0\1") == 12;
        send(S, substr($query, 0, 2) . pack("n5", 0x8400, 0, 1, 0, 0) . $name . pack("nnNn", 1, 1, 10, 4) . $ip, 0, $from);
    }"#;

#[test]
fn a_node_joins_a_manager_by_its_mdns_name() {
    let cluster = Cluster::unjoined(2);
    cluster.init();
    let address = cluster[0].address().to_string();
    let _responder = cluster[0].spawn(&["perl", "-e", RESPONDER, &address]);
    let token = cluster.token("worker");
    cluster[1]
        .skep(&["swarm", "join", "--token", &token, "pi1.local:2377"])
        .ok();
    assert_eq!(cluster[1].info("{{.Swarm.LocalNodeState}}"), "active");
}

/// Answers each query for an A record with 127.0.0.1, and all others with the response code in its
/// argument.
const HALF_RESOLVER: &str = r#"
    use Socket qw(:all);
    socket(S, PF_INET, SOCK_DGRAM, 0) && bind(S, sockaddr_in(53, INADDR_LOOPBACK)) or die $!;
    while (my $from = recv(S, my $query, 1500, 0)) {
        my $question = substr($query, 12, index($query, "\0", 12) - 12 + 5);
        my $is_a = substr($question, -4, 2) eq "\0\1" ? 1 : 0;
        my $answer = $is_a ? pack("nnnNn", 0xc00c, 1, 1, 10, 4) . INADDR_LOOPBACK : "";
        my $head = pack("n5", 0x8180 + ($is_a ? 0 : $ARGV[0]), 1, $is_a, 0, 0);
        send(S, substr($query, 0, 2) . $head . $question . $answer, 0, $from);
    }"#;

#[test]
fn an_ipv4_address_is_used_although_the_query_for_ipv6_fails() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let file = node.dir().join("resolv.conf");
    fs::write(
        &file,
        "nameserver 127.0.0.1\noptions timeout:1 attempts:1\n",
    )
    .unwrap();
    node.set_private_mounts(&format!("mount --bind {} /etc/resolv.conf", file.display()));
    node.start_agent();
    // NXDOMAIN, SERVFAIL and REFUSED.
    for code in ["3", "2", "5"] {
        let _resolver = node.spawn(&["perl", "-e", HALF_RESOLVER, code]);
        until(&format!("the agent dials despite the code {code}"), || {
            let pulled = node.skep(&["pull", "registry.lan:5000/web"]);
            pulled.err.contains("dial tcp 127.0.0.1:5000").then_some(())
        });
    }
}

#[test]
fn containers_get_the_resolvers_that_arrive_after_their_start() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let file = node.dir().join("resolv.conf");
    fs::write(&file, "").unwrap();
    node.set_private_mounts(&format!("mount --bind {} /etc/resolv.conf", file.display()));
    node.start_agent();
    node.load("busybox");
    node.skep(&["network", "create", "own"]).ok();
    for (name, flags) in [
        ("host", ["--network", "host"]),
        ("bridge", ["--network", "bridge"]),
        ("own", ["--network", "own"]),
        ("fixed", ["--dns", "192.0.2.9"]),
        ("edited", ["--network", "bridge"]),
    ] {
        let run = [
            &["run", "-d", "--name", name],
            &flags[..],
            &["busybox", "sleep", "1d"],
        ];
        node.skep(&run.concat()).ok();
    }
    node.skep(&["exec", "edited", "sh", "-c", "echo mine > /etc/resolv.conf"])
        .ok();
    let read = |node: &Node, name| {
        node.skep(&["exec", name, "cat", "/etc/resolv.conf"])
            .ok()
            .to_owned()
    };

    for (server, domain) in [("192.0.2.53", "home.lan"), ("192.0.2.54", "shop.lan")] {
        fs::write(&file, format!("nameserver {server}\nsearch {domain}\n")).unwrap();
        for (name, expected) in [
            ("host", server),
            ("bridge", server),
            ("own", "127.0.0.11"),
            ("fixed", "192.0.2.9"),
        ] {
            until(&format!("{name} has {expected} and {domain}"), || {
                let text = read(&node, name);
                let servers = text
                    .lines()
                    .filter_map(|line| line.strip_prefix("nameserver "));
                (servers.eq([expected]) && text.contains(domain)).then_some(())
            });
        }
        // The next change must be picked up by a restarted agent.
        node.kill_agent();
        node.start_agent();
    }
    assert_eq!(read(&node, "edited"), "mine");
}

#[test]
fn a_setting_cannot_add_a_line_to_a_generated_file() {
    let node = Node::start("one");
    node.skep(&["swarm", "init"]).ok();
    node.load("busybox");
    let text = "a\n6.6.6.6 bank";
    for mut body in [
        json!({"Hostname": text}),
        json!({"Domainname": text}),
        json!({"HostConfig": {"ExtraHosts": [format!("{text}:192.0.2.1")]}}),
        json!({"HostConfig": {"ExtraHosts": ["a:6.6.6.6x"]}}),
        json!({"HostConfig": {"DnsSearch": [text]}}),
        json!({"HostConfig": {"DnsOptions": [text]}}),
    ] {
        body["Image"] = json!("busybox");
        body["Cmd"] = json!(["true"]);
        assert_eq!(
            node.api("POST", "/containers/create", Some(&body)).status,
            400,
            "{body}"
        );
    }
    for mut container in [
        json!({"Hostname": text}),
        json!({"Hosts": [text]}),
        json!({"DNSConfig": {"Search": [text]}}),
    ] {
        container["Image"] = json!("busybox");
        let spec = json!({"Name": "s", "TaskTemplate": {"ContainerSpec": container}});
        assert_eq!(
            node.api("POST", "/services/create", Some(&spec)).status,
            400,
            "{spec}"
        );
    }
}
