//! Compares everyday requests with dockerd: the first one after a start, a long log, and the list
//! of containers.

use crate::api::ApiClient;
use crate::client::{run_client, time_client, time_request};
use crate::process::{children_cpu_time, cpu_time};
use crate::report::{Budget, Report, medians};
use serde_json::{Value, json};
use skep_tests::{Client, Dockerd, Node};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const START_ROUNDS: usize = 3;
const LOG_ROUNDS: usize = 7;
const LIST_ROUNDS: usize = 31;
const CONTAINERS: usize = 54;
/// Lines in the log. They fit into the log files that skep keeps by default.
const LINES: usize = 60_000;
const TAIL: usize = 50_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn measure(report: &mut Report) {
    let mut node = Node::start("bench");
    let mut peer = Dockerd::start();
    node.load("busybox");
    peer.load("busybox");
    let sockets = [node.socket(), peer.socket()];
    for (socket, address) in sockets.iter().zip([node.address(), peer.address()]) {
        let init = ["swarm", "init", "--advertise-addr", &address.to_string()];
        run_client(Client::Docker, socket, &init);
    }
    let [ours, theirs] = medians(START_ROUNDS, || {
        node.stop_agent();
        let ours = time_start(&sockets[0], || node.spawn_agent());
        peer.stop();
        [ours, time_start(&sockets[1], || peer.spawn())]
    });
    let what = "a manager's agent starts -> API answers";
    report.add_time(what, ours, Some(theirs), Budget::None);

    let pids = [node.agent_pid(), peer.pids()[0]];
    sockets.iter().for_each(|socket| write_log(socket));
    let logs = Request {
        label: format!("logs --tail {TAIL}"),
        args: &["logs", "--tail", &TAIL.to_string(), "writer"],
        path: format!("/v1.41/containers/writer/logs?stdout=1&stderr=1&tail={TAIL}"),
        lines: TAIL,
    };
    logs.compare(report, &sockets, pids, LOG_ROUNDS);

    sockets.iter().for_each(|socket| start_containers(socket));
    let list = Request {
        label: format!("ps of {CONTAINERS} containers"),
        args: &["ps"],
        path: "/v1.41/containers/json".to_owned(),
        lines: 1 + CONTAINERS,
    };
    list.compare(report, &sockets, pids, LIST_ROUNDS);
}

/// Returns the time from `spawn` until the daemon lists its containers.
fn time_start(socket: &Path, spawn: impl FnOnce()) -> Duration {
    let start = Instant::now();
    spawn();
    ApiClient::new(socket.to_owned()).wait_until("the API answers", |api| {
        let path = "/v1.41/containers/json";
        api.try_call("GET", path, &Value::Null, REQUEST_TIMEOUT)
    });
    start.elapsed()
}

fn write_log(socket: &Path) {
    let script = format!(
        "i=0; while [ $i -lt {LINES} ]; do i=$((i+1)); \
         echo \"192.0.2.1 GET /items/$i HTTP/1.1 200 1234 curl/7.88.1\"; done"
    );
    let run = [
        "run", "-d", "--name", "writer", "busybox", "sh", "-c", &script,
    ];
    run_client(Client::Docker, socket, &run);
    run_client(Client::Docker, socket, &["wait", "writer"]);
}

fn start_containers(socket: &Path) {
    let api = ApiClient::new(socket.to_owned());
    let body = json!({"Image": "busybox", "Cmd": ["sleep", "1d"], "StopSignal": "KILL"});
    for number in 0..CONTAINERS {
        let create = format!("/v1.41/containers/create?name=c{number}");
        api.call("POST", &create, Some(&body));
        api.call("POST", &format!("/v1.41/containers/c{number}/start"), None);
    }
}

/// A command and its API request.
struct Request<'a> {
    label: String,
    args: &'a [&'a str],
    path: String,
    /// Lines that the command must print.
    lines: usize,
}

impl Request<'_> {
    /// Adds rows for the bare request, for each client, and for each client's own CPU time, which
    /// no daemon can remove. The daemons alternate, so that both see the same machine load.
    fn compare(&self, report: &mut Report, sockets: &[PathBuf; 2], pids: [u32; 2], rounds: usize) {
        let mut row = |through: &str, ours, theirs, budget| {
            let what = format!("{}, {through}", self.label);
            report.add_time(&what, ours, Some(theirs), budget);
        };
        let [ours, our_cpu, theirs, their_cpu] = medians(rounds, || {
            let [[a, b], [c, d]] = [0, 1].map(|index| {
                let before = cpu_time(pids[index]);
                let time = time_request(&sockets[index], &self.path);
                [time, cpu_time(pids[index]) - before]
            });
            [a, b, c, d]
        });
        row("the request alone", ours, theirs, Budget::faster(2.0));
        row("CPU of the daemon", our_cpu, their_cpu, Budget::None);
        let [[docker, docker_cpu], [skep, skep_cpu]] = Client::BOTH.map(|client| {
            for socket in sockets {
                let output = run_client(client, socket, self.args);
                assert_eq!(output.lines().len(), self.lines, "{}", output.line);
            }
            let [ours, our_cpu, theirs, their_cpu] = medians(rounds, || {
                let [[a, b], [c, d]] = [0, 1].map(|index| self.time(client, &sockets[index]));
                [a, b, c, d]
            });
            [[ours, theirs], [our_cpu, their_cpu]]
        });
        let faster = Budget::faster(2.0);
        for (through, ours, theirs, budget) in [
            ("each with its own client", skep[0], docker[1], faster),
            ("both with skep's client", skep[0], skep[1], faster),
            ("CPU of that client", skep_cpu[0], skep_cpu[1], Budget::None),
            ("both with docker's client", docker[0], docker[1], faster),
            (
                "CPU of that client",
                docker_cpu[0],
                docker_cpu[1],
                Budget::None,
            ),
        ] {
            row(through, ours, theirs, budget);
        }
    }

    /// Returns the command's time and its client's CPU time.
    fn time(&self, client: Client, socket: &Path) -> [Duration; 2] {
        let before = children_cpu_time();
        let time = time_client(client, socket, self.args);
        [time, children_cpu_time() - before]
    }
}
