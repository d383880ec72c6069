//! Checks that the cluster converges to the desired state within a bounded time after faults stop.

use super::Cluster;
use super::admin::AUTOPILOT;
use super::node::id;
use skep_control::engine::View;
use skep_control::model::*;
use std::collections::BTreeSet;

/// Time allowed for convergence after faults stop, in ms. A node that failed repeatedly is held
/// back for five minutes.
const SETTLE_MS: u64 = 420_000;

impl Cluster {
    /// Stops faults, repairs every service and waits for convergence. Returns the time taken, in
    /// ms.
    pub(super) fn quiet_times(&mut self) -> u64 {
        let begin = self.now;
        self.calm_down();
        let end = begin + SETTLE_MS;
        while self.set_right() || self.wrong().is_some() {
            if self.now > end {
                let wrong = self.wrong().unwrap_or_else(|| "it is never done".into());
                panic!("after {SETTLE_MS} ms: {wrong}\n{}", self.tasks_known());
            }
            self.run(1_000);
        }
        let leader = self.leader().expect("nothing is wrong");
        let engine = self.nodes[leader].engine.as_ref().expect("it leads");
        self.operators.hold(&engine.view());
        self.now - begin
    }

    /// Formats each node's view of the tasks for a failure report.
    fn tasks_known(&self) -> String {
        let mut told = String::new();
        for (n, node) in self.nodes.iter().enumerate() {
            for task in node.engine.iter().flat_map(|of| of.view().tasks()) {
                let (id, is, wanted) = (&task.id, task.status.state, task.desired);
                told += &format!("  to {n}, {id} is {is:?} and is to be {wanted:?}\n");
            }
        }
        told
    }

    /// Performs one operator action needed for convergence. Returns false if none is left.
    fn set_right(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return true;
        };
        for n in 0..self.nodes.len() {
            if self.nodes[n].is_on() && self.nodes[n].vault.is_locked() {
                self.unlock(n, self.nodes[n].starts);
                return true;
            }
            if self.is_out(n) {
                self.leave(n);
                return true;
            }
            if self.nodes[n].member.is_none() && n < self.shape.first {
                self.join(n, NodeRole::Worker);
                return true;
            }
        }
        let (has_takers, odd) = self.look_over(leader);
        if !has_takers {
            self.make_available(leader, leader, Availability::Active);
            return true;
        }
        if let Some(service) = odd {
            let mut spec = service.spec.clone();
            spec.task_template.container_spec.image = "ok".into();
            spec.task_template.force_update += 1;
            self.update(leader, &service, spec);
            return true;
        }
        false
    }

    /// Returns whether any node accepts tasks, and a service that has a broken image or an
    /// abandoned update.
    fn look_over(&self, leader: usize) -> (bool, Option<Service>) {
        let Some(engine) = &self.nodes[leader].engine else {
            return (true, None);
        };
        let view = engine.view();
        let is_active = |node: &Node| node.spec.availability == Availability::Active;
        let mut nodes = view.state().nodes();
        let has_takers = nodes.any(|node| is_active(node) && self.is_member(node));
        let is_odd =
            |of: &&Service| of.spec.task_template.container_spec.image != "ok" || is_given_up(of);
        let odd = view.state().services().find(is_odd).cloned();
        (has_takers, odd)
    }

    /// Returns whether node `n` considers itself a member although the leader does not.
    fn is_out(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let leader = self.leader().and_then(|of| self.nodes[of].engine.as_ref());
        let is_known = leader.is_some_and(|of| of.view().state().node(&id(n)).is_some());
        node.member.is_some() && node.is_on() && !is_known
    }

    fn is_member(&self, node: &Node) -> bool {
        let mut all = self.nodes.iter().enumerate();
        all.any(|(n, of)| id(n) == node.id && of.member.is_some())
    }

    /// Describes the first deviation from the desired state, if there is one.
    pub(super) fn wrong(&self) -> Option<String> {
        let Some(leader) = self.leader() else {
            return Some("there is no leader".into());
        };
        let view = self.nodes[leader].engine.as_ref()?.view();
        for (n, node) in self.nodes.iter().enumerate() {
            let Some(engine) = &node.engine else {
                return Some(format!("{n} is off"));
            };
            let row = view.state().node(&id(n));
            if node.member.is_none() {
                continue;
            }
            let Some(row) = row else {
                return Some(format!("{n} is not in the tables"));
            };
            let status = view.node_status(row);
            if status.state != NodeState::Ready {
                return Some(format!("{n} is {:?}", status.state));
            }
            let is_to_manage = row.spec.role == NodeRole::Manager;
            if is_to_manage != row.raft_id.is_some() || is_to_manage != engine.view().is_manager() {
                return Some(format!("{n} is to be a {:?}", row.spec.role));
            }
            if is_to_manage && engine.view().state() != view.state() {
                return Some(format!("{n} has other tables than the leader {leader}"));
            }
            let open = Lock::default();
            let lock = if is_to_manage {
                view.state().lock()
            } else {
                &open
            };
            if let Some(wrong) = node.vault.wrong(lock) {
                return Some(format!("{n} {wrong}"));
            }
        }
        if let Some(wrong) = self.wrong_managers(&view).or_else(|| self.wrong_tunnels()) {
            return Some(wrong);
        }
        let services = view.state().services();
        let mut wrong = services.filter_map(|service| self.wrong_service(&view, service));
        wrong.next().or_else(|| self.left_over(&view))
    }

    /// Describes a mismatch between the manager count and the autopilot target.
    fn wrong_managers(&self, view: &View<'_>) -> Option<String> {
        let label = view.cluster()?.spec.labels.get(AUTOPILOT)?;
        let wanted: usize = label.parse().ok()?;
        let is_manager = |node: &&Node| node.spec.role == NodeRole::Manager;
        let is_able = |node: &&Node| {
            is_manager(node)
                || self.is_member(node) && node.spec.availability == Availability::Active
        };
        let managers = view.state().nodes().filter(is_manager).count();
        let most = view.state().nodes().filter(is_able).count();
        let is_right = managers == wanted.min(most);
        (!is_right).then(|| format!("{managers} of {wanted} manage, of {most} who could"))
    }

    fn wrong_service(&self, view: &View<'_>, service: &Service) -> Option<String> {
        let name = &service.spec.name;
        let is_takers =
            |node: &&Node| node.spec.availability == Availability::Active && self.is_member(node);
        let takers = view.state().nodes().filter(is_takers).count();
        let running = self.nodes.iter().flat_map(|node| node.executor.running());
        let running = running.filter(|(_, of)| of.service == service.id).count();
        if service.spec.mode.is_global() {
            // Paused nodes keep their tasks.
            let rows = view.state().nodes();
            let rows = rows.filter(|node| node.spec.availability != Availability::Drain);
            let most = rows.count();
            let is_right = (takers..=most).contains(&running);
            return (!is_right).then(|| format!("{name}: {running} of {takers} run"));
        }
        let replicas = service.spec.mode.replicas();
        if running as u64 != replicas {
            return Some(format!("{name}: {running} of {replicas} run"));
        }
        let status = service.update_status.as_ref();
        let is_done = status.is_none_or(|of| of.state == UpdateState::Completed);
        (!is_done).then(|| format!("{name} is still updated: {status:?}"))
    }

    /// Describes a container that belongs to no service or task, if there is one.
    fn left_over(&self, view: &View<'_>) -> Option<String> {
        let services: BTreeSet<&ServiceId> = view.state().services().map(|of| &of.id).collect();
        let known: BTreeSet<TaskId> = view.tasks().into_iter().map(|task| task.id).collect();
        for (n, node) in self.nodes.iter().enumerate() {
            for (task, of) in node.executor.running() {
                if !services.contains(&of.service) {
                    return Some(format!("{task} runs on {n}, of no service"));
                }
            }
            let mut kept = node.executor.containers.keys();
            if let Some(task) = kept.find(|task| !known.contains(*task)) {
                return Some(format!("the container of {task} is left over on {n}"));
            }
        }
        None
    }
}

fn is_given_up(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    status.is_some_and(|of| {
        use UpdateState::*;
        matches!(of.state, Paused | RollbackPaused | RollbackCompleted)
    })
}
