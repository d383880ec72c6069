//! Measures disk writes at a dedicated block device, because per-process counters count entire
//! large folios.

use crate::api::ApiClient;
use crate::report::{Budget, Report};
use skep_tests::{Lan, Node, run};
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Length of the idle measurement. Long enough for every timer and for the kernel's writeback.
const IDLE_DURATION: Duration = Duration::from_secs(45);
/// Number of tasks to average over.
const TASKS: u64 = 20;
/// Sector size of the kernel's block statistics, in bytes.
const SECTOR_BYTES: f64 = 512.0;

pub(crate) fn measure(report: &mut Report) {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "bench");
    let disk_image = node.dir().join("card");
    run(Command::new("truncate")
        .args(["-s", "512M"])
        .arg(&disk_image))
    .ok();
    run(Command::new("mkfs.ext4")
        .args(["-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"])
        .arg(&disk_image))
    .ok();
    run(Command::new("mount")
        .args(["-o", "loop"])
        .arg(&disk_image)
        .arg(node.data_dir()))
    .ok();
    let source = run(Command::new("findmnt")
        .args(["-no", "SOURCE"])
        .arg(node.data_dir()));
    let device = source.ok().trim_start_matches("/dev/").to_owned();
    node.start_agent();
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let api = ApiClient::new(node.socket());
    api.create_service("x", 1);
    api.wait_until("it runs", |api| api.running_containers("x").len() == 1);

    flush_writes(&node);
    let before = device_bytes_written(&device);
    api.scale("x", TASKS + 1);
    api.wait_until("all run", |api| {
        api.running_containers("x").len() as u64 == TASKS + 1
    });
    flush_writes(&node);
    let each = (device_bytes_written(&device) - before) / TASKS as f64 / 1e3;
    report.add_row(
        "written per task started",
        "kB",
        each,
        None,
        Budget::AtMost(32.0),
    );

    flush_writes(&node);
    let before = device_bytes_written(&device);
    std::thread::sleep(IDLE_DURATION);
    flush_writes(&node);
    report.add_row(
        "written in 45 idle seconds",
        "B",
        device_bytes_written(&device) - before,
        None,
        Budget::AtMost(0.0),
    );
}

/// Waits briefly and flushes all pending writes to disk.
fn flush_writes(node: &Node) {
    std::thread::sleep(Duration::from_secs(2));
    run(Command::new("sync").arg("-f").arg(node.data_dir())).ok();
}

/// Returns the bytes written to the device since it was created.
fn device_bytes_written(device: &str) -> f64 {
    let stat = fs::read_to_string(format!("/sys/block/{device}/stat"))
        .expect("the loop device's counters");
    let sectors = stat
        .split_whitespace()
        .nth(6)
        .and_then(|word| word.parse::<f64>().ok());
    sectors.expect("sectors written") * SECTOR_BYTES
}
