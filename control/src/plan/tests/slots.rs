//! Tests of slot creation, scaling and task history.

use super::*;

#[test]
fn replicas_fill_slots_from_one_and_spread() {
    let mut stage = Stage::new(3);
    stage.create("web", 7, |_| {});
    stage.settle();
    assert_eq!(stage.slots("web"), [1, 2, 3, 4, 5, 6, 7]);
    let mut per_node = stage.per_node("web");
    per_node.sort_unstable();
    assert_eq!(per_node, [2, 2, 3]);
    assert_eq!(stage.plan().0, 0);
}

#[test]
fn scaling_down_relieves_the_busiest_node_and_removes_the_slots() {
    let mut stage = Stage::new(2);
    stage.create("web", 6, |_| {});
    stage.settle();
    let replicas = |count| {
        Some(ReplicatedService {
            replicas: Some(count),
        })
    };
    stage.update("web", |spec| spec.mode.replicated = replicas(2));
    stage.settle();
    assert_eq!(stage.per_node("web"), [1, 1]);
    assert_eq!(stage.state.assignments().count(), 2, "no history is kept");
    stage.update("web", |spec| spec.mode.replicated = replicas(4));
    stage.settle();
    assert_eq!(
        stage.slots("web"),
        [1, 2, 3, 4],
        "free numbers are used again"
    );
    assert_eq!(stage.update_state("web"), None, "scaling is no update");
}

#[test]
fn a_reused_slot_waits_for_its_old_task_to_stop() {
    let mut stage = Stage::new(1);
    stage.create("web", 1, |_| {});
    stage.settle();
    let replicas = |count| {
        Some(ReplicatedService {
            replicas: Some(count),
        })
    };
    stage.update("web", |spec| spec.mode.replicated = replicas(0));
    stage.plan();
    stage.update("web", |spec| spec.mode.replicated = replicas(1));
    stage.plan();
    assert_eq!(stage.live("web")[0].desired, TaskState::Ready);
    stage.settle();
    assert_eq!(stage.live("web")[0].desired, TaskState::Running);
}

#[test]
fn a_global_service_follows_the_nodes() {
    let mut stage = Stage::new(2);
    stage.create("agent", 0, |spec| {
        spec.mode = ServiceMode {
            global: Some(Empty {}),
            ..ServiceMode::default()
        };
    });
    stage.settle();
    assert_eq!(stage.per_node("agent"), [1, 1]);
    stage.join(3);
    stage.settle();
    assert_eq!(stage.per_node("agent"), [1, 1, 1]);
    stage.node(1, |node| node.spec.availability = Availability::Drain);
    stage.settle();
    assert_eq!(stage.per_node("agent"), [1, 1]);
    stage.update("agent", |spec| {
        spec.task_template.container_spec.image = "two".into();
    });
    for _ in 0..8 {
        stage.settle();
        stage.now = stage.now.plus(6000);
    }
    assert_eq!(stage.images("agent"), BTreeMap::from([("two".into(), 2)]));
    assert_eq!(stage.update_state("agent"), Some(UpdateState::Completed));
}

#[test]
fn removing_a_service_removes_its_assignments_and_revisions() {
    let mut stage = Stage::new(2);
    stage.create("web", 3, |_| {});
    stage.settle();
    stage.apply(vec![Change::RemoveService("web".into())]);
    stage.settle();
    assert_eq!(stage.state.assignments().count(), 0);
    assert!(stage.state.revision(&"web".into(), 1).is_none());
}

#[test]
fn task_history_is_limited_to_five_per_slot() {
    let mut stage = Stage::new(1);
    stage.create("web", 1, |_| {});
    stage.settle();
    for round in 0..9 {
        stage.update("web", |spec| {
            spec.task_template.container_spec.image = format!("image{round}");
        });
        stage.settle();
        stage.now = stage.now.plus(6000);
        stage.settle();
    }
    assert_eq!(stage.live("web").len(), 1);
    assert_eq!(stage.state.assignments().count(), 5, "Docker's five");
}

#[test]
fn a_cheap_pass_does_not_shorten_the_wait_after_an_expensive_one() {
    let mut stage = Stage::new(3);
    stage.create("web", 2_000, |_| {});
    stage.settle();
    let one = stage.live("web")[0].id.clone();
    let mut planner = std::mem::take(&mut stage.planner);
    let mut looks = |stage: &Stage| {
        planner.saw(&stage.state, &one);
        planner.plan(stage.world(), &mut Random::new([3; 32]));
        planner.rests_until
    };
    // A new planner examines everything. Then reports arrive one by one.
    let rests_until = looks(&stage);
    assert!(rests_until >= stage.now.plus(20));
    for _ in 0..3 {
        assert_eq!(looks(&stage), rests_until, "it rests");
    }
    stage.now = rests_until;
    assert!(looks(&stage) > rests_until, "and looks again");
}
