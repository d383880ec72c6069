//! A node's own wall clock, and steps of it while the agent runs.

use skep_tests::{Cluster, Lan, Node, run, until};
use std::process::Command;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

const DAY: i64 = 24 * 3600;

fn machine_time() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed()
}

/// Returns by how many days, rounded, a time in `date`'s notation is ahead of the machine's.
fn days_ahead(time: &str) -> i64 {
    let parsed = run(Command::new("date").args(["+%s", "-d", time]));
    let seconds: i64 = parsed.ok().parse().unwrap();
    (seconds - machine_time() + DAY / 2).div_euclid(DAY)
}

fn agent_days_ahead(node: &Node) -> i64 {
    days_ahead(&node.info("{{.SystemTime}}"))
}

fn node_with_own_clock() -> Node {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.use_own_clock();
    node
}

#[test]
fn a_swarm_works_while_the_clock_of_its_manager_steps_both_ways() {
    let mut cluster = Cluster::start(1, 1);
    cluster[0].power_off();
    cluster[0].use_own_clock();
    cluster[0].power_on();
    cluster.load("busybox");
    for (service, step, ahead) in [("forwards", 10, 10), ("backwards", -30, -20)] {
        cluster[0].step_clock(step * DAY);
        assert_eq!(agent_days_ahead(&cluster[0]), ahead);
        assert_eq!(agent_days_ahead(&cluster[1]), 0);
        cluster.create_sleepers(0, service, 2);
        cluster.wait_for_tasks(0, service, 2, &[]);
    }
    cluster[0].reboot();
    assert_eq!(agent_days_ahead(&cluster[0]), -20);
}

#[test]
fn shims_read_the_clock_of_their_node_and_containers_do_not() {
    let mut node = node_with_own_clock();
    node.boot();
    node.load("busybox");
    node.step_clock(400 * DAY);
    node.skep(&["run", "--name", "c1", "busybox", "date", "+@%s"])
        .ok();
    let logs = node.skep(&["logs", "--timestamps", "c1"]);
    let (by_shim, by_container) = logs.ok().split_once(' ').unwrap();
    assert_eq!((days_ahead(by_shim), days_ahead(by_container)), (400, 0));
}

#[test]
fn doctor_reports_a_boot_in_1970_until_the_clock_is_set() {
    let mut node = node_with_own_clock();
    let now = machine_time();
    node.step_clock(-now);
    node.boot();
    assert!(node.info("{{.SystemTime}}").starts_with("1970-01-01"));
    node.skep(&["swarm", "init"]).ok();
    let is_reported = || node.skep(&["doctor"]).out.contains("the clock is not set");
    assert!(is_reported());
    node.step_clock(now);
    assert!(!is_reported());
}

#[test]
fn a_restored_time_counts_as_unset_until_the_clock_steps() {
    let mut node = node_with_own_clock();
    node.set_private_mounts(
        "mount -t tmpfs none /etc && touch /etc/fake-hwclock.data && \
         { [ ! -d /sys/class/rtc ] || mount -t tmpfs none /sys/class/rtc; }",
    );
    node.boot();
    node.skep(&["swarm", "init"]).ok();
    let is_unset = || {
        let format = "{{json .Description.Engine.Labels}}";
        let labels = node.skep(&["node", "inspect", "-f", format, "self"]);
        labels.ok().contains(r#""skep.clock":"unset""#)
    };
    until("the node has the label", || is_unset().then_some(()));
    node.step_clock(DAY);
    until("the label is gone", || (!is_unset()).then_some(()));
}
