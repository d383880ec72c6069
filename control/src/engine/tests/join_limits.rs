//! Tests of join tokens that expire or admit a limited number of nodes.

use super::net::{addr, id};
use super::*;
use crate::request::{JOIN_RESTART_LABEL, JoinAllowance};

const USES: &str = "skep.join.worker.uses";
const EXPIRES: &str = "skep.join.worker.expires-after";
const MINUTE_MS: u64 = 60_000;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs.iter();
    pairs.map(|(k, v)| ((*k).into(), (*v).into())).collect()
}

fn swarm_with(pairs: &[(&str, &str)]) -> TestNode {
    let mut init = SwarmInit::default();
    init.spec.labels = labels(pairs);
    let mut node = TestNode::new();
    node.request(Request::SwarmInit(Box::new(init))).unwrap();
    node
}

impl TestNode {
    fn cluster(&self) -> Cluster {
        self.engine.view().cluster().unwrap().clone()
    }

    /// Replaces all labels of the swarm.
    fn set_labels(&mut self, pairs: &[(&str, &str)]) -> Result<RequestReply, ApiError> {
        self.request(swarm_update(&self.cluster(), |it| {
            it.labels = labels(pairs)
        }))
    }

    fn rotate_worker_token(&mut self) {
        let cluster = self.cluster();
        self.request(Request::SwarmUpdate {
            version: cluster.meta.version.index,
            spec: Box::new(cluster.spec),
            rotate_worker_token: true,
            rotate_manager_token: false,
            rotate_manager_unlock_key: false,
        })
        .unwrap();
    }

    /// Asks to admit node `number`. Returns the error message, which is empty on success.
    fn admit(&mut self, number: usize, role: NodeRole) -> String {
        let token = match role {
            NodeRole::Worker => self.cluster().worker_token,
            NodeRole::Manager => self.cluster().manager_token,
        };
        let reply = self.request(Request::NodeJoin(Box::new(NodeJoin {
            token: Some(token),
            node: id(number),
            addr: addr(&id(number)),
            description: description(),
            availability: Availability::Active,
            wants: NodeRole::Worker,
        })));
        reply.err().map(|error| error.message).unwrap_or_default()
    }

    fn allowance(&mut self) -> JoinAllowance {
        self.request(Request::Barrier).unwrap();
        self.engine.view().join_allowance(NodeRole::Worker).unwrap()
    }

    fn pass(&mut self, millis: u64) {
        let until = self.now.plus(millis);
        while self.wake_at.is_some_and(|at| at <= until) {
            self.wake();
        }
        self.now = until;
    }
}

#[test]
fn each_new_node_takes_one_use_for_good() {
    let mut node = swarm_with(&[(USES, "2")]);
    for number in [2, 2, 3, 2, 3] {
        assert_eq!(node.admit(number, NodeRole::Worker), "", "n{number}");
    }
    assert!(node.admit(4, NodeRole::Worker).contains("is used up"));
    let name = id(2).to_string();
    let force = true;
    node.request(Request::NodeRemove { node: name, force })
        .unwrap();
    let mut node = node.restart(Vec::new());
    for number in [2, 4] {
        assert!(node.admit(number, NodeRole::Worker).contains("is used up"));
    }
    assert_eq!(node.admit(4, NodeRole::Manager), "", "another token");
    assert_eq!(
        node.engine.view().state().files(FileKind::Secret).count(),
        0
    );
}

#[test]
fn a_worker_needs_a_use_of_the_manager_token() {
    let mut node = swarm_with(&[("skep.join.manager.uses", "1")]);
    for number in [2, 3] {
        assert_eq!(node.admit(number, NodeRole::Worker), "");
    }
    assert_eq!(node.admit(2, NodeRole::Manager), "");
    assert_eq!(node.admit(2, NodeRole::Manager), "");
    let refusal = node.admit(3, NodeRole::Manager);
    assert!(
        refusal.contains("manager join token is used up"),
        "{refusal}"
    );
}

#[test]
fn a_token_expires_on_the_monotonic_clock_and_then_costs_nothing() {
    let mut node = swarm_with(&[(EXPIRES, "64m")]);
    for wall in [i64::MAX, 0] {
        node.engine.handle(node.now, WallTime(wall), Input::Wake);
    }
    node.pass(64 * MINUTE_MS - 1);
    assert_eq!(node.admit(2, NodeRole::Worker), "");
    node.pass(1);
    assert!(node.admit(3, NodeRole::Worker).contains("has expired"));
    assert_eq!(node.admit(2, NodeRole::Worker), "", "it is a member");
    node.pass(MINUTE_MS);
    let version = node.engine.view().state().version();
    assert!(version < 80, "{version} writes");
    node.pass(600 * MINUTE_MS);
    assert_eq!(node.engine.view().state().version(), version);
    let mut node = node.restart(Vec::new());
    assert!(node.admit(3, NodeRole::Worker).contains("has expired"));
}

#[test]
fn a_new_leader_shortens_the_lifetime_by_at_most_one_step() {
    let mut node = swarm_with(&[(EXPIRES, "64m")]);
    let mut left_ms = 64 * MINUTE_MS;
    for uptime_ms in [10, 30 * MINUTE_MS + 7, MINUTE_MS - 1, MINUTE_MS] {
        node.pass(uptime_ms);
        // A reboot resets the monotonic clock.
        node.now = Millis(5);
        node = node.restart(Vec::new());
        let at_most = left_ms - uptime_ms;
        left_ms = node.allowance().millis.unwrap();
        assert!((at_most - MINUTE_MS..=at_most).contains(&left_ms));
    }
}

#[test]
fn limits_restart_with_the_token_or_on_request_and_survive_other_updates() {
    let mut node = swarm_with(&[(USES, "1"), (EXPIRES, "1m")]);
    let left = |uses, millis| JoinAllowance {
        uses: Some(uses),
        millis: Some(millis),
    };
    assert_eq!(node.admit(2, NodeRole::Worker), "");
    node.pass(MINUTE_MS);
    node.set_labels(&[("other", "label")]).unwrap();
    assert_eq!(node.allowance(), left(0, 0));
    node.rotate_worker_token();
    assert_eq!(node.allowance(), left(1, MINUTE_MS));

    assert_eq!(node.admit(3, NodeRole::Worker), "");
    node.pass(MINUTE_MS);
    node.set_labels(&[(JOIN_RESTART_LABEL, EXPIRES)]).unwrap();
    assert_eq!(node.allowance(), left(0, MINUTE_MS));
    node.pass(1_000);
    node.set_labels(&[(USES, "5")]).unwrap();
    assert_eq!(node.allowance(), left(5, MINUTE_MS - 1_000));

    node.set_labels(&[(USES, "unlimited"), (EXPIRES, "never")])
        .unwrap();
    assert_eq!(node.allowance(), JoinAllowance::default());
    assert_eq!(
        node.cluster().spec.labels,
        labels(&[(WORKER_ACCESS_LABEL, "none")])
    );
    assert_eq!(node.engine.view().state().file_bytes(), 0);
}

#[test]
fn invalid_limits_are_rejected() {
    let mut node = TestNode::with_swarm();
    let uses = ["0", "-1", "1.5", "", "never", "99999999999999999999"].map(|it| (USES, it));
    let lifetimes = ["0", "-1h", "999ms", "3d", "unlimited"].map(|it| (EXPIRES, it));
    let misspelled = [("skep.join.workers.uses", "1")];
    for label in uses.into_iter().chain(lifetimes).chain(misspelled) {
        let (status, message) = error_of(node.set_labels(&[label]));
        assert!(status == 400 && message.contains(label.0), "{message}");
        let mut init = SwarmInit::default();
        init.spec.labels = labels(&[label]);
        let reply = TestNode::new().request(Request::SwarmInit(Box::new(init)));
        assert_eq!(error_of(reply).0, 400);
    }
}
