//! Checks that the cluster converges to the desired state within a bounded time after faults stop.

use super::Cluster;
use super::admin::AUTOPILOT;
use super::node::id;
use skep_control::engine::View;
use skep_model::*;
use std::collections::BTreeSet;

/// Time allowed for convergence after faults stop, in ms. A node that failed repeatedly is held
/// back for five minutes.
const SETTLE_MS: u64 = 420_000;

impl Cluster {
    /// Stops faults, repairs every service and waits for convergence. Returns the time taken, in
    /// ms.
    pub(crate) fn run_recovery_phase(&mut self) -> u64 {
        let begin = self.now;
        self.stop_faults();
        let end = begin + SETTLE_MS;
        while self.repair_one() || self.find_deviation().is_some() {
            if self.now > end {
                let deviation = self
                    .find_deviation()
                    .unwrap_or_else(|| "it is never done".into());
                panic!("after {SETTLE_MS} ms: {deviation}\n{}", self.format_tasks());
            }
            self.run(1_000);
        }
        let leader = self.leader().expect("nothing is wrong");
        let engine = self.nodes[leader].engine.as_ref().expect("the leader runs");
        self.operators.check_acked(&engine.view());
        self.now - begin
    }

    /// Formats each node's view of the tasks for a failure report.
    fn format_tasks(&self) -> String {
        let mut text = String::new();
        for (n, node) in self.nodes.iter().enumerate() {
            for task in node.engine.iter().flat_map(|item| item.view().tasks()) {
                let id = &task.id;
                let state = task.status.state;
                let desired = task.desired;
                text += &format!("  to {n}, {id} is {state:?} and is to be {desired:?}\n");
            }
        }
        text
    }

    /// Performs one operator action needed for convergence. Returns false if none is left.
    fn repair_one(&mut self) -> bool {
        let Some(leader) = self.leader() else {
            return true;
        };
        for n in 0..self.nodes.len() {
            if self.nodes[n].is_on() && self.nodes[n].vault.is_locked() {
                self.unlock(n, self.nodes[n].incarnation);
                return true;
            }
            if self.is_evicted(n) {
                self.leave(n);
                return true;
            }
            if self.nodes[n].member.is_none() && n < self.params.initial_members {
                self.join(n, NodeRole::Worker);
                return true;
            }
        }
        let (has_active, broken) = self.survey(leader);
        if !has_active {
            self.set_availability(leader, leader, Availability::Active);
            return true;
        }
        if let Some(service) = broken {
            let mut spec = service.spec.clone();
            spec.task_template.container_spec.image = "ok".into();
            spec.task_template.force_update += 1;
            self.update_service(leader, &service, spec);
            return true;
        }
        false
    }

    /// Returns whether any node accepts tasks, and a service that has a broken image or an
    /// abandoned update.
    fn survey(&self, leader: usize) -> (bool, Option<Service>) {
        let Some(engine) = &self.nodes[leader].engine else {
            return (true, None);
        };
        let view = engine.view();
        let is_active = |node: &Node| node.spec.availability == Availability::Active;
        let mut nodes = view.state().nodes();
        let has_active = nodes.any(|node| is_active(node) && self.is_member(node));
        let is_broken = |item: &&Service| {
            item.spec.task_template.container_spec.image != "ok" || is_update_abandoned(item)
        };
        let broken = view.state().services().find(is_broken).cloned();
        (has_active, broken)
    }

    /// Returns whether node `n` considers itself a member although the leader does not.
    fn is_evicted(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let leader = self
            .leader()
            .and_then(|item| self.nodes[item].engine.as_ref());
        let is_known = leader.is_some_and(|item| item.view().state().node(&id(n)).is_some());
        node.member.is_some() && node.is_on() && !is_known
    }

    fn is_member(&self, node: &Node) -> bool {
        let mut all = self.nodes.iter().enumerate();
        all.any(|(n, item)| id(n) == node.id && item.member.is_some())
    }

    /// Describes the first deviation from the desired state, if there is one.
    pub(crate) fn find_deviation(&self) -> Option<String> {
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
                return Some(format!("{n} is not in the cluster state"));
            };
            let status = view.node_status(row);
            if status.state != NodeState::Ready {
                return Some(format!("{n} is {:?}", status.state));
            }
            let should_manage = row.spec.role == NodeRole::Manager;
            if should_manage != row.raft_id.is_some() || should_manage != engine.view().is_manager()
            {
                return Some(format!("{n} is to be a {:?}", row.spec.role));
            }
            if should_manage && engine.view().state() != view.state() {
                return Some(format!("{n} has different state than the leader {leader}"));
            }
            let unlocked = Lock::default();
            let lock = if should_manage {
                view.state().lock()
            } else {
                &unlocked
            };
            if let Some(deviation) = node.vault.find_deviation(lock) {
                return Some(format!("{n} {deviation}"));
            }
        }
        if let Some(deviation) = self
            .manager_deviation(&view)
            .or_else(|| self.find_stale_tunnel())
        {
            return Some(deviation);
        }
        let services = view.state().services();
        let mut deviation = services.filter_map(|service| self.service_deviation(&view, service));
        deviation.next().or_else(|| self.find_orphan(&view))
    }

    /// Describes a mismatch between the manager count and the autopilot target.
    fn manager_deviation(&self, view: &View<'_>) -> Option<String> {
        let label = view.cluster()?.spec.labels.get(AUTOPILOT)?;
        let desired: usize = label.parse().ok()?;
        let is_manager = |node: &&Node| node.spec.role == NodeRole::Manager;
        let is_eligible = |node: &&Node| {
            is_manager(node)
                || self.is_member(node) && node.spec.availability == Availability::Active
        };
        let managers = view.state().nodes().filter(is_manager).count();
        let limit = view.state().nodes().filter(is_eligible).count();
        let is_ok = managers == desired.min(limit);
        (!is_ok).then(|| format!("{managers} of {desired} managers, {limit} eligible"))
    }

    fn service_deviation(&self, view: &View<'_>, service: &Service) -> Option<String> {
        let name = &service.spec.name;
        let is_active =
            |node: &&Node| node.spec.availability == Availability::Active && self.is_member(node);
        let active = view.state().nodes().filter(is_active).count();
        let running = self.nodes.iter().flat_map(|node| node.executor.running());
        let running = running
            .filter(|(_, item)| item.service == service.id)
            .count();
        if service.spec.mode.is_global() {
            // Paused nodes keep their tasks.
            let rows = view.state().nodes();
            let rows = rows.filter(|node| node.spec.availability != Availability::Drain);
            let limit = rows.count();
            let is_ok = (active..=limit).contains(&running);
            return (!is_ok).then(|| format!("{name}: {running} of {active} run"));
        }
        let replicas = service.spec.mode.replicas();
        if running as u64 != replicas {
            return Some(format!("{name}: {running} of {replicas} run"));
        }
        let status = service.update_status.as_ref();
        let is_done = status.is_none_or(|item| item.state == UpdateState::Completed);
        (!is_done).then(|| format!("{name} is still updated: {status:?}"))
    }

    /// Describes a container that belongs to no service or task, if there is one.
    fn find_orphan(&self, view: &View<'_>) -> Option<String> {
        let services: BTreeSet<&ServiceId> = view.state().services().map(|item| &item.id).collect();
        let known: BTreeSet<TaskId> = view.tasks().into_iter().map(|task| task.id).collect();
        for (n, node) in self.nodes.iter().enumerate() {
            for (task, item) in node.executor.running() {
                if !services.contains(&item.service) {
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

fn is_update_abandoned(service: &Service) -> bool {
    let status = service.update_status.as_ref();
    status.is_some_and(|item| {
        use UpdateState::*;
        matches!(item.state, Paused | RollbackPaused | RollbackCompleted)
    })
}
