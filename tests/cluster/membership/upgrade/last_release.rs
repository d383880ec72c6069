//! The upgrades from the released binary that every change must pass.

use super::{MANAGERS, NODES, cut_power, objects, pids, start_swarm, urls, wait_for_service};
use crate::compat::compose::Shop;
use crate::membership::self_upgrade::{assert_has, marked, release, runs, upgrade};
use skep_tests::{Client, Cluster, assert_available_during, skep, skep_released, until};

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_cluster_upgrades_in_place_and_survives_a_power_cut() {
    let mut cluster = start_swarm();
    let pids_before = pids(&cluster);
    let objects_before = objects(&cluster[0]);
    let lan = cluster[0].lan().clone();
    assert_available_during(&lan, &urls(&cluster), || {
        for node in 0..NODES {
            cluster[node].upgrade(&skep());
            // The worker may not use the swarm's API once the managers are upgraded.
            let [own, other] = [node, node + 1].map(|number| number % MANAGERS);
            cluster.wait_for_node(other, node, "ready", |row| row.status == "Ready");
            cluster.write_label(own, "labelled", &format!("via-{node}"));
            cluster.write_label(other, "labelled", &format!("beside-{node}"));
            // This runs `exec` through the shims of the released version.
            wait_for_service(&cluster);
        }
    });
    assert_eq!(pids(&cluster), pids_before);

    cut_power(&mut cluster);
    cluster.write_label(MANAGERS - 1, "labelled", "after-power-cut");
    assert_eq!(objects(&cluster[0]), objects_before);
    let count = [
        "service",
        "inspect",
        "-f",
        "{{len .Spec.Labels}}",
        "labelled",
    ];
    assert_eq!(cluster[0].docker(&count).ok(), (2 * NODES + 1).to_string());
}

/// Starts a task on the worker whose file `/backends` lists the port of each task of `web`.
fn start_reader(cluster: &Cluster) {
    let template = br#"{{range service "web"}}{{.Port}} {{end}}"#;
    let config = "config create --template-driver catalog backends -";
    let config: Vec<&str> = config.split(' ').collect();
    cluster[0]
        .client_with_input(Client::Skep, &config, template)
        .ok();
    let create = "service create -d --name reader --network front --config backends \
        --constraint node.role==worker web:1";
    let create: Vec<&str> = create.split(' ').collect();
    cluster[0].skep(&create).ok();
    wait_for_reader(cluster, "8000");
}

fn wait_for_reader(cluster: &Cluster, port: &str) {
    let worker = &cluster[NODES - 1];
    until(&format!("the reader lists the port {port}"), || {
        let id = worker.docker(&["ps", "-qf", "name=reader"]).out;
        let file = worker.docker(&["exec", id.trim(), "cat", "/backends"]).out;
        file.split_whitespace().eq([port; NODES]).then_some(())
    });
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_swarm_of_0_5_0_upgrades_itself_under_load() {
    let mut cluster = start_swarm();
    start_reader(&cluster);
    // Nodes of both versions then route by each other's grants.
    let restrict = ["swarm", "update", "--worker-access", "read"];
    cluster[0].skep(&restrict).ok();
    let pids_before = pids(&cluster);
    let objects_before = objects(&cluster[0]);

    let archive = release(&cluster[0], "current", &marked("current"));
    assert_available_during(cluster[0].lan(), &urls(&cluster), || {
        let output = upgrade(&cluster[0], &[&archive]);
        assert_has(output.ok(), &format!("{NODES} of {NODES} nodes upgraded."));
        wait_for_service(&cluster);
    });
    assert_eq!(pids(&cluster), pids_before);
    assert_eq!(objects(&cluster[0]), objects_before);
    let assert_upgraded = |cluster: &Cluster| {
        for node in 0..NODES {
            assert!(runs(cluster[node].agent_pid(), "current"), "n{node}");
        }
    };
    assert_upgraded(&cluster);
    // The new agent renders the config of a container that the old one created.
    cluster[0]
        .skep(&["service", "update", "-d", "--label-add=skep.port=81", "web"])
        .ok();
    wait_for_reader(&cluster, "81");
    assert_eq!(pids(&cluster), pids_before);

    // The installed binary is still 0.5.0.
    cut_power(&mut cluster);
    cluster.write_label(0, "labelled", "after-power-cut");
    assert_upgraded(&cluster);
}

/// An owner upgrades the laptop and the board on different days.
#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn either_client_deploys_a_project_to_an_upgraded_node() {
    let released = skep_released();
    let current = skep();
    let mut shop = Shop::open(&released);
    let database = shop.containers("db");
    shop.run(&current, "compose up -d")
        .fails_with("skep swarm upgrade");

    shop.board.upgrade(&current);
    for (client, number) in [(&released, 4), (&current, 5)] {
        shop.wait_for_fleet(client);
        shop.release(client, number);
        shop.wait_for_release(number);
    }
    assert_eq!(shop.containers("db"), database, "no release changed it");

    shop.run(&current, "compose restart -t 0 db").ok();
    assert_eq!(shop.containers("db"), database, "it outlasts a restart");
    shop.board.reboot();
    shop.wait_for_release(5);
    assert_eq!(shop.containers("db"), database, "it outlasts a power cut");
}
