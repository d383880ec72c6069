//! Publishes good and bad images to a project that updates itself, while its leaders fail.
//!
//! - No digest is deployed twice.
//! - The data goes back only in isolation, and any leader finishes that.
//! - The project ends on the last good image.

use super::operators::Subject;
use super::params::Params;
use super::releases::Owner;
use super::{Cluster, Rng};
use crate::replay;
use skep_control::engine::{Input, Request};
use skep_control::updates::{Pace, StepKind};

use skep_model::replication::{
    CopyReports, LocalPoint, OrderProgress, PointOrder, PointSource, RestoreRequest, StorageNotes,
};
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

/// Stands in for the leader's agent, the registry and the disks.
struct Updater {
    owner: Owner,
    pace: Pace,
    /// The leader that `pace` belongs to, by its number and its term.
    leadership: (usize, u64),
    published: String,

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
        self.copy_data();
        let leader = self.owner.leader();
        self.owner.cluster.take_restore_step(leader);
        let cluster = &self.owner.cluster;
        let view = cluster.view_of(leader).unwrap();
        let leadership = (leader, view.log_position().term);
        if std::mem::replace(&mut self.leadership, leadership) != leadership {
            self.pace = Pace::default();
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
        if !self.request(request) {
            return UpdateAnswer::failed("the leader has not taken it".into());
        }
        let running = self.running();
        let record: ProjectUpdates = self.owner.state().record(PROJECT).unwrap();
        assert!(
            self.deployed.insert(running),
            "a digest is tried again: {record:?}"
        );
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

            UpdateWork::Fetch { .. } => UpdateAnswer::Done,
            UpdateWork::ReturnToPoint { revision, point } => self.return_to_point(revision, point),
        }
    }

    /// Does each node's part in the orders for local points.
    fn copy_data(&mut self) {
        let cluster = &mut self.owner.cluster;
        for n in 0..cluster.nodes.len() {
            let Some(view) = cluster.view_of(n) else {
                continue;
            };
            let orders = view.node_records_of::<PointOrder>().into_values();
            let done = orders.map(|order| OrderProgress {
                order: order.id,
                stage: order.stage,
                ..OrderProgress::default()
            });
            let notes = StorageNotes {
                local_points: done.collect(),
                ..StorageNotes::default()
            };
            cluster.input(n, Input::Notes(notes));
            cluster.input(n, Input::Copies(CopyReports::new()));
        }
    }

    fn return_to_point(&mut self, revision: u64, point: String) -> UpdateAnswer {
        let state = self.owner.state();
        let record: ProjectUpdates = state.record(PROJECT).unwrap();
        assert!(record.isolation.is_some(), "users may have written");
        let local: LocalPoint = state.record(PROJECT).unwrap();
        let holder = local.places.into_keys().next().unwrap();
        let (step, _) = skep_control::stack::rollback_step(state, PROJECT, Some(revision)).unwrap();
        let request = RestoreRequest {
            sources: [("shop_data".to_owned(), PointSource { point, holder })].into(),
            rollback: Some(step),
            keeps_files: true,
        };
        if self.submit(Request::RestorePoints(request)) {
            return UpdateAnswer::Done;
        }
        UpdateAnswer::failed("the leader has not taken it".into())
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

            deployed: BTreeSet::new(),
        };
        assert!(updater.owner.deploy(&project(&good)));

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
            let tried = &record.images["app"].tried;
            assert!(tried.contains(&updater.published), "{record:?}");
        }
    });
}
