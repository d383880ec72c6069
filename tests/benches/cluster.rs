//! Compares skep with Docker Swarm on five nodes in namespaces, three of them managers. Measures
//! recovery times after failures, and resource use while idle.

use crate::api::ApiClient;
use crate::process::{anonymous, bytes_written, cpu_time, pss};
use crate::report::{Budget, Report, median};
use serde_json::{Value, json};
use skep_tests::{Cluster, DockerSwarm, Dockerd, Node};
use std::ops::{IndexMut, Range};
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
/// Time to wait after a change before the nodes count as idle, and have returned their free memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);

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

/// The rows of [`idle_figures`]: label, unit and budget.
const IDLE_ROWS: [(&str, &str, Budget); 8] = [
    ("idle manager of five", "MiB anonymous", Budget::AtMost(2.5)),
    ("idle worker of five", "MiB anonymous", Budget::AtMost(2.0)),
    ("idle manager of five", "MiB PSS", Budget::None),
    ("idle worker of five", "MiB PSS", Budget::None),
    ("sent while idle, each node", "B/s", Budget::None),
    ("idle CPU, each node", "% of a core", Budget::None),
    ("written while idle, each node", "B/s", Budget::AtMost(0.0)),
    ("files written while idle", "files", Budget::AtMost(0.0)),
];

/// The rows of [`recovery_times`]: label and budget.
const RECOVERY_ROWS: [(&str, Budget); 3] = [
    ("leader killed -> writes served", Budget::AtMost(1500.0)),
    ("1 -> 50 replicas over five nodes", Budget::None),
    ("node lost -> its tasks elsewhere", Budget::AtMost(6000.0)),
];

pub(crate) fn measure_idle(report: &mut Report) {
    let ours = idle_figures(&start_skep());
    let theirs = idle_figures(&start_swarm());
    for (index, (what, unit, budget)) in IDLE_ROWS.into_iter().enumerate() {
        report.add_row(what, unit, ours[index], Some(theirs[index]), budget);
    }
}

pub(crate) fn measure_recovery(report: &mut Report) {
    let ours = recovery_times(&mut start_skep());
    let theirs = recovery_times(&mut start_swarm());
    for (index, (what, budget)) in RECOVERY_ROWS.into_iter().enumerate() {
        report.add_time(what, ours[index], Some(theirs[index]), budget);
    }
}

fn start_skep() -> Cluster {
    let cluster = Cluster::start(MANAGERS, WORKERS);
    cluster.load("busybox");
    cluster
}

fn start_swarm() -> DockerSwarm {
    let swarm = DockerSwarm::start(MANAGERS, WORKERS);
    swarm.load("busybox");
    swarm
}

/// Starts five tasks of the service `x` and lets the nodes settle.
fn start_service(api: &ApiClient) {
    api.create_service("x", 5);
    api.wait_until("five run", |api| api.running_containers("x").len() == 5);
    std::thread::sleep(SETTLE_TIME);
}

fn recovery_times(cluster: &mut impl BenchCluster) -> [Duration; 3] {
    let api = cluster[0].api();
    start_service(&api);
    let start = Instant::now();
    api.scale("x", REPLICAS);
    api.wait_until("all run", |api| {
        api.running_containers("x").len() as u64 == REPLICAS
    });
    let scale_time = start.elapsed();
    api.scale("x", 10);
    api.wait_until("ten run", |api| api.running_containers("x").len() == 10);

    let failover = measure_failover(cluster);

    let lost = MANAGERS + WORKERS - 1;
    let id = node_id(&cluster[lost].api());
    let survivor = cluster[0].api();
    let before = running_elsewhere(&survivor, &id);
    assert!(before < 10, "the node that is to be lost runs nothing");
    let start = Instant::now();
    cluster[lost].power_off();
    survivor.wait_until("ten run elsewhere", |api| running_elsewhere(api, &id) == 10);
    [failover, scale_time, start.elapsed()]
}

/// Measures memory before any task runs, because a task's shim shares the agent's pages and would
/// lower its PSS. Measures the rest with one task on each node.
fn idle_figures(cluster: &impl BenchCluster) -> [f64; 8] {
    let all = 0..MANAGERS + WORKERS;
    let mean = |nodes: Range<usize>, figure: fn(u32) -> f64| {
        let pids = nodes.clone().flat_map(|number| cluster[number].pids());
        pids.map(figure).sum::<f64>() / nodes.len() as f64
    };
    std::thread::sleep(SETTLE_TIME);
    let memory = [anonymous, pss]
        .map(|figure| [0..MANAGERS, MANAGERS..all.end].map(|nodes| mean(nodes, figure)));

    start_service(&cluster[0].api());
    let counters = || {
        let sent = all.clone().map(|number| cluster[number].sent_bytes());
        [
            sent.sum::<u64>() as f64 / all.len() as f64,
            mean(all.clone(), |pid| cpu_time(pid).as_secs_f64() * 100.0),
            mean(all.clone(), bytes_written),
        ]
    };
    let since = SystemTime::now();
    let start = Instant::now();
    let before = counters();
    std::thread::sleep(IDLE_DURATION);
    let seconds = start.elapsed().as_secs_f64();
    let after = counters();
    let rate = |index: usize| (after[index] - before[index]) / seconds;
    let files = all.map(|number| cluster[number].written_since(since));
    let files = files.sum::<usize>() as f64;
    let [[manager, worker], [manager_pss, worker_pss]] = memory;
    [
        manager,
        worker,
        manager_pss,
        worker_pss,
        rate(0),
        rate(1),
        rate(2),
        files,
    ]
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
