//! A cluster that the released binary started, upgraded to the current binary.

use super::limits::{small_manager, template_bomb};
use super::version_skew::assert_available_during;
use skep_tests::{Client, Cluster, Lan, Node, skep, skep_released, until, within};
use std::collections::BTreeMap;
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

#[test]
#[ignore = "needs the released binary: tests/run upgrade"]
fn a_released_cluster_upgrades_in_place_and_survives_a_power_cut() {
    let mut cluster =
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
    let (pids_before, objects_before) = (pids(&cluster), objects(&cluster[0]));
    assert_eq!(pids_before.len(), NODES + 1);

    let url = |node: usize| format!("http://{}:8000/", cluster[node].address());
    let urls: Vec<String> = (0..NODES).map(url).collect();
    let lan = cluster[0].lan().clone();
    assert_available_during(&lan, &urls, || {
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

    (0..NODES).for_each(|node| cluster[node].power_off());
    (0..NODES).for_each(|node| cluster[node].power_on());
    wait_for_service(&cluster);
    until("the standalone container answers", || {
        (cluster[0].http_get(8001).code == 0).then_some(())
    });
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
#[ignore = "needs the released binary: tests/run upgrade"]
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
