//! The engine loop: owns the engine, runs it on a dedicated thread and dispatches its effects. It
//! makes no decisions itself.
//!
//! Invariants:
//! - Inputs are processed one at a time, in arrival order.
//! - The engine is notified of a write only after the write is durable.
//! - A response that the engine holds back until then reaches the caller, or the caller gets an
//!   error that explains why not.

mod block_on;
mod inbox;
pub(super) mod log_writer;

use super::engine_handle::{Message, ReplySender, stopping_error};
use super::history::History;
use super::swarm::Swarm;
use crate::metrics::Metrics;
use inbox::{Inbox, Next};
use log_writer::LogWriter;
use skep_backend::{Event, EventKind, EventLog};
use skep_base::clock::monotonic;
use skep_base::error::{Error, Result};
use skep_control::discovery::Routes;
use skep_control::engine::{Effects, Engine, Input, KeySource, LogKeys, Request, Ticket};
use skep_control::worker::{Observation, Step};
use skep_executor::Executor;
use skep_model::data_report::DataReport;
use skep_model::{Event as ModelEvent, Millis, Network};
use skep_network::Underlay;
use skep_transport::identity::{GossipKeys, NodeKey};
use smol::channel::{Receiver, Sender, bounded};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum number of queued effect batches. The engine produces them much faster than they are
/// applied.
const BATCHES_MAX: usize = 256;
/// Applying the networks takes time per network, so bursts of changes are batched. The pause after
/// an update is 1 ms per `NETWORKS_PER_PAUSE_MS` networks, and at most `NETWORKS_PAUSE_MS_MAX` ms.
const NETWORKS_PER_PAUSE_MS: usize = 4;
const NETWORKS_PAUSE_MS_MAX: u64 = 500;
/// There is no pause in a swarm with at most this many networks.
const UNBATCHED_NETWORKS: usize = 16;

/// Effects for the network and the executor, applied in field order.
struct Batch {
    underlay: Option<Underlay>,
    networks: Option<Vec<Network>>,
    routes: Option<Routes>,
    steps: Vec<Step>,
}

impl Batch {
    /// Merges a later batch into this one. Full-state updates replace older ones, and steps are
    /// appended.
    fn merge(&mut self, next: Self) {
        self.underlay = next.underlay.or(self.underlay.take());
        self.networks = next.networks.or(self.networks.take());
        self.routes = next.routes.or(self.routes.take());
        self.steps.extend(next.steps);
    }
}

/// The state of the engine loop.
pub(super) struct EngineLoop {
    engine: Engine,
    log_writer: LogWriter,
    swarm: Swarm,
    events: EventLog,
    history: History,
    metrics: Metrics,
    batches: Sender<Batch>,
    executor: Executor,
    pending: BTreeMap<Ticket, ReplySender>,
    last_ticket: u64,
    watchers: Vec<super::engine_handle::Watcher>,
    wake_at: Option<Millis>,
    /// The node ID and data path port last sent to the network module.
    underlay: Option<Underlay>,
    /// The ID and version of each cluster network, as last sent to the network module.
    networks: Vec<(String, u64)>,
    /// Networks are not sent again before this time, unless a task or a route needs them.
    networks_paused_until: Millis,
    /// Whether the last step skipped the check for network changes.
    are_networks_unchecked: bool,
    /// The lease of fenced tasks, as last sent to the executor.
    lease: Option<Millis>,
    /// Whether the threads have a manager's CPU priority.
    has_priority: bool,
}

impl EngineLoop {
    pub(super) fn new(
        engine: Engine,
        log_writer: LogWriter,
        swarm: Swarm,
        executor: Executor,
        (events, history): (EventLog, History),
        metrics: Metrics,
    ) -> Self {
        let (batches, batch_rx) = bounded(BATCHES_MAX);
        skep_base::threads::spawn(apply_batches(batch_rx, executor.clone())).detach();
        Self {
            engine,
            log_writer,
            swarm,
            events,
            history,
            metrics,
            batches,
            executor,
            pending: BTreeMap::new(),
            last_ticket: 0,
            watchers: Vec::new(),
            wake_at: None,
            underlay: None,
            networks: Vec::new(),
            networks_paused_until: Millis::default(),
            are_networks_unchecked: false,
            lease: None,
            has_priority: false,
        }
    }

    /// Starts the loop on its own thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub(super) fn start(
        self,
        messages: Receiver<Box<Message>>,
        observations: Receiver<Box<Observation>>,
    ) -> Result<JoinHandle<()>> {
        let thread = std::thread::Builder::new().name("engine".into());
        thread
            .spawn(move || self.run(messages, observations))
            .map_err(|e| Error::internal(format!("cannot start a thread: {e}")))
    }

    /// Processes messages until `Message::Stop` arrives.
    fn run(mut self, messages: Receiver<Box<Message>>, observations: Receiver<Box<Observation>>) {
        self.step(Input::Wake);
        let mut inbox = Inbox::new(messages, observations);
        loop {
            let message = match inbox.next(self.next_wake()) {
                Next::Message(message) => *message,
                Next::Observation(observation) => Message::Input(self.observed(*observation)),
                Next::Wake => Message::Input(Input::Wake),
                Next::Closed => Message::Stop,
            };
            match message {
                Message::Input(input) => self.step(input),
                Message::Request(request, caller, reply_tx) => {
                    self.submit(request, caller, reply_tx)
                }
                Message::View(read) => read(self.engine.view_at(skep_base::clock::monotonic())),
                Message::Watch(watcher) => self.watchers.push(watcher),
                Message::Unlock(keys, node, reply_tx) => {
                    let unlocked = self.unlock(&keys, node);
                    let _ = reply_tx.try_send(unlocked);
                }
                Message::WriteFailed(error) => self.fail_pending(&error),
                Message::Stop => break,
            }
            let view = self.engine.view();
            self.watchers.retain_mut(|watcher| !watcher(view));
        }
        self.fail_pending(&stopping_error());
    }

    /// Gives a request to the engine, unless its change would wait for a failing disk and then take
    /// effect long after the caller has given up.
    fn submit(&mut self, request: Request, caller: String, reply_tx: ReplySender) {
        if let Some(error) = self.log_writer.refusal()
            && self.engine.view().is_leader()
        {
            return drop(reply_tx.try_send(Err(error)));
        }
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.pending.insert(ticket, reply_tx);
        self.step(Input::Request {
            ticket,
            request,
            caller,
        });
    }

    fn unlock(&mut self, keys: &LogKeys, node: Arc<NodeKey>) -> Result<()> {
        let unlocked = self.engine.unlock(keys);
        unlocked.map_err(|e| Error::internal(e.to_string()))?;
        self.engine.gossip_with(gossip_keys(node));
        self.step(Input::Wake);
        Ok(())
    }

    /// Returns the next wake-up time: the engine's timer or the deferred network check.
    fn next_wake(&self) -> Option<Instant> {
        let networks = self
            .are_networks_unchecked
            .then_some(self.networks_paused_until);
        let left = self
            .wake_at
            .into_iter()
            .chain(networks)
            .min()?
            .since(monotonic());
        Instant::now().checked_add(Duration::from_millis(left))
    }

    /// Returns the engine's input for an observation of the executor.
    fn observed(&self, observation: Observation) -> Input {
        match &observation {
            Observation::Prepared { task, .. } => {
                let ports = self.executor.exposed_ports(task);
                Input::Prepared(observation, ports)
            }
            Observation::Data(report) => Input::Data(DataReport::clone(report)),
            _ => Input::Observed(observation),
        }
    }

    /// Lets a manager's engine and QUIC run before the node's other work. The whole swarm waits for
    /// them, and late heartbeats cost an election.
    fn sync_priority(&mut self) {
        let is_manager = self.engine.view().is_manager();
        if std::mem::replace(&mut self.has_priority, is_manager) == is_manager {
            return;
        }
        let apply = move || {
            if let Err(error) = skep_base::priority::set_raised(is_manager) {
                log::debug!("cannot change a thread's CPU priority: {error}");
            }
        };
        apply();
        skep_base::threads::spawn(async move { apply() }).detach();
    }

    /// Runs one step of the engine at the current time, and applies its effects.
    fn step(&mut self, input: Input) {
        let started = Instant::now();
        let wall = skep_executor::now();
        let effects = self.engine.handle(monotonic(), wall, input);
        self.metrics.record_step(started.elapsed());
        self.sync_lease();
        self.sync_priority();
        let Effects {
            routes,
            steps,
            writes,
            stored,
            answers,
            events,
            history,
            sends,
            datagrams,
            trust,
            lock,
            rekeyed,
            wake_at,
        } = effects;
        self.wake_at = wake_at;
        let underlay = self.changed_underlay();
        let networks = self.changed_networks(routes.is_some() || !steps.is_empty());
        // Creating a container needs no network, so these steps bypass the queue.
        let is_early = |step: &Step| matches!(step, Step::Prepare(_));
        let (early, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_early);
        for step in early {
            perform(&self.executor, step);
        }
        let has_changes = underlay.is_some() || networks.is_some() || routes.is_some();
        if has_changes || !steps.is_empty() {
            // The queue is bounded: the engine blocks if effects are applied too slowly.
            let _ = self.batches.send_blocking(Batch {
                underlay,
                networks,
                routes,
                steps,
            });
        }
        if !writes.is_empty() {
            self.log_writer.submit(writes, stored);
        }
        self.swarm
            .apply_effects(sends, datagrams, trust, self.engine.slowdown());
        self.swarm.queue_key_changes(lock, rekeyed);
        self.history.record_all(history);
        for (ticket, reply) in answers {
            if let Some(reply_tx) = self.pending.remove(&ticket) {
                let _ = reply_tx.try_send(reply.map_err(Error::from));
            }
        }
        for event in events {
            self.events.publish(to_api_event(event));
        }
    }

    /// Sends a changed lease to the executor. Must run before the steps that start tasks under it.
    fn sync_lease(&mut self) {
        let lease = self.engine.lease();
        if let Some(until) = lease.filter(|_| lease != self.lease) {
            self.executor.extend_lease(until);
        }
        self.lease = lease;
    }

    /// Returns the node ID and data path port if they changed since they were last sent.
    fn changed_underlay(&mut self) -> Option<Underlay> {
        let view = self.engine.view();
        let current = Underlay {
            node: view.node_id()?.clone(),
            port: view.data_path_port()?,
        };
        if self.underlay.as_ref() == Some(&current) {
            return None;
        }
        self.underlay = Some(current.clone());
        Some(current)
    }

    /// Returns the cluster's networks if they changed since they were last sent.
    fn changed_networks(&mut self, is_urgent: bool) -> Option<Vec<Network>> {
        self.are_networks_unchecked = !is_urgent && monotonic() < self.networks_paused_until;
        if self.are_networks_unchecked {
            return None;
        }
        let current = self.engine.view().networks();
        let versions: Vec<(String, u64)> = current
            .iter()
            .map(|network| (network.id.0.clone(), network.meta.version.index))
            .collect();
        if versions == self.networks {
            return None;
        }
        let pause_ms =
            (versions.len().saturating_sub(UNBATCHED_NETWORKS) / NETWORKS_PER_PAUSE_MS) as u64;
        self.networks_paused_until = monotonic().plus(pause_ms.min(NETWORKS_PAUSE_MS_MAX));
        self.networks = versions;
        Some(self.engine.view().networks().into_iter().cloned().collect())
    }

    /// Fails all pending requests with `error`, so that no caller waits on a full disk.
    fn fail_pending(&mut self, error: &Error) {
        for reply_tx in std::mem::take(&mut self.pending).into_values() {
            let _ = reply_tx.try_send(Err(error.clone()));
        }
    }
}

/// Applies the engine's effects in order: underlay, networks and routes first, then the task steps
/// that depend on them.
async fn apply_batches(batches: Receiver<Batch>, executor: Executor) {
    while let Ok(mut batch) = batches.recv().await {
        // Merge all queued batches, so that newer state replaces older state. Otherwise a node that
        // applies routes slowly would fall further and further behind.
        let waiting = std::iter::from_fn(|| batches.try_recv().ok());
        waiting.take(BATCHES_MAX).for_each(|next| batch.merge(next));
        if let Some(underlay) = batch.underlay
            && let Err(error) = executor.network().set_underlay(underlay).await
        {
            log::error!("failed to configure the tunnels between nodes: {error}");
        }
        if let Some(networks) = batch.networks
            && let Err(error) = executor.network().set_cluster_networks(networks).await
        {
            log::error!("failed to configure the cluster networks: {error}");
        }
        if let Some(routes) = batch.routes
            && let Err(error) = executor.network().set_routes(routes).await
        {
            log::error!("routes: {error}");
        }
        for step in batch.steps {
            perform(&executor, step);
        }
    }
}

fn perform(executor: &Executor, step: Step) {
    log::debug!("step {}", describe_step(&step));
    executor.perform(step);
}

/// Formats a step for the log, without its spec.
fn describe_step(step: &Step) -> String {
    match step {
        Step::Prepare(run) => format!("prepare {}", run.name),
        Step::Start { task, .. } => format!("start {task}"),
        Step::Stop { task, grace_ms } => format!("stop {task} within {grace_ms} ms"),
        Step::Signal { task, signal } => format!("send {} to {task}", signal.as_str()),
        Step::Remove { task } => format!("remove {task}"),
        Step::RestartLocal { container } => format!("restart container {container}"),
        Step::Measure { task } => format!("measure {task}"),
        Step::KeepFiles { files } => format!("keep {} secrets and configs", files.len()),
    }
}

/// Returns the source of the keys that sign this node's gossip records.
pub(super) fn gossip_keys(key: Arc<NodeKey>) -> KeySource {
    Box::new(move || Box::new(GossipKeys { key: key.clone() }))
}

fn to_api_event(event: ModelEvent) -> Event {
    Event {
        kind: match event.kind {
            "node" => EventKind::Node,
            "network" => EventKind::Network,
            "volume" => EventKind::Volume,
            "secret" => EventKind::Secret,
            "config" => EventKind::Config,
            "service" => EventKind::Service,
            kind => EventKind::Record(kind),
        },
        action: event.action.to_owned(),
        id: event.id,
        attributes: event.attributes,
        swarm: true,
        time: event.time,
    }
}
