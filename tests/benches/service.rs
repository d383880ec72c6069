//! Compares service operations in skep and in Swarm on Debian's dockerd.

use crate::api::ApiClient;
use crate::report::{Budget, Report, median};
use serde_json::json;
use skep_tests::{Dockerd, Node};
use std::time::{Duration, Instant};

const ROUNDS: usize = 7;
const REPLICAS: u64 = 50;

/// The times measured for one daemon. All but `scaled` are medians.
struct Timings {
    /// Time to create and start a standalone container.
    started: Duration,
    created: Duration,
    replaced: Duration,
    scaled: Duration,
}

pub(crate) fn measure(report: &mut Report) {
    let node = Node::start("bench");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let ours = measure_timings(&ApiClient::new(node.socket()));
    drop(node);
    let peer = Dockerd::start();
    peer.load("busybox");
    peer.docker(&["swarm", "init"]).ok();
    let theirs = measure_timings(&ApiClient::new(peer.socket()));
    report.add_time(
        "service create -> running",
        ours.created,
        Some(theirs.created),
        Budget::faster(12.0),
    );
    report.add_time(
        "killed -> replaced, delay 0",
        ours.replaced,
        Some(theirs.replaced),
        Budget::faster(12.0),
    );
    report.add_time(
        "container create -> running",
        ours.started,
        Some(theirs.started),
        Budget::None,
    );
    let each_ms = ours.started.as_secs_f64() * 1e3;
    report.add_time(
        "1 -> 50 replicas",
        ours.scaled,
        Some(theirs.scaled),
        Budget::AtMost(REPLICAS as f64 * each_ms),
    );
}

fn measure_timings(api: &ApiClient) -> Timings {
    let mut started = vec![];
    let mut created = vec![];
    let mut replaced = vec![];
    for round in 0..ROUNDS {
        started.push(start_one(api, &format!("c{round}")));
        let name = format!("s{round}");
        let start = Instant::now();
        api.create_service(&name, 1);
        api.wait_until("the task runs", |api| {
            api.running_containers(&name).len() == 1
        });
        created.push(start.elapsed());

        let old = api.running_containers(&name);
        let start = Instant::now();
        api.call("POST", &format!("/v1.41/containers/{}/kill", old[0]), None);
        api.wait_until("another runs", |api| {
            let now = api.running_containers(&name);
            now.len() == 1 && now != old
        });
        replaced.push(start.elapsed());
        api.call("DELETE", &format!("/v1.41/services/{name}"), None);
    }
    api.create_service("many", 1);
    api.wait_until("the first runs", |api| {
        api.running_containers("many").len() == 1
    });
    let start = Instant::now();
    api.scale("many", REPLICAS);
    api.wait_until("all run", |api| {
        api.running_containers("many").len() as u64 == REPLICAS
    });
    let scaled = start.elapsed();
    api.call("DELETE", "/v1.41/services/many", None);
    Timings {
        started: median(started),
        created: median(created),
        replaced: median(replaced),
        scaled,
    }
}

/// Starts and removes a container like those of the services. Returns the time to create and start
/// it.
fn start_one(api: &ApiClient, name: &str) -> Duration {
    let body = json!({"Image": "busybox:latest", "Entrypoint": ["sleep"], "Cmd": ["1d"]});
    let path = format!("/v1.41/containers/{name}");
    let create = format!("/v1.41/containers/create?name={name}");
    let start = Instant::now();
    api.call("POST", &create, Some(&body));
    api.call("POST", &format!("{path}/start"), None);
    let took = start.elapsed();
    api.call("DELETE", &format!("{path}?force=1"), None);
    took
}
