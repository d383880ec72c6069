//! Tests of replicated and global jobs.

use super::*;

pub(super) fn job(at_once: u64, completions: u64) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob {
                max_concurrent: Some(at_once),
                total_completions: Some(completions),
            }),
            ..ServiceMode::default()
        };
    }
}

fn everywhere(spec: &mut ServiceSpec) {
    spec.mode = ServiceMode {
        global_job: Some(Empty {}),
        ..ServiceMode::default()
    };
}

impl Stage {
    /// Ends every running task of a job in `state`, with no further restarts. Returns their number.
    pub(super) fn end_all(&mut self, name: &str, state: TaskState) -> usize {
        let live: Vec<Assignment> = self.live(name).into_iter().cloned().collect();
        let runs = |of: &&Assignment| self.seen.get(&of.id).is_some_and(Seen::is_running);
        let running: Vec<Assignment> = live.iter().filter(runs).cloned().collect();
        for assignment in &running {
            self.see(assignment, state);
            let seen = self.seen.get_mut(&assignment.id).expect("it was seen");
            seen.is_exhausted = true;
        }
        running.len()
    }

    fn completed(&self, name: &str) -> usize {
        let service = self.service_id(name);
        let all = self.state.assignments_of(&service);
        all.filter(|of| of.desired == TaskState::Complete).count()
    }
}

#[test]
fn a_job_limits_concurrency_and_runs_until_all_completions() {
    let mut stage = Stage::new(3);
    stage.create("work", 0, job(2, 5));
    let mut ended = Vec::new();
    for _ in 0..4 {
        stage.settle();
        ended.push(stage.end_all("work", TaskState::Complete));
    }
    assert_eq!(ended, [2, 2, 1, 0]);
    assert_eq!(stage.completed("work"), 5);
    stage.update("work", |spec| spec.task_template.force_update += 1);
    stage.settle();
    assert_eq!((stage.running("work"), stage.completed("work")), (2, 0));
    assert_eq!(stage.slots("work"), [1, 2], "the run before is gone");
}

#[test]
fn completions_are_remembered_when_their_nodes_are_down() {
    let mut stage = Stage::new(2);
    stage.create("work", 0, job(2, 2));
    stage.settle();
    stage.end_all("work", TaskState::Complete);
    stage.settle();
    for number in 1..=2 {
        stage.reach(number, Reach::Down);
    }
    stage.join(3);
    // Simulate a new leader that has received no reports.
    stage.seen.clear();
    stage.planner = Planner::default();
    assert_eq!(stage.plan().0, 0);
    assert_eq!(stage.completed("work"), 2);
}

#[test]
fn a_job_task_is_replaced_after_node_loss_but_not_after_a_final_failure() {
    let mut stage = Stage::new(2);
    stage.create("work", 0, job(1, 1));
    stage.settle();
    let on = |stage: &Stage| stage.live("work")[0].node.clone();
    let before = on(&stage);
    let number = if before == Some("n0001".into()) { 1 } else { 2 };
    stage.reach(number, Reach::Down);
    stage.settle();
    assert_ne!(on(&stage), before);
    stage.reach(number, Reach::Up);
    stage.settle();
    assert_eq!(stage.running("work"), 1, "none goes on where it was");
    stage.end_all("work", TaskState::Failed);
    stage.settle();
    assert_eq!((stage.running("work"), stage.completed("work")), (0, 0));
}

#[test]
fn a_global_job_runs_once_on_each_existing_and_new_node() {
    let mut stage = Stage::new(2);
    stage.create("prune", 0, everywhere);
    stage.settle();
    assert_eq!(stage.end_all("prune", TaskState::Complete), 2);
    stage.settle();
    assert_eq!(stage.running("prune"), 0);
    stage.join(3);
    stage.settle();
    assert_eq!(stage.end_all("prune", TaskState::Complete), 1);
    stage.settle();
    assert_eq!(stage.completed("prune"), 3);
}
