//! Forms a fleet from the provisioning directories of 0.2.0.

use super::bundles::{self, PUBLIC_KEY};
use super::{copy, pack, skep, unpack, wait_for_file};
use crate::fleet::wait_for_nodes;
use skep_tests::{Fleet, Lan, Node, until, within};
use std::fs;
use std::sync::{Arc, Once};
use std::time::Duration;

/// `founder` and `member` as `fleet init` wrote them, and as `waiting` the data directory of a
/// member that has taken its keys from its card and has not found the swarm yet.
const FIXTURE: &str = "format1/fleet.tar.xz";

fn record() {
    let builder = Node::start("builder");
    let dir = bundles::create(&builder).display().to_string();
    let flags = format!(
        "--managers 1 --bundle {dir}/signed.skep --bundle-key {PUBLIC_KEY} \
         --passphrase-file {dir}/passphrase --token-expires 720h --token-uses 9"
    );
    let fleet = Fleet::prepare();
    fleet.init(&flags.split(' ').collect::<Vec<_>>()).ok();
    let mut member = fleet.flash(builder.lan(), "member");
    member.start_agent();
    until("the member has taken its keys", || {
        (!member.card().join("join-token").exists()).then_some(())
    });
    member.power_off();
    copy(&member.data_dir(), &fleet.path("waiting"));
    pack(&fleet.path(""), FIXTURE);
}

/// Returns a fleet whose directories 0.2.0 wrote.
pub(crate) fn released_fleet() -> Fleet {
    static RECORDED: Once = Once::new();
    RECORDED.call_once(|| {
        if skep_compat::should_record(FIXTURE) {
            record();
        }
    });
    let fleet = Fleet::prepare();
    unpack(FIXTURE, &fleet.path(""));
    fleet
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn released_provisioning_directories_form_a_fleet() {
    let fleet = released_fleet();
    let lan = Arc::new(Lan::new());
    let mut nodes = ["founder", "member", "member"].map(|role| fleet.flash(&lan, role));
    let [_, edited, waiting] = &nodes;
    let settings = skep_compat::path("released/skep.toml");
    fs::copy(settings, edited.card().join("skep.toml")).unwrap();
    fs::remove_file(waiting.card().join("join-token")).unwrap();
    copy(&fleet.path("waiting"), &waiting.data_dir());
    nodes.iter_mut().for_each(Node::start_agent);

    let [founder, edited, waiting] = &nodes;
    wait_for_nodes(founder, nodes.len());
    // An unoptimized binary is slow to derive the key from the passphrase.
    let runner = within(Duration::from_secs(120), "the bundle's task runs", || {
        nodes.iter().find(|it| !skep(it, "ps -q").ok().is_empty())
    });
    wait_for_file(runner, "signed_app", "/run/secrets/password", "hunter2");
    for node in &nodes {
        assert!(!node.card().join("skep-errors.txt").exists());
    }

    assert!(edited.info("{{.Name}}").starts_with("till-"));
    assert!(edited.info("{{.Labels}}").contains("room=kitchen"));
    let registries = edited.api("GET", "/info", None).json["RegistryConfig"].to_string();
    assert!(registries.contains("registry.test:5000"), "{registries}");
    let swarm = founder.api("GET", "/swarm", None).json;
    let outcome = serde_json::json!({
        "labels": swarm["Spec"]["Labels"],
        "token": swarm["JoinTokens"]["Worker"],
        // The name comes from the address that the board had at its first start.
        "name": waiting.info("{{.Name}}"),
    });
    skep_compat::value("fleet", &outcome);
}
