//! Tests task placement with Docker's flags, from agent configuration to running containers, and
//! the automatic choice of managers.

use crate::beyond::{self, Radio};
use skep_tests::{Board, Client, Cluster, Node, until, within};
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for autopilot, which promotes one node at a time and only after a minute of uptime.
const PILOTING: Duration = Duration::from_secs(180);
/// Timeout from the loss of an agent until its fenced task runs on another node. This normally
/// takes about 14 s.
const FENCING: Duration = Duration::from_secs(60);
/// The error of a task that cannot be scheduled.
const NOWHERE: &str = "no suitable node";

/// Starts a manager (node 0) and two workers, each with the engine label `place`. Node 2 also has
/// the generic resource `radio=2`, a radio device and the label `disk=ssd`.
fn cluster() -> (Cluster, Radio) {
    let mut cluster = Cluster::apart(3);
    let mut plugged = None;
    for number in 0..3 {
        let place = format!("place=p{number}");
        let mut flags = vec!["--label", &place];
        if number == 2 {
            flags.extend(["--node-generic-resource", "radio=2"]);
        }
        let board = &mut cluster[number];
        board.stop_agent();
        board.flags(&flags);
        if number == 2 {
            plugged = Some(Radio::plug_into(board));
        }
        board.start_agent();
    }
    cluster.init();
    for number in [1, 2] {
        cluster.join(number, "worker").ok();
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.load("busybox");
    cluster[0]
        .docker(&["node", "update", "--label-add", "disk=ssd", "n2"])
        .ok();
    (cluster, plugged.expect("the last board has it"))
}

#[test]
fn placement_rules_apply_and_autopilot_picks_managers() {
    let (mut cluster, radio) = cluster();
    let pilot = ["swarm", "update", "--autopilot", "3"];
    cluster[0].client(Client::Skep, &pilot).ok();
    constraints_are_kept(&cluster);
    tasks_are_spread_and_limited(&cluster);
    what_does_not_fit_waits_and_says_why(&cluster);
    beyond::story(&cluster, &radio);
    a_fenced_task_has_its_token(&cluster);
    balance_is_kept_where_it_is_asked_for(&cluster);
    managers_are_piloted(&cluster);
    who_is_gone_is_pruned(&mut cluster);
}

pub(crate) fn create(board: &Board, name: &str, replicas: usize, flags: &[&str]) {
    let replicas = replicas.to_string();
    let head = ["service", "create", "-d", "--name", name, "--replicas"];
    let rest = ["--stop-signal", "KILL", "--restart-delay", "0s"];
    let words = [&head[..], &[&*replicas], &rest, flags].concat();
    let command = ["busybox", "sleep", "1d"];
    board.docker(&[&words[..], &command].concat()).ok();
}

/// Creates a service, returns the nodes of its tasks and removes it.
fn homes(cluster: &Cluster, replicas: usize, flags: &[&str]) -> Vec<usize> {
    create(&cluster[0], "x", replicas, flags);
    let homes = cluster.settled(0, "x", replicas, &[]);
    cluster[0].docker(&["service", "rm", "x"]).ok();
    homes
}

fn constraints_are_kept(cluster: &Cluster) {
    let id = format!("node.id=={}", cluster.id_of(1));
    let info = cluster[0].info("{{.OSType}} {{.Architecture}}");
    let (os, arch) = info.split_once(' ').expect("two words");
    let (os, arch) = (
        format!("node.platform.os=={os}"),
        format!("node.platform.arch=={arch}"),
    );
    let cases: [(&[&str], &[usize]); 7] = [
        (&[&id], &[1]),
        (&["node.hostname!=n1", "node.role==worker"], &[2]),
        (&["node.role!=worker"], &[0]),
        (&["node.labels.disk==ssd"], &[2]),
        (&["node.labels.disk!=ssd", "node.hostname!=n0"], &[1]),
        (&["engine.labels.place==p1"], &[1]),
        (
            &[&os, &arch, "engine.labels.place!=p0", "node.id!=x"],
            &[1, 2],
        ),
    ];
    for (rules, wanted) in cases {
        let flags: Vec<&str> = rules.iter().flat_map(|of| ["--constraint", *of]).collect();
        let mut homes = homes(cluster, 4, &flags);
        homes.dedup();
        assert_eq!(homes, wanted, "{rules:?}");
    }
}

fn tasks_are_spread_and_limited(cluster: &Cluster) {
    let spread = ["--placement-pref", "spread=node.labels.disk"];
    assert_eq!(homes(cluster, 4, &spread), [0, 1, 2, 2]);
    let engine = ["--placement-pref", "spread=engine.labels.place"];
    assert_eq!(homes(cluster, 3, &engine), [0, 1, 2]);
    let limit = ["--replicas-max-per-node", "1"];
    assert_eq!(homes(cluster, 3, &limit), [0, 1, 2]);
    let radio = ["--generic-resource", "radio=1"];
    assert_eq!(homes(cluster, 2, &radio), [2, 2]);
}

/// Checks that pending tasks report the reason and start once it is resolved.
fn what_does_not_fit_waits_and_says_why(cluster: &Cluster) {
    let cases: [(&[&str], usize, &str); 4] = [
        (
            &["--constraint", "node.labels.disk==none"],
            0,
            "scheduling constraints not satisfied on 3 nodes",
        ),
        (
            &["--generic-resource", "radio=1"],
            2,
            "insufficient resources on 3 nodes",
        ),
        (
            &["--replicas-max-per-node", "1"],
            3,
            "max replicas per node limit exceed on 3 nodes",
        ),
        (
            &["--publish", "mode=host,target=80,published=8099"],
            3,
            "host-mode port already in use on 3 nodes",
        ),
    ];
    for (flags, runs, why) in cases {
        create(&cluster[0], "x", runs + 1, flags);
        cluster.settled(0, "x", runs, &[]);
        until(&format!("one of {flags:?} says why it waits"), || {
            let format = ["--no-trunc", "--format", "{{.CurrentState}} {{.Error}}"];
            let told = cluster[1].docker(&[&["service", "ps", "x"][..], &format].concat());
            let lines = told.lines();
            let mut waiting = lines.iter().filter(|line| line.starts_with("Pending"));
            let is_told = waiting.any(|line| line.contains(NOWHERE) && line.contains(why));
            is_told.then_some(())
        });
        cluster[0].docker(&["service", "rm", "x"]).ok();
    }
    create(
        &cluster[0],
        "x",
        1,
        &["--constraint", "node.labels.disk==none"],
    );
    cluster[0]
        .docker(&["node", "update", "--label-add", "disk=none", "n1"])
        .ok();
    assert_eq!(cluster.settled(0, "x", 1, &[]), [1]);
    let ps = ["node", "ps", "n1", "--filter", "desired-state=running"];
    let told = cluster[2].docker(&[&ps[..], &["--format", "{{.Name}}"]].concat());
    assert_eq!(told.ok(), "x.1");
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// Checks that a fenced task gets a fencing token, and that its successor gets a larger one.
fn a_fenced_task_has_its_token(cluster: &Cluster) {
    let flags = ["--label", "skep.fence=true", "--constraint"];
    let there = ["node.hostname==n1"];
    create(&cluster[0], "x", 1, &[&flags[..], &there].concat());
    let token = |more_than: u64| {
        until("a container has a token", || {
            let containers = cluster[1].docker(&["ps", "-q", "--no-trunc"]);
            let all = containers.lines();
            let [only] = all[..] else { return None };
            let inside = cluster[1].docker(&["exec", only, "env"]);
            let lines = inside.lines();
            let mut found = lines.iter().filter_map(|of| of.strip_prefix("SKEP_FENCE="));
            let token = found.next()?.parse::<u64>().ok();
            token.filter(|token| *token > more_than)
        })
    };
    let first = token(0);
    let again = ["service", "update", "-d", "--force", "x"];
    cluster[0].docker(&again).ok();
    token(first);
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// With the agent dead, only the shim can stop the task.
#[test]
fn a_fenced_task_without_an_agent_ends_before_its_successor_runs() {
    let mut cluster = Cluster::of(1, 2);
    cluster.load("busybox");
    let flags = ["--label", "skep.fence=true", "--constraint"];
    let there = ["node.role==worker"];
    create(&cluster[0], "x", 1, &[&flags[..], &there].concat());
    let home = cluster.settled(0, "x", 1, &[])[0];
    let other = 3 - home;
    let container = cluster[home].docker(&["ps", "-q"]).ok().to_owned();
    let pid = cluster[home].pid_of(&container);
    let process = PathBuf::from(format!("/proc/{pid}"));
    cluster[home].kill_agent();
    assert!(process.exists(), "it outlives its agent");
    within(FENCING, "it runs on the other board", || {
        let runs_there = cluster.live_on(other, "x") == 1;
        assert!(!runs_there || !process.exists(), "it runs twice");
        runs_there.then_some(())
    });
    cluster[home].start_agent();
    cluster.sees(0, home, "ready", |node| node.status == "Ready");
    cluster.no_doubles(0, "x", 1);
}

/// Checks that only services with `skep.rebalance` move tasks to a node that becomes available.
fn balance_is_kept_where_it_is_asked_for(cluster: &Cluster) {
    let set = |to: &str| {
        let words = ["node", "update", "--availability", to, "n2"];
        cluster[0].docker(&words).ok();
    };
    set("drain");
    create(&cluster[0], "asks", 4, &["--label", "skep.rebalance=true"]);
    create(&cluster[0], "x", 4, &[]);
    for name in ["asks", "x"] {
        assert_eq!(cluster.settled(0, name, 4, &[2]), [0, 0, 1, 1]);
    }
    set("active");
    within(PILOTING, "the new one has its share", || {
        (cluster.homes_from(0, "asks").contains(&2)).then_some(())
    });
    assert_eq!(cluster.settled(0, "x", 4, &[2]), [0, 0, 1, 1]);
    cluster[0].docker(&["service", "rm", "asks", "x"]).ok();
}

fn managers_are_piloted(cluster: &Cluster) {
    let managers = |count: usize| {
        within(PILOTING, &format!("{count} manage"), || {
            let nodes = cluster.nodes()?;
            let managers = nodes.iter().filter(|node| node.is_reachable());
            (managers.count() == count).then_some(())
        });
    };
    managers(3);
    let fewer = ["swarm", "update", "--autopilot", "1"];
    cluster[0].client(Client::Skep, &fewer).ok();
    managers(1);
}

fn who_is_gone_is_pruned(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let gone = (leader + 1) % 3;
    let stays = (leader + 2) % 3;
    cluster[gone].power_off();
    let is_gone = |node: &Node| node.status == "Down" && node.manager.is_empty();
    cluster.sees(stays, gone, "down", is_gone);
    let id = cluster.nodes().and_then(|nodes| {
        let mut rows = nodes.into_iter();
        let row = rows.find(|node| node.hostname == cluster[gone].hostname());
        row.map(|node| node.id)
    });
    let told = cluster[stays].client(Client::Skep, &["node", "prune", "--force"]);
    let id = id.expect("it is in the list");
    assert_eq!(told.ok(), format!("Deleted Nodes:\n{id}"));
    let nodes = cluster.nodes_from(leader).expect("told");
    let names: Vec<&str> = nodes.iter().map(|node| &*node.hostname).collect();
    assert_eq!(names.len(), 2, "{names:?}");
    assert!(!names.contains(&cluster[gone].hostname()));
}
