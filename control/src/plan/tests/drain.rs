//! Tests of drains, failing tasks, fencing, rebalancing and sticky services.

use super::*;

/// Runs until nothing changes, and returns the minimum and maximum number of running tasks over all
/// steps.
fn running_range(cluster: &mut TestCluster, name: &str) -> (usize, usize) {
    let mut min = usize::MAX;
    let mut max = 0;
    for _ in 0..60 {
        let changes = cluster.plan().0;
        cluster.run_nodes();
        let running = cluster.running(name);
        min = min.min(running);
        max = max.max(running);
        if changes == 0 {
            return (min, max);
        }
    }
    panic!("planning does not converge");
}

#[test]
fn a_drain_respects_update_order_and_parallelism() {
    for (order, parallelism, expected) in [
        ("stop-first", 1, (5, 6)),
        ("stop-first", 2, (4, 6)),
        ("stop-first", 0, (2, 6)),
        ("start-first", 1, (6, 7)),
        ("start-first", 0, (6, 10)),
    ] {
        let mut cluster = TestCluster::new(4);
        cluster.create("web", 6, |spec| {
            spec.update_config = update_config(|it| {
                it.order = order.into();
                it.parallelism = parallelism;
            });
            spec.task_template.placement =
                placement(|it| it.constraints.push("node.hostname!=n0004".into()));
        });
        cluster.settle();
        assert_eq!(cluster.per_node("web"), [2, 2, 2]);
        cluster.label(4, "spare", "yes");
        cluster.drain(&[1, 2]);
        assert_eq!(
            running_range(&mut cluster, "web"),
            expected,
            "{order} {parallelism}"
        );
        assert_eq!(cluster.tasks_on("web", 3), 6);
    }
}

#[test]
fn a_drain_without_spare_capacity_stops_at_most_one_batch() {
    let mut cluster = TestCluster::new(2);
    let full = |spec: &mut ServiceSpec| {
        spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
    };
    cluster.create("web", 4, full);
    cluster.settle();
    cluster.drain(&[1]);
    cluster.settle();
    assert_eq!(cluster.running("web"), 3);
    assert!(
        cluster
            .pending_reason()
            .contains("insufficient resources on 1 node")
    );
    // Start-first stops no task, and no pending task remains once the drain is cancelled.
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 4, |spec| {
        full(spec);
        spec.update_config = update_config(|it| it.order = "start-first".into());
    });
    cluster.settle();
    cluster.drain(&[1]);
    cluster.settle();
    assert_eq!((cluster.running("web"), cluster.unplaced().len()), (4, 1));
    cluster.update_node(1, |node| node.spec.availability = Availability::Active);
    cluster.settle();
    assert_eq!((cluster.running("web"), cluster.unplaced().len()), (4, 0));
    assert_eq!(cluster.per_node("web"), [2, 2]);
}

#[test]
fn an_unschedulable_task_eventually_leaves_a_drained_node() {
    for order in ["stop-first", "start-first"] {
        let mut cluster = TestCluster::new(2);
        cluster.create("web", 4, |spec| {
            spec.task_template.resources = reserve(|it| it.nano_cpus = 2 * SECOND);
            spec.update_config = update_config(|it| it.order = order.into());
        });
        cluster.settle();
        cluster.drain(&[1]);
        cluster.settle();
        assert!(
            cluster.running("web") >= 3,
            "{order}: not evicted before the timeout"
        );
        cluster.now = cluster.plan().1.expect("an eviction is scheduled");
        cluster.settle();
        assert_eq!(cluster.per_node("web"), [2], "{order}");
        assert_eq!((cluster.running("web"), cluster.unplaced().len()), (2, 2));
    }
}

#[test]
fn a_drained_node_that_goes_down_loses_all_tasks_at_once() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 4, |_| {});
    cluster.settle();
    cluster.drain(&[1]);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    assert_eq!(cluster.tasks_on("web", 2), 4);
}

#[test]
fn a_finished_task_is_not_rescheduled_when_its_node_goes_down() {
    let mut cluster = TestCluster::new(2);
    cluster.create("once", 2, |_| {});
    cluster.settle();
    for observed in cluster.observed.values_mut() {
        observed.is_exhausted = true;
        observed.attempts[0].status.state = TaskState::Complete;
    }
    let before = cluster.state.version();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    assert_eq!(cluster.state.version(), before);
}

#[test]
fn a_task_that_keeps_failing_moves_to_another_node() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 1, |_| {});
    cluster.settle();
    cluster.fail("web", 1, 4);
    cluster.plan();
    assert_eq!(cluster.tasks_on("web", 1), 1);
    cluster.fail("web", 1, 1);
    cluster.settle();
    assert_eq!(cluster.tasks_on("web", 2), 1);
    // If it fails on every node, it stays.
    cluster.fail("web", 2, 5);
    cluster.plan();
    assert_eq!(cluster.tasks_on("web", 2), 1);
    // A task with an attempt limit stays, because its node counts the attempts.
    cluster.create("strict", 1, |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            max_attempts: Some(9),
            ..RestartPolicy::default()
        });
    });
    cluster.settle();
    cluster.fail("strict", 1, 6);
    cluster.plan();
    assert_eq!(cluster.tasks_on("strict", 1), 1);
}

#[test]
fn a_fenced_task_starts_elsewhere_when_the_lease_expires() {
    let mut cluster = TestCluster::new(2);
    cluster.create("db", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
        spec.update_config = update_config(|it| it.order = "start-first".into());
    });
    cluster.settle();
    let home = cluster.live("db")[0].node.clone().unwrap();
    cluster
        .liveness
        .note(cluster.now, &home, NodeLiveness::Down);
    let (_, wake_at) = cluster.plan();
    let expiry = cluster.now.plus(FENCE_LEASE_MS + FENCE_MARGIN_MS);
    assert_eq!(wake_at, Some(expiry));
    let successor = cluster.live("db")[0].clone();
    assert_eq!(successor.desired, TaskState::Ready, "it gets ready");
    assert_ne!(successor.node, Some(home.clone()));
    cluster.now = Millis(expiry.0 - 1);
    assert_eq!(cluster.plan().0, 0);
    cluster.now = expiry;
    cluster.plan();
    assert_eq!(cluster.live("db")[0].desired, TaskState::Running);
    cluster.run_nodes();
    // An update stops the old task first, regardless of the update order.
    cluster.update("db", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.plan();
    cluster.run_nodes();
    cluster.plan();
    assert!(matches!(cluster.live("db")[..], [new] if new.desired == TaskState::Ready));
}

#[test]
fn a_fenced_task_never_runs_twice_if_its_node_returns_in_time() {
    let mut cluster = TestCluster::new(2);
    cluster.create("db", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
    });
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.plan();
    cluster.now = cluster.now.plus(FENCE_LEASE_MS);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.plan();
    assert_eq!(cluster.live("db")[0].desired, TaskState::Ready);
    cluster.settle();
    assert_eq!(cluster.running("db"), 1);
}

fn create_rebalanced(cluster: &mut TestCluster, replicas: u64) {
    cluster.create("web", replicas, |spec| {
        spec.labels.insert("skep.rebalance".into(), "true".into());
    });
}

/// Advances time from one wake-up to the next, and returns the overall result of `running_range`.
fn run_timers(cluster: &mut TestCluster, name: &str) -> (usize, usize) {
    let mut min = usize::MAX;
    let mut max = 0;
    for _ in 0..40 {
        let (low, high) = running_range(cluster, name);
        min = min.min(low);
        max = max.max(high);
        match cluster.plan().1 {
            Some(at) => cluster.now = at,
            None => break,
        }
    }
    (min, max)
}

#[test]
fn a_new_node_gets_tasks_only_of_services_that_enable_rebalancing() {
    let mut cluster = TestCluster::new(2);
    create_rebalanced(&mut cluster, 6);
    cluster.create("plain", 6, |_| {});
    cluster.settle();
    cluster.join(3);
    assert_eq!(
        run_timers(&mut cluster, "web"),
        (6, 7),
        "start-first, one by one"
    );
    assert_eq!(cluster.per_node("web"), [2, 2, 2]);
    assert_eq!(cluster.per_node("plain"), [3, 3]);
    let start = Millis(1_000_000);
    assert!(
        cluster.now >= start.plus(40_000),
        "waits for node uptime and stable tasks"
    );
}

#[test]
fn rebalancing_limits_concurrent_moves_across_services() {
    let mut cluster = TestCluster::new(2);
    let names: Vec<String> = (0..10).map(|number| format!("s{number}")).collect();
    for name in &names {
        cluster.create(name, 4, |spec| {
            spec.labels.insert("skep.rebalance".into(), "true".into());
        });
    }
    cluster.settle();
    cluster.join(3);
    let mut max = 0;
    for _ in 0..200 {
        let (changes, wake_at) = cluster.plan();
        let live: usize = names.iter().map(|name| cluster.live(name).len()).sum();
        max = max.max(live.saturating_sub(4 * names.len()));
        cluster.run_nodes();
        match wake_at {
            _ if changes > 0 => {}
            Some(at) => cluster.now = at,
            None => break,
        }
    }
    assert!((1..=4).contains(&max), "{max} at once");
    assert!(
        names.iter().all(|name| cluster.tasks_on(name, 3) > 0),
        "all moved"
    );
}

#[test]
fn rebalancing_skips_single_replicas_and_unhealthy_services() {
    let mut cluster = TestCluster::new(1);
    create_rebalanced(&mut cluster, 1);
    cluster.settle();
    cluster.join(2);
    run_timers(&mut cluster, "web");
    assert_eq!(cluster.tasks_on("web", 1), 1);
    let mut cluster = TestCluster::new(1);
    create_rebalanced(&mut cluster, 4);
    cluster.settle();
    cluster.join(2);
    let unhealthy = cluster.live("web")[0].id.clone();
    cluster.observed.get_mut(&unhealthy).unwrap().attempts[0]
        .status
        .state = TaskState::Starting;
    cluster.now = cluster.now.plus(60_000);
    assert_eq!(cluster.plan().0, 0);
}

#[test]
fn rebalancing_respects_spread_preferences() {
    let mut cluster = TestCluster::new(3);
    for (number, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.label(number, "zone", zone);
    }
    cluster.drain(&[3]);
    cluster.create("web", 4, |spec| {
        spec.labels.insert("skep.rebalance".into(), "true".into());
        spec.task_template.placement = spread(&["zone"]);
    });
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [2, 2]);
    cluster.update_node(3, |node| node.spec.availability = Availability::Active);
    run_timers(&mut cluster, "web");
    assert_eq!(cluster.per_node("web"), [1, 1, 2]);
}

#[test]
fn a_sticky_task_returns_to_its_node_or_waits_for_it() {
    let mut cluster = TestCluster::new(3);
    cluster.create("db", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    cluster.settle();
    let homes = |cluster: &TestCluster| {
        let live = cluster.live("db").into_iter();
        let homes = live.map(|it| (it.slot, it.node.clone()));
        homes.collect::<BTreeMap<u64, Option<NodeId>>>()
    };
    let before = homes(&cluster);
    let number = |slot: u64| {
        let node = before[&slot].as_ref().unwrap();
        node.0[1..].parse::<usize>().unwrap()
    };
    // Tasks return to their nodes after an update, and after scaling down and up.
    cluster.update("db", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    for _ in 0..4 {
        cluster.settle();
        cluster.now = cluster.now.plus(6_000);
    }
    assert_eq!(cluster.images("db"), [("two".into(), 2)].into());
    assert_eq!(homes(&cluster), before);
    for replicas in [0, 2] {
        cluster.update("db", |spec| {
            spec.mode.replicated = Some(ReplicatedService {
                replicas: Some(replicas),
            });
        });
        cluster.settle();
        assert_eq!(cluster.live("db").len() as u64, replicas);
    }
    assert_eq!(homes(&cluster), before);
    // While the node is down, the slot's next task waits although other nodes have capacity.
    let lost = number(2);
    cluster.set_liveness(lost, NodeLiveness::Down);
    cluster.update("db", |spec| {
        spec.task_template.container_spec.image = "three".into();
    });
    cluster.settle();
    let expected = format!(
        "its volumes are on n{lost:04}: no suitable node (1 node not available for new tasks)"
    );
    assert_eq!(cluster.pending_reason(), expected);
    cluster.now = cluster.now.plus(600_000);
    cluster.set_liveness(lost, NodeLiveness::Up);
    for _ in 0..4 {
        cluster.settle();
        cluster.now = cluster.now.plus(6_000);
    }
    assert_eq!(homes(&cluster), before);
    // Once the node is removed, the slot can move.
    let gone = before[&1].clone().unwrap();
    cluster.apply(vec![Change::RemoveNode(gone)]);
    cluster.settle();
    let after = homes(&cluster);
    assert_eq!((after.len(), &after[&2]), (2, &before[&2]));
    assert!(after[&1].is_some() && after[&1] != before[&1]);
}

#[test]
fn a_sticky_task_keeps_running_when_its_node_returns() {
    let mut cluster = TestCluster::new(2);
    cluster.create("db", 2, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    cluster.settle();
    let tasks = |cluster: &TestCluster| {
        let live = cluster.live("db").into_iter();
        live.map(|it| it.id.clone()).collect::<Vec<_>>()
    };
    let before = tasks(&cluster);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    cluster.now = cluster.now.plus(600_000);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(tasks(&cluster), before);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.drain(&[1]);
    cluster.settle();
    assert_eq!(
        (cluster.tasks_on("db", 1), cluster.unplaced().len()),
        (0, 1)
    );
}
