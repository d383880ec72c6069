//! Runs one long scenario of power failures on seven nodes, five of them managers. Five managers
//! tolerate two failures, whereas three tolerate one.

use skep_tests::{Cluster, NodeRow, until};

const NO_LEADER: &str = "The swarm does not have a leader";
const ALL_NODES: [usize; 7] = [0, 1, 2, 3, 4, 5, 6];

#[test]
fn five_managers_of_seven_nodes_tolerate_two_failures() {
    let mut cluster = Cluster::start(5, 2);
    cluster.load("busybox");
    cluster.create_sleepers(6, "s", 7);
    assert_eq!(cluster.wait_for_tasks(0, "s", 7, &[]), ALL_NODES);

    let lost = lose_two_leaders(&mut cluster);
    let third = lose_quorum(&mut cluster, lost);
    for number in [lost[0], third] {
        cluster[number].start_agent();
    }
    for number in [lost[0], lost[1], third] {
        cluster.wait_for_node(6, number, "a Raft member", NodeRow::is_reachable);
    }
    cluster.wait_no_duplicates(6, "s", 7);
    cut_manager_links(&cluster);
    demote_and_drain_leader(&cluster);
    cut_all_power(&mut cluster);
}

/// Kills the leader's agent, then powers off the next leader. The remaining three managers are a
/// quorum.
fn lose_two_leaders(cluster: &mut Cluster) -> [usize; 2] {
    let first = cluster.leader();
    cluster[first].kill_agent();
    let second = cluster.leader_except(&[first]);
    cluster.write_label(5, "s", "first");
    cluster[second].power_off();
    cluster.leader_except(&[first, second]);
    cluster.write_label(6, "s", "second");
    // The first node's container still runs without its agent, but the task is rescheduled anyway.
    cluster.wait_for_tasks(6, "s", 7, &[first, second]);
    [first, second]
}

/// Kills a third manager. Without quorum, tasks are still restarted but writes are rejected. One
/// returning manager restores quorum.
fn lose_quorum(cluster: &mut Cluster, lost: [usize; 2]) -> usize {
    let third = cluster.leader_except(&lost);
    cluster[third].kill_agent();
    let mut left = (0..5).filter(|number| !lost.contains(number) && *number != third);
    let manager = left.next().expect("two managers are left");
    for via in [manager, 5] {
        until("it says that there is no leader", || {
            let output = cluster[via].docker(&["service", "scale", "-d", "s=1"]);
            (output.code != 0 && output.err.contains(NO_LEADER)).then_some(())
        });
    }
    let container = cluster[5].docker(&["ps", "-lq"]).ok().to_owned();
    let count = cluster.container_count(5, "s");
    cluster[5].docker(&["kill", &container]).ok();
    until("its task runs again", || {
        let now = cluster[5].docker(&["ps", "-q"]).ok().to_owned();
        (now.lines().count() == count && !now.contains(&container)).then_some(())
    });
    cluster[lost[1]].power_on();
    cluster.write_label(5, "s", "again");
    third
}

/// Drops packets from a follower to the leader, then from the leader to a follower.
fn cut_manager_links(cluster: &Cluster) {
    let leader = cluster.leader();
    let others: Vec<usize> = (0..5).filter(|number| *number != leader).collect();
    for (receiver, sender, label) in [
        (leader, others[0], "leader-deaf"),
        (others[1], leader, "deaf-to-leader"),
    ] {
        cluster[receiver].drop_packets_from(&cluster[sender]);
        cluster.write_label(others[2], "s", label);
        cluster.write_label(6, "s", label);
        cluster[receiver].accept_all_packets();
    }
    for number in ALL_NODES {
        cluster.wait_for_node(6, number, "ready", |node| node.status == "Ready");
    }
    cluster.wait_no_duplicates(6, "s", 7);
}

fn demote_and_drain_leader(cluster: &Cluster) {
    let leader = cluster.leader();
    let name = cluster[leader].hostname();
    cluster[5].docker(&["node", "demote", name]).ok();
    cluster.leader_except(&[leader]);
    cluster.wait_for_node(6, leader, "a worker", |node| node.manager.is_empty());
    let drain = ["node", "update", "--availability", "drain", name];
    // Send the request to the node that is being drained.
    cluster[leader].docker(&drain).ok();
    cluster.wait_for_tasks(leader, "s", 7, &[leader]);
    until("it is empty", || {
        (cluster.container_count(leader, "s") == 0).then_some(())
    });
    cluster[5].docker(&["node", "promote", name]).ok();
    cluster.wait_for_node(6, leader, "a Raft member", NodeRow::is_reachable);
}

/// Cuts power to all seven nodes at once. Acknowledged writes must survive, and no task may run
/// twice.
fn cut_all_power(cluster: &mut Cluster) {
    cluster.power_cut();
    let leader = cluster.leader();
    cluster.wait_for_tasks(leader, "s", 7, &[]);
    let labels = ["service", "inspect", "-f", "{{.Spec.Labels}}", "s"];
    assert_eq!(
        cluster[6].docker(&labels).ok(),
        "map[again:1 deaf-to-leader:1 first:1 leader-deaf:1 second:1]"
    );
    cluster.wait_no_duplicates(leader, "s", 7);
}
