//! Random fault injection.

use super::node::id;
use super::{Cluster, Event};
use crate::executor::Fate;
use skep_control::model::NodeRole;

/// Longest pause between two faults, in ms.
const PAUSE_MS: u64 = 8_000;
/// Bound on the random part of a power outage, in ms.
const DARK_MS: u64 = 25_000;
/// Bound for a long outage, in ms. It is long enough for autopilot to replace a manager.
const DARK_LONG_MS: u64 = 150_000;
/// Bound on an agent's downtime, in ms. With a 6 s lease, 2 s to ask and 1 s to stop, a fenced task
/// must be gone after 10 s.
const AWAY_MS: u64 = 900;
/// Time allowed for a manager that lost data to catch up, in ms.
const HEAL_MS: u64 = 60_000;

impl Cluster {
    /// Runs the fault phase: random faults mixed with operator requests.
    pub(super) fn troubled_times(&mut self) {
        self.is_calm = false;
        self.begin_administration();
        for _ in 0..self.shape.troubles {
            self.strike();
            let pause = self.chance.below(PAUSE_MS);
            self.run(pause);
        }
    }

    fn pick(&mut self) -> usize {
        self.chance.below(self.nodes.len() as u64) as usize
    }

    fn strike(&mut self) {
        let (n, other) = (self.pick(), self.pick());
        match self.chance.below(25) {
            0 | 1 => self.switch_off(n),
            2 => self.kill_agent(n),
            3 | 4 => {
                self.note(format!("nothing gets from {n} to {other}"));
                self.cut(n, other);
            }
            5 => self.isolate(n),
            6 => self.split(),
            7 | 8 => {
                self.note("every way is open".into());
                self.heal();
            }
            9 => self.network.loss = self.chance.below(30),
            10 => {
                let pick = self.chance.word();
                if let Some((one, other)) = self.network.any_link(pick) {
                    self.note(format!("the link of {one} and {other} dies"));
                    self.break_link(one, other);
                }
            }
            11 if self.shape.has_stalls => self.stall(n),
            12 => self.lag(n),
            13 => self.turn_clock(n),
            14 => self.kill_container(n),
            15 if self.shape.has_old_cards => {
                self.note(format!("the card of {n} is copied"));
                self.nodes[n].copy_card();
            }
            16 if self.shape.has_old_cards => self.restore(n),
            17 if self.chance.percent(20) => {
                for n in 0..self.nodes.len() {
                    self.switch_off(n);
                }
            }
            18 if self.shape.has_disasters && self.chance.percent(50) => self.lose_all_but(n),
            19 if self.shape.has_old_cards => self.damage(n),
            20 => self.carry(n),
            _ => self.operators_act(),
        }
    }

    pub(super) fn switch_off(&mut self, n: usize) {
        if !self.nodes[n].is_on() {
            return;
        }
        self.note(format!("the power of {n} goes"));
        self.nodes[n].lose_power(self.now, &mut self.chance);
        self.gone(n);
        let is_long = self.shape.pilots > 0 && self.chance.percent(10);
        let most = if is_long { DARK_LONG_MS } else { DARK_MS };
        let after = 500 + self.chance.below(most);
        self.after(after, Event::Start(n));
    }

    pub(super) fn kill_agent(&mut self, n: usize) {
        if !self.nodes[n].is_on() || self.nodes[n].still_until(self.now).is_some() {
            return;
        }
        self.note(format!("the agent of {n} is killed"));
        self.nodes[n].kill_agent(self.now, &mut self.chance);
        self.gone(n);
        let after = self.chance.below(AWAY_MS);
        self.after(after, Event::Start(n));
    }

    pub(super) fn gone(&mut self, n: usize) {
        self.drop_links(n);
        self.operators.forget_asked(n);
    }

    pub(super) fn isolate(&mut self, n: usize) {
        self.note(format!("{n} is alone"));
        for other in 0..self.nodes.len() {
            self.cut(n, other);
            self.cut(other, n);
        }
    }

    /// Partitions the nodes into two groups. Sometimes a few paths between the groups stay open.
    fn split(&mut self) {
        let side: Vec<bool> = self.nodes.iter().map(|_| self.chance.percent(50)).collect();
        let thoroughly = [100, 100, 70][self.chance.below(3) as usize];
        self.note(format!(
            "{side:?} are apart, {thoroughly} in a hundred ways"
        ));
        for one in 0..side.len() {
            for other in 0..side.len() {
                if side[one] != side[other] && self.chance.percent(thoroughly) {
                    self.cut(one, other);
                }
            }
        }
    }

    /// Freezes a node for a while, including its agent and containers.
    fn stall(&mut self, n: usize) {
        if !self.nodes[n].is_on() || self.nodes[n].still_until(self.now).is_some() {
            return;
        }
        let ms = 500 + self.chance.below(15_000);
        self.note(format!("{n} stands still for {ms} ms"));
        self.nodes[n].still = Some((self.now, self.now + ms));
        self.fall_silent(n, None);
    }

    /// Gives a node a random delay, or removes its delay.
    fn lag(&mut self, n: usize) {
        let most = if self.shape.has_stalls { 4_000 } else { 300 };
        let slow = self.chance.percent(60);
        self.nodes[n].lag_ms = if slow { self.chance.below(most) } else { 0 };
        self.note(format!("{n} lags by {} ms", self.nodes[n].lag_ms));
    }

    /// Sets a node's wall clock to 1970 or another random time.
    fn turn_clock(&mut self, n: usize) {
        let wall = &mut self.nodes[n].wall;
        *wall = match self.chance.below(4) {
            0 => 0,
            1 => self.chance.below(1 << 61) as i64,
            2 => wall.saturating_add(self.chance.below(1 << 50) as i64),
            _ => wall.saturating_sub(self.chance.below(1 << 50) as i64),
        };
    }

    pub(super) fn kill_container(&mut self, n: usize) {
        let running = self.nodes[n].executor.running();
        let all: Vec<_> = running.map(|(task, of)| (task.clone(), of.run)).collect();
        if all.is_empty() {
            return;
        }
        let (task, run) = all[self.chance.below(all.len() as u64) as usize].clone();
        self.note(format!("{task} is killed"));
        let start = self.nodes[n].starts;
        self.after(0, Event::Fate(n, start, Fate::Die(task, Some(run), 137)));
    }

    /// Reboots a node from an earlier copy of its disk.
    fn restore(&mut self, n: usize) {
        let node = &self.nodes[n];
        let is_usable = |joins| node.is_on() && node.joins == joins && node.member.is_some();
        let Some(card) = node.card.clone().filter(|card| is_usable(card.joins)) else {
            return;
        };
        let Some(is_manager) = self.may_forget(n, 2) else {
            return;
        };
        self.note(format!("{n} comes back with an old card"));
        self.nodes[n].lose_power(self.now, &mut self.chance);
        self.gone(n);
        self.nodes[n].put_card(card, &mut self.chance);
        self.after(1_000, Event::Start(n));
        if is_manager {
            self.wait_for_manager(n);
        }
    }

    /// Flips a bit in one of a node's logs, during either a power cut or an agent restart.
    fn damage(&mut self, n: usize) {
        let node = &self.nodes[n];
        if !node.is_on() || node.member.is_none() || node.still_until(self.now).is_some() {
            return;
        }
        let Some(is_manager) = self.may_forget(n, 3) else {
            return;
        };
        self.note(format!("the card of {n} forgets a bit"));
        match self.chance.percent(50) {
            true => self.nodes[n].lose_power(self.now, &mut self.chance),
            false => self.nodes[n].kill_agent(self.now, &mut self.chance),
        }
        self.gone(n);
        self.nodes[n].forget_a_bit(&mut self.chance);
        let after = self.chance.below(AWAY_MS);
        self.after(after, Event::Start(n));
        if is_manager {
            self.wait_for_manager(n);
        }
    }

    /// Decides whether node `n` may lose data within the limits that consensus documents. Only one
    /// manager may do so at a time, and only if at least `managers_min` managers exist and all are
    /// in sync. Returns whether `n` is a manager, or `None` if it must not lose data now.
    fn may_forget(&self, n: usize, managers_min: usize) -> Option<bool> {
        let all = 0..self.nodes.len();
        let managers: Vec<usize> = all.filter(|n| self.is_a_manager(*n)).collect();
        let is_manager = managers.contains(&n)
            || self.nodes[n].member_role() == Some(NodeRole::Manager)
            || self.view_of(n).is_some_and(|view| view.is_manager());
        let are_enough = managers.len() >= managers_min && self.are_together(&managers);
        (!is_manager || are_enough).then_some(is_manager)
    }

    /// Runs until manager `n` has caught up with the leader, for at most `HEAL_MS`.
    fn wait_for_manager(&mut self, n: usize) {
        let end = self.now + HEAL_MS;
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
    pub(super) fn is_a_manager(&self, n: usize) -> bool {
        let leader = self.leader().and_then(|of| self.nodes[of].engine.as_ref());
        leader.is_some_and(|leader| {
            let view = leader.view();
            let node = view.state().node(&id(n));
            node.is_some_and(|node| node.raft_id.is_some())
        })
    }

    /// Returns whether all these nodes are up, connected to each other and at the leader's version.
    pub(super) fn are_together(&self, all: &[usize]) -> bool {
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
                    .all(|other| one == other || self.is_open(*one, *other))
        })
    }

    /// Ends all node and network faults.
    pub(super) fn calm_down(&mut self) {
        self.is_calm = true;
        self.network.loss = 0;
        self.heal();
        for n in 0..self.nodes.len() {
            self.nodes[n].lag_ms = 0;
            if !self.nodes[n].is_on() {
                self.after(0, Event::Start(n));
            }
        }
    }
}

#[test]
fn cluster_recovers_from_bit_flips_in_its_logs() {
    use super::{Chance, Shape};
    let mut cluster = Cluster::shaped(Chance::new(1), Shape::plain(3, 1));
    let leader = cluster.leader().expect("it is calm");
    cluster.serve(leader, "web", 4);
    for round in 0..16 {
        cluster.run(5_000);
        cluster.damage(round % 4);
    }
    cluster.quiet_times();
    assert_eq!((0..3).filter(|n| cluster.nodes[*n].losses > 2).count(), 3);
}
