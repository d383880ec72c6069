//! Tests with several nodes.

use super::net::{SimNetwork, id};
use super::*;

#[test]
fn nodes_join_by_token_and_replicas_spread() {
    let mut net = SimNetwork::cluster(1, 2);
    let view = net.node(1).engine.view();
    let roles: Vec<NodeRole> = view.state().nodes().map(|node| node.spec.role).collect();
    assert_eq!(
        roles,
        [NodeRole::Manager, NodeRole::Worker, NodeRole::Worker]
    );
    let states: Vec<NodeState> = view
        .state()
        .nodes()
        .map(|node| view.node_status(node).state)
        .collect();
    assert_eq!(states, [NodeState::Ready; 3]);
    let worker = net.node(2).engine.view();
    assert!(worker.is_member() && !worker.is_manager());
    assert_eq!(worker.leader().unwrap().node, id(1));
    assert_eq!(worker.networks().len(), 1, "the ingress network");
    net.create_with("web", 6, publish_port);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [2, 2, 2]);
    let counts = |net: &mut SimNetwork| {
        let view = net.node(1).engine.view();
        view.counts(view.state().find_service("web").unwrap())
            .running
    };
    assert_eq!(counts(&mut net), 6, "the leader sees them run");
    net.run(1_000);
    for number in 1..=3 {
        let backends = &net.node(number).routes.services[0].backends;
        assert_eq!(backends.len(), 6, "every node knows all of them");
    }
}

#[test]
fn without_gossip_connections_determine_liveness() {
    let mut net = SimNetwork::without_gossip(1, 2);
    net.create("web", 6);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [2, 2, 2]);
    let quiet = net.node(2).wake_at;
    assert_eq!(quiet, None, "nothing is due any more");
    net.power_off(3);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [3, 3, 0]);
}

#[test]
fn up_to_date_nodes_schedule_no_wakeups() {
    let mut net = SimNetwork::without_gossip(1, 2);
    net.run(1_000);
    let due = [1, 2, 3].map(|number| net.node(number).wake_at);
    assert_eq!(due, [None; 3]);
}

#[test]
fn a_wrong_token_is_refused_with_its_reason() {
    let mut net = SimNetwork::new();
    let token = net
        .node(1)
        .engine
        .view()
        .cluster()
        .unwrap()
        .worker_token
        .clone();
    let mut join_error = |token: &str| {
        let error = net.join_with(2, Some(token.into()), NodeRole::Worker);
        error.unwrap_err().message
    };
    assert_eq!(join_error("nonsense"), "invalid join token");
    let other = token.replacen('d', "e", 1);
    assert!(join_error(&other).starts_with("remote CA does not match fingerprint."));
    let wrong = format!("{}x", &token[..token.len() - 1]);
    let expected = "A valid join token is necessary to join this cluster";
    assert!(join_error(&wrong).starts_with(expected));
    assert_eq!(net.renew(2), Ok(RequestReply::NotAMember));
}

#[test]
fn certificates_use_the_configured_expiry() {
    let mut net = SimNetwork::cluster(1, 1);
    let cluster = net.node(1).engine.view().cluster().unwrap().clone();
    let expiry = 7200 * SECOND;
    let update = swarm_update(&cluster, |spec| spec.ca_config.node_cert_expiry = expiry);
    net.request(update).unwrap();
    let joined = net.join(3, NodeRole::Worker).unwrap();
    assert_eq!(joined.cert_expiry_nanos, expiry);
    let Ok(RequestReply::Joined(renewed)) = net.renew(2) else {
        panic!("no certificate");
    };
    assert_eq!(renewed.cert_expiry_nanos, expiry);
}

#[test]
fn a_lost_nodes_tasks_run_elsewhere_and_not_twice_when_it_is_back() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("web", 6);
    net.run(1_000);
    net.power_off(3);
    net.run(5_000);
    assert_eq!(net.tasks_per_node(), [3, 3, 0]);
    net.power_on(3);
    net.run(20_000);
    assert_eq!(
        net.tasks_per_node(),
        [3, 3, 0],
        "it stops its old assignments"
    );
}

#[test]
fn a_worker_restarts_its_assignments_without_managers() {
    let mut net = SimNetwork::cluster(1, 1);
    net.create("web", 2);
    net.run(1_000);
    net.power_off(1);
    net.power_off(2);
    net.power_on(2);
    net.run(5_000);
    assert_eq!(net.tasks_per_node(), [0, 1]);
    let worker = net.node(2);
    assert_eq!(worker.engine.view().networks().len(), 1);
    assert_eq!(worker.routes.services[0].backends.len(), 1);
    let error = net.request_at(2, Request::Barrier).unwrap_err();
    assert!(
        error
            .message
            .starts_with("The swarm does not have a leader.")
    );
    net.power_on(1);
    net.run(20_000);
    assert_eq!(net.tasks_per_node(), [1, 1]);
}

#[test]
fn a_restarted_worker_finds_the_current_leader() {
    let mut net = SimNetwork::cluster(3, 1);
    for gone in 1..=2 {
        net.power_off(gone);
        net.run(5_000);
        net.power_on(gone);
        net.run(5_000);
        let leader = net.leader();
        // Nothing changes that would make the leader send it an update.
        net.power_off(4);
        net.run(1_000);
        net.power_on(4);
        net.run(5_000);
        let known = net.node(4).engine.view().leader();
        assert_eq!(known.map(|leader| leader.node), Some(id(leader)));
    }
}

#[test]
fn managers_join_and_only_the_leader_serves_requests() {
    let mut net = SimNetwork::cluster(3, 2);
    assert_eq!(net.managers(), [1, 2, 3]);
    assert_eq!(net.leader(), 1);
    let view = net.node(2).engine.view();
    assert_eq!(view.leader().unwrap().node, id(1));
    assert_eq!(view.state().nodes().count(), 5);
    let status = view.state().node(&id(1)).unwrap();
    assert!(view.manager_status(status).unwrap().is_leader);
    net.create("web", 10);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [2; 5]);
    let error = net.request_at(2, Request::Barrier).unwrap_err();
    assert_eq!(error.kind, Kind::NotLeader);
    assert_eq!(net.request(Request::Barrier), Ok(RequestReply::Done));
}

#[test]
fn a_new_leader_takes_over_planning_when_the_leader_fails() {
    let mut net = SimNetwork::cluster(3, 1);
    net.create("web", 4);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [1; 4]);
    net.power_off(1);
    net.run(1_500);
    let leader = net.leader();
    assert_ne!(leader, 1);
    net.create("db", 3);
    net.run(5_000);
    assert_eq!(net.tasks_per_node().iter().sum::<usize>(), 7);
    assert_eq!((net.running_count("web"), net.running_count("db")), (4, 3));
    net.power_on(1);
    net.run(20_000);
    assert_eq!(
        net.tasks_per_node().iter().sum::<usize>(),
        7,
        "nothing runs twice"
    );
    assert_eq!(
        net.leader(),
        leader,
        "the returning manager does not depose the leader"
    );
}

#[test]
fn every_manager_emits_one_event_per_node_state_or_leader_change() {
    let mut net = SimNetwork::cluster(3, 1);
    net.run(15_000);
    for number in 1..=3 {
        net.node(number).events.clear();
    }
    net.power_off(4);
    net.run(8_000);
    net.power_on(4);
    net.run(8_000);
    for number in 1..=3 {
        let expected = ["n4 state.new=down", "n4 state.new=ready"];
        assert_eq!(net.take_node_events(number), expected, "n{number}");
    }
    let before = net.leader();
    net.power_off(before);
    net.run(15_000);
    let now = net.leader();
    let expected = [
        format!("n{before} leader.new=false"),
        format!("n{now} leader.new=true"),
        format!("n{before} reachability.new=unreachable state.new=down"),
    ];
    for number in (1..=3).filter(|number| *number != before) {
        assert_eq!(net.take_node_events(number), expected, "n{number}");
    }
}

#[test]
fn an_isolated_manager_emits_no_events_about_other_nodes() {
    let mut net = SimNetwork::cluster(3, 1);
    net.run(15_000);
    let other = net.leader() % 3 + 1;
    net.node(other).events.clear();
    for millis in [5_000, 15_000] {
        net.isolate(other);
        net.run(millis);
        net.reconnect(other);
        net.run(15_000);
        assert_eq!(net.take_node_events(other), [""; 0], "after {millis}");
    }
}

#[test]
fn without_a_quorum_requests_fail_and_a_survivor_can_force_a_new_cluster() {
    let mut net = SimNetwork::cluster(3, 1);
    net.create("web", 4);
    net.run(1_000);
    net.power_off(1);
    net.power_off(2);
    net.run(3_000);
    assert_eq!(net.leaders(), [0; 0]);
    for number in [3, 4] {
        let error = net.request_at(number, Request::Barrier).unwrap_err();
        assert_eq!(error.kind, Kind::NoLeader);
        let expected =
            "The swarm does not have a leader. It's possible that too few managers are online.";
        assert!(error.message.starts_with(expected), "{}", error.message);
    }
    assert_eq!(net.tasks_per_node()[2..], [1, 1], "tasks keep running");
    let force = SwarmInit {
        force_new_cluster: true,
        ..SwarmInit::default()
    };
    let response = net.request_at(3, Request::SwarmInit(Box::new(force)));
    assert_eq!(response, Ok(RequestReply::Node(id(3))));
    net.run(20_000);
    assert_eq!((net.leader(), net.tasks_per_node()), (3, vec![0, 0, 2, 2]));
    net.power_on(1);
    net.power_on(2);
    net.run(20_000);
    assert_eq!(net.managers(), [3], "returning managers become workers");
    assert_eq!(net.tasks_per_node().iter().sum::<usize>(), 4);
}

/// Returns a manager and two workers, each with a task of a global service.
fn cluster_with_global_service() -> SimNetwork {
    let mut net = SimNetwork::cluster(1, 2);
    net.create_with("agent", 0, |spec| {
        spec.mode.replicated = None;
        spec.mode.global = Some(Empty {});
    });
    net.run(1_000);
    net
}

#[test]
fn a_global_task_on_a_down_node_is_not_counted_and_resumes_on_return() {
    let mut net = cluster_with_global_service();
    let observe = |net: &mut SimNetwork| {
        let view = net.node(1).engine.view();
        let service = view.state().find_service("agent").unwrap();
        let counts = view.counts(service);
        let tasks = view.tasks_of(&service.id).into_iter();
        let on_node = tasks.filter(|task| task.node == Some(id(3)));
        let on_node = on_node.map(|task| (task.id, task.status.state, task.status.err));
        (
            (counts.running, counts.desired),
            on_node.collect::<Vec<_>>(),
        )
    };
    let before = observe(&mut net);
    assert_eq!((before.0, before.1.len()), ((3, 3), 1));
    let task = before.1[0].0.clone();
    net.isolate(3);
    net.run(20_000);
    let message = "waits for pi, which is down".to_owned();
    let lost = vec![(task, TaskState::Assigned, message)];
    assert_eq!(observe(&mut net), ((2, 2), lost));
    net.reconnect(3);
    net.run(20_000);
    assert_eq!(observe(&mut net), before, "the same task runs on");
}

/// The node has lost its attempt history, and the cluster considers those attempts finished.
#[test]
fn a_node_that_leaves_and_rejoins_gets_a_new_global_task() {
    let mut net = cluster_with_global_service();
    let on_node = |net: &mut SimNetwork| {
        let mut tasks = net.node(1).engine.view().tasks();
        tasks.retain(|task| task.node == Some(id(3)));
        tasks.into_iter().map(|task| task.id).collect::<Vec<_>>()
    };
    let before = on_node(&mut net);
    net.request_at(3, Request::SwarmLeave { force: false })
        .unwrap();
    net.run(5_000);
    net.join(3, NodeRole::Worker).unwrap();
    net.run(5_000);
    let after = on_node(&mut net);
    assert_eq!((before.len(), after.len()), (1, 1));
    assert_ne!(before, after, "the same attempt runs again");
}

/// The isolated leader knows neither of its successor nor of later changes.
#[test]
fn a_leader_that_is_cut_off_confirms_no_read() {
    let mut net = SimNetwork::cluster(3, 0);
    let old = net.leader();
    net.isolate(old);
    assert!(
        net.node(old).engine.view().is_leader(),
        "as far as it knows"
    );
    let error = net.request_at(old, Request::Barrier).unwrap_err();
    assert_eq!(error.kind, Kind::NoLeader);
    net.run(3_000);
    assert_ne!(net.leader(), old);
    assert_eq!(net.request(Request::Barrier), Ok(RequestReply::Done));
}

/// Its successor may have created the one service, and removed the other.
#[test]
fn a_leader_that_is_cut_off_bases_no_refusal_on_its_state() {
    for kind in [Kind::NotFound, Kind::Conflict] {
        let mut net = SimNetwork::cluster(3, 0);
        net.create("web", 0);
        net.run(1_000);
        let old = net.leader();
        let request = if kind == Kind::NotFound {
            Request::ServiceRemove {
                service: "db".into(),
            }
        } else {
            let web = net.node(old).engine.state.service_named("web").unwrap();
            Request::ServiceCreate(Box::new(ServiceSpec::clone(&web.spec)))
        };
        assert_eq!(net.request(request.clone()).unwrap_err().kind, kind);
        net.isolate(old);
        let error = net.request_at(old, request).unwrap_err();
        assert_eq!(error.message, skep_model::error::NO_LEADER);
    }
}

#[test]
fn a_removed_node_is_cut_off_and_may_join_again() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("web", 3);
    net.run(1_000);
    net.power_off(3);
    net.run(5_000);
    assert_eq!(
        net.request(Request::NodePrune),
        Ok(RequestReply::Pruned(vec![id(3)]))
    );
    net.run(500);
    let trust = net.node(2).trust.clone().unwrap();
    assert!(trust.removed.contains(&id(3)));
    net.wipe(3);
    net.join(3, NodeRole::Worker).unwrap();
    net.run(2_000);
    assert!(net.node(2).trust.as_ref().unwrap().removed.is_empty());
    assert_eq!(net.stored_node(3).spec.role, NodeRole::Worker);
}

#[test]
fn a_node_that_learns_of_its_removal_late_stops_its_tasks_permanently() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("web", 6);
    net.run(1_000);
    net.power_off(3);
    net.run(5_000);
    net.request(Request::NodePrune).unwrap();
    net.run(100);
    net.power_on(3);
    net.run(10_000);
    assert_eq!(
        net.tasks_per_node(),
        [3, 3, 2],
        "it does not know of its removal yet"
    );
    assert_eq!(net.renew(3), Ok(RequestReply::NotAMember));
    net.node(3).input(Input::Removed);
    net.run(1_000);
    assert_eq!(net.tasks_per_node(), [3, 3, 0]);
    let error = net.request_at(3, Request::Barrier).unwrap_err();
    assert!(error.message.starts_with("This node was removed"));
    // The tasks also stay stopped after a restart with no reachable manager.
    net.power_off(1);
    net.power_off(3);
    net.power_on(3);
    net.run(10_000);
    assert_eq!(net.tasks_per_node(), [0, 3, 0]);
    net.power_on(1);
    net.run(10_000);
    net.node(3).input(Input::Removed);
    let leave = Request::SwarmLeave { force: false };
    assert_eq!(net.request_at(3, leave), Ok(RequestReply::Done));
    net.join(3, NodeRole::Worker).unwrap();
    net.create("more", 3);
    net.run(2_000);
    assert_eq!(net.tasks_per_node().iter().sum::<usize>(), 9);
    assert!(net.tasks_per_node()[2] > 0, "it runs tasks again");
}

#[test]
fn every_task_runs_exactly_once_after_a_cluster_wide_power_loss() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create("web", 10);
    net.run(1_000);
    for number in 1..=5 {
        net.power_off(number);
    }
    net.run(100);
    for number in 1..=5 {
        net.power_on(number);
    }
    net.run(300);
    assert_eq!(
        net.tasks_per_node().iter().sum::<usize>(),
        10,
        "without a leader yet"
    );
    net.run(20_000);
    net.leader();
    assert_eq!(net.tasks_per_node(), [2; 5]);
    assert_eq!(net.running_count("web"), 10);
}

#[test]
fn an_idle_cluster_writes_nothing() {
    let mut net = SimNetwork::cluster(3, 2);
    net.create("web", 5);
    net.run(5_000);
    let logs = |net: &mut SimNetwork| -> Vec<(Vec<u8>, Vec<u8>)> {
        let each = 1..=5;
        each.map(|number| {
            let node = net.node(number);
            (node.raft_log.clone(), node.node_log.clone())
        })
        .collect()
    };
    let before = logs(&mut net);
    net.run(30_000);
    assert!(before == logs(&mut net));
}

#[test]
fn restart_counts_survive_a_leader_change() {
    let mut net = SimNetwork::cluster(3, 0);
    net.create_with("job", 1, |spec| {
        spec.task_template.restart_policy = Some(RestartPolicy {
            delay: Some(0),
            max_attempts: Some(3),
            ..RestartPolicy::default()
        });
    });
    net.run(500);
    let host = net.tasks_per_node().iter().position(|it| *it == 1).unwrap() + 1;
    assert!(net.exit_only_task(host, 1) && net.exit_only_task(host, 1));
    let leader = net.leader();
    if leader == host {
        net.node(leader).input(Input::Stopping);
    } else {
        net.power_off(leader);
    }
    net.run(8_000);
    assert_ne!(net.leader(), leader);
    assert!(net.exit_only_task(host, 1), "the third restart");
    assert!(!net.exit_only_task(host, 1), "and no fourth");
}

#[test]
fn a_node_address_change_reaches_all_managers() {
    let mut net = SimNetwork::cluster(3, 1);
    let addr = std::net::SocketAddr::from(([198, 51, 100, 4], 2377));
    net.node(4).input(Input::Moved(addr));
    net.run(3_000);
    let node = net.stored_node(4);
    assert_eq!(node.addr, addr.to_string());
    for number in 1..=3 {
        let status = net.node(number).engine.view().node_status(&node);
        assert_eq!(status.addr, addr.ip().to_string(), "as {number} sees it");
    }
}

#[test]
fn an_outdated_bulletin_is_ignored() {
    let mut net = SimNetwork::cluster(1, 1);
    let worker = net.node(2);
    let current = worker.engine.cluster_info.clone().unwrap();
    let from = Peer {
        node: id(1),
        role: NodeRole::Manager,
        addr: worker.engine.view().leader().unwrap().addr,
    };
    let mut deliver = |version, networks: &[Network]| {
        let info = ClusterInfo {
            version,
            networks: networks.to_vec().into(),
            ..(*current).clone()
        };
        worker.input(Input::Heard(TransportEvent::Received {
            from: from.clone(),
            message: Message::ClusterInfo {
                info: Box::new(info),
                records: Default::default(),
            },
        }));
        worker.engine.view().networks().len()
    };
    assert_eq!(
        deliver(current.version - 1, &[]),
        1,
        "from a slow connection"
    );
    assert_eq!(deliver(current.version + 1, &[]), 0);
}

#[test]
fn two_concurrent_leave_requests_both_get_a_response() {
    let mut net = SimNetwork::cluster(3, 0);
    let node = net.node(2);
    let tickets = [Ticket(901), Ticket(902)];
    for ticket in tickets {
        let request = Request::SwarmLeave { force: true };
        node.input(Input::request(ticket, request));
    }
    net.run(1_000);
    let mut responses = std::mem::take(&mut net.node(2).responses);
    responses.sort_by_key(|(ticket, _)| *ticket);
    assert_eq!(
        responses,
        tickets.map(|ticket| (ticket, Ok(RequestReply::Done)))
    );
}

#[test]
fn either_of_two_managers_can_be_demoted() {
    for leaves in [false, true] {
        let mut net = SimNetwork::cluster(2, 0);
        let leader = net.leader();
        let other = 3 - leader;
        let demoted = if leaves { leader } else { other };
        net.change_role(demoted, NodeRole::Worker)
            .expect("two may become one");
        net.run(10_000);
        let stays = 3 - demoted;
        assert_eq!(net.leaders(), [stays]);
        assert_eq!(net.managers(), [stays]);
        net.create("web", 2);
        net.run(5_000);
        assert_eq!(net.running_count("web"), 2);
    }
}

#[test]
fn the_leader_autoscales_by_reported_task_usage() {
    let mut net = SimNetwork::cluster(1, 2);
    let label = |(key, value): (&str, &str)| (format!("{AUTOSCALE_PREFIX}{key}"), value.into());
    let labels = [("min", "2"), ("max", "5"), ("cpu", "50")].map(label);
    net.create_with("web", 2, |spec| spec.labels.extend(labels));
    net.create("other", 2);
    net.run(13_000);
    assert_eq!(
        (net.running_count("web"), net.running_count("other")),
        (4, 2)
    );
    let leader = &net.node(1).engine;
    let service = leader.state.service_named("web").unwrap().clone();
    let measured = leader.leader_state().unwrap().usage.keys();
    let mut measured = measured.map(|id| &leader.state.assignment(id).unwrap().service);
    assert!(
        measured.all(|it| *it == service.id),
        "no other service is measured"
    );
    // A redeployment still specifies two replicas.
    let mut spec = service.spec;
    spec.set_replicas(2);
    let update = Request::ServiceUpdate {
        service: "web".into(),
        version: service.meta.version.index,
        spec: Box::new(spec),
        rollback: false,
    };
    let Ok(RequestReply::Service { warnings, .. }) = net.request(update) else {
        panic!("it is refused");
    };
    assert!(warnings[0].contains("web has 4 replicas"), "{warnings:?}");
    net.run(16_000);
    assert_eq!(net.running_count("web"), 5);
}

impl SimNetwork {
    /// Takes a manager's node events since the last call, formatted as `n4 state.new=down`.
    fn take_node_events(&mut self, number: usize) -> Vec<String> {
        let events = std::mem::take(&mut self.node(number).events).into_iter();
        let lines = events.map(|event| {
            let changes = event.attributes.iter();
            let changes = changes.filter(|(key, _)| key.ends_with(".new"));
            let changes = changes.map(|(key, value)| format!(" {key}={value}"));
            event.id + &changes.collect::<String>()
        });
        // Events without such attributes only reflect changes of the cluster state.
        lines.filter(|line| line.contains(' ')).collect()
    }
}
