//! Tests that each kind of trouble begins and ends an alert on the leader.

use super::net::{SimNetwork, id};
use super::*;
use crate::health::{
    AgentFaults, AlertRequest, FoundCredential, INTERVAL_MS, Monitor, Notifier, Topic,
};
use crate::request::{OsRequest, UpgradeRequest};
use skep_model::os::OsUpdate;

/// Time for a change to reach the leader, in ms.
const GOSSIP_MS: u64 = 1_000;
/// Time for the leader to miss a node, in ms.
const DETECTION_MS: u64 = 15_000;
const NOTHING: [&str; 0] = [];
/// Stands for a text that the webhook must not get.
const PRIVATE: &str = "hunter2";

/// A manager, a worker and a webhook.
struct Fleet {
    net: SimNetwork,
    monitor: Monitor,
    notifier: Notifier,
    /// The monitor's clock. It runs ahead of the engines', whose minutes are slow to simulate.
    now: Millis,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Start,
    Retry,
    Skip,
    Cancel,
}

impl Fleet {
    fn new() -> Self {
        let mut net = SimNetwork::cluster(1, 1);
        let settings = AlertRequest::Configure {
            webhook: Some("hook".into()),
            heartbeat: None,
        };
        net.request(Request::Alerts(settings)).unwrap();
        Self {
            net,
            monitor: Monitor::default(),
            notifier: Notifier::default(),
            now: Millis::default(),
        }
    }

    /// Returns the status and the name of each alert that the webhook gets.
    fn run(&mut self, minutes: u64) -> Vec<String> {
        self.net.run(GOSSIP_MS);
        let mut received = Vec::new();
        for _ in 0..minutes * 60_000 / INTERVAL_MS {
            self.now = self.now.plus(INTERVAL_MS);
            let leader = self.net.node(1);
            let now = self.now;
            let view = leader.engine.view();
            self.monitor.assess(now, view, &[]);
            self.notifier.advance(now, WallTime(1), view, &self.monitor);
            if self.notifier.wants_probe() {
                self.notifier.on_probe(now, true);
            }
            while let Some(message) = self.notifier.next_message(now) {
                self.notifier.on_outcome(now, &message, true);
                let body = message.to_json();
                assert!(!body.to_string().contains(PRIVATE), "{body}");
                for alert in body["alerts"].as_array().unwrap() {
                    let status = alert["status"].as_str().unwrap();
                    let name = alert["labels"]["alertname"].as_str().unwrap();
                    received.push(format!("{status} {name}"));
                }
            }
            if let Some(request) = self.notifier.unsaved() {
                self.net.request(Request::Alerts(request)).unwrap();
            }
        }
        received
    }

    /// Drops what a new leader would not know.
    fn forget(&mut self) {
        self.monitor = Monitor::default();
        self.notifier = Notifier::default();
    }

    fn order(&mut self, is_os: bool, step: Step) {
        let skips_failed = matches!(step, Step::Skip);
        let operation = if is_os {
            Request::Os(Box::new(match step {
                Step::Start => OsRequest::Start(Box::default()),
                Step::Retry | Step::Skip => OsRequest::Resume {
                    skips_failed,
                    broken: BTreeSet::new(),
                },
                Step::Cancel => OsRequest::Cancel,
            }))
        } else {
            Request::Upgrade(Box::new(match step {
                Step::Start => UpgradeRequest::Start(UpgradeSpec {
                    archives: vec![ReleaseArchive::default()],
                    ..UpgradeSpec::default()
                }),
                Step::Retry | Step::Skip => UpgradeRequest::Resume { skips_failed },
                Step::Cancel => UpgradeRequest::Cancel,
            }))
        };
        self.net.request(operation).unwrap();
    }

    fn set_progress(&mut self, is_os: bool, node: usize, progress: UpgradeProgress) {
        let state = &self.net.node(1).engine.state;
        let nodes = [(id(node), progress)].into();
        let operation = if is_os {
            let version = state.record_version::<OsUpdate>("");
            Request::Os(Box::new(OsRequest::Advance {
                version,
                nodes,
                excused: BTreeSet::new(),
            }))
        } else {
            let version = state.upgrade_version();
            Request::Upgrade(Box::new(UpgradeRequest::Advance { version, nodes }))
        };
        self.net.request(operation).unwrap();
    }
}

#[test]
fn a_halted_rollout_is_an_alert_until_its_owner_acts() {
    const REMOVED_NODE: usize = 9;
    for (is_os, kind) in [(false, "UpgradeHalted"), (true, "OsUpdateHalted")] {
        let mut fleet = Fleet::new();
        for (node, cure) in [
            (2, Step::Cancel),
            (2, Step::Retry),
            (2, Step::Skip),
            (2, Step::Start),
            (REMOVED_NODE, Step::Cancel),
        ] {
            fleet.order(is_os, Step::Start);
            assert_eq!(fleet.run(1), NOTHING);
            fleet.set_progress(is_os, node, UpgradeProgress::Failed(PRIVATE.into()));
            assert_eq!(fleet.run(1), [format!("firing {kind}")]);
            fleet.forget();
            assert_eq!(fleet.run(1), NOTHING);
            fleet.order(is_os, cure);
            assert_eq!(fleet.run(1), [format!("resolved {kind}")], "{cure:?}");
        }
    }
}

#[test]
fn a_rollout_that_stays_blocked_is_an_alert() {
    let mut fleet = Fleet::new();
    fleet.net.join(3, NodeRole::Manager).unwrap();
    fleet.net.join(4, NodeRole::Manager).unwrap();
    fleet.net.run(5_000);
    assert_eq!(fleet.run(1), NOTHING);
    fleet.order(false, Step::Start);
    fleet.set_progress(false, 1, UpgradeProgress::Waiting);
    fleet.net.power_off(4);
    fleet.net.run(DETECTION_MS);
    assert_eq!(fleet.run(5), ["firing NodeDown"]);
    assert_eq!(fleet.run(6), ["firing UpgradeHalted"]);
}

#[test]
fn a_board_that_is_down_in_its_turn_is_to_be_left_on() {
    let mut fleet = Fleet::new();
    fleet.order(true, Step::Start);
    fleet.set_progress(true, 2, UpgradeProgress::Trying);
    fleet.net.power_off(2);
    fleet.net.run(DETECTION_MS);
    assert_eq!(fleet.run(2), ["firing NodeDown"]);
    let remedy = &fleet.monitor.conditions()[0].remedy;
    assert!(remedy.contains("OS update: leave it on"), "{remedy}");
}

#[test]
fn a_workers_faults_are_alerts_and_its_advice_is_none() {
    let mut fleet = Fleet::new();
    let mut warn = |topics: &[Topic], minutes| {
        let warnings: Vec<_> = topics.iter().map(|topic| topic.warning(PRIVATE)).collect();
        fleet
            .net
            .node(2)
            .input(Input::Agent(AgentFaults::of(&warnings)));
        fleet.run(minutes)
    };
    let advice = [Topic::KernelLimit, Topic::Setup, Topic::RepairedFile];
    assert_eq!(warn(&advice, 1), NOTHING);
    for (topic, kind) in [
        (Topic::DamagedFile, "FileDamaged"),
        (Topic::Network, "NetworkFault"),
        (Topic::Provisioning, "ProvisioningFailed"),
        (Topic::ManagerName, "ManagerUnresolved"),
        (Topic::Uplink, "UplinkFault"),
        (Topic::Channel, "ChannelUnreachable"),
        (Topic::BootLoop, "BootLoop"),
    ] {
        let minutes = if topic == Topic::Channel { 11 } else { 1 };
        assert_eq!(warn(&[topic], minutes), [format!("firing {kind}")]);
        assert_eq!(warn(&advice, 1), [format!("resolved {kind}")]);
    }
}

#[test]
fn a_ready_node_that_starts_no_task_is_an_alert() {
    let mut fleet = Fleet::new();
    fleet
        .net
        .node(2)
        .input(Input::DiskError(Some("I/O error".into())));
    assert_eq!(fleet.run(1), ["firing NodeImpaired"]);
    fleet.net.node(2).input(Input::DiskError(None));
    assert_eq!(fleet.run(1), ["resolved NodeImpaired"]);
}

#[test]
fn a_service_that_a_restore_has_left_stopped_is_an_alert() {
    let mut fleet = Fleet::new();
    fleet.net.create_with("web", 1, |_| ());
    let leader = fleet.net.node(1);
    leader.update("web", ServiceSpec::stop_for_restore).unwrap();
    assert_eq!(fleet.run(2), ["firing ReplicasMissing"]);
    let remedy = &fleet.monitor.conditions()[0].remedy;
    assert!(remedy.contains("backup restore --force"), "{remedy}");
    let stop_by_owner = |spec: &mut ServiceSpec| {
        spec.start_after_restore();
        spec.stop();
    };
    fleet.net.node(1).update("web", stop_by_owner).unwrap();
    assert_eq!(fleet.run(2), ["resolved ReplicasMissing"]);
}

#[test]
fn a_label_without_effect_is_an_alert_until_it_is_removed() {
    let mut fleet = Fleet::new();
    for (service, label, kind) in [
        ("typo", "skep.stiky", "LabelIgnored"),
        ("lost", "skep.route", "RouteUnserved"),
    ] {
        fleet.net.create_with(service, 0, |spec| {
            spec.labels.insert(label.into(), "shop.example".into());
        });
        assert_eq!(fleet.run(1), [format!("firing {kind}")]);
        fleet
            .net
            .node(1)
            .update(service, |spec| spec.labels.clear())
            .unwrap();
        assert_eq!(fleet.run(1), [format!("resolved {kind}")]);
    }
}

#[test]
fn a_packed_credential_is_an_alert_until_a_leader_has_seen_it_gone() {
    let image = format!("files@sha256:{}", "a".repeat(64));
    let mut fleet = Fleet::new();
    fleet.net.create_with("web", 0, |spec| {
        let mut mount = Mount {
            kind: "volume".into(),
            source: "files".into(),
            target: "/www".into(),
            ..Mount::default()
        };
        let options = mount.volume_options.get_or_insert_default();
        let driver = options.driver_config.get_or_insert_default();
        driver.name = PROJECT_DRIVER.into();
        driver
            .options
            .insert(PROJECT_PATH_OPTION.into(), "www".into());
        driver
            .options
            .insert(PROJECT_IMAGE_OPTION.into(), image.clone());
        spec.task_template.container_spec.mounts.push(mount);
    });
    let view = fleet.net.node(1).engine.view();
    assert_eq!(fleet.monitor.unsearched_images(view), [image.as_str()]);
    let found = FoundCredential {
        file: "admin.access".into(),
        noun: "an access key",
        remedy: "revoke it",
    };
    fleet.monitor.note_credentials(image.clone(), vec![found]);
    assert_eq!(fleet.monitor.unsearched_images(view), NOTHING);
    assert_eq!(fleet.run(1), ["firing CredentialPacked"]);
    fleet.forget();
    assert_eq!(fleet.run(1), NOTHING);
    fleet.monitor.note_credentials(image, Vec::new());
    assert_eq!(fleet.run(1), ["resolved CredentialPacked"]);
}
