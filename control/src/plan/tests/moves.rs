//! Tests of drains, failing tasks, fencing, rebalancing and sticky services.

use super::*;

/// Runs until nothing changes, and returns the minimum and maximum number of running tasks over all
/// steps.
fn extremes(stage: &mut Stage, name: &str) -> (usize, usize) {
    let (mut least, mut most) = (usize::MAX, 0);
    for _ in 0..60 {
        let changes = stage.plan().0;
        stage.obey();
        let running = stage.running(name);
        (least, most) = (least.min(running), most.max(running));
        if changes == 0 {
            return (least, most);
        }
    }
    panic!("it does not come to rest");
}

#[test]
fn a_drain_respects_update_order_and_parallelism() {
    for (order, parallelism, wanted) in [
        ("stop-first", 1, (5, 6)),
        ("stop-first", 2, (4, 6)),
        ("stop-first", 0, (2, 6)),
        ("start-first", 1, (6, 7)),
        ("start-first", 0, (6, 10)),
    ] {
        let mut stage = Stage::new(4);
        stage.create("web", 6, |spec| {
            spec.update_config = config(|of| {
                of.order = order.into();
                of.parallelism = parallelism;
            });
            spec.task_template.placement =
                place(|of| of.constraints.push("node.hostname!=n0004".into()));
        });
        stage.settle();
        assert_eq!(stage.per_node("web"), [2, 2, 2]);
        stage.label(4, "spare", "yes");
        stage.drain(&[1, 2]);
        assert_eq!(extremes(&mut stage, "web"), wanted, "{order} {parallelism}");
        assert_eq!(stage.on("web", 3), 6);
    }
}

#[test]
fn a_drain_without_spare_capacity_stops_at_most_one_batch() {
    let mut stage = Stage::new(2);
    let full = |spec: &mut ServiceSpec| {
        spec.task_template.resources = reserve(|of| of.nano_cpus = 2 * SECOND);
    };
    stage.create("web", 4, full);
    stage.settle();
    stage.drain(&[1]);
    stage.settle();
    assert_eq!(stage.running("web"), 3);
    assert!(stage.why().contains("insufficient resources on 1 node"));
    // Start-first stops no task, and no pending task remains once the drain is cancelled.
    let mut stage = Stage::new(2);
    stage.create("web", 4, |spec| {
        full(spec);
        spec.update_config = config(|of| of.order = "start-first".into());
    });
    stage.settle();
    stage.drain(&[1]);
    stage.settle();
    assert_eq!((stage.running("web"), stage.unplaced().len()), (4, 1));
    stage.node(1, |node| node.spec.availability = Availability::Active);
    stage.settle();
    assert_eq!((stage.running("web"), stage.unplaced().len()), (4, 0));
    assert_eq!(stage.per_node("web"), [2, 2]);
}

#[test]
fn an_unschedulable_task_eventually_leaves_a_drained_node() {
    for order in ["stop-first", "start-first"] {
        let mut stage = Stage::new(2);
        stage.create("web", 4, |spec| {
            spec.task_template.resources = reserve(|of| of.nano_cpus = 2 * SECOND);
            spec.update_config = config(|of| of.order = order.into());
        });
        stage.settle();
        stage.drain(&[1]);
        stage.settle();
        assert!(stage.running("web") >= 3, "{order}: it is waited for");
        stage.now = stage.plan().1.expect("not for ever");
        stage.settle();
        assert_eq!(stage.per_node("web"), [2], "{order}");
        assert_eq!((stage.running("web"), stage.unplaced().len()), (2, 2));
    }
}

#[test]
fn a_drained_node_that_goes_down_loses_all_tasks_at_once() {
    let mut stage = Stage::new(2);
    stage.create("web", 4, |_| {});
    stage.settle();
    stage.drain(&[1]);
    stage.reach(1, Reach::Down);
    stage.plan();
    assert_eq!(stage.on("web", 2), 4);
}

#[test]
fn a_finished_task_is_not_rescheduled_when_its_node_goes_down() {
    let mut stage = Stage::new(2);
    stage.create("once", 2, |_| {});
    stage.settle();
    for seen in stage.seen.values_mut() {
        seen.is_exhausted = true;
        seen.attempts[0].status.state = TaskState::Complete;
    }
    let before = stage.state.version();
    stage.reach(1, Reach::Down);
    stage.plan();
    assert_eq!(stage.state.version(), before);
}

#[test]
fn a_task_that_keeps_failing_moves_to_another_node() {
    let mut stage = Stage::new(2);
    stage.create("web", 1, |_| {});
    stage.settle();
    stage.fail("web", 1, 4);
    stage.plan();
    assert_eq!(stage.on("web", 1), 1);
    stage.fail("web", 1, 1);
    stage.settle();
    assert_eq!(stage.on("web", 2), 1);
    // If it fails on every node, it stays.
    stage.fail("web", 2, 5);
    stage.plan();
    assert_eq!(stage.on("web", 2), 1);
    // A task with an attempt limit stays, because its node counts the attempts.
    stage.create("strict", 1, |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            max_attempts: Some(9),
            ..RestartPolicy::default()
        });
    });
    stage.settle();
    stage.fail("strict", 1, 6);
    stage.plan();
    assert_eq!(stage.on("strict", 1), 1);
}

#[test]
fn a_fenced_task_starts_elsewhere_when_the_lease_expires() {
    let mut stage = Stage::new(2);
    stage.create("db", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
        spec.update_config = config(|of| of.order = "start-first".into());
    });
    stage.settle();
    let home = stage.live("db")[0].node.clone().unwrap();
    stage.reaches.note(stage.now, &home, Reach::Down);
    let (_, wake_at) = stage.plan();
    let over = stage.now.plus(FENCE_LEASE_MS + FENCE_MARGIN_MS);
    assert_eq!(wake_at, Some(over));
    let successor = stage.live("db")[0].clone();
    assert_eq!(successor.desired, TaskState::Ready, "it gets ready");
    assert_ne!(successor.node, Some(home.clone()));
    stage.now = Millis(over.0 - 1);
    assert_eq!(stage.plan().0, 0);
    stage.now = over;
    stage.plan();
    assert_eq!(stage.live("db")[0].desired, TaskState::Running);
    stage.obey();
    // An update stops the old task first, regardless of the update order.
    stage.update("db", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    stage.plan();
    assert_eq!(stage.live("db").len(), 1);
}

#[test]
fn a_fenced_task_never_runs_twice_if_its_node_returns_in_time() {
    let mut stage = Stage::new(2);
    stage.create("db", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
    });
    stage.settle();
    stage.reach(1, Reach::Down);
    stage.plan();
    stage.now = stage.now.plus(FENCE_LEASE_MS);
    stage.reach(1, Reach::Up);
    stage.plan();
    assert_eq!(stage.live("db")[0].desired, TaskState::Ready);
    stage.settle();
    assert_eq!(stage.running("db"), 1);
}

fn balanced(stage: &mut Stage, replicas: u64) {
    stage.create("web", replicas, |spec| {
        spec.labels.insert("skep.rebalance".into(), "true".into());
    });
}

/// Advances time from one wake-up to the next, and returns the overall result of `extremes`.
fn live_on(stage: &mut Stage, name: &str) -> (usize, usize) {
    let (mut least, mut most) = (usize::MAX, 0);
    for _ in 0..40 {
        let (low, high) = extremes(stage, name);
        (least, most) = (least.min(low), most.max(high));
        match stage.plan().1 {
            Some(at) => stage.now = at,
            None => break,
        }
    }
    (least, most)
}

#[test]
fn a_new_node_gets_tasks_only_of_services_that_enable_rebalancing() {
    let mut stage = Stage::new(2);
    balanced(&mut stage, 6);
    stage.create("plain", 6, |_| {});
    stage.settle();
    stage.join(3);
    assert_eq!(
        live_on(&mut stage, "web"),
        (6, 7),
        "start-first, one by one"
    );
    assert_eq!(stage.per_node("web"), [2, 2, 2]);
    assert_eq!(stage.per_node("plain"), [3, 3]);
    let begun = Millis(1_000_000);
    assert!(
        stage.now >= begun.plus(40_000),
        "a steady node, a calm service"
    );
}

#[test]
fn rebalancing_limits_concurrent_moves_across_services() {
    let mut stage = Stage::new(2);
    let names: Vec<String> = (0..10).map(|number| format!("s{number}")).collect();
    for name in &names {
        stage.create(name, 4, |spec| {
            spec.labels.insert("skep.rebalance".into(), "true".into());
        });
    }
    stage.settle();
    stage.join(3);
    let mut most = 0;
    for _ in 0..200 {
        let (changes, wake_at) = stage.plan();
        let live: usize = names.iter().map(|name| stage.live(name).len()).sum();
        most = most.max(live.saturating_sub(4 * names.len()));
        stage.obey();
        match wake_at {
            _ if changes > 0 => {}
            Some(at) => stage.now = at,
            None => break,
        }
    }
    assert!((1..=4).contains(&most), "{most} at once");
    assert!(names.iter().all(|name| stage.on(name, 3) > 0), "all moved");
}

#[test]
fn rebalancing_skips_single_replicas_and_unhealthy_services() {
    let mut stage = Stage::new(1);
    balanced(&mut stage, 1);
    stage.settle();
    stage.join(2);
    live_on(&mut stage, "web");
    assert_eq!(stage.on("web", 1), 1);
    let mut stage = Stage::new(1);
    balanced(&mut stage, 4);
    stage.settle();
    stage.join(2);
    let sick = stage.live("web")[0].id.clone();
    stage.seen.get_mut(&sick).unwrap().attempts[0].status.state = TaskState::Starting;
    stage.now = stage.now.plus(60_000);
    assert_eq!(stage.plan().0, 0);
}

#[test]
fn rebalancing_respects_spread_preferences() {
    let mut stage = Stage::new(3);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        stage.label(number, "zone", zone);
    }
    stage.drain(&[3]);
    stage.create("web", 4, |spec| {
        spec.labels.insert("skep.rebalance".into(), "true".into());
        spec.task_template.placement = spread(&["zone"]);
    });
    stage.settle();
    assert_eq!(stage.per_node("web"), [2, 2]);
    stage.node(3, |node| node.spec.availability = Availability::Active);
    live_on(&mut stage, "web");
    assert_eq!(stage.per_node("web"), [1, 1, 2]);
}

#[test]
fn a_sticky_task_returns_to_its_node_or_waits_for_it() {
    let mut stage = Stage::new(3);
    stage.create("db", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    stage.settle();
    let homes = |stage: &Stage| {
        let live = stage.live("db").into_iter();
        let homes = live.map(|of| (of.slot, of.node.clone()));
        homes.collect::<BTreeMap<u64, Option<NodeId>>>()
    };
    let before = homes(&stage);
    let number = |slot: u64| {
        let node = before[&slot].as_ref().unwrap();
        node.0[1..].parse::<usize>().unwrap()
    };
    // Tasks return to their nodes after an update, and after scaling down and up.
    stage.update("db", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    for _ in 0..4 {
        stage.settle();
        stage.now = stage.now.plus(6_000);
    }
    assert_eq!(stage.images("db"), [("two".into(), 2)].into());
    assert_eq!(homes(&stage), before);
    for replicas in [0, 2] {
        stage.update("db", |spec| {
            spec.mode.replicated = Some(ReplicatedService {
                replicas: Some(replicas),
            });
        });
        stage.settle();
        assert_eq!(stage.live("db").len() as u64, replicas);
    }
    assert_eq!(homes(&stage), before);
    // While the node is down, the slot's next task waits although other nodes have capacity.
    let lost = number(2);
    stage.reach(lost, Reach::Down);
    stage.update("db", |spec| {
        spec.task_template.container_spec.image = "three".into();
    });
    stage.settle();
    let wanted = format!(
        "its volumes are on n{lost:04}: no suitable node (1 node not available for new tasks)"
    );
    assert_eq!(stage.why(), wanted);
    stage.now = stage.now.plus(600_000);
    stage.reach(lost, Reach::Up);
    for _ in 0..4 {
        stage.settle();
        stage.now = stage.now.plus(6_000);
    }
    assert_eq!(homes(&stage), before);
    // Once the node is removed, the slot can move.
    let gone = before[&1].clone().unwrap();
    stage.apply(vec![Change::RemoveNode(gone)]);
    stage.settle();
    let after = homes(&stage);
    assert_eq!((after.len(), &after[&2]), (2, &before[&2]));
    assert!(after[&1].is_some() && after[&1] != before[&1]);
}

#[test]
fn a_sticky_task_keeps_running_when_its_node_returns() {
    let mut stage = Stage::new(2);
    stage.create("db", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    stage.settle();
    let tasks = |stage: &Stage| {
        let live = stage.live("db").into_iter();
        live.map(|of| of.id.clone()).collect::<Vec<_>>()
    };
    let before = tasks(&stage);
    stage.reach(1, Reach::Down);
    stage.settle();
    stage.now = stage.now.plus(600_000);
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!(tasks(&stage), before);
    stage.reach(1, Reach::Down);
    stage.drain(&[1]);
    stage.settle();
    assert_eq!((stage.on("db", 1), stage.unplaced().len()), (0, 1));
}
