//! Memory and idle CPU of the agent and of the shims.

use crate::api::ApiClient;
use crate::process::{anonymous, cpu_time, pss};
use crate::report::{Budget, Report};
use skep_tests::Node;
use std::fs;
use std::time::Duration;

/// Time to wait before measuring, so that threads without work have ended and free memory is returned.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// Length of the idle measurement. Long enough for timers to fire.
const IDLE_DURATION: Duration = Duration::from_secs(20);

pub(crate) fn measure(report: &mut Report) {
    let node = Node::start("bench");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let api = ApiClient::new(node.socket());
    let agent = node.agent_pid();
    std::thread::sleep(SETTLE_TIME);
    report_memory(
        report,
        "a single idle manager",
        &[agent],
        Budget::AtMost(2.5),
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
        let what = format!("shim, each of {}", shims.len());
        report_memory(report, &what, &shims, Budget::AtMost(0.5));
        let what = format!("agent with {count} containers");
        report_memory(report, &what, &[agent], Budget::None);
    }
    let before = cpu_time(agent);
    std::thread::sleep(IDLE_DURATION);
    report.add_row(
        "agent's idle CPU, 50 containers",
        "% of a core",
        (cpu_time(agent) - before).div_duration_f64(IDLE_DURATION) * 100.0,
        None,
        Budget::AtMost(0.2),
    );
}

/// Reports the mean memory of these processes. The budget is for their anonymous memory.
fn report_memory(report: &mut Report, what: &str, pids: &[u32], budget: Budget) {
    let mean =
        |figure: fn(u32) -> f64| pids.iter().copied().map(figure).sum::<f64>() / pids.len() as f64;
    report.add_row(what, "MiB anonymous", mean(anonymous), None, budget);
    report.add_row(what, "MiB PSS", mean(pss), None, Budget::None);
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
