//! Runs the decisions about replicated volumes against real engines, and models the nodes' disks.
//! A volume's content is the list of its writes. Two volumes are mounted by one service, or by two
//! of one project.
//!
//! Invariants:
//! - Without a promotion, the primary has every write.
//! - After one, it has a prefix, the same of both volumes, and the rest is kept aside.
//! - An automatic promotion loses no more than `max-loss` and the lease, and never has two writers.
//! - After a calm the task runs, the volume has its copies, and the records stop changing.

mod failover;
mod owner;

use super::Cluster;
use super::node::id;
use super::operators::Subject;
use super::wifi::cluster_with_service;
use crate::single_node::random_spec;
use skep_control::engine::{Input, Request};
use skep_model::replication::*;
use skep_model::{
    Availability, COMPOSE_LABEL, Driver, FENCE_LEASE_MS, Mount, RESCHEDULE_LABEL, STACK_LABEL,
    ServiceSpec, VolumeInventory, VolumeOptions, WallTime,
};
use std::collections::BTreeMap;

const TICK_MS: u64 = 250;
const NAMES: [&str; 2] = ["data", "wal"];
const MAX_LOSS_MS: u64 = 30_000;
const NODES: usize = 4;

/// The time and the node of each write.
type Rows = Vec<(u64, usize)>;

/// What one node has of one volume.
#[derive(Clone, Default)]
struct Held {
    record: Option<ReplicatedVolume>,
    primary: Option<(Mark, Rows)>,
    replica: Option<(Position, Rows)>,
    /// When the replica's content last changed.
    changed: WallTime,
    /// Its copy has a file that a card has damaged.
    is_rotten: bool,
    points: BTreeMap<String, Rows>,
    promotion: Option<Promotion>,
    aside: Vec<Rows>,
    /// Lost with the agent.
    memory: CopyReport,
}

impl Held {
    fn holdings(&self) -> Holdings {
        Holdings {
            has_directory: self.primary.is_some(),
            primary: self.primary.as_ref().map(|it| it.0),
            has_replica: self.replica.is_some(),
            replica: self.replica.as_ref().map(|it| it.0),
        }
    }

    fn is_open(&self, n: usize) -> bool {
        self.primary.is_some()
            && self
                .record
                .as_ref()
                .is_some_and(|it| self.holdings().refusal(&id(n), it).is_none())
    }

    fn take_step(&mut self, n: usize) -> Option<()> {
        let record = self.record.as_ref()?;
        let epoch = record.epoch;
        let held = self.holdings();
        let step = held.next_step(&id(n), record, self.promotion.as_ref(), self.changed)?;
        let mark = Mark { epoch, seal: None };
        self.memory = CopyReport::default();
        match step {
            Step::Mark => self.primary.get_or_insert_default().0 = mark,
            Step::Promote => self.primary = Some((mark, self.replica.clone().unwrap().1)),
            Step::Demote => {
                self.replica = Some((Position { epoch, round: 0 }, self.primary.take().unwrap().1))
            }
            Step::SetAside => {
                let (_, rows) = self.primary.take().unwrap();
                let rejoining = held.rejoining_epoch(&id(n), record);
                self.replica = rejoining.map(|epoch| (Position { epoch, round: 0 }, rows.clone()));
                self.aside.push(rows);
            }
            Step::SetReplicaAside => self.aside.push(self.replica.take().unwrap().1),
            Step::RemovePrimary => self.primary = None,
            Step::RemoveReplica => self.replica = None,
            Step::Fail => panic!("{n}: {step:?}"),
        }
        Some(())
    }
}

struct Site {
    cluster: Cluster,
    options: Options,
    nodes: Vec<[Held; 2]>,
    incarnations: [u64; NODES],
    written: Rows,
    /// The nodes whose task has started with open volumes.
    writers: [bool; NODES],
    are_rounds_blocked: bool,
    /// The node whose disk is read-only, and since when by its clock.
    read_only: Option<(usize, Synced)>,
    /// That disk hangs, so the node's containers cannot exit.
    is_hung: bool,
    /// The node whose disk is full.
    full: Option<usize>,
    /// The services whose tasks must run for a write.
    images: &'static [&'static str],
    /// The last round that the primary's disk knows of. Only an old image of it forgets any.
    offered: u64,
    has_promoted: bool,
    /// The content of the latest epoch's primary.
    latest: (u64, Rows),
}

impl Site {
    fn new(seed: u64, is_auto_failover: bool) -> Self {
        Self::with_services(seed, is_auto_failover, &["db"], "12s")
    }

    /// With two services, only the first writes the options, and the second has the project's label.
    fn with_services(
        seed: u64,
        is_auto_failover: bool,
        images: &'static [&'static str],
        delay: &str,
    ) -> Self {
        let options = Options {
            copies: 2 + seed as usize % 2,
            interval_ms: 1_000,
            is_auto_failover,
            max_loss_ms: MAX_LOSS_MS,
            ..Options::default()
        };
        let mut cluster = cluster_with_service(seed, 3, NODES - 3);
        for (image, names) in images.iter().zip(NAMES.chunks(NAMES.len() / images.len())) {
            let mut spec: ServiceSpec = random_spec(image, 1, image, &mut cluster.rng);
            let is_first = *image == images[0];
            let driver_config = is_first.then(|| Driver {
                name: DRIVER.into(),
                options: options.to_labels(),
            });
            let mounts = names.iter().map(|name| Mount {
                kind: "volume".into(),
                source: (*name).into(),
                target: format!("/{name}"),
                volume_options: Some(VolumeOptions {
                    driver_config: driver_config.clone(),
                    ..VolumeOptions::default()
                }),
                ..Mount::default()
            });
            spec.task_template.container_spec.mounts = mounts.collect();
            let labels = [
                (RESCHEDULE_LABEL, delay, is_first),
                (STACK_LABEL, "shop", images.len() > 1),
                (COMPOSE_LABEL, "true", images.len() > 1),
                (REPLICATE_LABEL, "true", !is_first),
            ];
            for (key, value, _) in labels.into_iter().filter(|(.., applies)| *applies) {
                spec.labels.insert(key.into(), value.into());
            }
            let leader = cluster.wait_for_leader();
            cluster.write_via(leader, &Request::ServiceCreate(Box::new(spec)));
        }
        let mut site = Self {
            cluster,
            options,
            nodes: vec![Default::default(); NODES],
            incarnations: [0; NODES],
            written: Rows::new(),
            writers: [false; NODES],
            are_rounds_blocked: false,
            read_only: None,
            is_hung: false,
            full: None,
            images,
            offered: u64::MAX,
            has_promoted: false,
            latest: Default::default(),
        };
        site.settle();
        site
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.cluster.run(TICK_MS);
            (0..NODES).for_each(|n| self.write(n));
            let count = self.writers.iter().filter(|it| **it).count();
            assert!(
                count < 2 || self.has_promoted,
                "two nodes write: {:?}",
                self.writers
            );
            for n in 0..NODES {
                if self.cluster.nodes[n].is_serving() && self.cluster.rng.percent(60) {
                    self.run_agent(n);
                }
            }
        }
    }

    fn is_read_only(&self, n: usize) -> bool {
        self.read_only.is_some_and(|it| it.0 == n)
    }

    fn write(&mut self, n: usize) {
        let executor = &self.cluster.nodes[n].executor;
        let mut images = self.images.iter();
        let runs = images.all(|image| {
            executor
                .running()
                .any(|(_, container)| container.image == *image)
        });
        let may_write = |it: &Held| it.is_open(n) || self.writers[n] && it.primary.is_some();
        self.writers[n] = runs && !self.is_read_only(n) && self.nodes[n].iter().all(may_write);
        if !self.writers[n] {
            return;
        }
        let [(mark, data), (_, wal)] = self.nodes[n]
            .each_mut()
            .map(|it| it.primary.as_mut().unwrap());
        assert!(
            data == wal && mark.seal.is_none(),
            "the volumes are of different instants, or sealed"
        );
        if mark.epoch.number > self.latest.0 && !self.has_promoted {
            let lost = self.latest.1.strip_prefix(&data[..]).expect("a prefix");
            let allowed_ms = if self.options.is_auto_failover {
                MAX_LOSS_MS + FENCE_LEASE_MS
            } else {
                0
            };
            assert!(
                lost.len() as u64 * TICK_MS <= allowed_ms,
                "{} writes are lost",
                lost.len()
            );
        }
        for rows in [&mut *data, wal, &mut self.written] {
            rows.push((self.cluster.now, n));
        }
        if mark.epoch.number >= self.latest.0 {
            self.latest = (mark.epoch.number, data.clone());
        }
    }

    fn run_agent(&mut self, n: usize) {
        let incarnation = self.cluster.nodes[n].incarnation;
        let is_new = std::mem::replace(&mut self.incarnations[n], incarnation) != incarnation;
        let view = self.cluster.view_of(n).expect("it serves");
        let mut records = view.is_connected().then(|| view.replicated_volumes());
        let mut promotions = view.node_records_of::<Promotion>();
        let orders = view.node_records_of::<PointOrder>();
        for (name, held) in NAMES.iter().zip(&mut self.nodes[n]) {
            if is_new {
                held.memory = CopyReport::default();
            }
            if let Some(records) = &mut records {
                held.record = records.remove(*name);
                held.promotion = promotions.remove(*name);
            }
            let read_only = self.read_only.filter(|it| it.0 == n);
            for link in held.memory.links.values_mut() {
                let is_older = matches!(link.fault, Some((Fault::PrimaryIsOlder, _)));
                if !is_older {
                    link.fault =
                        read_only.map(|it| (Fault::PrimaryIsReadOnly(it.1), String::new()));
                }
            }
            if read_only.is_none() && self.cluster.rng.percent(70) {
                held.take_step(n);
            }
        }
        self.restore(n);
        (0..NODES).for_each(|to| self.send_round(n, to));
        let notes = self.notes(n, orders.values().next());
        self.cluster.input(n, Input::Notes(notes));
        let reports = NAMES
            .iter()
            .zip(&self.nodes[n])
            .filter(|it| !it.1.holdings().is_empty());
        let reports = reports.map(|(name, it)| {
            (
                name.to_string(),
                CopyReport {
                    held: it.holdings(),
                    is_open: it.is_open(n),
                    changed: it.changed,
                    ..it.memory.clone()
                },
            )
        });
        self.cluster.input(n, Input::Copies(reports.collect()));
        self.cluster
            .input(n, Input::Volumes(VolumeInventory::new()));
    }

    /// Advances the restore if this node leads. In the step of the exchange, the primary gets the files of the points.
    fn restore(&mut self, leader: usize) {
        let Some(part) = self.cluster.take_restore_step(leader) else {
            return;
        };
        let n = (0..NODES).find(|n| id(*n) == part.node).unwrap();
        assert!(!self.writers[n], "a task runs during its restore");
        for (volume, name) in NAMES.iter().enumerate() {
            let point = &part.points[*name].point;
            let restored = self
                .nodes
                .iter()
                .find_map(|node| node[volume].points.get(point));
            self.nodes[n][volume].primary.as_mut().unwrap().1 = restored.unwrap().clone();
        }
    }

    /// Also does the primary's part of an order, once a replica has all its writes.
    fn notes(&mut self, n: usize, order: Option<&PointOrder>) -> StorageNotes {
        let mut notes = StorageNotes {
            is_disk_hung: self.is_hung && self.is_read_only(n),
            ..StorageNotes::default()
        };
        for (volume, name) in NAMES.iter().enumerate() {
            let held = &self.nodes[n][volume];
            let own = notes.volumes.entry((*name).to_owned()).or_default();
            own.points = held.points.len();
            let Some((_, rows)) = held.primary.clone() else {
                continue;
            };
            let replicas =
                || (0..NODES).filter(|other| self.nodes[*other][volume].replica.is_some());
            let intact =
                replicas().filter(|other| held.is_rotten && !self.nodes[*other][volume].is_rotten);
            own.damage.extend(intact.map(|other| Damage {
                node: id(n),
                path: "file".into(),
                intact_on: Some(id(other)),
            }));
            let Some(order) = order.filter(|order| order.stage != OrderStage::Stopping) else {
                continue;
            };
            let label = &order.label.name;
            let is_done = self
                .nodes
                .iter()
                .any(|node| node[volume].points.contains_key(label));
            if order.stage == OrderStage::Applying && !is_done {
                let has_all = |other: &usize| {
                    self.nodes[*other][volume]
                        .replica
                        .as_ref()
                        .is_some_and(|(_, own)| *own == rows)
                };
                let Some(replica) = replicas().find(has_all) else {
                    continue;
                };
                self.nodes[replica][volume]
                    .points
                    .insert(label.clone(), rows);
            }
            own.order = Some(OrderProgress {
                order: order.id,
                stage: order.stage,
                ..OrderProgress::default()
            });
        }
        notes
    }

    fn send_round(&mut self, from: usize, to: usize) {
        let is_agreed = self.nodes[from]
            .iter()
            .zip(&self.nodes[to])
            .all(|(sender, receiver)| {
                sender
                    .record
                    .as_ref()
                    .zip(receiver.record.as_ref())
                    .is_some_and(|(own, theirs)| {
                        own.origin.is_none()
                            && sender.holdings().is_primary(own)
                            && receiver
                                .holdings()
                                .admits(&id(to), theirs, &id(from), own.epoch)
                    })
            });
        let is_reached =
            self.cluster.nodes[to].is_serving() && self.cluster.can_communicate(from, to);
        let is_blocked = self.are_rounds_blocked
            || self.is_read_only(from)
            || self.is_read_only(to)
            || self.full == Some(to);
        if !is_agreed || !is_reached || is_blocked || self.cluster.rng.percent(70) {
            return;
        }
        let round = self.cluster.now;
        let [sent, received] =
            [from, to].map(|n| Synced::ago(self.cluster.nodes[n].clock(round), 0));
        let [senders, receivers] = self.nodes.get_disjoint_mut([from, to]).unwrap();
        for (sender, receiver) in senders.iter_mut().zip(receivers) {
            let (mark, rows) = sender.primary.as_mut().unwrap();
            let position = Position {
                epoch: mark.epoch,
                round,
            };
            let link = sender.memory.links.entry(id(to)).or_default();
            let had = receiver.replica.as_ref();
            let offered = link
                .committed
                .map_or(self.offered, |(position, _)| position.round);
            if had.is_some_and(|(own, _)| own.epoch == mark.epoch && own.round > offered) {
                link.fault = Some((Fault::PrimaryIsOlder, String::new()));
                continue;
            }
            // A replica that has the good bytes of a damaged file keeps them.
            receiver.is_rotten = sender.is_rotten && (had.is_none() || receiver.is_rotten);
            if had.is_none_or(|(_, own)| own != rows) {
                receiver.changed = WallTime(round.cast_signed());
            }
            receiver.replica = Some((position, rows.clone()));
            receiver.memory.synced = Some(received);
            let moving = sender
                .record
                .clone()
                .unwrap()
                .moving
                .filter(|it| it.to == id(to));
            link.committed = Some((position, sent));
            let result = if receiver.is_rotten {
                Err(String::new())
            } else {
                Ok(())
            };
            link.prepared = moving.as_ref().map(|it| (it.id, result));
            mark.seal = moving
                .filter(|it| it.is_stopping && !self.writers[from])
                .map(|it| Seal {
                    move_id: it.id,
                    round,
                });
        }
    }

    fn leader(&mut self) -> usize {
        self.until("a leader", |site| site.cluster.leader().is_some());
        self.cluster.leader().unwrap()
    }

    fn record(&self) -> Option<ReplicatedVolume> {
        self.cluster
            .view_of(self.cluster.leader()?)?
            .state()
            .record(NAMES[0])
    }

    fn primary(&mut self) -> usize {
        self.leader();
        (0..NODES)
            .find(|n| id(*n) == self.record().unwrap().primary)
            .unwrap()
    }

    fn replicas(&self) -> Vec<usize> {
        let epoch = self.record().map(|it| it.epoch);
        (0..NODES)
            .filter(|n| {
                self.cluster.nodes[*n].is_on()
                    && self.nodes[*n].iter().all(|it| it.replica.is_some())
                    && self.nodes[*n][0].holdings().epoch() == epoch
            })
            .collect()
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let deadline = self.cluster.now + 180_000;
        while !holds(self) {
            let held = || {
                self.nodes
                    .iter()
                    .map(|it| it[0].holdings())
                    .enumerate()
                    .collect::<BTreeMap<_, _>>()
            };
            assert!(
                self.cluster.now < deadline,
                "never: {what}: {:?} {:?} {:?}",
                self.writers,
                self.record(),
                held()
            );
            self.run(TICK_MS);
        }
    }

    fn settle(&mut self) {
        self.until("a task and its copies", |site| {
            let is_calm = |it: ReplicatedVolume| {
                let is_right = |n: usize| {
                    site.writers[n] == (id(n) == it.primary)
                        && (site.cluster.nodes[n].is_kept_off
                            || site.cluster.nodes[n].is_on()
                                && site.nodes[n][0].primary.is_some() == site.writers[n])
                };
                let is_listed = |n: usize| {
                    site.nodes[n][0].replica.is_none()
                        || !site.cluster.nodes[n].is_on()
                        || it.replicas.contains(&id(n))
                };
                it.moving.is_none() && (0..NODES).all(is_right) && (0..NODES).all(is_listed)
            };
            site.record().is_some_and(is_calm) && site.replicas().len() == site.options.copies - 1
        });
        self.run(5_000);
        let all = self.nodes.iter().flat_map(|it| {
            it[0]
                .aside
                .iter()
                .chain(it[0].points.values())
                .chain(it[0].primary.as_ref().map(|it| &it.1))
        });
        let kept: std::collections::BTreeSet<_> = all.flatten().collect();
        assert_eq!(
            self.written.iter().find(|it| !kept.contains(it)),
            None,
            "a write is on no node"
        );
    }

    /// Returns whether the request was accepted.
    fn ask(&mut self, operation: Request) -> bool {
        let leader = self.leader();
        let ticket = self.cluster.submit(leader, operation, Subject::Agent);
        self.run(2 * TICK_MS);
        self.cluster
            .operators
            .agent_responses
            .remove(&ticket)
            .is_some_and(|it| it.is_ok())
    }

    fn promote(&mut self, n: usize) -> bool {
        self.has_promoted = true;
        self.ask(Request::Volume(VolumeRequest::Promote {
            name: NAMES[1].into(),
            node: id(n).0,
            is_dry_run: false,
        }))
    }

    fn set_availability(&mut self, n: usize, availability: Availability) {
        let leader = self.leader();
        let mut node = self
            .cluster
            .view_of(leader)
            .unwrap()
            .state()
            .node(&id(n))
            .unwrap()
            .clone();
        node.spec.availability = availability;
        let request = Request::NodeUpdate {
            node: node.id.0,
            version: node.meta.version.index,
            spec: Box::new(node.spec),
        };
        assert!(
            self.cluster
                .request(leader, request, Subject::Node(n, Some(availability)))
                .is_some()
        );
    }

    fn switch(&mut self, n: usize, is_on: bool) {
        self.cluster.nodes[n].is_kept_off = !is_on;
        if is_on {
            self.cluster.start(n)
        } else {
            self.cluster.power_off(n)
        }
    }

    /// After a random time, one of `nodes` fails for a while.
    fn disturb(&mut self, nodes: &[usize]) {
        let [before, index, kind, during] =
            [9_000, nodes.len() as u64, 4, 40_000].map(|it| self.cluster.rng.below(it));
        let n = nodes[index as usize];
        self.run(before);
        match kind {
            0 => self.switch(n, false),
            1 => self.cluster.kill_agent(n),
            2 => self.cluster.isolate(n),
            _ => self.cluster.partition(),
        }
        self.run(during);
        self.cluster.heal();
        if kind == 0 {
            self.switch(n, true);
        }
        self.run(15_000);
    }
}
