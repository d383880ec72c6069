//! Tests log shipping: GELF, JSON log files, and one timestamp per line.

use crate::runtime::{sh, start_node};
use serde_json::Value;
use skep_tests::{Client, Lan, Node, until};
use std::fs;
use std::sync::Arc;

/// Script that prints the first GELF message received on port 12201. Its argument is `udp` or
/// `tcp`.
const GELF_SERVER: &str = "
import gzip, socket, sys
udp = sys.argv[1] == 'udp'
s = socket.socket(type=socket.SOCK_DGRAM if udp else socket.SOCK_STREAM)
s.bind(('127.0.0.1', 12201))
udp or s.listen()
print('ready', flush=True)
data = gzip.decompress(s.recv(2000)) if udp else b''
while not data:
    data = s.accept()[0].makefile('rb').read().split(b'\\0')[0]
print(data.decode(), flush=True)
";

#[test]
fn gelf_reaches_a_server_by_udp_and_tcp() {
    let node = start_node();
    for protocol in ["udp", "tcp"] {
        let server = node.spawn(&["python3", "-c", GELF_SERVER, protocol]);
        until("the server listens", || {
            server.output().contains("ready").then_some(())
        });
        let options =
            format!("--log-opt gelf-address={protocol}://127.0.0.1:12201 --log-opt labels=team");
        let run = format!(
            "skep run --name {protocol} -l team=a --log-driver gelf {options} busybox echo hi"
        );
        sh(&node, &run).ok();
        let message: Value = until("a message comes", || {
            server.output().lines().nth(1)?.parse().ok()
        });
        let fields = ["short_message", "_container_name", "_team", "version"];
        assert_eq!(
            fields.map(|name| &message[name]),
            ["hi", protocol, "a", "1.1"]
        );
        assert_eq!(sh(&node, &format!("skep logs {protocol}")).ok(), "hi");
    }
    sh(&node, "skep run --log-driver gelf busybox true").fails_with("gelf-address is a required");
}

#[test]
fn log_path_is_empty_or_a_file_of_json_lines() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.start_agent();
    node.load("busybox");
    let log_path = "skep inspect -f '{{.LogPath}}'";
    sh(&node, "skep run --name plain busybox echo hi").ok();
    assert_eq!(sh(&node, &format!("{log_path} plain")).ok(), "");
    node.stop_agent();
    node.set_flags(&["--json-logs"]);
    node.start_agent();
    let script = r#"for i in 1 2 3 4 5; do printf "%0900d\n" $i; sleep 0.2; done; echo "a\"b" >&2"#;
    let options = "--log-opt max-size=1k --log-opt max-file=3";
    sh(
        &node,
        &format!("skep run --name box {options} busybox sh -c '{script}'"),
    )
    .ok();
    let path = sh(&node, &format!("{log_path} box")).ok().to_owned();
    let text = fs::read_to_string(&path).unwrap();
    let last = text.lines().last().unwrap();
    assert!(
        last.starts_with(r#"{"log":"a\"b\n","stream":"stderr","time":"2"#),
        "{last}"
    );
    let exists = [1, 2, 3].map(|number| fs::exists(format!("{path}.{number}")).unwrap());
    assert_eq!(exists, [true, true, false]);
    // With every container's log, the shipper would read its own output.
    let id = sh(&node, "skep inspect -f '{{.Id}}' box").ok().to_owned();
    let shipper = format!(
        "skep run --rm -v /var/lib/docker/containers:/c:ro busybox sh -c 'cat /c/{id}/*-json.log'"
    );
    assert_eq!(sh(&node, &shipper).out, text);
}

#[test]
fn logs_follow_continues_after_the_log_is_truncated() {
    let node = start_node();
    let script = "seq 500; while sleep 0.2; do test -e /go && echo again; done";
    let id = sh(
        &node,
        &format!("skep run -d --name box busybox sh -c '{script}'"),
    );
    let follower = node.spawn_client(Client::Skep, &["logs", "-f", "box"]);
    until("it follows", || {
        let output = follower.output();
        output.lines().any(|line| line == "500").then_some(())
    });
    let ring = node.data_dir().join("tasks").join(id.ok()).join("log");
    sh(
        &node,
        &format!(
            "truncate -s0 {}/* && skep exec box touch /go",
            ring.display()
        ),
    )
    .ok();
    until("it shows new lines", || {
        follower.output().contains("again").then_some(())
    });
}

#[test]
fn a_long_line_has_one_timestamp() {
    let node = start_node();
    let command = "busybox sh -c 'printf %050000d 7; echo; exec sleep 99'";
    sh(
        &node,
        &format!("skep swarm init && skep run -d --name box {command}"),
    )
    .ok();
    sh(
        &node,
        &format!("skep service create -q --name long {command}"),
    )
    .ok();
    for args in [
        &["logs", "-t", "box"][..],
        &["service", "logs", "-t", "long"],
    ] {
        for client in Client::BOTH {
            let line = until("the line is logged", || {
                Some(node.client(client, args).out).filter(|out| out.ends_with("7\n"))
            });
            assert_eq!(line.matches("Z ").count(), 1, "{args:?}");
            assert!(line.contains(&"0".repeat(49_999)));
        }
    }
}
