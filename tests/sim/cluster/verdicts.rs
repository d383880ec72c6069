//! Checks the leader's verdict on a release against what the release does, while links and nodes fail.
//!
//! - A good release never fails, however long a node lacks its link or its image.
//! - A crash loop that begins in a release's first ten minutes fails it, and it is rolled back.
//! - A release that has failed is never the target of a rollback.
//! - The conditions agree: no crash loop is reported for long while the revision counts as deployed.

use super::params::Params;
use super::releases::Owner;
use super::{Cluster, Rng};
use crate::replay;
use skep_control::health::Monitor;
use skep_model::health::Kind;
use skep_model::stack::{RevisionStatus, StackDeploy};
use skep_model::{Labels, STACK_LABEL, ServiceMode, ServiceSpec, UpdateConfig};

const STEP_MS: u64 = 1_000;
/// How long the alert may be ahead of the verdict, in ms.
const DISAGREEMENT_MS: u64 = 180_000;
const WORKER: usize = 3;

fn release(rng: &mut Rng, image: &str, number: u64) -> StackDeploy {
    let mut spec = ServiceSpec {
        name: "shop_web".into(),
        labels: Labels::from([(STACK_LABEL.into(), "shop".into())]),
        mode: serde_json::from_str::<ServiceMode>(r#"{"Global": {}}"#).unwrap(),
        ..ServiceSpec::default()
    };
    spec.update_config = Some(UpdateConfig {
        parallelism: rng.below(3),
        failure_action: ["pause", "rollback"][rng.below(2) as usize].into(),
        order: ["start-first", "stop-first"][rng.below(2) as usize].into(),
        ..UpdateConfig::default()
    });
    spec.task_template.container_spec.image = image.into();
    spec.task_template.container_spec.args = vec![number.to_string()];
    let mut release = StackDeploy {
        stack: "shop".into(),
        services: vec![spec],
        ..StackDeploy::default()
    };
    release.options.rollback_on_failure = true;
    release
}

struct Judge {
    owner: Owner,
    monitor: Monitor,
    disagrees_since: Option<u64>,
}

impl Judge {
    /// Runs the swarm, and checks the invariants each second.
    fn run(&mut self, ms: u64, may_fail: bool) {
        for _ in 0..ms / STEP_MS {
            self.owner.cluster.run(STEP_MS);
            let history = self.owner.history();
            let current = history.current().unwrap();
            let has_failed = current.status == RevisionStatus::Failed;
            assert!(
                may_fail || !has_failed && history.rollout.rolled_back_from.is_none(),
                "{history:?}"
            );
            let target = history
                .last_good
                .and_then(|number| history.revision(number));
            assert!(
                target.is_none_or(|target| target.status != RevisionStatus::Failed),
                "{history:?}"
            );
            let leader = self.owner.leader();
            let cluster = &self.owner.cluster;
            let view = cluster.view_of(leader).unwrap();
            self.monitor
                .assess(cluster.nodes[leader].clock(cluster.now), view, &[]);
            let has_loop = [self.monitor.conditions(), self.monitor.effects()]
                .concat()
                .iter()
                .any(|condition| condition.kind == Kind::CrashLoop);
            assert!(may_fail || !has_loop, "{history:?}");
            let disagrees = has_loop && current.status == RevisionStatus::Deployed;
            self.disagrees_since = disagrees.then(|| self.disagrees_since.unwrap_or(cluster.now));
            assert!(
                self.disagrees_since
                    .is_none_or(|since| cluster.now - since < DISAGREEMENT_MS),
                "{history:?}"
            );
        }
    }

    fn deploy(&mut self, image: &str, number: u64) {
        let release = release(&mut self.owner.cluster.rng, image, number);
        assert!(self.owner.deploy(&release));
    }

    /// Asserts that every node runs this release, and that the leader knows.
    fn assert_runs(&mut self, number: u64) {
        let history = self.owner.history();
        assert_eq!(
            history.current().unwrap().status,
            RevisionStatus::Deployed,
            "{history:?}"
        );
        for node in &self.owner.cluster.nodes {
            let running: Vec<_> = node
                .executor
                .running()
                .map(|(_, container)| container.args.concat())
                .collect();
            assert_eq!(running, [number.to_string()], "{history:?}");
        }
    }
}

#[test]
fn a_release_is_judged_by_its_own_attempts() {
    replay::run_seeds("a_release_is_judged_by_its_own_attempts", 3, |seed| {
        let cluster = Cluster::with_params(Rng::new(seed), Params::plain(3, 1));
        let mut judge = Judge {
            owner: Owner { cluster },
            monitor: Monitor::default(),
            disagrees_since: None,
        };
        judge.deploy("ok", 1);
        judge.run(30_000, false);

        // The worker's link is too poor for the image, and then gone.
        judge.owner.cluster.nodes[WORKER].executor.lacks_images = true;
        judge.deploy("ok", 2);
        let poor_ms = judge.owner.cluster.rng.below(120_000);
        judge.run(poor_ms, false);
        judge.owner.cluster.isolate(WORKER);
        let gone_ms = judge.owner.cluster.rng.below(120_000);
        judge.run(gone_ms, false);
        judge.owner.cluster.heal();
        judge.run(20_000, false);
        judge.owner.cluster.nodes[WORKER].executor.lacks_images = false;
        judge.run(120_000, false);
        judge.assert_runs(2);

        let seconds = 10 + judge.owner.cluster.rng.below(50);
        judge.deploy(&format!("crashing-after-{seconds}"), 3);
        if judge.owner.cluster.rng.percent(50) {
            // The next bad release meets this one before it has failed.
            judge.run(seconds * 1_000, true);
            judge.deploy("crashing", 4);
        }
        judge.run(600_000, true);
        judge.assert_runs(2);
    });
}
