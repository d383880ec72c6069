//! Tests of nodes that go down, return, flap, drain or change labels.

use super::*;

#[test]
fn a_drained_node_loses_its_tasks_and_a_paused_one_keeps_them() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 4, |_| {});
    cluster.settle();
    cluster.update_node(1, |node| node.spec.availability = Availability::Pause);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2, 2]);
    cluster.update_node(1, |node| node.spec.availability = Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [4]);
    cluster.update_node(1, |node| node.spec.availability = Availability::Active);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [4], "nothing moves back");
}

#[test]
fn tasks_of_a_down_node_are_replaced_at_once() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 4, |_| {});
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [4]);
    assert_eq!(cluster.slots("web"), [1, 2, 3, 4]);
}

#[test]
fn a_group_has_one_wait_whichever_service_of_its_stack_has_the_label() {
    use crate::state::fencing::{delay_ms, group_wait_ms};
    use skep_model::replication::{REPLICATE_LABEL, ReplicatedVolume};
    // `db` and `cache` have volumes of one group, and `web` has none.
    for (labels, seconds) in [
        (["", "", ""], 120),
        (["", "", "30s"], 30),
        (["30s", "", ""], 30),
        (["30s", "", "10m"], 30),
        (["30s", "50s", ""], 50),
    ] {
        let mut cluster = TestCluster::new(1);
        for (name, label) in ["db", "cache", "web"].into_iter().zip(labels) {
            cluster.create(name, 1, |spec| {
                spec.labels.insert(STACK_LABEL.into(), "shop".into());
                if !label.is_empty() {
                    spec.labels.insert(RESCHEDULE_LABEL.into(), label.into());
                }
                if name != "web" {
                    spec.labels
                        .insert(REPLICATE_LABEL.into(), "failover=auto".into());
                    spec.task_template.container_spec.mounts.push(Mount {
                        kind: "volume".into(),
                        source: name.into(),
                        target: "/data".into(),
                        ..Mount::default()
                    });
                }
            });
        }
        for name in ["db", "cache"] {
            let record = ReplicatedVolume {
                group: "cache".into(),
                ..ReplicatedVolume::default()
            };
            let change = cluster.state.put_record(name, &record).unwrap();
            cluster.apply(Vec::from_iter(change));
        }
        let users = ["db", "cache"].map(|name| cluster.service(name));
        let wait_ms = group_wait_ms(&cluster.state, &users);
        assert_eq!(wait_ms, seconds * 1_000, "{labels:?}");
        for user in users {
            assert_eq!(delay_ms(&cluster.state, user), Some(wait_ms), "{labels:?}");
        }
    }
}

#[test]
fn reschedule_after_delays_replacing_the_tasks_of_a_down_node() {
    let mut cluster = TestCluster::new(2);
    let delayed = |spec: &mut ServiceSpec| {
        spec.labels.insert(RESCHEDULE_LABEL.into(), "10m".into());
    };
    cluster.create("web", 2, |_| {});
    cluster.create("db", 2, delayed);
    cluster.settle();
    let before = cluster.state.assignments_on(&"n0001".into()).count();
    cluster.set_liveness(1, NodeLiveness::Down);
    let until = cluster.now.plus(600_000);
    cluster.plan();
    cluster.run_nodes();
    let (_, wake_at) = cluster.plan();
    assert_eq!(wake_at, Some(until));
    let on_node = ["web", "db"].map(|name| cluster.tasks_on(name, 1));
    assert_eq!((before, on_node), (2, [0, 1]));

    // The node returns in time, and no task has moved.
    cluster.now = Millis(until.0 - 1);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(cluster.per_node("db"), [1, 1]);

    // Scaling does not wait for the node.
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.update("db", |spec| spec.mode = replicas(1));
    cluster.plan();
    assert_eq!(
        (cluster.tasks_on("db", 1), cluster.tasks_on("db", 2)),
        (0, 1)
    );
    cluster.update("db", |spec| spec.mode = replicas(2));
    cluster.settle();
    assert_eq!(cluster.tasks_on("db", 2), 2);

    // The wait ends at the timeout, or when the node is drained.
    for (name, is_drained) in [("one", false), ("other", true)] {
        cluster.now = cluster.now.plus(600_000);
        cluster.set_liveness(1, NodeLiveness::Up);
        cluster.create(name, 1, delayed);
        cluster.settle();
        cluster.set_liveness(1, NodeLiveness::Down);
        cluster.plan();
        assert_eq!(cluster.tasks_on(name, 1), 1);
        if is_drained {
            cluster.drain(&[1])
        } else {
            cluster.now = cluster.now.plus(600_000);
        }
        cluster.settle();
        assert_eq!(cluster.tasks_on(name, 2), 1);
    }
}

/// The node's report arrives while it is still marked down, and does not show whether the
/// interrupted tasks ever ran.
#[test]
fn sticky_and_delayed_tasks_stay_on_a_rebooted_node() {
    let mut cluster = TestCluster::new(2);
    for (name, label, value) in [
        ("patient", RESCHEDULE_LABEL, "10m"),
        ("sticky", STICKY_LABEL, "true"),
    ] {
        cluster.create(name, 2, |spec| {
            spec.labels.insert(label.into(), value.into());
        });
    }
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    let node = NodeId::from("n0001");
    let on_node = cluster.state.assignments_on(&node);
    let on_node: Vec<AssignmentId> = on_node.map(|task| task.id.clone()).collect();
    assert_eq!(on_node.len(), 2);
    for id in on_node {
        cluster.planner.saw(&cluster.state, &id);
        let attempt = &mut cluster.observed.get_mut(&id).unwrap().attempts[0];
        attempt.running_since = None;
        attempt.ended = Some(cluster.now);
        attempt.status.state = TaskState::Failed;
        attempt.status.err = NODE_DOWN_ERROR.into();
    }
    cluster.plan();
    assert_eq!(
        (
            cluster.tasks_on("patient", 1),
            cluster.tasks_on("sticky", 1)
        ),
        (1, 1)
    );
}

#[test]
fn a_sticky_task_that_never_started_does_not_wait_for_its_node() {
    let mut cluster = TestCluster::new(2);
    cluster.create("sticky", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    cluster.plan();
    let created: Vec<Assignment> = cluster.live("sticky").into_iter().cloned().collect();
    for task in created {
        cluster.report(&task, TaskState::Failed);
        let attempt = &mut cluster.observed.get_mut(&task.id).unwrap().attempts[0];
        attempt.status.err = format!("{START_FAILED_PREFIX}: no such file");
    }
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    assert_eq!(
        (cluster.tasks_on("sticky", 1), cluster.tasks_on("sticky", 2)),
        (0, 2)
    );
}

#[test]
fn scaling_down_removes_tasks_on_down_nodes_first() {
    let mut cluster = TestCluster::new(2);
    cluster.create("db", 3, |spec| {
        spec.labels.insert(RESCHEDULE_LABEL.into(), "10m".into());
    });
    cluster.settle();
    let (lost, busier) = match cluster.tasks_on("db", 1) {
        1 => (1, 2),
        _ => (2, 1),
    };
    cluster.set_liveness(lost, NodeLiveness::Down);
    cluster.update("db", |spec| spec.mode = replicas(2));
    cluster.plan();
    assert_eq!(
        (cluster.tasks_on("db", lost), cluster.tasks_on("db", busier)),
        (0, 2)
    );
}

#[test]
fn a_global_service_waits_for_down_nodes_but_its_updates_do_not() {
    let mut cluster = TestCluster::new(3);
    cluster.create("agent", 0, global);
    cluster.settle();
    let ids = |cluster: &TestCluster| {
        let live = cluster.live("agent").into_iter();
        live.map(|task| task.id.clone()).collect::<Vec<_>>()
    };
    let before = ids(&cluster);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    cluster.now = cluster.now.plus(86_400_000);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(ids(&cluster), before, "the tasks keep running");

    let update = |cluster: &mut TestCluster, image: &str| {
        cluster.update("agent", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        cluster.plan();
    };
    let finish_update = |cluster: &mut TestCluster| {
        for _ in 0..5 {
            cluster.settle();
            cluster.now = cluster.now.plus(6_000);
        }
        assert_eq!(cluster.update_state("agent"), Some(UpdateState::Completed));
    };
    // The node goes down before it is updated, and gets the new task when it returns.
    cluster.set_liveness(1, NodeLiveness::Down);
    update(&mut cluster, "two");
    assert_eq!(
        cluster.tasks_on("agent", 1),
        1,
        "the update may be rolled back"
    );
    finish_update(&mut cluster);
    assert_eq!(
        cluster.images("agent"),
        [("one".into(), 1), ("two".into(), 2)].into()
    );
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(cluster.images("agent"), [("two".into(), 3)].into());

    // The node goes down while its new task waits for the old one to stop.
    update(&mut cluster, "three");
    cluster.run_nodes();
    cluster.plan();
    cluster.set_liveness(1, NodeLiveness::Down);
    finish_update(&mut cluster);
    assert_eq!(cluster.images("agent"), [("three".into(), 3)].into());
    let waiting = |cluster: &TestCluster| {
        let live = cluster.live("agent").into_iter();
        live.filter(|task| task.desired == TaskState::Ready).count()
    };
    assert_eq!(waiting(&cluster), 1);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.plan();
    assert_eq!(
        waiting(&cluster),
        1,
        "until the old task is reported stopped"
    );
    cluster.settle();
    assert_eq!((waiting(&cluster), cluster.running("agent")), (0, 3));

    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.drain(&[1]);
    cluster.settle();
    assert_eq!(cluster.per_node("agent"), [1, 1]);
}

#[test]
fn a_node_in_unknown_state_keeps_its_tasks_and_gets_no_new_ones() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    // Simulate a new leader that has a report from only one node.
    cluster.liveness = LivenessTracker::default();
    cluster.set_liveness(2, NodeLiveness::Up);
    assert_eq!(cluster.plan().0, 0);
    cluster.create("more", 4, |_| {});
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [1, 1]);
    assert_eq!(cluster.per_node("more"), [4]);
}

#[test]
fn undelivered_tasks_are_rescheduled_unless_global_fenced_or_sticky() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.create("every", 0, global);
    for (name, label) in [("fenced", FENCE_LABEL), ("sticky", STICKY_LABEL)] {
        cluster.create(name, 2, |spec| {
            spec.labels.insert(label.into(), "true".into());
        });
    }
    cluster.plan();
    let node = NodeId::from("n0001");
    cluster.set_liveness(1, NodeLiveness::Unknown);
    assert_eq!(cluster.plan().0, 0, "the node may have received them");
    let assigned = cluster.state.assignments_on(&node);
    let assigned: BTreeSet<AssignmentId> = assigned.map(|task| task.id.clone()).collect();
    assert_eq!(assigned.len(), 4);
    cluster.liveness.note_untaken(&node, assigned);
    cluster.plan();
    let left = ["web", "every", "fenced", "sticky"].map(|name| cluster.tasks_on(name, 1));
    assert_eq!(left, [0, 1, 1, 1]);
    let live = cluster.live("web").into_iter();
    let starting = live.filter(|task| task.desired == TaskState::Running);
    assert_eq!(starting.count(), 2, "replacements start at once");
    // The node then receives the old assignment as already stopped.
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.liveness.note_untaken(&node, BTreeSet::new());
    cluster.settle();
    assert_eq!((cluster.tasks_on("web", 1), cluster.running("web")), (0, 2));
}

#[test]
fn a_returning_node_stops_its_replaced_tasks() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    assert_eq!(
        (cluster.tasks_on("web", 1), cluster.tasks_on("web", 2)),
        (1, 2)
    );
    cluster.run_nodes();
    cluster.plan();
    assert_eq!(cluster.per_node("web"), [2], "its replacement runs");
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2], "nothing moves back");
    assert_eq!(cluster.running("web"), 2);
}

#[test]
fn a_node_that_returns_before_the_replacement_runs_keeps_its_task() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    let ids = |cluster: &TestCluster| {
        cluster
            .live("web")
            .iter()
            .map(|task| task.id.clone())
            .collect::<Vec<_>>()
    };
    let before = ids(&cluster);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    assert_eq!(cluster.live("web").len(), 3);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.plan();
    cluster.settle();
    assert_eq!(ids(&cluster), before);
}

#[test]
fn a_flapping_node_is_ranked_last_and_never_excluded() {
    let mut cluster = TestCluster::new(2);
    for _ in 0..3 {
        cluster.set_liveness(1, NodeLiveness::Down);
        cluster.now = cluster.now.plus(1000);
        cluster.set_liveness(1, NodeLiveness::Up);
    }
    cluster.create("web", 2, |_| {});
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2]);
    cluster.create("more", 2, |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.id == n0001".into()],
            ..Placement::default()
        });
    });
    cluster.settle();
    assert_eq!(cluster.per_node("more"), [2]);
}

#[test]
fn a_node_that_loses_its_label_loses_the_task() {
    let mut cluster = TestCluster::new(2);
    for number in [1, 2] {
        cluster.update_node(number, |node| {
            node.spec.labels.insert("disk".into(), "ssd".into());
        });
    }
    cluster.create("web", 2, |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.labels.disk == ssd".into()],
            ..Placement::default()
        });
    });
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [1, 1]);
    cluster.update_node(2, |node| node.spec.labels.clear());
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2]);
}
