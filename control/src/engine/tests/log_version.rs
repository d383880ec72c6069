//! Tests with managers that support different Raft log format versions.

use super::net::{SimNetwork, id};
use super::*;
use crate::view::Reachability;

const NEWER_VERSION: u16 = 3;

impl SimNetwork {
    /// Sets the newest format version that a node reads. If `announces`, the node also announces
    /// it.
    fn set_max_version(&mut self, number: usize, version: u16, announces: bool) {
        let node = self.node(number);
        node.engine.max_log_version = version;
        if announces {
            node.input(Input::Describe(description()));
            self.run(1_000);
        }
    }

    /// Requests a change that needs format `version`, by setting a node label.
    fn request_versioned_change(
        &mut self,
        version: u16,
        label_on: usize,
    ) -> Result<RequestReply, ApiError> {
        let node = self.stored_node(label_on);
        let mut spec = node.spec.clone();
        spec.labels.insert("skep.next".into(), version.to_string());
        self.request(Request::NodeUpdate {
            node: id(label_on).to_string(),
            version: node.meta.version.index,
            spec: Box::new(spec),
        })
    }

    /// Returns true if a node has the same cluster state as the leader.
    fn has_leader_state(&mut self, number: usize) -> bool {
        let leader = self.leader();
        let snapshot = self.node(leader).engine.state.to_snapshot();
        self.node(number).engine.state.to_snapshot() == snapshot
    }
}

#[test]
fn a_newer_format_is_proposed_only_when_every_manager_reads_it() {
    let mut net = SimNetwork::cluster(3, 1);
    let leader = net.leader();
    let others: Vec<usize> = (1..=3).filter(|number| *number != leader).collect();
    net.set_max_version(leader, NEWER_VERSION, true);
    for number in &others {
        let error = net.request_versioned_change(NEWER_VERSION, 4).unwrap_err();
        assert!(error.message.contains("needs version 3"), "{error}");
        assert!(error.message.contains("upgrade pi"), "{error}");
        net.set_max_version(*number, NEWER_VERSION, true);
    }
    net.request_versioned_change(NEWER_VERSION, 4).unwrap();
    net.run(1_000);
    for number in 1..=3 {
        assert!(
            net.has_leader_state(number) && net.node(number).engine.required_log_version.is_none()
        );
    }
}

#[test]
fn a_manager_stops_at_an_unreadable_entry_until_it_is_upgraded() {
    let mut net = SimNetwork::cluster(3, 1);
    net.create("web", 8);
    for number in 1..=3 {
        net.set_max_version(number, NEWER_VERSION, true);
    }
    let outdated = (1..=3).find(|number| *number != net.leader()).unwrap();
    // Downgrade the manager without announcing it.
    net.set_max_version(outdated, 2, false);
    let before = net.tasks_on(outdated);
    net.request_versioned_change(NEWER_VERSION, 4).unwrap();
    net.run(2_000);
    net.assert_suspended(outdated, before);

    net.request(Request::Barrier).unwrap();
    net.create("more", 4);
    net.run(1_000);
    assert_eq!(
        net.running_count("more"),
        4,
        "the other two managers keep working"
    );
    net.request_versioned_change(NEWER_VERSION, 1).unwrap();
    net.run(1_000);
    assert!(
        net.tasks_on(outdated) > before,
        "it still accepts assignments"
    );

    // After a restart it is still excluded, and its log is unchanged.
    let kept = net.node(outdated).raft_log.clone();
    net.power_off(outdated);
    net.power_on(outdated);
    net.run(3_000);
    net.assert_suspended(outdated, before);
    assert_eq!(net.node(outdated).raft_log, kept);

    // Upgrade it to a binary that reads the entry.
    let node = net.node(outdated);
    node.engine.max_log_version = NEWER_VERSION;
    node.engine.locked_log = Some(kept);
    let key = LogKey::new([outdated as u8; 32]);
    node.engine.unlock(&key.into()).unwrap();
    node.input(Input::Describe(description()));
    net.run(5_000);
    assert!(net.has_leader_state(outdated));
    let row = net.stored_node(outdated);
    let leader = net.leader();
    let view = net.node(leader).engine.view();
    assert!(view.node_status(&row).message.is_empty());
    let status = view.manager_status(&row).unwrap();
    assert_eq!(status.reachability, Reachability::Reachable);
}

#[test]
fn a_manager_that_joins_with_an_older_version_is_left_out_and_can_be_demoted() {
    let mut net = SimNetwork::cluster(1, 1);
    net.set_max_version(1, NEWER_VERSION, true);
    net.request_versioned_change(NEWER_VERSION, 2).unwrap();
    net.join(3, NodeRole::Manager).unwrap();
    net.run(3_000);
    assert_eq!(net.node(3).engine.required_log_version, Some(NEWER_VERSION));
    net.create("web", 3);
    net.run(1_000);
    assert_eq!(net.tasks_on(3), 1);
    net.change_role(3, NodeRole::Worker).unwrap();
    net.run(3_000);
    assert_eq!(net.node(3).engine.required_log_version, None);
    assert_eq!((net.tasks_on(3), net.running_count("web")), (1, 3));
}

impl SimNetwork {
    fn assert_suspended(&mut self, number: usize, tasks: usize) {
        let engine = &self.node(number).engine;
        assert_eq!(engine.required_log_version, Some(NEWER_VERSION));
        assert!(engine.manager.is_none() && engine.state.version() == 0);
        let message = engine.view().trouble().unwrap();
        assert!(message.contains("needs version 3") && message.contains("upgrade this node"));
        assert!(self.tasks_on(number) >= tasks, "its tasks keep running");
        let node = self.stored_node(number);
        let leader = self.leader();
        let view = self.node(leader).engine.view();
        assert_eq!(view.node_status(&node).message, message, "for node inspect");
        let status = view.manager_status(&node).unwrap();
        assert_eq!(status.reachability, Reachability::Unreachable);
    }
}

#[test]
fn a_manager_on_trial_holds_back_a_format_that_its_previous_binary_cannot_read() {
    for on_trial in 1..=3 {
        let mut net = SimNetwork::cluster(3, 1);
        net.node(on_trial).engine.begin_trial(NEWER_VERSION - 1);
        for number in 1..=3 {
            net.set_max_version(number, NEWER_VERSION, true);
        }
        let error = net.request_versioned_change(NEWER_VERSION, 4).unwrap_err();
        assert!(error.message.contains("needs version 3"), "{error}");
    }
}
