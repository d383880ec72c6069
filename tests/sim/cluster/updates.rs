//! Publishes good and bad images to a project that updates itself, while its leaders fail.
//!
//! - No update begins without a backup by the same leader, and no digest is deployed twice.
//! - The data never goes back by itself, because nothing isolates it.
//! - The project ends on the last good image.

use super::operators::Subject;
use super::params::Params;
use super::releases::Owner;
use super::{Cluster, Rng};
use crate::replay;
use skep_control::engine::Request;
use skep_control::updates::{Pace, StepKind};

use skep_model::nightly::{Night, NightlyBackup, NightlyRequest, Schedule};
use skep_model::stack::{StackDeploy, StackRequest};
use skep_model::updates::*;
use skep_model::*;
use std::collections::BTreeSet;

const STEP_MS: u64 = 1_000;
/// Time for an update, a late crash and the return, with some new leaders, in ms.
const ROUND_MS: u64 = 400_000;
const PROJECT: &str = "shop";

fn project(digest: &str) -> StackDeploy {
    let mut spec = ServiceSpec {
        name: "shop_app".into(),
        labels: Labels::from([
            (STACK_LABEL.into(), PROJECT.into()),
            ("skep.update".into(), "apply".into()),
            ("skep.update.every".into(), "10s".into()),
        ]),
        ..ServiceSpec::default()
    };
    spec.task_template.container_spec.image = format!("app@{digest}");
    spec.update_config = Some(UpdateConfig {
        parallelism: 1,
        failure_action: "rollback".into(),
        ..UpdateConfig::default()
    });
    spec.task_template.container_spec.mounts = vec![Mount {
        kind: "volume".into(),
        source: "shop_data".into(),
        target: "/data".into(),
        ..Mount::default()
    }];

    StackDeploy {
        stack: PROJECT.into(),
        services: vec![spec],
        ..StackDeploy::default()
    }
}

/// Stands in for the leader's agent, the registry and the backups.
struct Updater {
    owner: Owner,
    pace: Pace,
    /// The leader that `pace` belongs to, by its number and its term.
    leadership: (usize, u64),
    published: String,
    /// The digest in the backup, if the present leader has made one since the last update.
    new_backup: Option<String>,
    deployed: BTreeSet<String>,
}

impl Updater {
    /// Returns whether the leader has accepted it.
    fn submit(&mut self, operation: Request) -> bool {
        let leader = self.owner.leader();
        let cluster = &mut self.owner.cluster;
        let ticket = cluster.submit(leader, operation, Subject::Agent);
        cluster.run(500);
        let response = cluster.operators.agent_responses.remove(&ticket);
        response.is_some_and(|response| response.is_ok())
    }

    fn request(&mut self, request: UpdateRequest) -> bool {
        let stack = PROJECT.to_owned();
        let request = StackRequest::Update { stack, request };
        self.submit(Request::Stack(Box::new(request)))
    }

    fn running(&mut self) -> String {
        let service = self.owner.state().service_named("shop_app").unwrap();
        let (_, digest) = name_and_digest(&service.spec);
        digest.to_owned()
    }

    fn tick(&mut self) {
        self.owner.cluster.run(STEP_MS);

        let leader = self.owner.leader();
        let cluster = &self.owner.cluster;
        let view = cluster.view_of(leader).unwrap();
        let leadership = (leader, view.log_position().term);
        if std::mem::replace(&mut self.leadership, leadership) != leadership {
            self.pace = Pace::default();
            self.new_backup = None;
        }
        let now = cluster.nodes[leader].clock(cluster.now);
        let Some(step) = self.pace.next(view, now, WallTime(0)) else {
            return;
        };
        let answer = match &step.kind {
            StepKind::Work(work) => self.work(work.clone()),
            StepKind::Request(request) => self.deploy(request.clone()),
        };
        if let Some(request) = self.pace.note(now, step, answer) {
            self.request(request);
        }
    }

    fn deploy(&mut self, request: UpdateRequest) -> UpdateAnswer {
        self.new_backup.take().expect("a new backup");
        if !self.request(request) {
            return UpdateAnswer::failed("the leader has not taken it".into());
        }
        let running = self.running();
        assert!(self.deployed.insert(running), "a digest is tried again");
        UpdateAnswer::Done
    }

    fn work(&mut self, work: UpdateWork) -> UpdateAnswer {
        match work {
            UpdateWork::Check { running, .. } => UpdateAnswer::Sighted(Sighting {
                tag: "app".into(),
                latest: self.published.clone(),
                is_newer: self.published != running,
                changed_volumes: Some(BTreeSet::new()),
                drawback: None,
                running,
            }),
            UpdateWork::BackUp => {
                self.new_backup = Some(self.running());
                UpdateAnswer::BackedUp(NewBackup::default())
            }
            UpdateWork::Fetch { .. } => UpdateAnswer::Done,
            UpdateWork::ReturnToPoint { .. } => panic!("users may have written"),
        }
    }

    fn schedule_backups(&mut self) {
        let set = NightlyRequest::Set(Schedule {
            destination: "/mnt/usb".into(),
            passphrase: "correct horse".into(),
            ..Schedule::default()
        });
        assert!(self.submit(Request::Nightly(Box::new(set))));
        let record: NightlyBackup = self.owner.state().record("").unwrap();
        let end = NightlyRequest::End {
            asked: record.asked,
            night: Night {
                stored: Some("1.1".into()),
                ..Night::default()
            },
        };
        assert!(self.submit(Request::Nightly(Box::new(end))));
    }
}

#[test]
fn an_update_ends_on_a_good_image_whichever_leader_fails() {
    let name = "an_update_ends_on_a_good_image_whichever_leader_fails";
    replay::run_seeds(name, 3, |seed| {
        let cluster = Cluster::with_params(Rng::new(seed), Params::plain(3, 1));
        let mut good = "ok-0".to_owned();
        let mut updater = Updater {
            owner: Owner { cluster },
            pace: Pace::default(),
            leadership: (0, 0),
            published: good.clone(),
            new_backup: None,

            deployed: BTreeSet::new(),
        };
        assert!(updater.owner.deploy(&project(&good)));
        updater.schedule_backups();
        updater.owner.cluster.run(30_000);
        for round in 1..=3 {
            updater.published = match updater.owner.cluster.rng.below(3) {
                0 => format!("crashing-after-{round}"),
                1 => format!("crashing-after-{}", 20 + round),
                _ => {
                    good = format!("ok-{round}");
                    good.clone()
                }
            };
            let faults = [(); 2].map(|()| updater.owner.cluster.rng.below(40));
            for number in 0..ROUND_MS / STEP_MS {
                if faults.contains(&number) {
                    let leader = updater.owner.leader();
                    updater.owner.cluster.kill_agent(leader);
                }
                updater.tick();
            }
            let history = updater.owner.history();
            assert_eq!(updater.running(), good, "{history:?}");
            let record: ProjectUpdates = updater.owner.state().record(PROJECT).unwrap();
            assert!(record.images["app"].tried.contains(&updater.published));
        }
    });
}
