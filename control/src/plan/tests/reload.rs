//! Tests of replacements for `skep.reload=restart`.

use super::*;

const MONITOR_MS: u64 = 5_000;

fn cluster_with(is_global: bool, change: impl FnOnce(&mut UpdateConfig)) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.create("edge", 3, |spec| {
        spec.labels.insert("skep.reload".into(), "restart".into());
        spec.update_config = update_config(|it| {
            it.parallelism = 1;
            change(it);
        });
        if is_global {
            spec.mode.replicated = None;
            spec.mode.global = Some(Default::default());
        }
    });
    cluster.settle();
    cluster
}

/// Makes every live task ask for its replacement, and returns their IDs.
fn outdate(cluster: &mut TestCluster) -> Vec<AssignmentId> {
    let ids: Vec<_> = cluster
        .live("edge")
        .iter()
        .map(|it| it.id.clone())
        .collect();
    for id in &ids {
        cluster.planner.saw(&cluster.state, id);
        let attempts = &mut cluster.observed.get_mut(id).unwrap().attempts;
        attempts.last_mut().unwrap().status.message = OUTDATED_MESSAGE.into();
    }
    ids
}

fn still_live(cluster: &TestCluster, ids: &[AssignmentId]) -> usize {
    let live = cluster.live("edge");
    live.iter().filter(|it| ids.contains(&it.id)).count()
}

#[test]
fn outdated_tasks_are_replaced_one_batch_after_each_delay() {
    for (is_global, order) in [
        (false, "stop-first"),
        (true, "stop-first"),
        (true, "start-first"),
    ] {
        let mut cluster = cluster_with(is_global, |it| {
            it.order = order.into();
            it.delay = 8 * SECOND;
        });
        let spec = cluster.service("edge").clone();
        let old = outdate(&mut cluster);
        for left in [2, 1, 0] {
            cluster.settle();
            // Tasks that are outdated again must not starve the older ones.
            outdate(&mut cluster);
            cluster.now = cluster.now.plus(7_999);
            cluster.settle();
            assert_eq!(still_live(&cluster, &old), left, "{is_global} {order}");
            assert_eq!(cluster.running("edge"), 3);
            cluster.now = cluster.now.plus(1);
        }
        assert_eq!(*cluster.service("edge"), spec);
    }
}

#[test]
fn a_failing_replacement_holds_up_the_others_unless_failures_are_ignored() {
    for (action, left) in [("pause", 2), ("rollback", 2), ("continue", 1)] {
        let mut cluster = cluster_with(false, |it| it.failure_action = action.into());
        let old = outdate(&mut cluster);
        cluster.plan();
        cluster.run_nodes();
        cluster.plan();
        let mut live = cluster.live("edge").into_iter();
        let new = live.find(|it| !old.contains(&it.id)).unwrap().clone();
        cluster.report(&new, TaskState::Failed);
        cluster.now = cluster.now.plus(2 * MONITOR_MS);
        cluster.plan();
        let live = cluster.live("edge");
        let is_alone =
            |task: &&&Assignment| live.iter().filter(|it| it.slot == task.slot).count() == 1;
        let untouched = live
            .iter()
            .filter(is_alone)
            .filter(|it| old.contains(&it.id));
        assert_eq!(untouched.count(), left, "{action}");
    }
}

#[test]
fn a_node_cannot_have_a_task_replaced_without_the_label() {
    let mut cluster = cluster_with(false, |_| {});
    cluster.update("edge", |spec| spec.labels.clear());
    let old = outdate(&mut cluster);
    cluster.settle();
    assert_eq!(still_live(&cluster, &old), 3);
}
