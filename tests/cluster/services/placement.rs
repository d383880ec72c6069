//! Tests task placement with Docker's flags, from agent configuration to running containers, and
//! the automatic choice of managers.

use super::extensions::{self, FakeDevice};
use skep_tests::{Client, Cluster, Node, NodeRow, until, within};
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for autopilot, which promotes one node at a time and only after a minute of uptime.
const AUTOPILOT_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout from the loss of an agent until its fenced task runs on another node. This normally
/// takes about 14 s.
const FENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The error of a task that cannot be scheduled.
const NO_SUITABLE_NODE: &str = "no suitable node";

/// Starts a manager (node 0) and two workers, each with the engine label `label`. Node 2 also has
/// the generic resource `radio=2`, a radio device and the label `disk=ssd`.
fn start_cluster() -> (Cluster, FakeDevice) {
    let mut cluster = Cluster::unjoined(3);
    let mut device = None;
    for number in 0..3 {
        let label = format!("place=p{number}");
        let mut flags = vec!["--label", &label];
        if number == 2 {
            flags.extend(["--node-generic-resource", "radio=2"]);
        }
        let agent = &mut cluster[number];
        agent.stop_agent();
        agent.set_flags(&flags);
        if number == 2 {
            device = Some(FakeDevice::plug_into(agent));
        }
        agent.start_agent();
    }
    cluster.init();
    for number in [1, 2] {
        cluster.join(number, "worker").ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster.load("busybox");
    cluster[0]
        .docker(&["node", "update", "--label-add", "disk=ssd", "n2"])
        .ok();
    (cluster, device.expect("the last node has the device"))
}

#[test]
fn placement_rules_apply_and_autopilot_picks_managers() {
    let (mut cluster, radio) = start_cluster();
    let autopilot = ["swarm", "update", "--autopilot", "3"];
    cluster[0].client(Client::Skep, &autopilot).ok();
    check_constraints(&cluster);
    check_spread_and_limits(&cluster);
    check_pending_reasons(&cluster);
    extensions::run_scenarios(&cluster, &radio);
    check_fencing_token(&cluster);
    check_rebalance(&cluster);
    check_autopilot(&cluster);
    check_node_prune(&mut cluster);
}

pub(crate) fn create_service(node: &Node, name: &str, replicas: usize, flags: &[&str]) {
    let replicas = replicas.to_string();
    let head = ["service", "create", "-d", "--name", name, "--replicas"];
    let rest = ["--stop-signal", "KILL", "--restart-delay", "0s"];
    let args = [&head[..], &[&*replicas], &rest, flags].concat();
    let command = ["busybox", "sleep", "1d"];
    node.docker(&[&args[..], &command].concat()).ok();
}

/// Creates a service, returns the nodes of its tasks and removes it.
fn placement_of(cluster: &Cluster, replicas: usize, flags: &[&str]) -> Vec<usize> {
    create_service(&cluster[0], "x", replicas, flags);
    let placement = cluster.wait_for_tasks(0, "x", replicas, &[]);
    cluster[0].docker(&["service", "rm", "x"]).ok();
    placement
}

fn check_constraints(cluster: &Cluster) {
    let id = format!("node.id=={}", cluster.id_of(1));
    let info = cluster[0].info("{{.OSType}} {{.Architecture}}");
    let (os, arch) = info.split_once(' ').expect("two words");
    let os = format!("node.platform.os=={os}");
    let arch = format!("node.platform.arch=={arch}");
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
    for (rules, expected) in cases {
        let flags: Vec<&str> = rules
            .iter()
            .flat_map(|item| ["--constraint", *item])
            .collect();
        let mut placement = placement_of(cluster, 4, &flags);
        placement.dedup();
        assert_eq!(placement, expected, "{rules:?}");
    }
}

fn check_spread_and_limits(cluster: &Cluster) {
    let spread = ["--placement-pref", "spread=node.labels.disk"];
    assert_eq!(placement_of(cluster, 4, &spread), [0, 1, 2, 2]);
    let engine = ["--placement-pref", "spread=engine.labels.place"];
    assert_eq!(placement_of(cluster, 3, &engine), [0, 1, 2]);
    let limit = ["--replicas-max-per-node", "1"];
    assert_eq!(placement_of(cluster, 3, &limit), [0, 1, 2]);
    let radio = ["--generic-resource", "radio=1"];
    assert_eq!(placement_of(cluster, 2, &radio), [2, 2]);
}

/// Checks that pending tasks report the reason and start once it is resolved.
fn check_pending_reasons(cluster: &Cluster) {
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
    for (flags, runs, reason) in cases {
        create_service(&cluster[0], "x", runs + 1, flags);
        cluster.wait_for_tasks(0, "x", runs, &[]);
        until(&format!("one of {flags:?} says why it waits"), || {
            let format = ["--no-trunc", "--format", "{{.CurrentState}} {{.Error}}"];
            let output = cluster[1].docker(&[&["service", "ps", "x"][..], &format].concat());
            let lines = output.lines();
            let mut waiting = lines.iter().filter(|line| line.starts_with("Pending"));
            let has_reason =
                waiting.any(|line| line.contains(NO_SUITABLE_NODE) && line.contains(reason));
            has_reason.then_some(())
        });
        cluster[0].docker(&["service", "rm", "x"]).ok();
    }
    create_service(
        &cluster[0],
        "x",
        1,
        &["--constraint", "node.labels.disk==none"],
    );
    cluster[0]
        .docker(&["node", "update", "--label-add", "disk=none", "n1"])
        .ok();
    assert_eq!(cluster.wait_for_tasks(0, "x", 1, &[]), [1]);
    let ps = ["node", "ps", "n1", "--filter", "desired-state=running"];
    let output = cluster[2].docker(&[&ps[..], &["--format", "{{.Name}}"]].concat());
    assert_eq!(output.ok(), "x.1");
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// Checks that a fenced task gets a fencing token, and that its successor gets a larger one.
fn check_fencing_token(cluster: &Cluster) {
    let flags = ["--label", "skep.fence=true", "--constraint"];
    let constraint = ["node.hostname==n1"];
    create_service(&cluster[0], "x", 1, &[&flags[..], &constraint].concat());
    let token = |more_than: u64| {
        until("a container has a token", || {
            let containers = cluster[1].docker(&["ps", "-q", "--no-trunc"]);
            let all = containers.lines();
            let [only] = all[..] else { return None };
            let inside = cluster[1].docker(&["exec", only, "env"]);
            let lines = inside.lines();
            let mut found = lines
                .iter()
                .filter_map(|item| item.strip_prefix("SKEP_FENCE="));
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
    let mut cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    let flags = ["--label", "skep.fence=true", "--constraint"];
    let constraint = ["node.role==worker"];
    create_service(&cluster[0], "x", 1, &[&flags[..], &constraint].concat());
    let task_node = cluster.wait_for_tasks(0, "x", 1, &[])[0];
    let other = 3 - task_node;
    let container = cluster[task_node].docker(&["ps", "-q"]).ok().to_owned();
    let pid = cluster[task_node].pid_of(&container);
    let process = PathBuf::from(format!("/proc/{pid}"));
    cluster[task_node].kill_agent();
    assert!(process.exists(), "it outlives its agent");
    within(FENCE_TIMEOUT, "it runs on the other node", || {
        let runs_there = cluster.container_count(other, "x") == 1;
        assert!(!runs_there || !process.exists(), "it runs twice");
        runs_there.then_some(())
    });
    cluster[task_node].start_agent();
    cluster.wait_for_node(0, task_node, "ready", |node| node.status == "Ready");
    cluster.wait_no_duplicates(0, "x", 1);
}

/// Checks that only services with `skep.rebalance` move tasks to a node that becomes available.
fn check_rebalance(cluster: &Cluster) {
    let set = |to: &str| {
        let args = ["node", "update", "--availability", to, "n2"];
        cluster[0].docker(&args).ok();
    };
    set("drain");
    create_service(&cluster[0], "asks", 4, &["--label", "skep.rebalance=true"]);
    create_service(&cluster[0], "x", 4, &[]);
    for name in ["asks", "x"] {
        assert_eq!(cluster.wait_for_tasks(0, name, 4, &[2]), [0, 0, 1, 1]);
    }
    set("active");
    within(AUTOPILOT_TIMEOUT, "the new one has its share", || {
        (cluster.task_nodes(0, "asks").contains(&2)).then_some(())
    });
    assert_eq!(cluster.wait_for_tasks(0, "x", 4, &[2]), [0, 0, 1, 1]);
    cluster[0].docker(&["service", "rm", "asks", "x"]).ok();
}

fn check_autopilot(cluster: &Cluster) {
    let managers = |count: usize| {
        within(
            AUTOPILOT_TIMEOUT,
            &format!("there are {count} managers"),
            || {
                let nodes = cluster.node_ls()?;
                let managers = nodes.iter().filter(|node| node.is_reachable());
                (managers.count() == count).then_some(())
            },
        );
    };
    managers(3);
    let fewer = ["swarm", "update", "--autopilot", "1"];
    cluster[0].client(Client::Skep, &fewer).ok();
    managers(1);
}

fn check_node_prune(cluster: &mut Cluster) {
    let leader = cluster.leader();
    let gone = (leader + 1) % 3;
    let stays = (leader + 2) % 3;
    cluster[gone].power_off();
    let is_gone = |node: &NodeRow| node.status == "Down" && node.manager.is_empty();
    cluster.wait_for_node(stays, gone, "down", is_gone);
    let id = cluster.node_ls().and_then(|nodes| {
        let mut rows = nodes.into_iter();
        let row = rows.find(|node| node.hostname == cluster[gone].hostname());
        row.map(|node| node.id)
    });
    let output = cluster[stays].client(Client::Skep, &["node", "prune", "--force"]);
    let id = id.expect("it is in the list");
    assert_eq!(output.ok(), format!("Deleted Nodes:\n{id}"));
    let nodes = cluster.node_ls_from(leader).expect("told");
    let names: Vec<&str> = nodes.iter().map(|node| &*node.hostname).collect();
    assert_eq!(names.len(), 2, "{names:?}");
    assert!(!names.contains(&cluster[gone].hostname()));
}
