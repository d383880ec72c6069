//! Tests that each `ipv4_address` and `ipv6_address` of a stack file works or is named in a message.

use skep_tests::{Cluster, CmdOutput, Lan, Node, until};
use std::sync::Arc;

pub(super) fn skep(node: &Node, line: &str) -> CmdOutput {
    node.skep(&line.split(' ').collect::<Vec<_>>())
}

/// Writes a stack of the network `lan` and of web servers with further keys. Returns its path.
pub(super) fn stack_file(node: &Node, network: &str, services: &[&str]) -> String {
    let services = services
        .iter()
        .enumerate()
        .map(|(n, keys)| format!("  s{n}: {{image: 'web:1', stop_signal: KILL, {keys}}}\n"));
    let text = format!(
        "networks:\n  lan: {{{network}}}\nservices:\n{}",
        services.collect::<String>()
    );
    let path = node.dir().join("stack.yml");
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

pub(super) fn at(address: &str) -> String {
    let family = if address.contains(':') { 6 } else { 4 };
    format!("networks: {{lan: {{ipv{family}_address: '{address}'}}}}")
}

#[test]
fn an_unusable_address_is_warned_of_and_on_macvlan_refused() {
    let node = Node::prepare(&Arc::new(Lan::new()), "desk");
    let ipam = "ipam: {config: [{subnet: 10.9.0.0/24, aux_addresses: {nas: 10.9.0.7}}]}";
    let with = |keys: &str| format!("{}, {keys}", at("10.9.0.5"));
    for (keys, reason) in [
        (at("10.9.0"), "not an IP address"),
        (at("10.8.0.5"), "no subnet"),
        (at("fd00::5"), "no subnet"),
        (at("10.9.0.1"), "gateway"),
        (at("10.9.0.7"), "aux_addresses"),
        (at("10.9.0.255"), "no host's address"),
        (at("10.9.0.9"), "s0 has it too"),
        (with("deploy: {replicas: 2}"), "cannot share"),
        (with("deploy: {mode: global}"), "cannot share"),
        (
            with("deploy: {update_config: {order: start-first}}"),
            "cannot share",
        ),
    ] {
        for driver in ["overlay", "macvlan, driver_opts: {parent: eth0}"] {
            let file = stack_file(
                &node,
                &format!("driver: {driver}, {ipam}"),
                &[&at("10.9.0.9"), &keys],
            );
            let output = skep(&node, &format!("stack config -c {file}"));
            let says = |text| output.err.contains(text);
            assert!(
                says("services.s1.networks.lan.ipv") && says(reason),
                "{output}"
            );
            assert_eq!(says("refused"), driver != "overlay", "{output}");
        }
    }
}

#[test]
fn an_address_within_the_range_is_kept_for_its_service() {
    let cluster = Cluster::start(1, 0);
    cluster.load("web1");
    let node = &cluster[0];
    let deploy = |first: &str| {
        let network = "ipam: {config: [{subnet: 10.9.0.0/24, ip_range: 10.9.0.0/25}]}";
        let file = stack_file(node, network, &[first, &at("10.9.0.2"), &at("10.9.0.127")]);
        skep(node, &format!("stack deploy -d -c {file} app"))
    };
    deploy("networks: [lan]").ok();
    for (task, address) in [("app_s1.1", "10.9.0.2"), ("app_s2.1", "10.9.0.127")] {
        let inspect =
            format!("inspect -f {{{{.NetworkSettings.Networks.app_lan.IPAddress}}}} {task}");
        until("the task has its address", || {
            (skep(node, &inspect).out.trim() == address).then_some(())
        });
    }
    let service = node.api("GET", "/services/app_s1", None).json;
    let vip = service["Endpoint"]["VirtualIPs"][0]["Addr"]
        .as_str()
        .unwrap();
    let output = deploy(&at(vip.trim_end_matches("/24")));
    assert!(
        output
            .exits(0)
            .err
            .contains("is ignored because it is in use"),
        "{output}"
    );
}
