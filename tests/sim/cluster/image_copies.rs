//! Runs `skep_control::distribution::copies` against real engines, and models the nodes' stores.
//! Each image is loaded on one node. Cards then die or fill up, nodes join, and users remove images
//! on all nodes at once.
//!
//! Invariants:
//! - No removal takes the last copy of an image that a service runs or would roll back to.
//! - After a calm, each such image is on three nodes, or on all that can take it, for each
//!   architecture. The leader then sends no more transfers.
//! - A restricted worker gets no image that it could not run.

use super::node::id;
use super::operators::Subject;
use super::{Cluster, Params, Rng};
use crate::replay::run_seeds;
use crate::single_node::random_spec;
use skep_control::distribution::copies::{
    COPIES, COPIES_MIN, Keepers, Order, Outcome, RETRY_MS_MAX, Removal,
};
use skep_control::engine::{Condition, Images, Input, Request};
use skep_model::{Millis, NodeRole, WorkerAccess};
use std::collections::{BTreeMap, BTreeSet};

const TICK_MS: u64 = 500;
/// Interval at which a node gossips its images, in ticks.
const ADVERT_TICKS: u64 = 20;
/// Longest transfer, in ms.
const TRANSFER_MS: u64 = 4_000;
const ARCHITECTURES: [&str; 2] = ["aarch64", "armv7l"];
/// The service that runs only on managers.
const PRIVATE: &str = "private";
const SERVICES: [(&str, u64); 3] = [("web", 2), ("idle", 0), (PRIVATE, 1)];

/// An image, which is named by its number, and an architecture.
type Variant = (String, String);

struct Site {
    cluster: Cluster,
    access: WorkerAccess,
    architectures: usize,
    stores: Vec<BTreeSet<Variant>>,
    full: Option<usize>,
    /// Each leader's table, with its incarnation and term.
    keepers: BTreeMap<usize, ((u64, u64), Keepers)>,
    /// The orders under way, each with its leader and its end.
    orders: Vec<(usize, Order, u64)>,
    /// Each service's images, the latest last.
    releases: BTreeMap<&'static str, Vec<String>>,
    ticks: u64,
    transfers: u64,
}

impl Site {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let (managers, workers) = [(1, 3), (3, 2)][seed as usize % 2];
        let params = Params {
            initial_members: managers,
            spare: workers,
            ..Params::plain(managers, workers)
        };
        Self {
            access: [WorkerAccess::Full, WorkerAccess::None][seed as usize / 2 % 2],
            architectures: 1 + rng.below(2) as usize,
            cluster: Cluster::with_params(rng, params),
            stores: vec![BTreeSet::new(); managers + workers],
            full: None,
            keepers: BTreeMap::new(),
            orders: Vec::new(),
            releases: BTreeMap::new(),
            ticks: 0,
            transfers: 0,
        }
    }

    fn up(&self) -> Vec<usize> {
        let nodes = self.cluster.nodes.iter().enumerate();
        let up = nodes.filter(|(_, node)| node.is_serving() && node.member.is_some());
        up.map(|(n, _)| n).collect()
    }

    fn pick(&mut self) -> usize {
        let up = self.up();
        up[self.cluster.rng.below(up.len() as u64) as usize]
    }

    fn may_run(&self, n: usize, service: &str) -> bool {
        service != PRIVATE || n < self.cluster.params.managers
    }

    /// Returns the needed variants, each with its service.
    fn needed(&self) -> BTreeMap<Variant, &'static str> {
        let mut needed = BTreeMap::new();
        for (service, images) in &self.releases {
            for n in (0..self.stores.len()).filter(|n| self.may_run(*n, service)) {
                let architecture = ARCHITECTURES[n % self.architectures];
                let images = images.iter().rev().take(2);
                needed.extend(images.map(|it| ((it.clone(), architecture.into()), *service)));
            }
        }
        needed
    }

    fn holders(&self, variant: &Variant) -> Vec<usize> {
        let up = self.up().into_iter();
        up.filter(|n| self.stores[*n].contains(variant)).collect()
    }

    /// Loads a new image on node `n`, and creates or updates the service.
    fn release(&mut self, n: usize, (name, replicas): (&'static str, u64)) {
        let image = self.releases.values().flatten().count().to_string();
        self.stores[n].extend(ARCHITECTURES.map(|it| (image.clone(), it.to_owned())));
        let cluster = &mut self.cluster;
        let mut spec = random_spec(name, replicas, &image, &mut cluster.rng);
        if name == PRIVATE {
            let placement = spec.task_template.placement.get_or_insert_default();
            placement.constraints.push("node.role==manager".into());
        }
        let leader = cluster.leader().expect("the cluster is calm");
        let state = cluster.view_of(leader).expect("it runs").state();
        assert!(match state.service_named(name).cloned() {
            Some(service) => cluster.update_service(leader, &service, spec),
            None => {
                let subject = Subject::Service(name.into(), Some(Box::new(spec.clone())));
                cluster
                    .request(leader, Request::ServiceCreate(Box::new(spec)), subject)
                    .is_some()
            }
        });
        self.releases.entry(name).or_default().push(image);
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.cluster.run(TICK_MS);
            self.ticks += 1;
            for n in self.up() {
                self.report(n);
            }
            (0..self.stores.len()).for_each(|n| self.plan(n));
            let now = self.cluster.now;
            let ended: Vec<_> = self.orders.extract_if(.., |it| it.2 <= now).collect();
            for (leader, order, _) in ended {
                let outcome = self.carry_out(leader, &order);
                let (_, keepers) = self.keepers.get_mut(&leader).expect("it sent the order");
                keepers.on_outcome(Millis(now), &order, outcome);
            }
        }
    }

    fn report(&mut self, n: usize) {
        let mut description = self.cluster.nodes[n].description();
        description.platform.architecture = ARCHITECTURES[n % self.architectures].into();
        self.cluster.input(n, Input::Describe(description));
        if (self.ticks + n as u64).is_multiple_of(ADVERT_TICKS) {
            let images = Images::of(self.stores[n].iter().flat_map(|it| it.0.parse()));
            self.cluster.input(
                n,
                Input::Condition(Condition {
                    images,
                    ..Condition::default()
                }),
            );
        }
    }

    fn plan(&mut self, n: usize) {
        let view = self.cluster.view_of(n).filter(|view| view.is_leader());
        let term = view.map(|it| (self.cluster.nodes[n].incarnation, it.log_position().term));
        if self.keepers.get(&n).map(|it| it.0) != term {
            self.keepers.remove(&n);
            self.orders.retain(|it| it.0 != n);
        }
        let Some((view, term)) = view.zip(term) else {
            return;
        };
        let new = Keepers::new(str::to_owned, |name| Vec::from_iter(name.parse()));
        let (_, keepers) = self.keepers.entry(n).or_insert((term, new));
        for order in keepers.plan(Millis(self.cluster.now), view, self.access) {
            let end = self.cluster.now + self.cluster.rng.below(TRANSFER_MS);
            self.orders.push((n, order, end));
        }
    }

    fn carry_out(&mut self, leader: usize, order: &Order) -> Outcome {
        let reaches = |a, b| a == b || self.cluster.can_communicate(a, b);
        let found = self
            .up()
            .into_iter()
            .find(|n| id(*n) == order.node && reaches(leader, *n));
        let Some(n) = found else {
            return Outcome::Failed("no response".into());
        };
        let variant = (order.reference.clone(), order.architecture.clone());
        if self.stores[n].contains(&variant) {
            return Outcome::Held;
        } else if !order.may_fetch {
            return Outcome::Lacking;
        } else if !self.holders(&variant).iter().any(|from| reaches(n, *from)) {
            return Outcome::NoSource;
        } else if self.full == Some(n) {
            return Outcome::Failed("no space".into());
        }
        let is_private = self.releases[PRIVATE].contains(&variant.0);
        assert!(
            !is_private || self.may_run(n, PRIVATE) || self.access == WorkerAccess::Full,
            "restricted worker {n} gets {variant:?}"
        );
        self.stores[n].insert(variant);
        self.transfers += 1;
        Outcome::Held
    }

    /// Every node removes all that it may, before any of them gossips again.
    fn remove_everywhere(&mut self, removal: Removal) {
        let leader = self.cluster.leader().expect("the cluster is calm");
        self.plan(leader);
        let now = Millis(self.cluster.now);
        let view = self.cluster.view_of(leader).unwrap();
        for n in self.up() {
            let (_, keepers) = self.keepers.get_mut(&leader).expect("it leads");
            let names: BTreeSet<_> = self.stores[n].iter().map(|it| [it.0.clone()]).collect();
            for name in names {
                if keepers
                    .release(now, view, self.access, &id(n), &name, removal)
                    .is_none()
                {
                    self.stores[n].retain(|it| it.0 != name[0]);
                }
            }
        }
        for variant in self.needed().keys() {
            assert!(
                !self.holders(variant).is_empty(),
                "{removal:?} took the last {variant:?}"
            );
        }
    }

    /// Returns a variant that has too few copies.
    fn scarce(&self) -> Option<Variant> {
        let found = self.needed().into_iter().find(|(variant, service)| {
            let mut able = self.up();
            able.retain(|n| self.full != Some(*n));
            let suited = able.iter().filter(|n| self.may_run(**n, service)).count();
            let wanted = match self.access {
                WorkerAccess::Full => suited.clamp(COPIES_MIN, COPIES).min(able.len()),
                _ => suited.min(COPIES),
            };
            self.holders(variant).len() < wanted.max(1)
        });
        found.map(|(variant, _)| variant)
    }

    fn settle(&mut self) {
        let deadline = self.cluster.now + 2 * RETRY_MS_MAX;
        self.run(20_000);
        while let Some(variant) = self.scarce() {
            let holders = self.holders(&variant);
            assert!(
                self.cluster.now < deadline,
                "{variant:?} is only on {holders:?}"
            );
            self.run(5_000);
        }
    }

    /// A node loses its images with its power, and returns once the others have made up for it.
    fn lose(&mut self, n: usize) {
        // Without its only manager, a swarm copies nothing.
        let n = n.max(usize::from(self.cluster.params.managers == 1));
        self.full = None;
        self.settle();
        self.cluster.nodes[n].is_kept_off = true;
        self.cluster.power_off(n);
        self.stores[n].clear();
        self.settle();
        self.cluster.nodes[n].is_kept_off = false;
        self.cluster.start(n);
    }

    fn disturb(&mut self) {
        let n = self.pick();
        let service = SERVICES[self.cluster.rng.below(3) as usize];
        let removal = [Removal::Unused, Removal::Wanted][self.cluster.rng.below(2) as usize];
        match self.cluster.rng.below(5) {
            0 => self.lose(n),
            1 => self.remove_everywhere(removal),
            2 => {
                self.full = Some(self.pick());
                self.release(n, service);
            }
            3 => {
                self.release(n, service);
                let ms = self.cluster.rng.below(2 * TRANSFER_MS);
                self.run(ms);
                self.remove_everywhere(removal);
            }
            _ => {
                self.release(n, service);
                self.cluster.partition();
                self.run(20_000);
                self.cluster.heal();
            }
        }
    }
}

#[test]
fn no_node_holds_the_only_copy_of_a_needed_image() {
    run_seeds("no_node_holds_the_only_copy", 4, |seed| {
        let mut site = Site::new(seed);
        SERVICES.into_iter().for_each(|it| site.release(0, it));
        site.run(10_000);
        for n in site.cluster.params.managers..site.stores.len() {
            assert!(site.cluster.join(n, NodeRole::Worker));
        }
        site.lose(0);
        for _ in 0..6 {
            site.settle();
            site.disturb();
        }
        site.settle();
        site.run(RETRY_MS_MAX);
        // A prune takes all that is not needed, and nothing that the leader would send again.
        let transfers = site.transfers;
        site.remove_everywhere(Removal::Unused);
        assert_eq!(site.scarce(), None);
        site.run(60_000);
        assert_eq!(site.transfers, transfers);
        let needed: BTreeSet<String> = site.needed().into_keys().map(|it| it.0).collect();
        assert_eq!(
            needed,
            site.stores
                .iter()
                .flatten()
                .map(|it| it.0.clone())
                .collect()
        );
    });
}
