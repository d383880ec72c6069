//! Memory and idle CPU of the agent and of the shims.

use crate::api::ApiClient;
use crate::report::{Budget, Report};
use skep_tests::Node;
use std::fs;
use std::time::Duration;

/// Time to wait before measuring. After one minute, the agent releases what it needed only for
/// startup and unmaps unused code, which stays in the page cache until the memory is needed.
const SETTLE_TIME: Duration = Duration::from_secs(65);
/// Length of the idle measurement. Long enough for timers to fire.
const IDLE_DURATION: Duration = Duration::from_secs(20);
/// Kernel clock ticks per second, the unit of /proc/PID/stat.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn measure(report: &mut Report) {
    let node = Node::start("bench");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let api = ApiClient::new(node.socket());
    let agent = node.agent_pid();
    std::thread::sleep(SETTLE_TIME);
    report.add_row(
        "agent idle, one manager",
        "MiB PSS",
        pss(agent),
        None,
        Budget::AtMost(8.0),
    );
    api.create_service("x", 10);
    for count in [10_u64, 50] {
        api.scale("x", count);
        api.wait_until("all run", |api| {
            api.running_containers("x").len() as u64 == count
        });
        std::thread::sleep(SETTLE_TIME);
        let shims = shim_pids(&node);
        assert!(!shims.is_empty(), "{count} containers, and no shim");
        let each = shims.iter().map(|pid| pss(*pid)).sum::<f64>() / shims.len() as f64;
        report.add_row(
            &format!("shim, each of {}", shims.len()),
            "MiB PSS",
            each,
            None,
            Budget::AtMost(0.5),
        );
        report.add_row(
            &format!("agent with {count} containers"),
            "MiB PSS",
            pss(agent),
            None,
            Budget::None,
        );
    }
    let before = cpu_ticks(agent);
    std::thread::sleep(IDLE_DURATION);
    let used = (cpu_ticks(agent) - before) / TICKS_PER_SECOND / IDLE_DURATION.as_secs_f64() * 100.0;
    report.add_row(
        "agent's idle CPU, 50 containers",
        "% of a core",
        used,
        None,
        Budget::AtMost(0.2),
    );
}

/// Returns a process's proportional set size in MiB.
pub(crate) fn pss(pid: u32) -> f64 {
    let rollup = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let line = rollup.lines().find_map(|line| line.strip_prefix("Pss:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<f64>().ok());
    kib.expect("smaps_rollup of a live process has a Pss line") / 1024.0
}

/// Returns a process's CPU time so far, in ticks.
pub(crate) fn cpu_ticks(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let after = stat.rsplit(')').next().unwrap_or_default();
    let fields: Vec<f64> = after
        .split_whitespace()
        .map(|word| word.parse().unwrap_or(0.0))
        .collect();
    fields.get(11).unwrap_or(&0.0) + fields.get(12).unwrap_or(&0.0)
}

/// Returns the bytes that a process has written to disk so far. The kernel counts entire pages, so
/// this overestimates. `flash` measures at the device instead, but only for skep.
pub(crate) fn bytes_written(pid: u32) -> f64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    line.and_then(|bytes| bytes.parse().ok()).unwrap_or(0.0)
}

/// Returns the PIDs of the node's shims, identified by the container ID on their command line.
fn shim_pids(node: &Node) -> Vec<u32> {
    let ids = node.docker(&["ps", "-q", "--no-trunc"]);
    let ids = ids.lines();
    let entries = fs::read_dir("/proc").expect("/proc");
    let cmdline =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| {
            let line = cmdline(pid);
            let mut line = line.split('\0');
            line.nth(1) == Some("shim") && line.next().is_some_and(|id| ids.contains(&id))
        })
        .collect()
}
