//! Tests that workers get no access by default, and what they keep in a fleet that 0.5.0 left open.

use super::net::{SimNetwork, id};
use super::restore::{backup_of, restore_on, update_service};
use super::*;
use crate::gossip::{Condition, Images, Load};
use crate::state::Change;

impl SimNetwork {
    fn set_worker_access(&mut self, access: WorkerAccess) {
        let leader = self.leader();
        let cluster = self.node(leader).engine.view().cluster().unwrap().clone();
        let label = (WORKER_ACCESS_LABEL.to_owned(), access.as_str().to_owned());
        self.request(swarm_update(&cluster, |spec| spec.labels.extend([label])))
            .unwrap();
        self.run(2_000);
    }

    /// Returns a fleet as 0.5.0 has left it. The nodes `on_trial` may still fall back to that version,
    /// and a restart ends a node's trial.
    fn open(managers: usize, workers: usize, on_trial: &[usize]) -> Self {
        let mut net = Self::cluster(managers, workers);
        for number in on_trial {
            let node = net.node(*number);
            node.engine.begin_trial(crate::state::VERSION);
            node.input(Input::Describe(description()));
        }
        net.run(2_000);
        let leader = net.leader();
        let node = net.node(leader);
        let mut cluster = node.engine.view().cluster().unwrap().clone();
        cluster.spec.labels.clear();
        let changes = vec![Change::PutCluster(Box::new(cluster))];
        let at = Moment {
            now: node.now,
            wall: WallTime(1),
        };
        let mut effects = Effects::default();
        node.engine.propose(at, changes, None, &mut effects);
        node.apply_effects(effects);
        node.input(Input::Wake);
        net.run(2_000);
        net
    }

    fn pass_trial(&mut self, number: usize) {
        self.restart(number);
        self.run(10_000);
    }

    /// Asserts what each running node allows workers.
    #[track_caller]
    fn assert_access(&mut self, expected: WorkerAccess) {
        for number in self.powered_on() {
            let access = self.node(number).engine.view().worker_access();
            assert_eq!(access, expected, "n{number}");
        }
    }

    /// Returns the workers to which each running node shows its containers.
    #[track_caller]
    fn viewers(&mut self) -> Vec<usize> {
        let all: Vec<usize> = (1..=self.tasks_per_node().len()).collect();
        let mut answers = BTreeSet::new();
        for number in self.powered_on() {
            let view = self.node(number).engine.view();
            let viewers = all.iter().copied().filter(|it| view.keeps_view(&id(*it)));
            answers.insert(viewers.collect::<Vec<_>>());
        }
        assert_eq!(answers.len(), 1, "the nodes disagree: {answers:?}");
        answers.pop_first().unwrap()
    }

    fn tell_images(&mut self, number: usize, prefixes: &[u64]) {
        self.node(number).input(Input::Condition(Condition {
            load: Load { cpu: 1, memory: 4 },
            images: Images::of(prefixes.iter().copied()),
            ..Condition::default()
        }));
        self.run(3_000);
    }

    fn counts_image(&mut self, worker: usize, prefix: u64) -> bool {
        let leader = self.leader();
        let state = &self.node(leader).engine.state;
        state.counts_kept_image(&id(worker), &format!("sha256:{prefix}"), prefix)
    }

    fn set_availability(&mut self, number: usize, availability: Availability) {
        let mut node = self.stored_node(number);
        node.spec.availability = availability;
        self.request(Request::NodeUpdate {
            node: id(number).to_string(),
            version: node.meta.version.index,
            spec: Box::new(node.spec),
        })
        .unwrap();
        self.run(1_000);
    }

    /// Creates a service on the worker `n2` of an open fleet with one manager and two workers.
    fn create_on_worker(&mut self, name: &str, change: fn(&mut ServiceSpec)) {
        for other in [1, 3] {
            self.set_availability(other, Availability::Pause);
        }
        self.create_with(name, 1, change);
        self.run(3_000);
        for other in [1, 3] {
            self.set_availability(other, Availability::Active);
        }
    }
}

fn member(spec: &mut ServiceSpec) {
    spec.labels.insert(STACK_LABEL.into(), "edge".into());
    spec.labels.insert(COMPOSE_LABEL.into(), "true".into());
}

/// Makes a service the proxy of the project `edge`.
fn proxy(spec: &mut ServiceSpec) {
    member(spec);
    spec.task_template.container_spec.mounts.push(Mount {
        kind: "bind".into(),
        source: "/var/run/docker.sock".into(),
        target: "/var/run/docker.sock".into(),
        ..Mount::default()
    });
}

fn proxy_with_data(spec: &mut ServiceSpec) {
    proxy(spec);
    spec.task_template.container_spec.mounts.push(Mount {
        kind: "volume".into(),
        source: "edge_certificates".into(),
        target: "/data".into(),
        ..Mount::default()
    });
}

fn change_environment(spec: &mut ServiceSpec) {
    let env = &mut spec.task_template.container_spec.env;
    env.push("LEVEL=debug".into());
}

#[test]
fn a_new_fleet_restricts_its_workers_in_a_way_that_0_5_0_reads() {
    let mut net = SimNetwork::cluster(1, 1);
    net.assert_access(WorkerAccess::None);
    let labels = &net.node(1).engine.view().cluster().unwrap().spec.labels;
    assert_eq!(labels[WORKER_ACCESS_LABEL], "none");
}

#[test]
fn an_open_fleet_closes_once_its_last_manager_has_passed_its_trial() {
    for last in 1..=3 {
        let mut net = SimNetwork::open(3, 1, &[1, 2, 3, 4]);
        for number in (1..=3).filter(|number| *number != last) {
            net.pass_trial(number);
            net.assert_access(WorkerAccess::Full);
        }
        net.pass_trial(last);
        net.assert_access(WorkerAccess::None);
    }
}

#[test]
fn the_owners_choice_outlasts_a_new_leader_and_a_restore() {
    let mut net = SimNetwork::open(1, 1, &[1]);
    net.set_worker_access(WorkerAccess::Full);
    net.pass_trial(1);
    net.assert_access(WorkerAccess::Full);
    let backup = backup_of(net.node(1));
    net.power_off(1);
    net.restore(9, restore_on(9, &backup));
    net.run(5_000);
    net.assert_access(WorkerAccess::Full);
}

#[test]
fn the_backup_of_an_open_fleet_is_restored_closed() {
    let mut net = SimNetwork::open(1, 2, &[1]);
    net.create_on_worker("edge_proxy", proxy);
    let backup = backup_of(net.node(1));
    let random = &mut skep_model::random::Random::new([0; 32]);
    let restored = restore_on(9, &backup).into_state(&description(), WallTime(1), random);
    assert!(restored.unwrap().0.restricts_workers());
    net.power_off(1);
    net.restore(9, restore_on(9, &backup));
    net.run(10_000);
    net.assert_access(WorkerAccess::None);
    assert!(net.node(3).engine.view().keeps_view(&id(2)));
}

#[test]
fn only_the_images_that_a_worker_had_go_on_counting() {
    let mut net = SimNetwork::open(1, 3, &[1]);
    net.tell_images(2, &[7]);
    net.tell_images(3, &[]);
    net.power_off(4);
    net.pass_trial(1);
    net.assert_access(WorkerAccess::None);
    net.tell_images(2, &[7, 8]);
    net.tell_images(3, &[7]);
    assert!(net.counts_image(2, 7));
    assert!(!net.counts_image(2, 8) && !net.counts_image(3, 7));

    // This one was off.
    net.power_on(4);
    net.run(10_000);
    net.tell_images(4, &[5]);
    net.tell_images(4, &[5, 6]);
    assert!(net.counts_image(4, 5) && !net.counts_image(4, 6));
}

#[test]
fn a_service_with_the_socket_and_its_project_run_on_a_manager() {
    let mut net = SimNetwork::cluster(1, 2);
    net.create("busy", 1);
    net.run(3_000);
    assert_eq!(net.tasks_per_node(), [1, 0, 0]);
    net.create_with("edge_proxy", 1, proxy);
    net.create_with("edge_web", 1, member);
    net.create_with("of_a_stack", 2, |spec| {
        proxy(spec);
        spec.labels.clear();
    });
    net.run(3_000);
    assert_eq!(net.tasks_per_node(), [5, 0, 0]);
    assert!(net.viewers().is_empty());
}

#[test]
fn a_global_or_constrained_service_with_the_socket_runs_on_workers_without_a_view() {
    let mut net = SimNetwork::cluster(1, 1);
    net.create_with("edge_logs", 1, |spec| {
        proxy(spec);
        spec.mode = serde_json::from_str(r#"{"Global": {}}"#).unwrap();
    });
    net.create_with("edge_proxy", 1, |spec| {
        proxy(spec);
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints = vec!["node.role==worker".into()];
    });
    net.run(3_000);
    assert_eq!(net.tasks_per_node(), [1, 2]);
    assert!(net.viewers().is_empty());
}

#[test]
fn without_a_manager_that_fits_it_waits_and_says_why() {
    let mut net = SimNetwork::cluster(1, 1);
    net.set_availability(1, Availability::Drain);
    net.create_with("edge_proxy", 1, proxy);
    net.run(3_000);
    assert_eq!(net.tasks_per_node(), [0, 0]);
    let unplaced = net.node(1).engine.manager.as_ref().unwrap().unplaced();
    let reasons = format!("{unplaced:?}");
    assert!(reasons.contains("--worker-access full"), "{reasons}");
    net.set_worker_access(WorkerAccess::Full);
    assert_eq!(net.tasks_per_node(), [0, 1]);
}

#[test]
fn a_proxy_on_a_worker_keeps_its_view_until_a_deploy_moves_it() {
    let mut net = SimNetwork::open(1, 2, &[1]);
    net.create_on_worker("edge_proxy", proxy);
    net.create_on_worker("edge_web", member);
    let tasks = net.running_on(2);
    net.pass_trial(1);
    net.assert_access(WorkerAccess::None);
    assert_eq!((net.running_on(2), net.viewers()), (tasks, vec![2]));

    update_service(&mut net, "edge_proxy", |spec| spec.task_template.restart());
    assert_eq!(net.tasks_per_node(), [0, 2, 0]);
    // A worker remembers it without a leader.
    net.power_off(1);
    net.restart(3);
    assert_eq!(net.viewers(), [2]);
    net.power_on(1);
    net.run(20_000);
    assert_eq!(
        (net.tasks_per_node(), net.viewers()),
        (vec![0, 2, 0], vec![2])
    );

    update_service(&mut net, "edge_proxy", change_environment);
    assert_eq!(
        (net.tasks_per_node(), net.viewers()),
        (vec![1, 1, 0], vec![])
    );
}

#[test]
fn a_proxy_stays_with_its_data_and_keeps_its_view() {
    let mut net = SimNetwork::open(1, 2, &[1]);
    net.create_on_worker("edge_proxy", proxy_with_data);
    net.pass_trial(1);
    let before = net.running_on(2);
    update_service(&mut net, "edge_proxy", change_environment);
    assert_ne!(net.running_on(2), before);
    assert_eq!(
        (net.tasks_per_node(), net.viewers()),
        (vec![0, 1, 0], vec![2])
    );
}

#[test]
fn a_view_makes_the_leader_wait_for_the_workers_that_must_grant_it() {
    let mut net = SimNetwork::open(1, 2, &[1, 2, 3]);
    net.create_on_worker("edge_proxy", proxy);
    net.pass_trial(1);
    net.assert_access(WorkerAccess::Full);
    net.pass_trial(3);
    net.assert_access(WorkerAccess::None);
    assert_eq!(net.viewers(), [2]);
}

#[test]
fn a_demotion_leaves_the_view_and_an_owners_restriction_does_not() {
    let mut net = SimNetwork::cluster(3, 0);
    net.create_with("edge_proxy", 1, proxy);
    net.run(3_000);
    let home = (1..=3).find(|number| net.tasks_on(*number) == 1).unwrap();
    net.change_role(home, NodeRole::Worker).unwrap();
    net.run(15_000);
    assert_eq!((net.tasks_on(home), net.viewers()), (1, vec![home]));

    let mut net = SimNetwork::open(1, 2, &[1]);
    net.create_on_worker("edge_proxy", proxy);
    net.set_worker_access(WorkerAccess::None);
    net.pass_trial(1);
    assert_eq!((net.tasks_on(2), net.viewers()), (1, Vec::new()));
}
