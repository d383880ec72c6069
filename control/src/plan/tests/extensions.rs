//! Tests of features that Swarm lacks: autoscaling, service dependencies and scheduled jobs.

use super::*;

/// 2026-05-27, in seconds since 1970.
const MIDNIGHT: i64 = 20_600 * 86_400;

fn labels(all: &[(&str, &str)]) -> Labels {
    let label = |(name, value): &(&str, &str)| (format!("skep.{name}"), (*value).into());
    all.iter().map(label).collect()
}

impl TestCluster {
    /// Sets each live task's CPU usage, in percent of a core.
    fn set_cpu_usage(&mut self, name: &str, cpu: u64) {
        let ids: Vec<AssignmentId> = self.live(name).iter().map(|it| it.id.clone()).collect();
        for id in ids {
            self.planner.saw(&self.state, &id);
            self.usage.insert(id, TaskLoad { cpu, rate: 0 });
        }
    }

    /// Advances the monotonic clock by `seconds` and the wall clock by `wall_seconds` seconds.
    fn advance(&mut self, seconds: u64, wall_seconds: i64) {
        self.now = self.now.plus(seconds * 1000);
        self.wall.0 += wall_seconds * SECOND;
    }
}

#[test]
fn replicas_follow_cpu_usage_and_the_status_gives_the_reason() {
    let mut cluster = TestCluster::new(3);
    cluster.create("web", 2, |spec| {
        spec.labels = labels(&[("autoscale.max", "5"), ("autoscale.cpu", "50")]);
        // With half a core reserved, the target is a quarter of a core.
        spec.task_template.resources = reserve(|it| it.nano_cpus = SECOND / 2);
    });
    cluster.settle();
    cluster.set_cpu_usage("web", 25);
    cluster.settle();
    assert_eq!(cluster.running("web"), 2);
    cluster.set_cpu_usage("web", 45);
    cluster.settle();
    assert_eq!(cluster.running("web"), 2, "initial cooldown");
    cluster.advance(10, 10);
    cluster.settle();
    assert_eq!(cluster.running("web"), 4);
    let message = |cluster: &TestCluster| {
        let status = cluster.service("web").update_status.clone();
        status.map(|status| status.message).unwrap_or_default()
    };
    let reason = "scaled from 2 to 4: each task uses 90% of its CPU, and 50% is wanted";
    assert_eq!(message(&cluster), reason);
    cluster.set_cpu_usage("web", 90);
    cluster.settle();
    assert_eq!(cluster.running("web"), 4, "in cooldown");
    cluster.advance(20, 20);
    cluster.settle();
    assert_eq!(cluster.running("web"), 5, "and no more than five");
    cluster.advance(20, 20);
    cluster.set_cpu_usage("web", 2);
    cluster.settle();
    cluster.advance(59, 59);
    cluster.settle();
    assert_eq!(cluster.running("web"), 5, "scale-down is delayed");
    cluster.advance(1, 1);
    cluster.settle();
    assert_eq!(cluster.running("web"), 1);
    assert!(
        message(&cluster).starts_with("scaled from 5 to 1: "),
        "{}",
        message(&cluster)
    );

    // Raising the minimum scales up, and the status gives the reason.
    cluster.update("web", |spec| {
        spec.labels.extend(labels(&[("autoscale.min", "3")]))
    });
    cluster.settle();
    assert_eq!(cluster.running("web"), 3);
    assert!(
        message(&cluster).contains("from 3 to 5 are wanted"),
        "{}",
        message(&cluster)
    );
}

#[test]
fn a_task_on_a_down_node_does_not_count_as_capacity() {
    let mut cluster = TestCluster::new(2);
    cluster.create("web", 2, |spec| {
        spec.labels = labels(&[
            ("autoscale.max", "5"),
            ("autoscale.cpu", "50"),
            ("sticky", "true"),
        ]);
    });
    cluster.settle();
    cluster.advance(10, 10);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.set_cpu_usage("web", 100);
    cluster.settle();
    assert_eq!(
        (cluster.tasks_on("web", 1), cluster.tasks_on("web", 2)),
        (1, 2)
    );
}

#[test]
fn dependencies_block_the_first_start_but_not_recovery() {
    let mut cluster = TestCluster::new(3);
    let depends = labels(&[("depends-on", "db:healthy,seed:completed")]);
    let add_depends = |spec: &mut ServiceSpec| spec.labels.clone_from(&depends);
    cluster.create("web", 2, add_depends);
    cluster.create("agent", 0, |spec| {
        global(spec);
        add_depends(spec);
    });
    cluster.plan();
    assert_eq!(cluster.running("web") + cluster.running("agent"), 0);
    assert_eq!(
        cluster.pending_reason(),
        "waits for service db to be there (skep.depends-on)"
    );
    cluster.create("db", 1, |_| {});
    cluster.plan();
    assert_eq!(
        cluster.pending_reason(),
        "waits for service db to be healthy (skep.depends-on)"
    );
    cluster.create("seed", 1, |_| {});
    cluster.settle();
    let reason = "waits for service seed to be completed (skep.depends-on)";
    assert_eq!(cluster.pending_reason(), reason);
    let seed = cluster.live("seed")[0].clone();
    cluster.report(&seed, TaskState::Complete);
    cluster.observed.get_mut(&seed.id).unwrap().is_exhausted = true;
    cluster.settle();
    assert_eq!((cluster.running("web"), cluster.running("agent")), (2, 3));

    cluster.apply(vec![Change::RemoveService("db".into())]);
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.settle();
    let scheduled = cluster
        .live("web")
        .into_iter()
        .filter(|it| it.node.is_some());
    assert_eq!(scheduled.count(), 2, "lost tasks are replaced");
}

#[test]
fn a_dependency_on_a_down_node_is_not_healthy() {
    let mut cluster = TestCluster::new(2);
    cluster.create("db", 0, |spec| {
        global(spec);
        spec.task_template.placement = placement(|it| it.constraints.push("node.id==n0001".into()));
    });
    cluster.settle();
    cluster.set_liveness(1, NodeLiveness::Down);
    cluster.create("web", 1, |spec| {
        spec.labels = labels(&[("depends-on", "db:healthy")]);
    });
    cluster.settle();
    let reason = "waits for service db to be healthy (skep.depends-on)";
    assert_eq!(cluster.pending_reason(), reason);
    cluster.set_liveness(1, NodeLiveness::Up);
    cluster.settle();
    assert_eq!((cluster.running("db"), cluster.running("web")), (1, 1));
}

#[test]
fn a_scheduled_job_runs_when_due_only_if_the_clock_is_plausible() {
    let mut cluster = TestCluster::new(1);
    cluster.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    cluster.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *")]);
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob::default()),
            ..ServiceMode::default()
        };
    });
    cluster.settle();
    let (_, wake_at) = cluster.plan();
    assert_eq!(cluster.running("backup"), 0, "it is not time yet");
    assert_eq!(wake_at, Some(cluster.now.plus(30_000)));
    cluster.advance(30, 30);
    cluster.settle();
    assert_eq!(cluster.running("backup"), 1);
    let runs = |cluster: &TestCluster| cluster.service("backup").job.unwrap().job_iteration.index;
    assert_eq!(runs(&cluster), 1);

    // The job is still running the next day, and ends too late for that day's run.
    cluster.advance(86_400, 86_400);
    cluster.settle();
    cluster.advance(90, 90);
    let task = cluster.live("backup")[0].clone();
    cluster.report(&task, TaskState::Complete);
    cluster.observed.get_mut(&task.id).unwrap().is_exhausted = true;
    cluster.settle();
    assert_eq!(runs(&cluster), 1);

    // The clock is reset to 1970, and the third day passes.
    let correct = cluster.wall;
    cluster.wall = WallTime(SECOND);
    cluster.advance(2 * 86_400, 2 * 86_400);
    cluster.settle();
    assert_eq!(runs(&cluster), 1);
    // The clock is corrected, one second after 03:00.
    cluster.wall = correct;
    cluster.advance(60, 2 * 86_400 - 89);
    cluster.settle();
    assert_eq!((runs(&cluster), cluster.running("backup")), (2, 1));
}

#[test]
fn overlap_replace_stops_the_previous_run() {
    let mut cluster = TestCluster::new(1);
    cluster.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    cluster.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("schedule.overlap", "replace")]);
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob::default()),
            ..ServiceMode::default()
        };
    });
    cluster.settle();
    cluster.advance(30, 30);
    cluster.settle();
    let first = cluster.live("backup")[0].id.clone();
    cluster.advance(86_400, 86_400);
    cluster.settle();
    let live = cluster.live("backup");
    assert_eq!(live.len(), 1);
    assert_ne!(live[0].id, first);
}

#[test]
fn a_run_finishes_all_its_tasks_before_the_next_one_starts() {
    let mut cluster = TestCluster::new(1);
    cluster.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    cluster.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("schedule.catch-up", "12h")]);
        super::jobs::job(1, 3)(spec);
    });
    cluster.settle();
    cluster.advance(30, 30);
    cluster.settle();
    cluster.advance(86_400, 86_400);
    for slot in [1, 2, 3, 1] {
        cluster.settle();
        assert_eq!(cluster.slots("backup"), [slot]);
        cluster.end_all("backup", TaskState::Complete);
    }
}

#[test]
fn a_sticky_job_returns_to_its_node_after_a_redeploy() {
    let mut cluster = TestCluster::new(1);
    cluster.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    cluster.join(2);
    cluster.drain(&[1]);
    cluster.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("sticky", "true")]);
        super::jobs::job(1, 1)(spec);
    });
    cluster.settle();
    cluster.advance(30, 30);
    cluster.settle();
    cluster.end_all("backup", TaskState::Complete);
    cluster.update_node(1, |node| node.spec.availability = Availability::Active);
    cluster.settle();
    let mut service = cluster.service("backup").clone();
    service.spec.task_template.container_spec.image = "two".into();
    service.job.as_mut().unwrap().last_execution = WallTime::NEVER;
    let changes = cluster.state.revise_service(service);
    cluster.apply(changes);
    cluster.settle();
    cluster.advance(86_400, 86_400);
    cluster.settle();
    assert_eq!(
        (cluster.tasks_on("backup", 1), cluster.tasks_on("backup", 2)),
        (0, 1)
    );
}
