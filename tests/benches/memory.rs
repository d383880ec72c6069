//! Memory and idle CPU of the agent and of the shims.

use crate::api::Api;
use crate::report::{Budget, Report};
use skep_tests::Board;
use std::fs;
use std::time::Duration;

/// Time to wait before measuring. After one minute, the agent releases what it needed only for
/// startup and unmaps unused code, which stays in the page cache until the memory is needed.
const SETTLED: Duration = Duration::from_secs(65);
/// Length of the idle measurement. Long enough for timers to fire.
const IDLE: Duration = Duration::from_secs(20);
/// Kernel clock ticks per second, the unit of /proc/PID/stat.
const TICKS: f64 = 100.0;

pub(crate) fn measure(report: &mut Report) {
    let board = Board::start("bench");
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    let api = Api::at(board.socket());
    let agent = board.agent_pid();
    std::thread::sleep(SETTLED);
    report.row(
        "agent idle, one manager",
        "MiB PSS",
        pss(agent),
        None,
        Budget::AtMost(8.0),
    );
    api.create_service("x", 10);
    for count in [10_u64, 50] {
        api.scale("x", count);
        api.until("all run", |api| api.running("x").len() as u64 == count);
        std::thread::sleep(SETTLED);
        let shims = shims(&board);
        assert!(!shims.is_empty(), "{count} containers, and no shim");
        let each = shims.iter().map(|pid| pss(*pid)).sum::<f64>() / shims.len() as f64;
        report.row(
            &format!("shim, each of {}", shims.len()),
            "MiB PSS",
            each,
            None,
            Budget::AtMost(0.5),
        );
        report.row(
            &format!("agent with {count} containers"),
            "MiB PSS",
            pss(agent),
            None,
            Budget::None,
        );
    }
    let before = ticks(agent);
    std::thread::sleep(IDLE);
    let used = (ticks(agent) - before) / TICKS / IDLE.as_secs_f64() * 100.0;
    report.row(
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
    kib.expect("a process that lives says what it takes") / 1024.0
}

/// Returns a process's CPU time so far, in ticks.
pub(crate) fn ticks(pid: u32) -> f64 {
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
pub(crate) fn written(pid: u32) -> f64 {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let line = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: "));
    line.and_then(|bytes| bytes.parse().ok()).unwrap_or(0.0)
}

/// Returns the PIDs of the node's shims, identified by the container ID on their command line.
fn shims(board: &Board) -> Vec<u32> {
    let ids = board.docker(&["ps", "-q", "--no-trunc"]);
    let ids = ids.lines();
    let entries = fs::read_dir("/proc").expect("/proc");
    let words = |pid: &u32| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| {
            let line = words(pid);
            let mut line = line.split('\0');
            line.nth(1) == Some("shim") && line.next().is_some_and(|id| ids.contains(&id))
        })
        .collect()
}
