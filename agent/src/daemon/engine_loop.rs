//! The engine loop: owns the engine, runs it on a dedicated thread and dispatches its effects. It
//! makes no decisions itself.
//!
//! Invariants:
//! - Inputs are processed one at a time, in arrival order.
//! - The engine is notified of a write only after the write is durable.
//! - A response that the engine holds back until then reaches the caller, or the caller gets an
//!   error that explains why not.

use super::log_writer::Keeper;
use super::swarm::Swarm;
use super::wait::wait;
use crate::backend::{Event, EventKind, EventLog};
use crate::error::{Error, Kind, Result};
use crate::executor::Executor;
use crate::identity::NodeKey;
use crate::metrics::Metrics;
use crate::network::Underlay;
use skep_control::engine::{Answer, Effects, Engine, Input, LogKeys, Request, Ticket, View};
use skep_control::model::{Event as ModelEvent, Millis, Network};
use skep_control::request;
use skep_control::routes::Routes;
use skep_control::worker::{Observation, Step};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::FutureExt as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Capacity of the engine's input queue. Starting 50 containers at once produces about 200 inputs.
/// Senders wait when the queue is full.
const INPUTS_MAX: usize = 1024;
/// Maximum number of queued effect batches. The engine produces them much faster than they are
/// applied.
const BATCHES_MAX: usize = 256;
/// Applying the networks takes time per network, so bursts of changes are batched. The pause after
/// an update is 1 ms per `NETWORKS_PER_REST_MS` networks, and at most `NETWORKS_REST_MS_MAX` ms.
const NETWORKS_PER_REST_MS: usize = 4;
const NETWORKS_REST_MS_MAX: u64 = 500;
/// There is no pause in a swarm with at most this many networks.
const UNBATCHED_NETWORKS: usize = 16;

type Asker = Sender<Result<Answer>>;
type Reading = Box<dyn FnOnce(View<'_>) + Send>;

/// A message to the engine loop.
pub(super) enum Message {
    Input(Input),
    Request(Request, Asker),
    View(Reading),
    /// Supplies the Raft log keys and the node key to an engine that does not have them yet.
    Unlock(LogKeys, Arc<NodeKey>, Sender<Result<()>>),
    /// A write to the engine's logs failed.
    NotStored(Error),
    Stop,
}

/// A cloneable handle to the engine loop. Messages are boxed because the bounded channel allocates
/// its full capacity up front.
#[derive(Clone)]
pub(super) struct Spine(Sender<Box<Message>>);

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
    fn add(&mut self, next: Self) {
        self.underlay = next.underlay.or(self.underlay.take());
        self.networks = next.networks.or(self.networks.take());
        self.routes = next.routes.or(self.routes.take());
        self.steps.extend(next.steps);
    }
}

impl Spine {
    pub(super) fn new() -> (Self, Receiver<Box<Message>>) {
        let (to, from) = bounded(INPUTS_MAX);
        (Self(to), from)
    }

    pub(super) async fn send(&self, message: Message) {
        // The channel closes only after the loop has stopped.
        let _ = self.0.send(Box::new(message)).await;
    }

    pub(super) fn send_blocking(&self, message: Message) {
        let _ = self.0.send_blocking(Box::new(message));
    }

    /// Sends the message unless the queue is full. Use it only for messages that are repeated
    /// anyway.
    pub(super) fn try_send(&self, message: Message) {
        let _ = self.0.try_send(Box::new(message));
    }

    /// Sends a request to the engine and waits for the response, which is sent once the result is
    /// durable.
    pub(super) async fn request(&self, request: Request) -> Result<Answer> {
        let (asker, answer) = bounded(1);
        self.send(Message::Request(request, asker)).await;
        answer.recv().await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Gives the engine the keys that it was started without.
    ///
    /// # Errors
    /// Fails, without changing anything, if the keys do not decrypt the log.
    pub(super) async fn unlock(&self, keys: LogKeys, node: Arc<NodeKey>) -> Result<()> {
        let (asker, answer) = bounded(1);
        self.send(Message::Unlock(keys, node, asker)).await;
        answer.recv().await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Runs `read` on a consistent view of the engine's state.
    pub(super) async fn view<T, F>(&self, read: F) -> T
    where
        T: Send + 'static,
        F: FnOnce(View<'_>) -> T + Send + 'static,
    {
        let (to, from) = bounded(1);
        let reading: Reading = Box::new(move |view| {
            let _ = to.try_send(read(view));
        });
        self.send(Message::View(reading)).await;
        match from.recv().await {
            Ok(value) => value,
            // The agent is exiting, and the calling request ends with it.
            Err(_) => std::future::pending().await,
        }
    }
}

fn stopping() -> Error {
    Error::unavailable("the agent is stopping")
}

/// The state of the engine loop.
pub(super) struct Loop {
    engine: Engine,
    keeper: Keeper,
    swarm: Swarm,
    events: EventLog,
    metrics: Metrics,
    batches: Sender<Batch>,
    executor: Executor,
    askers: BTreeMap<Ticket, Asker>,
    tickets: u64,
    wake_at: Option<Millis>,
    /// The node ID and data path port last sent to the network module.
    underlay: Option<Underlay>,
    /// The ID and version of each cluster network, as last sent to the network module.
    networks: Vec<(String, u64)>,
    /// Networks are not sent again before this time, unless a task or a route needs them.
    networks_rest_until: Millis,
    /// Whether the last step skipped the check for network changes.
    are_networks_unchecked: bool,
    /// The lease of fenced tasks, as last sent to the executor.
    lease: Option<Millis>,
}

impl Loop {
    pub(super) fn new(
        engine: Engine,
        keeper: Keeper,
        swarm: Swarm,
        executor: Executor,
        events: EventLog,
        metrics: Metrics,
    ) -> Self {
        let (batches, outward) = bounded(BATCHES_MAX);
        crate::threads::spawn(carry_out(outward, executor.clone())).detach();
        Self {
            engine,
            keeper,
            swarm,
            events,
            metrics,
            batches,
            executor,
            askers: BTreeMap::new(),
            tickets: 0,
            wake_at: None,
            underlay: None,
            networks: Vec::new(),
            networks_rest_until: Millis::default(),
            are_networks_unchecked: false,
            lease: None,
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
        loop {
            let message = async { messages.recv().await.map_or(Message::Stop, |boxed| *boxed) };
            let observed = async {
                match observations.recv().await {
                    Ok(boxed) => Message::Input(Input::Observed(*boxed)),
                    Err(_) => std::future::pending().await,
                }
            };
            let next = wait(message.or(observed), self.due());
            match next.unwrap_or(Message::Input(Input::Wake)) {
                Message::Input(input) => self.step(input),
                Message::Request(request, asker) => {
                    self.tickets += 1;
                    let ticket = Ticket(self.tickets);
                    self.askers.insert(ticket, asker);
                    self.step(Input::Request { ticket, request });
                }
                Message::View(read) => read(self.engine.view()),
                Message::Unlock(keys, node, asker) => {
                    let unlocked = self.unlock(&keys, node);
                    let _ = asker.try_send(unlocked);
                }
                Message::NotStored(error) => self.tell_all(&error),
                Message::Stop => break,
            }
        }
        self.tell_all(&stopping());
    }

    fn unlock(&mut self, keys: &LogKeys, node: Arc<NodeKey>) -> Result<()> {
        let unlocked = self.engine.unlock(keys);
        unlocked.map_err(|e| Error::internal(e.to_string()))?;
        self.engine.gossip_with(super::gossip_keys(node));
        self.step(Input::Wake);
        Ok(())
    }

    /// Returns the next wake-up time: the engine's timer or the deferred network check.
    fn due(&self) -> Option<Instant> {
        let networks = Some(self.networks_rest_until).filter(|_| self.are_networks_unchecked);
        let left = self
            .wake_at
            .into_iter()
            .chain(networks)
            .min()?
            .since(monotonic());
        Instant::now().checked_add(Duration::from_millis(left))
    }

    fn step(&mut self, input: Input) {
        let begun = Instant::now();
        let effects = self.engine.step(monotonic(), crate::executor::now(), input);
        self.metrics.stepped(begun.elapsed());
        self.hand_on_lease();
        let Effects {
            routes,
            steps,
            writes,
            stored,
            answers,
            events,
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
        let is_news = underlay.is_some() || networks.is_some() || routes.is_some();
        if is_news || !steps.is_empty() {
            // The queue is bounded: the engine blocks if effects are applied too slowly.
            let _ = self.batches.send_blocking(Batch {
                underlay,
                networks,
                routes,
                steps,
            });
        }
        if !writes.is_empty() {
            self.keeper.keep(writes, stored);
        }
        self.swarm.carry_out(&sends, datagrams, trust);
        self.swarm.seal(lock, rekeyed);
        for (ticket, answer) in answers {
            if let Some(asker) = self.askers.remove(&ticket) {
                let _ = asker.try_send(answer.map_err(refused));
            }
        }
        for event in events {
            self.events.publish(translate(event));
        }
    }

    /// Sends a changed lease to the executor. Must run before the steps that start tasks under it.
    fn hand_on_lease(&mut self) {
        let lease = self.engine.lease();
        if let Some(until) = lease.filter(|_| lease != self.lease) {
            self.executor.lease(until);
        }
        self.lease = lease;
    }

    /// Returns the node ID and data path port if they changed since they were last sent.
    fn changed_underlay(&mut self) -> Option<Underlay> {
        let view = self.engine.view();
        let now = Underlay {
            node: view.node_id()?.clone(),
            port: view.data_path_port()?,
        };
        if self.underlay.as_ref() == Some(&now) {
            return None;
        }
        self.underlay = Some(now.clone());
        Some(now)
    }

    /// Returns the cluster's networks if they changed since they were last sent.
    fn changed_networks(&mut self, is_urgent: bool) -> Option<Vec<Network>> {
        self.are_networks_unchecked = !is_urgent && monotonic() < self.networks_rest_until;
        if self.are_networks_unchecked {
            return None;
        }
        let now = self.engine.view().networks();
        let versions: Vec<(String, u64)> = now
            .iter()
            .map(|network| (network.id.0.clone(), network.meta.version.index))
            .collect();
        if versions == self.networks {
            return None;
        }
        let rest_ms =
            (versions.len().saturating_sub(UNBATCHED_NETWORKS) / NETWORKS_PER_REST_MS) as u64;
        self.networks_rest_until = monotonic().plus(rest_ms.min(NETWORKS_REST_MS_MAX));
        self.networks = versions;
        Some(self.engine.view().networks().into_iter().cloned().collect())
    }

    /// Fails all pending requests with `error`, so that no caller waits on a full disk.
    fn tell_all(&mut self, error: &Error) {
        for asker in std::mem::take(&mut self.askers).into_values() {
            let _ = asker.try_send(Err(error.clone()));
        }
    }
}

/// Applies the engine's effects in order: underlay, networks and routes first, then the task steps
/// that depend on them.
async fn carry_out(batches: Receiver<Batch>, executor: Executor) {
    while let Ok(mut batch) = batches.recv().await {
        // Merge all queued batches, so that newer state replaces older state. Otherwise a node that
        // applies routes slowly would fall further and further behind.
        let waiting = std::iter::from_fn(|| batches.try_recv().ok());
        waiting.take(BATCHES_MAX).for_each(|next| batch.add(next));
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
    log::debug!("step {}", brief(&step));
    executor.perform(step);
}

/// Formats a step for the log, without its spec.
fn brief(step: &Step) -> String {
    match step {
        Step::Prepare(run) => format!("prepare {}", run.name),
        Step::Start { task } => format!("start {task}"),
        Step::Stop { task, grace_ms } => format!("stop {task} within {grace_ms} ms"),
        Step::Remove { task } => format!("remove {task}"),
        Step::RestartLocal { container } => format!("restart container {container}"),
        Step::Measure { task } => format!("measure {task}"),
        Step::KeepFiles { files } => format!("keep {} secrets and configs", files.len()),
    }
}

/// Returns the engine's clock in milliseconds. This is `CLOCK_BOOTTIME`, which keeps running during
/// suspend.
pub(super) fn monotonic() -> Millis {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let millis = i128::from(at.tv_sec) * 1000 + i128::from(at.tv_nsec) / 1_000_000;
    Millis(u64::try_from(millis).unwrap_or(0))
}

fn refused(refusal: request::Refusal) -> Error {
    let kind = match refusal.kind {
        request::Kind::Invalid => Kind::Invalid,
        request::Kind::NotFound => Kind::NotFound,
        request::Kind::Conflict => Kind::Conflict,
        request::Kind::Internal => Kind::Internal,
        request::Kind::NotImplemented => Kind::NotImplemented,
        request::Kind::Unavailable | request::Kind::NotLeader => Kind::Unavailable,
    };
    Error {
        kind,
        message: refusal.message,
    }
}

fn translate(event: ModelEvent) -> Event {
    Event {
        kind: match event.kind {
            "node" => EventKind::Node,
            "network" => EventKind::Network,
            "secret" => EventKind::Secret,
            "config" => EventKind::Config,
            _ => EventKind::Service,
        },
        action: event.action.to_owned(),
        id: event.id,
        attributes: event.attributes,
        swarm: true,
        time: event.time,
    }
}
