//! Tests of slot creation, scaling and task history.

use super::*;

#[test]
fn replicas_fill_slots_from_one_and_spread() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 7, |_| {});
    cluster.settle();
    assert_eq!(cluster.slots("web"), [1, 2, 3, 4, 5, 6, 7]);
    let mut per_node = cluster.per_node("web");
    per_node.sort_unstable();
    assert_eq!(per_node, [2, 2, 3]);
    assert_eq!(cluster.plan().0, 0);
}

#[test]
fn scaling_down_relieves_the_busiest_node_and_removes_the_slots() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 6, |_| {});
    cluster.settle();
    let replicas = |count| {
        Some(ReplicatedService {
            replicas: Some(count),
        })
    };
    cluster.update("web", |spec| spec.mode.replicated = replicas(2));
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [1, 1]);
    assert_eq!(cluster.state.assignments().count(), 2, "no history is kept");
    cluster.update("web", |spec| spec.mode.replicated = replicas(4));
    cluster.settle();
    assert_eq!(
        cluster.slots("web"),
        [1, 2, 3, 4],
        "free numbers are used again"
    );
    assert_eq!(cluster.update_state("web"), None, "scaling is no update");
}

#[test]
fn a_reused_slot_waits_for_its_old_task_to_stop() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 1, |_| {});
    cluster.settle();
    let replicas = |count| {
        Some(ReplicatedService {
            replicas: Some(count),
        })
    };
    cluster.update("web", |spec| spec.mode.replicated = replicas(0));
    cluster.plan();
    cluster.update("web", |spec| spec.mode.replicated = replicas(1));
    cluster.plan();
    assert_eq!(cluster.live("web")[0].desired, TaskState::Ready);
    cluster.settle();
    assert_eq!(cluster.live("web")[0].desired, TaskState::Running);
}

#[test]
fn a_global_service_follows_the_nodes() {
    let mut cluster = TestCluster::new(2);
    cluster.create("agent", 0, |spec| {
        spec.mode = ServiceMode {
            global: Some(Empty {}),
            ..ServiceMode::default()
        };
    });
    cluster.settle();
    assert_eq!(cluster.per_node("agent"), [1, 1]);
    cluster.join(3);
    cluster.settle();
    assert_eq!(cluster.per_node("agent"), [1, 1, 1]);
    cluster.update_node(1, |node| node.spec.availability = Availability::Drain);
    cluster.settle();
    assert_eq!(cluster.per_node("agent"), [1, 1]);
    cluster.update("agent", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    for _ in 0..8 {
        cluster.settle();
        cluster.now = cluster.now.plus(6000);
    }
    assert_eq!(cluster.images("agent"), BTreeMap::from([("two".into(), 2)]));
    assert_eq!(cluster.update_state("agent"), Some(UpdateState::Completed));
}

#[test]
fn removing_a_service_removes_its_assignments_and_revisions() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 3, |_| {});
    cluster.settle();
    cluster.apply(vec![Change::RemoveService("web".into())]);
    cluster.settle();
    assert_eq!(cluster.state.assignments().count(), 0);
    assert!(cluster.state.revision(&"web".into(), 1).is_none());
}

#[test]
fn task_history_is_limited_to_five_per_slot() {
    let mut cluster = TestCluster::new(1);
    cluster.create("web", 1, |_| {});
    cluster.settle();
    for round in 0..9 {
        cluster.update("web", |spec| {
            spec.task_template.container_spec.image = format!("image{round}");
        });
        cluster.settle();
        cluster.now = cluster.now.plus(6000);
        cluster.settle();
    }
    assert_eq!(cluster.live("web").len(), 1);
    assert_eq!(cluster.state.assignments().count(), 5, "Docker's five");
}

#[test]
fn a_cheap_pass_does_not_shorten_the_wait_after_an_expensive_one() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 2_000, |_| {});
    cluster.settle();
    let id = cluster.live("web")[0].id.clone();
    let mut planner = std::mem::take(&mut cluster.planner);
    let mut run_pass = |cluster: &TestCluster| {
        planner.saw(&cluster.state, &id);
        planner.plan(cluster.input(), &mut Random::new([3; 32]));
        planner.throttled_until
    };
    // A new planner examines everything. Then reports arrive one by one.
    let throttled_until = run_pass(&cluster);
    assert!(throttled_until >= cluster.now.plus(20));
    for _ in 0..3 {
        assert_eq!(run_pass(&cluster), throttled_until, "still throttled");
    }
    cluster.now = throttled_until;
    assert!(
        run_pass(&cluster) > throttled_until,
        "plans again afterwards"
    );
}
