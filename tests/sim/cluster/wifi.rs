//! Links that stall for seconds restart nothing, and real failures are still
//! handled quickly.

use super::operators::Subject;
use super::params::Params;
use super::{Cluster, Event, Rng};
use crate::replay;
use crate::single_node::random_spec;
use skep_control::engine::Request;
use skep_model::error::{NO_LEADER, NOT_THE_LEADER};
use skep_model::*;
use std::collections::BTreeSet;
use std::sync::Mutex;

const HOUR_MS: u64 = 3_600_000;
const LOSS_PERCENT: u64 = 5;

impl Cluster {
    /// Stalls a node's link for 1 to 4 s, and again every 10 to 30 s.
    pub(crate) fn begin_link_stall(&mut self, n: usize) {
        self.nodes[n].is_link_stalled = true;
        self.isolate(n);
        let length = self.rng.below(3_001);
        let period = self.rng.below(20_001);
        self.schedule(1_000 + length, Event::LinkRecovers(n));
        self.schedule(10_000 + period, Event::LinkStalls(n));
    }

    pub(crate) fn end_link_stall(&mut self, n: usize) {
        self.log(format!("the link of {n} recovers"));
        self.nodes[n].is_link_stalled = false;
        for other in 0..self.nodes.len() {
            if !self.nodes[other].is_link_stalled {
                self.network.restore_path(n, other);
            }
        }
    }

    pub(super) fn containers(&self) -> BTreeSet<(usize, TaskId)> {
        let nodes = self.nodes.iter().enumerate();
        let of_nodes = nodes.flat_map(|(n, node)| {
            let tasks = node.executor.containers.keys();
            tasks.map(move |task| (n, task.clone()))
        });
        of_nodes.collect()
    }

    fn running_outside(&self, n: usize) -> usize {
        let others = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != n);
        others
            .map(|(_, node)| node.executor.running().count())
            .sum()
    }

    /// Makes one write as the agent of `via` does: it sends the request to the leader that it
    /// knows, and retries for as long as the write was certainly not made.
    pub(super) fn write_via(&mut self, via: usize, request: &Request) {
        let start = self.now;
        loop {
            let view = self.view_of(via).expect("it runs");
            let known = view.leader().map(|item| item.node);
            let wait_ms = view.leader_wait_ms();
            let leader = (0..self.nodes.len()).find(|n| Some(super::node::id(*n)) == known);
            if let Some(leader) = leader.filter(|leader| self.can_communicate(via, *leader)) {
                match self.request_within(leader, request.clone(), Subject::Other, 60_000) {
                    Some(Ok(_)) => return,
                    Some(Err(error)) if error.message == NO_LEADER => {}
                    Some(Err(error)) if error.message.starts_with(NOT_THE_LEADER) => {}
                    other => panic!("a write is not served: {other:?}"),
                }
            }
            let waited = self.now - start;
            assert!(waited < wait_ms, "{via} finds no leader in {waited} ms");
            self.run(100);
        }
    }

    /// Runs until `holds`, and returns how long that took, in ms.
    fn time_until(&mut self, holds: impl Fn(&Self) -> bool) -> u64 {
        let start = self.now;
        while !holds(self) {
            assert!(self.now - start < 60_000, "it never happens");
            self.run(10);
        }
        self.now - start
    }

    pub(super) fn power_off_permanently(&mut self, n: usize) {
        self.nodes[n].is_kept_off = true;
        self.power_off(n);
    }
}

/// A wired cluster with one task on each node.
pub(super) fn cluster_with_service(seed: u64, managers: usize, workers: usize) -> Cluster {
    let mut cluster = Cluster::with_params(Rng::new(seed), Params::plain(managers, workers));
    let leader = cluster.leader().expect("a leader exists without faults");
    cluster.create_service(leader, "web", (managers + workers) as u64);
    let settle_ms = 15_000 + cluster.rng.below(3_000);
    cluster.run(settle_ms);
    assert_eq!(cluster.find_deviation(), None);
    cluster
}

/// Stalls the links of one node, of some or of all, and writes every few seconds.
fn survive_stalls(seed: u64, for_ms: u64) {
    let (managers, workers) = [(3, 2), (1, 2), (5, 0)][seed as usize / 3 % 3];
    let mut cluster = cluster_with_service(seed, managers, workers);
    let before = cluster.containers();
    let count = cluster.nodes.len();
    let first = cluster.rng.below(count as u64) as usize;
    cluster.network.loss = LOSS_PERCENT;
    for n in first..first + [count, 1, 2][seed as usize % 3] {
        let after = cluster.rng.below(20_000);
        cluster.schedule(after, Event::LinkStalls(n % count));
    }
    let end = cluster.now + for_ms;
    for number in 0.. {
        let name = format!("idle{number}");
        let idle = random_spec(&name, 0, "ok", &mut cluster.rng);
        let create = Request::ServiceCreate(Box::new(idle));
        for request in [create, Request::ServiceRemove { service: name }] {
            let pause = cluster.rng.below(10_000);
            cluster.run(pause);
            let via = cluster.rng.below(count as u64) as usize;
            cluster.write_via(via, &request);
            assert_eq!(cluster.containers(), before, "a task was replaced");
        }
        if cluster.now >= end {
            break;
        }
    }
    let running = cluster
        .nodes
        .iter()
        .flat_map(|node| node.executor.running());
    assert_eq!(running.count(), count);
}

#[test]
fn stalling_links_restart_no_task_and_fail_no_write() {
    let test = "stalling_links_restart_no_task_and_fail_no_write";
    replay::run_seeds(test, 18, |seed| survive_stalls(seed, HOUR_MS / 12));
}

#[test]
#[ignore = "takes minutes: tests/run fresh"]
fn a_day_of_stalls_on_all_links_restarts_no_task_and_fails_no_write() {
    survive_stalls(0, 24 * HOUR_MS);
}

/// Each of the four survivors shuffles its four targets for every round of probes. Rarely, all of
/// them reach the dead node late, so one run in fifty may miss the six seconds.
#[test]
fn a_dead_wired_node_is_replaced_within_six_seconds() {
    /// Seven probe periods, then the probe, the suspicion, the peers' reports and the task's start.
    const WORST_CASE_MS: u64 = 7 * 750 + 750 + 1_500 + 500 + 250;
    let times = Mutex::new(Vec::new());
    replay::run_seeds(
        "a_dead_wired_node_is_replaced_within_six_seconds",
        30,
        |seed| {
            let mut cluster = cluster_with_service(seed, 3, 2);
            cluster.power_off_permanently(4);
            let elapsed = cluster.time_until(|cluster| cluster.running_outside(4) == 5);
            assert!(elapsed <= WORST_CASE_MS, "{elapsed} ms");
            times.lock().unwrap().push(elapsed);
        },
    );
    let times = times.into_inner().unwrap();
    let late_runs = times.iter().filter(|elapsed| **elapsed > 6_000).count();
    assert!(late_runs <= times.len().div_ceil(50), "{times:?} ms");
}

#[test]
fn a_dead_wired_leader_is_replaced_within_a_second_and_a_half() {
    replay::run_seeds(
        "a_dead_wired_leader_is_replaced_within_a_second_and_a_half",
        30,
        |seed| {
            let mut cluster = cluster_with_service(seed, 3, 0);
            let leader = cluster.leader().expect("a leader exists without faults");
            cluster.power_off_permanently(leader);
            let elapsed = cluster.time_until(|cluster| cluster.leader().is_some());
            assert!(elapsed <= 1_500, "{elapsed} ms");
        },
    );
}

#[test]
fn a_task_that_no_other_node_can_take_outlasts_a_long_outage() {
    let mut cluster = cluster_with_service(1, 1, 1);
    let mut pinned = random_spec("pinned", 1, "ok", &mut cluster.rng);
    let placement = pinned.task_template.placement.get_or_insert_default();
    placement.constraints = vec!["node.role==worker".into()];
    cluster.write_via(0, &Request::ServiceCreate(Box::new(pinned)));
    cluster.run(5_000);
    let running = |cluster: &Cluster| {
        let view = cluster.view_of(0).expect("it runs");
        let service = view.state().service_named("pinned").expect("it exists");
        let tasks = cluster.nodes[1].executor.running();
        let tasks = tasks.filter(|(_, item)| item.service == service.id);
        (
            tasks.map(|(task, _)| task.clone()).collect::<Vec<_>>(),
            view.counts(service).running,
        )
    };
    let before = running(&cluster);
    assert_eq!((before.0.len(), before.1), (1, 1));
    for _ in 0..8 {
        cluster.isolate(1);
        cluster.run(45_000);
        cluster.heal();
        cluster.run(15_000);
        assert_eq!(running(&cluster), before);
    }
}
