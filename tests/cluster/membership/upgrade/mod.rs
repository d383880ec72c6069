//! Clusters that a released binary started, upgraded to the current binary.

mod cards;
mod last_release;
mod replicated;
mod sites;
mod workers;

use super::limits::{small_manager, template_bomb};
use super::self_upgrade::{agent_binary, assert_has, marked, program, release, runs, upgrade};
use crate::compat::fleet::released_fleet;
use crate::fleet::wait_for_nodes;
use skep_tests::{
    Client, Cluster, Lan, Node, assert_available_during, skep, skep_released, skep_released_0_2,
    skep_released_0_3, skep_released_0_4, skep_released_45b3a276, until, within,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const MANAGERS: usize = 3;
const NODES: usize = 4;

/// The pid of each running container, by container ID.
fn pids(cluster: &Cluster) -> BTreeMap<String, u32> {
    let mut pids = BTreeMap::new();
    for node in 0..NODES {
        for id in cluster[node].docker(&["ps", "-q"]).ok().lines() {
            pids.insert(id.to_owned(), cluster[node].pid_of(id));
        }
    }
    pids
}

/// The IDs and specs of the swarm's objects.
fn objects(manager: &Node) -> Vec<String> {
    let format = "{{.ID}} {{json .Spec}}";
    let inspect = |kind: &str, name: &str| {
        let output = manager.docker(&[kind, "inspect", "-f", format, name]);
        output.ok().to_owned()
    };
    let nodes = (0..NODES).map(|node| inspect("node", &format!("n{node}")));
    let others = [inspect("service", "web"), inspect("secret", "password")];
    nodes.chain(others).collect()
}

/// Waits until each node runs a task that serves its page, has the secret and
/// resolves the service's name.
fn wait_for_service(cluster: &Cluster) {
    let script = "cat /run/secrets/password && wget -qO- http://web:8000/";
    for node in 0..NODES {
        until(&format!("the task on n{node} works"), || {
            let id = cluster[node].docker(&["ps", "-qf", "name=web"]).out;
            let output = cluster[node].docker(&["exec", id.trim(), "sh", "-c", script]);
            let works = output.out.trim() == "hunter2 web 1";
            (works && cluster[node].http_get(8000).code == 0).then_some(())
        });
    }
}

/// Starts a swarm of `binary` with a global service, and a standalone container on its first node.
fn start_swarm(binary: &Path) -> Cluster {
    let cluster = Cluster::start_with_binary(Lan::new(), binary, MANAGERS, NODES - MANAGERS);
    // The other nodes fetch the image from this one.
    cluster[0].load("web1");
    let secret = ["secret", "create", "password", "-"];
    cluster[0]
        .client_with_input(Client::Docker, &secret, b"hunter2 ")
        .ok();
    for command in [
        "network create -d overlay front",
        "service create -d --name web --mode global --network front \
         --secret password -p 8000:8000 web:1",
        "service create -d --name labelled --replicas 0 web:1",
        "run -d --name single --restart always -p 8001:8000 web:1",
    ] {
        let arguments: Vec<&str> = command.split(' ').collect();
        cluster[0].docker(&arguments).ok();
    }
    wait_for_service(&cluster);
    assert_eq!(pids(&cluster).len(), NODES + 1);
    cluster
}

/// The published port of the service, on each node.
fn urls(cluster: &Cluster) -> Vec<String> {
    let url = |node: usize| format!("http://{}:8000/", cluster[node].address());
    (0..NODES).map(url).collect()
}

/// Cuts the power to all nodes at once, and waits for their workloads.
fn cut_power(cluster: &mut Cluster) {
    (0..NODES).for_each(|node| cluster[node].power_off());
    (0..NODES).for_each(|node| cluster[node].power_on());
    wait_for_service(cluster);
    until("the standalone container answers", || {
        (cluster[0].http_get(8001).code == 0).then_some(())
    });
}

fn upgrade_in_place(released: &Path) {
    let mut cluster = start_swarm(released);
    let pids_before = pids(&cluster);
    let objects_before = objects(&cluster[0]);
    let lan = cluster[0].lan().clone();
    assert_available_during(&lan, &urls(&cluster), || {
        for node in 0..NODES {
            cluster[node].upgrade(&skep());
            let other = (node + 1) % NODES;
            cluster.wait_for_node(other, node, "ready", |row| row.status == "Ready");
            cluster.write_label(node, "labelled", &format!("via-{node}"));
            cluster.write_label(other, "labelled", &format!("beside-{node}"));
            // This runs `exec` through the shims of the released version.
            wait_for_service(&cluster);
        }
    });
    assert_eq!(pids(&cluster), pids_before);

    cut_power(&mut cluster);
    cluster.write_label(NODES - 1, "labelled", "after-power-cut");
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

#[test]
#[ignore = "needs the binary of 0.1.0: tests/run upgrade"]
fn a_cluster_of_0_1_0_upgrades_in_place_and_survives_a_power_cut() {
    upgrade_in_place(&skep_released());
}

#[test]
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn a_cluster_of_0_2_0_upgrades_in_place_and_survives_a_power_cut() {
    upgrade_in_place(&skep_released_0_2());
}

#[test]
#[ignore = "needs the binary of 45b3a276: tests/run upgrade"]
fn a_cluster_of_45b3a276_upgrades_in_place_and_survives_a_power_cut() {
    upgrade_in_place(&skep_released_45b3a276());
}

#[test]
#[ignore = "needs the binary of 0.3.0: tests/run upgrade"]
fn a_cluster_of_0_3_0_upgrades_in_place_and_survives_a_power_cut() {
    upgrade_in_place(&skep_released_0_3());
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
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn a_swarm_of_0_2_0_upgrades_itself_under_load() {
    let mut cluster = start_swarm(&skep_released_0_2());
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

    // The installed binary is still 0.2.0.
    cut_power(&mut cluster);
    cluster.write_label(0, "labelled", "after-power-cut");
    assert_upgraded(&cluster);
}

#[test]
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn an_installed_0_2_0_runs_the_binary_that_a_later_agent_chose() {
    let mut cluster = Cluster::start_with_binary(Lan::new(), &skep_released_0_2(), 1, 0);
    let node = &mut cluster[0];
    // The binary under test supervises the second trial, and writes its record.
    for mark in ["current", "later"] {
        let archive = release(node, mark, &marked(mark));
        assert_has(upgrade(node, &[&archive]).ok(), "1 of 1 nodes upgraded.");
    }
    node.reboot();
    assert!(runs(node.agent_pid(), "later"));
    let mut events = node.client_command(Client::Skep);
    let mut events = events.arg("events").spawn().unwrap();
    until("the installed command runs that binary too", || {
        runs(events.id(), "later").then_some(())
    });
    events.kill().unwrap();
    events.wait().unwrap();
}

#[test]
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn a_swarm_of_0_2_0_falls_back_from_a_broken_binary() {
    let cluster = start_swarm(&skep_released_0_2());
    let before = pids(&cluster);
    let archive = release(&cluster[0], "broken", &program(&cluster[0], "exit(3);"));
    assert_available_during(cluster[0].lan(), &urls(&cluster), || {
        let output = upgrade(&cluster[0], &[&archive]);
        assert_has(output.fails(), "The upgrade is halted, with 0 of");
        assert_has(&output.out, "ended during its trial (exit status: 3)");
        wait_for_service(&cluster);
    });
    assert_eq!(pids(&cluster), before);
    let released = skep_released_0_2().canonicalize().unwrap();
    (0..NODES).for_each(|node| assert_eq!(agent_binary(&cluster[node]), released));
}

/// A binary on trial must leave nothing on disk that its predecessor cannot read.
fn reads_what_was_written_on_trial(released: &Path) {
    let mut cluster = Cluster::start_with_binary(Lan::new(), released, 1, 0);
    let node = &mut cluster[0];
    node.load("web1");
    let archive = release(node, "current", &marked("current"));
    upgrade(node, &["-d", "--monitor", "1h", &archive]).ok();
    within(Duration::from_secs(120), "the trial begins", || {
        node.log().contains("trying the binary").then_some(())
    });
    until("the binary on trial leads", || {
        (node.skep(&["service", "ls"]).code == 0).then_some(())
    });
    for command in [
        "swarm join-token --uses 7 worker",
        "service create -d --name web -p 8000:8000 web:1",
    ] {
        node.skep(&command.split(' ').collect::<Vec<_>>()).ok();
    }
    let wait_for_page = |node: &Node| {
        until("the service answers", || {
            (node.http_get(8000).code == 0).then_some(())
        });
    };
    wait_for_page(node);

    node.reboot();
    assert_eq!(agent_binary(node), released.canonicalize().unwrap());
    assert_has(&upgrade(node, &[]).out, "n0: failed: the node lost power");
    wait_for_page(node);
    let token = node.skep(&["swarm", "join-token", "worker"]);
    assert_has(token.ok(), "7 more nodes");
    assert!(!node.log().contains("damaged"), "{}", node.log());
}

#[test]
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn a_manager_of_0_2_0_reads_what_the_current_binary_wrote_on_trial() {
    reads_what_was_written_on_trial(&skep_released_0_2());
}

#[test]
#[ignore = "needs the binary of 45b3a276: tests/run upgrade"]
fn a_manager_of_45b3a276_reads_what_the_current_binary_wrote_on_trial() {
    reads_what_was_written_on_trial(&skep_released_45b3a276());
}

#[test]
#[ignore = "needs the binary of 0.3.0: tests/run upgrade"]
fn a_manager_of_0_3_0_reads_what_the_current_binary_wrote_on_trial() {
    reads_what_was_written_on_trial(&skep_released_0_3());
}

#[test]
#[ignore = "needs the binary of 0.4.0: tests/run upgrade"]
fn a_manager_of_0_4_0_reads_what_the_current_binary_wrote_on_trial() {
    reads_what_was_written_on_trial(&skep_released_0_4());
}

/// Cards are flashed long before they boot, and spare ones wait in a drawer.
#[test]
#[ignore = "needs the binary of 0.2.0: tests/run upgrade"]
fn boards_of_0_2_0_and_of_the_current_version_find_each_other() {
    for released in ["founder", "member"] {
        let fleet = released_fleet();
        let lan = Arc::new(Lan::new());
        let nodes = ["founder", "member"].map(|role| {
            let mut node = fleet.flash(&lan, role);
            if role == released {
                node.use_binary(&skep_released_0_2());
            }
            node.start_agent();
            node
        });
        wait_for_nodes(&nodes[0], nodes.len());
    }
}

#[test]
#[ignore = "needs the binary of 0.1.0: tests/run upgrade"]
fn services_that_killed_the_released_manager_can_be_removed() {
    let many = serde_json::json!({
        "Name": "many",
        "Mode": {"Replicated": {"Replicas": 100_000}},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox", "Command": ["sleep", "1d"], "StopSignal": "KILL"}},
    });
    for (name, spec) in [("bomb", template_bomb()), ("many", many)] {
        let mut node = small_manager(&skep_released());
        node.load("busybox");
        assert_eq!(
            node.api("POST", "/services/create", Some(&spec)).status,
            201
        );
        // Long enough to commit tasks. The agent may be dead by then.
        std::thread::sleep(Duration::from_secs(15));
        node.kill_agent();
        node.use_binary(&skep());
        node.start_agent();
        // Time for the tasks to take the agent down again.
        std::thread::sleep(Duration::from_secs(10));
        node.skep(&["service", "rm", name]).ok();
        within(Duration::from_secs(300), "its containers are gone", || {
            node.skep(&["ps", "-aq"]).ok().is_empty().then_some(())
        });
        node.skep(&[
            "service", "create", "--name", "next", "busybox", "sleep", "1d",
        ])
        .ok();
    }
}
