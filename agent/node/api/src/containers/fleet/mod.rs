//! The *fleet view*: a project's container that mounts the socket sees the tasks' containers on all
//! nodes, as it would see all of them on Compose's one machine. Other clients see this node's.
//!
//! Invariant: this node asks the others with its own rights, so a restricted worker learns nothing,
//! unless the leader has let it keep its view.

pub(crate) mod events;

use super::TASK_NAME_LABEL;
use crate::http::query::percent_encode;
use crate::http::request::{Call, Origin};
use crate::proxy;
use skep_backend::{Containers, Peers, SwarmView};
use skep_base::error::{Kind, Result};
use skep_base::threads::{spawn, unblock};
use skep_control::engine::Contact;
use skep_model::WallTime;
use skep_types::container::{ContainerInspect, ContainerSummary};
use skep_types::state::RunState;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

pub(super) const LIST_PATH: &str = "/skep/v1/task-containers";
/// The nodes that are asked at once, and the time that each has.
const NODES_AT_ONCE: usize = 32;
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of a container's ID, which is also the name of its cgroup.
const ID_CHARS: usize = 64;

/// Returns true if the request comes from a container that has the fleet view.
pub(crate) async fn is_wanted_by<B: Containers>(call: &Call<B>) -> bool {
    let socket = call.socket.as_ref();
    let socket = socket.filter(|_| call.origin == Origin::Client);
    let Some(Ok(peer)) = socket.map(rustix::net::sockopt::socket_peercred) else {
        return false;
    };
    let path = format!("/proc/{}/cgroup", peer.pid.as_raw_nonzero());
    // A client that has exited needs no answer.
    let cgroups = unblock(move || std::fs::read_to_string(path).unwrap_or_default()).await;
    let ids: BTreeSet<&str> = cgroups
        .split(['/', '\n'])
        .filter(|name| name.len() == ID_CHARS)
        .collect();
    for id in ids {
        if let Ok(container) = call.node.container(id, false).await {
            let project = container.project;
            return project.is_some_and(|project| project.networks.sees_all_nodes);
        }
    }
    false
}

/// Returns the other nodes whose containers the request's client sees.
pub(super) async fn other_nodes_for<B: Containers + SwarmView>(call: &Call<B>) -> Vec<Contact> {
    if is_wanted_by(call).await {
        other_nodes(&call.node).await
    } else {
        Vec::new()
    }
}

/// Returns the other nodes that are up.
async fn other_nodes<B: SwarmView>(node: &B) -> Vec<Contact> {
    let contacts = node.view(|view| {
        let others = view
            .said()
            .filter(|(id, is_up, _)| *is_up && view.node_id() != Some(id));
        others.filter_map(|(id, ..)| view.contact(id)).collect()
    });
    contacts.await
}

/// Returns true for the answer of a node that will not show its containers to this one, which is a
/// restricted worker.
fn is_declined(kind: Kind) -> bool {
    kind == Kind::Forbidden
}

/// Lists the tasks' containers on other nodes.
///
/// # Errors
/// A node that is up does not answer. A proxy keeps its routes after an error, but would drop those
/// that a partial list lacks.
pub(super) async fn list<B: Peers>(
    node: &B,
    others: &[Contact],
    query: &str,
) -> Result<Vec<ContainerSummary>> {
    let ask = |contact: &Contact| {
        let node = node.clone();
        let contact = contact.clone();
        let uri = format!("{LIST_PATH}?{query}");
        spawn(async move {
            let listed = proxy::get_json(&node, &contact, &uri, NODE_TIMEOUT).await;
            match listed.and_then(proxy::decode_object) {
                Err(error) if is_declined(error.kind) => Ok(Vec::new()),
                Err(error) => {
                    let id = contact.node.clone();
                    if node.view(move |view| view.is_up(&id)).await {
                        let what =
                            format!("failed to list the containers of node {}", contact.node);
                        Err(error.context(what))
                    } else {
                        Ok(Vec::new())
                    }
                }
                listed => listed,
            }
        })
    };
    let mut listed = Vec::new();
    for batch in others.chunks(NODES_AT_ONCE) {
        let questions: Vec<_> = batch.iter().map(ask).collect();
        for question in questions {
            listed.extend(question.await?);
        }
    }
    Ok(listed)
}

/// Sorts the lists of several nodes, newest first, and leaves each Compose name to one container.
pub(super) fn put_in_order(listed: &mut [ContainerSummary]) {
    listed.sort_by_cached_key(|container| {
        (
            container.state != RunState::Running,
            Reverse(container.created),
        )
    });
    let mut taken = BTreeSet::new();
    for container in listed.iter_mut() {
        // A node does not know that the slot of its exited container has moved on.
        if !taken.insert(container.names.clone())
            && let Some(task_name) = container.labels.get(TASK_NAME_LABEL)
        {
            container.names = vec![format!("/{task_name}")];
        }
    }
    listed.sort_by_cached_key(|container| Reverse(container.created));
}

/// Returns when a container was created that is on this node, or on one of the `others`.
pub(super) async fn creation_time<B: Containers + Peers>(
    node: &B,
    others: &[Contact],
    name: &str,
) -> Result<WallTime> {
    let missing = match node.container(name, false).await {
        Ok(container) => return Ok(container.created),
        Err(error) if error.kind == Kind::NotFound => error,
        Err(error) => return Err(error),
    };
    let uri = format!("/containers/{}/json", percent_encode(name));
    for contact in others {
        let inspected = proxy::get_json(node, contact, &uri, NODE_TIMEOUT).await;
        match inspected.and_then(proxy::decode_object::<ContainerInspect>) {
            Ok(container) => return Ok(container.created),
            Err(error) if error.kind == Kind::NotFound || is_declined(error.kind) => {}
            Err(error) => return Err(error),
        }
    }
    Err(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_with_the_container_that_runs() {
        let container = |task: &str, state: &str, created| ContainerSummary {
            names: vec!["/shop-web-1".into()],
            labels: [(TASK_NAME_LABEL.to_owned(), format!("shop_web.1.{task}"))].into(),
            state: state.into(),
            created,
            ..ContainerSummary::default()
        };
        let mut listed = [
            container("back", "running", 1),
            container("away", "exited", 2),
        ];
        put_in_order(&mut listed);
        let names = listed.map(|container| container.names.concat());
        assert_eq!(names, ["/shop_web.1.away", "/shop-web-1"]);
    }
}
