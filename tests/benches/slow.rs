//! Measures three managers on cards of 10 MB/s while an image of 300 MB arrives and starts as a
//! global service. skep loads it on one node. Swarm cannot pass an image on, so it loads on all
//! three at once.

use crate::client::{command, run_client};
use crate::report::{Budget, Report};
use skep_tests::{Client, Cluster, DockerSwarm, Fleet, noise_image, run, run_with_timeout, within};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const FILES: u64 = 1000;
const FILE_BYTES: u64 = 300_000;
const CARD_MEGABYTES: u64 = 2048;
const CARD_BYTES_PER_SECOND: u64 = 10_000_000;
const TIMEOUT: Duration = Duration::from_secs(200);
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Each task is killed only once, because a crash loop backs off.
const KILL_INTERVAL: Duration = Duration::from_secs(5);
const VICTIMS_PER_NODE: usize = 4;
const NODES: [usize; 3] = [0, 1, 2];
const CREATE: &str =
    "service create -d --mode global --no-resolve-image --restart-delay 0s --stop-signal KILL";

const ROWS: [(&str, &str, f64); 6] = [
    ("slow cards: slowest small write", "s", 3.0),
    ("slow cards: failed writes", "", 0.0),
    ("slow cards: killed task to replaced, slowest", "s", 3.0),
    ("slow cards: load to running everywhere", "s", 78.0),
    ("slow cards: elections", "", 0.0),
    ("slow cards: most written to one card", "MB", 360.0),
];

pub(crate) fn measure(report: &mut Report) {
    let scratch = Fleet::prepare();
    let image = noise_image(&scratch.path("image"), FILES, FILE_BYTES);
    let ours = measure_skep(&image);
    let peer = measure_swarm(&image);
    for (row, (what, unit, max)) in ROWS.into_iter().enumerate() {
        report.add_row(what, unit, ours[row], Some(peer[row]), Budget::AtMost(max));
    }
}

fn measure_skep(image: &Path) -> [f64; 6] {
    let mut cluster = Cluster::start_on_disks(NODES.len(), CARD_MEGABYTES);
    cluster.load("busybox");
    let sockets = NODES.map(|n| cluster[n].socket());
    start_victims(&sockets);
    for n in NODES {
        cluster[n].throttle_disk(Some(CARD_BYTES_PER_SECOND));
    }
    let written = |n: usize| synced(&cluster[n].data_dir(), || cluster[n].disk_written_bytes());
    observe(&sockets, 1, image, || cluster.elections(), written)
}

fn measure_swarm(image: &Path) -> [f64; 6] {
    let swarm = DockerSwarm::start_on_disks(NODES.len(), CARD_MEGABYTES);
    swarm.load("busybox");
    let sockets = NODES.map(|n| swarm[n].socket());
    start_victims(&sockets);
    for n in NODES {
        swarm[n].throttle_disk(CARD_BYTES_PER_SECOND);
    }
    let wins = |n: usize| swarm[n].log().matches("became leader at term").count();
    let written = |n: usize| synced(&swarm[n].data_dir(), || swarm[n].disk_written_bytes());
    observe(
        &sockets,
        NODES.len(),
        image,
        || NODES.map(wins).iter().sum(),
        written,
    )
}

fn synced(dir: &Path, read: impl Fn() -> u64) -> u64 {
    run_with_timeout(TIMEOUT, Command::new("sync").arg("-f").arg(dir)).ok();
    read()
}

/// Returns the command's output if it succeeds.
fn docker(socket: &Path, line: &str) -> Option<String> {
    let args: Vec<_> = line.split(' ').collect();
    let output = run_with_timeout(TIMEOUT, &mut command(Client::Docker, socket, &args));
    (output.code == 0).then(|| output.ok().to_owned())
}

/// Waits for a running container of `service` other than `old`.
fn wait_for_task(socket: &Path, service: &str, old: &str) -> String {
    within(TIMEOUT, &format!("{service} runs"), || {
        let id = docker(socket, &format!("ps -q -f name={service}"));
        id.filter(|id| !id.is_empty() && id != old)
    })
}

fn start_service(sockets: &[PathBuf], name: &str, image: &str) {
    // A create that loses its leader may have taken effect.
    within(TIMEOUT, "the service is created", || {
        docker(
            &sockets[0],
            &format!("{CREATE} --name {name} {image} sleep 1d"),
        )
        .or_else(|| docker(&sockets[0], &format!("service inspect {name}")))
    });
    for socket in sockets {
        wait_for_task(socket, name, "");
    }
}

fn start_victims(sockets: &[PathBuf]) {
    for number in 0..VICTIMS_PER_NODE {
        start_service(sockets, &format!("victim{number}"), "busybox");
    }
}

/// Loads the image on the first `loaders` nodes and runs it on all. Returns the values of `ROWS`.
fn observe(
    sockets: &[PathBuf],
    loaders: usize,
    image: &Path,
    elections: impl Fn() -> usize,
    written: impl Fn(usize) -> u64 + Sync,
) -> [f64; 6] {
    let elections_before = elections();
    let written_before = NODES.map(&written);
    let start = Instant::now();
    let load = ["load", "-q", "-i", &image.to_string_lossy()];
    scope(|threads| {
        let rollout = threads.spawn(|| {
            scope(|loads| {
                for socket in &sockets[..loaders] {
                    loads.spawn(|| run_client(Client::Docker, socket, &load));
                }
            });
            start_service(sockets, "noise", "noise:1");
            start.elapsed().as_secs_f64()
        });
        let is_over = || rollout.is_finished();
        let ((write, failed), restart) = scope(|probes| {
            let restart = probes.spawn(|| kill_tasks(sockets, is_over));
            (
                write_labels(&sockets[0], is_over),
                restart.join().expect("tasks return"),
            )
        });
        let total = rollout.join().expect("the image runs");
        let elections = (elections() - elections_before) as f64;
        let written = &written;
        let bytes = NODES.map(|n| threads.spawn(move || written(n) - written_before[n]));
        let most = bytes
            .map(|it| it.join().expect("it syncs"))
            .into_iter()
            .max();
        [
            write,
            failed,
            restart,
            total,
            elections,
            most.unwrap_or(0) as f64 / 1e6,
        ]
    })
}

/// Returns the time of the slowest write in seconds, and the number that failed.
fn write_labels(socket: &Path, is_over: impl Fn() -> bool) -> (f64, f64) {
    let node = docker(socket, "info -f {{.Swarm.NodeID}}").expect("the node has an ID");
    let mut slowest = Duration::ZERO;
    let mut failed = 0.0;
    for number in (0_u32..).take_while(|_| !is_over()) {
        let start = Instant::now();
        failed += f64::from(
            docker(
                socket,
                &format!("node update --label-add n={number} {node}"),
            )
            .is_none(),
        );
        slowest = slowest.max(start.elapsed());
        sleep(WRITE_INTERVAL);
    }
    (slowest.as_secs_f64(), failed)
}

/// Returns the longest time from a kill to the task's replacement, in seconds.
fn kill_tasks(sockets: &[PathBuf], is_over: impl Fn() -> bool) -> f64 {
    let mut slowest = Duration::ZERO;
    for turn in (0..VICTIMS_PER_NODE * sockets.len()).take_while(|_| !is_over()) {
        sleep(KILL_INTERVAL);
        let socket = &sockets[turn % sockets.len()];
        let service = format!("victim{}", turn / sockets.len());
        let old = wait_for_task(socket, &service, "");
        let pid = docker(socket, &format!("inspect -f {{{{.State.Pid}}}} {old}"));
        if let Some(pid) = pid.filter(|pid| pid != "0") {
            let start = Instant::now();
            run(Command::new("kill").args(["-9", &pid])).ok();
            wait_for_task(socket, &service, &old);
            slowest = slowest.max(start.elapsed());
        }
    }
    slowest.as_secs_f64()
}
