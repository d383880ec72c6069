//! Runs one long scenario of power failures on seven nodes, five of them managers. Five managers
//! tolerate two failures, whereas three tolerate one.

use skep_tests::{Cluster, Node, until};

const NO_LEADER: &str = "The swarm does not have a leader";
const EVERYWHERE: [usize; 7] = [0, 1, 2, 3, 4, 5, 6];

#[test]
fn five_managers_of_seven_nodes_tolerate_two_failures() {
    let mut cluster = Cluster::of(5, 2);
    cluster.load("busybox");
    cluster.sleepers(6, "s", 7);
    assert_eq!(cluster.settled(0, "s", 7, &[]), EVERYWHERE);

    let lost = two_leaders_are_lost(&mut cluster);
    let third = the_majority_is_lost(&mut cluster, lost);
    for number in [lost[0], third] {
        cluster[number].start_agent();
    }
    for number in [lost[0], lost[1], third] {
        cluster.sees(6, number, "take part", Node::is_reachable);
    }
    cluster.no_doubles(6, "s", 7);
    links_between_managers_are_cut(&cluster);
    the_leader_is_demoted_and_drained(&cluster);
    every_node_loses_power(&mut cluster);
}

/// Kills the leader's agent, then powers off the next leader. The remaining three managers are a
/// quorum.
fn two_leaders_are_lost(cluster: &mut Cluster) -> [usize; 2] {
    let first = cluster.leader();
    cluster[first].kill_agent();
    let second = cluster.leader_but(&[first]);
    cluster.writes(5, "s", "first");
    cluster[second].power_off();
    cluster.leader_but(&[first, second]);
    cluster.writes(6, "s", "second");
    // The first node's container still runs without its agent, but the task is rescheduled anyway.
    cluster.settled(6, "s", 7, &[first, second]);
    [first, second]
}

/// Kills a third manager. Without quorum, tasks are still restarted but writes are rejected. One
/// returning manager restores quorum.
fn the_majority_is_lost(cluster: &mut Cluster, lost: [usize; 2]) -> usize {
    let third = cluster.leader_but(&lost);
    cluster[third].kill_agent();
    let mut left = (0..5).filter(|number| !lost.contains(number) && *number != third);
    let manager = left.next().expect("two managers are left");
    for ask in [manager, 5] {
        until("it says that there is no leader", || {
            let refused = cluster[ask].docker(&["service", "scale", "-d", "s=1"]);
            (refused.code != 0 && refused.err.contains(NO_LEADER)).then_some(())
        });
    }
    let container = cluster[5].docker(&["ps", "-lq"]).ok().to_owned();
    let count = cluster.live_on(5, "s");
    cluster[5].docker(&["kill", &container]).ok();
    until("its task runs again", || {
        let now = cluster[5].docker(&["ps", "-q"]).ok().to_owned();
        (now.lines().count() == count && !now.contains(&container)).then_some(())
    });
    cluster[lost[1]].power_on();
    cluster.writes(5, "s", "again");
    third
}

/// Drops packets from a follower to the leader, then from the leader to a follower.
fn links_between_managers_are_cut(cluster: &Cluster) {
    let leader = cluster.leader();
    let others: Vec<usize> = (0..5).filter(|number| *number != leader).collect();
    for (deaf, to, label) in [
        (leader, others[0], "leader-deaf"),
        (others[1], leader, "deaf-to-leader"),
    ] {
        cluster[deaf].turn_deaf_to(&cluster[to]);
        cluster.writes(others[2], "s", label);
        cluster.writes(6, "s", label);
        cluster[deaf].hear_all();
    }
    for number in EVERYWHERE {
        cluster.sees(6, number, "ready", |node| node.status == "Ready");
    }
    cluster.no_doubles(6, "s", 7);
}

fn the_leader_is_demoted_and_drained(cluster: &Cluster) {
    let leader = cluster.leader();
    let name = cluster[leader].hostname();
    cluster[5].docker(&["node", "demote", name]).ok();
    cluster.leader_but(&[leader]);
    cluster.sees(6, leader, "a worker", |node| node.manager.is_empty());
    let drain = ["node", "update", "--availability", "drain", name];
    // Send the request to the node that is being drained.
    cluster[leader].docker(&drain).ok();
    cluster.settled(leader, "s", 7, &[leader]);
    until("it is empty", || {
        (cluster.live_on(leader, "s") == 0).then_some(())
    });
    cluster[5].docker(&["node", "promote", name]).ok();
    cluster.sees(6, leader, "take part", Node::is_reachable);
}

/// Cuts power to all seven nodes at once. Acknowledged writes must survive, and no task may run
/// twice.
fn every_node_loses_power(cluster: &mut Cluster) {
    cluster.power_cut();
    let leader = cluster.leader();
    cluster.settled(leader, "s", 7, &[]);
    let labels = ["service", "inspect", "-f", "{{.Spec.Labels}}", "s"];
    assert_eq!(
        cluster[6].docker(&labels).ok(),
        "map[again:1 deaf-to-leader:1 first:1 leader-deaf:1 second:1]"
    );
    cluster.no_doubles(leader, "s", 7);
}
