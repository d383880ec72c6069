//! Measures the time from a bundle on one node until each of five nodes serves it.
//!
//! Swarm cannot distribute images, so its nodes all load the archive at once and then one deploys
//! the stack. That favours Swarm: no image crosses its network.

use crate::client::run_client;
use crate::report::{Budget, Report, median};
use skep_tests::{Client, Cluster, CmdOutput, DockerSwarm, Fleet, run, sample, skep};
use std::process::Command;
use std::time::{Duration, Instant};

const NODES: usize = 5;
/// Rounds of skep. Swarm has one, because it takes most of a minute to form and to end.
const ROUNDS: usize = 3;
const PORT: u16 = 8000;
/// With `mode: host`, only a node's own task can answer on its port.
const STACK: &str = "{version: '3.8', services: {web: {image: 'nginx:sample', \
    stop_signal: KILL, deploy: {mode: global}, \
    ports: [{target: 80, published: 8000, mode: host}]}}}";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn measure(report: &mut Report) {
    let scratch = Fleet::prepare();
    let [stack, bundle, archive] = [
        scratch.path("stack.yml"),
        scratch.path("shop.skep"),
        sample("nginx"),
    ]
    .map(|path| path.to_string_lossy().into_owned());
    std::fs::write(&stack, STACK).expect("write the stack");
    let from = format!("docker-archive:{archive}");
    let create = ["bundle", "create", &stack, "-o", &bundle, "--from", &from];
    run(Command::new(skep()).args(create)).ok();
    let ours = median((0..ROUNDS).map(|_| time_skep(&bundle)).collect());
    let theirs = time_swarm(&stack, &archive);
    let what = "nginx bundle on one node -> serving on five";
    report.add_time(what, ours, Some(theirs), Budget::None);
}

fn time_skep(bundle: &str) -> Duration {
    let cluster = Cluster::start(1, NODES - 1);
    rustix::fs::sync();
    let start = Instant::now();
    let deploy = ["bundle", "deploy", "--detach", bundle];
    run_client(Client::Skep, &cluster[0].socket(), &deploy);
    time_until_served(start, |number| cluster[number].http_get(PORT))
}

fn time_swarm(stack: &str, archive: &str) -> Duration {
    let swarm = DockerSwarm::start(1, NODES - 1);
    rustix::fs::sync();
    let start = Instant::now();
    std::thread::scope(|all| {
        for socket in (0..NODES).map(|number| swarm[number].socket()) {
            all.spawn(move || run_client(Client::Docker, &socket, &["load", "-i", archive]));
        }
    });
    let deploy = [
        "stack",
        "deploy",
        "--resolve-image=never",
        "-c",
        stack,
        "shop",
    ];
    run_client(Client::Docker, &swarm[0].socket(), &deploy);
    time_until_served(start, |number| swarm[number].http_get(PORT))
}

fn time_until_served(start: Instant, get: impl Fn(usize) -> CmdOutput) -> Duration {
    for number in 0..NODES {
        while get(number).code != 0 {
            assert!(start.elapsed() < TIMEOUT, "node {number}: {}", get(number));
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    start.elapsed()
}
