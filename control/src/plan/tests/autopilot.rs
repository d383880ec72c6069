//! Tests of autopilot, which promotes and demotes nodes to keep N managers alive.

use super::*;

/// Builds a cluster in which the first `managers` nodes are managers and node 1 is the leader.
fn stage(nodes: usize, managers: usize, wanted: &str) -> Stage {
    let mut stage = Stage::new(nodes);
    for number in 1..=managers {
        stage.node(number, |node| {
            node.spec.role = NodeRole::Manager;
            node.raft_id = Some(number as u64);
        });
    }
    let mut cluster = stage.state.cluster().cloned().unwrap();
    let labels = &mut cluster.spec.labels;
    labels.insert("skep.autopilot".into(), wanted.into());
    stage.apply(vec![Change::PutCluster(Box::new(cluster))]);
    stage
}

impl Stage {
    fn managers(&self) -> Vec<usize> {
        let numbered = self.state.nodes().zip(1..);
        let managers = numbered.filter(|(node, _)| node.spec.role == NodeRole::Manager);
        managers.map(|(_, number)| number).collect()
    }

    /// Plans, applies role changes to Raft and advances time until nothing is due. Returns the
    /// managers after each change.
    fn pilot(&mut self) -> Vec<Vec<usize>> {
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
                    self.node(number, |node| {
                        node.raft_id = is_manager.then_some(number as u64);
                    });
                }
            }
            match wake_at {
                Some(at) => self.now = at,
                None => return history,
            }
        }
        panic!("it does not come to rest: {history:?}");
    }
}

#[test]
fn stable_nodes_are_promoted_one_at_a_time() {
    let mut stage = stage(6, 1, "3");
    stage.label(2, "skep.autopilot", "false");
    stage.drain(&[3]);
    // Node 4 has had an outage. Nodes 5 and 6 have not.
    stage.reach(4, Reach::Down);
    stage.reach(4, Reach::Up);
    assert_eq!(stage.plan().0, 0, "nobody is up for long");
    let wanted: [&[usize]; 2] = [&[1, 5], &[1, 5, 6]];
    assert_eq!(stage.pilot(), wanted);
}

#[test]
fn no_role_changes_while_another_is_in_progress() {
    let mut stage = stage(4, 1, "3");
    stage.now = stage.now.plus(60_000);
    stage.plan();
    assert_eq!(stage.managers().len(), 2);
    stage.now = stage.now.plus(60_000);
    stage.plan();
    assert_eq!(stage.managers().len(), 2, "it has not got its number yet");
}

#[test]
fn a_node_that_dies_before_joining_raft_does_not_block_promotion() {
    let mut stage = stage(4, 1, "3");
    stage.now = stage.now.plus(60_000);
    stage.plan();
    assert_eq!(stage.managers(), [1, 2]);
    stage.reach(2, Reach::Down);
    let since = stage.now;
    while stage.managers() == [1, 2] {
        let (_, wake_at) = stage.plan();
        stage.now = wake_at.expect("it looks again");
        assert!(stage.now <= since.plus(200_000));
    }
    assert_eq!(stage.managers(), [1, 2, 3]);
}

#[test]
fn a_dead_manager_is_replaced_before_it_is_demoted() {
    let mut stage = stage(5, 3, "3");
    stage.now = stage.now.plus(60_000);
    stage.reach(2, Reach::Down);
    let wanted: [&[usize]; 2] = [&[1, 2, 3, 4], &[1, 3, 4]];
    assert_eq!(stage.pilot(), wanted);
    // A node that only reboots is not replaced.
    stage.reach(3, Reach::Down);
    stage.now = stage.now.plus(90_000);
    stage.plan();
    stage.reach(3, Reach::Up);
    assert_eq!(stage.pilot(), [] as [Vec<usize>; 0]);
}

#[test]
fn surplus_managers_are_demoted_without_losing_quorum() {
    let mut five = stage(5, 5, "3");
    five.reach(4, Reach::Down);
    five.reach(4, Reach::Up);
    let wanted: [&[usize]; 2] = [&[1, 2, 3, 5], &[1, 2, 3]];
    assert_eq!(five.pilot(), wanted, "who fell goes first");
    // With no node to promote, no manager is demoted while a majority is down.
    let mut two = stage(3, 3, "1");
    two.reach(2, Reach::Down);
    two.reach(3, Reach::Down);
    assert_eq!(two.pilot(), [] as [Vec<usize>; 0], "there is no quorum");
    let mut leader = stage(1, 1, "3");
    leader.now = leader.now.plus(600_000);
    assert_eq!(leader.pilot(), [] as [Vec<usize>; 0]);
}
