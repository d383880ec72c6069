//! Checks that a removed node is rejected by the swarm and learns why.

use skep_tests::{Cluster, until};

const REMOVED: &str = "This node was removed from its swarm";

#[test]
fn removed_node_is_evicted_whether_online_or_offline() {
    // Node 1 is removed while offline and node 2 while running. Node 3 observes.
    let mut cluster = Cluster::of(1, 3);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 4);
    assert_eq!(cluster.settled(0, "s", 4, &[]), [0, 1, 2, 3]);
    removals_are_looked_at(&cluster);
    removed_while_off(&mut cluster);
    removed_while_it_runs(&cluster);
}

fn removals_are_looked_at(cluster: &Cluster) {
    for from in [0, 3] {
        let rm = |node: &str| cluster[from].docker(&["node", "rm", node]);
        rm("n1").refuses("is not down and can't be removed");
        rm("n0").refuses("It must be demoted to worker before removal");
        rm("nobody").refuses("not found");
        let forced = cluster[from].docker(&["node", "rm", "--force", "n0"]);
        forced.refuses("It must be demoted to worker before removal");
    }
    cluster[0]
        .docker(&["node", "demote", "n0"])
        .refuses("attempting to demote the last manager of the swarm");
    assert_eq!(cluster.nodes().expect("told").len(), 4);
}

/// The node's disk still records its membership and a task. The other nodes reject it, and the
/// manager sends it the reason.
fn removed_while_off(cluster: &mut Cluster) {
    let id = cluster.id_of(1);
    cluster[1].power_off();
    cluster.sees(0, 1, "down", |node| node.status == "Down");
    cluster[0].docker(&["node", "rm", "n1"]).ok();
    cluster.settled(0, "s", 4, &[1]);
    for _ in 0..2 {
        cluster[1].reboot();
        is_told(cluster, 1);
    }
    cluster[1].docker(&["swarm", "leave"]).ok();
    assert_eq!(cluster[1].info("{{.Swarm.LocalNodeState}}"), "inactive");
    // With a join token it can rejoin under the same ID.
    cluster.join(1, "worker").ok();
    assert_eq!(cluster.id_of(1), id);
    cluster.sees(3, 1, "ready", |node| node.status == "Ready");
    cluster[0].docker(&["service", "scale", "-d", "s=8"]).ok();
    assert_eq!(cluster.settled(0, "s", 8, &[]), [0, 0, 1, 1, 2, 2, 3, 3]);
}

/// Checks that the swarm stops serving a removed node, and that the node stops its tasks.
fn removed_while_it_runs(cluster: &Cluster) {
    cluster[3].docker(&["node", "rm", "--force", "n2"]).ok();
    cluster.settled(0, "s", 8, &[2]);
    is_told(cluster, 2);
    for from in [0, 1, 3] {
        let nodes = cluster.nodes_from(from).expect("told");
        assert!(nodes.iter().all(|node| node.hostname != "n2"), "{nodes:?}");
    }
    cluster.no_doubles(0, "s", 8);
}

fn is_told(cluster: &Cluster, number: usize) {
    let board = &cluster[number];
    until("it hears that it was removed", || {
        let info = board.info("{{.Swarm.LocalNodeState}} {{.Swarm.Error}}");
        info.starts_with(&format!("error {REMOVED}")).then_some(())
    });
    until("it runs nothing of the swarm's", || {
        (cluster.live_on(number, "s") == 0).then_some(())
    });
    board.docker(&["node", "ls"]).refuses(REMOVED);
    board
        .docker(&["service", "scale", "-d", "s=1"])
        .refuses(REMOVED);
    board
        .docker(&["swarm", "init"])
        .refuses("This node is already part of a swarm");
    // Standalone containers still work.
    board.docker(&["run", "--rm", "busybox", "true"]).ok();
}
