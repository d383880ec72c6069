//! Name resolution of nodes and containers, and the files that configure it.

use serde_json::json;
use skep_tests::{Board, Cluster, Lan, until};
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
    let cluster = Cluster::apart(2);
    cluster.init();
    let address = cluster[0].address().to_string();
    let _responder = cluster[0].program(&["perl", "-e", RESPONDER, &address]);
    let token = cluster.token("worker");
    cluster[1]
        .skep(&["swarm", "join", "--token", &token, "pi1.local:2377"])
        .ok();
    assert_eq!(cluster[1].info("{{.Swarm.LocalNodeState}}"), "active");
}

#[test]
fn containers_get_the_resolvers_that_arrive_after_their_start() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let file = board.folder().join("resolv.conf");
    fs::write(&file, "").unwrap();
    board.own_mounts(&format!("mount --bind {} /etc/resolv.conf", file.display()));
    board.start_agent();
    board.load("busybox");
    board.skep(&["network", "create", "own"]).ok();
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
        board.skep(&run.concat()).ok();
    }
    board
        .skep(&["exec", "edited", "sh", "-c", "echo mine > /etc/resolv.conf"])
        .ok();
    let read = |board: &Board, name| {
        board
            .skep(&["exec", name, "cat", "/etc/resolv.conf"])
            .ok()
            .to_owned()
    };

    for (server, domain) in [("192.0.2.53", "home.lan"), ("192.0.2.54", "shop.lan")] {
        fs::write(&file, format!("nameserver {server}\nsearch {domain}\n")).unwrap();
        for (name, wanted) in [
            ("host", server),
            ("bridge", server),
            ("own", "127.0.0.11"),
            ("fixed", "192.0.2.9"),
        ] {
            until(&format!("{name} has {wanted} and {domain}"), || {
                let text = read(&board, name);
                let servers = text
                    .lines()
                    .filter_map(|line| line.strip_prefix("nameserver "));
                (servers.eq([wanted]) && text.contains(domain)).then_some(())
            });
        }
        // The next change must be picked up by a restarted agent.
        board.kill_agent();
        board.start_agent();
    }
    assert_eq!(read(&board, "edited"), "mine");
}

#[test]
fn a_setting_cannot_add_a_line_to_a_generated_file() {
    let board = Board::start("one");
    board.skep(&["swarm", "init"]).ok();
    board.load("busybox");
    let text = "a\n6.6.6.6 bank";
    for mut body in [
        json!({"Hostname": text}),
        json!({"Domainname": text}),
        json!({"HostConfig": {"ExtraHosts": [format!("{text}:192.0.2.1")]}}),
        json!({"HostConfig": {"ExtraHosts": ["a:6.6.6.6x"]}}),
        json!({"HostConfig": {"DnsSearch": [text]}}),
        json!({"HostConfig": {"DnsOptions": [text]}}),
    ] {
        (body["Image"], body["Cmd"]) = (json!("busybox"), json!(["true"]));
        assert_eq!(
            board.api("POST", "/containers/create", Some(&body)).status,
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
            board.api("POST", "/services/create", Some(&spec)).status,
            400,
            "{spec}"
        );
    }
}
