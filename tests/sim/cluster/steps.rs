//! Fails releases of a project with a migration, while the leader changes.
//!
//! - Each release's step runs once, and no other service's failure ends it.
//! - Nothing starts on a step that has failed, and its changed dependant stays stopped.
//! - The leader takes back neither a step that has started nor its dependant, but all the rest.

use super::params::Params;
use super::releases::Owner;
use super::{Cluster, Rng};
use crate::executor::Phase;
use crate::replay;
use skep_model::stack::{RevisionStatus, StackDeploy};
use skep_model::*;
use std::collections::BTreeMap;

const POLL_MS: u64 = 100;
/// Time allowed for a verdict, or for the rollback after it, in ms.
const TIMEOUT_MS: u64 = 120_000;
/// The only worker. It runs all containers, so that the loss of a leader ends none.
const WORKER: usize = 3;

/// Returns a project whose containers have their service's name and `number` as their argument.
fn release(number: u64, step_image: &str, worker_image: &str) -> StackDeploy {
    let mut release = StackDeploy {
        stack: "shop".into(),
        ..StackDeploy::default()
    };
    release.options.rollback_on_failure = true;
    release.options.keeps_steps = true;
    for (name, image, awaited, restart) in [
        ("migrate", step_image, "", RestartCondition::None),
        ("web", "ok", "migrate:completed", RestartCondition::Any),
        ("worker", worker_image, "", RestartCondition::Any),
    ] {
        let mut spec = ServiceSpec {
            name: format!("shop_{name}"),
            labels: Labels::from([
                (STACK_LABEL.into(), "shop".into()),
                (COMPOSE_LABEL.into(), "true".into()),
                (DEPENDS_LABEL.into(), awaited.into()),
            ]),
            ..ServiceSpec::default()
        };
        let task = &mut spec.task_template;
        task.container_spec.image = image.into();
        task.container_spec.args = vec![format!("{name}{number}")];
        task.restart_policy.get_or_insert_default().condition = Some(restart);
        task.placement.get_or_insert_default().constraints = vec!["node.role==worker".into()];
        release.services.push(spec);
    }
    release
}

struct Witness {
    owner: Owner,
    /// The argument of each container that has started.
    started: BTreeMap<TaskId, String>,
}

impl Witness {
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / POLL_MS {
            self.owner.cluster.run(POLL_MS);
            for (task, container) in &self.owner.cluster.nodes[WORKER].executor.containers {
                if container.phase != Phase::Prepared {
                    self.started.insert(task.clone(), container.args.concat());
                }
            }
        }
    }

    /// Runs until the current revision has this status, and exactly these containers run.
    fn settle(&mut self, status: RevisionStatus, expected: &[&str]) {
        for _ in 0..TIMEOUT_MS / 1_000 {
            self.run(1_000);
            let current = self.owner.history().current().map(|current| current.status);
            let containers = self.owner.cluster.nodes[WORKER].executor.running();
            let mut running: Vec<_> = containers
                .map(|(_, container)| container.args.concat())
                .collect();
            running.sort();
            if current == Some(status) && running == expected {
                return;
            }
        }
        panic!("{expected:?} do not run: {:?}", self.owner.history());
    }

    fn starts_of(&self, argument: &str) -> usize {
        let arguments = self.started.values();
        arguments.filter(|started| *started == argument).count()
    }
}

#[test]
fn a_step_runs_once_and_the_leader_does_not_undo_it() {
    replay::run_seeds(
        "a_step_runs_once_and_the_leader_does_not_undo_it",
        2,
        |seed| {
            let cluster = Cluster::with_params(Rng::new(seed), Params::plain(3, 1));
            let mut witness = Witness {
                owner: Owner { cluster },
                started: BTreeMap::new(),
            };
            assert!(witness.owner.deploy(&release(1, "batch", "ok")));
            witness.settle(RevisionStatus::Deployed, &["web1", "worker1"]);

            assert!(witness.owner.deploy(&release(2, "batch", "crashing")));
            let delay_ms = witness.owner.cluster.rng.below(8_000);
            witness.run(delay_ms);
            let leader = witness.owner.leader();
            witness.owner.cluster.isolate(leader);
            witness.run(4_000);
            witness.owner.cluster.heal();
            witness.settle(RevisionStatus::Failed, &["web2", "worker1"]);

            assert!(witness.owner.deploy(&release(3, "crashing", "ok")));
            witness.settle(RevisionStatus::Failed, &["worker1"]);
            witness.run(5_000);

            for argument in ["migrate1", "migrate2", "migrate3", "web1", "web2"] {
                assert_eq!(witness.starts_of(argument), 1, "{argument}");
            }
            assert_eq!(witness.starts_of("web3"), 0);
        },
    );
}
