//! Tests of leader failover: a new leader continues the old one's work, using only the cluster
//! state and node reports.

use super::*;

impl TestCluster {
    /// Simulates a new leader, with a different clock and RNG and no in-memory state.
    fn fail_over(&mut self, now: Millis) {
        let before = self.now;
        let after = now;
        let rebase = |at: Millis| Millis(after.0 - before.since(at));
        for attempt in self
            .observed
            .values_mut()
            .flat_map(|observed| &mut observed.attempts)
        {
            attempt.running_since = attempt.running_since.map(rebase);
            attempt.ended = attempt.ended.map(rebase);
        }
        self.now = now;
        self.random = Random::new([after.0 as u8; 32]);
        self.liveness = LivenessTracker::default();
        self.planner = Planner::default();
        // The new leader leaves tasks alone until their nodes have reported.
        let observed = std::mem::take(&mut self.observed);
        let live = |cluster: &Self| {
            let all = cluster.state.assignments();
            all.filter(|it| it.is_live()).count()
        };
        let before = live(self);
        self.plan();
        assert_eq!(live(self), before);
        self.observed = observed;
        self.planner = Planner::default();
        let nodes: Vec<NodeId> = self.state.nodes().map(|node| node.id.clone()).collect();
        for node in nodes {
            self.liveness.note(self.now, &node, NodeLiveness::Up);
        }
    }
}

#[test]
fn an_update_keeps_its_delay_and_replaces_no_slot_twice() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 6, |spec| {
        spec.update_config = update_config(|it| {
            it.parallelism = 2;
            it.delay = 10 * SECOND;
        });
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    cluster.settle();
    let first: BTreeSet<AssignmentId> = cluster
        .live("web")
        .into_iter()
        .filter(|it| cluster.image(it) == "two")
        .map(|it| it.id.clone())
        .collect();
    assert_eq!(first.len(), 2);
    cluster.now = cluster.now.plus(4_000);
    cluster.fail_over(Millis(77_000_000));
    cluster.settle();
    assert_eq!(
        cluster.images("web").get("two"),
        Some(&2),
        "the delay is kept"
    );
    assert_eq!(cluster.plan().1, Some(cluster.now.plus(6_000)));
    for round in 1..8 {
        if let Some(at) = cluster.plan().1 {
            cluster.now = at;
        }
        cluster.settle();
        cluster.fail_over(Millis(100_000_000 * round));
    }
    cluster.settle();
    assert_eq!(cluster.images("web"), BTreeMap::from([("two".into(), 6)]));
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Completed));
    let now: BTreeSet<AssignmentId> = cluster.live("web").iter().map(|it| it.id.clone()).collect();
    assert!(first.is_subset(&now));
    let created = cluster
        .state
        .assignments()
        .filter(|it| it.by_update)
        .count();
    assert_eq!(created, 6);
}

#[test]
fn update_failures_add_up_across_a_leader_change() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 4, |spec| {
        spec.update_config = update_config(|it| it.max_failure_ratio = 300_000);
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
    });
    while cluster.images("web").get("bad") != Some(&1) {
        cluster.plan();
        cluster.run_nodes();
    }
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Updating));
    cluster.fail_over(Millis(9_000_000));
    for _ in 0..4 {
        cluster.settle();
        cluster.now = cluster.now.plus(6_000);
    }
    assert_eq!(cluster.update_state("web"), Some(UpdateState::Paused));
    assert_eq!(cluster.images("web").get("bad"), Some(&2), "two of four");
}

#[test]
fn a_new_leader_finishes_a_rollback_and_a_drain() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 4, |spec| {
        spec.update_config = update_config(|it| it.failure_action = "rollback".into());
    });
    cluster.settle();
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
    });
    while cluster.update_state("web") != Some(UpdateState::RollbackStarted) {
        cluster.plan();
        cluster.run_nodes();
    }
    cluster.drain(&[1, 2]);
    for round in 1..12 {
        cluster.fail_over(Millis(1_000_000 * round));
        let running = cluster.running("web");
        assert!(running >= 3, "{running} of 4");
        cluster.plan();
        cluster.run_nodes();
        cluster.now = cluster.now.plus(6_000);
    }
    cluster.settle();
    let state = cluster.update_state("web");
    assert_eq!(state, Some(UpdateState::RollbackCompleted));
    assert_eq!(cluster.images("web"), BTreeMap::from([("one".into(), 4)]));
    assert_eq!(cluster.tasks_on("web", 3), 4);
}

#[test]
fn a_new_leader_recovers_failure_counts_from_reports() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    cluster.fail("web", 1, 3);
    let version = cluster.state.version();
    cluster.fail_over(Millis(50_000_000));
    cluster.plan();
    assert_eq!(
        cluster.state.version(),
        version,
        "the new leader changes nothing"
    );
    cluster.fail("web", 1, 2);
    cluster.fail_over(Millis(60_000_000));
    cluster.settle();
    assert_eq!(cluster.tasks_on("web", 2), 2);
}

#[test]
fn a_new_leader_replaces_the_tasks_of_a_down_node() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |_| {});
    cluster.settle();
    cluster.fail_over(Millis(50_000_000));
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    assert_eq!(cluster.tasks_on("web", 2), 2);
}
