//! The key of `fleet init`, and `fleet status`.

use super::*;
use crate::fleet::wait_for_nodes;
use skep_tests::{Fleet, Lan, Node, dir_contains};
use std::sync::Arc;

#[test]
fn the_key_of_fleet_init_finds_the_fleet_until_it_is_revoked() {
    let fleet = Fleet::with_web_bundle();
    let lan = Arc::new(Lan::new());
    let key = fs::read_to_string(fleet.path("admin.access")).unwrap();
    assert_eq!(mode(&fleet.path("admin.access")), 0o600);
    let mut nodes = ["founder", "member"].map(|role| fleet.flash(&lan, role));
    assert!(
        !nodes
            .iter()
            .any(|it| dir_contains(&it.card(), keys::private_part(&key)))
    );
    let laptop = Laptop::new(&lan);
    let stranger = Node::start_in(&lan, "stranger");
    stranger.skep(&["swarm", "init"]).ok();
    let status = || {
        laptop.skep(
            "",
            &format!("fleet status --wait 1s {}", fleet.path("").display()),
        )
    };
    wait("only the stranger answers", || {
        status().fails().contains("another fleet")
    });

    nodes.iter_mut().for_each(Node::start_agent);
    let names = wait_for_nodes(&nodes[0], 2);
    let shown = until("the service is listed", || {
        Some(status()).filter(|it| it.out.contains("shop_web"))
    });
    println!("{}", shown.ok());
    for text in [
        &names[0],
        &names[1],
        &nodes[1].address().to_string(),
        "leader",
        "ready",
    ] {
        assert!(shown.out.contains(text), "{text}");
    }

    nodes[0].skep(&["access", "rm", "--force", "admin"]).ok();
    nodes[0].reboot();
    wait_for_nodes(&nodes[0], 2);
    wait("the key is refused", || {
        status().fails().contains("revoked")
    });
    assert_eq!(nodes[0].skep(&["access", "ls", "-q"]).ok(), "");
}

#[test]
fn two_swarms_of_one_fleet_are_reported_and_never_confused() {
    let fleet = Fleet::prepare();
    let lan = Arc::new(Lan::new());
    assert!(fleet.init(&[]).ok().contains("skep status"));
    let [mut first, mut second] = ["founder"; 2].map(|role| fleet.flash(&lan, role));
    let laptop = Laptop::new(&lan);
    let key = fleet.path("admin.access");
    laptop
        .skep("", &format!("access import --name shop {}", key.display()))
        .ok();
    first.start_agent();
    wait_for_nodes(&first, 1);
    let nodes = laptop.skep("shop", "node ls -q");
    first.kill_agent();
    second.start_agent();
    wait_for_nodes(&second, 1);
    laptop.skep("shop", "node ls").fails_with("another swarm");
    first.start_agent();
    wait("both swarms are reported", || {
        let status = laptop.skep("", &format!("fleet status {}", key.display()));
        status.code != 0 && status.err.contains("2 separate swarms")
    });
    assert_eq!(laptop.skep("shop", "node ls -q").ok(), nodes.ok());
}
