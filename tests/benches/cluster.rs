//! Compares skep with Docker Swarm on five nodes in namespaces, three of them managers. Measures
//! recovery times after failures, and resource use while idle.

use crate::api::Api;
use crate::memory::{pss, ticks, written};
use crate::report::{Budget, Report, median};
use serde_json::{Value, json};
use skep_tests::{Board, Cluster, Peer, Peers};
use std::ops::IndexMut;
use std::time::{Duration, Instant, SystemTime};

const MANAGERS: usize = 3;
const WORKERS: usize = 2;
/// Length of the idle measurement. Long enough for every timer to fire.
const IDLE: Duration = Duration::from_secs(30);
/// Number of times that the leader is killed.
const FAILOVERS: usize = 3;
/// Timeout for one write attempt, after which the next manager is tried.
const WRITE_PATIENCE: Duration = Duration::from_millis(400);
const REPLICAS: u64 = 50;
/// Kernel clock ticks per second, the unit of /proc/PID/stat.
const TICKS: f64 = 100.0;

/// A skep or Docker node.
trait Node {
    fn api(&self) -> Api;
    /// Returns the PIDs of the node's own processes, excluding containers.
    fn pids(&self) -> Vec<u32>;
    fn kill(&mut self);
    fn start(&mut self);
    fn power_off(&mut self);
    /// Returns the bytes sent on the node's network interface.
    fn sent_bytes(&self) -> u64;
    /// Returns the number of files in the data directory modified after `since`.
    fn written_since(&self, since: SystemTime) -> usize;
}

/// Implements `Node`. The two node types differ only in how their processes are listed, killed and
/// started.
macro_rules! node {
    ($make:ty, $pids:expr, $kill:ident, $start:ident) => {
        impl Node for $make {
            fn api(&self) -> Api {
                Api::at(self.socket())
            }
            fn pids(&self) -> Vec<u32> {
                $pids(self)
            }
            fn kill(&mut self) {
                self.$kill();
            }
            fn start(&mut self) {
                self.$start();
            }
            fn power_off(&mut self) {
                <$make>::power_off(self);
            }
            fn sent_bytes(&self) -> u64 {
                <$make>::sent_bytes(self)
            }
            fn written_since(&self, since: SystemTime) -> usize {
                skep_tests::written_since(&self.data(), since)
            }
        }
    };
}
node!(
    Board,
    |of: &Board| vec![of.agent_pid()],
    kill_agent,
    start_agent
);
node!(Peer, Peer::pids, kill, start_again);

/// A five-node skep or Docker cluster.
trait Side: IndexMut<usize, Output: Node> {}
impl<T: IndexMut<usize, Output: Node>> Side for T {}

/// The measurements of one cluster.
#[derive(Default)]
struct Figures {
    sent_bytes: f64,
    cpu: f64,
    written_bytes: f64,
    files: f64,
    manager_pss: f64,
    worker_pss: f64,
    failover: Duration,
    scaled: Duration,
    replaced: Duration,
}

pub(crate) fn measure(report: &mut Report) {
    let mut cluster = Cluster::of(MANAGERS, WORKERS);
    cluster.load("busybox");
    let ours = figures(&mut cluster);
    drop(cluster);
    let mut peers = Peers::of(MANAGERS, WORKERS);
    peers.load("busybox");
    let theirs = figures(&mut peers);
    drop(peers);
    idle_rows(report, &ours, &theirs);
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let rows = [
        (
            "leader killed -> writes served",
            ours.failover,
            theirs.failover,
            Budget::AtMost(1500.0),
        ),
        (
            "1 -> 50 replicas over five nodes",
            ours.scaled,
            theirs.scaled,
            Budget::None,
        ),
        (
            "node lost -> its tasks elsewhere",
            ours.replaced,
            theirs.replaced,
            Budget::AtMost(6000.0),
        ),
    ];
    for (what, ours, theirs, budget) in rows {
        report.row(what, "ms", ms(ours), Some(ms(theirs)), budget);
    }
}

/// Reports the resource use while idle.
fn idle_rows(report: &mut Report, ours: &Figures, theirs: &Figures) {
    let mut row = |what: &str, unit: &str, of: fn(&Figures) -> f64, budget| {
        report.row(what, unit, of(ours), Some(of(theirs)), budget);
    };
    row(
        "sent while idle, each node",
        "B/s",
        |of| of.sent_bytes,
        Budget::AtMost(1000.0),
    );
    row(
        "idle CPU, each node",
        "% of a core",
        |of| of.cpu,
        Budget::AtMost(0.2),
    );
    row(
        "written while idle, each node",
        "B/s",
        |of| of.written_bytes,
        Budget::AtMost(0.0),
    );
    row(
        "files written in 30 idle seconds",
        "files",
        |of| of.files,
        Budget::AtMost(0.0),
    );
    row(
        "manager of five, idle",
        "MiB PSS",
        |of| of.manager_pss,
        Budget::AtMost(8.0),
    );
    row(
        "worker of five, idle",
        "MiB PSS",
        |of| of.worker_pss,
        Budget::AtMost(5.0),
    );
}

fn figures(side: &mut impl Side) -> Figures {
    let mut figures = Figures::default();
    let api = side[0].api();
    api.create_service("x", 5);
    api.until("five run", |api| api.running("x").len() == 5);
    std::thread::sleep(Duration::from_secs(5));
    idle(side, &mut figures);

    let start = Instant::now();
    api.scale("x", REPLICAS);
    api.until("all run", |api| api.running("x").len() as u64 == REPLICAS);
    figures.scaled = start.elapsed();
    api.scale("x", 10);
    api.until("ten run", |api| api.running("x").len() == 10);

    figures.failover = failover(side);

    let lost = MANAGERS + WORKERS - 1;
    let id = node_id(&side[lost].api());
    let survivor = side[0].api();
    let before = running_but(&survivor, &id);
    assert!(before < 10, "the node that is to be lost runs nothing");
    let start = Instant::now();
    side[lost].power_off();
    survivor.until("ten run elsewhere", |api| running_but(api, &id) == 10);
    figures.replaced = start.elapsed();
    figures
}

fn idle(side: &impl Side, figures: &mut Figures) {
    let all = 0..MANAGERS + WORKERS;
    let wire = || {
        all.clone()
            .map(|number| side[number].sent_bytes())
            .sum::<u64>() as f64
    };
    let of_all = |figure: fn(u32) -> f64| {
        let pids = all.clone().flat_map(|number| side[number].pids());
        pids.map(figure).sum::<f64>()
    };
    let (wire_before, since) = (wire(), SystemTime::now());
    let (used_before, written_before) = (of_all(ticks), of_all(written));
    std::thread::sleep(IDLE);
    let each = IDLE.as_secs_f64() * all.len() as f64;
    figures.sent_bytes = (wire() - wire_before) / each;
    figures.cpu = (of_all(ticks) - used_before) / TICKS / each * 100.0;
    figures.written_bytes = (of_all(written) - written_before) / each;
    let files = all.clone().map(|number| side[number].written_since(since));
    figures.files = files.sum::<usize>() as f64;
    let memory = |number: usize| side[number].pids().into_iter().map(pss).sum::<f64>();
    figures.manager_pss = (0..MANAGERS).map(memory).sum::<f64>() / MANAGERS as f64;
    figures.worker_pss = (MANAGERS..all.end).map(memory).sum::<f64>() / WORKERS as f64;
}

/// Returns the median time from killing the leader's process until another manager accepts a write.
fn failover(side: &mut impl Side) -> Duration {
    let mut times = vec![];
    for round in 0..FAILOVERS {
        let leader = leader(side);
        let others: Vec<usize> = (0..MANAGERS).filter(|number| *number != leader).collect();
        let start = Instant::now();
        side[leader].kill();
        let mut attempt = 0;
        loop {
            let asked = side[others[attempt % others.len()]].api();
            let body = json!({
                "Name": format!("f{round}-{attempt}"),
                "TaskTemplate": {"ContainerSpec": {"Image": "busybox:latest"}},
                "Mode": {"Replicated": {"Replicas": 0}},
            });
            if asked.try_call("POST", "/v1.41/services/create", &body, WRITE_PATIENCE) {
                break;
            }
            attempt += 1;
            assert!(start.elapsed() < Duration::from_secs(120), "nobody leads");
        }
        times.push(start.elapsed());
        side[leader].start();
        let back = side[leader].api();
        back.until("all managers are back", |_| {
            let nodes = side[others[0]].api().call("GET", "/v1.41/nodes", None);
            let nodes = nodes.as_array().cloned().unwrap_or_default();
            let reachable = |node: &&Value| node["ManagerStatus"]["Reachability"] == "reachable";
            let ready = |node: &&Value| node["Status"]["State"] == "ready";
            nodes.iter().filter(reachable).filter(ready).count() == MANAGERS
        });
        std::thread::sleep(Duration::from_secs(2));
    }
    median(times)
}

fn leader(side: &impl Side) -> usize {
    let of = |number: &usize| {
        let api = side[*number].api();
        let node = api.call("GET", &format!("/v1.41/nodes/{}", node_id(&api)), None);
        node["ManagerStatus"]["Leader"] == true
    };
    (0..MANAGERS).find(of).expect("somebody leads")
}

fn node_id(api: &Api) -> String {
    let info = api.call("GET", "/v1.41/info", None);
    info["Swarm"]["NodeID"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Counts the running tasks on nodes other than `node`.
fn running_but(api: &Api, node: &str) -> usize {
    let tasks = api.tasks("x");
    let elsewhere = tasks.iter().filter(|task| task["NodeID"] != node);
    elsewhere
        .filter(|task| task["Status"]["State"] == "running")
        .count()
}
