//! Tests of features that Swarm lacks: autoscaling, service dependencies and scheduled jobs.

use super::*;

/// 2026-05-27, in seconds since 1970.
const MIDNIGHT: i64 = 20_600 * 86_400;

fn labels(all: &[(&str, &str)]) -> Labels {
    let label = |(name, value): &(&str, &str)| (format!("skep.{name}"), (*value).into());
    all.iter().map(label).collect()
}

impl Stage {
    /// Sets each live task's CPU usage, in percent of a core.
    fn burn(&mut self, name: &str, cpu: u64) {
        let ids: Vec<AssignmentId> = self.live(name).iter().map(|of| of.id.clone()).collect();
        for id in ids {
            self.planner.saw(&self.state, &id);
            self.usage.insert(id, TaskLoad { cpu, rate: 0 });
        }
    }

    /// Advances the monotonic clock by `seconds` and the wall clock by `on_the_wall` seconds.
    fn pass_time(&mut self, seconds: u64, on_the_wall: i64) {
        self.now = self.now.plus(seconds * 1000);
        self.wall.0 += on_the_wall * SECOND;
    }
}

#[test]
fn replicas_follow_cpu_usage_and_the_status_gives_the_reason() {
    let mut stage = Stage::new(3);
    stage.create("web", 2, |spec| {
        spec.labels = labels(&[("autoscale.max", "5"), ("autoscale.cpu", "50")]);
        // With half a core reserved, the target is a quarter of a core.
        spec.task_template.resources = reserve(|of| of.nano_cpus = SECOND / 2);
    });
    stage.settle();
    stage.burn("web", 25);
    stage.settle();
    assert_eq!(stage.running("web"), 2);
    stage.burn("web", 45);
    stage.settle();
    assert_eq!(stage.running("web"), 2, "it has only just begun");
    stage.pass_time(10, 10);
    stage.settle();
    assert_eq!(stage.running("web"), 4);
    let said = |stage: &Stage| {
        let status = stage.service("web").update_status.clone();
        status.map(|status| status.message).unwrap_or_default()
    };
    let why = "scaled from 2 to 4: each task uses 90% of its CPU, and 50% is wanted";
    assert_eq!(said(&stage), why);
    stage.burn("web", 90);
    stage.settle();
    assert_eq!(stage.running("web"), 4, "it rests");
    stage.pass_time(20, 20);
    stage.settle();
    assert_eq!(stage.running("web"), 5, "and no more than five");
    stage.pass_time(20, 20);
    stage.burn("web", 2);
    stage.settle();
    stage.pass_time(59, 59);
    stage.settle();
    assert_eq!(stage.running("web"), 5, "a lull is no end");
    stage.pass_time(1, 1);
    stage.settle();
    assert_eq!(stage.running("web"), 1);
    assert!(
        said(&stage).starts_with("scaled from 5 to 1: "),
        "{}",
        said(&stage)
    );

    // Raising the minimum scales up, and the status gives the reason.
    stage.update("web", |spec| {
        spec.labels.extend(labels(&[("autoscale.min", "3")]))
    });
    stage.settle();
    assert_eq!(stage.running("web"), 3);
    assert!(
        said(&stage).contains("from 3 to 5 are wanted"),
        "{}",
        said(&stage)
    );
}

#[test]
fn a_task_on_a_down_node_does_not_count_as_capacity() {
    let mut stage = Stage::new(2);
    stage.create("web", 2, |spec| {
        spec.labels = labels(&[
            ("autoscale.max", "5"),
            ("autoscale.cpu", "50"),
            ("sticky", "true"),
        ]);
    });
    stage.settle();
    stage.pass_time(10, 10);
    stage.reach(1, Reach::Down);
    stage.burn("web", 100);
    stage.settle();
    assert_eq!((stage.on("web", 1), stage.on("web", 2)), (1, 2));
}

#[test]
fn dependencies_block_the_first_start_but_not_recovery() {
    let mut stage = Stage::new(3);
    let waits = labels(&[("depends-on", "db:healthy,seed:completed")]);
    let with = |spec: &mut ServiceSpec| spec.labels.clone_from(&waits);
    stage.create("web", 2, with);
    stage.create("agent", 0, |spec| {
        global(spec);
        with(spec);
    });
    stage.plan();
    assert_eq!(stage.running("web") + stage.running("agent"), 0);
    assert_eq!(
        stage.why(),
        "waits for service db to be there (skep.depends-on)"
    );
    stage.create("db", 1, |_| {});
    stage.plan();
    assert_eq!(
        stage.why(),
        "waits for service db to be healthy (skep.depends-on)"
    );
    stage.create("seed", 1, |_| {});
    stage.settle();
    let why = "waits for service seed to be completed (skep.depends-on)";
    assert_eq!(stage.why(), why);
    let seed = stage.live("seed")[0].clone();
    stage.see(&seed, TaskState::Complete);
    stage.seen.get_mut(&seed.id).unwrap().is_exhausted = true;
    stage.settle();
    assert_eq!((stage.running("web"), stage.running("agent")), (2, 3));

    stage.apply(vec![Change::RemoveService("db".into())]);
    stage.reach(1, Reach::Down);
    stage.settle();
    let unaided = stage.live("web").into_iter().filter(|of| of.node.is_some());
    assert_eq!(unaided.count(), 2, "whoever is lost is made up for");
}

#[test]
fn a_dependency_on_a_down_node_is_not_healthy() {
    let mut stage = Stage::new(2);
    stage.create("db", 0, |spec| {
        global(spec);
        spec.task_template.placement = place(|of| of.constraints.push("node.id==n0001".into()));
    });
    stage.settle();
    stage.reach(1, Reach::Down);
    stage.create("web", 1, |spec| {
        spec.labels = labels(&[("depends-on", "db:healthy")]);
    });
    stage.settle();
    let why = "waits for service db to be healthy (skep.depends-on)";
    assert_eq!(stage.why(), why);
    stage.reach(1, Reach::Up);
    stage.settle();
    assert_eq!((stage.running("db"), stage.running("web")), (1, 1));
}

#[test]
fn a_scheduled_job_runs_when_due_only_if_the_clock_is_plausible() {
    let mut stage = Stage::new(1);
    stage.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    stage.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *")]);
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob::default()),
            ..ServiceMode::default()
        };
    });
    stage.settle();
    let (_, wake_at) = stage.plan();
    assert_eq!(stage.running("backup"), 0, "it is not time yet");
    assert_eq!(wake_at, Some(stage.now.plus(30_000)));
    stage.pass_time(30, 30);
    stage.settle();
    assert_eq!(stage.running("backup"), 1);
    let runs = |stage: &Stage| stage.service("backup").job.unwrap().job_iteration.index;
    assert_eq!(runs(&stage), 1);

    // The job is still running the next day, and ends too late for that day's run.
    stage.pass_time(86_400, 86_400);
    stage.settle();
    stage.pass_time(90, 90);
    let task = stage.live("backup")[0].clone();
    stage.see(&task, TaskState::Complete);
    stage.seen.get_mut(&task.id).unwrap().is_exhausted = true;
    stage.settle();
    assert_eq!(runs(&stage), 1);

    // The clock is reset to 1970, and the third day passes.
    let right = stage.wall;
    stage.wall = WallTime(SECOND);
    stage.pass_time(2 * 86_400, 2 * 86_400);
    stage.settle();
    assert_eq!(runs(&stage), 1);
    // The clock is corrected, one second after 03:00.
    stage.wall = right;
    stage.pass_time(60, 2 * 86_400 - 89);
    stage.settle();
    assert_eq!((runs(&stage), stage.running("backup")), (2, 1));
}

#[test]
fn overlap_replace_stops_the_previous_run() {
    let mut stage = Stage::new(1);
    stage.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    stage.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("schedule.overlap", "replace")]);
        spec.mode = ServiceMode {
            replicated_job: Some(ReplicatedJob::default()),
            ..ServiceMode::default()
        };
    });
    stage.settle();
    stage.pass_time(30, 30);
    stage.settle();
    let first = stage.live("backup")[0].id.clone();
    stage.pass_time(86_400, 86_400);
    stage.settle();
    let live = stage.live("backup");
    assert_eq!(live.len(), 1);
    assert_ne!(live[0].id, first);
}

#[test]
fn a_run_finishes_all_its_tasks_before_the_next_one_starts() {
    let mut stage = Stage::new(1);
    stage.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    stage.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("schedule.catch-up", "12h")]);
        super::jobs::job(1, 3)(spec);
    });
    stage.settle();
    stage.pass_time(30, 30);
    stage.settle();
    stage.pass_time(86_400, 86_400);
    for slot in [1, 2, 3, 1] {
        stage.settle();
        assert_eq!(stage.slots("backup"), [slot]);
        stage.end_all("backup", TaskState::Complete);
    }
}

#[test]
fn a_sticky_job_returns_to_its_node_after_a_redeploy() {
    let mut stage = Stage::new(1);
    stage.wall = WallTime((MIDNIGHT + 3 * 3600 - 30) * SECOND);
    stage.join(2);
    stage.drain(&[1]);
    stage.create("backup", 0, |spec| {
        spec.labels = labels(&[("schedule", "0 3 * * *"), ("sticky", "true")]);
        super::jobs::job(1, 1)(spec);
    });
    stage.settle();
    stage.pass_time(30, 30);
    stage.settle();
    stage.end_all("backup", TaskState::Complete);
    stage.node(1, |node| node.spec.availability = Availability::Active);
    stage.settle();
    let mut service = stage.service("backup").clone();
    service.spec.task_template.container_spec.image = "two".into();
    service.job.as_mut().unwrap().last_execution = WallTime::NEVER;
    let changes = stage.state.revised(service);
    stage.apply(changes);
    stage.settle();
    stage.pass_time(86_400, 86_400);
    stage.settle();
    assert_eq!((stage.on("backup", 1), stage.on("backup", 2)), (0, 1));
}
