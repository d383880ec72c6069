//! Measures one large image: `load` and `save` beside dockerd, and its transfer from node to node
//! beside the CPU time of hashing and unpacking it once.

use crate::client::{run_client, time_client};
use crate::process::{children_cpu_time, cpu_time_when_idle};
use crate::report::{Budget, Report, median, medians};
use skep_tests::{Client, Cluster, Dockerd, Fleet, Node, run, sample};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const SAMPLE: &str = "postgres";
const IMAGE: &str = "postgres:sample";
const ROUNDS: usize = 3;
/// Containers that run on each daemon for the crowded rows, and the rounds of those.
const CROWD: usize = 54;
const CROWD_ROUNDS: usize = 5;

pub(crate) fn measure(report: &mut Report) {
    let plain = sample(SAMPLE);
    let scratch = Fleet::prepare();
    let gzipped = scratch.path("image.tar.gz");
    shell("gzip -c \"$1\" >\"$2\"", &[&plain, &gzipped]);

    let [load, save, peer_load, peer_save] = medians(ROUNDS, || time_both(&plain));
    let [gzipped, _, peer_gzipped, _] = medians(ROUNDS, || time_both(&gzipped));
    let crowded = time_crowded(&plain);
    for (what, ours, peer, speedup) in [
        ("load of the postgres sample", load, peer_load, 1.5),
        ("the same, gzipped", gzipped, peer_gzipped, 1.5),
        ("save of it", save, peer_save, 2.0),
        ("load beside 54 containers", crowded[0], crowded[2], 1.5),
        ("save beside them", crowded[1], crowded[3], 2.0),
    ] {
        report.add_time(what, ours, Some(peer), Budget::faster(speedup));
    }

    let floor = measure_floor(&plain, &scratch);
    let [load_cpu, time, cpu] = medians(ROUNDS, || transfer(&plain));
    for (what, ours, budget) in [
        ("load, CPU, to sha256sum and tar -x", load_cpu, Budget::None),
        ("node to node, time, to the same", time, Budget::None),
        (
            "node to node, CPU of both, to the same",
            cpu,
            Budget::AtMostTimesPeer(3.0),
        ),
    ] {
        report.add_time(what, ours, Some(floor), budget);
    }
}

fn shell(script: &str, paths: &[&Path]) {
    run(Command::new("sh").args(["-ec", script, "sh"]).args(paths)).ok();
}

/// Returns skep's times for `load` and `save`, and then dockerd's. Both daemons are new, because
/// they skip the layers that they have.
fn time_both(archive: &Path) -> [Duration; 4] {
    let archive = archive.to_string_lossy();
    let time = |socket: &Path| {
        [&["load", "-q", "-i", &archive][..], &["save", IMAGE]].map(|args| {
            // Otherwise a daemon's fsync would also wait for earlier writes.
            rustix::fs::sync();
            time_client(Client::Docker, socket, args)
        })
    };
    let node = Node::start("bench");
    let [load, save] = time(&node.socket());
    drop(node);
    let peer = Dockerd::start();
    let [peer_load, peer_save] = time(&peer.socket());
    [load, save, peer_load, peer_save]
}

/// Like `time_both`, on daemons that run containers and have had the image before. Nothing syncs
/// the disk in between.
fn time_crowded(archive: &Path) -> [Duration; 4] {
    let archive = archive.to_string_lossy();
    let node = Node::start("bench");
    let peer = Dockerd::start();
    node.load("busybox");
    peer.load("busybox");
    let sockets = [node.socket(), peer.socket()];
    for socket in sockets.iter().cycle().take(2 * CROWD) {
        let run = ["run", "-d", "--stop-signal=KILL", "busybox", "sleep", "1d"];
        run_client(Client::Docker, socket, &run);
    }
    medians(CROWD_ROUNDS, || {
        let [ours, theirs] = sockets.each_ref().map(|socket| {
            [
                &["load", "-q", "-i", &archive][..],
                &["save", IMAGE],
                &["rmi", IMAGE],
            ]
            .map(|args| time_client(Client::Docker, socket, args))
        });
        [ours[0], ours[1], theirs[0], theirs[1]]
    })
}

/// Returns the CPU time that `sha256sum` and `tar -x` need for the image's layers.
fn measure_floor(archive: &Path, scratch: &Fleet) -> Duration {
    let layers = scratch.path("layers");
    let tree = scratch.path("tree");
    shell(
        "mkdir \"$2\"; tar -xf \"$1\" -C \"$2\"",
        &[archive, &layers],
    );
    let script = "mkdir \"$2\"; for layer in \"$1\"/*.tar; do \
                  sha256sum \"$layer\"; tar -xf \"$layer\" -C \"$2\"; done";
    let round = |_| {
        let before = children_cpu_time();
        shell(script, &[&layers, &tree]);
        let used = children_cpu_time() - before;
        fs::remove_dir_all(&tree).expect("remove the unpacked files");
        used
    };
    median((0..ROUNDS).map(round).collect())
}

/// Loads the image on one of two new nodes and sends it to the other. Returns the CPU time of the
/// load, and the time and CPU time of the transfer. CPU times run until both agents are idle, so
/// they include deferred work.
fn transfer(archive: &Path) -> [Duration; 3] {
    let cluster = Cluster::start(1, 1);
    let sender = cluster[0].socket();
    let pids = [0, 1].map(|n| cluster[n].agent_pid());
    let at_start = cpu_time_when_idle(&pids);
    let load = ["load", "-q", "-i", &archive.to_string_lossy()];
    run_client(Client::Docker, &sender, &load);
    rustix::fs::sync();
    let loaded = cpu_time_when_idle(&pids);
    let time = time_client(Client::Skep, &sender, &["image", "prefetch", IMAGE]);
    let sent = cpu_time_when_idle(&pids);
    cluster[1].docker(&["image", "inspect", IMAGE]).ok();
    [loaded - at_start, time, sent - loaded]
}
