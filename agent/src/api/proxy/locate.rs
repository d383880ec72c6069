//! Locates containers, tasks and execs in the cluster.
//!
//! The leader knows where every task runs. Each node knows its own containers and the execs that it
//! created on other nodes.
//!
//! Invariant: the list of remote execs is bounded. An evicted exec yields `No such exec instance`.

use super::leader::fetch_value;
use crate::api::call::{Call, Origin};
use crate::api::query::escape;
use crate::api::reply::{self, Reply};
use crate::api::router::Router;
use crate::backend::{Backend, Container, Leadership};
use crate::error::{Error, Kind, Result};
use serde_json::{Value, json};
use skep_control::engine::Contact;
use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

/// Maximum remote execs to track. Clients start an exec right after creating it.
const EXECS_MAX: usize = 1024;

/// The node of each remote exec, oldest first.
#[derive(Default)]
pub(in crate::api) struct Execs(Mutex<VecDeque<(String, Contact)>>);

impl Execs {
    pub(super) fn remember(&self, exec: String, at: Contact) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() == EXECS_MAX {
            known.pop_front();
        }
        known.push_back((exec, at));
    }

    pub(super) fn place(&self, exec: &str) -> Option<Contact> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, at) = known.iter().find(|(id, _)| id == exec)?;
        Some(at.clone())
    }
}

/// Registers the route by which other nodes query the leader. Clients do not need it.
pub(in crate::api) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/skep/v1/places/{id}", place);
}

/// Responds with the location of a container or task: `{"Here": true}` or the node's contact.
async fn place<B: Backend>(call: Call<B>) -> Result<Reply> {
    let wanted = call.param("id");
    match find(&call.node, call.origin, wanted).await? {
        Found::Here => Ok(reply::json(&json!({"Here": true}))),
        Found::At(contact) => Ok(reply::json(
            &json!({"Node": contact.node, "Addr": contact.addr}),
        )),
        Found::Nowhere => Err(Error::not_found(format!("No such container: {wanted}"))),
    }
}

pub(super) enum Found {
    Here,
    At(Contact),
    Nowhere,
}

/// Locates a container, checking this node first. A short name (`web.2`) refers to the slot's
/// newest task, which may run elsewhere while an older task's container is still here.
///
/// # Errors
/// The name is ambiguous on this node.
pub(super) async fn find<B: Backend>(node: &B, origin: Origin, wanted: &str) -> Result<Found> {
    let local = match node.container(wanted, false).await {
        Ok(container) if !is_short_name(wanted, &container) => return Ok(Found::Here),
        Ok(_) => Found::Here,
        Err(error) if error.kind == Kind::NotFound => Found::Nowhere,
        Err(error) => return Err(error),
    };
    if let Some(contact) = node.place_of(wanted).await {
        return Ok(Found::At(contact));
    }
    if origin.is_node() {
        return Ok(local);
    }
    Ok(ask(node, wanted).await.map_or(local, Found::At))
}

/// Returns whether `wanted` matched the container only by its slot name.
fn is_short_name(wanted: &str, container: &Container) -> bool {
    let wanted = wanted.strip_prefix('/').unwrap_or(wanted);
    let rest = container.name.strip_prefix(wanted);
    rest.is_some_and(|rest| rest.starts_with('.'))
}

/// Queries the leader for a container's node. Returns `None` if the container is unknown or there
/// is no leader.
async fn ask<B: Backend>(node: &B, wanted: &str) -> Option<Contact> {
    // Do not wait for an election just to report that the container does not exist.
    let Leadership::At(leader) = node.leader().await else {
        return None;
    };
    let uri = format!("/skep/v1/places/{}", escape(wanted));
    let told: Value = match fetch_value(node, &uri).await {
        Ok(told) => told?,
        Err(error) => {
            log::debug!("where {wanted} is: {error}");
            return None;
        }
    };
    if told.get("Here").and_then(Value::as_bool) == Some(true) {
        return Some(leader);
    }
    let contact = Contact {
        node: told.get("Node")?.as_str()?.into(),
        addr: told.get("Addr")?.as_str()?.parse().ok()?,
    };
    let own = node.facts().await.swarm.node_id;
    (contact.node.as_str() != own).then_some(contact)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bounded_number_of_execs_is_remembered() {
        let execs = Execs::default();
        let at = Contact {
            node: "n1".into(),
            addr: ([10, 0, 0, 1], 2377).into(),
        };
        for number in 0..=EXECS_MAX {
            execs.remember(number.to_string(), at.clone());
        }
        assert_eq!(execs.place("0"), None);
        assert_eq!(execs.place("1"), Some(at));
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
