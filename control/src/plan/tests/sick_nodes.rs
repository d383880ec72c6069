//! Tests that a node that is sick, dead or cut off harms only itself.

use super::addresses::{attach, overlay, put_network};
use super::*;

fn job(spec: &mut ServiceSpec) {
    spec.mode.replicated = None;
    spec.mode.replicated_job = Some(ReplicatedJob::default());
}

#[test]
fn a_task_leaves_at_once_when_its_node_cannot_start_it() {
    let causes: [fn(&mut TestCluster, &Assignment); 3] = [
        |it, task| it.reject(task, "bind source path does not exist: /app.conf"),
        |it, task| it.reject(task, "write /layers: no space left on device"),
        |it, task| {
            it.report(task, TaskState::Preparing);
            it.set_storage(1, |it| it.disk_error = Some("read-only".into()));
        },
    ];
    for cause in causes {
        for setup in [|_: &mut ServiceSpec| {}, job] {
            let mut cluster = TestCluster::new(2);
            cluster.create("app", 1, setup);
            cluster.plan();
            let first = cluster.live("app")[0].clone();
            cause(&mut cluster, &first);
            cluster.plan();
            assert_eq!([1, 2].map(|n| cluster.tasks_on("app", n)), [0, 1]);
            let second = cluster.live("app")[0].clone();
            cluster.reject(&second, "bind source path does not exist: /app.conf");
            cluster.plan();
            assert_eq!(cluster.live("app")[0].id, second.id, "no node is better");
        }
    }
}

#[test]
fn a_dead_nodes_addresses_are_named_and_then_used_again() {
    let mut cluster = TestCluster::new(2);
    put_network(
        &mut cluster,
        overlay("small", &[("10.0.1.0/29", "10.0.1.1")]),
    );
    cluster.create("web", 4, |spec| attach(spec, &["small"]));
    cluster.settle();
    cluster.set_liveness(2, NodeLiveness::Down);
    cluster.now = cluster.plan().1.unwrap();
    assert!(
        cluster
            .pending_reason()
            .contains("Node n0002, which is down")
    );
    cluster.settle();
    assert_eq!(cluster.per_node("web"), [4]);
}

#[test]
fn a_job_that_completed_while_its_node_was_cut_off_does_not_run_again() {
    let mut cluster = TestCluster::new(1);
    cluster.create("migrate", 1, job);
    cluster.settle();
    let first = cluster.live("migrate")[0].clone();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.run_a_minute();
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.report(&first, TaskState::Complete);
    cluster.run_a_minute();
    let tasks: Vec<_> = cluster
        .state
        .assignments()
        .map(|it| (&it.id, it.desired))
        .collect();
    assert_eq!(tasks, [(&first.id, TaskState::Complete)]);
}

#[test]
fn a_scheduled_global_job_runs_on_beside_a_failing_node_and_a_busy_one() {
    let mut cluster = TestCluster::new(3);
    cluster.wall = WallTime(1_800_000_000 * SECOND);
    cluster.create("backup", 0, |spec| {
        spec.mode.replicated = None;
        spec.mode.global_job = Some(Empty {});
        spec.labels
            .insert("skep.schedule".into(), "* * * * *".into());
    });
    let mut seen: [BTreeSet<AssignmentId>; 3] = Default::default();
    for _ in 0..3 {
        cluster.wall.0 += 60 * SECOND;
        cluster.now = cluster.now.plus(60_000);
        cluster.plan();
        cluster.settle();
        let mut tasks: Vec<_> = cluster.live("backup").into_iter().cloned().collect();
        tasks.sort_by_key(|it| it.node.clone());
        cluster.report(&tasks[0], TaskState::Complete);
        cluster.report(&tasks[1], TaskState::Failed);
        cluster.plan();
        for (seen, task) in seen.iter_mut().zip(tasks) {
            seen.insert(task.id);
        }
    }
    assert_eq!(seen.map(|it| it.len()), [3, 3, 1]);
}
