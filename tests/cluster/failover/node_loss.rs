//! Tests the loss of leaders, nodes, links and quorum.

use skep_tests::{Client, Cluster, Node, NodeRow, until, within};
use std::fs;
use std::time::{Duration, Instant};

const NO_LEADER: &str = "The swarm does not have a leader";
/// Time limit from the loss of the leader to a successful write. The target is 1.5 s on dedicated
/// hardware, but here seven agents share two cores with the tests.
const FAILOVER_TIME_LIMIT: Duration = Duration::from_secs(10);
/// Every command that needs a Raft commit or an up-to-date read, except `stack deploy`.
const LEADER_COMMANDS: [&str; 41] = [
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
    let mut cluster = Cluster::start(3, 2);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 5);
    assert_eq!(cluster.wait_for_tasks(0, "s", 5, &[]), [0, 1, 2, 3, 4]);

    kill_leader(&mut cluster);
    stop_leader(&mut cluster);
    lose_worker(&mut cluster);
    lose_leader_node(&mut cluster);
    cut_links(&cluster);
    cut_all_power(&mut cluster);
}

/// Kills the leader's agent with SIGKILL, which does not affect its containers.
fn kill_leader(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let via = (leader + 1) % 3;
    cluster[leader].kill_agent();
    let start = Instant::now();
    within(FAILOVER_TIME_LIMIT, "a write is served", || {
        let args = ["service", "update", "-d", "--label-add", "round=1", "s"];
        (cluster[via].docker(&args).code == 0).then_some(())
    });
    eprintln!("leader killed to a write served: {:?}", start.elapsed());
    assert_ne!(cluster.leader_except(&[leader]), leader);
    cluster[leader].start_agent();
    cluster.wait_for_node(via, leader, "reachable", |node| node.manager == "Reachable");
    assert_eq!(cluster.wait_for_tasks(via, "s", 5, &[]).len(), 5);
}

/// Checks that a leader transfers leadership before it exits on SIGTERM.
fn stop_leader(cluster: &mut Cluster) {
    // The leader waits only one second for the transfer, which may not suffice on a busy machine.
    // Try three times.
    let has_handed_over = (0..3).any(|_| {
        let leader = cluster.leader();
        let before = cluster[leader].log().len();
        cluster[leader].stop_agent();
        let final_log = cluster[leader].log().split_off(before);
        let successor = cluster.leader_except(&[leader]);
        until("the successor logs its leadership", || {
            let log = cluster[successor].log();
            log.contains("this node leads the swarm").then_some(())
        });
        cluster[leader].start_agent();
        cluster.wait_for_node(successor, leader, "reachable", |node| {
            node.manager == "Reachable"
        });
        final_log.contains("the lead is handed over")
    });
    assert!(
        has_handed_over,
        "three leaders left without transferring leadership"
    );
}

/// Powers off a worker. Its tasks must be rescheduled and must not run twice when it returns.
fn lose_worker(cluster: &mut Cluster) {
    let via = cluster.leader();
    cluster[4].power_off();
    let start = Instant::now();
    cluster.wait_for_tasks(via, "s", 5, &[4]);
    eprintln!("node lost to its task elsewhere: {:?}", start.elapsed());
    cluster.wait_for_node(via, 4, "down", |node| node.status == "Down");
    cluster[4].power_on();
    cluster.wait_for_node(via, 4, "ready", |node| node.status == "Ready");
    cluster.wait_no_duplicates(via, "s", 5);
    // A manager reports its own view, and a worker reports the leader's.
    for from in [via, 3] {
        assert_down_then_ready_events(&cluster[from], "n4");
    }
}

/// Checks that events report the node as down and then ready, without duplicates.
fn assert_down_then_ready_events(observer: &Node, node: &str) {
    let filter = format!("node={node}");
    let format = "{{index .Actor.Attributes \"state.new\"}}";
    let args = ["events", "--since", "1h", "--until", "0s"];
    let rest = ["--filter", &filter, "--format", format];
    until("events report the node down, then ready", || {
        let output = observer.docker(&[&args[..], &rest].concat());
        let states = output.lines();
        let has_duplicate = states.windows(2).any(|two| two[0] == two[1]);
        assert!(!has_duplicate, "once: {output}");
        states.ends_with(&["down", "ready"]).then_some(())
    });
}

fn lose_leader_node(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let via = (leader + 1) % 3;
    cluster[leader].power_off();
    cluster.leader_except(&[leader]);
    cluster.wait_for_tasks(via, "s", 5, &[leader]);
    cluster[leader].power_on();
    cluster.wait_for_node(via, leader, "back", |node| {
        node.is_reachable() && node.status == "Ready"
    });
    cluster.wait_no_duplicates(via, "s", 5);
}

/// Cuts a link between the leader and a worker in each direction. Writes must still succeed, and no
/// task may run twice after the link is restored.
fn cut_links(cluster: &Cluster) {
    let leader = cluster.leader();
    for worker in [3, 4] {
        if worker == 3 {
            cluster[worker].drop_packets_from(&cluster[leader]);
        } else {
            cluster[leader].drop_packets_from(&cluster[worker]);
        }
        // Other nodes still reach both, so writes succeed from any node.
        cluster.write_label((leader + 1) % 3, "s", "cut");
        let isolated = if worker == 3 { worker } else { leader };
        cluster[isolated].accept_all_packets();
        cluster.wait_for_node(leader, worker, "ready", |node| node.status == "Ready");
    }
    cluster.wait_no_duplicates(leader, "s", 5);
}

/// Cuts power to all five nodes at once. Every acknowledged write must survive.
fn cut_all_power(cluster: &mut Cluster) {
    cluster.power_cut();
    let leader = cluster.leader();
    cluster.wait_for_tasks(leader, "s", 5, &[]);
    let labels = cluster[leader].docker(&["service", "inspect", "-f", "{{.Spec.Labels}}", "s"]);
    assert_eq!(labels.ok(), "map[cut:1 round:1]");
    cluster.wait_no_duplicates(leader, "s", 5);
}

#[test]
fn tasks_keep_running_without_quorum() {
    let mut cluster = Cluster::start(3, 1);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 4);
    cluster.wait_for_tasks(0, "s", 4, &[]);
    cluster[1].kill_agent();
    cluster[2].kill_agent();
    until("the rest notices", || {
        let output = cluster[0].docker(&["service", "ls"]);
        (output.code != 0 && output.err.contains(NO_LEADER)).then_some(())
    });
    cluster[0]
        .docker(&["service", "scale", "-d", "s=9"])
        .fails_with(NO_LEADER);
    cluster[3].docker(&["node", "ls"]).fails_with(NO_LEADER);
    assert_eq!(
        cluster.container_count(0, "s"),
        1,
        "local requests are still served"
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
        (cluster.container_count(3, "s") == 1).then_some(())
    });
    for number in 0..3 {
        cluster[number].start_agent();
    }
    cluster.leader();
    cluster[3].docker(&["service", "scale", "-d", "s=6"]).ok();
    cluster.wait_for_tasks(0, "s", 6, &[]);

    force_new_cluster(&mut cluster);
}

/// Recovers from the permanent loss of quorum with `--force-new-cluster`.
fn force_new_cluster(cluster: &mut Cluster) {
    cluster[1].power_off();
    cluster[2].power_off();
    let address = cluster[0].address().to_string();
    let args = [
        "swarm",
        "init",
        "--force-new-cluster",
        "--advertise-addr",
        &address,
    ];
    cluster[0].docker(&args).ok();
    assert_eq!(cluster.leader(), 0);
    cluster.wait_for_tasks(0, "s", 6, &[1, 2]);
    // The former managers become workers, even if they return together and used to form a majority.
    // They can be promoted again.
    for number in [1, 2] {
        cluster[number].power_on();
    }
    for number in [1, 2] {
        cluster.wait_for_node(0, number, "a worker", |node| {
            node.status == "Ready" && node.manager.is_empty()
        });
    }
    cluster.wait_no_duplicates(0, "s", 6);
    cluster[0].docker(&["node", "promote", "n1", "n2"]).ok();
    for number in [1, 2] {
        cluster.wait_for_node(number, number, "a Raft member", NodeRow::is_reachable);
    }
}

#[test]
fn one_of_two_managers_keeps_its_tasks_and_reports_no_leader() {
    let mut cluster = Cluster::start(2, 0);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 4);
    assert_eq!(cluster.wait_for_tasks(0, "s", 4, &[]), [0, 0, 1, 1]);
    let create = ["network", "create", "-d", "overlay", "there"];
    cluster[0].docker(&create).ok();
    cluster[1].power_off();
    until("the rest notices", || {
        let output = cluster[0].docker(&["service", "ls"]);
        (output.code != 0 && output.err.contains(NO_LEADER)).then_some(())
    });
    assert_no_leader_errors(&cluster[0]);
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
    cluster.wait_for_tasks(0, "s", 6, &[]);
    cluster.wait_no_duplicates(0, "s", 6);
}

/// Checks that all commands that need a leader fail. They run in parallel because each waits
/// several seconds for one.
fn assert_no_leader_errors(node: &Node) {
    let file = node.dir().join("stack.yml");
    fs::write(&file, STACK).expect("a file can be written");
    let deploy = format!("stack deploy -c {} x", file.display());
    let check = |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        // The docker client lacks these commands.
        let client = match args[..] {
            [_, "prune" | "prefetch", ..] | [.., "--autopilot", _] => Client::Skep,
            _ => Client::Docker,
        };
        let output = node.client(client, &args);
        let is_refused = output.code != 0 && output.err.contains(NO_LEADER);
        assert!(is_refused, "{line}: {output}");
    };
    std::thread::scope(|scope| {
        for line in LEADER_COMMANDS.into_iter().chain([&*deploy]) {
            scope.spawn(move || check(line));
        }
    });
}

#[test]
fn drained_and_removed_nodes_get_no_tasks() {
    let cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 6);
    assert_eq!(cluster.wait_for_tasks(0, "s", 6, &[]), [0, 0, 1, 1, 2, 2]);
    cluster[0]
        .docker(&["node", "update", "--availability", "drain", "n1"])
        .ok();
    cluster.wait_for_tasks(0, "s", 6, &[1]);
    until("it is empty", || {
        (cluster.container_count(1, "s") == 0).then_some(())
    });
    // Remove a running node. The swarm must stop serving it.
    cluster[0].docker(&["node", "rm", "--force", "n2"]).ok();
    cluster[0]
        .docker(&["node", "update", "--availability", "active", "n1"])
        .ok();
    cluster.wait_for_tasks(0, "s", 6, &[2]);
    cluster[2].docker(&["node", "ls"]).fails();
}
