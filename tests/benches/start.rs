//! Measures the time from a container create request to its running process, compared with bare
//! runtimes.
//!
//! With cgroup v1, the budget of 1.5 times crun depends on the kernel: the ratio was 1.1 on Linux
//! 7.3 and 2.4 on 6.18. A trace on an idle machine with 6.18 split a 28 ms start as follows:
//! - 10 ms for one move into a v1 hierarchy, where the kernel waits for a grace period. The wait
//!   now overlaps with preparing files, which leaves 0 to 5 ms. With only cgroup v2, neither side
//!   has this cost.
//! - 4.4 ms for the process's 25 mounts, and 2.0 ms for looking them up beneath the root.
//! - 2.0 ms for the intermediate process between the shim and the container.
//! - 1.7 ms for creating the container.
//!
//! crun's 12 ms include only one cgroup without controllers, and no container record, log or
//! monitoring process.

use crate::api::ApiClient;
use crate::report::{Budget, Report, median};
use serde_json::json;
use skep_tests::{Lan, Node, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Containers per round. A round's result is their mean.
const BATCH: u32 = 10;
/// Number of rounds. skep and the peers alternate, so that all see the same machine load.
const ROUNDS: usize = 7;

pub(crate) fn measure(report: &mut Report) {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "bench");
    // On a real node the run directory is a tmpfs, as is the peers' /run.
    run(Command::new("mount")
        .args(["-t", "tmpfs", "none"])
        .arg(node.run_dir()))
    .ok();
    node.start_agent();
    node.load("busybox");
    let bundle = create_oci_bundle(&node);
    let api = ApiClient::new(node.socket());
    let mut running = vec![];
    let mut exited = vec![];
    let mut crun = vec![];
    let mut runc = vec![];
    for round in 0..ROUNDS {
        let (to_running, to_end) = time_skep(&api, round);
        running.push(to_running);
        exited.push(to_end);
        let cgroups = "crun --cgroup-manager=cgroupfs run -f crun.json";
        crun.push(time_runtime(&bundle, "crun", cgroups));
        runc.push(time_runtime(&bundle, "runc", "runc run"));
    }
    let crun = median(crun);
    let runc = median(runc);
    let running = median(running);
    report.add_time(
        "create -> running, no network, to crun run",
        running,
        Some(crun),
        Budget::AtMostTimesPeer(1.5),
    );
    report.add_time(
        "create -> running, no network, to runc run",
        running,
        Some(runc),
        Budget::None,
    );
    report.add_time(
        "create -> exit seen, no network, to runc run",
        median(exited),
        Some(runc),
        Budget::None,
    );
}

/// Returns the mean times until a container runs and until its exit is reported.
fn time_skep(api: &ApiClient, round: usize) -> (Duration, Duration) {
    let mut running = Duration::ZERO;
    let mut exited = Duration::ZERO;
    for number in 0..BATCH {
        let name = format!("b{round}-{number}");
        let body =
            json!({"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}});
        let start = Instant::now();
        api.call(
            "POST",
            &format!("/v1.41/containers/create?name={name}"),
            Some(&body),
        );
        api.call("POST", &format!("/v1.41/containers/{name}/start"), None);
        running += start.elapsed();
        api.call("POST", &format!("/v1.41/containers/{name}/wait"), None);
        exited += start.elapsed();
        api.call("DELETE", &format!("/v1.41/containers/{name}"), None);
    }
    (running / BATCH, exited / BATCH)
}

/// Returns the mean time of `RUNTIME run` for the same command. crun 1.8 rejects the hybrid cgroup
/// layout, so it runs with only cgroup v2 mounted. This favours crun: it creates one cgroup without
/// controllers, while skep and runc create one in each of about ten hierarchies and configure
/// limits and devices.
fn time_runtime(bundle: &Path, runtime: &str, command: &str) -> Duration {
    let mount = if runtime == "crun" {
        "mount -t cgroup2 none /sys/fs/cgroup && "
    } else {
        ""
    };
    let line = format!(
        "{mount}cd {} && s=$(date +%s%N); for i in $(seq {BATCH}); do {command} b$i || exit 1; done; e=$(date +%s%N); echo $((e-s))",
        bundle.display()
    );
    let output = run(Command::new("unshare").args(["-m", "sh", "-c", &line]));
    let nanos: u64 = output
        .ok()
        .parse()
        .unwrap_or_else(|_| panic!("no time: {output}"));
    Duration::from_nanos(nanos) / BATCH
}

/// Creates an OCI bundle with the sample image's files and runc's default settings.
fn create_oci_bundle(node: &Node) -> PathBuf {
    let bundle = node.dir().join("bundle");
    let rootfs = bundle.join("rootfs");
    std::fs::create_dir_all(&rootfs).expect("a bundle");
    node.docker(&["create", "--name", "files", "busybox"]).ok();
    let tar = bundle.join("files.tar");
    node.docker(&["export", "-o", &tar.to_string_lossy(), "files"])
        .ok();
    node.docker(&["rm", "files"]).ok();
    run(Command::new("tar")
        .arg("-xf")
        .arg(&tar)
        .arg("-C")
        .arg(&rootfs))
    .ok();
    let line = format!(
        "cd {} && runc spec && jq '.process.terminal = false | .process.args = [\"true\"]' config.json > c && mv c config.json && jq 'del(.linux.resources)' config.json > crun.json",
        bundle.display()
    );
    run(Command::new("sh").args(["-c", &line])).ok();
    bundle
}
