//! A project's step runs once, nothing starts on one that has failed, and no rollback by the leader
//! undoes one.

use super::verdicts::{Containers, guarded};
use super::*;
use crate::health::Monitor;
use skep_model::site::{Site, Stage};
use skep_model::stack::RevisionStatus::{Deployed, Failed};
use skep_model::stack::{ServiceAction, StackDeploy, StackHistory, StackRequest};

/// A service's name, its image, and what it depends on.
type Row<'a> = (&'a str, &'a str, &'a str);

/// Returns a project. Its service `migrate` has `restart: "no"`.
pub(super) fn project(rows: &[Row<'_>]) -> StackDeploy {
    let mut deploy = guarded("");
    deploy.options.prune = true;
    deploy.options.keeps_steps = true;
    let template = deploy.services.remove(0);
    for (name, image, awaited) in rows {
        let mut spec = template.clone();
        spec.name = format!("shop_{name}");
        spec.task_template.container_spec.image = (*image).into();
        spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
        spec.labels.insert(DEPENDS_LABEL.into(), (*awaited).into());
        if *name == "migrate" {
            let policy = spec.task_template.restart_policy.get_or_insert_default();
            policy.condition = Some(RestartCondition::None);
        }
        deploy.services.push(spec);
    }
    deploy
}

/// Returns the usual project with these images.
pub(super) fn shop([db, migrate, web, worker]: [&str; 4]) -> StackDeploy {
    project(&[
        ("db", db, ""),
        ("migrate", migrate, "db"),
        ("web", web, "migrate:completed"),
        ("worker", worker, ""),
    ])
}

pub(super) const FIRST: [&str; 4] = ["db1", "step-of-1", "web1", "worker1"];
const BAD_WORKER: [&str; 4] = ["db2", "step-of-2", "web2", "crash-after-3"];

pub(super) struct Board {
    pub(super) node: TestNode,
    pub(super) containers: Containers,
}

impl Board {
    pub(super) fn running(first: StackDeploy) -> Self {
        let mut board = Self {
            node: TestNode::with_swarm(),
            containers: Containers::default(),
        };
        board.deploy(first, 30);
        assert_eq!(board.node.revisions(), [Deployed]);
        board
    }

    /// Returns the images that have started meanwhile.
    pub(super) fn run(&mut self, seconds: u64) -> Vec<String> {
        self.containers.run(&mut self.node, seconds);
        std::mem::take(&mut self.containers.starts)
    }

    pub(super) fn deploy(&mut self, release: StackDeploy, seconds: u64) -> Vec<String> {
        self.node.deploy_stack(release);
        self.run(seconds)
    }

    fn roll_back(&mut self) -> Vec<String> {
        let request = StackRequest::Rollback {
            stack: "shop".into(),
            revision: None,
        };
        self.node.change_stack(request).unwrap();
        self.run(60)
    }

    /// Returns the images of the services' specs, in the order of the services' names.
    fn images(&self) -> Vec<String> {
        let services = self.node.engine.state.services();
        let mut specs: Vec<_> = services.map(|service| &service.spec).collect();
        specs.sort_by_key(|spec| &spec.name);
        let containers = specs.iter().map(|spec| &spec.task_template.container_spec);
        containers.map(|spec| spec.image.clone()).collect()
    }

    fn message(&self) -> String {
        let history: StackHistory = self.node.engine.state.record("shop").unwrap();
        history.current().unwrap().message.clone()
    }

    /// Returns the sentences of the stack's own conditions.
    pub(super) fn conditions(&self) -> Vec<String> {
        let mut monitor = Monitor::default();
        for later_ms in [0, 600_000] {
            let now = self.node.now.plus(later_ms);
            monitor.assess(now, self.node.engine.view(), &[]);
        }
        let conditions = monitor.conditions();
        let of_stack = conditions
            .iter()
            .filter(|condition| condition.object_name == "shop");
        of_stack
            .map(|condition| condition.summary.clone())
            .collect()
    }
}

fn count(starts: &[String], image: &str) -> usize {
    starts.iter().filter(|started| *started == image).count()
}

#[test]
fn the_leader_takes_back_only_what_is_not_tied_to_a_step_that_has_started() {
    let mut board = Board::running(shop(FIRST));
    let starts = board.deploy(shop(BAD_WORKER), 150);
    assert_eq!(board.images(), ["db2", "step-of-2", "web2", "worker1"]);
    for (image, expected) in [
        ("step-of-1", 0),
        ("step-of-2", 1),
        ("web2", 1),
        ("worker1", 1),
    ] {
        assert_eq!(count(&starts, image), expected, "{image}: {starts:?}");
    }
    assert_eq!(board.node.revisions(), [Deployed, Failed]);
    let message = board.message();
    for text in [
        "service worker: ",
        "the step migrate has started",
        "not rolled back: db, migrate, web",
        "rolled back to revision 1: worker",
        "`skep compose rollback -p shop 1`",
    ] {
        assert!(message.contains(text), "{message}");
    }
    assert_eq!(
        board.conditions(),
        [
            "revision 2 of shop has failed, and the step migrate has started, so these services \
         are not rolled back: db, migrate, web"
        ]
    );

    let starts = board.deploy(shop(["db2", "step-of-2", "web2", "worker3"]), 30);
    assert_eq!(starts, ["worker3"]);
    assert_eq!(board.conditions(), [""; 0]);
}

#[test]
fn a_correction_that_fails_returns_to_what_ran_before_it() {
    let mut board = Board::running(shop(FIRST));
    board.deploy(shop(BAD_WORKER), 90);
    let starts = board.deploy(shop(["db2", "step-of-2", "crash-after-1", "worker3"]), 90);
    assert_eq!(board.images(), ["db2", "step-of-2", "web2", "worker1"]);
    assert!(!starts.iter().any(|image| image.starts_with("step")));
}

#[test]
fn a_release_whose_step_is_unchanged_or_has_not_started_is_rolled_back_whole() {
    for second in [
        ["db2", "step-of-1", "web2", "crash-after-3"],
        ["db2", "missing", "web2", "worker2"],
    ] {
        let mut board = Board::running(shop(FIRST));
        board.deploy(shop(second), 90);
        assert_eq!(board.images(), FIRST, "{second:?}");
    }
}

#[test]
fn a_stack_with_swarms_meaning_is_rolled_back_whole() {
    let without_label = |images| {
        let mut deploy = shop(images);
        for spec in &mut deploy.services {
            spec.labels.remove(COMPOSE_LABEL);
        }
        deploy
    };
    let mut board = Board::running(without_label(FIRST));
    board.deploy(without_label(BAD_WORKER), 90);
    assert_eq!(board.images(), FIRST);
}

#[test]
fn an_owner_who_asks_for_a_rollback_on_failure_gets_the_whole_stack_back() {
    let mut board = Board::running(shop(FIRST));
    let mut second = shop(BAD_WORKER);
    second.options.keeps_steps = false;
    board.deploy(second, 90);
    assert_eq!(board.images(), FIRST);
}

#[test]
fn a_deploy_that_starts_a_stopped_service_does_not_count_as_recreating_it() {
    let mut running = project(&[("web", "web1", "")]);
    running.services[0].mode.replicated = Some(ReplicatedService { replicas: Some(1) });
    let mut stopped = running.clone();
    stopped.services[0].stop();
    let mut swarm = crate::stack::Rehearsal::new("10.0.0.0/8").unwrap();
    swarm.deploy(stopped).unwrap();
    let report = swarm.deploy(running).unwrap();
    assert_eq!(report.changes[0].action, ServiceAction::Start);
}

#[test]
fn a_second_deploy_starts_nothing_on_a_step_that_fails_again() {
    let mut board = Board::running(shop(FIRST));
    for _ in 0..3 {
        let starts = board.deploy(shop(["db1", "crash-after-2", "web2", "worker1"]), 60);
        assert_eq!(starts, ["crash-after-2"]);
    }
}

#[test]
fn a_failure_action_takes_back_the_dependant_of_a_step_and_runs_no_older_step() {
    let mut board = Board::running(shop(FIRST));
    let mut second = shop(["db1", "step-of-2", "crash-after-1", "worker1"]);
    let config = second.services[2].update_config.get_or_insert_default();
    config.failure_action = "rollback".into();
    let starts = board.deploy(second, 60);
    assert_eq!(starts, ["step-of-2", "crash-after-1", "web1"]);
    assert_eq!(board.node.revisions(), [Deployed, Failed]);
}

#[test]
fn what_stays_keeps_a_new_service_that_it_needs_and_meets_no_removed_dependant() {
    let mut board = Board::running(project(&[
        ("migrate", "step-of-1", ""),
        ("report", "report1", "migrate:completed"),
        ("spare", "spare1", ""),
    ]));
    let second = project(&[
        ("cache", "cache2", ""),
        ("migrate", "step-of-2", ""),
        ("web", "web2", "migrate:completed,cache"),
        ("worker", "crash-after-3", ""),
    ]);
    board.deploy(second, 90);
    assert_eq!(board.images(), ["cache2", "step-of-2", "spare1", "web2"]);
}

#[test]
fn no_kind_of_dependant_starts_on_a_step_that_has_failed() {
    for mode in [
        r#"{"Replicated": {"Replicas": 2}}"#,
        r#"{"Global": {}}"#,
        r#"{"ReplicatedJob": {}}"#,
    ] {
        let mut first = shop(["db1", "step-of-1", "web1-step-of-1", "worker1"]);
        let mut second = shop(["db1", "crash-after-2", "web2", "worker2"]);
        second.services[2].mode = serde_json::from_str(mode).unwrap();
        if !second.services[2].mode.is_job() {
            first = shop(FIRST);
        }
        // The replicated service gains a slot, which has no task to replace.
        if second.services[2].mode.replicated.is_none() {
            first.services[2].mode = second.services[2].mode.clone();
        }
        let mut board = Board::running(first);
        let starts = board.deploy(second, 60);
        assert_eq!(count(&starts, "web2"), 0, "{mode}: {starts:?}");
        assert_eq!(count(&starts, "step-of-1"), 0, "{mode}: {starts:?}");
        assert_eq!(board.node.revisions(), [Deployed, Failed], "{mode}");
    }
}

#[test]
fn the_owners_rollback_starts_a_dependant_only_after_its_step_has_completed() {
    for (refusing_image, expected) in [(None, 1), (Some("step-of-1"), 0)] {
        let mut board = Board::running(shop(FIRST));
        board.deploy(shop(["db1", "step-of-2", "web2", "worker1"]), 30);
        board.containers.refusing_image = refusing_image;
        let starts = board.roll_back();
        assert_eq!(starts[0], "step-of-1");
        assert_eq!(count(&starts, "web1"), expected, "{starts:?}");
    }
}

#[test]
fn a_site_without_its_channel_returns_to_all_of_the_earlier_release() {
    let mut first = shop(FIRST);
    let link = project(&[("link", "link1", "migrate:completed")]);
    first.services.extend(link.services);
    let mut board = Board::running(first);
    board.deploy(shop(BAD_WORKER), 90);
    let mut site = Site::default();
    site.progress.deployment.stage = Stage::Returning;
    let change = board.node.engine.state.put_record("", &site).unwrap();
    let moment = Moment {
        now: board.node.now,
        wall: WallTime(1),
    };
    let mut effects = Effects::default();
    let changes = change.into_iter().collect();
    board
        .node
        .engine
        .propose(moment, changes, None, &mut effects);
    board.node.apply_effects(effects);
    board.run(1);
    board.containers.refusing_image = Some("step-of-1");
    let starts = board.roll_back();
    for image in ["db1", "link1", "web1"] {
        assert_eq!(count(&starts, image), 1, "{image}: {starts:?}");
    }
}

#[test]
fn a_service_that_runs_once_is_a_step_although_nothing_waits_for_it() {
    let release = |migrate, worker| project(&[("migrate", migrate, ""), ("worker", worker, "")]);
    for (step, worker, expected) in [
        ("step-of-60", "crash-after-3", "worker1"),
        ("step-of-400", "crash-after-3", "worker1"),
        ("step-of-60", "needs-migration", "needs-migration"),
    ] {
        let mut board = Board::running(release("step-of-1", "worker1"));
        let starts = board.deploy(release(step, worker), 420);
        assert_eq!(board.images(), [step, expected]);
        assert_eq!(count(&starts, step), 1, "{starts:?}");
        assert_eq!(board.containers.completed, 2, "{step} {worker}");
    }
}

#[test]
fn a_server_that_does_not_restart_delays_no_release() {
    // `Board::running` asserts that the release is deployed while the container runs.
    let release = |server, worker| project(&[("migrate", server, ""), ("worker", worker, "")]);
    let mut board = Board::running(release("server1", "worker1"));
    let mut second = release("server2", "crash-after-3");
    publish_port(&mut second.services[0]);
    board.deploy(second, 60);
    assert_eq!(board.images(), ["server1", "worker1"]);
}

#[test]
fn a_service_without_a_health_check_is_healthy_only_once_it_has_kept_running() {
    for (db, expected) in [("db1", 1), ("crash-after-1", 0)] {
        let mut board = Board {
            node: TestNode::with_swarm(),
            containers: Containers::default(),
        };
        let release = project(&[("db", db, ""), ("web", "web1", "db:healthy")]);
        let starts = board.deploy(release, if expected == 1 { 7 } else { 120 });
        assert_eq!(count(&starts, "web1"), expected, "{starts:?}");
    }
}

#[test]
fn what_ends_a_container_from_outside_takes_no_deployed_release_back() {
    type Event = fn(&mut TestNode, TaskId);
    let events: [(&str, Event); 2] = [
        ("a power cut", |node, task| {
            node.observe(Observation::Lost { task });
        }),
        ("a user's stop", |node, task| {
            node.input(crate::engine::Input::StopContainer(task));
        }),
    ];
    for (name, event) in events {
        // Here `migrate` is a server that does not restart.
        let release = |web| project(&[("migrate", "server", ""), ("web", web, "migrate")]);
        let mut first = release("web1");
        first.services[0].task_template.container_spec.image = "older-server".into();
        let mut board = Board::running(first);
        board.deploy(release("web2"), 30);
        let mut tasks = board.node.tasks().into_iter();
        let server = tasks.find(|task| {
            task.name.starts_with("shop_migrate") && task.status.state == TaskState::Running
        });
        event(&mut board.node, server.expect("the server runs").id);
        assert_eq!(board.run(200), [""; 0], "{name}");
        assert_eq!(board.node.revisions(), [Deployed, Deployed], "{name}");
    }
}
