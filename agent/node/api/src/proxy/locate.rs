//! Locates containers, tasks and execs in the cluster.
//!
//! The leader knows where every task runs. Each node knows its own containers and the execs that it
//! created on other nodes.
//!
//! Invariant: the list of remote execs is bounded. An evicted exec yields `No such exec instance`.

use super::leader::get_json_from_leader;
use super::names::{self, Found, Reach, SHORT_ID_CHARS};
use crate::http::query::percent_encode;
use crate::http::request::{Call, Origin};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{Container, Containers, Leadership, Peers, RemoteTask, System};
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_control::engine::Contact;
use skep_model::CONTAINER_NAME_LABEL;
use skep_oci::task::is_global_task;
use skep_types::routing::Place;
use std::collections::VecDeque;
use std::sync::Mutex;

/// Maximum remote execs to track. Clients start an exec right after creating it.
const EXECS_MAX: usize = 1024;

/// The node of each remote exec, oldest first.
#[derive(Default)]
pub(crate) struct RemoteExecs {
    nodes: Mutex<VecDeque<(String, Contact)>>,
}

impl RemoteExecs {
    pub(super) fn insert(&self, exec: String, contact: Contact) {
        let mut entries = lock(&self.nodes);
        if entries.len() == EXECS_MAX {
            entries.pop_front();
        }
        entries.push_back((exec, contact));
    }

    pub(super) fn node_of(&self, exec: &str) -> Option<Contact> {
        let entries = lock(&self.nodes);
        let (_, contact) = entries.iter().find(|(id, _)| id == exec)?;
        Some(contact.clone())
    }
}

/// Registers the route by which other nodes query the leader, and clients find a container's node.
pub(crate) fn routes<B: Containers + Peers + System>(router: &mut Router<B>) {
    router.get("/skep/v1/places/{id}", get_location);
}

async fn get_location<B: Containers + Peers + System>(call: Call<B>) -> Result<Reply> {
    let name = call.param("id");
    let reach = Reach::new(call.query.text("resolve"), &call.caller, call.origin);
    let found = names::find_container(&call.node, call.origin, reach, name).await?;
    let mut place = Place {
        container: found.container,
        is_id_prefix: call.origin.is_node().then_some(found.is_id_prefix),
        ..Place::default()
    };
    match found.location {
        Location::Local => place.here = true,
        Location::Remote(contact) => {
            place.addr = Some(contact.addr);
            place.node = Some(contact.node);
        }
        Location::Unknown => return Err(Error::not_found(format!("No such container: {name}"))),
    }
    Ok(response::json(&place))
}

pub(super) enum Location {
    Local,
    Remote(Contact),
    Unknown,
}

/// Locates a container, checking this node first. A short name (`web.2`) refers to the slot's
/// newest task, which may run elsewhere while an older task's container is still here. A short ID
/// prefix that matches here yields to a task that has it as its name.
///
/// # Errors
/// The name is ambiguous on this node.
pub(super) async fn find_here_or_task<B: Containers + Peers + System>(
    node: &B,
    origin: Origin,
    name: &str,
) -> Result<Found> {
    let found = |location, is_id_prefix| Found {
        location,
        container: None,
        is_id_prefix: is_id_prefix && name.len() < SHORT_ID_CHARS,
    };
    let local = match node.container(name, false).await {
        Ok(container) if is_short_name(name, &container) => {
            // Every node's container of a global service has the same name, and none of them moves.
            if is_global_task(&container.create.config.labels) {
                return Ok(found(Location::Local, false));
            }
            Ok(found(Location::Local, false))
        }
        Ok(container) if is_short_id_prefix(name, &container) => Ok(found(Location::Local, true)),
        Ok(_) => return Ok(found(Location::Local, false)),
        Err(error) if error.kind == Kind::NotFound => Ok(found(Location::Unknown, false)),
        Err(error) if error.kind == Kind::Invalid => Err(error),
        Err(error) => return Err(error),
    };
    let is_id_prefix_here = matched_id_prefix(&local);
    let mut remote = node.locate(name).await;
    if remote.is_none() && !origin.is_node() {
        remote = query_leader(node, name).await;
    }
    match remote {
        Some(task) if task.is_id_prefix && is_id_prefix_here => local,
        Some(task) => Ok(found(Location::Remote(task.contact), task.is_id_prefix)),
        None => local,
    }
}

/// Returns true if a lookup matched only the start of one ID, or failed because it matched several.
pub(super) fn matched_id_prefix(lookup: &Result<Found>) -> bool {
    match lookup {
        Ok(found) => found.is_id_prefix,
        Err(error) => error.kind == Kind::Invalid,
    }
}

/// Returns whether `name`, which found the container and is not its slot name, is an ID prefix short
/// enough to be another container's name by chance.
fn is_short_id_prefix(name: &str, container: &Container) -> bool {
    name.len() < SHORT_ID_CHARS && name.trim_start_matches('/') != container.name
}

/// Returns whether `name` matched the container only by its slot name.
fn is_short_name(name: &str, container: &Container) -> bool {
    let name = name.trim_prefix('/');
    let rest = container.name.strip_prefix(name);
    let compose_name = container.create.config.labels.get(CONTAINER_NAME_LABEL);
    // Either name stands for a slot, whose current task may be on another node.
    rest.is_some_and(|rest| rest.starts_with('.'))
        || compose_name.is_some_and(|compose_name| compose_name == name)
}

/// Queries the leader for a container's node. Returns `None` if the container is unknown or there
/// is no leader.
async fn query_leader<B: Peers + System>(node: &B, name: &str) -> Option<RemoteTask> {
    // Do not wait for an election just to report that the container does not exist.
    let Leadership::Remote(leader) = node.leader().await else {
        return None;
    };
    let uri = format!("/skep/v1/places/{}", percent_encode(name));
    let response: Place = match get_json_from_leader(node, &uri).await {
        Ok(response) => response?,
        Err(error) => {
            log::debug!("failed to locate container {name}: {error}");
            return None;
        }
    };
    let is_id_prefix = response.is_id_prefix == Some(true);
    if response.here {
        return Some(RemoteTask {
            contact: leader,
            is_id_prefix,
        });
    }
    let contact = Contact {
        node: response.node?,
        addr: response.addr?,
    };
    let local_id = node.info().await.swarm.node_id;
    (contact.node.as_str() != local_id).then_some(RemoteTask {
        contact,
        is_id_prefix,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_execs_is_remembered() {
        let execs = RemoteExecs::default();
        let contact = Contact {
            node: "n1".into(),
            addr: ([10, 0, 0, 1], 2377).into(),
        };
        for number in 0..=EXECS_MAX {
            execs.insert(number.to_string(), contact.clone());
        }
        assert_eq!(execs.node_of("0"), None);
        assert_eq!(execs.node_of("1"), Some(contact));
    }

    #[test]
    fn recognizes_a_slot_name_as_a_short_name() {
        let container = Container {
            name: "web.2.abc".into(),
            ..Container::default()
        };
        assert!(is_short_name("web.2", &container) && is_short_name("/web.2", &container));
        assert!(!is_short_name("web.2.abc", &container) && !is_short_name("we", &container));
    }
}
