//! Tests of manager promotion, demotion, leaving and removal.

use super::net::{SimNetwork, id};
use super::*;

#[test]
fn roles_change_while_the_cluster_works() {
    let mut net = SimNetwork::cluster(3, 1);
    net.change_role(4, NodeRole::Manager).unwrap();
    net.run(3_000);
    assert_eq!(net.managers(), [1, 2, 3, 4]);
    net.change_role(1, NodeRole::Worker).unwrap();
    net.run(5_000);
    assert_ne!(net.leader(), 1, "leadership is transferred");
    assert_eq!(net.managers(), [2, 3, 4]);
    assert_eq!(net.stored_node(1).raft_id, None);
    assert!(net.disk_image(1).0.is_empty(), "its log is gone");
    let remove = Request::NodeRemove {
        node: "n4".into(),
        force: true,
    };
    let (status, message) = error_of(net.request(remove));
    assert_eq!(status, 400);
    assert!(message.ends_with("It must be demoted to worker before removal"));
    net.change_role(1, NodeRole::Manager).unwrap();
    net.run(5_000);
    assert_eq!(
        net.managers(),
        [1, 2, 3, 4],
        "and back, under a new raft id"
    );
}

/// A node that `node ls` shows as a manager must require `--force` to leave.
#[test]
fn a_node_is_shown_as_a_manager_only_once_it_acts_as_one() {
    let mut net = SimNetwork::cluster(2, 1);
    net.change_role(3, NodeRole::Manager).unwrap();
    let mut is_shown = false;
    let mut was_early = false;
    for _ in 0..300 {
        net.run(10);
        let node = net.stored_node(3);
        let leader = net.leader();
        let status = net.node(leader).engine.view().manager_status(&node);
        is_shown = status.is_some();
        was_early |= node.raft_id.is_some() && !is_shown;
        assert!(!is_shown || net.managers().contains(&3));
    }
    assert!(is_shown && was_early);
}

#[test]
fn a_demotion_that_loses_the_quorum_is_refused() {
    let mut net = SimNetwork::cluster(3, 0);
    let leader = net.leader();
    net.power_off(if leader == 3 { 2 } else { 3 });
    net.run(5_000);
    let leader = net.leader();
    let (status, message) = error_of(net.change_role(leader, NodeRole::Worker));
    assert_eq!(status, 400);
    let expected = "can't remove member from the raft: this would result in a loss of quorum";
    assert_eq!(message, expected);
}

#[test]
fn a_leaving_manager_is_removed_from_raft_first() {
    let mut net = SimNetwork::cluster(3, 0);
    let leader = net.leader();
    let (status, message) = error_of(net.request_at(leader, Request::SwarmLeave { force: false }));
    assert_eq!(status, 503);
    assert!(message.ends_with("Use `--force` to suppress this message."));
    let left = net.request_at(leader, Request::SwarmLeave { force: true });
    assert_eq!(left, Ok(RequestReply::Done));
    net.run(3_000);
    let next = net.leader();
    assert_ne!(next, leader);
    assert_eq!(net.stored_node(leader).raft_id, None);
    let remove = Request::NodeRemove {
        node: id(leader).to_string(),
        force: false,
    };
    assert_eq!(
        net.request(remove),
        Ok(RequestReply::Done),
        "it is down at once"
    );
    assert_eq!(net.node(next).engine.view().state().removed().count(), 1);
}

#[test]
fn a_live_node_refutes_a_late_leave_message() {
    let mut net = SimNetwork::cluster(1, 2);
    net.run(2_000);
    let event = TransportEvent::Received {
        from: worker_peer(3),
        message: Message::Leaving,
    };
    net.node(1).input(Input::Heard(event));
    let state = |net: &mut SimNetwork| {
        let node = net.stored_node(3);
        net.node(1).engine.view().node_status(&node).state
    };
    assert_eq!(state(&mut net), NodeState::Down, "at once");
    net.run(5_000);
    assert_eq!(
        state(&mut net),
        NodeState::Ready,
        "the live node refutes the message"
    );
}

/// Its Raft membership ends shortly after the demotion request returns.
#[test]
fn a_demoted_manager_leaves_like_a_worker_at_once() {
    let mut net = SimNetwork::cluster(3, 0);
    let leader = net.leader();
    let node = net.stored_node(leader);
    let mut spec = node.spec.clone();
    spec.role = NodeRole::Worker;
    let request = Request::NodeUpdate {
        node: id(leader).to_string(),
        version: node.meta.version.index,
        spec: Box::new(spec),
    };
    let ticket = Ticket(u64::MAX);
    net.node(leader).input(Input::request(ticket, request));
    while net.stored_node(leader).spec.role == NodeRole::Manager {
        net.run(1);
    }
    assert!(net.managers().contains(&leader));
    let left = net.request_at(leader, Request::SwarmLeave { force: false });
    assert_eq!(left, Ok(RequestReply::Done));
    net.run(3_000);
    assert_ne!(net.leader(), leader);
    assert_eq!(net.stored_node(leader).raft_id, None);
    assert_eq!(net.request(Request::Barrier), Ok(RequestReply::Done));
}

/// The other managers must not wait for one node's disk.
#[test]
fn a_leader_with_a_full_disk_transfers_leadership() {
    let mut net = SimNetwork::cluster(3, 0);
    let full = net.leader();
    net.node(full).is_disk_full = true;
    net.node(full)
        .engine
        .set_disk_error(Some("no space left".into()));
    let mut spec = ServiceSpec {
        name: "lost".into(),
        ..ServiceSpec::default()
    };
    spec.task_template.container_spec.image = "web:1".into();
    let request = Request::ServiceCreate(Box::new(spec));
    let ticket = Ticket(u64::MAX);
    net.node(full).input(Input::request(ticket, request));
    net.run(5_000);
    assert_eq!(net.leader(), full, "the space may come back");
    net.run(4_000);
    assert_ne!(net.leader(), full);
    net.create("web", 3);
    net.run(1_000);
    assert!(net.running_count("web") >= 2);
}

#[test]
fn a_new_leader_that_cannot_write_its_first_entry_transfers_leadership() {
    let mut net = SimNetwork::cluster(3, 0);
    let term = |net: &mut SimNetwork, number| {
        let manager = net.node(number).engine.manager.as_ref();
        manager.unwrap().raft.term()
    };
    let first = net.leader();
    let before = term(&mut net, first);
    net.node(first).input(Input::Stopping);
    let next = loop {
        net.run(1);
        if let Some(next) = (1..=3).find(|number| term(&mut net, *number) > before) {
            break next;
        }
    };
    // Its vote for itself is the last write that succeeds.
    net.node(next).is_disk_full = true;
    net.node(next)
        .engine
        .set_disk_error(Some("no space left".into()));
    net.run(9_000);
    assert_ne!(net.leader(), next);
}

#[test]
fn a_removed_manager_stops_its_tasks_and_erases_its_log() {
    let mut net = SimNetwork::cluster(3, 0);
    net.create("web", 3);
    net.run(1_000);
    let leader = net.leader();
    let gone = if leader == 3 { 2 } else { 3 };
    net.power_off(gone);
    net.run(5_000);
    net.change_role(gone, NodeRole::Worker).unwrap();
    net.run(5_000);
    net.request(Request::NodePrune).unwrap();
    net.power_on(gone);
    net.run(10_000);
    net.node(gone).input(Input::Removed);
    net.run(5_000);
    assert_eq!(net.tasks_per_node()[gone - 1], 0);
    assert!(!net.node(gone).engine.view().is_manager());
    assert!(net.disk_image(gone).0.is_empty(), "its log is gone");
    assert_eq!(net.request(Request::Barrier), Ok(RequestReply::Done));
}

#[test]
fn a_job_that_has_completed_does_not_run_again_when_its_node_is_removed() {
    let mut net = SimNetwork::cluster(1, 1);
    net.drain(1);
    net.create_with("migrate", 1, |spec| {
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob::default()),
            ..ServiceMode::default()
        };
    });
    net.run(2_000);
    assert!(!net.exit_only_task(2, 0));
    net.power_off(2);
    net.run(10_000);
    net.request(Request::NodePrune).unwrap();
    net.run(2_000);
    let state = net.node(1).engine.view().state();
    let desired: Vec<TaskState> = state.assignments().map(|it| it.desired).collect();
    assert_eq!(
        (state.nodes().count(), desired),
        (1, vec![TaskState::Complete])
    );
}
