//! Runs two cluster tests at full size; the normal test suite runs smaller versions.
//! - Ten services of ten tasks: every pair of tasks on a network can connect, and no name resolves
//!   to an address that its node knows to be unused. This yields no measurement, but a failure
//!   fails the benchmark.
//! - 100,000 connections to one service: each task must get an even share.

use crate::report::{Budget, Report};
use skep_tests::{root, run_with_timeout};
use std::process::Command;
use std::time::Duration;

/// Services on each of two networks, and tasks per service.
const CLUSTER_SHAPE: &str = "5x10";
const CONNECTIONS: &str = "100000";
/// Timeout for compiling and running both tests on a shared machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(1800);

pub(crate) fn measure(report: &mut Report) {
    let mut command = Command::new("cargo");
    let args = ["test", "--locked", "-p", "skep-tests", "--test", "cluster"];
    let tests = [
        "networks_are_isolated_and_dns_tracks_tasks",
        "no_request_fails_during_scaling_and_rolling_updates",
    ];
    command
        .current_dir(root())
        .env("SKEP_CROWD", CLUSTER_SHAPE)
        .env("SKEP_CONNECTIONS", CONNECTIONS)
        .args(args)
        .args(["--", "--nocapture", "--test-threads=1"])
        .args(tests);
    let output = run_with_timeout(TEST_TIMEOUT, &mut command);
    output.ok();
    // A filter that matches no test is no error to Cargo.
    for test in tests {
        assert!(output.out.contains(test), "{test} did not run: {output}");
    }
    let shares = output.err.lines().filter_map(|line| {
        let (share, _) = line.strip_prefix("share ")?.split_once(' ')?;
        share.parse::<f64>().ok()
    });
    let shares: Vec<f64> = shares.collect();
    assert!(!shares.is_empty(), "no shares: {output}");
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    let deviations = shares.iter().map(|share| (share - mean).abs() / mean);
    report.add_row(
        "100,000 connections: the share furthest from even is off by",
        "%",
        deviations.fold(0.0, f64::max) * 100.0,
        None,
        Budget::AtMost(10.0),
    );
}
