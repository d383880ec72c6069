//! A restore that the leader owns, and the settings that come with it.

use super::stacks::release;
use super::*;
use crate::health::{AlertRequest, AlertSettings, Kind, Monitor};
use crate::request::saved_settings;
use skep_model::access_key::{AccessKey, AccessRequest, Role};
use skep_model::backup::SavedVolume;
use skep_model::data_restore::*;
use skep_model::replication::PointOrder;
use skep_model::stack::{BundlePassphrase, StackRequest};

const SERVICES: [&str; 3] = ["shop_web", "reader", "global"];

fn mount_data(spec: &mut ServiceSpec) {
    spec.task_template.container_spec.mounts = vec![Mount {
        kind: "volume".into(),
        source: "data".into(),
        target: "/data".into(),
        ..Mount::default()
    }];
}

/// The backup has the stack `shop` and the service `single`. Two other services mount its volume.
fn begin() -> TestNode {
    let mut node = TestNode::with_swarm();
    node.deploy_stack(release("now"));
    node.create("reader", mount_data);
    node.create("global", |spec| {
        mount_data(spec);
        spec.mode = serde_json::from_str(r#"{"Global": {}}"#).unwrap();
    });
    let part = RestorePart {
        volumes: vec![SavedVolume {
            name: "data".into(),
            ..SavedVolume::default()
        }],
        ..RestorePart::default()
    };
    let mut single = node.service("reader").spec;
    single.name = "single".into();
    let handover = Handover {
        id: 1,
        parts: vec![part; 2],
        plan: RestorePlan {
            stacks: [("shop".into(), serde_json::Value::Null)].into(),
            services: vec![single],
            ..RestorePlan::default()
        },
        settings: Some(SavedSettings::default()),
        ..Handover::default()
    };
    // A client that has lost the reply may send it again.
    for _ in 0..2 {
        let order = RestoreOrder::Begin(Box::new(handover.clone()));
        node.order(order).unwrap();
    }
    node
}

impl TestNode {
    fn order(&mut self, order: RestoreOrder) -> Result<RequestReply, ApiError> {
        self.request(Request::DataRestore(Box::new(order)))
    }

    pub(super) fn data_restore(&self) -> DataRestore {
        self.engine.state.record("").unwrap()
    }

    /// Gives the answer twice, as a deposed leader and its successor may.
    fn answer_step(&mut self, answer: &StepAnswer, waited_ms: u64) {
        let version = self.engine.state.record_version::<DataRestore>("");
        for _ in 0..2 {
            let order = RestoreOrder::Advance {
                version,
                answer: answer.clone(),
                waited_ms,
            };
            self.order(order).unwrap();
        }
    }

    pub(super) fn succeed_step(&mut self) {
        let answer = match self.data_restore().step().unwrap() {
            RestoreStep::Exchange(_) => StepAnswer::Exchanged(Vec::new()),
            RestoreStep::Deploy(_) => {
                self.deploy_stack(release("saved"));
                StepAnswer::Deployed(Box::default())
            }
            _ => StepAnswer::Done,
        };
        self.answer_step(&answer, 0);
    }

    /// Returns for each service whether it has no task that may run.
    fn stopped_by_restore(&self) -> [bool; 3] {
        SERVICES.map(|name| {
            let service = self.service(name);
            let mut tasks = self.engine.state.assignments_of(&service.id);
            !tasks.any(|task| task.node.is_some() && task.desired <= TaskState::Running)
        })
    }

    fn has_restore_condition(&self) -> bool {
        let mut monitor = Monitor::default();
        for now in [0, 60_000] {
            monitor.assess(Millis(now), self.engine.view(), &[]);
        }
        let mut conditions = monitor.conditions().into_iter();
        conditions.any(|condition| condition.kind == Kind::RestoreUnfinished)
    }

    /// Returns the notes.
    fn restore_settings(&mut self, settings: &SavedSettings) -> String {
        let handover = Handover {
            id: self.engine.state.version(),
            settings: Some(settings.clone()),
            ..Handover::default()
        };
        self.order(RestoreOrder::Begin(Box::new(handover))).unwrap();
        while self.data_restore().is_open() {
            self.succeed_step();
        }
        let notes = self.data_restore().notes.into_iter();
        self.order(RestoreOrder::Forget(self.data_restore().id))
            .unwrap();
        notes.map(String::from).collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn a_restore_finishes_after_a_power_cut_at_any_step() {
    for steps in 0..6 {
        let mut node = begin();
        (0..steps).for_each(|_| node.succeed_step());
        let mut node = node.restart(Vec::new());
        while node.data_restore().is_open() {
            if node.data_restore().exchanged < 2 {
                assert_eq!(node.stopped_by_restore(), [true; 3], "{steps}");
            }
            node.succeed_step();
        }
        assert_eq!(node.data_restore().failure(), None, "{steps}");
        assert_eq!(node.data_restore().exchanged, 2, "{steps}");
        let is_held = |name| {
            node.engine
                .state
                .is_held_for_restore(&node.service(name).spec)
        };
        assert_eq!(SERVICES.map(is_held), [false; 3], "{steps}");
        assert_eq!(node.service("single").spec.mode.replicas(), 1);
        assert!(node.engine.state.record::<RestorePlan>("").is_none());
        assert!(!node.has_restore_condition());
    }
}

#[test]
fn a_failed_step_undoes_a_restore_only_while_no_file_can_have_changed() {
    use RestoreStage::*;
    use StepAnswer::{Busy, Lost, Refused};
    let why = || "why".to_owned();
    for (steps, answer, waited_ms, stage, stopped) in [
        (0, Busy(why()), 60_000, Stopping, [true; 3]),
        (0, Busy(why()), 600_000, Undone, [false; 3]),
        (0, Refused(why()), 5_000, Undone, [false; 3]),
        (0, Lost(why()), 0, Undone, [false; 3]),
        (1, Busy(why()), u64::MAX, Exchanging, [true; 3]),
        (2, Refused(why()), u64::MAX, Exchanging, [true; 3]),
        (1, Lost(why()), 0, Broken, [true; 3]),
        (2, Lost(why()), 0, Broken, [true; 3]),
        (4, Busy(why()), u64::MAX, Deploying, [true; 3]),
        (4, Refused(why()), 0, Done, [true, false, false]),
    ] {
        let case = format!("{answer:?} after {steps} steps");
        let mut node = begin();
        (0..steps).for_each(|_| node.succeed_step());
        node.answer_step(&answer, waited_ms);
        if stage == Done {
            node.succeed_step();
        }
        assert_eq!(node.data_restore().stage, stage, "{case}");
        let is_stopped = |name| {
            let spec = node.service(name).spec;
            spec.is_stopped_for_restore() || node.engine.state.is_held_for_restore(&spec)
        };
        assert_eq!(SERVICES.map(is_stopped), stopped, "{case}");
        assert!(node.has_restore_condition(), "{case}");
        let is_open = node.data_restore().is_open();
        node.order(RestoreOrder::Forget(1)).unwrap();
        assert_eq!(node.has_restore_condition(), is_open, "{case}");
        let next = node.order(RestoreOrder::Begin(Box::default()));
        assert_eq!(next.is_err(), [Stopping, Deploying].contains(&stage));
    }
}

#[test]
fn a_rollback_that_0_5_0_has_left_halfway_holds_its_tasks_until_the_next_rollout() {
    for (is_rollback_due, is_held) in [(false, false), (true, true)] {
        let mut node = TestNode::with_swarm();
        node.deploy_stack(release("now"));
        let stored = serde_json::json!({
            "id": 7, "stage": "Applying", "stacks": ["shop"], "is_rollback_due": is_rollback_due, "exchanged": {"data": ""},
            "label": {"Release": {"Stack": "shop", "From": 2, "To": 1}},
            "sources": {"data": {"point": "p", "holder": "n"}},
        });
        let order: PointOrder = serde_json::from_value(stored).unwrap();
        let change = node.engine.state.put_record(&order.key(), &order).unwrap();
        let at = Moment {
            now: node.now,
            wall: WallTime(1),
        };
        node.engine
            .propose(at, Vec::from_iter(change), None, &mut Effects::default());
        node.input(Input::Wake);
        let has_order =
            |node: &TestNode| node.engine.state.records::<PointOrder>().next().is_some();
        assert_eq!(has_order(&node), is_held);
        node.deploy_stack(release("next"));
        node.input(Input::Wake);
        assert!(!has_order(&node));
    }
}

fn alerts(webhook: &str, heartbeat: &str) -> Request {
    Request::Alerts(AlertRequest::Configure {
        webhook: Some(webhook.into()),
        heartbeat: Some(heartbeat.into()),
    })
}

fn settings_of_a_lost_fleet() -> SavedSettings {
    let mut node = TestNode::with_swarm();
    node.request(alerts("hook", "beat")).unwrap();
    let passphrase = StackRequest::KeepPassphrase("words".to_owned().into());
    node.change_stack(passphrase).unwrap();
    let key = AccessKey::new(&"a".repeat(ID_LEN), "alice", Role::Reader);
    let key = Request::Access(AccessRequest::Create(key));
    node.request(key).unwrap();
    let cluster = node.engine.state.cluster().unwrap().clone();
    node.request(swarm_update(&cluster, |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
        spec.orchestration.task_history_retention_limit = Some(2);
    }))
    .unwrap();
    let mut settings = saved_settings(&node.engine.state);
    settings.values.insert("/data_path_port".into(), 9.into());
    settings
}

#[test]
fn unset_settings_return_to_another_fleet_and_all_others_are_named() {
    for (is_own, is_partial, has_services, returns) in [
        (false, false, true, true),
        (false, true, false, true),
        (false, true, true, false),
        (true, false, false, false),
        (true, true, true, false),
    ] {
        let mut node = TestNode::with_swarm();
        node.request(alerts("", "own")).unwrap();
        if has_services {
            node.create("other", |_| {});
        }
        let mut settings = settings_of_a_lost_fleet();
        settings.is_partial = is_partial;
        settings.fleet = "lost".into();
        if is_own {
            settings.fleet = node.engine.state.cluster().unwrap().id.clone();
        }
        let notes = node.restore_settings(&settings);
        let state = &node.engine.state;
        let cluster = state.cluster().unwrap();
        let alerts: AlertSettings = state.record("").unwrap();
        let returned = [
            alerts.webhook == "hook",
            state.record::<BundlePassphrase>("").is_some(),
            is_sticky(&cluster.spec.labels),
            cluster.history_limit() == 2,
        ];
        assert_eq!(returned, [returns; 4], "{notes}");
        assert_eq!(alerts.heartbeat, "own");
        for name in [
            "webhook",
            "heartbeat",
            "passphrase",
            STICKY_LABEL,
            "--task-history-limit",
            "--data-path-port",
            "alice",
        ] {
            assert!(notes.contains(name), "{name}: {notes}");
        }
        assert_eq!(state.records::<AccessKey>().count(), 0);
        settings.returns_access_keys = true;
        node.restore_settings(&settings);
        assert_eq!(node.engine.state.records::<AccessKey>().count(), 1);
    }
}
