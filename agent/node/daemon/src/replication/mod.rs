//! Performs the leader's decisions about replicated volumes, and reports this node's copies.
//!
//! The node stores the records that concern it, so tasks start and rounds continue without a manager.
//!
//! Invariant: a volume has either one step or its rounds under way, never both.

mod held;
mod pipe;
mod receiver;
mod round;
mod sender;
mod steps;
mod sync;

use super::endpoint::Endpoint;
use super::engine_handle::{EngineHandle, Message};
use super::mutex::lock;
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::{clock, disk, mirror, threads};
use skep_control::engine::AnyInput;
use skep_control::model::replication::{
    CopyReport, CopyReports, Epoch, Holdings, Position, ReplicatedVolume, Synced,
};
use skep_control::model::{NodeId, WallTime};
use skep_control::wire::NodeRecords;
use skep_executor::{Executor, Primaries};
use skep_replica::Store;
use smol::channel::{Receiver, Sender, bounded};
use smol::lock::Semaphore;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// The most rounds that a node sends at a time. Each takes a thread and a few MB.
const ROUNDS_MAX: usize = 4;
/// The pause before a failed step is taken again.
const RETRY: Duration = Duration::from_secs(5);
/// Interval of the checks in a wait that lasts seconds.
const POLL: Duration = Duration::from_millis(20);
const ORDERS_FILE: &str = "records";

/// What the leader has told this node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Orders {
    node: NodeId,
    volumes: BTreeMap<String, ReplicatedVolume>,
}

#[derive(Default)]
struct Table {
    orders: Orders,
    /// The volumes with a step under way.
    busy: BTreeSet<String>,
    errors: BTreeMap<String, steps::Failure>,
    synced: BTreeMap<String, (Position, Synced)>,
    senders: Vec<Arc<sender::Link>>,
    receivers: Vec<receiver::Incoming>,
    /// The last rounds before a shutdown have begun, so no container may write again.
    is_shutting_down: bool,
}

struct Shared {
    engine: EngineHandle,
    endpoint: Endpoint,
    executor: Executor,
    primaries: Primaries,
    store: OnceLock<Store>,
    table: Mutex<Table>,
    wake: (Sender<()>, Receiver<()>),
    rounds: Semaphore,
}

#[derive(Clone)]
pub(super) struct Replication {
    shared: Arc<Shared>,
}

impl Replication {
    /// Reads the stored records. Call it before any container can start.
    pub(super) fn open(engine: &EngineHandle, endpoint: Endpoint, executor: &Executor) -> Self {
        let primaries = executor.primaries();
        let path = primaries.replication_dir().join(ORDERS_FILE);
        let orders = mirror::read_or_report(
            &path,
            "volumes are not replicated until this node reaches a manager",
        )
        .unwrap_or_default();
        let replication = Self {
            shared: Arc::new(Shared {
                engine: engine.clone(),
                endpoint,
                executor: executor.clone(),
                primaries,
                store: OnceLock::new(),
                table: Mutex::new(Table {
                    orders,
                    ..Table::default()
                }),
                wake: bounded(1),
                rounds: Semaphore::new(ROUNDS_MAX),
            }),
        };
        if let Err(error) = replication.open_store() {
            log::error!("cannot open this node's replicas: {error}");
        }
        replication.survey(&lock(&replication.shared.table));
        replication
    }

    fn open_store(&self) -> Result<()> {
        let _ = self.shared.store.set(Store::open(
            &self.shared.primaries.replication_dir().join("replicas"),
        )?);
        Ok(())
    }

    fn store(&self) -> Result<&Store> {
        self.shared.store.get().ok_or_else(|| {
            Error::internal(
                "this node cannot open its replicas: see its log, and restart its agent",
            )
        })
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        self.shared.endpoint.clone()
    }

    /// Returns the volumes that have not been removed.
    pub(super) fn records(&self) -> BTreeMap<String, ReplicatedVolume> {
        let mut all = lock(&self.shared.table).orders.volumes.clone();
        all.retain(|_, it| !it.is_removed);
        all
    }

    /// Starts the tasks, which run for the lifetime of the agent.
    pub(super) fn start(&self) {
        threads::spawn(self.clone().follow_leader()).detach();
        threads::spawn(self.clone().supervise()).detach();
    }

    fn wake(&self) {
        // If the channel is full, the supervisor has yet to look.
        let _ = self.shared.wake.0.try_send(());
    }

    async fn follow_leader(self) {
        let mut seen = NodeRecords::default();
        let mut stored = lock(&self.shared.table).orders.clone();
        loop {
            let orders;
            (seen, orders) = self
                .shared
                .engine
                .wait_for(move |view| {
                    let is_new = !Arc::ptr_eq(view.node_records(), &seen)
                        && (view.is_connected() || !view.is_member());
                    is_new.then(|| {
                        let node = view.node_id().cloned().unwrap_or_default();
                        (
                            view.node_records().clone(),
                            Orders {
                                node,
                                volumes: view.replicated_volumes(),
                            },
                        )
                    })
                })
                .await;
            let mut own = orders.clone();
            let primaries = &self.shared.primaries;
            own.volumes.retain(|name, it| {
                it.nodes().any(|node| *node == orders.node)
                    || primaries.exists(name)
                    || primaries.has_users(name)
            });
            // First, so that no restart pairs a copy with an older record.
            if own.volumes != stored.volumes {
                let dir = primaries.replication_dir();
                let write = move || {
                    std::fs::create_dir_all(&dir).map_err(|e| disk::io_error("mkdir", &dir, &e))?;
                    mirror::write(&dir.join(ORDERS_FILE), &own).map(|()| own)
                };
                match threads::unblock(write).await {
                    Ok(own) => stored = own,
                    Err(error) => {
                        log::warn!("cannot store the records of replicated volumes: {error}")
                    }
                }
            }
            let mut table = lock(&self.shared.table);
            table.orders = orders;
            self.survey(&table);
            table.senders.iter().for_each(|it| it.wake());
            self.wake();
        }
    }

    async fn supervise(self) {
        loop {
            let (reports, has_errors) = self.reconcile();
            self.shared
                .engine
                .send(Message::input(AnyInput::Copies(reports)))
                .await;
            match has_errors {
                true => drop(clock::with_timeout(RETRY, self.shared.wake.1.recv()).await),
                false => drop(self.shared.wake.1.recv().await),
            }
        }
    }

    /// Returns what this node holds, and tells the executor which volumes are closed.
    fn survey(&self, table: &Table) -> CopyReports {
        let marks = self.shared.primaries.marks();
        let replicas = self.store().map(Store::list).unwrap_or_default();
        let Orders { node, volumes } = &table.orders;
        let mut reports = CopyReports::new();
        let mut refusals = BTreeMap::new();
        for name in BTreeSet::from_iter(volumes.keys().chain(marks.keys()).chain(replicas.keys())) {
            let replica = replicas.get(name).copied().flatten();
            let held = Holdings {
                has_directory: self.shared.primaries.exists(name),
                primary: marks.get(name).copied(),
                has_replica: replicas.contains_key(name),
                replica: replica.map(position),
            };
            let refusal = volumes.get(name).map_or_else(
                || held.refusal_without_record(),
                |it| held.refusal(node, it),
            );
            let refusal = refusal.or_else(|| {
                table
                    .busy
                    .contains(name)
                    .then(|| "this node is preparing it".into())
            });
            let report = CopyReport {
                held,
                is_open: refusal.is_none(),
                synced: table
                    .synced
                    .get(name)
                    .filter(|it| held.replica.is_some_and(|now| now.includes(it.0)))
                    .map(|it| it.1),
                changed: replica.map_or(WallTime::NEVER, |it| WallTime(it.wall_nanos)),
                ..CopyReport::default()
            };
            let refusal = refusal.or_else(|| {
                table
                    .is_shutting_down
                    .then(|| "this node is shutting down".into())
            });
            refusals.extend(refusal.map(|it| (name.clone(), it)));
            reports.insert(name.clone(), report);
        }
        self.shared.primaries.set_refusals(refusals);
        reports
    }

    /// Starts and ends steps and rounds. Also returns whether a failed step is to be retried.
    fn reconcile(&self) -> (CopyReports, bool) {
        let mut table = lock(&self.shared.table);
        let mut reports = self.survey(&table);
        receiver::cancel_unwanted(&table, &reports);
        self.update_senders(&mut table, &mut reports);
        self.start_steps(&mut table, &mut reports);
        table
            .synced
            .retain(|name, _| reports.get(name).is_some_and(|it| it.held.has_replica));
        reports.retain(|_, it| !it.held.is_empty() || it.error.is_some());
        (reports, !table.errors.is_empty())
    }
}

fn position(of: skep_replica::Position) -> Position {
    Position {
        epoch: control_epoch(of.epoch),
        round: of.round,
    }
}

fn control_epoch(skep_replica::Epoch { volume, number, id }: skep_replica::Epoch) -> Epoch {
    Epoch { volume, number, id }
}

fn replica_epoch(Epoch { volume, number, id }: Epoch) -> skep_replica::Epoch {
    skep_replica::Epoch { volume, number, id }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

fn synced_at(instant: Instant) -> Synced {
    Synced::ago(clock::monotonic(), millis(instant.elapsed()))
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Orders>("replication-orders");
    }
}
