//! Checks that a removed node is rejected by the swarm and learns why.

use skep_tests::{Cluster, until};

const REMOVED: &str = "This node was removed from its swarm";

#[test]
fn removed_node_is_evicted_whether_online_or_offline() {
    // Node 1 is removed while offline and node 2 while running. Node 3 observes.
    let mut cluster = Cluster::start(1, 3);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 4);
    assert_eq!(cluster.wait_for_tasks(0, "s", 4, &[]), [0, 1, 2, 3]);
    check_invalid_removals(&cluster);
    remove_offline_node(&mut cluster);
    remove_running_node(&cluster);
}

fn check_invalid_removals(cluster: &Cluster) {
    for from in [0, 3] {
        let rm = |node: &str| cluster[from].docker(&["node", "rm", node]);
        rm("n1").fails_with("is not down and can't be removed");
        rm("n0").fails_with("It must be demoted to worker before removal");
        rm("nobody").fails_with("not found");
        let forced = cluster[from].docker(&["node", "rm", "--force", "n0"]);
        forced.fails_with("It must be demoted to worker before removal");
    }
    cluster[0]
        .docker(&["node", "demote", "n0"])
        .fails_with("attempting to demote the last manager of the swarm");
    assert_eq!(cluster.node_ls().expect("told").len(), 4);
}

/// The node's disk still records its membership and a task. The other nodes reject it, and the
/// manager sends it the reason.
fn remove_offline_node(cluster: &mut Cluster) {
    let id = cluster.id_of(1);
    cluster[1].power_off();
    cluster.wait_for_node(0, 1, "down", |node| node.status == "Down");
    cluster[0].docker(&["node", "rm", "n1"]).ok();
    cluster.wait_for_tasks(0, "s", 4, &[1]);
    for _ in 0..2 {
        cluster[1].reboot();
        assert_evicted(cluster, 1);
    }
    cluster[1].docker(&["swarm", "leave"]).ok();
    assert_eq!(cluster[1].info("{{.Swarm.LocalNodeState}}"), "inactive");
    // With a join token it can rejoin under the same ID.
    cluster.join(1, "worker").ok();
    assert_eq!(cluster.id_of(1), id);
    cluster.wait_for_node(3, 1, "ready", |node| node.status == "Ready");
    cluster[0].docker(&["service", "scale", "-d", "s=8"]).ok();
    assert_eq!(
        cluster.wait_for_tasks(0, "s", 8, &[]),
        [0, 0, 1, 1, 2, 2, 3, 3]
    );
}

/// Checks that the swarm stops serving a removed node, and that the node stops its tasks.
fn remove_running_node(cluster: &Cluster) {
    cluster[3].docker(&["node", "rm", "--force", "n2"]).ok();
    cluster.wait_for_tasks(0, "s", 8, &[2]);
    assert_evicted(cluster, 2);
    for from in [0, 1, 3] {
        let nodes = cluster.node_ls_from(from).expect("told");
        assert!(nodes.iter().all(|node| node.hostname != "n2"), "{nodes:?}");
    }
    cluster.wait_no_duplicates(0, "s", 8);
}

fn assert_evicted(cluster: &Cluster, number: usize) {
    let node = &cluster[number];
    until("the node learns of its removal", || {
        let info = node.info("{{.Swarm.LocalNodeState}} {{.Swarm.Error}}");
        info.starts_with(&format!("error {REMOVED}")).then_some(())
    });
    until("it runs nothing of the swarm's", || {
        (cluster.container_count(number, "s") == 0).then_some(())
    });
    node.docker(&["node", "ls"]).fails_with(REMOVED);
    node.docker(&["service", "scale", "-d", "s=1"])
        .fails_with(REMOVED);
    node.docker(&["swarm", "init"])
        .fails_with("This node is already part of a swarm");
    // Standalone containers still work.
    node.docker(&["run", "--rm", "busybox", "true"]).ok();
}
