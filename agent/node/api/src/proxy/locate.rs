//! Locates containers, tasks and execs in the cluster.
//!
//! The leader knows where every task runs. Each node knows its own containers and the execs that it
//! created on other nodes.
//!
//! Invariant: the list of remote execs is bounded. An evicted exec yields `No such exec instance`.

use super::leader::get_json_from_leader;
use super::names::{self, Reach};
use crate::http::query::percent_encode;
use crate::http::request::{Call, Origin};
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{Backend, Container, Leadership};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::Contact;
use skep_control::model::CONTAINER_NAME_LABEL;
use skep_types::routing::Place;
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

/// Maximum remote execs to track. Clients start an exec right after creating it.
const EXECS_MAX: usize = 1024;

/// The node of each remote exec, oldest first.
#[derive(Default)]
pub(crate) struct RemoteExecs {
    nodes: Mutex<VecDeque<(String, Contact)>>,
}

impl RemoteExecs {
    pub(super) fn insert(&self, exec: String, contact: Contact) {
        let mut entries = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        if entries.len() == EXECS_MAX {
            entries.pop_front();
        }
        entries.push_back((exec, contact));
    }

    pub(super) fn node_of(&self, exec: &str) -> Option<Contact> {
        let entries = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, contact) = entries.iter().find(|(id, _)| id == exec)?;
        Some(contact.clone())
    }
}

/// Registers the route by which other nodes query the leader, and clients find a container's node.
pub(crate) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/skep/v1/places/{id}", get_location);
}

async fn get_location<B: Backend>(call: Call<B>) -> Result<Reply> {
    let name = call.param("id");
    let reach = Reach::new(call.query.text("resolve"), &call.caller, call.origin);
    let found = names::find_container(&call.node, call.origin, reach, name).await?;
    let mut place = Place {
        container: found.container,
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
/// newest task, which may run elsewhere while an older task's container is still here.
///
/// # Errors
/// The name is ambiguous on this node.
pub(super) async fn find_here_or_task<B: Backend>(
    node: &B,
    origin: Origin,
    name: &str,
) -> Result<Location> {
    let local = match node.container(name, false).await {
        Ok(container) if !is_short_name(name, &container) => return Ok(Location::Local),
        Ok(_) => Location::Local,
        Err(error) if error.kind == Kind::NotFound => Location::Unknown,
        Err(error) => return Err(error),
    };
    if let Some(contact) = node.locate(name).await {
        return Ok(Location::Remote(contact));
    }
    if origin.is_node() {
        return Ok(local);
    }
    Ok(query_leader(node, name)
        .await
        .map_or(local, Location::Remote))
}

/// Returns whether `name` matched the container only by its slot name.
fn is_short_name(name: &str, container: &Container) -> bool {
    let name = name.strip_prefix('/').unwrap_or(name);
    let rest = container.name.strip_prefix(name);
    let compose_name = container.create.config.labels.get(CONTAINER_NAME_LABEL);
    // Either name stands for a slot, whose current task may be on another node.
    rest.is_some_and(|rest| rest.starts_with('.'))
        || compose_name.is_some_and(|compose_name| compose_name == name)
}

/// Queries the leader for a container's node. Returns `None` if the container is unknown or there
/// is no leader.
async fn query_leader<B: Backend>(node: &B, name: &str) -> Option<Contact> {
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
    if response.here {
        return Some(leader);
    }
    let contact = Contact {
        node: response.node?,
        addr: response.addr?,
    };
    let local_id = node.info().await.swarm.node_id;
    (contact.node.as_str() != local_id).then_some(contact)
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
