//! Tests that a working task outlasts a replacement that cannot start, or has failed.

use super::addresses::{attach, overlay, put_network};
use super::*;

type Setup = fn(&mut ServiceSpec);

/// Services whose replacement needs something that the old task holds.
const KINDS: [(&str, Setup); 7] = [
    ("plain", |_| {}),
    ("global", global),
    ("all memory", |it| {
        it.task_template.resources = reserve(|it| it.memory_bytes = 1 << 30)
    }),
    ("one a node", |it| {
        it.task_template.placement = placement(|it| it.max_replicas = 1)
    }),
    ("fenced", |it| {
        drop(it.labels.insert(FENCE_LABEL.into(), "true".into()))
    }),
    ("all addresses", |it| attach(it, &["small"])),
    ("global, all addresses", |it| {
        global(it);
        attach(it, &["small"]);
    }),
];

fn cluster_with(order: &str, setup: Setup) -> TestCluster {
    let mut cluster = TestCluster::new(4);
    put_network(
        &mut cluster,
        overlay("small", &[("10.0.1.0/29", "10.0.1.1")]),
    );
    cluster.create("web", 4, |spec| {
        spec.update_config = update_config(|it| it.order = order.into());
        setup(spec);
    });
    cluster.run_a_minute();
    cluster
}

fn successor(cluster: &TestCluster) -> Assignment {
    let newest = cluster.live("web").into_iter().max_by_key(|it| it.born);
    newest.unwrap().clone()
}

#[test]
fn no_task_stops_for_a_missing_image_and_a_good_one_arrives_evenly() {
    for (kind, setup) in KINDS {
        for order in ["stop-first", "start-first"] {
            let mut cluster = cluster_with(order, setup);
            cluster.set_image("web", "missing");
            cluster.plan();
            let new = successor(&cluster);
            assert!(new.node.is_some(), "{kind}, {order}");
            cluster.reject(&new, "No such image");
            cluster.plan();
            assert_eq!(cluster.update_state("web"), Some(UpdateState::Paused));
            assert!(cluster.live("web").iter().all(|it| !it.by_update));
            assert_eq!(
                cluster.images("web"),
                [("one".into(), 4)].into(),
                "{kind}, {order}"
            );
            cluster.set_image("web", "two");
            for _ in 0..30 {
                cluster.plan();
                cluster.run_nodes();
                assert!(cluster.running("web") >= 3, "{kind}, {order}");
            }
            cluster.run_a_minute();
            assert_eq!(
                cluster.images("web"),
                [("two".into(), 4)].into(),
                "{kind}, {order}"
            );
            assert_eq!(cluster.per_node("web"), [1; 4], "{kind}, {order}");
            let has_address =
                |it: &&Assignment| it.addresses.is_empty() != kind.contains("addresses");
            assert!(
                cluster.live("web").iter().all(has_address),
                "{kind}, {order}"
            );
        }
    }
}

#[test]
fn a_paused_release_reaches_no_further_slot_by_any_path() {
    let events: [fn(&mut TestCluster); 4] = [
        |it| it.drain(&[4]),
        |it| it.set_liveness(4, NodeLiveness::Down),
        |it| it.apply(vec![Change::RemoveNode("n0004".into())]),
        |it| {
            it.fail("web", 4, 5);
            it.plan();
        },
    ];
    for (number, event) in events.into_iter().enumerate() {
        let mut cluster = cluster_with("stop-first", |_| {});
        cluster.set_image("web", "bad");
        cluster.run_a_minute();
        event(&mut cluster);
        cluster.run_a_minute();
        assert_eq!(cluster.tasks_on("web", 4), 0, "{number}");
        assert_eq!(
            cluster.images("web"),
            [("bad".into(), 1), ("one".into(), 3)].into(),
            "{number}"
        );
    }
}

#[test]
fn a_slot_without_a_node_holds_up_no_other() {
    for order in ["stop-first", "start-first"] {
        let mut cluster = cluster_with(order, KINDS[3].1);
        cluster.set_liveness(1, NodeLiveness::Down);
        cluster.settle();
        cluster.set_image("web", "two");
        cluster.run_a_minute();
        assert_eq!(cluster.images("web")["two"], 4, "{order}");
        assert_eq!(cluster.update_state("web"), Some(UpdateState::Completed));
        cluster.set_liveness(1, NodeLiveness::Up);
        cluster.run_a_minute();
        assert_eq!(cluster.images("web"), [("two".into(), 4)].into(), "{order}");
    }
}

#[test]
fn a_rollback_to_a_removed_network_pauses_and_names_it() {
    let mut cluster = cluster_with("stop-first", KINDS[5].1);
    cluster.update("web", |spec| {
        spec.task_template.container_spec.image = "bad".into();
        spec.task_template.networks.clear();
        spec.update_config = update_config(|it| it.failure_action = "rollback".into());
    });
    cluster.apply(vec![Change::RemoveNetwork("small".into())]);
    cluster.run_a_minute();
    let status = cluster.service("web").update_status.clone().unwrap();
    assert_eq!(status.state, UpdateState::Paused);
    assert!(status.message.contains("network small, which was removed"));
}

#[test]
fn a_reboot_of_a_new_task_that_is_not_proven_begins_no_further_slot() {
    for reached in [TaskState::Starting, TaskState::Running] {
        let mut cluster = cluster_with("start-first", |spec| {
            spec.update_config.as_mut().unwrap().delay = 60 * SECOND;
        });
        cluster.set_image("web", "two");
        cluster.plan();
        let new = successor(&cluster);
        cluster.report(&new, reached);
        cluster.report(&new, TaskState::Failed);
        let observed = cluster.observed.get_mut(&new.id).unwrap();
        observed.attempts[0].status.err = NODE_DOWN_ERROR.into();
        observed.forget_clock();
        cluster.plan();
        assert_eq!(successor(&cluster).id, new.id, "{reached:?}");
        cluster.report(&new, TaskState::Running);
        (0..6).for_each(|_| cluster.run_a_minute());
        assert_eq!(cluster.images("web"), [("two".into(), 4)].into());
    }
}
