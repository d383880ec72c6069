//! Compares skep with Docker Swarm on five nodes in namespaces, three of them managers. Measures
//! recovery times after failures, and resource use while idle.

use crate::api::ApiClient;
use crate::memory::{bytes_written, cpu_ticks, pss};
use crate::report::{Budget, Report, median};
use serde_json::{Value, json};
use skep_tests::{Cluster, DockerSwarm, Dockerd, Node};
use std::ops::IndexMut;
use std::time::{Duration, Instant, SystemTime};

const MANAGERS: usize = 3;
const WORKERS: usize = 2;
/// Length of the idle measurement. Long enough for every timer to fire.
const IDLE_DURATION: Duration = Duration::from_secs(30);
/// Number of times that the leader is killed.
const FAILOVERS: usize = 3;
/// Timeout for one write attempt, after which the next manager is tried.
const WRITE_TIMEOUT: Duration = Duration::from_millis(400);
const REPLICAS: u64 = 50;
/// Kernel clock ticks per second, the unit of /proc/PID/stat.
const TICKS_PER_SECOND: f64 = 100.0;

/// A skep or Docker node.
trait BenchNode {
    fn api(&self) -> ApiClient;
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

/// Implements `BenchNode`. The two node types differ only in how their processes are listed, killed
/// and started.
macro_rules! node {
    ($make:ty, $pids:expr, $kill:ident, $start:ident) => {
        impl BenchNode for $make {
            fn api(&self) -> ApiClient {
                ApiClient::new(self.socket())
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
                skep_tests::count_modified_since(&self.data_dir(), since)
            }
        }
    };
}
node!(
    Node,
    |of: &Node| vec![of.agent_pid()],
    kill_agent,
    start_agent
);
node!(Dockerd, Dockerd::pids, kill, restart);

/// A five-node skep or Docker cluster.
trait BenchCluster: IndexMut<usize, Output: BenchNode> {}
impl<T: IndexMut<usize, Output: BenchNode>> BenchCluster for T {}

/// The measurements of one cluster.
#[derive(Default)]
struct Measurements {
    sent_bytes: f64,
    cpu: f64,
    written_bytes: f64,
    files: f64,
    manager_pss: f64,
    worker_pss: f64,
    failover: Duration,
    scale_time: Duration,
    replace_time: Duration,
}

pub(crate) fn measure(report: &mut Report) {
    let mut cluster = Cluster::start(MANAGERS, WORKERS);
    cluster.load("busybox");
    let ours = measure_cluster(&mut cluster);
    drop(cluster);
    let mut peers = DockerSwarm::start(MANAGERS, WORKERS);
    peers.load("busybox");
    let theirs = measure_cluster(&mut peers);
    drop(peers);
    report_idle(report, &ours, &theirs);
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
            ours.scale_time,
            theirs.scale_time,
            Budget::None,
        ),
        (
            "node lost -> its tasks elsewhere",
            ours.replace_time,
            theirs.replace_time,
            Budget::AtMost(6000.0),
        ),
    ];
    for (what, ours, theirs, budget) in rows {
        report.add_row(what, "ms", ms(ours), Some(ms(theirs)), budget);
    }
}

/// Reports the resource use while idle.
fn report_idle(report: &mut Report, ours: &Measurements, theirs: &Measurements) {
    let mut row = |what: &str, unit: &str, item: fn(&Measurements) -> f64, budget| {
        report.add_row(what, unit, item(ours), Some(item(theirs)), budget);
    };
    row(
        "sent while idle, each node",
        "B/s",
        |item| item.sent_bytes,
        Budget::AtMost(1000.0),
    );
    row(
        "idle CPU, each node",
        "% of a core",
        |item| item.cpu,
        Budget::AtMost(0.2),
    );
    row(
        "written while idle, each node",
        "B/s",
        |item| item.written_bytes,
        Budget::AtMost(0.0),
    );
    row(
        "files written in 30 idle seconds",
        "files",
        |item| item.files,
        Budget::AtMost(0.0),
    );
    row(
        "manager of five, idle",
        "MiB PSS",
        |item| item.manager_pss,
        Budget::AtMost(8.0),
    );
    row(
        "worker of five, idle",
        "MiB PSS",
        |item| item.worker_pss,
        Budget::AtMost(5.0),
    );
}

fn measure_cluster(cluster: &mut impl BenchCluster) -> Measurements {
    let mut results = Measurements::default();
    let api = cluster[0].api();
    api.create_service("x", 5);
    api.wait_until("five run", |api| api.running_containers("x").len() == 5);
    std::thread::sleep(Duration::from_secs(5));
    measure_idle(cluster, &mut results);

    let start = Instant::now();
    api.scale("x", REPLICAS);
    api.wait_until("all run", |api| {
        api.running_containers("x").len() as u64 == REPLICAS
    });
    results.scale_time = start.elapsed();
    api.scale("x", 10);
    api.wait_until("ten run", |api| api.running_containers("x").len() == 10);

    results.failover = measure_failover(cluster);

    let lost = MANAGERS + WORKERS - 1;
    let id = node_id(&cluster[lost].api());
    let survivor = cluster[0].api();
    let before = running_elsewhere(&survivor, &id);
    assert!(before < 10, "the node that is to be lost runs nothing");
    let start = Instant::now();
    cluster[lost].power_off();
    survivor.wait_until("ten run elsewhere", |api| running_elsewhere(api, &id) == 10);
    results.replace_time = start.elapsed();
    results
}

fn measure_idle(cluster: &impl BenchCluster, results: &mut Measurements) {
    let all = 0..MANAGERS + WORKERS;
    let total_sent = || {
        all.clone()
            .map(|number| cluster[number].sent_bytes())
            .sum::<u64>() as f64
    };
    let sum_over_pids = |figure: fn(u32) -> f64| {
        let pids = all.clone().flat_map(|number| cluster[number].pids());
        pids.map(figure).sum::<f64>()
    };
    let (wire_before, since) = (total_sent(), SystemTime::now());
    let (used_before, written_before) = (sum_over_pids(cpu_ticks), sum_over_pids(bytes_written));
    std::thread::sleep(IDLE_DURATION);
    let each = IDLE_DURATION.as_secs_f64() * all.len() as f64;
    results.sent_bytes = (total_sent() - wire_before) / each;
    results.cpu = (sum_over_pids(cpu_ticks) - used_before) / TICKS_PER_SECOND / each * 100.0;
    results.written_bytes = (sum_over_pids(bytes_written) - written_before) / each;
    let files = all
        .clone()
        .map(|number| cluster[number].written_since(since));
    results.files = files.sum::<usize>() as f64;
    let memory = |number: usize| cluster[number].pids().into_iter().map(pss).sum::<f64>();
    results.manager_pss = (0..MANAGERS).map(memory).sum::<f64>() / MANAGERS as f64;
    results.worker_pss = (MANAGERS..all.end).map(memory).sum::<f64>() / WORKERS as f64;
}

/// Returns the median time from killing the leader's process until another manager accepts a write.
fn measure_failover(cluster: &mut impl BenchCluster) -> Duration {
    let mut times = vec![];
    for round in 0..FAILOVERS {
        let leader = find_leader(cluster);
        let others: Vec<usize> = (0..MANAGERS).filter(|number| *number != leader).collect();
        let start = Instant::now();
        cluster[leader].kill();
        let mut attempt = 0;
        loop {
            let api = cluster[others[attempt % others.len()]].api();
            let body = json!({
                "Name": format!("f{round}-{attempt}"),
                "TaskTemplate": {"ContainerSpec": {"Image": "busybox:latest"}},
                "Mode": {"Replicated": {"Replicas": 0}},
            });
            if api.try_call("POST", "/v1.41/services/create", &body, WRITE_TIMEOUT) {
                break;
            }
            attempt += 1;
            assert!(
                start.elapsed() < Duration::from_secs(120),
                "no leader was elected"
            );
        }
        times.push(start.elapsed());
        cluster[leader].start();
        let back = cluster[leader].api();
        back.wait_until("all managers are back", |_| {
            let nodes = cluster[others[0]].api().call("GET", "/v1.41/nodes", None);
            let nodes = nodes.as_array().cloned().unwrap_or_default();
            let reachable = |node: &&Value| node["ManagerStatus"]["Reachability"] == "reachable";
            let ready = |node: &&Value| node["Status"]["State"] == "ready";
            nodes.iter().filter(reachable).filter(ready).count() == MANAGERS
        });
        std::thread::sleep(Duration::from_secs(2));
    }
    median(times)
}

fn find_leader(cluster: &impl BenchCluster) -> usize {
    let is_leader = |number: &usize| {
        let api = cluster[*number].api();
        let node = api.call("GET", &format!("/v1.41/nodes/{}", node_id(&api)), None);
        node["ManagerStatus"]["Leader"] == true
    };
    (0..MANAGERS)
        .find(is_leader)
        .expect("the cluster has no leader")
}

fn node_id(api: &ApiClient) -> String {
    let info = api.call("GET", "/v1.41/info", None);
    info["Swarm"]["NodeID"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Counts the running tasks on nodes other than `node`.
fn running_elsewhere(api: &ApiClient, node: &str) -> usize {
    let tasks = api.tasks("x");
    let elsewhere = tasks.iter().filter(|task| task["NodeID"] != node);
    elsewhere
        .filter(|task| task["Status"]["State"] == "running")
        .count()
}
