//! Injects deliberate bugs to verify that each invariant check detects them.

use super::params::Params;
use super::safety::{Checks, OVERLAP_MAX_MS};
use super::{Cluster, Rng};
use skep_control::engine::{Message, Step};
use skep_control::wire::Assign;
use skep_model::*;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A deliberate bug in the simulated environment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// The disk acknowledges writes but discards them.
    DiskDropsWrites,
    /// Containers ignore stop and remove steps.
    StopsIgnored,
}

/// Runs a scenario that must panic and returns the panic message.
fn panic_message(scenario: impl FnOnce()) -> String {
    let message = catch_unwind(AssertUnwindSafe(scenario)).expect_err("no check detected the bug");
    let text = message.downcast_ref::<String>().cloned();
    text.or_else(|| {
        message
            .downcast_ref::<&str>()
            .map(|text| (*text).to_owned())
    })
    .unwrap_or_default()
}

#[track_caller]
fn assert_detects(expected: &str, scenario: impl FnOnce()) {
    let message = panic_message(scenario);
    assert!(
        message.contains(expected),
        "the panic message '{message}' lacks '{expected}'"
    );
}

/// Returns a cluster of three managers and a worker that runs one service.
fn test_cluster() -> Cluster {
    let mut cluster = Cluster::with_params(Rng::new(1), Params::plain(3, 1));
    let leader = cluster.leader().expect("a leader exists without faults");
    cluster.create_service(leader, "web", 4);
    cluster.run(5_000);
    assert_eq!(cluster.find_deviation(), None);
    cluster
}

#[test]
fn detects_a_disk_that_loses_acknowledged_writes() {
    assert_detects("was promised", || {
        let mut cluster = test_cluster();
        cluster.injected_bug = Some(InjectedBug::DiskDropsWrites);
        let leader = cluster.leader().expect("a leader exists without faults");
        cluster.create_service(leader, "lost", 1);
        for n in 0..cluster.nodes.len() {
            cluster.power_off(n);
        }
        cluster.injected_bug = None;
        cluster.run(60_000);
        cluster.run_recovery_phase();
    });
}

#[test]
fn detects_containers_that_do_not_stop() {
    assert_detects("2 of 1 run", || {
        let mut cluster = test_cluster();
        cluster.injected_bug = Some(InjectedBug::StopsIgnored);
        let leader = cluster.leader().expect("a leader exists without faults");
        cluster.create_service(leader, "few", 2);
        cluster.run(5_000);
        cluster.scale(leader, "few", 1);
        cluster.run_recovery_phase();
    });
}

#[test]
fn detects_two_containers_in_one_slot() {
    assert_detects("processes since", || {
        let mut cluster = test_cluster();
        let mut doubled = cluster.nodes[0].executor.clone();
        for node in &cluster.nodes {
            doubled.containers.extend(node.executor.containers.clone());
        }
        cluster.nodes[3].executor = doubled;
        cluster.run(OVERLAP_MAX_MS + 1_000);
    });
}

#[test]
fn detects_two_leaders_in_one_term() {
    assert_detects("term 7 has two leaders", || {
        let mut checks = Checks::default();
        let message = Message::Assign(Box::new(Assign {
            term: 7,
            set: AssignmentSet::default(),
        }));
        checks.on_message(1, &message.clone());
        checks.on_message(2, &message.clone());
    });
}

#[test]
fn detects_a_stale_leader_after_force_new_cluster() {
    assert_detects("1 is a stale leader after force-new-cluster", || {
        let mut checks = Checks::default();
        checks.record_leader(1, 7);
        checks.reset_to_version(9, &[1, 2]);
        checks.record_leader(0, 8);
        checks.record_leader(1, 9);
    });
}

#[test]
fn detects_diverging_state_at_the_same_version() {
    assert_detects("1 has diverging state at version 9", || {
        let mut checks = Checks::default();
        checks.check_state_hash(0, 9, b"tables");
        checks.check_state_hash(1, 9, b"others");
    });
}

#[test]
fn detects_illegal_assignment_changes() {
    let original = Assignment {
        id: "a".into(),
        node: Some("n".into()),
        desired: TaskState::Shutdown,
        ..Assignment::default()
    };
    let moved = Assignment {
        node: Some("m".into()),
        ..original.clone()
    };
    let back = Assignment {
        desired: TaskState::Running,
        ..original.clone()
    };
    for other in [moved, back] {
        assert_detects("and is AssignmentSnapshot", || {
            let mut checks = Checks::default();
            checks.check_assignments(&[&original]);
            checks.check_assignments(&[&other]);
        });
    }
    assert_detects("was removed, and is there again", || {
        let mut checks = Checks::default();
        checks.check_assignments(&[&original]);
        checks.check_assignments(&[]);
        checks.check_assignments(&[&original]);
    });
}

#[test]
fn detects_a_task_on_two_nodes() {
    assert_detects("is on two nodes", || {
        let mut checks = Checks::default();
        let step = Step::Prepare(Box::default());
        checks.check_step(0, &step);
        checks.check_step(1, &step);
    });
}

#[test]
fn traffic_hash_depends_only_on_the_seed() {
    let traffic_hash = |seed| {
        let mut cluster = Cluster::new(seed);
        cluster.run(1_000);
        cluster.hash
    };
    assert_eq!(traffic_hash(5), traffic_hash(5));
    assert_ne!(traffic_hash(5), traffic_hash(6));
}
