//! The events of the fleet view.
//!
//! A node's stream begins with a `start` event for each task's container that runs there, and an
//! empty line. Its real events follow. The watching node compares that beginning with what it knew, so
//! it needs no clock to make up for the time in which it could not reach the node.

use super::{NODE_TIMEOUT, is_declined, other_nodes};
use crate::containers::list::TASK_LABEL;
use crate::events::event_body;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::{proxy, time};
use skep_backend::{Container, Containers, Event, EventKind, Events, Peers};
use skep_base::error::{Error, Result};
use skep_base::threads::{Task, spawn};
use skep_control::engine::Contact;
use skep_model::{Labels, NodeId};
use skep_types::system;
use smol::channel::{Sender, bounded};
use smol::future::FutureExt as _;
use smol::stream::{self, StreamExt as _};
use std::collections::BTreeMap;
use std::time::Duration;

pub(in crate::containers) const PATH: &str = "/skep/v1/task-containers/events";
/// The time between two looks at which nodes are up, and between two tries to reach one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time before a node that has declined is asked again.
const DECLINED_DELAY: Duration = Duration::from_secs(60);
/// The events that wait for a slow client.
const QUEUED_MAX: usize = 64;
/// Longest line accepted from another node. An event is a few kilobytes.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Streams the events of this node's tasks' containers.
pub(in crate::containers) async fn serve<B: Containers + Events>(call: Call<B>) -> Result<Reply> {
    // The subscription comes first, so that no change falls between it and the list.
    let live = call.node.events(None).live;
    let mut running = call.node.containers(false).await;
    running.retain(|container| {
        container.state.status.is_running()
            && container.create.config.labels.contains_key(TASK_LABEL)
    });
    let line = |event| response::json_line(&event_body(event));
    let beginning: Vec<_> = running.into_iter().map(start_event).map(line).collect();
    let is_trusted = call.origin.is_trusted();
    let live = live.filter(move |event| {
        // The action of an exec quotes its command.
        let may_see = is_trusted || !event.action.starts_with("exec_");
        may_see && event.kind == EventKind::Container && event.attributes.contains_key(TASK_LABEL)
    });
    let lines = stream::iter(beginning)
        .chain(stream::once(b"\n".to_vec()))
        .chain(live.map(line));
    Ok(response::streaming(response::JSON, lines.map(Ok)))
}

fn start_event(container: Container) -> Event {
    let name = container.project.map(|project| project.compose_name);
    let config = container.create.config;
    let mut attributes = config.labels;
    attributes.insert("image".into(), config.image);
    attributes.insert("name".into(), name.unwrap_or(container.name));
    container_event(container.id.to_string(), "start", attributes)
}

fn container_event(id: String, action: &str, attributes: Labels) -> Event {
    Event {
        kind: EventKind::Container,
        action: action.to_owned(),
        id,
        attributes,
        swarm: false,
        time: time::now(),
    }
}

/// Returns the events of the other nodes' containers, from now on.
pub(crate) fn watch<B: Peers>(node: B) -> stream::Boxed<system::Event> {
    let (sender, receiver) = bounded(QUEUED_MAX);
    let watchers = spawn(watch_nodes(node, sender));
    // The stream owns the task, which ends when the client has gone.
    Box::pin(receiver.map(move |event| {
        let _owned = &watchers;
        event
    }))
}

/// Keeps one watcher for each other node that is up.
async fn watch_nodes<B: Peers>(node: B, events: Sender<system::Event>) {
    let mut watchers: BTreeMap<NodeId, Task<()>> = BTreeMap::new();
    // The client has listed the containers of the nodes that are up now.
    let mut is_listed = true;
    loop {
        watchers.retain(|_, watcher| !watcher.is_finished());
        for contact in other_nodes(&node).await {
            watchers.entry(contact.node.clone()).or_insert_with(|| {
                let watcher = NodeWatcher {
                    events: events.clone(),
                    running: RunningContainers::new(is_listed),
                };
                spawn(watcher.run(node.clone(), contact))
            });
        }
        is_listed = false;
        smol::Timer::after(POLL_INTERVAL).await;
    }
}

struct NodeWatcher {
    events: Sender<system::Event>,
    running: RunningContainers,
}

impl NodeWatcher {
    /// Returns when the node is no longer up.
    async fn run<B: Peers>(mut self, node: B, contact: Contact) {
        let follow = async {
            loop {
                let delay = match self.read(&node, &contact).await {
                    Err(error) if is_declined(error.kind) => DECLINED_DELAY,
                    _ => POLL_INTERVAL,
                };
                smol::Timer::after(delay).await;
            }
        };
        let outage = async {
            while other_nodes(&node).await.contains(&contact) {
                smol::Timer::after(POLL_INTERVAL).await;
            }
        };
        outage.or(follow).await;
        // The list lacks the node's containers from now on.
        let exits = self.running.replace(Vec::new());
        self.send(exits).await;
    }

    /// Passes the node's events on until its stream ends.
    async fn read<B: Peers>(&mut self, node: &B, contact: &Contact) -> Result<()> {
        let response = proxy::get(node, contact, PATH, NODE_TIMEOUT).await?;
        let mut chunks = response.into_stream().await?;
        let mut buffer = Vec::new();
        let mut beginning = Some(Vec::new());
        let malformed =
            || Error::unavailable(format!("node {} sent a malformed event", contact.node));
        while let Some(chunk) = chunks.next().await {
            buffer.extend_from_slice(&chunk?);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                if end == 0 {
                    let changes = self
                        .running
                        .replace(beginning.take().ok_or_else(malformed)?);
                    self.send(changes).await;
                    continue;
                }
                let event = serde_json::from_slice(&line).map_err(|_| malformed())?;
                if let Some(starts) = &mut beginning {
                    starts.push(event);
                } else {
                    self.running.apply(&event);
                    self.send(vec![event]).await;
                }
            }
            if buffer.len() > LINE_BYTES_MAX {
                return Err(malformed());
            }
        }
        Ok(())
    }

    async fn send(&self, events: Vec<system::Event>) {
        for event in events {
            // The client may have gone, and this task is then cancelled.
            let _ = self.events.send(event).await;
        }
    }
}

/// The containers of one node that the client takes to be running.
struct RunningContainers {
    /// The attributes of each container's `start` event, by its ID.
    attributes: BTreeMap<String, Labels>,
    /// The client has them from a list, and this watcher has yet to learn them.
    is_only_listed: bool,
}

impl RunningContainers {
    fn new(is_only_listed: bool) -> Self {
        Self {
            attributes: BTreeMap::new(),
            is_only_listed,
        }
    }

    fn apply(&mut self, event: &system::Event) {
        let actor = &event.actor;
        if event.action == "start" {
            self.attributes
                .insert(actor.id.clone(), actor.attributes.clone());
        } else if event.action == "die" {
            self.attributes.remove(&actor.id);
        }
    }

    /// Takes the containers of `starts` as the ones that run. Returns the events that the client has
    /// missed.
    fn replace(&mut self, mut starts: Vec<system::Event>) -> Vec<system::Event> {
        let mut gone = std::mem::take(&mut self.attributes);
        for start in &starts {
            self.apply(start);
        }
        if std::mem::take(&mut self.is_only_listed) {
            return Vec::new();
        }
        // A container that was started again has another task, and perhaps another address.
        starts
            .retain(|start| gone.remove(&start.actor.id).as_ref() != Some(&start.actor.attributes));
        let exits = gone
            .into_iter()
            .map(|(id, attributes)| event_body(container_event(id, "die", attributes)));
        exits.chain(starts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(containers: &[(&str, &str)]) -> Vec<system::Event> {
        let start = |(id, task): &(&str, &str)| {
            let attributes = Labels::from([("task".to_owned(), (*task).to_owned())]);
            event_body(container_event((*id).to_owned(), "start", attributes))
        };
        containers.iter().map(start).collect()
    }

    fn described(events: Vec<system::Event>) -> Vec<String> {
        let describe = |event: system::Event| format!("{} {}", event.action, event.actor.id);
        events.into_iter().map(describe).collect()
    }

    #[test]
    fn a_client_hears_what_it_missed_while_a_node_was_out_of_reach() {
        let mut running = RunningContainers::new(true);
        let listed = starts(&[("same", "1"), ("restarted", "1"), ("ended", "1")]);
        assert!(running.replace(listed).is_empty());
        let later = starts(&[("same", "1"), ("restarted", "2"), ("new", "1")]);
        assert_eq!(
            described(running.replace(later)),
            ["die ended", "start restarted", "start new"]
        );
        assert_eq!(
            described(running.replace(Vec::new())),
            ["die new", "die restarted", "die same"]
        );
    }

    #[test]
    fn the_containers_of_a_node_that_comes_later_are_news() {
        let mut running = RunningContainers::new(false);
        let events = running.replace(starts(&[("web", "1")]));
        assert_eq!(described(events), ["start web"]);
    }
}
