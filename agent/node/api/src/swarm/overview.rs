//! `GET /skep/v1/overview`: streams the changes of nodes, services and tasks, for dashboards.
//!
//! The engine has no event for a task, so the leader compares hashes while a client listens. It
//! lists the tasks of only those services whose hash has changed, and sends only what differs.

use super::nodes::{NodeWithStatus, node_body};
use super::services::{service_body, service_status};
use super::{read_state, redact, tasks};
use crate::events::event_body;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use serde_json::Value;
use skep_backend::{Event, EventKind, Events, SwarmView};
use skep_base::error::Result;
use skep_control::engine::View;
use skep_control::plan::RevisionComparer;
use skep_model::{NodeId, Service, ServiceId, WallTime, WorkerAccess};
use skep_types::overview::{Changes, TaskSummary};
use smol::stream::{Boxed, StreamExt as _};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

/// Pause between two comparisons. A change must reach a page within a second.
const INTERVAL: Duration = Duration::from_millis(400);
/// A slow comparison is followed by a pause of this many times its duration, so that a watcher
/// takes at most a tenth of the engine's time.
const PAUSE_FACTOR: u32 = 9;
/// A client takes a longer silence for a lost leader.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A line of the initial listing ends with the service that brings it to this many tasks.
const LISTED_TASKS_MAX: usize = 1000;

pub(super) fn routes<B: Events + SwarmView>(router: &mut Router<B>) {
    router.get("/skep/v1/overview", overview);
}

async fn overview<B: Events + SwarmView>(call: Call<B>) -> Result<Reply> {
    let access = read_state(&call.node, |view| Ok(view.worker_access())).await?;
    let events = call.node.events(Some(WallTime::NEVER));
    let watch = Watch {
        events: smol::stream::iter(events.past).chain(events.live).boxed(),
        sent: Sent {
            is_trusted: call.origin.is_trusted(),
            ..Sent::default()
        },
        access,
        pause: Duration::ZERO,
        node: call.node,
    };
    let lines = smol::stream::unfold(watch, |mut watch| async {
        let line = response::json_line(&watch.next().await?);
        Some((Ok(line), watch))
    });
    Ok(response::streaming(response::JSON, lines))
}

struct Watch<B> {
    node: B,
    events: Boxed<Event>,
    sent: Sent,
    /// The setting under which the client was admitted.
    access: WorkerAccess,
    pause: Duration,
}

impl<B: SwarmView> Watch<B> {
    /// Returns the next line, or `None` once this node no longer leads or the access has changed.
    async fn next(&mut self) -> Option<Changes<Value>> {
        smol::Timer::after(self.pause).await;
        let mut sent = std::mem::take(&mut self.sent);
        let access = self.access;
        let compared = self.node.view(move |view| {
            let started = Instant::now();
            let goes_on = view.is_leader() && view.worker_access() == access;
            let changes = goes_on.then(|| sent.compare(&view))?;
            Some((sent, changes, started.elapsed()))
        });
        let (sent, mut changes, took) = compared.await?;
        self.sent = sent;
        self.pause = if changes.more {
            took.min(PAUSE_MAX)
        } else {
            (took * PAUSE_FACTOR).clamp(INTERVAL, PAUSE_MAX)
        };
        while let Some(event) = smol::future::poll_once(self.events.next()).await {
            // The log ends the stream of a reader that has fallen behind.
            let event = event?;
            if event.kind == EventKind::Node {
                changes.events.push(event_body(event));
            }
        }
        Some(changes)
    }
}

/// Hashes of what the client has.
#[derive(Default)]
struct Sent {
    is_trusted: bool,
    is_listed: bool,
    nodes: BTreeMap<NodeId, u64>,
    services: BTreeMap<ServiceId, SentService>,
}

#[derive(Default)]
struct SentService {
    /// Of everything that the service and its tasks are computed from.
    inputs: u64,
    body: u64,
    tasks: BTreeMap<String, u64>,
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Sent {
    fn compare(&mut self, view: &View<'_>) -> Changes<Value> {
        let mut changes = Changes::default();
        self.compare_nodes(view, &mut changes);
        // A node's status shows in its tasks.
        let nodes = hash(&self.nodes);
        self.services.retain(|id, sent| {
            let exists = view.state().service(id).is_some();
            if !exists {
                changes.removed.push(id.to_string());
                changes.removed.extend(sent.tasks.keys().cloned());
            }
            exists
        });
        for service in view.state().services() {
            if !self.is_listed && changes.tasks.len() >= LISTED_TASKS_MAX {
                changes.more = true;
                return changes;
            }
            if !self.is_listed && self.services.contains_key(&service.id) {
                continue;
            }
            let mut inputs = DefaultHasher::new();
            (nodes, service_hash(service)).hash(&mut inputs);
            view.hash_tasks_of(&service.id, &mut inputs);
            let sent = self.services.entry(service.id.clone()).or_default();
            if std::mem::replace(&mut sent.inputs, inputs.finish()) != inputs.finish() {
                sent.compare_body(view, service, self.is_trusted, &mut changes);
                sent.compare_tasks(view, service, &mut changes);
            }
        }
        self.is_listed = true;
        changes
    }

    fn compare_nodes(&mut self, view: &View<'_>, changes: &mut Changes<Value>) {
        self.nodes.retain(|id, _| {
            let exists = view.state().node(id).is_some();
            changes.removed.extend((!exists).then(|| id.to_string()));
            exists
        });
        for node in view.state().nodes() {
            let status = view.node_status(node);
            let manager = view.manager_status(node);
            let manager = manager.map(|it| (it.is_leader, it.reachability.as_str()));
            let status = (status.state.as_str(), status.message, status.addr);
            let now = hash((node.meta.version.index, status, manager));
            if self.nodes.get(&node.id) != Some(&now) {
                self.nodes.insert(node.id.clone(), now);
                let body = node_body(NodeWithStatus::new(view, node));
                changes.nodes.push(body);
            }
        }
    }
}

fn service_hash(service: &Service) -> u64 {
    let update = service.update_status.as_ref();
    let update = update.map(|status| (status.state.as_str(), &status.message));
    hash((service.meta.version.index, service.revision, update))
}

impl SentService {
    fn compare_body(
        &mut self,
        view: &View<'_>,
        service: &Service,
        is_trusted: bool,
        changes: &mut Changes<Value>,
    ) {
        let counts = view.counts(service);
        let numbers = (counts.running, counts.desired, counts.completed);
        let now = hash((service_hash(service), numbers));
        if std::mem::replace(&mut self.body, now) == now {
            return;
        }
        let mut service = service.clone();
        if !is_trusted {
            redact::service(&mut service);
        }
        let mut body = service_body(&service);
        body.service_status = Some(service_status(counts));
        changes.services.push(body);
    }

    fn compare_tasks(&mut self, view: &View<'_>, service: &Service, changes: &mut Changes<Value>) {
        let mut before = std::mem::take(&mut self.tasks);
        let mut comparer = RevisionComparer::default();
        for task in view.tasks_of(&service.id) {
            let revision = &task.revision;
            let node = task.node.as_ref();
            let summary = TaskSummary {
                id: task.id.to_string(),
                service_id: task.service.to_string(),
                node_id: node.map_or("", NodeId::as_str).to_owned(),
                slot: tasks::slot(&task),
                image: revision.task.container_spec.image.clone(),
                state: task.status.state.as_str().into(),
                desired_state: task.desired.as_str().into(),
                message: task.status.message.clone(),
                err: task.status.public_error(),
                up_to_date: comparer.is_up_to_date(view.state(), service, revision.number, node),
                time_nano: task.status.timestamp.0,
                ports: task.status.ports.iter().map(Into::into).collect(),
            };
            let now = hash(&summary);
            self.tasks.insert(summary.id.clone(), now);
            if before.remove(&summary.id) != Some(now) {
                changes.tasks.push(summary);
            }
        }
        changes.removed.extend(before.into_keys());
    }
}
