//! The one loop that calls the engine.
//!
//! Owns the engine, on a thread of its own. Invariants: inputs are taken one
//! at a time, in the order in which they came; what an effect's writes make
//! durable is told back only after it is; an answer that the engine withheld
//! until then reaches its asker, or the asker learns why not. Decides nothing.

use super::keeper::Keeper;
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

/// Inputs that wait for the engine: a burst of fifty containers makes some two
/// hundred; more makes the senders wait.
const INPUTS_MAX: usize = 1024;
/// Batches of outward effects under way; the engine is far faster than they.
const BATCHES_MAX: usize = 256;
/// Applying the networks costs time for each, so a burst of changes is batched: the
/// pause after one is 1 ms for so many networks, and at most so many ms.
const NETWORKS_PER_REST_MS: usize = 4;
const NETWORKS_REST_MS_MAX: u64 = 500;
/// A swarm with no more networks never pauses.
const UNBATCHED_NETWORKS: usize = 16;

type Asker = Sender<Result<Answer>>;
type Reading = Box<dyn FnOnce(View<'_>) + Send>;

/// What the loop is told.
pub(super) enum Message {
    Input(Input),
    Request(Request, Asker),
    View(Reading),
    /// The keys to the consensus log and the node's own, where the engine had
    /// none yet.
    Unlock(LogKeys, Arc<NodeKey>, Sender<Result<()>>),
    /// The disk does not take what was to be stored.
    NotStored(Error),
    Stop,
}

/// The way to the loop; clones lead to the same. A queue has memory for all that
/// may wait from its beginning: in boxes, that is for pointers only.
#[derive(Clone)]
pub(super) struct Spine(Sender<Box<Message>>);

/// What goes out of the loop, in order.
struct Batch {
    underlay: Option<Underlay>,
    networks: Option<Vec<Network>>,
    routes: Option<Routes>,
    steps: Vec<Step>,
}

impl Batch {
    /// Of what is told as a whole, the latest is true.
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
        // Closed only after the end.
        let _ = self.0.send(Box::new(message)).await;
    }

    pub(super) fn send_blocking(&self, message: Message) {
        let _ = self.0.send_blocking(Box::new(message));
    }

    /// Tells if there is room; for what is said again anyway.
    pub(super) fn try_send(&self, message: Message) {
        let _ = self.0.try_send(Box::new(message));
    }

    /// Asks the engine; resolves when the answer is durable.
    pub(super) async fn request(&self, request: Request) -> Result<Answer> {
        let (asker, answer) = bounded(1);
        self.send(Message::Request(request, asker)).await;
        answer.recv().await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Gives the engine keys that it had not.
    ///
    /// # Errors
    /// When the log does not open with them; then nothing is changed.
    pub(super) async fn unlock(&self, keys: LogKeys, node: Arc<NodeKey>) -> Result<()> {
        let (asker, answer) = bounded(1);
        self.send(Message::Unlock(keys, node, asker)).await;
        answer.recv().await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Reads the engine's tables at one moment.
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
            // The agent ends: the request that asks ends with it.
            Err(_) => std::future::pending().await,
        }
    }
}

fn stopping() -> Error {
    Error::unavailable("the agent is stopping")
}

/// The loop's own state.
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
    /// What this node is to the others, as it was last handed on.
    underlay: Option<Underlay>,
    /// (id, version) of the cluster's networks as they were last handed on.
    networks: Vec<(String, u64)>,
    /// They are not handed on again before then, unless a task or a route needs them.
    networks_rest_until: Millis,
    /// They were not compared in the last step.
    are_networks_unchecked: bool,
    /// The lease of fenced tasks as it was last handed on.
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

    /// Begins on a thread of its own.
    ///
    /// # Errors
    /// When there can be no other thread.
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

    /// Runs until it is told to stop.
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

    /// When the engine wants to be woken.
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
        // To make a container takes no network, and need not wait for any.
        let is_early = |step: &Step| matches!(step, Step::Prepare(_));
        let (early, steps): (Vec<Step>, Vec<Step>) = steps.into_iter().partition(is_early);
        for step in early {
            perform(&self.executor, step);
        }
        let is_news = underlay.is_some() || networks.is_some() || routes.is_some();
        if is_news || !steps.is_empty() {
            // Bounded: when the world is slower than the engine, it waits.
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

    /// Before what starts on it.
    fn hand_on_lease(&mut self) {
        let lease = self.engine.lease();
        if let Some(until) = lease.filter(|_| lease != self.lease) {
            self.executor.lease(until);
        }
        self.lease = lease;
    }

    /// What this node is to the others, if it is not as last handed on.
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

    /// The cluster's networks, if they are not as last handed on.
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

    /// Nobody who waits shall wait for a disk that is full.
    fn tell_all(&mut self, error: &Error) {
        for asker in std::mem::take(&mut self.askers).into_values() {
            let _ = asker.try_send(Err(error.clone()));
        }
    }
}

/// Does what the engine wants done outside, in its order: who is where, before
/// what starts there.
async fn carry_out(batches: Receiver<Batch>, executor: Executor) {
    while let Ok(mut batch) = batches.recv().await {
        // What came meanwhile replaces what was said before: a node that is slow
        // to lead elsewhere would follow ever later.
        let waiting = std::iter::from_fn(|| batches.try_recv().ok());
        waiting.take(BATCHES_MAX).for_each(|next| batch.add(next));
        if let Some(underlay) = batch.underlay
            && let Err(error) = executor.network().set_underlay(underlay).await
        {
            log::error!("tunnels between nodes: {error}");
        }
        if let Some(networks) = batch.networks
            && let Err(error) = executor.network().set_cluster_networks(networks).await
        {
            log::error!("networks of the cluster: {error}");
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

/// A step without the spec that it carries.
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

/// Milliseconds of the clock that the engine decides by: it runs on while the
/// machine sleeps.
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
