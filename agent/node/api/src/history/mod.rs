//! `/skep/v1/history`: the receiving node asks every node for its history, and merges them. That
//! needs no leader, and costs nothing until a client asks.
//!
//! Invariant: a node that did not give all its entries is named.

mod merge;

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::{proxy, time};
use skep_backend::{Events, Peers, System};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::threads;
use skep_control::engine::{Contact, View};
use skep_model::{Labels, NodeId, WallTime};
use skep_types::history::{
    Entry, Gap, HistoryQuery, NODE_PATH, NodeHistory, TIMELINE_PATH, Timeline, Witness,
};
use skep_types::system::{Actor, Event};
use smol::lock::Semaphore;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Timeout for one node's answer, the connection included.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout after which this node starts no further request.
const TIMELINE_TIMEOUT: Duration = Duration::from_secs(12);
/// Entries from each manager, and from all workers together. One takes about 1 kB in memory.
const ENTRIES_MAX: usize = 4_000;
/// Entries from each worker of a large swarm.
const WORKER_ENTRIES_MIN: usize = 20;

/// Maximum number of concurrent requests to other nodes.
static REQUESTS: Semaphore = Semaphore::new(8);
/// Timelines that are built at one time.
static TIMELINES: Semaphore = Semaphore::new(1);

pub(crate) fn routes<B: Events + Peers + System>(router: &mut Router<B>) {
    router.get(TIMELINE_PATH, timeline);
    router.with_target(RouteTarget::AnyNode, |router| router.get(NODE_PATH, own));
}

async fn timeline<B: Events + Peers + System>(call: Call<B>) -> Result<Reply> {
    let since = call.query.time("since")?;
    let until = call.query.time("until")?;
    let now = call.query.time("now")?.unwrap_or_else(time::now);
    let Histories { entries, gaps } = gather(&call, now, since.unwrap_or_default(), until).await;
    let events = merge::events(entries);
    Ok(response::json(&Timeline { events, gaps }))
}

async fn own<B: Events>(call: Call<B>) -> Result<Reply> {
    let query = HistoryQuery {
        now: call.query.required_number("now")?,
        since: call.query.required_number("since")?,
        until: call.query.required_number("until")?,
        limit: call.query.required_number("limit")?,
    };
    let mut history = call.node.history(query).await?;
    hide_restricted(&call, &mut history.entries);
    Ok(response::json(&history))
}

/// Leaves only the types that a caller who may not list secrets and keys can see elsewhere.
fn hide_restricted<B>(call: &Call<B>, entries: &mut Vec<Entry>) {
    const PUBLIC: [&str; 7] = [
        "network",
        "node",
        "replicated-volume",
        "service",
        "stack",
        "swarm",
        "volume",
    ];
    if !call.origin.is_trusted() {
        entries.retain(|it| it.witness != Witness::Log || PUBLIC.contains(&it.kind.as_str()));
    }
}

/// What the nodes have answered.
#[derive(Default)]
pub(crate) struct Histories {
    /// Each with the number of its node.
    entries: Vec<(usize, Entry)>,
    gaps: Vec<Gap>,
}

/// Identifies the live events that a timeline has replayed.
#[derive(Default)]
pub(crate) struct ReplayedEvents {
    keys: BTreeSet<(i64, String)>,
}

impl ReplayedEvents {
    pub(crate) fn contains(&self, event: &Event) -> bool {
        event.scope == "swarm"
            && self
                .keys
                .contains(&(event.time_nano, event.actor.id.clone()))
    }
}

impl Histories {
    /// Merges the timeline into the events that this node has in memory. Each gap is an event at
    /// the time `end`.
    pub(crate) fn merge_into(mut self, past: &mut Vec<Event>, end: WallTime) -> ReplayedEvents {
        let is_in_memory = |entry: &Entry| {
            let is_same = |it: &Event| it.time_nano == entry.time && it.kind == entry.kind;
            entry.witness == Witness::Node && past.iter().any(is_same)
        };
        self.entries.retain(|(_, entry)| !is_in_memory(entry));
        let replayed = ReplayedEvents {
            keys: self
                .entries
                .iter()
                .map(|(_, it)| (it.time, it.id.clone()))
                .collect(),
        };
        past.retain(|event| !replayed.contains(event));
        // The events in memory keep their order, also across a step of the clock.
        let mut stored = merge::events(self.entries).into_iter().peekable();
        for event in std::mem::take(past) {
            past.extend(std::iter::from_fn(|| {
                stored.next_if(|it| it.time_nano <= event.time_nano)
            }));
            past.push(event);
        }
        past.extend(stored);
        past.extend(self.gaps.into_iter().map(|Gap { node, reason }| {
            let attributes = Labels::from([("reason".to_owned(), reason)]);
            let actor = Actor {
                id: node,
                attributes,
            };
            merge::event("history".into(), "incomplete".into(), actor, end.0)
        }));
        replayed
    }
}

struct Source {
    name: String,
    is_local: bool,
    is_manager: bool,
    /// `None` if it is down.
    contact: Option<Contact>,
}

/// Lists the managers and then the workers, in the same order on every node.
fn sources(view: View<'_>, hostname: String) -> Vec<Source> {
    let Some(own) = view.node_id() else {
        return vec![Source {
            name: hostname,
            is_local: true,
            is_manager: true,
            contact: None,
        }];
    };
    let managers: BTreeSet<NodeId> = view.managers().into_iter().map(|it| it.node).collect();
    let mut all: BTreeSet<NodeId> = view.state().nodes().map(|it| it.id.clone()).collect();
    if all.is_empty() {
        all.extend(view.said().map(|it| it.0).chain([own]).cloned());
    }
    let sources = managers.iter().chain(all.difference(&managers)).map(|id| {
        let stored = view
            .state()
            .node(id)
            .map(|it| it.description.hostname.clone());
        let said = || Some(view.said_by(id)?.body().description.hostname);
        Source {
            name: stored.or_else(said).unwrap_or_else(|| id.to_string()),
            is_local: id == own,
            is_manager: managers.contains(id),
            contact: view.contact(id).filter(|_| !view.is_down(id)),
        }
    });
    sources.collect()
}

/// Asks all nodes for a period on the reader's clock, which shows `now`.
pub(crate) async fn gather<B: Events + Peers + System>(
    call: &Call<B>,
    now: WallTime,
    since: WallTime,
    until: Option<WallTime>,
) -> Histories {
    let started = Instant::now();
    let _permit = TIMELINES.acquire().await;
    let hostname = call.node.info().await.hostname;
    let sources = call.node.view(|view| sources(view, hostname)).await;
    let workers = sources.iter().filter(|it| !it.is_manager).count();
    let share = (ENTRIES_MAX / workers.max(1)).max(WORKER_ENTRIES_MIN);
    let requests: Vec<_> = sources
        .into_iter()
        .map(|source| {
            let query = HistoryQuery {
                now: now.0,
                since: since.0,
                until: until.map_or(i64::MAX, |it| it.0),
                limit: if source.is_manager {
                    ENTRIES_MAX
                } else {
                    share
                },
            };
            let node = call.node.clone();
            threads::spawn(async move { (ask(&node, &source, query, started).await, source) })
        })
        .collect();
    let mut all = Histories::default();
    for (number, request) in requests.into_iter().enumerate() {
        let (answer, source) = request.await;
        let reason = match &answer {
            Ok(it) if !it.is_truncated => None,
            Ok(_) => Some("it has more entries: ask for a shorter period".to_owned()),
            Err(e) => Some(e.message.clone()),
        };
        let mut entries = answer.unwrap_or_default().entries;
        entries.retain(|it| source.is_manager || is_own_affair(it));
        hide_restricted(call, &mut entries);
        for mut entry in entries {
            if entry.witness == Witness::Node {
                entry.set("node", &source.name);
            }
            all.entries.push((number, entry));
        }
        let node = source.name;
        all.gaps.extend(reason.map(|reason| Gap { node, reason }));
    }
    all
}

/// A worker speaks only for itself, so that it cannot forge an event on which programs act.
fn is_own_affair(entry: &Entry) -> bool {
    let kinds = ["agent", "bundle", "condition", "job", "task"];
    let actions = ["poweroff", "reboot", "shell"];
    entry.witness == Witness::Node
        && (kinds.contains(&&*entry.kind) || actions.contains(&&*entry.action))
}

async fn ask<B: Events + Peers>(
    node: &B,
    source: &Source,
    mut query: HistoryQuery,
    started: Instant,
) -> Result<NodeHistory> {
    let _permit = REQUESTS.acquire().await;
    let waited = started.elapsed();
    query.now = query.now.saturating_add(waited.as_nanos() as i64);
    let HistoryQuery {
        now,
        since,
        until,
        limit,
    } = query;
    if source.is_local {
        let stalled = || Err(Error::unavailable("its disk does not respond"));
        return with_timeout(NODE_TIMEOUT, node.history(query))
            .await
            .unwrap_or_else(stalled);
    }
    let contact = match &source.contact {
        Some(contact) if waited < TIMELINE_TIMEOUT => contact,
        Some(_) => return Err(Error::unavailable("no time was left to ask it: try again")),
        None => return Err(Error::unavailable("it is down")),
    };
    let uri = format!("{NODE_PATH}?now={now}&since={since}&until={until}&limit={limit}");
    let mut history: NodeHistory = proxy::get_json(node, contact, &uri, NODE_TIMEOUT).await?;
    history.entries.truncate(limit);
    Ok(history)
}
