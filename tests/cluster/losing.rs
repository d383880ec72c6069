//! Tests the loss of leaders, nodes, links and quorum.

use skep_tests::{Board, Client, Cluster, Node, until, within};
use std::fs;
use std::time::{Duration, Instant};

const NO_LEADER: &str = "The swarm does not have a leader";
/// Time limit from the loss of the leader to a successful write. The target is 1.5 s on dedicated
/// hardware, but here seven agents share two cores with the tests.
const FAILOVER: Duration = Duration::from_secs(10);
/// Every command that needs a Raft commit or an up-to-date read, except `stack deploy`.
const NEED_A_LEADER: [&str; 41] = [
    "config create x /etc/os-release",
    "config inspect x",
    "config ls",
    "config rm x",
    "image prefetch busybox",
    "network create -d overlay wide",
    "network rm there",
    "node demote n0",
    "node inspect n0",
    "node ls",
    "node promote n1",
    "node prune --force",
    "node ps n1",
    "node rm n1",
    "node update --availability drain n0",
    "secret create x /etc/os-release",
    "secret inspect x",
    "secret ls",
    "secret rm x",
    "service create -d busybox",
    "service inspect s",
    "service logs s",
    "service ls",
    "service ps s",
    "service rm s",
    "service rollback -d s",
    "service scale -d s=9",
    "service update -d --force s",
    "stack ls",
    "stack ps x",
    "stack rm x",
    "stack services x",
    "swarm ca",
    "swarm ca --rotate",
    "swarm join-token worker",
    "swarm join-token --rotate worker",
    "swarm unlock-key",
    "swarm unlock-key --rotate",
    "swarm update --autolock=true",
    "swarm update --autopilot 3",
    "swarm update --task-history-limit 3",
];
/// The stack file for `stack deploy`.
const STACK: &str = "version: \"3.9\"\nservices: {one: {image: busybox}}\n";

#[test]
fn swarm_recovers_from_lost_leaders_nodes_and_links() {
    let mut cluster = Cluster::of(3, 2);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 5);
    assert_eq!(cluster.settled(0, "s", 5, &[]), [0, 1, 2, 3, 4]);

    leader_is_killed(&mut cluster);
    leader_is_stopped(&mut cluster);
    worker_is_lost(&mut cluster);
    leading_node_is_lost(&mut cluster);
    links_are_cut(&cluster);
    every_node_loses_power(&mut cluster);
}

/// Kills the leader's agent with SIGKILL, which does not affect its containers.
fn leader_is_killed(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let ask = (leader + 1) % 3;
    cluster[leader].kill_agent();
    let start = Instant::now();
    within(FAILOVER, "a write is served", || {
        let words = ["service", "update", "-d", "--label-add", "round=1", "s"];
        (cluster[ask].docker(&words).code == 0).then_some(())
    });
    eprintln!("leader killed to a write served: {:?}", start.elapsed());
    assert_ne!(cluster.leader_but(&[leader]), leader);
    cluster[leader].start_agent();
    cluster.sees(ask, leader, "reachable", |node| node.manager == "Reachable");
    assert_eq!(cluster.settled(ask, "s", 5, &[]).len(), 5);
}

/// Checks that a leader transfers leadership before it exits on SIGTERM.
fn leader_is_stopped(cluster: &mut Cluster) {
    // The leader waits only one second for the transfer, which may not suffice on a busy machine.
    // Try three times.
    let has_handed_over = (0..3).any(|_| {
        let leader = cluster.leader();
        let before = cluster[leader].log().len();
        cluster[leader].stop_agent();
        let last_words = cluster[leader].log().split_off(before);
        let heir = cluster.leader_but(&[leader]);
        until("its heir says so", || {
            let log = cluster[heir].log();
            log.contains("this node leads the swarm").then_some(())
        });
        cluster[leader].start_agent();
        cluster.sees(heir, leader, "reachable", |node| {
            node.manager == "Reachable"
        });
        last_words.contains("the lead is handed over")
    });
    assert!(has_handed_over, "three leaders left without an heir");
}

/// Powers off a worker. Its tasks must be rescheduled and must not run twice when it returns.
fn worker_is_lost(cluster: &mut Cluster) {
    let asked = cluster.leader();
    cluster[4].power_off();
    let start = Instant::now();
    cluster.settled(asked, "s", 5, &[4]);
    eprintln!("node lost to its task elsewhere: {:?}", start.elapsed());
    cluster.sees(asked, 4, "down", |node| node.status == "Down");
    cluster[4].power_on();
    cluster.sees(asked, 4, "ready", |node| node.status == "Ready");
    cluster.no_doubles(asked, "s", 5);
    // A manager reports its own view, and a worker reports the leader's.
    for from in [asked, 3] {
        is_told_once(&cluster[from], "n4");
    }
}

/// Checks that events report the node as down and then ready, without duplicates.
fn is_told_once(board: &Board, node: &str) {
    let filter = format!("node={node}");
    let format = "{{index .Actor.Attributes \"state.new\"}}";
    let words = ["events", "--since", "1h", "--until", "0s"];
    let rest = ["--filter", &filter, "--format", format];
    until("events tell that it was gone and is back", || {
        let told = board.docker(&[&words[..], &rest].concat());
        let states = told.lines();
        let is_again = states.windows(2).any(|two| two[0] == two[1]);
        assert!(!is_again, "once: {told}");
        states.ends_with(&["down", "ready"]).then_some(())
    });
}

fn leading_node_is_lost(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let ask = (leader + 1) % 3;
    cluster[leader].power_off();
    cluster.leader_but(&[leader]);
    cluster.settled(ask, "s", 5, &[leader]);
    cluster[leader].power_on();
    cluster.sees(ask, leader, "back", |node| {
        node.is_reachable() && node.status == "Ready"
    });
    cluster.no_doubles(ask, "s", 5);
}

/// Cuts a link between the leader and a worker in each direction. Writes must still succeed, and no
/// task may run twice after the link is restored.
fn links_are_cut(cluster: &Cluster) {
    let leader = cluster.leader();
    for worker in [3, 4] {
        if worker == 3 {
            cluster[worker].turn_deaf_to(&cluster[leader]);
        } else {
            cluster[leader].turn_deaf_to(&cluster[worker]);
        }
        // Other nodes still reach both, so writes succeed from any node.
        cluster.writes((leader + 1) % 3, "s", "cut");
        let deaf = if worker == 3 { worker } else { leader };
        cluster[deaf].hear_all();
        cluster.sees(leader, worker, "ready", |node| node.status == "Ready");
    }
    cluster.no_doubles(leader, "s", 5);
}

/// Cuts power to all five nodes at once. Every acknowledged write must survive.
fn every_node_loses_power(cluster: &mut Cluster) {
    cluster.power_cut();
    let leader = cluster.leader();
    cluster.settled(leader, "s", 5, &[]);
    let labels = cluster[leader].docker(&["service", "inspect", "-f", "{{.Spec.Labels}}", "s"]);
    assert_eq!(labels.ok(), "map[cut:1 round:1]");
    cluster.no_doubles(leader, "s", 5);
}

#[test]
fn tasks_keep_running_without_quorum() {
    let mut cluster = Cluster::of(3, 1);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 4);
    cluster.settled(0, "s", 4, &[]);
    cluster[1].kill_agent();
    cluster[2].kill_agent();
    until("the rest notices", || {
        let refused = cluster[0].docker(&["service", "ls"]);
        (refused.code != 0 && refused.err.contains(NO_LEADER)).then_some(())
    });
    cluster[0]
        .docker(&["service", "scale", "-d", "s=9"])
        .refuses(NO_LEADER);
    cluster[3].docker(&["node", "ls"]).refuses(NO_LEADER);
    assert_eq!(
        cluster.live_on(0, "s"),
        1,
        "the node's own is still answered"
    );
    // The worker restarts its own tasks, even after a reboot with no manager reachable.
    let container = cluster[3].docker(&["ps", "-q"]).ok().to_owned();
    cluster[3].docker(&["kill", &container]).ok();
    until("its task runs again", || {
        let now = cluster[3].docker(&["ps", "-q"]).ok().to_owned();
        (now.lines().count() == 1 && now != container).then_some(())
    });
    cluster[0].kill_agent();
    cluster[3].reboot();
    until("its task runs after the boot", || {
        (cluster.live_on(3, "s") == 1).then_some(())
    });
    for number in 0..3 {
        cluster[number].start_agent();
    }
    cluster.leader();
    cluster[3].docker(&["service", "scale", "-d", "s=6"]).ok();
    cluster.settled(0, "s", 6, &[]);

    only_one_is_left(&mut cluster);
}

/// Recovers from the permanent loss of quorum with `--force-new-cluster`.
fn only_one_is_left(cluster: &mut Cluster) {
    cluster[1].power_off();
    cluster[2].power_off();
    let address = cluster[0].address().to_string();
    let words = [
        "swarm",
        "init",
        "--force-new-cluster",
        "--advertise-addr",
        &address,
    ];
    cluster[0].docker(&words).ok();
    assert_eq!(cluster.leader(), 0);
    cluster.settled(0, "s", 6, &[1, 2]);
    // The former managers become workers, even if they return together and used to form a majority.
    // They can be promoted again.
    for number in [1, 2] {
        cluster[number].power_on();
    }
    for number in [1, 2] {
        cluster.sees(0, number, "a worker", |node| {
            node.status == "Ready" && node.manager.is_empty()
        });
    }
    cluster.no_doubles(0, "s", 6);
    cluster[0].docker(&["node", "promote", "n1", "n2"]).ok();
    for number in [1, 2] {
        cluster.sees(number, number, "take part", Node::is_reachable);
    }
}

#[test]
fn one_of_two_managers_keeps_its_tasks_and_reports_no_leader() {
    let mut cluster = Cluster::of(2, 0);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 4);
    assert_eq!(cluster.settled(0, "s", 4, &[]), [0, 0, 1, 1]);
    let there = ["network", "create", "-d", "overlay", "there"];
    cluster[0].docker(&there).ok();
    cluster[1].power_off();
    until("the rest notices", || {
        let refused = cluster[0].docker(&["service", "ls"]);
        (refused.code != 0 && refused.err.contains(NO_LEADER)).then_some(())
    });
    everything_else_says_so(&cluster[0]);
    assert_eq!(cluster[0].info("{{.Swarm.LocalNodeState}}"), "active");
    // The node restarts its own tasks, also after an agent restart and after a reboot.
    for round in 0..3 {
        let before = cluster[0].docker(&["ps", "-q"]).ok().to_owned();
        let one = before.lines().next().expect("a task").to_owned();
        match round {
            0 => cluster[0].docker(&["kill", &one]).ok().to_owned(),
            1 => {
                cluster[0].kill_agent();
                cluster[0].start_agent();
                cluster[0].docker(&["kill", &one]).ok().to_owned()
            }
            _ => {
                cluster[0].reboot();
                String::new()
            }
        };
        until("its tasks run", || {
            let now = cluster[0].docker(&["ps", "-q"]).ok().to_owned();
            (now.lines().count() == 2 && !now.contains(&one)).then_some(())
        });
    }
    cluster[1].power_on();
    cluster.leader();
    cluster[0].docker(&["service", "scale", "-d", "s=6"]).ok();
    cluster.settled(0, "s", 6, &[]);
    cluster.no_doubles(0, "s", 6);
}

/// Checks that all commands that need a leader fail. They run in parallel because each waits
/// several seconds for one.
fn everything_else_says_so(board: &Board) {
    let file = board.folder().join("stack.yml");
    fs::write(&file, STACK).expect("a file can be written");
    let deploy = format!("stack deploy -c {} x", file.display());
    let say = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        // The docker client lacks these commands.
        let client = match words[..] {
            [_, "prune" | "prefetch", ..] | [.., "--autopilot", _] => Client::Skep,
            _ => Client::Docker,
        };
        let refused = board.client(client, &words);
        let is_refused = refused.code != 0 && refused.err.contains(NO_LEADER);
        assert!(is_refused, "{line}: {refused}");
    };
    std::thread::scope(|scope| {
        for line in NEED_A_LEADER.into_iter().chain([&*deploy]) {
            scope.spawn(move || say(line));
        }
    });
}

#[test]
fn drained_and_removed_nodes_get_no_tasks() {
    let cluster = Cluster::of(1, 2);
    cluster.load("busybox");
    cluster.sleepers(0, "s", 6);
    assert_eq!(cluster.settled(0, "s", 6, &[]), [0, 0, 1, 1, 2, 2]);
    cluster[0]
        .docker(&["node", "update", "--availability", "drain", "n1"])
        .ok();
    cluster.settled(0, "s", 6, &[1]);
    until("it is empty", || {
        (cluster.live_on(1, "s") == 0).then_some(())
    });
    // Remove a running node. The swarm must stop serving it.
    cluster[0].docker(&["node", "rm", "--force", "n2"]).ok();
    cluster[0]
        .docker(&["node", "update", "--availability", "active", "n1"])
        .ok();
    cluster.settled(0, "s", 6, &[2]);
    cluster[2].docker(&["node", "ls"]).fails();
}
