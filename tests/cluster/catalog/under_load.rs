//! Runs the example routers on two edge nodes. No request may fail while the backends are scaled
//! and updated, and the file must follow the backends while the only manager is down.

use super::example::Example;
use skep_tests::{Background, Cluster, Node, Task, within};
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const EDGES: [usize; 2] = [0, 1];

/// A server that finishes its requests when it stops. It has no VIP and publishes no port.
const SERVICE: &str = "service create -d --name web --network edge --endpoint-mode dnsrr \
    -l skep.route=shop.lan --replicas 3 --constraint node.role==worker \
    --restart-delay 0s nginx:sample";
/// Keeps wrk from taking the CPU from the agents.
const PACING_SCRIPT: &str = "function delay() return 20 end";

#[test]
fn haproxy_loses_no_request_and_needs_no_manager() {
    follows_the_backends("haproxy");
}

#[test]
fn nginx_loses_no_request_and_needs_no_manager() {
    follows_the_backends("nginx");
}

fn follows_the_backends(proxy: &str) {
    let mut cluster = Cluster::start(1, 2);
    deploy(&cluster, proxy);
    wait_for_backends(&cluster, 3);
    let loads = EDGES.map(|edge| start_load(&cluster[edge]));
    for replicas in [5, 3] {
        run(&cluster[0], &format!("service scale -d web={replicas}"));
        wait_for_backends(&cluster, replicas);
    }
    let old = cluster.tasks("web", "edge");
    run(&cluster[0], "service update -d --force web");
    within(TIMEOUT, "every task is replaced", || {
        let now = cluster.tasks("web", "edge");
        now.iter().all(|task| !old.contains(task)).then_some(())
    });
    let tasks = wait_for_backends(&cluster, 3);
    for load in loads {
        let output = load.interrupt();
        let requests = output.lines().find(|line| line.contains(" requests in "));
        let requests = requests.and_then(|line| line.trim().split(' ').next()?.parse().ok());
        assert!(requests.unwrap_or(0) > 50, "{output}");
        // wrk prints these lines only if there were errors.
        assert!(
            !output.contains("Socket errors") && !output.contains("Non-2xx"),
            "{output}"
        );
    }

    // The edge node's next agent has never heard from a manager.
    cluster[0].power_off();
    cluster[1].kill_agent();
    cluster[1].start_agent();
    let killed = tasks.last().unwrap();
    run(&cluster[killed.node], &format!("kill {}", killed.name));
    let tasks = within(TIMEOUT, "its node restarts the task", || {
        let now = cluster.tasks("web", "edge");
        (now.len() == 3 && !now.contains(killed)).then_some(now)
    });
    wait_for_router(&cluster, 1, &tasks);
    if proxy == "haproxy" {
        // Its template names the tasks, and the new one has the address of the old.
        within(TIMEOUT, "the new task is in the file", || {
            let file = rendered(&cluster, 1)?;
            let is_listed = |task: &Task| file.contains(task.name.rsplit('.').next().unwrap());
            tasks.iter().all(is_listed).then_some(())
        });
    }
    let (lost, left): (Vec<Task>, Vec<Task>) = tasks.into_iter().partition(|it| it.node == 2);
    assert!(!lost.is_empty(), "{left:?}");
    cluster[2].power_off();
    wait_for_router(&cluster, 1, &left);
}

#[track_caller]
fn run(node: &Node, args: &str) {
    node.skep(&args.split_whitespace().collect::<Vec<_>>()).ok();
}

fn deploy(cluster: &Cluster, proxy: &str) {
    cluster.load("nginx");
    let example = Example::prepare(proxy, &cluster[0], &EDGES.map(|edge| &cluster[edge]));
    let stack = example.dir.join("stack.yml");
    cluster[0]
        .docker(&[
            "stack",
            "deploy",
            "-d",
            "-c",
            stack.to_str().unwrap(),
            "edge",
        ])
        .ok();
    run(&cluster[0], SERVICE);
}

/// Returns the config of the router on a node, as its process has it.
fn rendered(cluster: &Cluster, edge: usize) -> Option<String> {
    let routers = cluster.tasks("edge_router", "edge");
    let pid = routers.iter().find(|it| it.node == edge)?.pid;
    fs::read_to_string(format!("/proc/{pid}/root/.skep-configs/0")).ok()
}

fn wait_for_backends(cluster: &Cluster, count: usize) -> Vec<Task> {
    let tasks = cluster.wait_for_addresses("web", "edge", count);
    for edge in EDGES {
        wait_for_router(cluster, edge, &tasks);
    }
    tasks
}

/// Waits until a router's file lists exactly these tasks, and each of them answers through it.
fn wait_for_router(cluster: &Cluster, edge: usize, tasks: &[Task]) {
    let endpoints: BTreeSet<String> = tasks
        .iter()
        .map(|it| format!("{}:80", it.address))
        .collect();
    within(TIMEOUT, &format!("n{edge} lists {endpoints:?}"), || {
        let file = rendered(cluster, edge)?;
        let listed = file.split_whitespace().filter(|word| word.ends_with(":80"));
        (listed.map(str::to_owned).collect::<BTreeSet<_>>() == endpoints).then_some(())
    });
    let url = format!("http://{}/host", cluster[edge].address());
    let curl = ["curl", "-sfm10", "-H", "Host: shop.lan"];
    let args = [&curl[..], &[url.as_str(); 12]].concat();
    let mut silent: BTreeSet<&str> = tasks.iter().map(|it| it.hostname.as_str()).collect();
    within(TIMEOUT, &format!("n{edge} reaches each task"), || {
        let answers = cluster[edge].lan().run(&args).out;
        silent.retain(|host| !answers.contains(host));
        silent.is_empty().then_some(())
    });
}

/// Starts requests from outside the swarm.
fn start_load(edge: &Node) -> Background {
    let script = edge.dir().join("pacing.lua");
    fs::write(&script, PACING_SCRIPT).unwrap();
    let mut wrk = Command::new("nsenter");
    wrk.arg(format!("--net={}", edge.lan().netns_path().display()));
    wrk.args("wrk -t 1 -c 4 -d 900 --timeout 30 -s".split(' '))
        .arg(script);
    wrk.args(["-H", "Host: shop.lan", "-H", "Connection: close"]);
    Background::start(wrk.arg(format!("http://{}/host", edge.address())))
}
