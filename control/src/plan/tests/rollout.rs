//! Rolling updates and rollbacks.

use super::*;

#[test]
fn an_update_stops_one_and_starts_one_then_waits() {
    let mut stage = Stage::new(1);
    stage.create("web", 3, |spec| {
        spec.update_config = config(|of| of.delay = 10 * SECOND);
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    stage.plan();
    assert_eq!(stage.update_state("web"), Some(UpdateState::Updating));
    let waiting: Vec<_> = stage
        .live("web")
        .iter()
        .filter(|of| of.desired == TaskState::Ready)
        .map(|of| of.slot)
        .collect();
    assert_eq!(waiting, [1], "the new one waits for the old one's end");
    stage.settle();
    let wanted = BTreeMap::from([("one".into(), 2), ("two".into(), 1)]);
    assert_eq!(stage.images("web"), wanted, "the delay is kept");
    let (_, wake_at) = stage.plan();
    stage.now = wake_at.expect("it wakes for the next slot");
    stage.settle();
    assert_eq!(stage.images("web").get("two"), Some(&2));
    stage.now = stage.plan().1.unwrap();
    stage.settle();
    assert_eq!(stage.images("web"), BTreeMap::from([("two".into(), 3)]));
    assert_eq!(stage.update_state("web"), Some(UpdateState::Updating));
    stage.now = stage.plan().1.expect("it watches the last one");
    stage.settle();
    assert_eq!(stage.update_state("web"), Some(UpdateState::Completed));
    assert_eq!(stage.plan().1, None);
}

#[test]
fn start_first_keeps_the_old_until_the_new_runs() {
    let mut stage = Stage::new(1);
    stage.create("web", 2, |spec| {
        spec.update_config = config(|of| {
            of.order = "start-first".into();
            of.parallelism = 0;
        });
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    stage.plan();
    let wanted = BTreeMap::from([("one".into(), 2), ("two".into(), 2)]);
    assert_eq!(stage.images("web"), wanted);
    stage.settle();
    // No new task has outlasted the monitoring period yet.
    let wanted = BTreeMap::from([("one".into(), 1), ("two".into(), 2)]);
    assert_eq!(stage.images("web"), wanted);
    stage.now = stage.plan().1.expect("it looks again");
    stage.settle();
    assert_eq!(stage.images("web"), BTreeMap::from([("two".into(), 2)]));
}

#[test]
fn a_failing_update_pauses_continues_or_rolls_back() {
    let fail = |action: &str, ratio| {
        let mut stage = Stage::new(1);
        stage.create("web", 3, |spec| {
            spec.update_config = config(|of| {
                of.failure_action = action.into();
                of.max_failure_ratio = ratio;
            });
        });
        stage.settle();
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = "bad".into();
        });
        for _ in 0..8 {
            stage.settle();
            stage.now = stage.now.plus(6000);
        }
        stage
    };
    let paused = fail("pause", 0);
    assert_eq!(paused.update_state("web"), Some(UpdateState::Paused));
    assert_eq!(paused.images("web").get("bad"), Some(&1));
    let status = paused.service("web").update_status.clone().unwrap();
    let wanted = "update paused due to failure or early termination of task ";
    assert!(status.message.starts_with(wanted), "{}", status.message);

    let gone_on = fail("continue", 0);
    assert_eq!(gone_on.update_state("web"), Some(UpdateState::Completed));
    assert_eq!(gone_on.images("web").get("bad"), Some(&3));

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
    for (condition, wanted) in [
        (RestartCondition::Any, UpdateState::RollbackStarted),
        (RestartCondition::OnFailure, UpdateState::RollbackStarted),
        (RestartCondition::None, UpdateState::Completed),
    ] {
        let mut stage = Stage::new(1);
        stage.create("web", 1, |spec| {
            spec.update_config = config(|of| of.failure_action = "rollback".into());
            spec.task_template.restart_policy = Some(RestartPolicy {
                condition: Some(condition),
                ..RestartPolicy::default()
            });
        });
        stage.settle();
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = "two".into();
        });
        stage.settle();
        let task = stage.live("web")[0].clone();
        assert_eq!(stage.image(&task), "two");
        stage.see(&task, TaskState::Complete);
        let seen = stage.seen.get_mut(&task.id).unwrap();
        seen.is_exhausted = condition != RestartCondition::Any;
        // Let the monitoring period pass.
        stage.now = stage.now.plus(6000);
        stage.plan();
        assert_eq!(stage.update_state("web"), Some(wanted), "{condition:?}");
    }
}

/// Rollbacks are stop-first unless the service configures otherwise.
#[test]
fn a_rollback_keeps_the_old_task_that_still_runs() {
    let mut stage = Stage::new(1);
    stage.create("web", 1, |spec| {
        spec.update_config = config(|of| {
            of.order = "start-first".into();
            of.failure_action = "rollback".into();
        });
    });
    stage.settle();
    let ids = |stage: &Stage| -> Vec<AssignmentId> {
        let live = stage.live("web");
        live.iter().map(|of| of.id.clone()).collect()
    };
    let before = ids(&stage);
    for _ in 0..6 {
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = "bad".into();
        });
        for _ in 0..4 {
            stage.settle();
            stage.now = stage.now.plus(6000);
        }
        let state = stage.update_state("web");
        assert_eq!(state, Some(UpdateState::RollbackCompleted));
        assert_eq!(ids(&stage), before);
        assert_eq!(stage.running("web"), 1);
    }
    // The running task is the oldest, yet it counts among the five that are kept.
    assert_eq!(stage.state.assignments().count(), 5);
}

#[test]
fn only_changes_that_affect_tasks_replace_them() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |_| {});
    stage.settle();
    let before: Vec<AssignmentId> = stage.live("web").iter().map(|of| of.id.clone()).collect();
    let same = |stage: &Stage| {
        let now: Vec<AssignmentId> = stage.live("web").iter().map(|of| of.id.clone()).collect();
        now.iter().filter(|id| before.contains(id)).count()
    };
    stage.update("web", |spec| {
        spec.update_config = config(|of| of.parallelism = 7);
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.labels.insert("a".into(), "b".into());
    });
    stage.settle();
    assert_eq!(same(&stage), 2);
    assert_eq!(stage.update_state("web"), None);
    // Constraints move only the task whose node does not meet them.
    stage.update("web", |spec| {
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.id == n0001".into()],
            ..Placement::default()
        });
    });
    stage.settle();
    assert_eq!(same(&stage), 1);
    assert_eq!(stage.per_node("web"), [2]);
}

/// Otherwise one more slot than the parallelism allows would have no running task.
#[test]
fn a_superseding_update_starts_with_slots_that_have_no_running_task() {
    let mut stage = Stage::new(1);
    stage.create("web", 3, |spec| {
        spec.update_config = config(|of| of.delay = 10 * SECOND);
    });
    stage.settle();
    let bring = |stage: &mut Stage, image: &str| {
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
    };
    let waiting = |stage: &Stage| {
        let live = stage.live("web");
        let waiting = live.iter().filter(|of| of.desired == TaskState::Ready);
        waiting.map(|of| of.slot).collect::<Vec<_>>()
    };
    bring(&mut stage, "two");
    stage.settle();
    stage.now = stage.plan().1.expect("it wakes for the next slot");
    stage.plan();
    assert_eq!(waiting(&stage), [2]);
    bring(&mut stage, "three");
    stage.plan();
    assert_eq!(waiting(&stage), [2], "and not the first, too");
}

#[test]
fn a_sticky_task_on_a_down_node_does_not_block_updating_the_others() {
    let mut stage = Stage::new(3);
    stage.create("db", 3, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    stage.settle();
    stage.reach(1, Reach::Down);
    let go_on = |stage: &mut Stage| {
        for _ in 0..4 {
            stage.settle();
            stage.now = stage.now.plus(6_000);
        }
        stage.update_state("db")
    };
    // The second update finds a task that is already waiting for the node.
    for image in ["two", "three"] {
        stage.update("db", |spec| {
            spec.task_template.container_spec.image = image.into();
        });
        assert_eq!(go_on(&mut stage), Some(UpdateState::Updating));
        assert_eq!(stage.images("db"), [(image.into(), 3)].into());
    }
    stage.reach(1, Reach::Up);
    assert_eq!(go_on(&mut stage), Some(UpdateState::Completed));
    assert_eq!(stage.per_node("db"), [1, 1, 1]);
}

#[test]
fn enabling_fencing_replaces_the_task() {
    let mut stage = Stage::new(1);
    stage.create("db", 1, |_| {});
    stage.settle();
    let before = stage.live("db")[0].id.clone();
    stage.update("db", |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
    });
    stage.settle();
    assert_ne!(stage.live("db")[0].id, before);
}

/// The node keeps only the latest attempts, none of which is as old as the update delay.
#[test]
fn an_update_continues_past_a_task_that_keeps_failing() {
    let mut stage = Stage::new(1);
    stage.create("web", 2, |spec| {
        spec.update_config = config(|of| {
            of.failure_action = "continue".into();
            of.delay = 30 * SECOND;
        });
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
    });
    let mut revised = Vec::new();
    for _ in 0..8 {
        stage.obey();
        let now = stage.now;
        let attempts = stage.seen.values_mut().flat_map(|seen| &mut seen.attempts);
        attempts.for_each(|attempt| attempt.ended = attempt.ended.and(Some(now)));
        // Like `plan`, but without the check by a fresh planner, which would lack `first_up`.
        let plan = stage.pass();
        stage.apply(plan.changes);
        revised.push(stage.images("web").get("bad").copied());
        stage.now = now.plus(10_000);
    }
    assert_eq!((revised[3], revised[7]), (Some(1), Some(2)), "{revised:?}");
}

#[test]
fn a_rollback_republishes_a_port_that_the_update_released() {
    let mut stage = Stage::new(1);
    stage.create("web", 1, |spec| {
        spec.update_config = config(|of| of.failure_action = "rollback".into());
        let port = PortConfig {
            target_port: 80,
            ..PortConfig::default()
        };
        spec.endpoint_spec.get_or_insert_default().ports = vec![port];
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
        spec.endpoint_spec = None;
    });
    stage.settle();
    assert_eq!(stage.service("web").ports[0].published_port, 30_000);
}

/// Runs an update to its end, and returns the fewest tasks that ran at any step.
fn roll_out(stage: &mut Stage, name: &str) -> usize {
    stage.update(name, |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    let mut fewest = usize::MAX;
    for _ in 0..100 {
        let (changes, wake_at) = stage.plan();
        stage.obey();
        fewest = fewest.min(stage.running(name));
        if stage.update_state(name) == Some(UpdateState::Completed) {
            return fewest;
        }
        stage.now = wake_at.filter(|_| changes == 0).unwrap_or(stage.now);
    }
    panic!("the update is stuck: {:?}", stage.unplaced());
}

#[test]
fn start_first_stops_a_task_that_blocks_its_own_successor() {
    let blockers: [fn(&mut Stage); 3] = [
        |stage| stage.publish("web", vec![host_port(8010)]),
        |stage| {
            let memory = stage
                .state
                .nodes()
                .next()
                .unwrap()
                .description
                .resources
                .memory_bytes;
            stage.update("web", |spec| {
                spec.task_template.resources = reserve(|of| of.memory_bytes = memory / 3 * 2);
            });
        },
        |stage| {
            stage.update("web", |spec| {
                spec.task_template.placement = place(|of| of.max_replicas = 1);
            });
        },
    ];
    for block in blockers {
        // With a spare node, nothing needs to stop first.
        for (nodes, fewest) in [(2, 1), (3, 2)] {
            let mut stage = Stage::new(nodes);
            stage.create("web", 0, |spec| {
                spec.update_config = config(|of| of.order = "start-first".into());
            });
            block(&mut stage);
            stage.update("web", |spec| spec.mode = replicas(2));
            stage.settle();
            assert!(roll_out(&mut stage, "web") >= fewest, "{nodes} nodes");
            assert_eq!(stage.images("web"), BTreeMap::from([("two".into(), 2)]));
        }
    }
}

#[test]
fn start_first_keeps_the_old_task_if_the_new_one_would_not_fit_anyway() {
    let mut stage = Stage::new(1);
    stage.create("web", 1, |spec| {
        spec.update_config = config(|of| of.order = "start-first".into());
    });
    stage.settle();
    stage.update("web", |spec| {
        spec.task_template.resources = reserve(|of| of.memory_bytes = i64::MAX);
    });
    stage.settle();
    assert_eq!(stage.running("web"), 1);
}

#[test]
fn reordering_a_list_replaces_tasks_only_where_order_matters() {
    fn texts(all: &[&str]) -> Vec<String> {
        all.iter().map(|text| (*text).to_owned()).collect()
    }
    let mount = |target: &str| Mount {
        target: target.into(),
        ..Mount::default()
    };
    let unordered = ContainerSpec {
        mounts: vec![mount("/z"), mount("/a")],
        env: texts(&["Z=1", "A=2"]),
        groups: texts(&["video", "audio"]),
        hosts: texts(&["10.0.0.2 b", "10.0.0.1 a"]),
        capability_add: texts(&["CAP_SYS_TIME", "CAP_NET_ADMIN"]),
        ..ContainerSpec::default()
    };
    let same_variable = ContainerSpec {
        env: texts(&["A=1", "A=2"]),
        ..ContainerSpec::default()
    };
    let same_host = ContainerSpec {
        hosts: texts(&["10.0.0.2 a", "10.0.0.1 a"]),
        ..ContainerSpec::default()
    };
    for (container, replaces) in [(unordered, false), (same_variable, true), (same_host, true)] {
        let mut stage = Stage::new(1);
        stage.create("web", 1, |spec| {
            spec.task_template.container_spec = container
        });
        stage.settle();
        let before = stage.live("web")[0].id.clone();
        stage.update("web", |spec| {
            let container = &mut spec.task_template.container_spec;
            container.mounts.reverse();
            container.env.reverse();
            container.groups.reverse();
            container.hosts.reverse();
            container.capability_add.reverse();
        });
        stage.settle();
        assert_eq!(stage.live("web")[0].id != before, replaces);
    }
}
