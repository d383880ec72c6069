//! Smoke test: both clients can query the API version.

use skep_tests::{Client, Node};

#[test]
fn both_clients_reach_the_node() {
    let node = Node::start("one");
    for client in Client::BOTH {
        let version = node.client(client, &["version", "--format", "{{.Server.APIVersion}}"]);
        assert_eq!(version.ok(), "1.51", "{version}");
    }
}
