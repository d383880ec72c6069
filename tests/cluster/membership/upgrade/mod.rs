//! Clusters that 0.5.0 started, upgraded to the current binary.

mod cards;
mod last_release;
mod replicated;
mod sites;
mod workers;

use super::self_upgrade::{agent_binary, assert_has, marked, program, release, runs, upgrade};
use crate::compat::fleet::released_fleet;
use crate::fleet::wait_for_nodes;
use skep_tests::{
    Client, Cluster, Lan, Node, assert_available_during, skep_released, until, within,
};
use std::collections::BTreeMap;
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

/// Starts a swarm of 0.5.0 with a global service, and a standalone container on its first node.
fn start_swarm() -> Cluster {
    let cluster =
        Cluster::start_with_binary(Lan::new(), &skep_released(), MANAGERS, NODES - MANAGERS);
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

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn an_installed_0_5_0_runs_the_binary_that_a_later_agent_chose() {
    let mut cluster = Cluster::start_with_binary(Lan::new(), &skep_released(), 1, 0);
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
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_swarm_of_0_5_0_falls_back_from_a_broken_binary() {
    let cluster = start_swarm();
    let before = pids(&cluster);
    let archive = release(&cluster[0], "broken", &program(&cluster[0], "exit(3);"));
    assert_available_during(cluster[0].lan(), &urls(&cluster), || {
        let output = upgrade(&cluster[0], &[&archive]);
        assert_has(output.fails(), "The upgrade is halted, with 0 of");
        assert_has(&output.out, "ended during its trial (exit status: 3)");
        wait_for_service(&cluster);
    });
    assert_eq!(pids(&cluster), before);
    let released = skep_released().canonicalize().unwrap();
    (0..NODES).for_each(|node| assert_eq!(agent_binary(&cluster[node]), released));
}

/// A binary on trial must leave nothing on disk that its predecessor cannot read.
#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_manager_of_0_5_0_reads_what_the_current_binary_wrote_on_trial() {
    let released = skep_released();
    let mut cluster = Cluster::start_with_binary(Lan::new(), &released, 1, 0);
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

/// Cards are flashed long before they boot, and spare ones wait in a drawer.
#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn boards_of_0_5_0_and_of_the_current_version_find_each_other() {
    for released in ["founder", "member"] {
        let fleet = released_fleet();
        let lan = Arc::new(Lan::new());
        let nodes = ["founder", "member"].map(|role| {
            let mut node = fleet.flash(&lan, role);
            if role == released {
                node.use_binary(&skep_released());
            }
            node.start_agent();
            node
        });
        wait_for_nodes(&nodes[0], nodes.len());
    }
}
