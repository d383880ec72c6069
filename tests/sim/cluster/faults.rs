//! Random fault injection.

use super::node::id;
use super::{Cluster, Event};
use crate::executor::ContainerEvent;
use skep_model::NodeRole;

/// Longest pause between two faults, in ms.
const PAUSE_MS: u64 = 8_000;
/// Bound on the random part of a power outage, in ms.
const OUTAGE_MS: u64 = 25_000;
/// Bound for a long outage, in ms. It is long enough for autopilot to replace a manager.
const LONG_OUTAGE_MS: u64 = 150_000;
/// Bound on an agent's downtime, in ms. With a 6 s lease, 2 s to ask and 1 s to stop, a fenced task
/// must be gone after 10 s.
const AGENT_DOWNTIME_MS: u64 = 900;
/// Time allowed for a manager that lost data to catch up, in ms.
const CATCH_UP_MS: u64 = 60_000;

impl Cluster {
    /// Runs the fault phase: random faults mixed with operator requests.
    pub(crate) fn run_fault_phase(&mut self) {
        self.faults_disabled = false;
        self.apply_initial_settings();
        for _ in 0..self.params.fault_actions {
            self.inject_fault();
            let pause = self.rng.below(PAUSE_MS);
            self.run(pause);
        }
    }

    fn random_node(&mut self) -> usize {
        self.rng.below(self.nodes.len() as u64) as usize
    }

    fn inject_fault(&mut self) {
        let n = self.random_node();
        let other = self.random_node();
        match self.rng.below(25) {
            0 | 1 => self.power_off(n),
            2 => self.kill_agent(n),
            3 | 4 => {
                self.log(format!("nothing gets from {n} to {other}"));
                self.cut(n, other);
            }
            5 => self.isolate(n),
            6 => self.partition(),
            7 | 8 => {
                self.log("all paths are restored".into());
                self.heal();
            }
            9 => self.network.loss = self.rng.below(30),
            10 => {
                let pick = self.rng.next_u64();
                if let Some((one, other)) = self.network.any_link(pick) {
                    self.log(format!("the link of {one} and {other} dies"));
                    self.break_link(one, other);
                }
            }
            11 if self.params.has_stalls => self.freeze(n),
            12 => self.set_random_lag(n),
            13 => self.jump_clock(n),
            14 => self.kill_container(n),
            15 if self.params.has_disk_faults => {
                self.log(format!("the disk of {n} is copied"));
                self.nodes[n].save_disk_image();
            }
            16 if self.params.has_disk_faults => self.restore_old_disk(n),
            17 if self.rng.percent(20) => {
                for n in 0..self.nodes.len() {
                    self.power_off(n);
                }
            }
            18 if self.params.has_disasters && self.rng.percent(50) => self.lose_other_managers(n),
            19 if self.params.has_disk_faults => self.corrupt_log(n),
            20 => self.change_address(n),
            _ => self.random_operator_request(),
        }
    }

    pub(crate) fn power_off(&mut self, n: usize) {
        if !self.nodes[n].is_on() {
            return;
        }
        self.log(format!("{n} loses power"));
        self.nodes[n].lose_power(self.now, &mut self.rng);
        self.on_agent_down(n);
        let is_long = self.params.autopilot > 0 && self.rng.percent(10);
        let limit = if is_long { LONG_OUTAGE_MS } else { OUTAGE_MS };
        let after = 500 + self.rng.below(limit);
        self.schedule(after, Event::Start(n));
    }

    pub(crate) fn kill_agent(&mut self, n: usize) {
        if !self.nodes[n].is_on() || self.nodes[n].frozen_until(self.now).is_some() {
            return;
        }
        self.log(format!("the agent of {n} is killed"));
        self.nodes[n].kill_agent(self.now, &mut self.rng);
        self.on_agent_down(n);
        let after = self.rng.below(AGENT_DOWNTIME_MS);
        self.schedule(after, Event::Start(n));
    }

    pub(crate) fn on_agent_down(&mut self, n: usize) {
        self.drop_links(n);
        self.operators.drop_requests_to(n);
    }

    pub(crate) fn isolate(&mut self, n: usize) {
        self.log(format!("{n} is isolated"));
        for other in 0..self.nodes.len() {
            self.cut(n, other);
            self.cut(other, n);
        }
    }

    /// Partitions the nodes into two groups. Sometimes a few paths between the groups stay open.
    pub(crate) fn partition(&mut self) {
        let side: Vec<bool> = self.nodes.iter().map(|_| self.rng.percent(50)).collect();
        let cut_percent = [100, 100, 70][self.rng.below(3) as usize];
        self.log(format!(
            "{side:?} are partitioned, {cut_percent}% of paths cut"
        ));
        for one in 0..side.len() {
            for other in 0..side.len() {
                if side[one] != side[other] && self.rng.percent(cut_percent) {
                    self.cut(one, other);
                }
            }
        }
    }

    /// Freezes a node for a while, including its agent and containers.
    fn freeze(&mut self, n: usize) {
        if !self.nodes[n].is_on() || self.nodes[n].frozen_until(self.now).is_some() {
            return;
        }
        let ms = 500 + self.rng.below(15_000);
        self.log(format!("{n} freezes for {ms} ms"));
        self.nodes[n].frozen = Some((self.now, self.now + ms));
        self.start_idle_timers(n, None);
    }

    /// Gives a node a random delay, or removes its delay.
    fn set_random_lag(&mut self, n: usize) {
        let limit = if self.params.has_stalls { 4_000 } else { 300 };
        let slow = self.rng.percent(60);
        self.nodes[n].lag_ms = if slow { self.rng.below(limit) } else { 0 };
        self.log(format!("{n} lags by {} ms", self.nodes[n].lag_ms));
    }

    /// Sets a node's wall clock to 1970 or another random time.
    fn jump_clock(&mut self, n: usize) {
        let wall = &mut self.nodes[n].wall;
        *wall = match self.rng.below(4) {
            0 => 0,
            1 => self.rng.below(1 << 61) as i64,
            2 => wall.saturating_add(self.rng.below(1 << 50) as i64),
            _ => wall.saturating_sub(self.rng.below(1 << 50) as i64),
        };
    }

    pub(crate) fn kill_container(&mut self, n: usize) {
        let running = self.nodes[n].executor.running();
        let all: Vec<_> = running
            .map(|(task, item)| (task.clone(), item.run))
            .collect();
        if all.is_empty() {
            return;
        }
        let (task, run) = all[self.rng.below(all.len() as u64) as usize].clone();
        self.log(format!("{task} is killed"));
        let incarnation = self.nodes[n].incarnation;
        self.schedule(
            0,
            Event::Container(n, incarnation, ContainerEvent::Exit(task, Some(run), 137)),
        );
    }

    /// Reboots a node from an earlier copy of its disk.
    fn restore_old_disk(&mut self, n: usize) {
        let node = &self.nodes[n];
        let is_usable = |joins| node.is_on() && node.joins == joins && node.member.is_some();
        let Some(image) = node
            .disk_image
            .clone()
            .filter(|image| is_usable(image.joins))
        else {
            return;
        };
        let Some(is_manager) = self.may_lose_data(n, 2) else {
            return;
        };
        self.log(format!("{n} reboots from an old disk image"));
        self.nodes[n].lose_power(self.now, &mut self.rng);
        self.on_agent_down(n);
        self.nodes[n].restore_disk_image(image, &mut self.rng);
        self.schedule(1_000, Event::Start(n));
        if is_manager {
            self.wait_for_manager(n);
        }
    }

    /// Flips a bit in one of a node's logs, during either a power cut or an agent restart.
    fn corrupt_log(&mut self, n: usize) {
        let node = &self.nodes[n];
        if !node.is_on() || node.member.is_none() || node.frozen_until(self.now).is_some() {
            return;
        }
        let Some(is_manager) = self.may_lose_data(n, 3) else {
            return;
        };
        self.log(format!("a bit flips on the disk of {n}"));
        if self.rng.percent(50) {
            self.nodes[n].lose_power(self.now, &mut self.rng)
        } else {
            self.nodes[n].kill_agent(self.now, &mut self.rng)
        }
        self.on_agent_down(n);
        self.nodes[n].flip_bit(&mut self.rng);
        let after = self.rng.below(AGENT_DOWNTIME_MS);
        self.schedule(after, Event::Start(n));
        if is_manager {
            self.wait_for_manager(n);
        }
    }

    /// Decides whether node `n` may lose data within the limits that consensus documents. Only one
    /// manager may do so at a time, and only if at least `managers_min` managers exist and all are
    /// in sync. Returns whether `n` is a manager, or `None` if it must not lose data now.
    fn may_lose_data(&self, n: usize, managers_min: usize) -> Option<bool> {
        let all = 0..self.nodes.len();
        let managers: Vec<usize> = all.filter(|n| self.is_raft_member(*n)).collect();
        let is_manager = managers.contains(&n)
            || self.nodes[n].member_role() == Some(NodeRole::Manager)
            || self.view_of(n).is_some_and(|view| view.is_manager());
        let are_enough = managers.len() >= managers_min && self.are_in_sync(&managers);
        (!is_manager || are_enough).then_some(is_manager)
    }

    /// Runs until manager `n` has caught up with the leader, for at most `CATCH_UP_MS`.
    fn wait_for_manager(&mut self, n: usize) {
        let end = self.now + CATCH_UP_MS;
        loop {
            self.run(500);
            let leader = self.leader().and_then(|leader| self.version(leader));
            let own = self.version(n);
            if leader.is_some() && own == leader || self.now > end {
                return;
            }
        }
    }

    fn version(&self, n: usize) -> Option<u64> {
        let engine = self.nodes[n].engine.as_ref()?;
        Some(engine.view().state().version())
    }

    /// Returns whether the leader lists node `n` as a Raft member.
    pub(crate) fn is_raft_member(&self, n: usize) -> bool {
        let leader = self
            .leader()
            .and_then(|item| self.nodes[item].engine.as_ref());
        leader.is_some_and(|leader| {
            let view = leader.view();
            let node = view.state().node(&id(n));
            node.is_some_and(|node| node.raft_id.is_some())
        })
    }

    /// Returns whether all these nodes are up, connected to each other and at the leader's version.
    pub(crate) fn are_in_sync(&self, all: &[usize]) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let version = self.version(leader);
        all.iter().all(|one| {
            let node = &self.nodes[*one];
            node.lag_ms == 0
                && self.version(*one) == version
                && all
                    .iter()
                    .all(|other| one == other || self.can_communicate(*one, *other))
        })
    }

    /// Ends all node and network faults.
    pub(crate) fn stop_faults(&mut self) {
        self.faults_disabled = true;
        self.network.loss = 0;
        self.heal();
        for n in 0..self.nodes.len() {
            self.nodes[n].lag_ms = 0;
            if !self.nodes[n].is_on() {
                self.schedule(0, Event::Start(n));
            }
        }
    }
}

#[test]
fn cluster_recovers_from_bit_flips_in_its_logs() {
    use super::{Params, Rng};
    let mut cluster = Cluster::with_params(Rng::new(1), Params::plain(3, 1));
    let leader = cluster.leader().expect("a leader exists without faults");
    cluster.create_service(leader, "web", 4);
    for round in 0..16 {
        cluster.run(5_000);
        cluster.corrupt_log(round % 4);
    }
    cluster.run_recovery_phase();
    assert_eq!((0..3).filter(|n| cluster.nodes[*n].losses > 2).count(), 3);
}
