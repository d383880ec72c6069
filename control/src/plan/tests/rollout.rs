//! Rolling updates and rollbacks.

use super::*;

#[test]
fn an_update_stops_one_and_starts_one_then_waits() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 3, |spec| {
        spec.update_config = update_config(|it| it.delay = 10 * SECOND);
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.plan();
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Updating));
    let waiting: Vec<_> = cluster
        .live("web")
        .iter()
        .filter(|it| it.desired == TaskState::Ready)
        .map(|it| it.slot)
        .collect();
    assert_eq!(waiting, [1], "the new one waits for the old one's end");
    cluster.settle();
    let expected = BTreeMap::from([("one".into(), 2), ("two".into(), 1)]);
    assert_eq!(cluster.images("web"), expected, "the delay is kept");
    let (_, wake_at) = cluster.plan();
    cluster.now = wake_at.expect("it wakes for the next slot");
    cluster.settle();
    assert_eq!(cluster.images("web").get("two"), Some(&2));
    cluster.now = cluster.plan().1.unwrap();
    cluster.settle();
    assert_eq!(cluster.images("web"), BTreeMap::from([("two".into(), 3)]));
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Updating));
    cluster.now = cluster.plan().1.expect("the last task is monitored");
    cluster.settle();
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Completed));
    assert_eq!(cluster.plan().1, None);
}

#[test]
fn start_first_keeps_the_old_until_the_new_runs() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 2, |spec| {
        spec.update_config = update_config(|it| {
            it.order = "start-first".into();
            it.parallelism = 0;
        });
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.plan();
    let expected = BTreeMap::from([("one".into(), 2), ("two".into(), 2)]);
    assert_eq!(cluster.images("web"), expected);
    cluster.settle();
    // No new task has outlasted the monitoring period yet.
    let expected = BTreeMap::from([("one".into(), 1), ("two".into(), 2)]);
    assert_eq!(cluster.images("web"), expected);
    cluster.now = cluster.plan().1.expect("another pass is scheduled");
    cluster.settle();
    assert_eq!(cluster.images("web"), BTreeMap::from([("two".into(), 2)]));
}

#[test]
fn a_failing_update_pauses_continues_or_rolls_back() {
    let fail = |action: &str, ratio| {
        let mut cluster = TestCluster::new(1);
        cluster.create("web", 3, |spec| {
            spec.update_config = update_config(|it| {
                it.failure_action = action.into();
                it.max_failure_ratio = ratio;
            });
        });
        cluster.settle();
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = "bad".into();
        });
        for _ in 0..8 {
            cluster.settle();
            cluster.now = cluster.now.plus(6000);
        }
        cluster
    };
    let paused = fail("pause", 0);
    assert_eq!(paused.update_state("web"), Some(UpdateState::Paused));
    assert_eq!(paused.images("web").get("bad"), Some(&1));
    let status = paused.service("web").update_status.clone().unwrap();
    let expected = "update paused due to failure or early termination of task ";
    assert!(status.message.starts_with(expected), "{}", status.message);

    let continued = fail("continue", 0);
    assert_eq!(continued.update_state("web"), Some(UpdateState::Completed));
    assert_eq!(continued.images("web").get("bad"), Some(&3));

    let tolerant = fail("pause", 400_000);
    assert_eq!(tolerant.images("web").get("bad"), Some(&2), "one in three");

    let rolled_back = fail("rollback", 0);
    let state = rolled_back.update_state("web");
    assert_eq!(state, Some(UpdateState::RollbackCompleted));
    assert_eq!(
        rolled_back.images("web"),
        BTreeMap::from([("one".into(), 3)])
    );
    assert_eq!(rolled_back.service("web").previous_spec, None);
}

/// For example, a shell without a terminal exits immediately with code 0.
#[test]
fn a_new_task_that_ends_early_has_failed_unless_it_runs_once() {
    for (condition, expected) in [
        (RestartCondition::Any, UpdateState::RollbackStarted),
        (RestartCondition::OnFailure, UpdateState::RollbackStarted),
        (RestartCondition::None, UpdateState::Completed),
    ] {
        let mut cluster = TestCluster::new(1);
        cluster.create("web", 1, |spec| {
            spec.update_config = update_config(|it| it.failure_action = "rollback".into());
            spec.task_template.restart_policy = Some(RestartPolicy {
                condition: Some(condition),
                ..RestartPolicy::default()
            });
        });
        cluster.settle();
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = "two".into();
        });
        cluster.settle();
        let task = cluster.live("web")[0].clone();
        assert_eq!(cluster.image(&task), "two");
        cluster.report(&task, TaskState::Complete);
        let observed = cluster.observed.get_mut(&task.id).unwrap();
        observed.is_exhausted = condition != RestartCondition::Any;
        // Let the monitoring period pass.
        cluster.now = cluster.now.plus(6000);
        cluster.plan();
        assert_eq!(cluster.update_state("web"), Some(expected), "{condition:?}");
    }
}

/// Rollbacks are stop-first unless the service configures otherwise.
#[test]
fn a_rollback_keeps_the_old_task_that_still_runs() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 1, |spec| {
        spec.update_config = update_config(|it| {
            it.order = "start-first".into();
            it.failure_action = "rollback".into();
        });
    });
    cluster.settle();
    let ids = |cluster: &TestCluster| -> Vec<AssignmentId> {
        let live = cluster.live("web");
        live.iter().map(|it| it.id.clone()).collect()
    };
    let before = ids(&cluster);
    for _ in 0..6 {
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = "bad".into();
        });
        for _ in 0..4 {
            cluster.settle();
            cluster.now = cluster.now.plus(6000);
        }
        let state = cluster.update_state("web");
        assert_eq!(state, Some(UpdateState::RollbackCompleted));
        assert_eq!(ids(&cluster), before);
        assert_eq!(cluster.running("web"), 1);
    }
    // The running task is the oldest, yet it counts among the five that are kept.
    assert_eq!(cluster.state.assignments().count(), 5);
}

#[test]
fn only_changes_that_affect_tasks_replace_them() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    let before: Vec<AssignmentId> = cluster.live("web").iter().map(|it| it.id.clone()).collect();
    let same = |cluster: &TestCluster| {
        let now: Vec<AssignmentId> = cluster.live("web").iter().map(|it| it.id.clone()).collect();
        now.iter().filter(|id| before.contains(id)).count()
    };
    cluster.update("web", |spec| {
        spec.update_config = update_config(|it| it.parallelism = 7);
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.labels.insert("a".into(), "b".into());
    });
    cluster.settle();
    assert_eq!(same(&cluster), 2);
    assert_eq!(cluster.update_state("web"), None);
    // Constraints move only the task whose node does not meet them.
    cluster.update("web", |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.id == n0001".into()],
            ..Placement::default()
        });
    });
    cluster.settle();
    assert_eq!(same(&cluster), 1);
    assert_eq!(cluster.per_node("web"), [2]);
}

/// Otherwise one more slot than the parallelism allows would have no running task.
#[test]
fn a_superseding_update_starts_with_slots_that_have_no_running_task() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 3, |spec| {
        spec.update_config = update_config(|it| it.delay = 10 * SECOND);
    });
    cluster.settle();
    let set_image = |cluster: &mut TestCluster, image: &str| {
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
    };
    let waiting = |cluster: &TestCluster| {
        let live = cluster.live("web");
        let waiting = live.iter().filter(|it| it.desired == TaskState::Ready);
        waiting.map(|it| it.slot).collect::<Vec<_>>()
    };
    set_image(&mut cluster, "two");
    cluster.settle();
    cluster.now = cluster.plan().1.expect("it wakes for the next slot");
    cluster.plan();
    assert_eq!(waiting(&cluster), [2]);
    set_image(&mut cluster, "three");
    cluster.plan();
    assert_eq!(waiting(&cluster), [2], "and not the first, too");
}

#[test]
fn a_sticky_task_on_a_down_node_does_not_block_updating_the_others() {
    let mut cluster = TestCluster::new(3);
    cluster.create("db", 3, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    let advance = |cluster: &mut TestCluster| {
        for _ in 0..4 {
            cluster.settle();
            cluster.now = cluster.now.plus(6_000);
        }
        cluster.update_state("db")
    };
    // The second update finds a task that is already waiting for the node.
    for image in ["two", "three"] {
        cluster.update("db", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        assert_eq!(advance(&mut cluster), Some(UpdateState::Updating));
        assert_eq!(
            cluster.images("db"),
            [("one".into(), 1), (image.into(), 3)].into()
        );
    }
    cluster.set_liveness(1, NodeLiveness::Up);
    assert_eq!(advance(&mut cluster), Some(UpdateState::Completed));
    assert_eq!(cluster.per_node("db"), [1, 1, 1]);
}

#[test]
fn enabling_fencing_replaces_the_task() {
    let mut cluster = TestCluster::new(1);
    cluster.create("db", 1, |_| {});
    cluster.settle();
    let before = cluster.live("db")[0].id.clone();
    cluster.update("db", |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
    });
    cluster.settle();
    assert_ne!(cluster.live("db")[0].id, before);
}

/// The node keeps only the latest attempts, none of which is as old as the update delay.
#[test]
fn an_update_continues_past_a_task_that_keeps_failing() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 2, |spec| {
        spec.update_config = update_config(|it| {
            it.failure_action = "continue".into();
            it.delay = 30 * SECOND;
        });
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
    });
    let mut revised = Vec::new();
    for _ in 0..8 {
        cluster.run_nodes();
        let now = cluster.now;
        let attempts = cluster
            .observed
            .values_mut()
            .flat_map(|observed| &mut observed.attempts);
        attempts.for_each(|attempt| attempt.ended = attempt.ended.and(Some(now)));
        // Like `plan`, but without the check by a fresh planner, which would lack `first_started`.
        let plan = cluster.run_pass();
        cluster.apply(plan.changes);
        revised.push(cluster.images("web").get("bad").copied());
        cluster.now = now.plus(10_000);
    }
    assert_eq!((revised[3], revised[7]), (Some(1), Some(2)), "{revised:?}");
}

#[test]
fn a_rollback_republishes_a_port_that_the_update_released() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 1, |spec| {
        spec.update_config = update_config(|it| it.failure_action = "rollback".into());
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        spec.endpoint_spec.get_or_insert_default().ports = vec![port];
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
        spec.endpoint_spec = None;
    });
    cluster.settle();
    assert_eq!(cluster.service("web").ports[0].published_port, 30_000);
}

/// Runs an update to its end, and returns the fewest tasks that ran at any step.
fn roll_out(cluster: &mut TestCluster, name: &str) -> usize {
    cluster.update(name, |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    let mut fewest = usize::MAX;
    for _ in 0..100 {
        let (changes, wake_at) = cluster.plan();
        cluster.run_nodes();
        fewest = fewest.min(cluster.running(name));
        if cluster.update_state(name) == Some(UpdateState::Completed) {
            return fewest;
        }
        cluster.now = wake_at.filter(|_| changes == 0).unwrap_or(cluster.now);
    }
    panic!("the update is stuck: {:?}", cluster.unplaced());
}

#[test]
fn start_first_stops_a_task_that_blocks_its_own_successor() {
    let blockers: [fn(&mut TestCluster); 3] = [
        |cluster| cluster.publish("web", vec![host_port(8010)]),
        |cluster| {
            let memory = cluster
                .state
                .nodes()
                .next()
                .unwrap()
                .description
                .resources
                .memory_bytes;
            cluster.update("web", |spec| {
                spec.task_template.resources = reserve(|it| it.memory_bytes = memory / 3 * 2);
            });
        },
        |cluster| {
            cluster.update("web", |spec| {
                spec.task_template.placement = placement(|it| it.max_replicas = 1);
            });
        },
    ];
    for block in blockers {
        // With a spare node, nothing needs to stop first.
        for (nodes, fewest) in [(2, 1), (3, 2)] {
            let mut cluster = TestCluster::new(nodes);
            cluster.create("web", 0, |spec| {
                spec.update_config = update_config(|it| it.order = "start-first".into());
            });
            block(&mut cluster);
            cluster.update("web", |spec| spec.mode = replicas(2));
            cluster.settle();
            assert!(roll_out(&mut cluster, "web") >= fewest, "{nodes} nodes");
            assert_eq!(cluster.images("web"), BTreeMap::from([("two".into(), 2)]));
        }
    }
}

#[test]
fn start_first_keeps_the_old_task_if_the_new_one_would_not_fit_anyway() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 1, |spec| {
        spec.update_config = update_config(|it| it.order = "start-first".into());
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.resources = reserve(|it| it.memory_bytes = i64::MAX);
    });
    cluster.settle();
    assert_eq!(cluster.running("web"), 1);
}

#[test]
fn reordering_a_list_replaces_tasks_only_where_order_matters() {
    fn strings(all: &[&str]) -> Vec<String> {
        all.iter().map(|text| (*text).to_owned()).collect()
    }
    let mount = |target: &str| Mount {
        target: target.into(),
        ..Mount::default()
    };
    let unordered = ContainerSpec {
        mounts: vec![mount("/z"), mount("/a")],
        env: strings(&["Z=1", "A=2"]),
        groups: strings(&["video", "audio"]),
        hosts: strings(&["10.0.0.2 b", "10.0.0.1 a"]),
        capability_add: strings(&["CAP_SYS_TIME", "CAP_NET_ADMIN"]),
        ..ContainerSpec::default()
    };
    let same_variable = ContainerSpec {
        env: strings(&["A=1", "A=2"]),
        ..ContainerSpec::default()
    };
    let same_host = ContainerSpec {
        hosts: strings(&["10.0.0.2 a", "10.0.0.1 a"]),
        ..ContainerSpec::default()
    };
    for (container, replaces) in [(unordered, false), (same_variable, true), (same_host, true)] {
        let mut cluster = TestCluster::new(1);
        cluster.create("web", 1, |spec| {
            spec.task_template.container_spec = container
        });
        cluster.settle();
        let before = cluster.live("web")[0].id.clone();
        cluster.update("web", |spec| {
            let container = &mut spec.task_template.container_spec;
            container.mounts.reverse();
            container.env.reverse();
            container.groups.reverse();
            container.hosts.reverse();
            container.capability_add.reverse();
        });
        cluster.settle();
        assert_eq!(cluster.live("web")[0].id != before, replaces);
    }
}
