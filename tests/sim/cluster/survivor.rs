//! Simulates `swarm init --force-new-cluster` after all managers but one are lost.
//!
//! The survivor's state must be kept. Changes that only the other managers had may be lost. When
//! those managers return, they must become workers of the new cluster. The simulation follows the
//! documented precondition that all other managers are off during the command.

use super::node::id;
use super::operators::{About, Operators, Promise};
use super::{Cluster, Event};
use skep_control::engine::{Input, Request, SwarmInit, View};
use skep_control::model::NodeRole;

/// Minimum wait for the survivor to notice that it is alone, in ms.
const ALONE_MS: u64 = 3_000;
/// Time allowed for the returning managers to become workers, in ms. It includes unlocking them.
const HEAL_MS: u64 = 60_000;

impl Cluster {
    /// Powers off all managers except `n`, forces a new cluster on it and brings the others back.
    /// Does nothing if `n` is unsuitable.
    pub(super) fn lose_all_but(&mut self, n: usize) {
        let others = self.other_managers(n);
        if others.is_empty() || !self.is_fit(n) {
            return;
        }
        self.note(format!("of the managers only {n} is left"));
        self.heal();
        let loss = std::mem::take(&mut self.network.loss);
        for other in &others {
            self.put_away(*other);
        }
        let alone = ALONE_MS + self.chance.below(10_000);
        self.run(alone);
        if self.leader().is_none() && self.is_fit(n) {
            self.force(n, &others);
        }
        for other in &others {
            self.nodes[*other].is_away = false;
            let after = self.chance.below(500);
            self.after(after, Event::Start(*other));
        }
        let end = self.now + HEAL_MS;
        while !self.checks.astray.is_empty() {
            let astray = &self.checks.astray;
            assert!(self.now < end, "{astray:?} still take part by themselves");
            self.run(500);
        }
        self.network.loss = loss;
    }

    /// Returns whether node `n` is a responsive manager.
    fn is_fit(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let is_manager = self.view_of(n).is_some_and(|view| view.is_manager());
        let is_free = node.still_until(self.now).is_none() && node.lag_ms == 0;
        is_manager && is_free && node.is_there() && node.member_role() == Some(NodeRole::Manager)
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

    /// Powers off a node until `is_away` is cleared, and discards its old disk copy.
    fn put_away(&mut self, n: usize) {
        self.nodes[n].is_away = true;
        self.nodes[n].card = None;
        if self.nodes[n].is_on() {
            self.nodes[n].lose_power(self.now, &mut self.chance);
            self.gone(n);
        }
    }

    fn force(&mut self, n: usize, others: &[usize]) {
        let Some(engine) = &self.nodes[n].engine else {
            return;
        };
        let view = engine.view();
        self.operators.go_back_to(&view);
        self.checks.go_back_to(view.state().version(), others);
        for node in &mut self.nodes {
            node.executor.go_back();
        }
        let init = SwarmInit {
            advertise_addr: self.nodes[n].addr().to_string(),
            force_new_cluster: true,
            ..SwarmInit::default()
        };
        let request = Request::SwarmInit(Box::new(init));
        let answer = self.ask(n, request, About::Other);
        assert!(answer.is_some(), "{n} does not go on alone");
        let addr = self.nodes[n].addr();
        if let Some(member) = &mut self.nodes[n].member {
            member.addr = addr;
        }
        self.input(n, Input::Moved(addr));
        if let Some(engine) = &self.nodes[n].engine {
            self.operators.hold(&engine.view());
            self.operators.settle_as(&engine.view());
        }
    }
}

impl<T: PartialEq + Clone> Promise<T> {
    /// Makes `found` the acknowledged value. Changes after it may be lost, but none before it.
    fn go_back_to(&mut self, found: T) {
        if self.kept == found {
            return;
        }
        // Any of these values may still be in the survivor's log.
        let later = std::mem::take(&mut self.was).into_iter();
        let kept = std::mem::replace(&mut self.kept, found);
        let later = later.chain([kept]).map(|value| (0, value));
        self.maybe.extend(later);
    }

    fn settle_as(&mut self, found: T, is_open: impl Fn(u64) -> bool) {
        self.kept = found;
        self.was.clear();
        self.maybe.retain(|(ticket, _)| is_open(*ticket));
    }
}

impl Operators {
    /// Resets the expectations to the survivor's state, allowing for entries in its log that are
    /// not applied yet.
    fn go_back_to(&mut self, view: &View<'_>) {
        for (name, promise) in &mut self.services {
            let found = view.state().service_named(name);
            promise.go_back_to(found.map(|service| service.spec.clone()));
        }
        for (n, promise) in &mut self.nodes {
            let found = view.state().node(&id(*n));
            promise.go_back_to(found.map(|node| node.spec.availability));
        }
        if let (Some(promise), Some(cluster)) = (&mut self.swarm, view.cluster()) {
            promise.go_back_to(cluster.spec.clone());
        }
    }

    /// Fixes the expectations to the survivor's state once it is the leader.
    fn settle_as(&mut self, view: &View<'_>) {
        let is_open = |ticket: u64| self.open.contains_key(&ticket);
        for (name, promise) in &mut self.services {
            let found = view.state().service_named(name);
            promise.settle_as(found.map(|service| service.spec.clone()), is_open);
        }
        for (n, promise) in &mut self.nodes {
            let found = view.state().node(&id(*n));
            promise.settle_as(found.map(|node| node.spec.availability), is_open);
        }
        if let (Some(promise), Some(cluster)) = (&mut self.swarm, view.cluster()) {
            promise.settle_as(cluster.spec.clone(), is_open);
        }
    }
}

#[test]
fn force_new_cluster_recovers_from_losing_two_of_three_managers() {
    use super::{Chance, Shape};
    let mut cluster = Cluster::shaped(Chance::new(1), Shape::plain(3, 1));
    let leader = cluster.leader().expect("it is calm");
    cluster.serve(leader, "web", 4);
    cluster.run(5_000);
    let left = (leader + 1) % 3;
    cluster.lose_all_but(left);
    assert_eq!(cluster.leader(), Some(left));
    cluster.quiet_times();
    let managers = (0..4).filter(|n| cluster.is_a_manager(*n));
    assert_eq!(managers.collect::<Vec<_>>(), [left]);
}
