//! Measures disk writes at a dedicated block device, because per-process counters count entire
//! large folios.

use crate::api::ApiClient;
use crate::report::{Budget, Report};
use skep_tests::{Lan, Node, run};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Length of the idle measurement. Long enough for every timer and for the kernel's writeback.
const IDLE_DURATION: Duration = Duration::from_secs(45);
/// Number of tasks to average over.
const TASKS: u64 = 20;

pub(crate) fn measure(report: &mut Report) {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "bench");
    node.use_disk(512);
    node.start_agent();
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let api = ApiClient::new(node.socket());
    api.create_service("x", 1);
    api.wait_until("it runs", |api| api.running_containers("x").len() == 1);

    flush_writes(&node);
    let before = node.disk_written_bytes();
    api.scale("x", TASKS + 1);
    api.wait_until("all run", |api| {
        api.running_containers("x").len() as u64 == TASKS + 1
    });
    flush_writes(&node);
    let each = (node.disk_written_bytes() - before) as f64 / TASKS as f64 / 1e3;
    report.add_row(
        "written per task started",
        "kB",
        each,
        None,
        Budget::AtMost(32.0),
    );

    flush_writes(&node);
    let before = node.disk_written_bytes();
    std::thread::sleep(IDLE_DURATION);
    flush_writes(&node);
    report.add_row(
        "written in 45 idle seconds",
        "B",
        (node.disk_written_bytes() - before) as f64,
        None,
        Budget::AtMost(0.0),
    );
}

/// Waits briefly and flushes all pending writes to disk.
fn flush_writes(node: &Node) {
    std::thread::sleep(Duration::from_secs(2));
    run(Command::new("sync").arg("-f").arg(node.data_dir())).ok();
}
