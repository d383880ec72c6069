//! Runs the decisions about replicated volumes against real engines, and models the nodes' disks.
//! A volume's content is the list of its writes. One service mounts two volumes.
//!
//! Invariants:
//! - Without a promotion, the primary has every write.
//! - After one, it has a prefix, the same of both volumes, and the rest is kept aside.
//! - An automatic promotion loses no more than `max-loss` and the lease, and never has two writers.
//! - After a calm the task runs, the volume has its copies, and the records stop changing.

use super::Cluster;
use super::node::id;
use super::operators::Subject;
use super::wifi::cluster_with_service;
use crate::replay::run_seeds;
use crate::single_node::random_spec;
use skep_control::engine::{AnyInput, Operation, Request};
use skep_control::model::replication::*;
use skep_control::model::{
    Availability, Driver, FENCE_LEASE_MS, Mount, RESCHEDULE_LABEL, VolumeInventory, VolumeOptions,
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
        let step = self.holdings().step(&id(n), record)?;
        let mark = Mark { epoch, seal: None };
        self.memory = CopyReport::default();
        match step {
            Step::Mark => self.primary.get_or_insert_default().0 = mark,
            Step::Promote => self.primary = Some((mark, self.replica.clone().unwrap().1)),
            Step::Demote => {
                self.replica = Some((Position { epoch, round: 0 }, self.primary.take().unwrap().1))
            }
            Step::SetAside => self.aside.push(self.primary.take().unwrap().1),
            Step::RemovePrimary => self.primary = None,
            Step::RemoveReplica => self.replica = None,
            Step::SetReplicaAside | Step::Fail => panic!("{n}: {step:?}"),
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
    has_promoted: bool,
    /// The content of the latest epoch's primary.
    latest: (u64, Rows),
}

impl Site {
    fn new(seed: u64, is_auto_failover: bool) -> Self {
        let options = Options {
            copies: 2 + seed as usize % 2,
            interval_ms: 1_000,
            is_auto_failover,
            max_loss_ms: MAX_LOSS_MS,
            ..Options::default()
        };
        let mut cluster = cluster_with_service(seed, 3, NODES - 3);
        let mut spec = random_spec("db", 1, "db", &mut cluster.rng);
        spec.labels.insert(RESCHEDULE_LABEL.into(), "12s".into());
        let driver_config = Some(Driver {
            name: DRIVER.into(),
            options: options.to_labels(),
        });
        spec.task_template.container_spec.mounts = Vec::from(NAMES.map(|name| Mount {
            kind: "volume".into(),
            source: name.into(),
            target: format!("/{name}"),
            volume_options: Some(VolumeOptions {
                driver_config: driver_config.clone(),
                ..VolumeOptions::default()
            }),
            ..Mount::default()
        }));
        let leader = cluster.wait_for_leader();
        cluster.write_via(leader, &Request::ServiceCreate(Box::new(spec)));
        let mut site = Self {
            cluster,
            options,
            nodes: vec![Default::default(); NODES],
            incarnations: [0; NODES],
            written: Rows::new(),
            writers: [false; NODES],
            are_rounds_blocked: false,
            read_only: None,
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
        let runs = self.cluster.nodes[n]
            .executor
            .running()
            .any(|it| it.1.image == "db");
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
        for (name, held) in NAMES.iter().zip(&mut self.nodes[n]) {
            if is_new {
                held.memory = CopyReport::default();
            }
            if let Some(records) = &mut records {
                held.record = records.remove(*name);
            }
            let read_only = self.read_only.filter(|it| it.0 == n);
            for link in held.memory.links.values_mut() {
                link.fault = read_only.map(|it| (Fault::PrimaryIsReadOnly(it.1), String::new()));
            }
            if read_only.is_none() && self.cluster.rng.percent(70) {
                held.take_step(n);
            }
        }
        (0..NODES).for_each(|to| self.send_round(n, to));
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
                    ..it.memory.clone()
                },
            )
        });
        self.cluster.input(n, AnyInput::Copies(reports.collect()));
        self.cluster
            .input(n, AnyInput::Volumes(VolumeInventory::new()));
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
        let is_blocked =
            self.are_rounds_blocked || self.is_read_only(from) || self.is_read_only(to);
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
            receiver.replica = Some((position, rows.clone()));
            receiver.memory.synced = Some(received);
            let moving = sender
                .record
                .clone()
                .unwrap()
                .moving
                .filter(|it| it.to == id(to));
            let link = sender.memory.links.entry(id(to)).or_default();
            link.committed = Some((position, sent));
            link.prepared = moving.as_ref().map(|it| (it.id, Ok(())));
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
            let held =
                || BTreeMap::from_iter(self.nodes.iter().map(|it| it[0].holdings()).enumerate());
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
                it.moving.is_none() && (0..NODES).all(is_right)
            };
            site.record().is_some_and(is_calm) && site.replicas().len() == site.options.copies - 1
        });
        self.run(5_000);
        let all = self.nodes.iter().flat_map(|it| {
            it[0]
                .aside
                .iter()
                .chain(it[0].primary.as_ref().map(|it| &it.1))
        });
        let kept = std::collections::BTreeSet::from_iter(all.flatten());
        assert_eq!(
            self.written.iter().find(|it| !kept.contains(it)),
            None,
            "a write is on no node"
        );
    }

    /// Returns whether the request was accepted.
    fn ask(&mut self, operation: Operation) -> bool {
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
        self.ask(Operation::Volume(VolumeRequest::Promote {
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
        match is_on {
            true => self.cluster.start(n),
            false => self.cluster.power_off(n),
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

#[test]
fn a_move_loses_nothing_whatever_fails_meanwhile() {
    run_seeds("a_move_loses_nothing", 4, |seed| {
        let mut site = Site::new(seed, seed % 4 == 3);
        for turn in 0..6 {
            let from = site.primary();
            let leader = site.leader();
            let to = (from + 1 + site.cluster.rng.below(3) as usize) % NODES;
            if turn % 2 == 0 {
                let is_accepted = site.ask(Operation::Volume(VolumeRequest::Move {
                    name: NAMES[0].into(),
                    node: id(to).0,
                }));
                assert!(is_accepted || turn > 0);
                site.disturb(&[from, to, leader]);
            } else {
                site.set_availability(from, Availability::Drain);
                site.disturb(&[from, to, leader]);
                site.until("the drain", |site| {
                    site.writers.contains(&true) && !site.writers[from]
                });
                site.set_availability(from, Availability::Active);
            }
            site.settle();
        }
        site.run(30_000);
        let version = |site: &Site| {
            site.cluster
                .view_of(0)
                .unwrap()
                .state()
                .record_version::<ReplicatedVolume>(NAMES[0])
        };
        let before = version(&site);
        site.run(30_000);
        assert_eq!(version(&site), before);
    });
}

#[test]
fn a_users_failed_move_does_not_delay_a_drain() {
    run_seeds("a_users_failed_move", 1, |seed| {
        let mut site = Site::new(seed, false);
        let from = site.primary();
        let leader = site.leader();
        let to = (0..NODES).find(|n| ![from, leader].contains(n)).unwrap();
        site.are_rounds_blocked = true;
        assert!(site.ask(Operation::Volume(VolumeRequest::Move {
            name: NAMES[0].into(),
            node: id(to).0,
        })));
        site.switch(to, false);
        site.until("the move fails", |site| {
            site.record().is_some_and(|it| it.failed_move.is_some())
        });
        site.set_availability(from, Availability::Drain);
        site.run(5_000);
        assert!(site.record().unwrap().moving.is_some());
    });
}

#[test]
fn a_drain_whose_target_dies_tries_the_next_while_the_task_runs() {
    run_seeds("a_drain_whose_target_dies", 2, |seed| {
        let mut site = Site::new(seed * 2, false);
        let from = site.primary();
        let replica = site.replicas()[0];
        site.switch(replica, false);
        site.run(1_000);
        site.set_availability(from, Availability::Drain);
        site.until("the drain", |site| {
            site.writers.contains(&true) && !site.writers[from]
        });
        let times = Vec::from_iter(site.written.iter().map(|(time, _)| *time));
        let gap_ms = times
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap();
        assert!(gap_ms < 20_000, "no write for {gap_ms} ms");
    });
}

#[test]
fn a_replica_takes_over_only_as_the_options_allow() {
    run_seeds("a_replica_takes_over", 4, |seed| {
        let mut site = Site::new(seed, seed % 4 != 0);
        for case in ["dies", "is cut off", "lags", "blackout", "a replica dies"] {
            let old = site.primary();
            let replica = site.replicas()[0];
            let failed = if case == "a replica dies" {
                replica
            } else {
                old
            };
            site.are_rounds_blocked = case == "lags";
            site.run(if case == "lags" { MAX_LOSS_MS } else { 2_000 });
            match case {
                "is cut off" => site.cluster.isolate(old),
                _ => site.switch(failed, false),
            }
            (0..NODES)
                .filter(|_| case == "blackout")
                .for_each(|n| site.cluster.power_off(n));
            site.are_rounds_blocked = false;
            site.run(if case == "blackout" { 200_000 } else { 70_000 });
            let is_automatic =
                site.options.is_auto_failover && ["dies", "is cut off"].contains(&case);
            assert_eq!(site.primary() != old, is_automatic, "{case}");
            if failed == old && !is_automatic {
                assert!((0..NODES).all(|n| n == old || !site.writers[n]), "{case}");
                assert!(!site.promote(old) && site.promote(replica), "{case}");
                site.until("the promotion", |site| site.writers[replica]);
            }
            site.cluster.heal();
            site.settle();
            site.switch(failed, true);
            site.run(20_000);
            site.settle();
            site.has_promoted = false;
        }
        let remove = || {
            Operation::Volume(VolumeRequest::Remove {
                name: NAMES[0].into(),
            })
        };
        assert!(
            !site.ask(remove())
                && site.ask(
                    Request::ServiceRemove {
                        service: "db".into()
                    }
                    .into()
                )
                && site.ask(remove())
        );
        site.until("the removal", |site| site.record().is_none());
        assert!(site.nodes.iter().all(|it| it[0].holdings().is_empty()));
        assert!(site.nodes.iter().any(|it| it[1].primary.is_some()));
    });
}

#[test]
fn a_read_only_primary_is_replaced_only_as_the_options_allow() {
    run_seeds("a_read_only_primary", 1, |seed| {
        for (is_auto, lag_ms, is_replaced) in [
            (true, 0, true),
            (true, MAX_LOSS_MS + 1_000, false),
            (false, 0, false),
        ] {
            let mut site = Site::new(seed, is_auto);
            let old = site.primary();
            site.are_rounds_blocked = true;
            site.run(lag_ms);
            let now = site.cluster.nodes[old].clock(site.cluster.now);
            site.read_only = Some((old, Synced::ago(now, 0)));
            site.are_rounds_blocked = false;
            site.run(8_000);
            assert_eq!(site.primary(), old, "before skep.reschedule-after");
            site.run(60_000);
            assert_eq!(
                (site.primary() != old, site.writers.contains(&true)),
                (is_replaced, is_replaced)
            );
            site.read_only = None;
            site.settle();
        }
    });
}
