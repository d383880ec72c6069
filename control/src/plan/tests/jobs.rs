//! Tests of replicated and global jobs.

use super::*;

pub(super) fn job(max_concurrent: u64, completions: u64) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob {
                max_concurrent: Some(max_concurrent),
                total_completions: Some(completions),
            }),
            ..ServiceMode::default()
        };
    }
}

fn global_job(spec: &mut ServiceSpec) {
    spec.mode = ServiceMode {
        global_job: Some(Empty {}),
        ..ServiceMode::default()
    };
}

impl TestCluster {
    /// Ends every running task of a job in `state`, with no further restarts. Returns their number.
    pub(super) fn end_all(&mut self, name: &str, state: TaskState) -> usize {
        let live: Vec<Assignment> = self.live(name).into_iter().cloned().collect();
        let runs = |task: &&Assignment| {
            self.observed
                .get(&task.id)
                .is_some_and(Observed::is_running)
        };
        let running: Vec<Assignment> = live.iter().filter(runs).cloned().collect();
        for assignment in &running {
            self.report(assignment, state);
            let observed = self
                .observed
                .get_mut(&assignment.id)
                .expect("the task was reported");
            observed.is_exhausted = true;
        }
        running.len()
    }

    fn completed(&self, name: &str) -> usize {
        let service = self.service_id(name);
        let all = self.state.assignments_of(&service);
        all.filter(|task| task.desired == TaskState::Complete)
            .count()
    }
}

#[test]
fn a_job_limits_concurrency_and_runs_until_all_completions() {
    let mut cluster = TestCluster::new(3);
    cluster.create("work", 0, job(2, 5));
    let mut ended = Vec::new();
    for _ in 0..4 {
        cluster.settle();
        ended.push(cluster.end_all("work", TaskState::Complete));
    }
    assert_eq!(ended, [2, 2, 1, 0]);
    assert_eq!(cluster.completed("work"), 5);
    cluster.update("work", |spec| spec.task_template.force_update += 1);
    cluster.settle();
    assert_eq!((cluster.running("work"), cluster.completed("work")), (2, 0));
    assert_eq!(cluster.slots("work"), [1, 2], "the run before is gone");
}

#[test]
fn completions_are_remembered_when_their_nodes_are_down() {
    let mut cluster = TestCluster::new(2);
    cluster.create("work", 0, job(2, 2));
    cluster.settle();
    cluster.end_all("work", TaskState::Complete);
    cluster.settle();
    for number in 1..=2 {
        cluster.set_liveness(number, NodeLiveness::Down);
    }
    cluster.join(3);
    // Simulate a new leader that has received no reports.
    cluster.observed.clear();
    cluster.planner = Planner::default();
    assert_eq!(cluster.plan().0, 0);
    assert_eq!(cluster.completed("work"), 2);
}

#[test]
fn a_job_task_is_replaced_after_node_loss_but_not_after_a_final_failure() {
    let mut cluster = TestCluster::new(2);
    cluster.create("work", 0, job(1, 1));
    cluster.settle();
    let node_of = |cluster: &TestCluster| cluster.live("work")[0].node.clone();
    let before = node_of(&cluster);
    let number = if before == Some("n0001".into()) { 1 } else { 2 };
    cluster.set_liveness(number, NodeLiveness::Down);
    cluster.settle();
    assert_ne!(node_of(&cluster), before);
    cluster.set_liveness(number, NodeLiveness::Up);
    cluster.settle();
    assert_eq!(cluster.running("work"), 1, "the original does not resume");
    cluster.end_all("work", TaskState::Failed);
    cluster.settle();
    assert_eq!((cluster.running("work"), cluster.completed("work")), (0, 0));
}

#[test]
fn a_global_job_runs_once_on_each_existing_and_new_node() {
    let mut cluster = TestCluster::new(2);
    cluster.create("prune", 0, global_job);
    cluster.settle();
    assert_eq!(cluster.end_all("prune", TaskState::Complete), 2);
    cluster.settle();
    assert_eq!(cluster.running("prune"), 0);
    cluster.join(3);
    cluster.settle();
    assert_eq!(cluster.end_all("prune", TaskState::Complete), 1);
    cluster.settle();
    assert_eq!(cluster.completed("prune"), 3);
}

#[test]
fn a_scheduled_job_keeps_its_last_five_runs() {
    for outcome in [TaskState::Complete, TaskState::Failed] {
        let mut cluster = TestCluster::new(2);
        cluster.wall = WallTime(1_800_000_000 * SECOND);
        cluster.create("backup", 0, |spec| {
            let schedule = "* * * * *".to_owned();
            spec.labels.insert("skep.schedule".into(), schedule);
            job(1, 1)(spec);
        });
        for run in 1..=8 {
            cluster.wall.0 += 60 * SECOND;
            cluster.now = cluster.now.plus(60_000);
            cluster.plan();
            cluster.settle();
            assert_eq!(cluster.completed("backup"), 0, "an earlier run counts");
            assert_eq!(cluster.end_all("backup", outcome), 1);
            cluster.settle();
            assert_eq!(cluster.state.assignments().count(), run.min(5));
        }
    }
}
