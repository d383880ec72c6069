//! Tests of cluster behavior under node, disk and network faults.

use super::net::{CLONE_OFFSET, SimNetwork, id};
use super::*;
use crate::wire::Report;

#[test]
fn a_cloned_node_is_reported_and_the_clone_stops_its_tasks() {
    let mut net = SimNetwork::cluster(3, 1);
    net.create("web", 4);
    net.run(15_000);
    assert_eq!(net.tasks_on(4), 1);
    net.clone_host(4);
    net.run(30_000);
    let error = net
        .request_at(4 + CLONE_OFFSET, Request::Barrier)
        .unwrap_err();
    let expected = "this host has the same key as the existing node at 192.0.2.4:2377";
    assert!(error.message.starts_with(expected), "{}", error.message);
    assert_eq!(
        net.tasks_on(4 + CLONE_OFFSET),
        0,
        "the clone stops its tasks"
    );
    let stored = net.stored_node(4);
    let leader = net.leader();
    let status = net.node(leader).engine.view().node_status(&stored);
    assert!(
        status.message.starts_with("two hosts have its key, at "),
        "{status:?}"
    );
    assert_eq!((status.state, net.tasks_on(4)), (NodeState::Ready, 1));
    assert_eq!(net.running_count("web"), 4);
}

#[test]
fn a_manager_restored_from_an_old_disk_rejoins_without_reviving_old_state() {
    let mut net = SimNetwork::cluster(3, 0);
    net.create("old", 3);
    net.run(1_000);
    let image = net.disk_image(2);
    let service = "old".to_owned();
    net.request(Request::ServiceRemove { service }).unwrap();
    net.create("web", 3);
    net.run(1_000);
    net.power_off(2);
    net.run(8_000);
    net.restore_disk(2, image);
    net.power_on(2);
    net.run(20_000);
    assert_eq!(net.leader(), 1);
    assert_eq!(net.managers(), [1, 2, 3], "it rejoins Raft");
    let leader_state = net.node(1).engine.state.clone();
    assert_eq!(net.node(2).engine.state, leader_state);
    assert!(leader_state.find_service("old").is_err());
    let tasks = (1..=3).map(|number| net.tasks_on(number)).sum::<usize>();
    assert_eq!((net.running_count("web"), tasks), (3, 3));
}

#[test]
fn workers_follow_a_sole_manager_restored_from_an_old_disk() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("web", 3);
    net.run(1_000);
    let image = net.disk_image(1);
    // Each start raises the term by a random amount.
    for _ in 0..5 {
        net.power_off(1);
        net.power_on(1);
        net.run(2_000);
    }
    net.power_off(1);
    net.restore_disk(1, image);
    net.power_on(1);
    net.run(60_000);
    net.create("more", 3);
    net.run(3_000);
    assert_eq!(
        (net.running_count("web"), net.running_count("more")),
        (3, 3)
    );
}

#[test]
fn a_follower_behind_the_compacted_log_catches_up() {
    let mut net = SimNetwork::cluster(3, 0);
    let cluster = net.node(1).engine.view().cluster().unwrap().clone();
    net.request(snapshots_every(10, &cluster)).unwrap();
    net.create("web", 1);
    net.run(500);
    let known_version = net.node(3).engine.state.version();
    net.power_off(3);
    for round in 0..60 {
        net.create(&format!("more{round}"), 0);
    }
    let mut oldest = |number: usize| {
        let manager = net.node(number).engine.manager.as_ref().unwrap();
        manager.raft.log().next().map_or(u64::MAX, |(it, _)| it)
    };
    assert!(
        oldest(1) > known_version,
        "the missing entries are compacted"
    );
    net.power_on(3);
    net.run(10_000);
    let leader = net.leader();
    let leader_state = net.node(leader).engine.state.clone();
    assert_eq!(leader_state.services().count(), 61);
    assert_eq!(net.node(3).engine.state, leader_state);
    // The cluster must keep working after the leader fails.
    net.power_off(leader);
    net.run(3_000);
    net.create("last", 0);
}

#[test]
fn a_rolling_update_continues_under_a_new_leader() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create_with("web", 6, |spec| {
        spec.update_config = Some(UpdateConfig {
            parallelism: 1,
            delay: 3 * SECOND,
            ..UpdateConfig::default()
        });
    });
    net.run(1_000);
    let stored = net.service("web");
    let mut spec = stored.spec.clone();
    spec.task_template.container_spec.image = "web:2".into();
    net.request(Request::ServiceUpdate {
        service: "web".into(),
        version: stored.meta.version.index,
        spec: Box::new(spec),
        rollback: false,
    })
    .unwrap();
    net.run(4_000);
    let status = net.service("web").update_status.unwrap();
    let done = net.tasks_with_image("web", "web:2");
    assert_eq!((status.state, done.len()), (UpdateState::Updating, 2));
    let leader = net.leader();
    net.node(leader).input(Input::Stopping);
    net.run(1_000);
    assert_ne!(net.leader(), leader);
    let mut before = done.len();
    for _ in 0..200 {
        net.run(100);
        let now = net.tasks_with_image("web", "web:2");
        assert!(now.len() <= before + 1, "one at a time");
        assert!(
            done.iter().all(|task| now.contains(task)),
            "no updated task is replaced"
        );
        assert!(net.running_count("web") >= 5);
        before = now.len();
    }
    let finished = net.service("web").update_status.unwrap();
    assert_eq!((finished.state, before), (UpdateState::Completed, 6));
    assert_eq!(
        (finished.started_at, finished.born),
        (status.started_at, status.born)
    );
}

#[test]
fn changes_during_a_leadership_transfer_are_planned_afterwards() {
    let mut net = SimNetwork::cluster(3, 0);
    let leader = net.leader();
    let mut node_description = description();
    node_description.hostname = "other".into();
    let node = net.node(leader);
    node.input(Input::Stopping);
    // The description must be committed, but proposals fail during the transfer.
    node.input(Input::Describe(node_description));
    net.run(3_000);
    assert_ne!(net.leader(), leader);
    assert_eq!(net.stored_node(leader).description.hostname, "other");
}

#[test]
fn a_former_leader_does_not_report_itself_as_the_leader() {
    let mut net = SimNetwork::cluster(3, 0);
    let leader = net.leader();
    net.node(leader).input(Input::Stopping);
    for _ in 0..100 {
        net.run(1);
        let engine = &net.node(leader).engine;
        assert!(engine.is_leader() || engine.leader() != Some(&id(leader)));
    }
    assert_ne!(net.leader(), leader);
}

#[test]
fn a_node_that_the_leader_cannot_reach_gets_no_new_tasks() {
    let mut net = SimNetwork::cluster(3, 2);
    let leader = net.leader();
    net.partition(leader, 5);
    net.create("web", 5);
    net.run(7_000);
    assert_eq!(net.running_count("web"), 4);
    let stored = net.stored_node(5);
    let status = net.node(leader).engine.view().node_status(&stored);
    let expected = "it does not answer the leader";
    assert!(status.message.starts_with(expected), "{status:?}");
    net.create("more", 5);
    net.run(1_000);
    assert_eq!(net.running_count("more"), 5, "elsewhere");
    net.heal();
    net.run(20_000);
    assert_eq!((net.running_count("web"), net.tasks_on(5)), (5, 1));
    let status = net.node(leader).engine.view().node_status(&stored);
    assert_eq!(status.state, NodeState::Ready);
}

#[test]
fn undelivered_tasks_are_rescheduled_and_delivered_ones_stay() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create("old", 5);
    net.run(2_000);
    assert_eq!(net.tasks_per_node(), [1; 5]);
    let leader = net.leader();
    net.partition(leader, 5);
    net.create("web", 5);
    net.run(20_000);
    assert_eq!((net.running_count("old"), net.running_count("web")), (5, 5));
    assert_eq!(net.tasks_on(5), 1);
    net.heal();
    net.run(20_000);
    assert_eq!((net.running_count("old"), net.running_count("web")), (5, 5));
    assert_eq!(net.tasks_on(5), 1, "the old task never starts");
}

#[test]
fn tasks_known_only_through_gossip_are_not_rescheduled() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create("web", 5);
    net.run(2_000);
    let leader = net.leader();
    for other in (1..=3).filter(|it| *it != leader) {
        net.partition(other, 5);
    }
    // The next leader has no report of the tasks on that node.
    net.node(leader).input(Input::Stopping);
    net.run(30_000);
    assert_ne!(net.leader(), leader);
    assert_eq!(net.tasks_per_node(), [1; 5]);
}

#[test]
fn tasks_wait_for_an_announced_restart_but_not_for_a_crash() {
    for (is_announced, is_back) in [(true, true), (true, false), (false, false)] {
        let mut net = SimNetwork::cluster(3, 2);
        net.create("web", 5);
        net.run(2_000);
        assert_eq!(net.tasks_per_node(), [1; 5]);
        if is_announced {
            net.node(4).input(Input::BackSoon);
            net.node(4).input(Input::Stopping);
            net.run(100);
        }
        net.power_off(4);
        net.run(10_000);
        let stored = net.stored_node(4);
        // The next leader also knows of the announcement.
        let leader = net.leader();
        net.node(leader).input(Input::Stopping);
        net.run(2_000);
        let leader = net.leader();
        let status = net.node(leader).engine.view().node_status(&stored);
        let tasks: usize = net.tasks_per_node().iter().sum();
        if !is_announced {
            assert_eq!((status.state, tasks), (NodeState::Down, 5), "moved");
            continue;
        }
        assert_eq!((status.state, tasks), (NodeState::Unknown, 4), "stays");
        assert!(status.message.contains("back soon"), "{status:?}");
        if is_back {
            net.power_on(4);
            net.run(3_000);
            assert_eq!(net.tasks_per_node(), [1; 5]);
            // A later crash is treated as a crash, however soon it follows.
            net.power_off(4);
            net.run(8_000);
        } else {
            net.run(30_000);
        }
        let leader = net.leader();
        let status = net.node(leader).engine.view().node_status(&stored);
        assert_eq!(status.state, NodeState::Down);
        assert_eq!(
            net.tasks_per_node().iter().sum::<usize>(),
            5,
            "they run elsewhere"
        );
    }
}

#[test]
fn a_long_heartbeat_period_delays_rescheduling_from_a_silent_node() {
    let mut net = SimNetwork::cluster(3, 2);
    let leader = net.leader();
    let cluster = net.node(leader).engine.view().cluster().unwrap().clone();
    let period = 10 * SECOND;
    let update = swarm_update(&cluster, |spec| spec.dispatcher.heartbeat_period = period);
    net.request(update).unwrap();
    net.create("web", 5);
    net.run(2_000);
    assert_eq!(net.tasks_per_node(), [1; 5]);
    net.power_off(4);
    net.run(8_000);
    // The next leader also waits, longer than it would by default.
    let leader = net.leader();
    net.node(leader).input(Input::Stopping);
    net.run(14_000);
    let stored = net.stored_node(4);
    let status = |net: &mut SimNetwork| {
        let leader = net.leader();
        net.node(leader).engine.view().node_status(&stored)
    };
    let current = status(&mut net);
    assert_eq!(current.state, NodeState::Unknown, "{current:?}");
    assert!(current.message.contains("its tasks stay"), "{current:?}");
    assert_eq!(
        net.tasks_per_node().iter().sum::<usize>(),
        4,
        "its task stays"
    );
    net.run(20_000);
    assert_eq!(status(&mut net).state, NodeState::Down);
    assert_eq!(
        net.tasks_per_node().iter().sum::<usize>(),
        5,
        "it runs elsewhere"
    );
}

#[test]
fn tasks_are_not_rescheduled_to_a_node_that_is_restarting() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("web", 3);
    net.run(2_000);
    net.power_off(3);
    // Node 2 stops before the failure of node 3 is detected, and is itself detected later.
    net.run(1_500);
    net.node(2).input(Input::BackSoon);
    net.run(300);
    net.power_off(2);
    net.run(10_000);
    assert_eq!(net.tasks_on(1), 2);
}

#[test]
fn an_isolated_singleton_stops_before_another_starts() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create_with("only", 1, |spec| {
        spec.labels.insert(FENCE_LABEL.into(), "true".into());
        spec.task_template.placement = Some(Placement {
            constraints: vec!["node.role == worker".into()],
            ..Placement::default()
        });
    });
    net.run(1_000);
    let (here, there) = match net.tasks_on(4) {
        1 => (4, 5),
        _ => (5, 4),
    };
    assert_eq!((net.tasks_on(here), net.tasks_on(there)), (1, 0));
    let reachable = |net: &mut SimNetwork| {
        let view = net.node(here).engine.view();
        [1, 2, 3].map(|manager| view.is_up(&id(manager)))
    };
    assert_eq!(reachable(&mut net), [true; 3]);
    net.isolate(here);
    let mut gap = 0;
    for _ in 0..250 {
        net.run(100);
        match net.tasks_on(here) + net.tasks_on(there) {
            0 => gap += 1,
            tasks => assert_eq!(tasks, 1, "never two"),
        }
    }
    assert_eq!((net.tasks_on(here), net.tasks_on(there)), (0, 1));
    assert!(gap > 0, "it is stopped here before it starts there");
    assert_eq!(reachable(&mut net), [false; 3]);
    net.reconnect(here);
    for _ in 0..100 {
        net.run(100);
        assert_eq!((net.tasks_on(here), net.tasks_on(there)), (0, 1));
    }
}

/// A slow node needs several seconds to replace its agent.
#[test]
fn a_stopping_agent_renews_the_lease_of_fenced_tasks() {
    for (workers, shutdown) in [(1, Input::BackSoon), (0, Input::Stopping)] {
        let mut net = SimNetwork::cluster(1, workers);
        net.create_with("only", 1, |spec| {
            spec.labels.insert(FENCE_LABEL.into(), "true".into());
            spec.task_template.placement = Some(Placement {
                constraints: vec![format!("node.id == {}", id(1 + workers))],
                ..Placement::default()
            });
        });
        net.run(3_000);
        let here = 1 + workers;
        assert_eq!(net.tasks_on(here), 1);
        let lease = |net: &mut SimNetwork| net.node(here).engine.lease().unwrap();
        let before = lease(&mut net);
        while lease(&mut net) == before {
            net.run(10);
        }
        net.run(700);
        let before = lease(&mut net);
        net.node(here).input(shutdown);
        net.run(100);
        assert!(lease(&mut net).since(before) >= 600);
    }
}

#[test]
fn a_node_cannot_be_removed_while_it_may_run_a_fenced_task() {
    for sticky in ["false", "true"] {
        let mut net = SimNetwork::cluster(1, 2);
        net.create_with("only", 1, |spec| {
            spec.labels.insert(FENCE_LABEL.into(), "true".into());
            spec.labels.insert(STICKY_LABEL.into(), sticky.into());
            spec.task_template.placement = Some(Placement {
                constraints: vec!["node.role == worker".into()],
                ..Placement::default()
            });
        });
        net.run(1_000);
        let here = if net.tasks_on(2) == 1 { 2 } else { 3 };
        let remove = Request::NodeRemove {
            node: id(here).to_string(),
            force: true,
        };
        let (status, message) = error_of(net.request(remove.clone()));
        assert_eq!(status, 400);
        assert!(
            message.contains("of service only, which is fenced"),
            "{message}"
        );
        net.isolate(here);
        let stored = net.stored_node(here);
        while net.node(1).engine.view().node_status(&stored).state != NodeState::Down {
            net.run(100);
        }
        net.run(100);
        // The task may still be running, and there is nothing left to drain.
        let removal_error = |net: &mut SimNetwork| error_of(net.request(remove.clone())).1;
        while removal_error(&mut net).contains("drain the node") {
            net.run(100);
        }
        net.run(15_000);
        assert_eq!(net.request(remove), Ok(RequestReply::Done));
    }
}

#[test]
fn remote_services_are_persisted_only_together_with_local_changes() {
    let mut net = SimNetwork::cluster(1, 1);
    let mut serve = |name: &str, role: &str| {
        net.create_with(name, 1, |spec| {
            spec.task_template.placement = Some(Placement {
                constraints: vec![format!("node.role == {role}")],
                ..Placement::default()
            });
        });
        net.run(1_000);
        net.disk_image(2).1
    };
    let before = serve("one", "worker");
    assert!(serve("there", "manager") == before);
    assert!(serve("here", "worker") != before);
    net.power_off(1);
    net.power_off(2);
    net.power_on(2);
    let current = net.node(2).engine.cluster_info.as_ref().unwrap();
    assert_eq!(current.directory.len(), 3);
}

#[test]
fn a_drain_follows_the_order_of_updates() {
    for (order, least) in [("start-first", 4), ("stop-first", 3)] {
        let mut net = SimNetwork::cluster(1, 2);
        net.create_with("web", 4, |spec| {
            spec.update_config = Some(UpdateConfig {
                parallelism: 1,
                order: order.into(),
                ..UpdateConfig::default()
            });
        });
        net.run(1_000);
        assert!(net.tasks_on(2) > 0);
        net.drain(2);
        let mut fewest = usize::MAX;
        for _ in 0..2_000 {
            net.run(1);
            fewest = fewest.min(net.tasks_on(1) + net.tasks_on(2) + net.tasks_on(3));
        }
        assert_eq!(
            (net.tasks_on(2), net.tasks_on(1) + net.tasks_on(3)),
            (0, 4),
            "{order}"
        );
        assert!(fewest >= least, "{order}: {fewest} ran");
    }
}

#[test]
fn reports_are_rate_limited_per_second() {
    let mut net = SimNetwork::cluster(1, 1);
    net.run(2_000);
    let from = worker_peer(2);
    let acks = |net: &mut SimNetwork| {
        let leader = net.node(1);
        leader.sends.clear();
        for number in 1_000..3_000 {
            let report = Report {
                number,
                ..Report::default()
            };
            leader.input(Input::Heard(TransportEvent::Received {
                from: from.clone(),
                message: Message::Report {
                    report: Box::new(report),
                    storage: None,
                },
            }));
        }
        let sends = std::mem::take(&mut leader.sends).into_iter();
        let acks = sends.filter(|(_, sent)| matches!(sent, Message::Reported(_)));
        acks.count()
    };
    let first = acks(&mut net);
    assert!((1..1_000).contains(&first), "{first}");
    net.run(1_000);
    assert_eq!(acks(&mut net), first);
    // The worker's real reports still get through.
    net.create("web", 2);
    net.run(3_000);
    assert_eq!(net.running_count("web"), 2);
}

#[test]
fn an_oversized_report_is_truncated() {
    let mut net = SimNetwork::cluster(1, 1);
    net.create("web", 2);
    net.run(1_000);
    let from = worker_peer(2);
    let leader = &mut net.node(1).engine;
    let assignment = leader.state.assignments_on(&id(2)).next().unwrap().clone();
    let mut observed = leader.observed[&assignment.id].clone();
    observed.attempts = vec![observed.attempts[0].clone(); 5_000];
    observed.attempts[4_999].status.err = format!("{}ü", "e".repeat(2_047)).repeat(1_000);
    let mut node_description = description();
    node_description.hostname = "h".repeat(100_000);
    let report = Report {
        number: 99,
        description: Some(node_description),
        seen: vec![(assignment.id, Some(observed))],
        ..Report::default()
    };
    net.node(1).input(Input::Heard(TransportEvent::Received {
        from,
        message: Message::Report {
            report: Box::new(report),
            storage: None,
        },
    }));
    let view = net.node(1).engine.view();
    let mut tasks = view.tasks();
    tasks.retain(|task| task.node == Some(id(2)));
    assert_eq!(tasks.len(), ATTEMPTS_MAX);
    let longest = tasks.iter().map(|task| task.status.err.len()).max();
    assert_eq!(longest, Some(2_047));
    assert_eq!(
        view.state().node(&id(2)).unwrap().description.hostname,
        "pi"
    );
}

impl SimNetwork {
    fn service(&mut self, name: &str) -> Service {
        let leader = self.leader();
        self.node(leader).service(name)
    }

    /// Returns the service's running tasks that use `image`.
    fn tasks_with_image(&mut self, name: &str, image: &str) -> BTreeSet<TaskId> {
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        let service = view.state().find_service(name).unwrap();
        let tasks = view.tasks_of(&service.id).into_iter();
        let tasks = tasks.filter(|task| {
            task.status.state == TaskState::Running
                && task.revision.task.container_spec.image == image
        });
        tasks.map(|task| task.id).collect()
    }

    pub(super) fn drain(&mut self, number: usize) {
        let stored = self.stored_node(number);
        let mut spec = stored.spec.clone();
        spec.availability = Availability::Drain;
        self.request(Request::NodeUpdate {
            node: id(number).to_string(),
            version: stored.meta.version.index,
            spec: Box::new(spec),
        })
        .unwrap();
    }
}
