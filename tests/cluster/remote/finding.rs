//! The client finds a manager whatever has changed. `--nocapture` shows how long that took.

use super::*;
use skep_tests::{Lan, within};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Prints the time from `since` until the command has succeeded.
fn measure(what: &str, since: Instant, laptop: &Laptop, line: &str) {
    within(Duration::from_secs(90), what, || {
        (laptop.skep("admin", line).code == 0).then_some(())
    });
    println!("{line}, {what}: {:.2?}", since.elapsed());
}

#[test]
fn the_client_follows_new_addresses_and_dead_managers() {
    let mut cluster = Cluster::start(3, 0);
    let mut laptop = Laptop::new(cluster[0].lan());
    // The default route leads away from the fleet.
    laptop
        .node
        .add_interface("wlan0", &Arc::new(Lan::with_subnet([10, 79, 0])), 0);
    laptop.node.link_up("wlan0");
    laptop.node.lease("wlan0");
    laptop.add_key(&cluster[0], "admin");
    measure("first contact", Instant::now(), &laptop, "node ls");
    measure("nothing changed", Instant::now(), &laptop, "node ls");
    laptop
        .skep("", "access import --name stale admin.access")
        .ok();
    laptop.skep("stale", "version").ok();
    let _proxy = laptop.proxy("admin");

    cluster[0].lan().add_subnet([10, 78, 0, 1]);
    laptop.node.set_address([10, 78, 0, 99]);
    (0..3).for_each(|it| cluster[usize::from(it)].set_address([10_u8, 78, 0, 10 + it]));
    let changed = Instant::now();
    measure(
        "all addresses have just changed",
        changed,
        &laptop,
        "version",
    );
    measure(
        "all addresses have just changed",
        changed,
        &laptop,
        "node ls",
    );
    wait("the managers have met", || {
        cluster
            .node_ls()
            .is_some_and(|rows| rows.iter().all(|it| it.is_reachable()))
    });
    measure(
        "all known addresses are stale",
        Instant::now(),
        &laptop,
        "-H skep://stale node ls",
    );

    let name = run(&mut laptop.docker("admin", "info --format {{.Name}}"));
    let first = cluster.number_of(name.ok()).unwrap();
    let what = format!("its manager died (leader: {})", first == cluster.leader());
    cluster[first].power_off();
    measure(&what, Instant::now(), &laptop, "node ls");
    run(&mut laptop.docker("admin", "version")).ok();

    let second = serving(&cluster, &laptop, "admin");
    cluster[second].power_off();
    let last = 3 - first - second;
    cluster[last].kill_agent();
    cluster[last].start_agent();
    assert_eq!(serving(&cluster, &laptop, "admin"), last);
    let status = laptop.skep("", "fleet status admin.access");
    status.fails_with("does not have a leader");
    assert!(status.out.contains("BOARD"), "{}", status.out);
}

#[test]
fn a_key_that_was_never_used_follows_two_ca_rotations_over_ipv6() {
    let cluster = Cluster::start_in(Lan::new_v6(), 1, 0);
    let laptop = Laptop::new(cluster[0].lan());
    laptop.add_key(&cluster[0], "admin");
    for _ in 0..2 {
        cluster[0].skep(&["swarm", "ca", "--rotate", "-q"]).ok();
    }
    // Only the LAN can tell the address.
    let path = laptop.path("config/fleets/admin.access");
    fs::write(
        &path,
        fs::read_to_string(&path).unwrap().replace(":2377", ":9"),
    )
    .unwrap();
    laptop.skep("admin", "swarm ca --rotate -q").ok();
    laptop.skep("admin", "node ls").ok();
}

#[test]
fn a_laptop_behind_a_firewall_or_a_router_finds_the_fleet() {
    let mut cluster = Cluster::start(1, 0);
    let near = Laptop::new(cluster[0].lan());
    near.add_key(&cluster[0], "admin");
    // The rules of a usual desktop firewall.
    let rules = "table ip desktop { chain in { type filter hook input priority 0; policy drop; \
                 ct state established accept; ip daddr 224.0.0.251 accept; }; }";
    near.node.run(&["nft", rules]).ok();
    cluster[0].set_address([10, 77, 0, 200]);
    measure("the only manager moved", Instant::now(), &near, "node ls");

    let far = Laptop::new(&Arc::new(cluster[0].lan().behind_nat()));
    let key = near.path("admin.access").display().to_string();
    far.skep("", &format!("fleet status --wait 1s {key}"))
        .fails_with("--address");
    far.skep("", &format!("access import --address 10.77.0.200 {key}"))
        .ok();
    far.skep("admin", "node ls").ok();
}
