//! Tests of autopilot, which promotes and demotes nodes to keep N managers alive.

use super::*;

/// Builds a cluster in which the first `managers` nodes are managers and node 1 is the leader.
fn autopilot_cluster(nodes: usize, managers: usize, desired: &str) -> TestCluster {
    let mut sim = TestCluster::new(nodes);
    for number in 1..=managers {
        sim.update_node(number, |node| {
            node.spec.role = NodeRole::Manager;
            node.raft_id = Some(number as u64);
        });
    }
    let mut cluster = sim.state.cluster().cloned().unwrap();
    let labels = &mut cluster.spec.labels;
    labels.insert("skep.autopilot".into(), desired.into());
    sim.apply(vec![Change::PutCluster(Box::new(cluster))]);
    sim
}

impl TestCluster {
    fn managers(&self) -> Vec<usize> {
        let numbered = self.state.nodes().zip(1..);
        let managers = numbered.filter(|(node, _)| node.spec.role == NodeRole::Manager);
        managers.map(|(_, number)| number).collect()
    }

    /// Plans, applies role changes to Raft and advances time until nothing is due. Returns the
    /// managers after each change.
    fn run_autopilot(&mut self) -> Vec<Vec<usize>> {
        let mut history = Vec::new();
        for _ in 0..40 {
            let before = self.managers();
            let wake_at = self.plan().1;
            let after = self.managers();
            if before != after {
                history.push(after);
            }
            for (number, node) in (1..).zip(self.state.nodes().cloned().collect::<Vec<_>>()) {
                let is_manager = node.spec.role == NodeRole::Manager;
                if is_manager != node.raft_id.is_some() {
                    self.update_node(number, |node| {
                        node.raft_id = is_manager.then_some(number as u64);
                    });
                }
            }
            match wake_at {
                Some(at) => self.now = at,
                None => return history,
            }
        }
        panic!("autopilot does not converge: {history:?}");
    }
}

#[test]
fn stable_nodes_are_promoted_one_at_a_time() {
    let mut sim = autopilot_cluster(6, 1, "3");
    sim.label(2, "skep.autopilot", "false");
    sim.drain(&[3]);
    // Node 4 has had an outage. Nodes 5 and 6 have not.
    sim.set_liveness(4, NodeLiveness::Down);
    sim.set_liveness(4, NodeLiveness::Up);
    assert_eq!(sim.plan().0, 0, "no node has enough uptime");
    let expected: [&[usize]; 2] = [&[1, 5], &[1, 5, 6]];
    assert_eq!(sim.run_autopilot(), expected);
}

#[test]
fn no_role_changes_while_another_is_in_progress() {
    let mut sim = autopilot_cluster(4, 1, "3");
    sim.now = sim.now.plus(60_000);
    sim.plan();
    assert_eq!(sim.managers().len(), 2);
    sim.now = sim.now.plus(60_000);
    sim.plan();
    assert_eq!(sim.managers().len(), 2, "it has no Raft id yet");
}

#[test]
fn a_node_that_dies_before_joining_raft_does_not_block_promotion() {
    let mut sim = autopilot_cluster(4, 1, "3");
    sim.now = sim.now.plus(60_000);
    sim.plan();
    assert_eq!(sim.managers(), [1, 2]);
    sim.set_liveness(2, NodeLiveness::Down);
    let since = sim.now;
    while sim.managers() == [1, 2] {
        let (_, wake_at) = sim.plan();
        sim.now = wake_at.expect("another pass is scheduled");
        assert!(sim.now <= since.plus(200_000));
    }
    assert_eq!(sim.managers(), [1, 2, 3]);
}

#[test]
fn a_dead_manager_is_replaced_before_it_is_demoted() {
    let mut sim = autopilot_cluster(5, 3, "3");
    sim.now = sim.now.plus(60_000);
    sim.set_liveness(2, NodeLiveness::Down);
    let expected: [&[usize]; 2] = [&[1, 2, 3, 4], &[1, 3, 4]];
    assert_eq!(sim.run_autopilot(), expected);
    // A node that only reboots is not replaced.
    sim.set_liveness(3, NodeLiveness::Down);
    sim.now = sim.now.plus(90_000);
    sim.plan();
    sim.set_liveness(3, NodeLiveness::Up);
    assert_eq!(sim.run_autopilot(), [] as [Vec<usize>; 0]);
}

#[test]
fn surplus_managers_are_demoted_without_losing_quorum() {
    let mut five = autopilot_cluster(5, 5, "3");
    five.set_liveness(4, NodeLiveness::Down);
    five.set_liveness(4, NodeLiveness::Up);
    let expected: [&[usize]; 2] = [&[1, 2, 3, 5], &[1, 2, 3]];
    assert_eq!(
        five.run_autopilot(),
        expected,
        "the node with an outage goes first"
    );
    // With no node to promote, no manager is demoted while a majority is down.
    let mut two = autopilot_cluster(3, 3, "1");
    two.set_liveness(2, NodeLiveness::Down);
    two.set_liveness(3, NodeLiveness::Down);
    assert_eq!(
        two.run_autopilot(),
        [] as [Vec<usize>; 0],
        "there is no quorum"
    );
    let mut leader = autopilot_cluster(1, 1, "3");
    leader.now = leader.now.plus(600_000);
    assert_eq!(leader.run_autopilot(), [] as [Vec<usize>; 0]);
}

#[test]
fn only_an_owner_makes_two_managers_and_a_site_does_not_stay_with_them() {
    for (is_site, nodes, managers, expected) in [
        (true, 2, 1, 1),
        (true, 2, 2, 1),
        (true, 3, 1, 3),
        (true, 3, 2, 3),
        (false, 2, 1, 1),
        (false, 2, 2, 2),
        (false, 3, 1, 3),
    ] {
        let mut sim = autopilot_cluster(nodes, managers, "3");
        if is_site {
            let site = skep_model::site::Site::default();
            let change = sim.state.put_record("", &site).unwrap();
            sim.apply(change.into_iter().collect());
        }
        sim.run_autopilot();
        assert_eq!(
            sim.managers().len(),
            expected,
            "{is_site} {nodes} {managers}"
        );
    }
}
