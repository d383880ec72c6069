//! Performs the leader's decisions about replicated volumes, and reports this node's copies.
//!
//! The node stores the records that concern it, so tasks start and rounds continue without a manager.
//!
//! Invariant: a volume has either one step or its rounds under way, never both.

mod adoption;
mod damage;
mod handover;
mod held;
mod hung_disk;
mod local_points;
mod own_points;
mod pipe;
mod point_fetch;
mod point_orders;
mod point_stream;
mod points;
mod receiver;
mod round;
mod sender;
mod steps;
mod sync;

use super::endpoint::Endpoint;
use super::engine_handle::{EngineHandle, Message};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::{clock, disk, mirror, threads};
use skep_control::engine::Input;
use skep_control::wire::NodeRecords;
use skep_executor::{Executor, Primaries};
use skep_model::replication::{
    Adoption, CopyReport, CopyReports, Epoch, Handover, Holdings, LocalPoint, PointOrder,
    PointPolicy, Position, Promotion, ReplicatedVolume, Step, StorageNotes, Synced, session_name,
};
use skep_model::{NodeId, WallTime};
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
    /// How long this node keeps each volume's restore points, in milliseconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    keep_ms: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    promotions: BTreeMap<String, Promotion>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    adoptions: BTreeMap<String, Adoption>,
    /// The volumes whose points this node keeps beside their primary.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    own_points: BTreeSet<String>,
    #[serde(skip)]
    handovers: BTreeMap<String, Handover>,
    /// Never stored: only a living leader waits for a point.
    #[serde(skip)]
    points: BTreeMap<String, PointOrder>,
    /// The sessions of the local points that the leader has. `None` until this node has received them.
    #[serde(skip)]
    local_points: Option<BTreeSet<String>>,
}

impl Orders {
    fn of(view: skep_control::view::View<'_>) -> Self {
        let node = view.node_id().cloned().unwrap_or_default();
        let volumes = view.replicated_volumes();
        let policies = view.node_records_of::<PointPolicy>();
        let keep_ms = volumes.iter().map(|(name, record)| {
            let policy = policies.get(name).cloned().unwrap_or_default();
            let keep_ms = if record.is_removed {
                0
            } else {
                policy.keep_ms_on(&node)
            };
            (name.clone(), keep_ms)
        });
        let is_own = |name: &String| {
            volumes
                .get(name)
                .is_some_and(|record| record.primary == node && !record.is_removed)
        };
        let own_points = policies
            .iter()
            .filter(|(name, policy)| policy.is_on_primary && is_own(name));
        let handovers = policies
            .iter()
            .filter_map(|(name, policy)| Some((name.clone(), policy.handover.clone()?)));
        let mut points = view.node_records_of::<PointOrder>();
        // What a node has copied for such an order is of no more use.
        points.retain(|_, order| !order.takes_night || order.places.is_empty());
        let made = view.node_records_of::<LocalPoint>().into_values();
        let made = made
            .filter(|point| point.missed.is_none() && point.night.is_none())
            .map(|point| session_name(point.id));
        let local_points = Some(made.chain(points.keys().cloned()).collect());
        Self {
            own_points: own_points.map(|(name, _)| name.clone()).collect(),
            handovers: handovers.collect(),
            keep_ms: keep_ms.collect(),
            node,
            volumes,
            promotions: view.node_records_of(),
            adoptions: view.node_records_of(),
            points,
            local_points,
        }
    }

    /// Returns the next step of this node's copy.
    fn step(&self, name: &str, report: &CopyReport) -> Option<Step> {
        let record = self.volumes.get(name)?;
        let promotion = self.promotions.get(name);
        report
            .held
            .next_step(&self.node, record, promotion, report.changed)
    }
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
    /// The replicas that have got such a round, by the volume's name.
    final_replicas: BTreeMap<String, Vec<NodeId>>,
    /// Since when writes to the disk have hung.
    hung_since: Option<Synced>,
    point_orders: point_orders::Runs,
    /// The local points that this node has kept at its last check.
    kept_points: Option<BTreeSet<String>>,
    /// The sessions whose points this node is fetching, each with its result once it has one.
    fetches: BTreeMap<String, Option<Result<()>>>,
    /// The volumes of which a release needs a point on this node, because no replica took one.
    own_points_wanted: BTreeSet<String>,
    adoption_checks: BTreeMap<String, adoption::Check>,
    takeovers: BTreeMap<String, handover::Takeover>,
}

/// Wakes one task. Several signals before it looks are one.
struct Signal {
    sender: Sender<()>,
    receiver: Receiver<()>,
}

impl Signal {
    fn new() -> Self {
        let (sender, receiver) = bounded(1);
        Self { sender, receiver }
    }

    fn raise(&self) {
        // If the channel is full, the task has yet to look.
        let _ = self.sender.try_send(());
    }

    async fn wait(&self) {
        // The channel stays open, because `self` has its sender.
        let _ = self.receiver.recv().await;
    }
}

struct Shared {
    engine: EngineHandle,
    endpoint: Endpoint,
    executor: Executor,
    primaries: Primaries,
    store: OnceLock<Store>,
    /// The replicas of this node's own primaries, which only serve as the base of their points.
    own_store: OnceLock<Store>,
    table: Mutex<Table>,
    wake: Signal,
    rounds: Semaphore,
    /// Has a message once this node's restore points may need work.
    points_changed: Signal,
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
                own_store: OnceLock::new(),
                table: Mutex::new(Table {
                    orders,
                    ..Table::default()
                }),
                wake: Signal::new(),
                points_changed: Signal::new(),
                rounds: Semaphore::new(ROUNDS_MAX),
            }),
        };
        if replication.shared.primaries.lacks_disk() {
            return replication;
        }
        if let Err(error) = replication.open_store() {
            log::error!("cannot open this node's replicas: {error}");
        }
        let table = lock(&replication.shared.table);
        replication.set_keep(&Orders::default(), &table.orders);
        replication.survey(&table);
        drop(table);
        replication
    }

    fn open_store(&self) -> Result<()> {
        let dir = self.shared.primaries.replication_dir();
        let _ = self.shared.store.set(Store::open(&dir.join("replicas"))?);
        let _ = self
            .shared
            .own_store
            .set(Store::open_daily(&dir.join("own-points"))?);
        Ok(())
    }

    /// Returns the stores that could be opened.
    fn stores(&self) -> impl Iterator<Item = &Store> {
        self.shared
            .store
            .get()
            .into_iter()
            .chain(self.shared.own_store.get())
    }

    fn point_counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (name, count) in self.stores().flat_map(Store::point_counts) {
            *counts.entry(name).or_default() += count;
        }
        counts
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
        // Without its disk, this node knows nothing of its copies, and must report nothing.
        if self.shared.primaries.lacks_disk() {
            return;
        }
        threads::spawn(self.clone().follow_leader()).detach();
        threads::spawn(self.clone().supervise()).detach();
        threads::spawn(self.clone().tend_points()).detach();
    }

    fn wake(&self) {
        self.shared.wake.raise();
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
                    is_new.then(|| (view.node_records().clone(), Orders::of(view)))
                })
                .await;
            let mut own = orders.clone();
            let primaries = &self.shared.primaries;
            let points = self.point_counts();
            own.points.clear();
            own.local_points = None;
            own.handovers.clear();
            own.volumes.retain(|name, it| {
                it.nodes().any(|node| *node == orders.node)
                    || primaries.exists(name)
                    || primaries.has_users(name)
                    || points.contains_key(name)
            });
            own.keep_ms.retain(|name, _| own.volumes.contains_key(name));
            own.promotions
                .retain(|name, _| own.volumes.contains_key(name));
            own.adoptions
                .retain(|name, _| own.volumes.contains_key(name));
            stored.node.clone_from(&own.node);
            // First, so that no restart pairs a copy with an older record.
            if own != stored {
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
            self.set_keep(&table.orders, &orders);
            table.orders = orders;
            self.survey(&table);
            table.senders.iter().for_each(|it| it.wake());
            self.wake();
        }
    }

    async fn supervise(self) {
        loop {
            let (reports, notes, has_errors) = self.reconcile();
            for input in [Input::Notes(notes), Input::Copies(reports)] {
                self.shared.engine.send(Message::Input(input)).await;
            }
            if has_errors {
                clock::with_timeout(RETRY, self.shared.wake.wait()).await;
            } else {
                self.shared.wake.wait().await
            }
        }
    }

    /// Returns what this node holds, and tells the executor which volumes are closed.
    fn survey(&self, table: &Table) -> CopyReports {
        let marks = self.shared.primaries.marks();
        let replicas = self.store().map(Store::list).unwrap_or_default();
        let Orders { node, volumes, .. } = &table.orders;
        let mut reports = CopyReports::new();
        let mut refusals = BTreeMap::new();
        for name in volumes
            .keys()
            .chain(marks.keys())
            .chain(replicas.keys())
            .collect::<BTreeSet<_>>()
        {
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
            let refusal =
                refusal.or_else(|| table.hung_since.map(|_| "this node's disk hangs".into()));
            refusals.extend(refusal.map(|it| (name.clone(), it)));
            reports.insert(name.clone(), report);
        }
        self.shared
            .primaries
            .set_refusals(refusals, table.busy.clone());
        reports
    }

    /// Starts and ends steps and rounds. Also returns whether a failed step is to be retried.
    fn reconcile(&self) -> (CopyReports, StorageNotes, bool) {
        let mut table = lock(&self.shared.table);
        let mut reports = self.survey(&table);
        receiver::cancel_unwanted(&table, &reports);
        self.update_senders(&mut table, &mut reports);
        self.start_steps(&mut table, &mut reports);
        let mut notes = StorageNotes {
            guards_data: true,
            ..StorageNotes::default()
        };
        for (name, points) in self.point_counts() {
            notes.volumes.entry(name).or_default().points = points;
        }
        for (name, nodes) in table.final_replicas.clone() {
            notes.volumes.entry(name).or_default().final_replicas = nodes;
        }
        self.start_point_orders(&mut table, &mut notes);
        self.delete_local_points(&mut table);
        self.check_adoptions(&mut table, &reports, &mut notes);
        self.take_over_points(&mut table, &mut notes);
        own_points::note(&table, &mut notes);
        damage::note(&table, &mut notes);
        hung_disk::note(&table, &mut reports, &mut notes);
        table
            .synced
            .retain(|name, _| reports.get(name).is_some_and(|it| it.held.has_replica));
        reports.retain(|_, it| !it.held.is_empty() || it.error.is_some());
        (reports, notes, !table.errors.is_empty())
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
