//! Simulates `swarm init --force-new-cluster` after all managers but one are lost.
//!
//! The survivor's state must be kept. Changes that only the other managers had may be lost. When
//! those managers return, they must become workers of the new cluster. The simulation follows the
//! documented precondition that all other managers are off during the command.

use super::node::id;
use super::operators::{Expectation, Operators, Subject};
use super::{Cluster, Event};
use skep_control::engine::{Input, Request, SwarmInit, View};
use skep_model::NodeRole;

/// Minimum wait for the survivor to notice that it is alone, in ms.
const DETECT_MS: u64 = 3_000;
/// Time allowed for the returning managers to become workers, in ms. It includes unlocking them.
const DEMOTION_TIMEOUT_MS: u64 = 60_000;

impl Cluster {
    /// Powers off all managers except `n`, forces a new cluster on it and brings the others back.
    /// Does nothing if `n` is unsuitable.
    pub(crate) fn lose_other_managers(&mut self, n: usize) {
        let others = self.other_managers(n);
        if others.is_empty() || !self.is_healthy_manager(n) {
            return;
        }
        self.log(format!("of the managers only {n} is left"));
        self.heal();
        let loss = std::mem::take(&mut self.network.loss);
        for other in &others {
            self.keep_off(*other);
        }
        let alone = DETECT_MS + self.rng.below(10_000);
        self.run(alone);
        if self.leader().is_none() && self.is_healthy_manager(n) {
            self.force_new_cluster(n, &others);
        }
        for other in &others {
            self.nodes[*other].is_kept_off = false;
            let after = self.rng.below(500);
            self.schedule(after, Event::Start(*other));
        }
        let end = self.now + DEMOTION_TIMEOUT_MS;
        while !self.checks.stale_managers.is_empty() {
            let stale = &self.checks.stale_managers;
            assert!(
                self.now < end,
                "{stale:?} still act as managers of the old cluster"
            );
            self.run(500);
        }
        self.network.loss = loss;
    }

    /// Returns whether node `n` is a responsive manager.
    fn is_healthy_manager(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let is_manager = self.view_of(n).is_some_and(|view| view.is_manager());
        let is_free = node.frozen_until(self.now).is_none() && node.lag_ms == 0;
        is_manager && is_free && node.is_serving() && node.member_role() == Some(NodeRole::Manager)
    }

    /// Returns all other nodes that may consider themselves managers.
    fn other_managers(&self, n: usize) -> Vec<usize> {
        let others = (0..self.nodes.len()).filter(|other| *other != n);
        let managers = others.filter(|other| {
            let view = self.view_of(*other);
            self.nodes[*other].member_role() == Some(NodeRole::Manager)
                || view.is_some_and(|view| view.is_manager())
        });
        managers.collect()
    }

    /// Powers off a node until `is_kept_off` is cleared, and discards its old disk copy.
    fn keep_off(&mut self, n: usize) {
        self.nodes[n].is_kept_off = true;
        self.nodes[n].disk_image = None;
        if self.nodes[n].is_on() {
            self.nodes[n].lose_power(self.now, &mut self.rng);
            self.on_agent_down(n);
        }
    }

    fn force_new_cluster(&mut self, n: usize, others: &[usize]) {
        let Some(engine) = &self.nodes[n].engine else {
            return;
        };
        let view = engine.view();
        self.operators.rewind_to(&view);
        self.checks.reset_to_version(view.state().version(), others);
        for node in &mut self.nodes {
            node.executor.allow_replays();
        }
        let init = SwarmInit {
            advertise_addr: self.nodes[n].addr().to_string(),
            force_new_cluster: true,
            ..SwarmInit::default()
        };
        let request = Request::SwarmInit(Box::new(init));
        let response = self.request(n, request, Subject::Other);
        assert!(response.is_some(), "{n} failed to force a new cluster");
        let addr = self.nodes[n].addr();
        if let Some(member) = &mut self.nodes[n].member {
            member.addr = addr;
        }
        self.input(n, Input::Moved(addr));
        if let Some(engine) = &self.nodes[n].engine {
            self.operators.check_acked(&engine.view());
            self.operators.reset_to(&engine.view());
        }
    }
}

impl<T: PartialEq + Clone> Expectation<T> {
    /// Makes `actual` the acknowledged value. Changes after it may be lost, but none before it.
    fn rewind_to(&mut self, actual: T) {
        if self.acked == actual {
            return;
        }
        // Any of these values may still be in the survivor's log.
        let later = std::mem::take(&mut self.history).into_iter();
        let acked = std::mem::replace(&mut self.acked, actual);
        let later = later.chain([acked]).map(|value| (0, value));
        self.pending.extend(later);
    }

    fn reset_to(&mut self, actual: T, is_open: impl Fn(u64) -> bool) {
        self.acked = actual;
        self.history.clear();
        self.pending.retain(|(ticket, _)| is_open(*ticket));
    }
}

impl Operators {
    /// Resets the expectations to the survivor's state, allowing for entries in its log that are
    /// not applied yet.
    fn rewind_to(&mut self, view: &View<'_>) {
        for (name, expected) in &mut self.services {
            let actual = view.state().service_named(name);
            expected.rewind_to(actual.map(|service| service.spec.clone()));
        }
        for (n, expected) in &mut self.nodes {
            let actual = view.state().node(&id(*n));
            expected.rewind_to(actual.map(|node| node.spec.availability));
        }
        if let Some(expected) = &mut self.swarm
            && let Some(cluster) = view.cluster()
        {
            expected.rewind_to(cluster.spec.clone());
        }
    }

    /// Fixes the expectations to the survivor's state once it is the leader.
    fn reset_to(&mut self, view: &View<'_>) {
        let is_open = |ticket: u64| self.open.contains_key(&ticket);
        for (name, expected) in &mut self.services {
            let actual = view.state().service_named(name);
            expected.reset_to(actual.map(|service| service.spec.clone()), is_open);
        }
        for (n, expected) in &mut self.nodes {
            let actual = view.state().node(&id(*n));
            expected.reset_to(actual.map(|node| node.spec.availability), is_open);
        }
        if let Some(expected) = &mut self.swarm
            && let Some(cluster) = view.cluster()
        {
            expected.reset_to(cluster.spec.clone(), is_open);
        }
    }
}

#[test]
fn force_new_cluster_recovers_from_losing_two_of_three_managers() {
    use super::{Params, Rng};
    let mut cluster = Cluster::with_params(Rng::new(1), Params::plain(3, 1));
    let leader = cluster.leader().expect("a leader exists without faults");
    cluster.create_service(leader, "web", 4);
    cluster.run(5_000);
    let left = (leader + 1) % 3;
    cluster.lose_other_managers(left);
    assert_eq!(cluster.leader(), Some(left));
    cluster.run_recovery_phase();
    let managers = (0..4).filter(|n| cluster.is_raft_member(*n));
    assert_eq!(managers.collect::<Vec<_>>(), [left]);
}
