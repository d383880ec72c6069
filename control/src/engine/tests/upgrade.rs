//! Tests of the stored upgrade, and of the signal that a node in its trial has rejoined.

use super::net::{SimNetwork, addr, id};
use super::*;
use crate::request::UpgradeRequest;

fn spec(architectures: &[&str]) -> UpgradeSpec {
    let archive = |architecture: &&str| ReleaseArchive {
        architecture: (*architecture).to_owned(),
        ..ReleaseArchive::default()
    };
    UpgradeSpec {
        archives: architectures.iter().map(archive).collect(),
        ..UpgradeSpec::default()
    }
}

impl SimNetwork {
    /// Returns the error message, or an empty string.
    fn change_upgrade(&mut self, request: UpgradeRequest) -> String {
        let result = self.request(Request::Upgrade(Box::new(request)));
        result.err().map(|it| it.message).unwrap_or_default()
    }

    fn upgrade(&mut self) -> (u64, Upgrade) {
        let state = &self.node(1).engine.state;
        (state.upgrade_version(), state.upgrade().unwrap())
    }

    fn set_progress(&mut self, version: u64, progress: UpgradeProgress) -> String {
        let nodes = [(id(2), progress)].into();
        self.change_upgrade(UpgradeRequest::Advance { version, nodes })
    }
}

#[test]
fn an_upgrade_is_validated_hidden_and_resumed_under_a_new_id() {
    use UpgradeRequest::{Cancel, Resume, Start};
    let mut net = SimNetwork::cluster(1, 1);
    assert!(net.change_upgrade(Cancel).contains("no upgrade"));
    assert!(net.change_upgrade(Start(spec(&[]))).contains("1 to 8"));
    let twice = Start(spec(&["arm64", "arm64"]));
    assert!(net.change_upgrade(twice).contains("both for arm64"));
    assert_eq!(net.change_upgrade(Start(spec(&["arm64"]))), "");
    let (version, first) = net.upgrade();
    assert_eq!(first.nodes.len(), 2);
    let state = &net.node(1).engine.state;
    assert_eq!(state.files(FileKind::Secret).count(), 0);
    assert_eq!(state.required_version(), crate::codec::FIRST_VERSION);

    assert_eq!(net.set_progress(version, UpgradeProgress::Trying), "");
    let stale = net.set_progress(version, UpgradeProgress::Upgraded);
    assert_eq!(stale, "update out of sequence");
    let second = Start(spec(&["arm64"]));
    assert!(net.change_upgrade(second).contains("in progress"));

    let skipped = UpgradeProgress::Skipped("crash".into());
    for (skips_failed, expected) in [(false, UpgradeProgress::Waiting), (true, skipped)] {
        let resume = Resume { skips_failed };
        assert!(net.change_upgrade(resume.clone()).contains("not halted"));
        let (version, before) = net.upgrade();
        net.set_progress(version, UpgradeProgress::Failed("crash".into()));
        assert_eq!(net.change_upgrade(resume), "");
        let (_, after) = net.upgrade();
        assert_eq!(after.nodes[&id(2)], expected);
        assert_ne!(after.id, before.id);
    }
}

fn description_of_version(version: &str) -> NodeDescription {
    let mut description = description();
    description.engine.engine_version = version.into();
    description
}

#[test]
fn a_node_below_the_floor_cannot_join() {
    let mut node = TestNode::new();
    node.request(Request::SwarmInit(Box::default())).unwrap();
    let token = node.engine.state.cluster().unwrap().worker_token.clone();
    let mut join = |version| {
        node.request(Request::NodeJoin(Box::new(NodeJoin {
            token: Some(token.clone()),
            node: id(2),
            addr: addr(&id(2)),
            description: description_of_version(version),
            availability: Availability::Active,
            wants: NodeRole::Worker,
        })))
    };
    let refusal = join("0.4.0").unwrap_err().message;
    assert!(refusal.starts_with("node pi runs skep 0.4.0"), "{refusal}");
    assert!(refusal.contains("install a newer skep"), "{refusal}");
    join("0.5.0").unwrap();
}

#[test]
fn a_member_below_the_floor_keeps_an_upgrade_from_starting() {
    let mut net = SimNetwork::cluster(1, 1);
    let mut start_beside = |version| {
        let description = description_of_version(version);
        net.node(2).input(Input::Describe(description));
        net.run(3_000);
        net.change_upgrade(UpgradeRequest::Start(spec(&["arm64"])))
    };
    let refusal = start_beside("0.4.0");
    assert!(refusal.starts_with("node pi runs skep 0.4.0"), "{refusal}");
    assert!(refusal.contains("skep node rm"), "{refusal}");
    assert_eq!(start_beside("0.5.0"), "");
}

#[test]
fn a_restarted_node_is_connected_only_once_it_hears_a_leader() {
    let mut net = SimNetwork::cluster(3, 1);
    for number in 1..=4 {
        net.isolate(number);
        net.restart(number);
        net.run(5_000);
        assert!(!net.node(number).engine.view().is_connected());
        net.reconnect(number);
        net.run(20_000);
        assert!(net.node(number).engine.view().is_connected());
        net.restart(number);
        net.run(10_000);
        assert!(net.node(number).engine.view().is_connected());
    }
}
