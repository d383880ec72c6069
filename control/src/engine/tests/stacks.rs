//! The leader's verdict on a stack's rollout, and the cases that the simulation does not reach.

use super::*;
use skep_model::stack::{RevisionStatus::*, *};

pub(super) fn release(image: &str) -> StackDeploy {
    let mut spec = ServiceSpec {
        name: "shop_web".into(),
        labels: [(STACK_LABEL.into(), "shop".into())].into(),
        ..ServiceSpec::default()
    };
    spec.task_template.container_spec.image = image.into();
    StackDeploy {
        stack: "shop".into(),
        services: vec![spec],
        ..StackDeploy::default()
    }
}

impl TestNode {
    pub(super) fn change_stack(&mut self, request: StackRequest) -> Result<RequestReply, ApiError> {
        self.request(Request::Stack(Box::new(request)))
    }

    pub(super) fn deploy_stack(&mut self, release: StackDeploy) {
        self.change_stack(StackRequest::Deploy(Box::new(release)))
            .unwrap();
    }

    pub(super) fn revisions(&self) -> Vec<RevisionStatus> {
        let history: StackHistory = self.engine.state.record("shop").unwrap_or_default();
        history.revisions.iter().map(|it| it.status).collect()
    }

    /// Runs the containers for some seconds. With a `code`, each exits as soon as it starts.
    fn run_containers(&mut self, seconds: u64, code: Option<i64>) {
        for _ in 0..seconds * 4 {
            for step in std::mem::take(&mut self.steps) {
                match step {
                    Step::Prepare(run) => self.observe(prepared(&run.task)),
                    Step::Start { task, .. } => {
                        self.observe(started(&task));
                        code.into_iter()
                            .for_each(|code| self.exit_task(&task, code));
                    }
                    Step::Stop { task, .. } => self.exit_task(&task, 0),
                    Step::Remove { task } => self.observe(Observation::Removed { task }),
                    _ => {}
                }
            }
            self.now = self.now.plus(250);
            if self.wake_at.is_some_and(|at| at <= self.now) {
                self.input(Input::Wake);
            }
        }
    }
}

#[test]
fn each_kind_of_service_gets_its_verdict() {
    let job = r#""Mode": {"ReplicatedJob": {}}"#;
    let once = r#""TaskTemplate": {"RestartPolicy": {"Condition": "none"}}"#;
    let hourly = r#""TaskTemplate": {"RestartPolicy": {"Delay": 3600000000000}}"#;
    let scheduled = format!(r#"{job}, "Labels": {{"skep.schedule": "@yearly"}}"#);
    for (fields, code, expected) in [
        ("", None, Deployed),
        ("", Some(1), Failed),
        ("", Some(0), Failed),
        (r#""Mode": {"Global": {}}"#, Some(1), Failed),
        (
            r#""Mode": {"Replicated": {"Replicas": 0}}"#,
            Some(1),
            Deployed,
        ),
        (r#""Labels": {"skep.depends": "missing"}"#, None, Failed),
        (job, Some(0), Deployed),
        (job, Some(1), Failed),
        (job, None, Deploying),
        (&scheduled, Some(1), Deployed),
        (once, Some(0), Deployed),
        (once, Some(1), Failed),
        (hourly, Some(0), Deployed),
    ] {
        let json = format!("{{{fields}}}").replace("skep.depends", DEPENDS_LABEL);
        let given: ServiceSpec = serde_json::from_str(&json).unwrap();
        let mut node = TestNode::with_swarm();
        let mut release = release("web:1");
        let spec = &mut release.services[0];
        spec.mode = given.mode;
        spec.labels.extend(given.labels);
        spec.task_template.restart_policy = given.task_template.restart_policy;
        node.deploy_stack(release);
        node.run_containers(100, code);
        assert_eq!(node.revisions(), [expected], "{fields} {code:?}");
    }
}

#[test]
fn a_service_that_recovers_is_deployed_and_the_leader_goes_idle() {
    for (seconds, meanwhile) in [(8, Deploying), (30, Failed)] {
        let mut node = TestNode::with_swarm();
        node.deploy_stack(release("web:1"));
        node.run_containers(seconds, Some(1));
        assert_eq!(node.revisions(), [meanwhile]);
        node.run_containers(200, None);
        assert_eq!(node.revisions(), [Deployed]);
        // Its first ten minutes are watched.
        node.run_containers(600, None);
        assert_eq!(node.wake_at, None);
    }
}

#[test]
fn a_stack_of_another_client_becomes_the_first_revision() {
    let mut node = TestNode::with_swarm();
    node.create("shop_web", |spec| {
        *spec = release("web:1").services.remove(0)
    });
    node.run_containers(10, None);
    let mut next = release("web:2");
    next.options.rollback_on_failure = true;
    node.deploy_stack(next);
    node.run_containers(10, Some(1));
    let spec = node.service("shop_web").spec;
    assert_eq!(spec.task_template.container_spec.image, "web:1");
}

#[test]
fn only_a_change_of_the_tasks_by_hand_interrupts_a_rollout() {
    for (image, expected) in [("web:1", Deployed), ("web:fix", Interrupted)] {
        let mut node = TestNode::with_swarm();
        node.deploy_stack(release("web:1"));
        let change = |spec: &mut ServiceSpec| {
            spec.set_replicas(2);
            spec.task_template.container_spec.image = image.into();
        };
        node.update("shop_web", change).unwrap();
        node.run_containers(30, None);
        assert_eq!(node.revisions(), [expected]);
    }
}

#[test]
fn a_dry_run_and_an_impossible_rollback_change_nothing() {
    let mut node = TestNode::with_swarm();
    let mut first = release("web:1");
    let kind = FileKind::Secret;
    first.files.push((
        kind,
        FileSpec {
            name: "key".into(),
            data: vec![1],
            ..FileSpec::default()
        },
    ));
    let secrets = &mut first.services[0].task_template.container_spec.secrets;
    secrets.push(SecretReference {
        secret_name: "key".into(),
        ..SecretReference::default()
    });
    for release in [first, release("web:2")] {
        node.deploy_stack(release);
        node.run_containers(30, None);
    }
    node.request(Request::FileRemove {
        kind,
        file: "key".into(),
    })
    .unwrap();
    let version = node.engine.state.version();
    let mut dry = release("web:3");
    dry.options.dry_run = true;
    node.deploy_stack(dry);
    for (revision, expected) in [(None, "secret not found: key"), (Some(7), "no revision 7")] {
        let stack = "shop".into();
        let error = node
            .change_stack(StackRequest::Rollback { stack, revision })
            .unwrap_err();
        assert!(error.message.contains(expected), "{error}");
    }
    assert_eq!(node.engine.state.version(), version);
}

#[test]
fn a_full_history_refuses_only_a_deploy_that_relies_on_it() {
    let mut node = TestNode::with_swarm();
    let mut large = release("web:1");
    // JSON takes six bytes for each.
    large.services[0]
        .labels
        .insert("a".into(), "\u{1}".repeat(3 << 19));
    let mut guarded = large.clone();
    guarded.options.rollback_on_failure = true;
    node.change_stack(StackRequest::Deploy(Box::new(guarded)))
        .unwrap_err();
    node.deploy_stack(large);
    assert_eq!(node.engine.state.services().count(), 1);
    assert_eq!(node.revisions(), []);
}

#[test]
fn a_release_that_leaves_a_global_service_no_node_is_rolled_back() {
    let mut node = TestNode::with_swarm();
    for constraint in ["node.role==manager", "node.labels.typo==1"] {
        let mut next = release("web:1");
        next.options.rollback_on_failure = true;
        let spec = &mut next.services[0];
        spec.mode = serde_json::from_str(r#"{"Global": {}}"#).unwrap();
        spec.task_template
            .placement
            .get_or_insert_default()
            .constraints = vec![constraint.into()];
        node.deploy_stack(next);
        node.run_containers(30, None);
    }
    let placement = node.service("shop_web").spec.task_template.placement;
    assert_eq!(placement.unwrap().constraints, ["node.role==manager"]);
}
