//! Links that stall for seconds restart nothing, and real failures are still
//! handled quickly.

use super::operators::About;
use super::shape::Shape;
use super::{Chance, Cluster, Event};
use crate::alone::spec;
use crate::replay;
use skep_control::engine::Request;
use skep_control::model::*;
use skep_control::refusal::{NO_LEADER, NOT_THE_LEADER};
use std::collections::BTreeSet;

const HOUR_MS: u64 = 3_600_000;
const LOSS_PERCENT: u64 = 5;

impl Cluster {
    /// Stalls a node's link for 1 to 4 s, and again every 10 to 30 s.
    pub(super) fn begin_link_stall(&mut self, n: usize) {
        self.nodes[n].is_link_stalled = true;
        self.isolate(n);
        let (length, period) = (self.chance.below(3_001), self.chance.below(20_001));
        self.after(1_000 + length, Event::LinkRecovers(n));
        self.after(10_000 + period, Event::LinkStalls(n));
    }

    pub(super) fn end_link_stall(&mut self, n: usize) {
        self.note(format!("the link of {n} recovers"));
        self.nodes[n].is_link_stalled = false;
        for other in 0..self.nodes.len() {
            if !self.nodes[other].is_link_stalled {
                self.network.open(n, other);
            }
        }
    }

    fn containers(&self) -> BTreeSet<(usize, TaskId)> {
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
    fn write_via(&mut self, via: usize, request: &Request) {
        let began = self.now;
        loop {
            let view = self.view_of(via).expect("it runs");
            let (known, wait_ms) = (view.leader().map(|of| of.node), view.leader_wait_ms());
            let leader = (0..self.nodes.len()).find(|n| Some(super::node::id(*n)) == known);
            if let Some(leader) = leader.filter(|leader| self.is_open(via, *leader)) {
                match self.ask_within(leader, request.clone(), About::Other, 60_000) {
                    Some(Ok(_)) => return,
                    Some(Err(refusal)) if refusal.message == NO_LEADER => {}
                    Some(Err(refusal)) if refusal.message.starts_with(NOT_THE_LEADER) => {}
                    other => panic!("a write is not served: {other:?}"),
                }
            }
            let waited = self.now - began;
            assert!(waited < wait_ms, "{via} finds no leader in {waited} ms");
            self.run(100);
        }
    }

    /// Runs until `holds`, and returns how long that took, in ms.
    fn time_until(&mut self, holds: impl Fn(&Self) -> bool) -> u64 {
        let began = self.now;
        while !holds(self) {
            assert!(self.now - began < 60_000, "it never happens");
            self.run(10);
        }
        self.now - began
    }

    fn power_off_for_good(&mut self, n: usize) {
        self.nodes[n].is_away = true;
        self.switch_off(n);
    }
}

/// A wired cluster with one task on each node.
fn serving(seed: u64, managers: usize, workers: usize) -> Cluster {
    let mut cluster = Cluster::shaped(Chance::new(seed), Shape::plain(managers, workers));
    let leader = cluster.leader().expect("it is calm");
    cluster.serve(leader, "web", (managers + workers) as u64);
    let settle_ms = 15_000 + cluster.chance.below(3_000);
    cluster.run(settle_ms);
    assert_eq!(cluster.wrong(), None);
    cluster
}

/// Stalls the links of one node, of some or of all, and writes every few seconds.
fn survive_stalls(seed: u64, for_ms: u64) {
    let (managers, workers) = [(3, 2), (1, 2), (5, 0)][seed as usize / 3 % 3];
    let mut cluster = serving(seed, managers, workers);
    let before = cluster.containers();
    let count = cluster.nodes.len();
    let first = cluster.chance.below(count as u64) as usize;
    cluster.network.loss = LOSS_PERCENT;
    for n in first..first + [count, 1, 2][seed as usize % 3] {
        let after = cluster.chance.below(20_000);
        cluster.after(after, Event::LinkStalls(n % count));
    }
    let end = cluster.now + for_ms;
    for number in 0.. {
        let name = format!("idle{number}");
        let idle = spec(&name, 0, "ok", &mut cluster.chance);
        let create = Request::ServiceCreate(Box::new(idle));
        for request in [create, Request::ServiceRemove { service: name }] {
            let pause = cluster.chance.below(10_000);
            cluster.run(pause);
            let via = cluster.chance.below(count as u64) as usize;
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
    replay::all(test, 18, |seed| survive_stalls(seed, HOUR_MS / 12));
}

#[test]
#[ignore = "takes minutes: tests/run fresh"]
fn a_day_of_stalls_on_all_links_restarts_no_task_and_fails_no_write() {
    survive_stalls(0, 24 * HOUR_MS);
}

#[test]
fn a_dead_wired_node_is_replaced_within_six_seconds() {
    replay::all(
        "a_dead_wired_node_is_replaced_within_six_seconds",
        30,
        |seed| {
            let mut cluster = serving(seed, 3, 2);
            cluster.power_off_for_good(4);
            let took = cluster.time_until(|cluster| cluster.running_outside(4) == 5);
            assert!(took <= 6_000, "{took} ms");
        },
    );
}

#[test]
fn a_dead_wired_leader_is_replaced_within_a_second_and_a_half() {
    replay::all(
        "a_dead_wired_leader_is_replaced_within_a_second_and_a_half",
        30,
        |seed| {
            let mut cluster = serving(seed, 3, 0);
            let leader = cluster.leader().expect("it is calm");
            cluster.power_off_for_good(leader);
            let took = cluster.time_until(|cluster| cluster.leader().is_some());
            assert!(took <= 1_500, "{took} ms");
        },
    );
}

#[test]
fn a_task_that_no_other_node_can_take_outlasts_a_long_outage() {
    let mut cluster = serving(1, 1, 1);
    let mut pinned = spec("pinned", 1, "ok", &mut cluster.chance);
    let placement = pinned.task_template.placement.get_or_insert_default();
    placement.constraints = vec!["node.role==worker".into()];
    cluster.write_via(0, &Request::ServiceCreate(Box::new(pinned)));
    cluster.run(5_000);
    let running = |cluster: &Cluster| {
        let view = cluster.view_of(0).expect("it runs");
        let service = view.state().service_named("pinned").expect("it exists");
        let tasks = cluster.nodes[1].executor.running();
        let tasks = tasks.filter(|(_, of)| of.service == service.id);
        (
            Vec::from_iter(tasks.map(|(task, _)| task.clone())),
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
