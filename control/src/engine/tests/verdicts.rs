//! What counts for and against a revision: late crashes, missing images, health, and its number.

use super::stacks::release;
use super::*;
use skep_model::stack::RevisionStatus::{Deployed, Deploying, Failed};
use skep_model::stack::{ReleaseNumber, ServicePhase, StackDeploy, StackRequest};

/// Runs one node's containers. An image's name, or its digest if it has one, says what its container does.
#[derive(Default)]
pub(super) struct Containers {
    /// When each running container exits with 1.
    crashes: BTreeMap<TaskId, Millis>,
    /// When each running step exits with 0.
    completions: BTreeMap<TaskId, Millis>,
    pub(super) completed: usize,
    /// When the last step ended, until the next health check has run.
    migrated_at: Option<Millis>,
    images: BTreeMap<TaskId, String>,
    /// The image of each container that has started, in that order.
    pub(super) starts: Vec<String>,
    /// This image exits with 1 from now on, as a migration does on a newer schema.
    pub(super) refusing_image: Option<&'static str>,
    stops: usize,
    /// The image `distant` can be fetched.
    has_link: bool,
}

impl Containers {
    pub(super) fn run(&mut self, node: &mut TestNode, seconds: u64) {
        for _ in 0..seconds * 4 {
            for step in std::mem::take(&mut node.steps) {
                self.take(node, step);
            }
            node.now = node.now.plus(250);
            let now = node.now;
            let due: Vec<_> = self
                .crashes
                .extract_if(.., |_, time| *time <= now)
                .collect();
            for (task, _) in due {
                node.exit_task(&task, 1);
            }
            for (task, _) in self.completions.extract_if(.., |_, time| *time <= now) {
                self.completed += 1;
                self.migrated_at = Some(now);
                node.exit_task(&task, 0);
            }
            let is_check_due = |time: &mut Millis| now.since(*time) >= 30_000;
            if self.migrated_at.take_if(is_check_due).is_some() {
                let mut images = self.images.iter();
                let waiting = images.find(|(_, image)| *image == "unhealthy-until-migrated");
                if let Some((task, _)) = waiting {
                    node.observe(Observation::Health {
                        task: task.clone(),
                        health: Health::Healthy,
                        output: String::new(),
                    });
                }
            }
            if node.wake_at.is_some_and(|time| time <= now) {
                node.input(Input::Wake);
            }
        }
    }

    fn take(&mut self, node: &mut TestNode, step: Step) {
        match step {
            Step::Prepare(run) => {
                let name = &run.spec.container_spec.image;
                let image = name.rsplit('@').next().unwrap_or(name).to_owned();
                node.observe(if image == "distant" && !self.has_link {
                    Observation::Rejected {
                        task: run.task.clone(),
                        message: format!("{IMAGE_OUT_OF_REACH}: no route"),
                    }
                } else if image == "missing" {
                    Observation::Rejected {
                        task: run.task.clone(),
                        message: "No such image".into(),
                    }
                } else {
                    prepared(&run.task)
                });
                self.images.insert(run.task, image);
            }
            Step::Start { task, .. } => {
                let image = &self.images[&task];
                self.starts.push(image.clone());
                if self.refusing_image == Some(image) {
                    self.crashes.insert(task.clone(), node.now.plus(500));
                    return node.observe(started(&task));
                }
                let mut observation = started(&task);
                if let Observation::Started { health, .. } = &mut observation
                    && image == "checked"
                {
                    *health = Health::Starting;
                }
                if let Observation::Started { health, .. } = &mut observation
                    && image.starts_with("unhealthy")
                {
                    *health = Health::Unhealthy;
                }
                if let Some((_, seconds)) = image.split_once("step-of-") {
                    let time = node.now.plus(seconds.parse::<u64>().unwrap() * 1_000);
                    self.completions.insert(task.clone(), time);
                }
                if image == "needs-migration" && !self.completions.is_empty() {
                    self.crashes.insert(task.clone(), node.now.plus(1_000));
                }
                if let Some(seconds) = image.strip_prefix("crash-after-") {
                    let time = node.now.plus(seconds.parse::<u64>().unwrap() * 1_000);
                    self.crashes.insert(task, time);
                }
                node.observe(observation);
            }
            Step::Stop { task, .. } | Step::Signal { task, .. } => {
                self.stops += 1;
                self.crashes.remove(&task);
                self.completions.remove(&task);
                node.exit_task(&task, 0);
            }
            Step::Remove { task } => node.observe(Observation::Removed { task }),
            _ => {}
        }
    }
}

pub(super) fn guarded(image: &str) -> StackDeploy {
    let mut deploy = release(image);
    deploy.options.rollback_on_failure = true;
    deploy
}

fn image_of(node: &TestNode) -> String {
    node.service("shop_web")
        .spec
        .task_template
        .container_spec
        .image
}

/// Returns a node whose stack has run `good` for long.
fn proven() -> (TestNode, Containers) {
    let mut node = TestNode::with_swarm();
    let mut containers = Containers::default();
    node.deploy_stack(guarded("good"));
    containers.run(&mut node, 700);
    (node, containers)
}

fn report_health(node: &mut TestNode, health: Health) {
    node.observe(Observation::Health {
        task: node.newest_task(),
        health,
        output: String::new(),
    });
}

#[test]
fn a_crash_loop_that_begins_in_the_first_ten_minutes_is_rolled_back() {
    for (seconds, expected) in [
        (1, "good"),
        (20, "good"),
        (120, "good"),
        (500, "good"),
        (700, "crash-after-700"),
    ] {
        let (mut node, mut containers) = proven();
        node.deploy_stack(guarded(&format!("crash-after-{seconds}")));
        containers.run(&mut node, 2_400);
        assert_eq!(image_of(&node), expected, "{seconds}");
    }
}

#[test]
fn a_revision_that_crashed_late_is_never_the_target_of_a_rollback() {
    let (mut node, mut containers) = proven();
    node.deploy_stack(release("crash-after-20"));
    containers.run(&mut node, 15);
    assert_eq!(node.revisions(), [Deployed, Deployed]);
    containers.run(&mut node, 200);
    assert_eq!(node.revisions(), [Deployed, Failed]);
    node.deploy_stack(guarded("crash-after-0"));
    containers.run(&mut node, 200);
    assert_eq!(image_of(&node), "good");
}

/// Returns a project in which `proxy` waits for `web`, and that for `migrate`. `other` waits for nothing.
fn with_step(step: &str, is_job: bool, other: &str) -> StackDeploy {
    let mut deploy = guarded("");
    let template = deploy.services.remove(0);
    let server = format!("server-{}", step.replace('-', "_"));
    for (name, image, awaited) in [
        ("migrate", step, ""),
        ("web", &server, "migrate:completed"),
        ("proxy", &server, "web"),
        ("other", other, ""),
    ] {
        let mut spec = template.clone();
        spec.name = format!("shop_{name}");
        spec.task_template.container_spec.image = image.into();
        spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
        spec.labels.insert(DEPENDS_LABEL.into(), awaited.into());
        deploy.services.push(spec);
    }
    let migrate = &mut deploy.services[0];
    migrate
        .task_template
        .restart_policy
        .get_or_insert_default()
        .condition = Some(RestartCondition::None);
    if is_job {
        migrate.mode = serde_json::from_str(r#"{"ReplicatedJob": {}}"#).unwrap();
    }
    deploy
}

#[test]
fn no_verdict_ends_a_step_that_runs() {
    for (kind, seconds, is_job, other, expected) in [
        ("step", 115, false, "good", Deployed),
        ("step", 1_900, false, "good", Deployed),
        ("step", 115, true, "good", Deployed),
        ("unhealthy-step", 115, false, "good", Deployed),
        ("step", 400, false, "needs-migration", Deployed),
        ("step", 20, false, "needs-migration", Deployed),
        ("step", 20, true, "needs-migration", Deployed),
        ("step", 115, false, "unhealthy-until-migrated", Deployed),
        ("step", 115, false, "crash-after-1", Failed),
        ("step", 115, false, "unhealthy", Failed),
    ] {
        let case = format!("{kind} {seconds} {is_job} {other}");
        let mut node = TestNode::with_swarm();
        let mut containers = Containers::default();
        let mut first = with_step("step-of-1", is_job, "good");
        // In the longest case, the service that needs the migration is new, and has no update.
        if seconds == 400 {
            first.services.pop();
        }
        node.deploy_stack(first);
        containers.run(&mut node, 30);
        node.deploy_stack(with_step(&format!("{kind}-of-{seconds}"), is_job, other));
        containers.run(&mut node, seconds - 5);
        assert_eq!(node.revisions(), [Deployed, Deploying], "{case}");
        let progress = crate::stack::progress(node.engine.view(), "shop");
        assert_eq!(
            progress["shop_migrate"].phase,
            ServicePhase::Working,
            "{case}"
        );
        assert_eq!(
            progress["shop_proxy"].phase,
            ServicePhase::Starting,
            "{case}"
        );
        assert!(
            progress["shop_web"]
                .reason
                .contains("waits for service migrate"),
            "{case}"
        );
        containers.run(&mut node, 8);
        assert!(containers.completed >= 2, "{case}");
        containers.run(&mut node, 200);
        assert_eq!(node.revisions(), [Deployed, expected], "{case}");
    }
}

#[test]
fn a_step_that_fails_late_or_again_and_again_is_rolled_back() {
    for (step, restart) in [
        ("crash-after-115", RestartCondition::None),
        ("crash-after-20", RestartCondition::OnFailure),
    ] {
        let (mut node, mut containers) = proven();
        let mut deploy = with_step(step, false, "good");
        deploy.services[0]
            .task_template
            .restart_policy
            .get_or_insert_default()
            .condition = Some(restart);
        node.deploy_stack(deploy);
        containers.run(&mut node, 200);
        assert_eq!(node.revisions(), [Deployed, Failed], "{step}");
    }
}

#[test]
fn an_image_out_of_reach_fails_nothing_however_long_it_takes() {
    let (mut node, mut containers) = proven();
    node.deploy_stack(guarded("distant"));
    containers.run(&mut node, 4_000);
    assert_eq!(node.revisions(), [Deployed, Deploying]);
    assert_eq!(containers.stops, 0);
    containers.has_link = true;
    containers.run(&mut node, 30);
    assert_eq!(node.revisions(), [Deployed, Deployed]);
}

#[test]
fn only_a_project_keeps_a_task_that_has_never_been_healthy() {
    for (is_compose, was_healthy, stops) in [(true, false, 0), (true, true, 1), (false, false, 1)] {
        let mut node = TestNode::with_swarm();
        let mut containers = Containers::default();
        let mut deploy = release("checked");
        deploy.services[0]
            .labels
            .insert(COMPOSE_LABEL.into(), is_compose.to_string());
        node.deploy_stack(deploy);
        containers.run(&mut node, 5);
        if was_healthy {
            report_health(&mut node, Health::Healthy);
        }
        report_health(&mut node, Health::Unhealthy);
        containers.run(&mut node, 200);
        assert_eq!(containers.stops, stops, "{is_compose} {was_healthy}");
        if stops == 0 {
            assert_eq!(node.revisions(), [Failed]);
            report_health(&mut node, Health::Healthy);
            containers.run(&mut node, 100);
            assert_eq!(node.revisions(), [Deployed]);
        }
    }
}

#[test]
fn a_rollback_after_a_change_by_hand_returns_to_the_current_revision() {
    let (mut node, mut containers) = proven();
    node.deploy_stack(release("better"));
    containers.run(&mut node, 30);
    node.update("shop_web", |spec| {
        spec.task_template.container_spec.image = "oops".into()
    })
    .unwrap();
    containers.run(&mut node, 30);
    assert!(crate::stack::is_changed_by_hand(&node.engine.state, "shop"));
    let stack = "shop".into();
    node.change_stack(StackRequest::Rollback {
        stack,
        revision: None,
    })
    .unwrap();
    assert_eq!(image_of(&node), "better");
}

#[test]
fn only_an_admin_deploys_a_lower_release() {
    let mut node = TestNode::with_swarm();
    for (file, is_unattended, is_taken) in [
        ("shop.skep", true, true),
        ("shop.10.skep", true, true),
        ("shop.9.skep", true, false),
        ("shop.skep", true, false),
        ("shop.10.skep", true, true),
        ("shop.10.1.skep", true, true),
        ("shop.3.skep", false, true),
        ("shop.4.skep", true, true),
    ] {
        let mut deploy = release(file);
        deploy.options.release = ReleaseNumber::of_file(file);
        deploy.options.is_unattended = is_unattended;
        let outcome = node.change_stack(StackRequest::Deploy(Box::new(deploy)));
        assert_eq!(outcome.is_ok(), is_taken, "{file}: {outcome:?}");
    }
}

#[test]
fn scaling_down_ends_the_task_that_serves_least() {
    let mut node = TestNode::with_swarm();
    let mut containers = Containers::default();
    node.create("web", |spec| {
        spec.set_replicas(3);
        spec.task_template
            .placement
            .get_or_insert_default()
            .max_replicas = 2;
    });
    containers.run(&mut node, 10);
    node.update("web", |spec| spec.set_replicas(2)).unwrap();
    containers.run(&mut node, 10);
    assert_eq!(containers.stops, 0);
    assert_eq!(node.states(), [TaskState::Running; 2]);
}

#[test]
fn what_a_task_has_set_aside_is_a_warning_of_its_own_release_however_it_fares() {
    for image in ["good", "checked", "step-of-1", "crash-after-1"] {
        let mut node = TestNode::with_swarm();
        let mut containers = Containers::default();
        let warnings = |node: &TestNode| {
            crate::stack::progress(node.engine.view(), "shop")["shop_web"]
                .warnings
                .clone()
        };
        node.deploy_stack(release(image));
        for notice in ["a", "b", "b", &"c".repeat(3_000)] {
            node.input(Input::SetAside(node.newest_task(), format!("./{notice}")));
        }
        containers.run(&mut node, 100);
        assert_eq!(
            warnings(&node),
            [
                "./a",
                "./b",
                "more files are set aside: see `skep volume ls`"
            ],
            "{image}"
        );
        node.deploy_stack(release("next"));
        assert_eq!(warnings(&node), [""; 0], "{image}");
    }
}
