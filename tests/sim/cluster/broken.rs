//! Injects deliberate bugs to verify that each invariant check detects them.

use super::checks::{Checks, TWICE_MS};
use super::shape::Shape;
use super::{Chance, Cluster};
use skep_control::engine::{Message, Step};
use skep_control::model::*;
use skep_control::wire::Assign;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A deliberate bug in the simulated environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Broken {
    /// The disk acknowledges writes but discards them.
    DiskLies,
    /// Containers ignore stop and remove steps.
    NothingStops,
}

/// Runs a scenario that must panic and returns the panic message.
fn complaint(story: impl FnOnce()) -> String {
    let said = catch_unwind(AssertUnwindSafe(story)).expect_err("nobody saw it");
    let text = said.downcast_ref::<String>().cloned();
    text.or_else(|| said.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_default()
}

#[track_caller]
fn sees(what: &str, story: impl FnOnce()) {
    let said = complaint(story);
    assert!(
        said.contains(what),
        "it says '{said}', and nothing of '{what}'"
    );
}

/// Returns a cluster of three managers and a worker that runs one service.
fn world() -> Cluster {
    let mut cluster = Cluster::shaped(Chance::new(1), Shape::plain(3, 1));
    let leader = cluster.leader().expect("it is calm");
    cluster.serve(leader, "web", 4);
    cluster.run(5_000);
    assert_eq!(cluster.wrong(), None);
    cluster
}

#[test]
fn detects_a_disk_that_loses_acknowledged_writes() {
    sees("was promised", || {
        let mut cluster = world();
        cluster.broken = Some(Broken::DiskLies);
        let leader = cluster.leader().expect("it is calm");
        cluster.serve(leader, "lost", 1);
        for n in 0..cluster.nodes.len() {
            cluster.switch_off(n);
        }
        cluster.broken = None;
        cluster.run(60_000);
        cluster.quiet_times();
    });
}

#[test]
fn detects_containers_that_do_not_stop() {
    sees("2 of 1 run", || {
        let mut cluster = world();
        cluster.broken = Some(Broken::NothingStops);
        let leader = cluster.leader().expect("it is calm");
        cluster.serve(leader, "few", 2);
        cluster.run(5_000);
        cluster.scale(leader, "few", 1);
        cluster.quiet_times();
    });
}

#[test]
fn detects_two_containers_in_one_slot() {
    sees("processes since", || {
        let mut cluster = world();
        let mut twin = cluster.nodes[0].executor.clone();
        for node in &cluster.nodes {
            twin.containers.extend(node.executor.containers.clone());
        }
        cluster.nodes[3].executor = twin;
        cluster.run(TWICE_MS + 1_000);
    });
}

#[test]
fn detects_two_leaders_in_one_term() {
    sees("term 7 has two leaders", || {
        let mut checks = Checks::default();
        let said = Message::Assign(Box::new(Assign {
            term: 7,
            set: AssignmentSet::default(),
        }));
        checks.said(1, &said);
        checks.said(2, &said);
    });
}

#[test]
fn detects_a_stale_leader_after_force_new_cluster() {
    sees("1 leads a cluster that went on without it", || {
        let mut checks = Checks::default();
        checks.leads(1, 7);
        checks.go_back_to(9, &[1, 2]);
        checks.leads(0, 8);
        checks.leads(1, 9);
    });
}

#[test]
fn detects_diverging_state_at_the_same_version() {
    sees("1 has other tables of version 9", || {
        let mut checks = Checks::default();
        checks.are_the_same(0, 9, b"tables");
        checks.are_the_same(1, 9, b"others");
    });
}

#[test]
fn detects_illegal_assignment_changes() {
    let there = Assignment {
        id: "a".into(),
        node: Some("n".into()),
        desired: TaskState::Shutdown,
        ..Assignment::default()
    };
    let moved = Assignment {
        node: Some("m".into()),
        ..there.clone()
    };
    let back = Assignment {
        desired: TaskState::Running,
        ..there.clone()
    };
    for other in [moved, back] {
        sees("and is Written", || {
            let mut checks = Checks::default();
            checks.assignments(&[&there]);
            checks.assignments(&[&other]);
        });
    }
    sees("was removed, and is there again", || {
        let mut checks = Checks::default();
        checks.assignments(&[&there]);
        checks.assignments(&[]);
        checks.assignments(&[&there]);
    });
}

#[test]
fn detects_a_task_on_two_nodes() {
    sees("is on two nodes", || {
        let mut checks = Checks::default();
        let step = Step::Prepare(Box::default());
        checks.step(0, &step);
        checks.step(1, &step);
    });
}

#[test]
fn traffic_hash_depends_only_on_the_seed() {
    let told = |seed| {
        let mut cluster = Cluster::new(seed);
        cluster.run(1_000);
        cluster.hash
    };
    assert_eq!(told(5), told(5));
    assert_ne!(told(5), told(6));
}
