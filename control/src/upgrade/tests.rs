//! Runs the rollout against simulated nodes, in fixed cases and in generated interleavings.

use super::*;
use skep_model::UpgradeProgress as Progress;
use skep_model::random::Random;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// Time between two of the leader's rounds, in ms.
const ROUND_MS: u64 = 10_000;

/// A simulated swarm. A node named `m…` is a manager, and `m0` is the first leader.
#[derive(Default)]
struct Swarm {
    rollout: Rollout,
    /// What each node would report. It has no entry before its first order.
    reports: BTreeMap<NodeId, UpgradeReport>,
    /// Nodes on which the new binary fails.
    broken: BTreeSet<NodeId>,
    without_archive: BTreeSet<NodeId>,
    silent_ms: BTreeMap<NodeId, u64>,
    /// The nodes that restarted, by round.
    restarts: Vec<Vec<String>>,
    writes: usize,
    /// The rollout is that of an OS update.
    is_os_update: bool,
    /// The nodes whose tasks have not recovered from their restart.
    recovering: BTreeSet<NodeId>,
    /// Their tasks never do.
    is_service_broken: bool,
    /// The leader's last answers, and for how long they have been the same.
    answers: BTreeMap<NodeId, Answer>,
    unchanged_ms: u64,
}

impl Swarm {
    fn new(managers: usize, workers: usize) -> Self {
        let mut swarm = Self::default();
        let managers = (0..managers).map(|number| format!("m{number}"));
        for name in managers.chain((0..workers).map(|number| format!("w{number}"))) {
            let member = Member {
                hostname: name.clone(),
                architecture: "aarch64".into(),
                state: NodeState::Ready,
                is_manager: name.starts_with('m'),
                is_voting: name.starts_with('m'),
                is_leader: name == "m0",
            };
            let nodes = &mut swarm.rollout.upgrade.nodes;
            nodes.insert(name.as_str().into(), Progress::Waiting);
            swarm.rollout.members.insert(name.into(), member);
        }
        swarm
    }

    fn member(&mut self, name: &str) -> &mut Member {
        self.rollout.members.get_mut(&NodeId::from(name)).unwrap()
    }

    fn progress(&self, name: &str) -> &Progress {
        &self.rollout.upgrade.nodes[&NodeId::from(name)]
    }

    fn set_power(&mut self, name: &str, is_on: bool) {
        let member = self.member(name);
        member.state = [NodeState::Down, NodeState::Ready][usize::from(is_on)];
        member.is_voting = member.is_manager && is_on;
        let node = NodeId::from(name);
        match self.reports.get(&node) {
            Some(UpgradeReport::Trying) if !is_on => {
                let failed = UpgradeReport::Failed("power cut".into());
                self.reports.insert(node, failed);
            }
            Some(UpgradeReport::Fetching | UpgradeReport::Ready) if !is_on => {
                self.reports.remove(&node);
            }
            _ => {}
        }
    }

    /// Lets each node for which `is_done` says so finish its download or its trial.
    fn work(&mut self, mut is_done: impl FnMut() -> bool) {
        let reports = &self.reports;
        self.recovering.retain(|node| {
            self.is_service_broken
                || reports.get(node) == Some(&UpgradeReport::Trying)
                || !is_done()
        });
        for (node, report) in self.reports.iter_mut().filter(|_| is_done()) {
            *report = match &*report {
                UpgradeReport::Fetching => UpgradeReport::Ready,
                UpgradeReport::Trying if self.broken.contains(node) => {
                    UpgradeReport::Failed("crash\u{1b}".into())
                }
                UpgradeReport::Trying => UpgradeReport::Upgraded,
                other => other.clone(),
            };
        }
    }

    /// Delivers an order, and checks the invariants if the node restarts.
    fn deliver(&mut self, node: &NodeId, order: &UpgradeOrder) -> Option<UpgradeReport> {
        let members = &self.rollout.members;
        if members[node].state != NodeState::Ready {
            return None;
        } else if self.without_archive.contains(node) {
            return Some(UpgradeReport::Unsupported("no archive".into()));
        }
        let report = self.reports.entry(node.clone());
        if *report.or_insert(UpgradeReport::Fetching) == UpgradeReport::Ready && order.may_restart {
            let upgrade = &self.rollout.upgrade;
            assert!(!upgrade.is_halted() && !upgrade.is_cancelled);
            let others = members
                .iter()
                .filter(|(id, it)| it.is_manager && *id != node);
            for (other, member) in others.filter(|_| members[node].is_manager) {
                assert!(member.is_voting, "{node} restarts while {other} is down");
                assert_ne!(self.reports.get(other), Some(&UpgradeReport::Trying));
            }
            if self.is_os_update {
                // A failure ends a turn without a recovery, and halts the rollout.
                let has_succeeded = |other: &&NodeId| {
                    upgrade.nodes.get(*other) == Some(&Progress::Upgraded)
                        || upgrade.nodes.get(*other) == Some(&Progress::Trying) && *other != node
                };
                let recovering = self.recovering.iter().filter(has_succeeded);
                assert_eq!(
                    recovering
                        .filter(|other| members.contains_key(*other))
                        .count(),
                    0
                );
                self.recovering.insert(node.clone());
            }
            self.reports.insert(node.clone(), UpgradeReport::Trying);
            self.restarts.last_mut().unwrap().push(node.to_string());
        }
        self.reports.get(node).cloned()
    }

    /// One round of the leader. `is_lost` says whether a response or the write is lost.
    fn round(&mut self, mut is_lost: impl FnMut() -> bool) {
        self.restarts.push(Vec::new());
        let mut answers = BTreeMap::new();
        for (node, order) in self.rollout.orders() {
            let report = self.deliver(&node, &order).filter(|_| !is_lost());
            let silent_ms = self.silent_ms.entry(node.clone()).or_default();
            *silent_ms = report.as_ref().map_or(*silent_ms + ROUND_MS, |_| 0);
            answers.insert(
                node,
                report.map_or(Answer::Silent(*silent_ms), Answer::Report),
            );
        }
        self.silent_ms.retain(|node, _| answers.contains_key(node));
        if let Some(nodes) = self.advance(answers).filter(|_| !is_lost()) {
            self.rollout.upgrade.nodes = nodes;
            self.writes += 1;
        }
    }

    fn advance(&mut self, answers: BTreeMap<NodeId, Answer>) -> Option<UpgradeNodes> {
        if !self.is_os_update {
            return self.rollout.advance(&answers);
        }
        self.unchanged_ms = if answers == self.answers {
            self.unchanged_ms + ROUND_MS
        } else {
            0
        };
        self.answers = answers;
        let rollout = OsRollout {
            rollout: self.rollout.clone(),
            trouble: self
                .recovering
                .first()
                .map(|node| format!("a task on {node}")),
            ..OsRollout::default()
        };
        rollout.advance(&self.answers, self.unchanged_ms)
    }

    /// Runs without faults until the rollout rests. Returns the restarts, as `a b, c`.
    fn settle(&mut self) -> String {
        for _ in 0..1000 {
            self.round(|| false);
            self.work(|| true);
            if self.rollout.phase() != Phase::Running {
                let rounds = self.restarts.drain(..).filter(|it| !it.is_empty());
                return rounds.map(|it| it.join(" ")).collect::<Vec<_>>().join(", ");
            }
        }
        panic!("the rollout does not end: {:?}", self.rollout.upgrade.nodes);
    }

    /// Does what `--retry` does, after the cause of the failures has gone.
    fn retry(&mut self) {
        self.broken.clear();
        let reports = &mut self.reports;
        reports.retain(|_, it| !matches!(it, UpgradeReport::Failed(_)));
        for progress in self.rollout.upgrade.nodes.values_mut() {
            if matches!(progress, Progress::Failed(_)) {
                *progress = Progress::Waiting;
            }
        }
    }
}

#[test]
fn one_worker_goes_first_then_the_managers_with_the_leader_last_then_batches() {
    let mut swarm = Swarm::new(3, 5);
    assert_eq!(swarm.settle(), "w0, m1, m2, m0, w1 w2, w3 w4");
    assert_eq!(swarm.rollout.phase(), Phase::Complete);
    assert!(swarm.rollout.upgrade.is_over());
    assert_eq!(Swarm::new(1, 0).settle(), "m0");
}

#[test]
fn each_architecture_is_tried_on_one_worker_first() {
    let mut swarm = Swarm::new(1, 5);
    swarm.member("w3").architecture = "armv7l".into();
    swarm.member("w4").architecture = "armv7l".into();
    assert_eq!(swarm.settle(), "w0, w3, m0, w1 w2, w4");
}

#[test]
fn one_fallback_halts_the_rollout_until_it_is_retried() {
    let mut swarm = Swarm::new(1, 4);
    swarm.broken.insert("w1".into());
    assert_eq!(swarm.settle(), "w0, m0, w1 w2");
    assert_eq!(swarm.rollout.phase(), Phase::Halted);
    assert_eq!(swarm.progress("w1"), &Progress::Failed("crash".into()));
    swarm.retry();
    assert_eq!(swarm.settle(), "w1 w3");
}

#[test]
fn removing_a_failed_node_does_not_resume_the_rollout() {
    let mut swarm = Swarm::new(1, 2);
    swarm.broken.insert("w0".into());
    assert_eq!(swarm.settle(), "w0");
    swarm.rollout.members.remove(&"w0".into());
    assert_eq!(swarm.settle(), "");
    assert_eq!(swarm.rollout.phase(), Phase::Halted);
}

#[test]
fn a_worker_that_is_off_follows_and_a_manager_that_is_off_holds_the_others() {
    let mut swarm = Swarm::new(3, 3);
    swarm.round(|| false);
    assert_eq!(swarm.progress("w0"), &Progress::Fetching);
    swarm.set_power("w0", false);
    swarm.set_power("m2", false);
    assert_eq!(swarm.settle(), "w1");
    assert!(matches!(swarm.rollout.phase(), Phase::Blocked(why) if why.contains("m2")));
    swarm.set_power("m2", true);
    assert_eq!(swarm.settle(), "m1, m2, m0, w2");
    assert_eq!(swarm.rollout.phase(), Phase::AwaitingReturns);
    assert_eq!(swarm.rollout.advance(&BTreeMap::new()), None);
    swarm.set_power("w0", true);
    assert_eq!(swarm.settle(), "w0");
}

#[test]
fn a_stall_of_the_first_worker_does_not_let_a_manager_go_first() {
    for is_os_update in [false, true] {
        for (state, order) in [(NodeState::Ready, "w0, m0"), (NodeState::Down, "m0")] {
            let mut swarm = Swarm::new(1, 1);
            swarm.is_os_update = is_os_update;
            swarm.round(|| false);
            swarm.member("w0").state = NodeState::Unknown;
            assert_eq!(swarm.settle(), "");
            assert!(matches!(swarm.rollout.phase(), Phase::Blocked(why) if why.contains("w0")));
            swarm.member("w0").state = state;
            assert_eq!(swarm.settle(), order);
        }
    }
    let mut swarm = Swarm::new(1, 2);
    swarm.member("w0").state = NodeState::Unknown;
    assert_eq!(swarm.settle(), "w1, m0");
}

#[test]
fn a_node_that_never_returns_from_its_trial_halts_the_rollout() {
    let mut swarm = Swarm::new(1, 2);
    while swarm.reports.get(&"w0".into()) != Some(&UpgradeReport::Trying) {
        swarm.work(|| true);
        swarm.round(|| false);
    }
    swarm.set_power("w0", false);
    assert_eq!(swarm.settle(), "w0");
    assert!(matches!(swarm.progress("w0"), Progress::Failed(why) if why.contains("responded")));
}

#[test]
fn nodes_without_an_archive_block_nothing() {
    let mut swarm = Swarm::new(3, 4);
    swarm.without_archive = ["w0".into(), "m1".into()].into();
    assert_eq!(swarm.settle(), "w1, m2, m0, w2 w3");
    assert_eq!(
        swarm.progress("m1"),
        &Progress::Skipped("no archive".into())
    );
    assert_eq!(swarm.rollout.phase(), Phase::Complete);
}

#[test]
fn cancelling_or_autolock_stops_further_restarts() {
    let mut swarm = Swarm::new(1, 1);
    swarm.round(|| false);
    swarm.rollout.upgrade.is_cancelled = true;
    assert_eq!(swarm.settle(), "");
    assert_eq!(swarm.rollout.phase(), Phase::Cancelled);
    let mut swarm = Swarm::new(1, 1);
    swarm.rollout.has_autolock = true;
    assert_eq!(swarm.settle(), "w0");
    assert!(matches!(swarm.rollout.phase(), Phase::Blocked(why) if why.contains("autolock")));
}

#[test]
fn a_batch_costs_two_writes_however_its_nodes_finish() {
    let mut swarm = Swarm::new(1, 201);
    let mut random = Random::new([7; 32]);
    while swarm.rollout.phase() == Phase::Running {
        swarm.round(|| false);
        swarm.work(|| random.below(3) == 0);
    }
    // The first worker, the manager, and ten batches of twenty.
    assert_eq!(swarm.writes, 1 + 2 * 12);
}

#[test]
fn an_os_update_goes_board_by_board_and_halts_for_a_service_that_stays_broken() {
    let os_update = || Swarm {
        is_os_update: true,
        ..Swarm::new(3, 4)
    };
    let mut swarm = os_update();
    swarm.member("w2").architecture = "Raspberry Pi 5".into();
    assert_eq!(swarm.settle(), "w0, w2, m1, m2, m0, w1, w3");
    let mut swarm = os_update();
    swarm.is_service_broken = true;
    assert_eq!(swarm.settle(), "w0");
    assert!(matches!(swarm.progress("w0"), Progress::Failed(why) if why.contains("which stays")));
}

/// Applies at most one random event.
fn disturb(swarm: &mut Swarm, random: &mut Random) {
    let names: Vec<String> = swarm
        .rollout
        .members
        .keys()
        .map(|it| it.0.clone())
        .collect();
    let name = names[random.below(names.len())].as_str();
    let is_restarting = swarm.reports.get(&name.into()) == Some(&UpgradeReport::Trying);
    match random.below(24) {
        0 if !swarm.member(name).is_leader => swarm.set_power(name, false),
        1..=5 => swarm.set_power(name, true),
        6 if swarm.member(name).is_voting => {
            let members = swarm.rollout.members.values_mut();
            members.for_each(|it| it.is_leader = it.hostname == name);
            swarm.silent_ms.clear();
        }
        7 if !is_restarting && swarm.member(name).state == NodeState::Ready => {
            let member = swarm.member(name);
            member.is_manager = true;
            member.is_voting = true;
        }
        8 if !swarm.member(name).is_leader => drop(swarm.rollout.members.remove(&name.into())),
        9 => drop(swarm.broken.insert(name.into())),
        10..=13 if !swarm.rollout.upgrade.is_active() => swarm.retry(),
        _ => {}
    }
}

#[test]
fn every_interleaving_is_safe_and_ends_with_all_nodes_upgraded() {
    let mut restarts_under_faults = 0;
    for seed in 0..4000_u32 {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&seed.to_le_bytes());
        let mut random = Random::new(bytes);
        let mut swarm = Swarm::new(1 + random.below(5), random.below(12));
        swarm.is_os_update = seed >= 2000;
        for _ in 0..random.below(80) {
            disturb(&mut swarm, &mut random);
            swarm.round(|| random.below(6) == 0);
            swarm.work(|| random.below(2) == 0);
        }
        restarts_under_faults += swarm.restarts.iter().flatten().count();
        for node in swarm.rollout.members.clone().keys() {
            swarm.set_power(node.as_str(), true);
        }
        swarm.settle();
        swarm.retry();
        swarm.settle();
        assert_eq!(swarm.rollout.phase(), Phase::Complete, "seed {seed}");
        for node in swarm.rollout.members.keys() {
            assert_eq!(swarm.reports[node], UpgradeReport::Upgraded, "seed {seed}");
        }
    }
    assert!(restarts_under_faults > 4000, "{restarts_under_faults}");
}
