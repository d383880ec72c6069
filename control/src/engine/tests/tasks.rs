//! Tests of the task lifecycle on one node, from preparation to replacement.

use super::*;

#[test]
fn a_task_goes_from_prepare_to_running_and_becomes_a_backend() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    let version = node.engine.view().state().version();
    assert_eq!(node.take_steps(), ["prepare"]);
    assert_eq!(node.states(), [TaskState::Preparing]);
    node.observe(prepared(&task));
    assert_eq!(node.take_steps(), ["start"]);
    assert!(node.routes.services[0].backends.is_empty());
    node.observe(started(&task));
    assert_eq!(node.states(), [TaskState::Running]);
    assert_eq!(node.routes.services[0].backends[0].task, task);
    let shown = &node.tasks()[0];
    assert_eq!(shown.name, format!("web.1.{task}"));
    assert_eq!(shown.status.message, "started");
    let container = shown.status.container.as_ref().unwrap();
    assert_eq!((container.pid, container.exit_code), (42, 0));
    assert_eq!(node.wake_at, None, "nothing more is due");
    let now = node.engine.view().state().version();
    assert_eq!(now, version, "task status is not written to the Raft log");
}

#[test]
fn a_dead_task_is_followed_by_another_attempt_after_the_delay() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let first = node.newest_task();
    node.run_task(&first);
    node.take_steps();
    node.exit_task(&first, 137);
    assert!(node.routes.services[0].backends.is_empty());
    assert_eq!(node.take_steps(), ["prepare"], "prepared during the delay");
    let second = node.newest_task();
    assert_ne!(first, second);
    node.observe(prepared(&second));
    assert_eq!(node.take_steps(), [""; 0]);
    let died = node.now;
    node.wake();
    assert_eq!(node.now.since(died), 5000, "Docker's delay");
    assert_eq!(node.take_steps(), ["start"]);
    node.observe(started(&second));
    let shown = node.tasks();
    assert_eq!(node.states(), [TaskState::Running, TaskState::Failed]);
    assert_eq!(shown[1].status.err, "task: non-zero exit (137)");
    assert_eq!(shown[1].desired, TaskState::Shutdown);
    assert_eq!(shown[0].desired, TaskState::Running);
}

#[test]
fn a_missing_image_is_reported_and_retried_with_backoff() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            delay: Some(0),
            ..RestartPolicy::default()
        });
    });
    let mut pauses = Vec::new();
    for _ in 0..4 {
        let task = node.newest_task();
        let message = "No such image: web:1".into();
        node.observe(Observation::Rejected { task, message });
        assert_eq!(node.tasks()[0].status.state, TaskState::Rejected);
        assert_eq!(node.tasks()[0].status.err, "No such image: web:1");
        let before = node.now;
        node.wake();
        pauses.push(node.now.since(before));
    }
    assert_eq!(pauses, [100, 200, 400, 800]);
}

#[test]
fn image_fetch_progress_is_shown_and_image_use_is_tracked_per_node() {
    let mut node = TestNode::with_swarm();
    let own = node.engine.view().node_id().cloned().expect("a member");
    assert!(!node.engine.view().runs_image(&own, "far:1"));
    node.create("web", |spec| {
        spec.task_template.container_spec.image = "far:1".into();
    });
    let view = node.engine.view();
    assert!(view.runs_image(&own, "far:1") && !view.runs_image(&own, "far:2"));
    assert!(!view.runs_image(&"another".into(), "far:1"));
    let task = node.newest_task();
    let message = "fetching far:1".to_owned();
    node.observe(Observation::Preparing {
        task: task.clone(),
        message: message.clone(),
    });
    let status = node.tasks()[0].status.clone();
    assert_eq!(
        (status.state, status.message),
        (TaskState::Preparing, message)
    );
    node.run_task(&task);
    assert_eq!(node.states(), [TaskState::Running]);

    let nodes = |rule: &str| {
        let placement = Placement {
            constraints: vec![rule.to_owned()],
            ..Placement::default()
        };
        node.engine.view().nodes_for(&placement)
    };
    assert_eq!(nodes("node.role==manager").map(|nodes| nodes.len()), Ok(1));
    assert_eq!(nodes("node.role==worker").map(|nodes| nodes.len()), Ok(0));
    assert!(nodes("node.role").is_err());
}

#[test]
fn an_image_is_needed_while_a_current_or_previous_spec_uses_it() {
    let mut node = TestNode::with_swarm();
    let needed = |node: &TestNode| {
        let view = node.engine.view();
        ["sha256:a", "sha256:b", "sha256:c"].map(|digest| view.misses_image(digest))
    };
    node.create("web", |spec| {
        spec.task_template.container_spec.image = "web:1@sha256:a".into();
        // Without tasks, each update is complete at once.
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(0) });
    });
    assert_eq!(needed(&node), [true, false, false]);
    for (image, expected) in [
        ("web:2@sha256:b", [true, true, false]),
        ("web:3@sha256:c", [false, true, true]),
    ] {
        node.update("web", |spec| {
            spec.task_template.container_spec.image = image.into();
        })
        .unwrap();
        assert_eq!(needed(&node), expected);
    }
}

#[test]
fn max_attempts_limits_restarts_until_the_next_revision() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            delay: Some(0),
            max_attempts: Some(2),
            ..RestartPolicy::default()
        });
    });
    for _ in 0..3 {
        let task = node.newest_task();
        node.run_task(&task);
        node.exit_task(&task, 1);
    }
    assert_eq!(node.states(), [TaskState::Failed; 3]);
    assert_eq!(node.wake_at, None);
    let counts = |node: &TestNode| node.engine.view().counts(&node.service("web"));
    assert_eq!((counts(&node).running, counts(&node).desired), (0, 1));
    node.update("web", |spec| spec.task_template.force_update += 1)
        .unwrap();
    let task = node.newest_task();
    node.run_task(&task);
    assert_eq!(counts(&node).running, 1, "a new revision resets the count");
}

#[test]
fn history_is_kept_within_the_limit() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            delay: Some(0),
            ..RestartPolicy::default()
        });
    });
    let first = node.newest_task();
    for _ in 0..12 {
        let task = node.newest_task();
        node.run_task(&task);
        node.exit_task(&task, 1);
        for step in std::mem::take(&mut node.steps) {
            if let Step::Remove { task } = step {
                node.observe(Observation::Removed { task });
            }
        }
    }
    assert_eq!(
        node.tasks().len(),
        5,
        "Docker's five, the live one included"
    );
    node.exit_task(&first, 1);
    let expected = [Step::Remove { task: first }];
    assert_eq!(node.steps, expected, "a pruned task is treated as unknown");
}

#[test]
fn a_global_service_shows_a_pending_task_on_nodes_without_resources() {
    let mut node = TestNode::with_swarm();
    node.create("agent", |spec| {
        spec.mode.global = Some(Empty {});
        spec.task_template.resources = Some(ResourceRequirements {
            reservations: Some(Resources {
                nano_cpus: 64 * SECOND,
                ..Resources::default()
            }),
            ..ResourceRequirements::default()
        });
    });
    let tasks = node.tasks();
    let [task] = &tasks[..] else {
        panic!("{tasks:?}");
    };
    assert_eq!(task.status.state, TaskState::Pending);
    let expected_err = "no suitable node (insufficient resources on 1 node)";
    assert_eq!(task.status.err, expected_err);
    let view = node.engine.view();
    let own = view.node_id().unwrap();
    assert_eq!(task.node.as_ref(), Some(own));
    assert_eq!(task.name, format!("agent.{own}.{}", task.id));
    assert_eq!(view.tasks_of(&task.service), tasks);
    assert_eq!(view.find_task(task.id.short()), Ok(task.clone()));
    let counts = view.counts(&node.service("agent"));
    assert_eq!((counts.running, counts.desired), (0, 1));
    let service = "agent".to_owned();
    node.request(Request::ServiceRemove { service }).unwrap();
    assert!(node.tasks().is_empty());
}

#[test]
fn a_task_runs_once_healthy_and_is_stopped_when_unhealthy() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.observe(prepared(&task));
    let Observation::Started {
        task,
        container,
        pid,
        since,
        addresses,
        ports,
        ..
    } = started(&task)
    else {
        unreachable!()
    };
    node.observe(Observation::Started {
        task: task.clone(),
        container,
        pid,
        since,
        addresses,
        ports,
        health: Health::Starting,
    });
    assert_eq!(node.states(), [TaskState::Starting]);
    assert!(node.routes.services[0].backends.is_empty());
    let health = |health| Observation::Health {
        task: task.clone(),
        health,
        output: String::new(),
    };
    node.observe(health(Health::Healthy));
    assert_eq!(node.states(), [TaskState::Running]);
    assert_eq!(node.routes.services[0].backends.len(), 1);
    node.take_steps();
    node.observe(health(Health::Unhealthy));
    assert_eq!(node.take_steps(), ["stop"]);
    assert!(node.routes.services[0].backends.is_empty());
    node.exit_task(&task, 143);
    let expected = "task: non-zero exit (143): dockerexec: unhealthy container";
    assert_eq!(node.tasks()[1].status.err, expected);
}

#[test]
fn a_restarted_agent_adopts_running_tasks() {
    let mut node = TestNode::with_swarm();
    node.create("web", |spec| {
        spec.mode.replicated = Some(ReplicatedService { replicas: Some(3) });
    });
    let tasks: Vec<TaskId> = node.tasks().into_iter().map(|task| task.id).collect();
    for task in &tasks {
        node.run_task(task);
    }
    let found = vec![started(&tasks[0]), exited(&tasks[1], 3)];
    let mut node = node.restart(found);
    let mut states = node.states();
    states.sort();
    let expected = [
        // The executor did not find this task, so the same attempt is prepared again.
        TaskState::Preparing,
        // The replacement for the task that exited.
        TaskState::Preparing,
        TaskState::Running,
        TaskState::Failed,
    ];
    assert_eq!(states, expected);
    assert_eq!(node.take_steps(), ["prepare", "prepare"]);
    let running = node.tasks().into_iter().find(|task| task.id == tasks[0]);
    let since = running.map(|task| task.status.timestamp);
    assert_eq!(
        since,
        Some(WallTime(77)),
        "since then, not since the restart"
    );
    let failed = node.tasks().into_iter().find(|task| task.id == tasks[1]);
    assert_eq!(failed.unwrap().status.err, "task: non-zero exit (3)");
    let stray = TaskId::from("stranger");
    node.observe(started(&stray));
    assert_eq!(node.steps, [Step::Remove { task: stray }]);
}

#[test]
fn a_task_lost_in_a_reboot_restarts_without_delay() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.run_task(&task);
    let mut node = node.restart(vec![Observation::Lost { task: task.clone() }]);
    let next = node.newest_task();
    assert_ne!(next, task);
    node.observe(prepared(&next));
    assert_eq!(node.take_steps(), ["prepare", "start"], "without a delay");
    let observed = node
        .engine
        .observed
        .values()
        .next()
        .expect("the task has an observed state");
    let lost = &observed.attempts[0];
    assert_eq!((&lost.task, lost.status.state), (&task, TaskState::Failed));
    assert!(
        !lost.has_failed(),
        "a lost task does not count as a failure"
    );
}

#[test]
fn a_node_restarts_its_assignments_without_a_manager() {
    let mut node = TestNode::with_swarm();
    node.create("web", |_| {});
    let task = node.newest_task();
    node.run_task(&task);
    let recovered = Recovered {
        node: node.node_log.clone(),
        found: vec![exited(&task, 255)],
        ..Recovered::default()
    };
    let mut alone = TestNode::start(3, recovered, Millis(5));
    assert_eq!(alone.take_steps(), ["prepare"]);
}
