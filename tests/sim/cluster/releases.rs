//! Deploys good, bad and invalid releases of a stack, with repeats, while leaders and nodes fail.
//!
//! - A refused or repeated deploy changes nothing.
//! - A good release is never rolled back.
//! - After a bad one, the stack returns to the last good release: its services, files, networks and
//!   running containers.
//! - The history stays bounded, and goes with the stack.

use super::operators::Subject;
use super::params::Params;
use super::{Cluster, Rng};
use crate::replay;
use skep_control::engine::Request;
use skep_control::state::State;
use skep_model::stack::*;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

const STACK: &str = "shop";
const RELEASES: u64 = 7;
/// Time allowed for a rollout and its rollback, in ms.
const ROLLOUT_TIMEOUT_MS: u64 = 600_000;
const POLL_MS: u64 = 500;

/// Makes a release with some of three services. A port moves among them.
fn random_release(rng: &mut Rng, number: u64) -> StackDeploy {
    let labels = Labels::from([(STACK_LABEL.into(), STACK.into())]);
    let mut release = StackDeploy {
        stack: STACK.into(),
        ..StackDeploy::default()
    };
    release.options.prune = true;
    release.options.rotate = true;
    let network = format!("net{}", rng.below(3));
    release.networks.push(NetworkSpec {
        name: network.clone(),
        labels: labels.clone(),
        ..NetworkSpec::default()
    });
    let file = format!("file{}", rng.below(2));
    for kind in [FileKind::Secret, FileKind::Config] {
        let data = vec![rng.below(3) as u8];
        let spec = FileSpec {
            name: file.clone(),
            labels: labels.clone(),
            data,
            templating: None,
        };
        release.files.push((kind, spec));
    }
    let left_out = rng.below(4);
    for index in (0..3).filter(|index| *index != left_out) {
        let mut spec = ServiceSpec {
            name: format!("shop_{index}"),
            labels: labels.clone(),
            ..ServiceSpec::default()
        };
        let replicas = Some(1 + rng.below(3));
        spec.mode.replicated = Some(ReplicatedService { replicas });
        spec.update_config = Some(UpdateConfig {
            parallelism: rng.below(3),
            failure_action: ["pause", "continue", "rollback"][rng.below(3) as usize].into(),
            order: ["start-first", "stop-first"][rng.below(2) as usize].into(),
            ..UpdateConfig::default()
        });
        spec.task_template.networks.push(NetworkAttachmentConfig {
            target: network.clone(),
            ..Default::default()
        });
        let container = &mut spec.task_template.container_spec;
        container.image = "ok".into();
        container.args = vec![number.to_string()];
        container.secrets.push(SecretReference {
            secret_name: file.clone(),
            ..Default::default()
        });
        container.configs.push(ConfigReference {
            config_name: file.clone(),
            ..Default::default()
        });
        release.services.push(spec);
    }
    let endpoint = &mut release.services[rng.below(2) as usize].endpoint_spec;
    endpoint.get_or_insert_default().ports.push(PortConfig {
        target_port: 80,
        published_port: 8000,
        ..PortConfig::default()
    });
    release
}

/// Breaks one service. Returns a part of the error that the history must show.
fn break_release(rng: &mut Rng, release: &mut StackDeploy) -> &'static str {
    let task = &mut release.services[rng.below(2) as usize].task_template;
    let (image, error) = match rng.below(5) {
        0 => {
            task.placement.get_or_insert_default().constraints = vec!["node.labels.a==b".into()];
            ("ok", "no suitable node")
        }
        1 | 2 => ("bad", "No such image"),
        _ => ("crashing", "non-zero exit"),
    };
    task.container_spec.image = image.into();
    error
}

pub(super) struct Owner {
    pub(super) cluster: Cluster,
}

impl Owner {
    pub(super) fn leader(&mut self) -> usize {
        for _ in 0..ROLLOUT_TIMEOUT_MS / POLL_MS {
            match self.cluster.leader() {
                Some(leader) => return leader,
                None => self.cluster.run(POLL_MS),
            }
        }
        panic!("no leader was elected");
    }

    pub(super) fn state(&mut self) -> &State {
        let leader = self.leader();
        self.cluster.view_of(leader).unwrap().state()
    }

    pub(super) fn history(&mut self) -> StackHistory {
        self.state().record(STACK).unwrap_or_default()
    }

    /// Returns whether the request was accepted.
    fn request(&mut self, request: StackRequest) -> bool {
        let leader = self.leader();
        let operation = Request::Stack(Box::new(request));
        let ticket = self.cluster.submit(leader, operation, Subject::Agent);
        self.cluster.run(POLL_MS);
        let response = self.cluster.operators.agent_responses.remove(&ticket);
        response.expect("the leader responds").is_ok()
    }

    pub(super) fn deploy(&mut self, release: &StackDeploy) -> bool {
        self.request(StackRequest::Deploy(Box::new(release.clone())))
    }

    fn roll_back(&mut self, revision: Option<u64>) {
        let stack = STACK.into();
        assert!(self.request(StackRequest::Rollback { stack, revision }));
    }

    /// Lets the rollout end. Returns whether a node failed meanwhile.
    fn settle(&mut self) -> bool {
        let delay = self.cluster.rng.below(12_000);
        let fault = self.cluster.rng.below(5);
        self.cluster.run(delay);
        let leader = self.leader();
        match fault {
            0 => self.cluster.power_off(leader),
            1 => self.cluster.kill_agent(leader),
            2 => self.cluster.power_off(3),
            _ => {}
        }
        let end = self.cluster.now + ROLLOUT_TIMEOUT_MS;
        while self.history().current().unwrap().status == RevisionStatus::Deploying
            || !self.cluster.nodes.iter().all(|node| node.is_on())
        {
            assert!(self.cluster.now < end, "no outcome: {:?}", self.history());
            self.cluster.run(POLL_MS);
        }
        self.cluster.run(20_000);
        fault < 3
    }

    fn assert_runs(&mut self, release: &StackDeploy) {
        let history = self.history();
        let state = self.state().clone();
        assert_eq!(
            history.current().unwrap().status,
            RevisionStatus::Deployed,
            "{history:?}"
        );
        assert!(history.revisions.len() <= 3, "{history:?}");
        assert_eq!(
            state.records::<StackContent>().count(),
            history.revisions.len()
        );
        assert_eq!(state.services().count(), release.services.len());
        assert_eq!(
            State::from_snapshot(&state.to_snapshot()).as_ref(),
            Ok(&state)
        );
        let mut expected = BTreeMap::new();
        for spec in &release.services {
            let service = state.service_named(&spec.name).unwrap();
            let task = &service.spec.task_template;
            let network = state.network(&task.networks[0].target.as_str().into());
            assert_eq!(network.unwrap().spec.name, release.networks[0].name);
            assert_eq!(service.ports.len(), spec.endpoint_spec.iter().len());
            for (used, (_, file)) in task.container_spec.files().zip(&release.files) {
                assert_eq!(state.file(&used.id.into()).unwrap().spec, *file);
            }
            let args = &spec.task_template.container_spec.args;
            expected.insert((&service.id, args), spec.mode.replicas());
        }
        let mut running = BTreeMap::new();
        for (_, it) in self
            .cluster
            .nodes
            .iter()
            .flat_map(|node| node.executor.running())
        {
            *running.entry((&it.service, &it.args)).or_insert(0) += 1;
        }
        assert_eq!(running, expected, "{history:?}");
    }

    fn deploy_invalid(&mut self, mut release: StackDeploy) {
        let last = release.services.last_mut().unwrap();
        match self.cluster.rng.below(3) {
            0 => last.task_template.networks[0].target = "missing".into(),
            1 => last.task_template.container_spec.secrets[0].secret_name = "missing".into(),
            _ => drop(last.labels.insert(STICKY_LABEL.into(), "maybe".into())),
        }
        let before = self.state().clone();
        assert!(!self.deploy(&release));
        assert_eq!(*self.state(), before);
    }

    fn deploy_good(&mut self, mut release: StackDeploy) {
        release.options.rollback_on_failure = true;
        assert!(self.deploy(&release));
        self.settle();
        self.assert_runs(&release);
        let before = self.history();
        assert!(self.deploy(&release));
        assert_eq!(self.history(), before);
    }

    /// Deploys a bad release once or twice. Returns whether it asked for the rollback.
    fn deploy_bad(&mut self, mut release: StackDeploy) -> bool {
        let error = break_release(&mut self.cluster.rng, &mut release);
        release.options.rollback_on_failure = self.cluster.rng.percent(60);
        let last_good = self.history().last_good;
        let mut numbers = BTreeSet::new();
        for _ in 0..=self.cluster.rng.below(2) {
            assert!(self.deploy(&release));
            if self.cluster.rng.percent(30) {
                // The repeat meets the rollout, or the rollback from it.
                let delay = self.cluster.rng.below(8_000);
                self.cluster.run(delay);
                assert!(self.deploy(&release));
            }
            let had_fault = self.settle();
            let history = self.history();
            let newest = history.revisions.last().unwrap();
            assert_eq!(newest.status, RevisionStatus::Failed, "{history:?}");
            assert!(had_fault || newest.message.contains(error), "{history:?}");
            assert_eq!(history.last_good, last_good);
            numbers.insert(newest.number);
        }
        assert_eq!(numbers.len(), 1, "a repeat added a revision");
        release.options.rollback_on_failure
    }

    fn remove_stack(&mut self) {
        let names = self.state().services().map(|it| it.spec.name.clone());
        for service in names.collect::<Vec<_>>() {
            let leader = self.leader();
            self.cluster
                .request(leader, Request::ServiceRemove { service }, Subject::Other)
                .unwrap();
        }
        self.cluster.run(5_000);
        assert_eq!(self.history(), StackHistory::default());
        assert_eq!(self.state().revision_specs().count(), 0);
    }
}

#[test]
fn a_release_is_one_unit() {
    replay::run_seeds("a_release_is_one_unit", 4, |seed| {
        let mut owner = Owner {
            cluster: Cluster::with_params(Rng::new(seed), Params::plain(3, 1)),
        };
        let mut good = random_release(&mut owner.cluster.rng, 0);
        owner.deploy_good(good.clone());
        for number in 1..RELEASES {
            let release = random_release(&mut owner.cluster.rng, number);
            owner.cluster.log(format!("release {number}"));
            let is_good = owner.cluster.rng.percent(30);
            let before = owner.history().last_good;
            if is_good {
                owner.deploy_good(release.clone());
            } else if owner.deploy_bad(release.clone()) {
                owner.assert_runs(&good);
                owner.deploy_invalid(release);
                continue;
            }
            if owner.cluster.rng.percent(40) {
                let revision = before.filter(|_| owner.cluster.rng.percent(50));
                owner.roll_back(revision);
                owner.settle();
                owner.assert_runs(&good);
            } else if is_good {
                good = release;
            }
        }
        owner.remove_stack();
    });
}
