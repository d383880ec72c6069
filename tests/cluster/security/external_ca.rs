//! Tests external CAs. A real CFSSL server signs for the swarm, and no node has the CA key.

use super::ca_rotation::wait_for_new_root;
use crate::membership::backup::{backup, restore};
use skep_tests::{Background, Cluster, Node, run, tool, until};
use std::fs;
use std::process::Command;

/// Ports of a correct CFSSL server, of one that omits the client auth usage, and one with no
/// server.
const PORTS: [u16; 3] = [8888, 8889, 8890];
const USAGES: [&str; 3] = ["digital signature", "server auth", "client auth"];

/// Creates a CA and a server certificate on a node.
fn create_ca(ca_host: &Node, swarm_root: &str) {
    let script = r#"
        new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900"
        $new -keyout ca.key -out ca.pem -subj /CN=office
        $new -keyout tls.key -out tls.pem -subj /CN=cfssl -CA ca.pem -CAkey ca.key \
            -addext "subjectAltName=IP:$1" -addext basicConstraints=CA:FALSE
        { cat ca.pem; echo "$2"; } >clients.pem"#;
    let mut command = Command::new("sh");
    command.args(["-ec", script, "sh"]);
    command.args([&ca_host.address().to_string(), swarm_root]);
    run(command.current_dir(ca_host.dir())).ok();
}

fn start_cfssl(ca_host: &Node, port: u16, usages: &[&str]) -> Background {
    start_cfssl_with(ca_host, port, usages, "-mutual-tls-ca clients.pem")
}

fn start_cfssl_with(ca_host: &Node, port: u16, usages: &[&str], flags: &str) -> Background {
    let cfssl = tool("cfssl/usr/bin/cfssl").display().to_string();
    let config = serde_json::json!({"signing": {
        "default": {"expiry": "720h", "usages": usages},
        "profiles": {"CA": {"expiry": "8760h", "usages": ["cert sign"], "ca_constraint": {"is_ca": true}}},
    }});
    let dir = ca_host.dir();
    fs::write(dir.join(format!("{port}.json")), config.to_string()).expect("it can be written");
    let script = format!(
        "cd {} && exec {cfssl} serve -address 0.0.0.0 -port {port} -config {port}.json \
         -ca ca.pem -ca-key ca.key -tls-cert tls.pem -tls-key tls.key {flags}",
        dir.display()
    );
    let server = ca_host.spawn(&["sh", "-c", &script]);
    until("CFSSL listens", || {
        let args = ["ss", "-Hltn", &format!("sport = :{port}")];
        (!ca_host.run(&args).out.is_empty()).then_some(())
    });
    server
}

/// Returns the `--external-ca` flag for the server on `port`.
fn external_ca_flag(ca_host: &Node, port: u16) -> String {
    let url = format!("https://{}:{port}/api/v1/cfssl/sign", ca_host.address());
    format!("--external-ca=protocol=cfssl,url={url}")
}

#[test]
fn swarm_rotates_to_an_external_ca_and_back() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    cluster.join(1, "worker").ok();
    let ca_host = Node::prepare(cluster[0].lan(), "office");
    let trusted = |cluster: &Cluster| cluster[0].docker(&["swarm", "ca"]).ok().to_owned();
    let first = trusted(&cluster);
    create_ca(&ca_host, &first);
    let server = start_cfssl(&ca_host, PORTS[0], &USAGES);
    let _wrong = start_cfssl(&ca_host, PORTS[1], &USAGES[..2]);
    let [good, wrong, absent] = PORTS.map(|port| external_ca_flag(&ca_host, port));
    let certificate = ca_host.dir().join("ca.pem").display().to_string();
    let rotate = ["swarm", "ca", "--rotate", "-q", "--ca-cert", &certificate];
    let rotate_to = |servers: &[&str]| cluster[0].docker(&[&rotate, servers].concat());

    rotate_to(&[&absent]).fails_with("onnection refused");
    rotate_to(&[&wrong]).fails_with("\"client auth\"");
    rotate_to(&[&good.replace("/sign", "/sing")]).fails_with("signs at /api/v1/cfssl/sign");
    assert_eq!(trusted(&cluster), first, "nothing was begun");

    rotate_to(&[&absent, &wrong, &good]).ok();
    let theirs = fs::read_to_string(&certificate).expect("it was made");
    assert_eq!(trusted(&cluster), theirs.trim());
    cluster.join(2, "worker").ok();
    wait_for_new_root(&cluster, &[0, 1, 2]);
    let update = |server: &str| cluster[1].skep(&["swarm", "update", server]);
    update(&absent).fails_with("at least one valid, reachable external CA");
    update(&good).ok();

    // Operations that need no new certificate work without the server.
    drop(server);
    cluster[0]
        .docker(&["swarm", "update", "--task-history-limit", "2"])
        .ok();
    cluster[0]
        .docker(&["swarm", "init", "--force-new-cluster"])
        .ok();
    let _server = start_cfssl(&ca_host, PORTS[0], &USAGES);

    // A node that is offline during the rotation back trusts the new root, because the server
    // cross-signed it.
    cluster[2].stop_agent();
    cluster[0].skep(&["swarm", "ca", "--rotate", "-d"]).ok();
    wait_for_new_root(&cluster, &[0, 1]);
    cluster[2].start_agent();
    wait_for_new_root(&cluster, &[0, 1, 2]);
}

#[test]
fn swarm_drops_its_ca_key_and_recovers_from_losing_the_external_ca() {
    let cluster = Cluster::start(1, 1);
    let manager = &cluster[0];
    let ca_host = Node::prepare(cluster[0].lan(), "office");
    create_ca(&ca_host, "");
    let server = start_cfssl(&ca_host, PORTS[0], &USAGES);
    let [certificate, key] =
        ["ca.pem", "ca.key"].map(|name| ca_host.dir().join(name).display().to_string());
    let rotate = ["swarm", "ca", "--rotate", "-q", "--ca-cert", &certificate];
    manager
        .docker(&[&rotate[..], &["--ca-key", &key]].concat())
        .ok();
    let token = cluster.token("worker");
    let [good, _, absent] = PORTS.map(|port| external_ca_flag(&ca_host, port));
    manager.docker(&[&rotate[..], &[&good]].concat()).ok();
    assert_eq!(cluster.token("worker"), token, "the root is the same");
    let output = manager.docker(&["swarm", "update", &absent]);
    output.fails_with("at least one valid, reachable external CA");

    drop(server);
    manager.docker(&["swarm", "ca", "--rotate", "-q"]).ok();
    wait_for_new_root(&cluster, &[0, 1]);
}

#[test]
fn a_backup_without_the_ca_key_is_restored_through_the_external_ca() {
    let mut cluster = Cluster::unjoined(2);
    cluster.init();
    let ca_host = Node::prepare(cluster[0].lan(), "office");
    create_ca(&ca_host, cluster[0].docker(&["swarm", "ca"]).ok());
    let _strict = start_cfssl(&ca_host, PORTS[0], &USAGES);
    let _open = start_cfssl_with(&ca_host, PORTS[1], &USAGES, "");
    let [strict, open, _] = PORTS.map(|port| external_ca_flag(&ca_host, port));
    let certificate = ca_host.dir().join("ca.pem").display().to_string();
    let rotate = ["swarm", "ca", "--rotate", "-q", "--ca-cert", &certificate];
    cluster[0].docker(&[&rotate[..], &[&strict]].concat()).ok();
    let file = backup(&cluster[0]);
    cluster[0].power_off();

    restore(&cluster[1], &file, "").fails_with("the swarm's CA did not certify this node");
    assert_eq!(cluster[1].info("{{.Swarm.LocalNodeState}}"), "inactive");
    restore(&cluster[1], &file, &open).ok();
    cluster[1].skep(&["swarm", "update", &strict]).ok();
}
