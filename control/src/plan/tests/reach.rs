//! Tests of nodes that go down, return, flap, drain or change labels.

use super::*;

#[test]
fn a_drained_node_loses_its_tasks_and_a_paused_one_keeps_them() {
    let mut stage = Stage::new(2);
    stage.create("web", 4, |_| {});
    stage.settle();
    stage.node(1, |node| node.spec.availability = Availability::Pause);
    stage.settle();
    assert_eq!(stage.per_node("web"), [2, 2]);
    stage.node(1, |node| node.spec.availability = Availability::Drain);
    stage.settle();
    assert_eq!(stage.per_node("web"), [4]);
    stage.node(1, |node| node.spec.availability = Availability::Active);
    stage.settle();
    assert_eq!(stage.per_node("web"), [4], "nothing moves back");
}

#[test]
fn tasks_of_a_down_node_are_replaced_at_once() {
    let mut stage = Stage::new(2);
    stage.create("web", 4, |_| {});
    stage.settle();
    stage.reach(1, Reach::Down);
    stage.settle();
    assert_eq!(stage.per_node("web"), [4]);
    assert_eq!(stage.slots("web"), [1, 2, 3, 4]);
}

#[test]
fn reschedule_after_delays_replacing_the_tasks_of_a_down_node() {
    let mut stage = Stage::new(2);
    let patient = |spec: &mut ServiceSpec| {
        spec.labels.insert(RESCHEDULE_LABEL.into(), "10m".into());
    };
    stage.create("web", 2, |_| {});
    stage.create("db", 2, patient);
    stage.settle();
    let before = stage.state.assignments_on(&"n0001".into()).count();
    stage.reach(1, Reach::Down);
    let until = stage.now.plus(600_000);
    stage.plan();
    stage.obey();
    let (_, wake_at) = stage.plan();
    assert_eq!(wake_at, Some(until));
    let there = ["web", "db"].map(|name| stage.on(name, 1));
    assert_eq!((before, there), (2, [0, 1]));

    // The node returns in time, and no task has moved.
    stage.now = Millis(until.0 - 1);
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!(stage.per_node("db"), [1, 1]);

    // Scaling does not wait for the node.
    stage.reach(1, Reach::Down);
    stage.update("db", |spec| spec.mode = replicas(1));
    stage.plan();
    assert_eq!((stage.on("db", 1), stage.on("db", 2)), (0, 1));
    stage.update("db", |spec| spec.mode = replicas(2));
    stage.settle();
    assert_eq!(stage.on("db", 2), 2);

    // The wait ends at the timeout, or when the node is drained.
    for (name, is_drained) in [("one", false), ("other", true)] {
        stage.now = stage.now.plus(600_000);
        stage.reach(1, Reach::Up);
        stage.create(name, 1, patient);
        stage.settle();
        stage.reach(1, Reach::Down);
        stage.plan();
        assert_eq!(stage.on(name, 1), 1);
        match is_drained {
            true => stage.drain(&[1]),
            false => stage.now = stage.now.plus(600_000),
        }
        stage.settle();
        assert_eq!(stage.on(name, 2), 1);
    }
}

/// The node's report arrives while it is still marked down, and does not show whether the
/// interrupted tasks ever ran.
#[test]
fn sticky_and_delayed_tasks_stay_on_a_rebooted_node() {
    let mut stage = Stage::new(2);
    for (name, label, value) in [
        ("patient", RESCHEDULE_LABEL, "10m"),
        ("sticky", STICKY_LABEL, "true"),
    ] {
        stage.create(name, 2, |spec| {
            spec.labels.insert(label.into(), value.into());
        });
    }
    stage.settle();
    stage.reach(1, Reach::Down);
    stage.plan();
    let board = NodeId::from("n0001");
    let there = stage.state.assignments_on(&board);
    let there: Vec<AssignmentId> = there.map(|of| of.id.clone()).collect();
    assert_eq!(there.len(), 2);
    for id in there {
        stage.planner.saw(&stage.state, &id);
        let attempt = &mut stage.seen.get_mut(&id).unwrap().attempts[0];
        attempt.running_since = None;
        attempt.ended = Some(stage.now);
        attempt.status.state = TaskState::Failed;
        attempt.status.err = WENT_DOWN.into();
    }
    stage.plan();
    assert_eq!((stage.on("patient", 1), stage.on("sticky", 1)), (1, 1));
}

#[test]
fn a_sticky_task_that_never_started_does_not_wait_for_its_node() {
    let mut stage = Stage::new(2);
    stage.create("sticky", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    stage.plan();
    let made: Vec<Assignment> = stage.live("sticky").into_iter().cloned().collect();
    for of in made {
        stage.see(&of, TaskState::Failed);
        let attempt = &mut stage.seen.get_mut(&of.id).unwrap().attempts[0];
        attempt.status.err = format!("{NOT_STARTED}: no such file");
    }
    stage.reach(1, Reach::Down);
    stage.plan();
    assert_eq!((stage.on("sticky", 1), stage.on("sticky", 2)), (0, 2));
}

#[test]
fn scaling_down_removes_tasks_on_down_nodes_first() {
    let mut stage = Stage::new(2);
    stage.create("db", 3, |spec| {
        spec.labels.insert(RESCHEDULE_LABEL.into(), "10m".into());
    });
    stage.settle();
    let (lost, busier) = match stage.on("db", 1) {
        1 => (1, 2),
        _ => (2, 1),
    };
    stage.reach(lost, Reach::Down);
    stage.update("db", |spec| spec.mode = replicas(2));
    stage.plan();
    assert_eq!((stage.on("db", lost), stage.on("db", busier)), (0, 2));
}

#[test]
fn a_global_service_waits_for_down_nodes_but_its_updates_do_not() {
    let mut stage = Stage::new(3);
    stage.create("agent", 0, global);
    stage.settle();
    let ids = |stage: &Stage| {
        let live = stage.live("agent").into_iter();
        live.map(|of| of.id.clone()).collect::<Vec<_>>()
    };
    let before = ids(&stage);
    stage.reach(1, Reach::Down);
    stage.settle();
    stage.now = stage.now.plus(86_400_000);
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!(ids(&stage), before, "it runs on");

    let update = |stage: &mut Stage, image: &str| {
        stage.update("agent", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        stage.plan();
    };
    let go_on = |stage: &mut Stage| {
        for _ in 0..5 {
            stage.settle();
            stage.now = stage.now.plus(6_000);
        }
        assert_eq!(stage.update_state("agent"), Some(UpdateState::Completed));
    };
    // The node goes down before it is updated, and gets the new task when it returns.
    stage.reach(1, Reach::Down);
    update(&mut stage, "two");
    assert_eq!(stage.on("agent", 1), 1, "the update may be taken back");
    go_on(&mut stage);
    assert_eq!(stage.images("agent"), [("two".into(), 2)].into());
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!(stage.images("agent"), [("two".into(), 3)].into());

    // The node goes down while its new task waits for the old one to stop.
    update(&mut stage, "three");
    stage.reach(1, Reach::Down);
    go_on(&mut stage);
    assert_eq!(stage.images("agent"), [("three".into(), 3)].into());
    let waiting = |stage: &Stage| {
        let live = stage.live("agent").into_iter();
        live.filter(|of| of.desired == TaskState::Ready).count()
    };
    assert_eq!(waiting(&stage), 1);
    stage.reach(1, Reach::Up);
    stage.plan();
    assert_eq!(waiting(&stage), 1, "until that is seen to be over");
    stage.settle();
    assert_eq!((waiting(&stage), stage.running("agent")), (0, 3));

    stage.reach(1, Reach::Down);
    stage.drain(&[1]);
    stage.settle();
    assert_eq!(stage.per_node("agent"), [1, 1]);
}

#[test]
fn a_node_in_unknown_state_keeps_its_tasks_and_gets_no_new_ones() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |_| {});
    stage.settle();
    // Simulate a new leader that has a report from only one node.
    stage.reaches = Reaches::default();
    stage.reach(2, Reach::Up);
    assert_eq!(stage.plan().0, 0);
    stage.create("more", 4, |_| {});
    stage.settle();
    assert_eq!(stage.per_node("web"), [1, 1]);
    assert_eq!(stage.per_node("more"), [4]);
}

#[test]
fn undelivered_tasks_are_rescheduled_unless_global_fenced_or_sticky() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |_| {});
    stage.create("every", 0, global);
    for (name, label) in [("fenced", FENCE_LABEL), ("sticky", STICKY_LABEL)] {
        stage.create(name, 2, |spec| {
            spec.labels.insert(label.into(), "true".into());
        });
    }
    stage.plan();
    let node = NodeId::from("n0001");
    stage.reach(1, Reach::Unknown);
    assert_eq!(stage.plan().0, 0, "it may have them");
    let given = stage.state.assignments_on(&node);
    let given: BTreeSet<AssignmentId> = given.map(|of| of.id.clone()).collect();
    assert_eq!(given.len(), 4);
    stage.reaches.note_untaken(&node, given);
    stage.plan();
    let left = ["web", "every", "fenced", "sticky"].map(|name| stage.on(name, 1));
    assert_eq!(left, [0, 1, 1, 1]);
    let live = stage.live("web").into_iter();
    let starting = live.filter(|of| of.desired == TaskState::Running);
    assert_eq!(starting.count(), 2, "nothing is waited for");
    // The node then receives the old assignment as already stopped.
    stage.reach(1, Reach::Up);
    stage.reaches.note_untaken(&node, BTreeSet::new());
    stage.settle();
    assert_eq!((stage.on("web", 1), stage.running("web")), (0, 2));
}

#[test]
fn a_returning_node_stops_its_replaced_tasks() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |_| {});
    stage.settle();
    stage.reach(1, Reach::Down);
    stage.plan();
    assert_eq!((stage.on("web", 1), stage.on("web", 2)), (1, 2));
    stage.obey();
    stage.plan();
    assert_eq!(stage.per_node("web"), [2], "its replacement runs");
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!(stage.per_node("web"), [2], "nothing moves back");
    assert_eq!(stage.running("web"), 2);
}

#[test]
fn a_node_that_returns_before_the_replacement_runs_keeps_its_task() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |_| {});
    stage.settle();
    let ids = |stage: &Stage| Vec::from_iter(stage.live("web").iter().map(|of| of.id.clone()));
    let before = ids(&stage);
    stage.reach(1, Reach::Down);
    stage.plan();
    assert_eq!(stage.live("web").len(), 3);
    stage.reach(1, Reach::Up);
    stage.plan();
    stage.settle();
    assert_eq!(ids(&stage), before);
}

#[test]
fn a_flapping_node_is_ranked_last_and_never_excluded() {
    let mut stage = Stage::new(2);
    for _ in 0..3 {
        stage.reach(1, Reach::Down);
        stage.now = stage.now.plus(1000);
        stage.reach(1, Reach::Up);
    }
    stage.create("web", 2, |_| {});
    stage.settle();
    assert_eq!(stage.per_node("web"), [2]);
    stage.create("more", 2, |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.id == n0001".into()],
            ..Placement::default()
        });
    });
    stage.settle();
    assert_eq!(stage.per_node("more"), [2]);
}

#[test]
fn a_node_that_loses_its_label_loses_the_task() {
    let mut stage = Stage::new(2);
    for number in [1, 2] {
        stage.node(number, |node| {
            node.spec.labels.insert("disk".into(), "ssd".into());
        });
    }
    stage.create("web", 2, |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.labels.disk == ssd".into()],
            ..Placement::default()
        });
    });
    stage.settle();
    assert_eq!(stage.per_node("web"), [1, 1]);
    stage.node(2, |node| node.spec.labels.clear());
    stage.settle();
    assert_eq!(stage.per_node("web"), [2]);
}
