//! One cause is one condition, and the history says only what has happened.

use super::net::SimNetwork;
use super::steps::{Board, FIRST, shop};
use super::*;
use crate::health::{Condition, INTERVAL_MS, Kind, Monitor, Notifier};

/// Runs a board, and returns the conditions of each assessment.
fn watch(board: &mut Board, minutes: u64) -> Vec<Vec<Condition>> {
    let mut monitor = Monitor::default();
    let assessments = (0..minutes * 60_000 / INTERVAL_MS).map(|_| {
        board.run(INTERVAL_MS / 1_000);
        monitor.assess(board.node.now, board.node.engine.view(), &[]);
        monitor.conditions()
    });
    assessments.collect()
}

#[test]
fn a_bad_release_is_one_condition_with_the_projects_own_commands() {
    let mut board = Board::running(shop(FIRST));
    board.deploy(shop(["db2", "step-of-2", "crash-after-3", "worker1"]), 0);
    let last = watch(&mut board, 4).pop().unwrap();
    let [condition] = &last[..] else {
        panic!("{last:#?}");
    };
    assert_eq!(condition.kind, Kind::UpdateFailed);
    assert!(
        condition.summary.ends_with("It affects service shop_web"),
        "{condition:?}"
    );
    assert!(!condition.remedy.contains("skep service"), "{condition:?}");
}

#[test]
fn a_server_that_waits_for_its_step_is_no_trouble_and_a_completed_step_lacks_nothing() {
    let mut board = Board::running(shop(FIRST));
    board.deploy(shop(["db1", "step-of-150", "web2", "worker1"]), 0);
    assert_eq!(watch(&mut board, 4).concat(), []);
    let view = board.node.engine.view();
    let step = view.counts(&board.node.service("shop_migrate"));
    assert_eq!((step.running, step.desired, step.completed), (0, 0, 1));
}

/// The history that one of three managers writes.
struct Witness {
    net: SimNetwork,
    number: usize,
    monitor: Monitor,
    notifier: Notifier,
}

impl Witness {
    fn leader() -> Self {
        let mut net = SimNetwork::cluster(3, 0);
        Self {
            number: net.leader(),
            net,
            monitor: Monitor::default(),
            notifier: Notifier::default(),
        }
    }

    fn run(&mut self, seconds: u64) -> Vec<String> {
        let mut entries = Vec::new();
        for _ in 0..seconds * 1_000 / INTERVAL_MS {
            self.net.run(INTERVAL_MS);
            let node = self.net.node(self.number);
            let view = node.engine.view();
            self.monitor.assess(node.now, view, &[]);
            let changes = self
                .notifier
                .advance(node.now, WallTime(1), view, &self.monitor);
            entries.extend(changes.into_iter().map(|change| {
                let verb = change.age_ms.map_or("end", |_| "begin");
                format!("{verb} {}", change.kind)
            }));
        }
        entries.sort();
        entries
    }
}

#[test]
fn losing_the_quorum_is_no_recovery() {
    let mut witness = Witness::leader();
    witness.net.power_off(witness.number % 3 + 1);
    assert_eq!(witness.run(70), ["begin NodeDown"]);
    witness.net.power_off((witness.number + 1) % 3 + 1);
    assert_eq!(witness.run(100), ["begin NoQuorum", "begin NodeDown"]);
    let kinds = |all: Vec<Condition>| Vec::from_iter(all.iter().map(|one| one.kind));
    assert_eq!(kinds(witness.monitor.conditions()), [Kind::NoQuorum]);
    assert_eq!(kinds(witness.monitor.effects()), [Kind::NodeDown; 2]);
}

#[test]
fn an_unplugged_manager_does_not_record_that_the_fleet_had_no_leader() {
    let mut witness = Witness::leader();
    witness.net.isolate(witness.number);
    assert_eq!(witness.run(70), ["begin CutOff"]);
}
