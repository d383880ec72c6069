//! The node's event log: a bounded history and a bounded queue per watcher.
//!
//! Invariant: publishing never blocks. A watcher that falls behind is disconnected, so memory use
//! stays bounded.

use skep_base::mutex::lock;
use skep_model::{Labels, WallTime};
use smol::channel::{Receiver, Sender, unbounded};
use smol::stream::Boxed;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// Events kept for `--since`, as many as Docker keeps.
const PAST_EVENTS_MAX: usize = 256;
/// Events that a watcher may lag behind before it is dropped.
const WATCHER_LAG_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Container,
    Image,
    Network,
    Volume,
    Node,
    Service,
    Secret,
    Config,
    /// skep extension.
    Bundle,
    /// skep extension: a kind of record in the cluster state.
    Record(&'static str),
}

impl EventKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Network => "network",
            Self::Volume => "volume",
            Self::Node => "node",
            Self::Service => "service",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Bundle => "bundle",
            Self::Record(kind) => kind,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// `create`, `start`, `die`, `exec_start: sh -c x`, …
    pub action: String,
    /// ID of the affected object, or a volume's name or an image's reference.
    pub id: String,
    /// `name`, `image`, `exitCode`, the container's labels, …
    pub attributes: Labels,
    /// True for swarm scope, false for local scope.
    pub swarm: bool,
    pub time: WallTime,
}

/// Past events, oldest first, and a stream of future ones.
pub struct EventSubscription {
    pub past: Vec<Event>,
    pub live: Boxed<Event>,
}

/// The node's events; clones share one log.
#[derive(Clone, Default)]
pub struct EventLog {
    state: Arc<Mutex<EventLogState>>,
}

#[derive(Default)]
struct EventLogState {
    past: VecDeque<Event>,
    watchers: Vec<Sender<Event>>,
}

impl EventLog {
    pub fn publish(&self, event: Event) {
        let mut state = lock(&self.state);
        // Drop watchers whose queue is full (too slow) or closed.
        state.watchers.retain(|watcher| {
            watcher.len() < WATCHER_LAG_MAX && watcher.try_send(event.clone()).is_ok()
        });
        if state.past.len() == PAST_EVENTS_MAX {
            state.past.pop_front();
        }
        state.past.push_back(event);
    }

    /// Subscribes to events. Includes past events from `since` on, or none if it is `None`.
    pub fn watch(&self, since: Option<WallTime>) -> EventSubscription {
        let mut state = lock(&self.state);
        let past = match since {
            Some(since) => state
                .past
                .iter()
                .filter(|e| e.time >= since)
                .cloned()
                .collect(),
            None => Vec::new(),
        };
        // Prune closed queues here too. A polling client leaves one behind per request, and an idle
        // node publishes no event that would remove them.
        state.watchers.retain(|watcher| !watcher.is_closed());
        // `publish` bounds it. A bounded channel would allocate all its slots now.
        let (sender, receiver): (_, Receiver<Event>) = unbounded();
        state.watchers.push(sender);
        EventSubscription {
            past,
            live: Box::pin(receiver),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(at: i64) -> Event {
        Event {
            kind: EventKind::Container,
            action: "start".into(),
            id: at.to_string(),
            attributes: Labels::new(),
            swarm: false,
            time: WallTime(at),
        }
    }

    #[test]
    fn a_watcher_gets_past_events_since_its_time_and_then_live_ones() {
        let log = EventLog::default();
        (1..=3).for_each(|at| log.publish(event(at)));
        let watch = log.watch(Some(WallTime(2)));
        log.publish(event(4));
        assert_eq!(
            watch.past.iter().map(|e| e.time.0).collect::<Vec<_>>(),
            [2, 3]
        );
        let next = smol::future::block_on(smol::stream::StreamExt::next(&mut { watch.live }));
        assert_eq!(next.map(|e| e.time.0), Some(4));
    }

    #[test]
    fn closed_watchers_are_pruned_without_any_published_event() {
        let log = EventLog::default();
        let kept = log.watch(None);
        (0..10).for_each(|_| drop(log.watch(None)));
        assert!(log.state.lock().unwrap().watchers.len() <= 2);
        log.publish(event(1));
        let next = smol::future::block_on(smol::stream::StreamExt::next(&mut { kept.live }));
        assert_eq!(next.map(|e| e.time.0), Some(1));
    }

    #[test]
    fn memory_is_bounded_and_a_slow_watcher_is_dropped() {
        let log = EventLog::default();
        let _slow = log.watch(None);
        (0..2 * WATCHER_LAG_MAX as i64).for_each(|at| log.publish(event(at)));
        let state = log.state.lock().unwrap();
        assert_eq!(state.past.len(), PAST_EVENTS_MAX);
        assert!(state.watchers.is_empty());
    }
}
