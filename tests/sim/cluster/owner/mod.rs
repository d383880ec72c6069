//! Runs a small shop whose operators make mistakes, on boards that fail.
//!
//! Operators deploy releases that are missing, crash or fit nowhere, repeat commands, and drain,
//! scale, remove or roll back in the middle of an update. Boards are off, late, cut off or
//! read-only, and ports and addresses are scarce. A release is told by its arguments: the
//! service's name and a number.

mod promises;

pub(crate) use promises::Promises;

use super::operators::Subject;
use super::params::Params;
use super::{Cluster, Rng};
use crate::replay;
use crate::single_node::random_spec;
use promises::{VOLUME_USERS, expect};
use skep_control::engine::{Input, Request};
use skep_model::*;

const SERVICES: [&str; 5] = ["db", "backup", "web", "agent", "migrate"];
/// Number of commands and faults in a run.
const ACTIONS: u64 = 40;
/// Bounds the operators' retries, each of which looks its service up.
const LOOKUPS_MAX: u64 = 2_000;
/// Time for a good release to reach every task, in ms.
const ROLLOUT_MS: u64 = 180_000;

fn shop_spec(name: &str, rng: &mut Rng) -> ServiceSpec {
    let mut spec = random_spec(name, 1, "ok", rng);
    let config = spec.update_config.get_or_insert_default();
    config.monitor = 3 * SECOND;
    config.failure_action = ["pause", "pause", "rollback"][rng.below(3) as usize].into();
    let task = &mut spec.task_template;
    task.container_spec.args = vec![name.into(), "0".into()];
    if VOLUME_USERS.contains(&name) {
        config.order = "stop-first".into();
        task.container_spec.mounts.push(Mount {
            kind: "volume".into(),
            source: "data".into(),
            target: "/data".into(),
            ..Mount::default()
        });
    }
    match (name, rng.below(4)) {
        ("web", 0) => task.placement.get_or_insert_default().max_replicas = 1,
        ("web", 1) => task.networks.push(NetworkAttachmentConfig {
            target: "small".into(),
            ..NetworkAttachmentConfig::default()
        }),
        ("web", 2) | ("agent" | "db", 0) => {
            spec.endpoint_spec
                .get_or_insert_default()
                .ports
                .push(PortConfig {
                    target_port: 80,
                    published_port: 8000 + name.len() as u32,
                    publish_mode: "host".into(),
                    ..PortConfig::default()
                })
        }
        _ => {}
    }
    match name {
        "web" => spec.set_replicas(4),
        "agent" => {
            spec.mode.replicated = None;
            spec.mode.global = Some(Empty {});
        }
        "migrate" => {
            spec.task_template.container_spec.image = "batch".into();
            spec.mode.replicated = None;
            spec.update_config = None;
            spec.mode.replicated_job = Some(ReplicatedJob::default());
        }
        _ => {}
    }
    spec
}

/// A swarm of four nodes that runs the shop. At most one node has a fault at a time.
struct Shop {
    cluster: Cluster,
    releases: u64,
    lookups: u64,
    faulty: Option<usize>,
}

impl Shop {
    fn open(seed: u64) -> Self {
        let managers = [3, 1][seed as usize / 2 % 2];
        let mut cluster =
            Cluster::with_params(Rng::new(seed), Params::plain(managers, 4 - managers));
        let leader = cluster.wait_for_leader();
        let is_sticky = seed % 2 == 1;
        cluster.promises.get_or_insert_default().is_sticky = is_sticky;
        cluster.change_swarm(leader, false, |spec| {
            spec.labels
                .insert(STICKY_LABEL.into(), is_sticky.to_string());
        });
        let mut shop = Self {
            cluster,
            releases: 0,
            lookups: 0,
            faulty: None,
        };
        let mut small = NetworkSpec {
            name: "small".into(),
            driver: "overlay".into(),
            ..NetworkSpec::default()
        };
        small.ipam.config.push(IpamConfig {
            subnet: "10.9.0.0/29".into(),
            ..IpamConfig::default()
        });
        assert!(shop.send(Request::NetworkCreate(Box::new(small))));
        for name in SERVICES {
            let spec = shop_spec(name, &mut shop.cluster.rng);
            assert!(shop.send(Request::ServiceCreate(Box::new(spec))), "{name}");
        }
        shop.cluster.run(10_000);
        shop
    }

    fn send(&mut self, request: Request) -> bool {
        let leader = self.cluster.wait_for_leader();
        self.cluster
            .request(leader, request, Subject::Other)
            .is_some()
    }

    fn service(&mut self, name: &str) -> Option<Service> {
        self.lookups += 1;
        assert!(
            self.lookups < LOOKUPS_MAX,
            "a command for {name} keeps failing"
        );
        let leader = self.cluster.wait_for_leader();
        self.cluster
            .view_of(leader)?
            .state()
            .service_named(name)
            .cloned()
    }

    fn update(
        &mut self,
        name: &str,
        rollback: bool,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> bool {
        let Some(mut service) = self.service(name) else {
            return false;
        };
        change(&mut service.spec);
        let container = &service.spec.task_template.container_spec;
        let replicas = service.spec.mode.replicas();
        let args = &container.args;
        let image = &container.image;
        self.cluster.log(format!(
            "update to {replicas} of {args:?} {image}, rollback: {rollback}"
        ));
        self.send(Request::ServiceUpdate {
            service: name.into(),
            version: service.meta.version.index,
            spec: Box::new(service.spec),
            rollback,
        })
    }

    /// Deploys a new release. The image `nowhere` comes with a constraint that no node meets.
    fn release(&mut self, name: &str, image: &str) -> bool {
        self.releases += 1;
        let args = vec![name.to_owned(), self.releases.to_string()];
        self.update(name, false, |spec| {
            let task = &mut spec.task_template;
            task.container_spec.image = image.into();
            task.container_spec.args = args;
            let constraint = (image == "nowhere").then(|| "node.hostname==typo".to_owned());
            task.placement.get_or_insert_default().constraints = Vec::from_iter(constraint);
        })
    }

    fn repeat(&mut self, name: &str) {
        let before = self.service(name);
        self.update(name, false, |_| {});
        if let Some((before, after)) = before.zip(self.service(name)) {
            let is_rolled_back = before.spec != after.spec;
            let is_same = (before.previous_spec, before.job) == (after.previous_spec, after.job);
            expect(
                is_same || is_rolled_back,
                "a repeated command changes nothing",
                name,
            );
        }
    }

    fn recreate(&mut self, name: &str) {
        // A removal that timed out may still commit, so wait until one has.
        while self.service(name).is_some() {
            self.send(Request::ServiceRemove {
                service: name.into(),
            });
        }
        let spec = shop_spec(name, &mut self.cluster.rng);
        while self.service(name).is_none() {
            self.send(Request::ServiceCreate(Box::new(spec.clone())));
        }
    }

    fn act(&mut self) {
        let rng = &mut self.cluster.rng;
        let name = ["db", "backup", "web", "web", "web", "agent"][rng.below(6) as usize];
        let images = ["ok", "large", "bad", "crashing", "crashing", "nowhere"];
        // A constraint that no node meets is how a global service is switched off.
        let image = images[rng.below(if name == "agent" { 5 } else { 6 }) as usize];
        let replicas = 2 + rng.below(3);
        match rng.below(16) {
            0..=4 => drop(self.release(name, image)),
            5 | 6 => self.repeat(name),
            7 => self.repeat("migrate"),
            8 => drop(self.update(name, true, |_| {})),
            9 => drop(self.update("web", false, |spec| spec.set_replicas(replicas))),
            10 => self.recreate(name),
            11 => {
                self.release("migrate", "batch");
                self.cluster.run(1_000);
                self.change_fault();
            }
            _ => self.change_fault(),
        }
    }

    /// Ends the current fault, or else begins one.
    fn change_fault(&mut self) {
        if self.faulty.is_some() {
            return self.end_fault();
        }
        let cluster = &mut self.cluster;
        let first = u64::from(cluster.params.managers == 1);
        let n = (first + cluster.rng.below(4 - first)) as usize;
        self.faulty = Some(n);
        match cluster.rng.below(4) {
            0 => {
                cluster.check_promises(|promises, it| {
                    promises.absent_at.insert(n, it.now);
                });
                let leader = cluster.wait_for_leader();
                cluster.set_availability(leader, n, Availability::Drain);
            }
            1 => {
                cluster.log(format!("the disk of {n} turns read-only"));
                cluster.nodes[n].executor.is_read_only = true;
                cluster.input(n, Input::DiskError(Some("read-only file system".into())));
            }
            2 => {
                let length = 5_000 + cluster.rng.below(20_000);
                cluster.check_promises(|promises, it| {
                    promises.absent_at.insert(n, it.now + length);
                });
                cluster.isolate(n);
                cluster.run(length);
                cluster.heal();
            }
            _ => {
                cluster.nodes[n].is_kept_off = true;
                cluster.power_off(n);
            }
        }
    }

    fn end_fault(&mut self) {
        let Some(n) = self.faulty.take() else { return };
        let cluster = &mut self.cluster;
        if cluster.nodes[n].executor.is_read_only {
            cluster.power_off(n);
            cluster.run(1_000);
        }
        cluster.nodes[n].is_kept_off = false;
        cluster.start(n);
        cluster.run(5_000);
        loop {
            let leader = cluster.wait_for_leader();
            if cluster.set_availability(leader, n, Availability::Active) {
                return;
            }
            cluster.run(500);
        }
    }

    /// Returns the node and the release of each running container of a service.
    fn running(&self, name: &str) -> Vec<(usize, String)> {
        let nodes = self.cluster.nodes.iter().enumerate();
        let all = nodes.flat_map(|(n, node)| node.executor.running().map(move |(_, it)| (n, it)));
        let own = all.filter(|(_, it)| it.args[0] == name);
        own.map(|(n, it)| (n, it.args[1].clone())).collect()
    }

    /// Deploys a good release, and waits until it runs `count` times and alone, apart from what
    /// runs on the faulty node.
    fn roll_out(&mut self, name: &str, count: usize) {
        while !self.release(name, "ok") {
            self.cluster.run(500);
        }
        let end = self.cluster.now + ROLLOUT_MS;
        let release = self.releases.to_string();
        let is_done = |shop: &Self| {
            let mut running = shop.running(name);
            running.retain(|(n, _)| Some(*n) != shop.faulty);
            running.len() >= count && running.iter().all(|(_, it)| *it == release)
        };
        while !is_done(self) && self.cluster.now < end {
            self.cluster.run(1_000);
        }
        let leader = self.cluster.wait_for_leader();
        let tasks = self
            .cluster
            .view_of(leader)
            .expect("it runs")
            .tasks()
            .into_iter();
        let tasks =
            tasks.filter(|it| it.name.starts_with(name) && it.desired <= TaskState::Running);
        let tasks: Vec<_> = tasks
            .map(|it| (it.name, it.node, it.desired, it.status.state, it.status.err))
            .collect();
        let status = self.service(name).and_then(|it| it.update_status);
        expect(is_done(self), "a good release arrives", (status, tasks));
    }

    /// Cuts the power of the site. One board boots 40 s after the others.
    fn black_out(&mut self) {
        let before = SERVICES.map(|name| self.running(name));
        self.cluster.nodes[3].is_kept_off = true;
        (0..4).for_each(|n| self.cluster.power_off(n));
        (0..3).for_each(|n| self.cluster.start(n));
        self.cluster.run(40_000);
        self.faulty = Some(3);
        self.end_fault();
        self.cluster.run(10_000);
        let after = SERVICES.map(|name| self.running(name));
        expect(
            before == after,
            "a late board keeps its tasks",
            (&before, &after),
        );
    }
}

#[test]
fn an_application_survives_its_operators_and_its_boards() {
    let test = "an_application_survives_its_operators_and_its_boards";
    replay::run_seeds(test, 12, |seed| {
        let mut shop = Shop::open(seed);
        for _ in 0..ACTIONS {
            shop.act();
            let limit = [500, 4_000, 4_000, 40_000][shop.cluster.rng.below(4) as usize];
            let pause = shop.cluster.rng.below(limit);
            shop.cluster.run(pause);
        }
        shop.cluster.run(10_000);
        while !shop.update("web", false, |spec| spec.set_replicas(4)) {}
        shop.roll_out("web", 2);
        shop.roll_out("agent", 3);
        shop.end_fault();
        for (name, count) in [("db", 1), ("backup", 1), ("agent", 4), ("web", 4)] {
            shop.roll_out(name, count);
        }
        // Until then, nodes with recent outages are ranked last.
        shop.cluster.run(300_000);
        shop.roll_out("web", 4);
        shop.cluster.run(10_000);
        let nodes: Vec<usize> = shop.running("web").iter().map(|(n, _)| *n).collect();
        expect(nodes == [0, 1, 2, 3], "replicas stay spread", &nodes);
        shop.black_out();
        eprintln!("shop {seed}: {} s", shop.cluster.now / 1_000);
    });
}
