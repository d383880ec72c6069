//! `GET /events`: streams past and live events of this node and its swarm, one JSON value per line.

use crate::containers::fleet;
use crate::history::{self, ReplayedEvents};
use crate::http::filters::Filters;
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::{proxy, time};
use hyper::body::Bytes;
use serde_json::json;
use skep_backend::{Containers, Event, EventKind, Events, Peers, SwarmState, System};
use skep_base::error::{Error, Result};
use skep_model::{SECOND, WallTime};
use skep_types::system::{self, Actor};
use smol::future::FutureExt as _;
use smol::stream::{Stream, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// Delay before a watcher that lost the leader reconnects.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Longest line accepted from another node. An event is a few kilobytes.
const LINE_BYTES_MAX: usize = 1 << 20;

/// A `since` within this many nanoseconds means now, because clients round it to seconds.
const LIVE_NANOS: i64 = 2 * SECOND;

const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];

pub(crate) fn routes<B: Containers + Events + Peers + System>(router: &mut Router<B>) {
    router.get("/events", events);
}

async fn events<B: Containers + Events + Peers + System>(call: Call<B>) -> Result<Reply> {
    let raw = call.query.text("filters").to_owned();
    let filters = call.filters(FILTERS)?;
    let since = call.query.time("since")?;
    let until = call.query.time("until")?;
    if let Some(since) = since
        && let Some(until) = until
        && until < since
    {
        return Err(Error::invalid(format!(
            "`since` time ({}) cannot be after `until` time ({})",
            call.query.text("since"),
            call.query.text("until")
        )));
    }
    let events = call.node.events(since);
    let now = time::now();
    let is_requested = |event: &Event| until.is_none_or(|until| event.time <= until);
    let mut past: Vec<_> = events
        .past
        .into_iter()
        .filter(is_requested)
        .map(event_body)
        .collect();
    let wants_swarm = filters.matches_any("scope", |value| value == "swarm");
    // Other nodes get only swarm events; they have their own local events.
    let only_swarm = call.origin.is_node();
    let is_trusted = call.origin.is_trusted();
    let mut live = end_at(events.live, until).map(event_body).boxed();
    if until.is_none() && fleet::is_wanted_by(&call).await {
        live = merge_until_first_ends(live, fleet::events::watch(call.node.clone()));
    }
    let mut replayed = Arc::<ReplayedEvents>::default();
    if let Some(since) = since.filter(|it| !only_swarm && needs_history(&filters, *it, now)) {
        let end = until.map_or(now, |until| until.min(now));
        let histories = history::gather(&call, now, since, Some(end)).await;
        replayed = Arc::new(histories.merge_into(&mut past, end));
    }
    let known = replayed.clone();
    let local = smol::stream::iter(past)
        .chain(live.filter(move |event| !known.contains(event)))
        .filter(move |event| {
            // The action of an exec quotes its command.
            let is_exec = event.action.starts_with("exec_");
            is_trusted || !(is_exec || matches!(&*event.kind, "secret" | "config"))
        })
        .filter(move |it| (it.scope == "swarm" || !only_swarm) && matches_filters(&filters, it))
        .map(|event| Ok(response::json_line(&event)));
    let swarm = call.node.info().await.swarm;
    let is_worker = swarm.state == SwarmState::Active && !swarm.manager;
    if only_swarm || !is_worker || !wants_swarm {
        return Ok(response::streaming(response::JSON, local));
    }
    // Managers generate swarm events themselves. A worker streams them from the leader.
    let watch = LeaderWatch {
        node: call.node,
        filters: swarm_filters(&raw),
        since,
        until,
        lines: None,
        buffer: Vec::new(),
        tracker: NodeEventTracker::default(),
        replayed,
    };
    let remote = smol::stream::unfold(watch, |mut watch| async {
        let line = watch.next_line().await?;
        Some((Ok(line), watch))
    });
    Ok(response::streaming(response::JSON, merge(local, remote)))
}

/// Returns false where asking every node for its history would only delay the live events.
fn needs_history(filters: &Filters, since: WallTime, now: WallTime) -> bool {
    now.0.saturating_sub(since.0) > LIVE_NANOS
        && filters.matches_exact("scope", "swarm")
        && filters.matches_any("type", |kind| !matches!(kind, "container" | "image"))
        && !filters.contains("container")
        && !filters.contains("image")
}

/// Merges two streams and ends when both have ended. The merge in `smol::stream` never ends and
/// polls finished streams again.
fn merge<T: 'static>(
    one: impl Stream<Item = T> + Send + 'static,
    other: impl Stream<Item = T> + Send + 'static,
) -> impl Stream<Item = T> + Send + 'static {
    let mut streams = [Some(one.boxed()), Some(other.boxed())];
    smol::stream::poll_fn(move |context| {
        for slot in &mut streams {
            let next = slot.as_mut().map(|stream| stream.poll_next(context));
            match next {
                Some(Poll::Ready(Some(item))) => return Poll::Ready(Some(item)),
                Some(Poll::Ready(None)) => *slot = None,
                Some(Poll::Pending) | None => {}
            }
        }
        if streams.iter().all(Option::is_none) {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    })
}

/// Adds the items of `other` to a stream, for as long as that lasts.
fn merge_until_first_ends<T: 'static>(
    first: smol::stream::Boxed<T>,
    other: smol::stream::Boxed<T>,
) -> smol::stream::Boxed<T> {
    let ended = first
        .map(Some)
        .chain(smol::stream::once_future(async { None }));
    merge(ended, other.map(Some)).map_while(|item| item).boxed()
}

/// Returns the client's filters, restricted to the swarm scope.
fn swarm_filters(raw: &str) -> String {
    let mut filters = serde_json::from_str(raw).unwrap_or_else(|_| json!({}));
    if let Some(members) = filters.as_object_mut() {
        members.insert("scope".into(), json!({"swarm": true}));
    }
    filters.to_string()
}

/// A worker's stream of swarm events from the leader. Reconnects after a leader change.
struct LeaderWatch<B> {
    node: B,
    filters: String,
    /// Earlier events were either not requested or already delivered.
    since: Option<WallTime>,
    until: Option<WallTime>,
    lines: Option<smol::stream::Boxed<Result<Bytes>>>,
    /// Received bytes that have not yet been returned as a line.
    buffer: Vec<u8>,
    tracker: NodeEventTracker,
    replayed: Arc<ReplayedEvents>,
}

impl<B: Peers> LeaderWatch<B> {
    /// Returns the next line, or `None` at the end of the requested period.
    async fn next_line(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(at) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(at + 1);
                let line = std::mem::replace(&mut self.buffer, rest);
                if self.record_line(&line) {
                    return Some(line);
                }
                continue;
            }
            let Some(lines) = &mut self.lines else {
                self.connect().await?;
                continue;
            };
            match lines.next().await {
                Some(Ok(bytes)) if self.buffer.len() + bytes.len() <= LINE_BYTES_MAX => {
                    self.buffer.extend_from_slice(&bytes);
                }
                _ => {
                    self.lines = None;
                    self.buffer.clear();
                    wait_before_retry(self.until).await?;
                }
            }
        }
    }

    /// Returns false for a duplicate event. Advances `since` so that a reconnect resumes after it.
    fn record_line(&mut self, line: &[u8]) -> bool {
        let event: system::Event = serde_json::from_slice(line).unwrap_or_default();
        if event.time_nano != 0 {
            self.since = Some(WallTime(event.time_nano.saturating_add(1)));
        }
        self.tracker.record(&event) && !self.replayed.contains(&event)
    }

    async fn connect(&mut self) -> Option<()> {
        let time = |name: &str, at: Option<WallTime>| match at {
            Some(at) => format!(
                "&{name}={}.{:09}",
                at.0.div_euclid(SECOND),
                at.0.rem_euclid(SECOND)
            ),
            None => String::new(),
        };
        let since = self.since.get_or_insert_with(time::now);
        let uri = format!(
            "/events?filters={}{}{}",
            percent_encode(&self.filters),
            time("since", Some(*since)),
            time("until", self.until)
        );
        match proxy::get_from_leader(&self.node, &uri).await {
            // This node became the leader or left the swarm, so its own event log applies.
            Ok(None) => return None,
            Ok(Some(response)) => self.lines = response.into_stream().await.ok(),
            Err(error) => log::debug!("failed to get swarm events from the leader: {error}"),
        }
        if self.lines.is_none() {
            wait_before_retry(self.until).await?;
        }
        Some(())
    }
}

/// The last reported state and leader flag of each node. Managers observe these changes at
/// different times, so a new leader could report one again.
#[derive(Default)]
struct NodeEventTracker {
    last_values: BTreeMap<(String, &'static str), String>,
}

impl NodeEventTracker {
    /// Records an event and returns false if it repeats the last reported value.
    fn record(&mut self, event: &system::Event) -> bool {
        let id = &event.actor.id;
        if event.action == "remove" {
            self.last_values.retain(|(node, _), _| node != id);
        }
        // No event has both attributes.
        for attribute in ["state.new", "leader.new"] {
            if let Some(now) = event.actor.attributes.get(attribute) {
                let before = self
                    .last_values
                    .insert((id.to_owned(), attribute), now.to_owned());
                return before.as_ref() != Some(now);
            }
        }
        true
    }
}

/// Waits before a retry. Returns `None` if `until` has passed.
async fn wait_before_retry(until: Option<WallTime>) -> Option<()> {
    if until.is_some_and(|until| until <= time::now()) {
        return None;
    }
    smol::Timer::after(RECONNECT_DELAY).await;
    Some(())
}

/// Ends the stream at `until`, which may already be in the past.
fn end_at(live: smol::stream::Boxed<Event>, until: Option<WallTime>) -> smol::stream::Boxed<Event> {
    let Some(until) = until else { return live };
    let remaining = u64::try_from(until.0.saturating_sub(time::now().0)).unwrap_or(0);
    let timer = smol::Timer::after(Duration::from_nanos(remaining));
    Box::pin(smol::stream::unfold(
        (live, timer),
        move |(mut live, mut timer)| async move {
            let end = async {
                (&mut timer).await;
                None
            };
            // Events may have queued up while the history was read.
            let event = live
                .next()
                .or(end)
                .await
                .filter(|it| it.time <= until || time::now() < until)?;
            Some((event, (live, timer)))
        },
    ))
}

fn matches_filters(filters: &Filters, event: &system::Event) -> bool {
    let kind = event.kind.as_str();
    let name = event
        .actor
        .attributes
        .get("name")
        .map_or("", String::as_str);
    // A filter named after an event type selects that type and one object of it.
    let matches_kind = |key: &str, test: &dyn Fn(&str) -> bool| {
        !filters.contains(key) || kind == key && filters.matches_any(key, test)
    };
    let task_name = event
        .actor
        .attributes
        .get(crate::containers::TASK_NAME_LABEL);
    let object = |value: &str| {
        event.actor.id.starts_with(value)
            || name == value
            || task_name.is_some_and(|task_name| task_name == value)
    };
    let image = |value: &str| {
        let event_image = event
            .actor
            .attributes
            .get("image")
            .map_or(name, String::as_str);
        let bare = |reference: &str| without_tag(reference).to_owned();
        event.actor.id == value
            || event_image == value
            || bare(event_image) == value
            || bare(&event.actor.id) == value
    };
    // The image filter applies to both container and image events.
    let matches_image = !filters.contains("image")
        || matches!(kind, "image" | "container") && filters.matches_any("image", image);
    let action = event.action.split(':').next().unwrap_or("");
    filters.matches_any("event", |value| value == event.action || value == action)
        && filters.matches_exact("type", kind)
        && filters.matches_exact("scope", &event.scope)
        && filters.matches_labels("label", &event.actor.attributes)
        && matches_image
        && [
            "config",
            "container",
            "daemon",
            "network",
            "node",
            "plugin",
            "secret",
            "service",
            "volume",
        ]
        .iter()
        .all(|key| matches_kind(key, &object))
}

fn without_tag(reference: &str) -> &str {
    match reference.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => name,
        _ => reference,
    }
}

fn scope(event: &Event) -> &'static str {
    if event.swarm { "swarm" } else { "local" }
}

pub(crate) fn event_body(event: Event) -> system::Event {
    let has_legacy_fields = matches!(event.kind, EventKind::Container | EventKind::Image);
    let image = event.attributes.get("image");
    system::Event {
        from: image
            .filter(|_| event.kind == EventKind::Container)
            .cloned(),
        id: has_legacy_fields.then(|| event.id.clone()),
        status: has_legacy_fields.then(|| event.action.clone()),
        kind: event.kind.as_str().to_owned(),
        scope: scope(&event).to_owned(),
        time: event.time.seconds(),
        time_nano: event.time.0,
        action: event.action,
        actor: Actor {
            attributes: event.attributes,
            id: event.id,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn event() -> Event {
        let pairs = [
            ("name", "web"),
            ("image", "busybox:latest"),
            ("tier", "front"),
        ];
        Event {
            kind: EventKind::Container,
            action: "exec_start: sh".into(),
            id: "abc".into(),
            attributes: pairs.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
            swarm: false,
            time: WallTime(1_700_000_000_000_000_001),
        }
    }

    #[test]
    fn filters() {
        let is_match = |raw: &str| {
            matches_filters(&Filters::parse(raw, FILTERS).unwrap(), &event_body(event()))
        };
        for yes in [
            "",
            r#"{"type":["container"]}"#,
            r#"{"event":["exec_start"]}"#,
            r#"{"container":["web"]}"#,
            r#"{"container":["ab"]}"#,
            r#"{"image":["busybox"]}"#,
            r#"{"label":["tier=front"]}"#,
            r#"{"scope":["local"]}"#,
        ] {
            assert!(is_match(yes), "{yes}");
        }
        for no in [
            r#"{"type":["image"]}"#,
            r#"{"event":["start"]}"#,
            r#"{"container":["we"]}"#,
            r#"{"network":["web"]}"#,
            r#"{"label":["tier=back"]}"#,
            r#"{"scope":["swarm"]}"#,
        ] {
            assert!(!is_match(no), "{no}");
        }
    }

    #[test]
    fn event_json_has_current_and_legacy_fields() {
        assert_eq!(
            serde_json::to_value(event_body(event())).unwrap(),
            json!({
                "Type": "container", "Action": "exec_start: sh", "status": "exec_start: sh",
                "Actor": {"ID": "abc", "Attributes":
                    {"name": "web", "image": "busybox:latest", "tier": "front"}},
                "id": "abc", "from": "busybox:latest", "scope": "local",
                "time": 1_700_000_000, "timeNano": 1_700_000_000_000_000_001_i64,
            })
        );
    }

    #[test]
    fn merge_ends_after_both_streams_and_never_polls_a_finished_one() {
        let counted = |to: usize| {
            let next = move |at: usize| async move { (at < to).then_some((at, at + 1)) };
            smol::stream::unfold(0, next)
        };
        for (one, other) in [(1, 3), (3, 1), (0, 0)] {
            let all = merge(counted(one), counted(other)).collect::<Vec<usize>>();
            assert_eq!(smol::future::block_on(all).len(), one + other);
        }
    }

    #[test]
    fn an_event_seen_by_two_leaders_is_reported_once() {
        let mut tracker = NodeEventTracker::default();
        let mut is_reported = |action: &str, attributes: Value| {
            let actor = json!({"ID": "n", "Attributes": attributes});
            let event = json!({"Action": action, "Actor": actor});
            tracker.record(&serde_json::from_value(event).unwrap())
        };
        let down = json!({"state.new": "down"});
        let ready = json!({"state.new": "ready"});
        assert!(is_reported("update", down.clone()));
        assert!(is_reported("update", json!({"leader.new": "false"})));
        assert!(!is_reported("update", down));
        assert!(is_reported("update", json!({"name": "n"})));
        assert!(
            is_reported("update", json!({"name": "n"})),
            "it changed twice"
        );
        assert!(is_reported("update", ready.clone()));
        assert!(is_reported("remove", json!({"name": "n"})));
        assert!(is_reported("update", ready), "it joined again");
    }

    #[test]
    fn an_until_time_in_the_past_ends_the_stream() {
        let live: smol::stream::Boxed<Event> = Box::pin(smol::stream::pending());
        let mut live = end_at(live, Some(WallTime(1)));
        assert_eq!(smol::future::block_on(live.next()), None);
    }
}
