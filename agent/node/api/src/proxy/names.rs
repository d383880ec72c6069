//! Finds what a name means across the swarm: a task, a container, a volume, or a service with one
//! task. Only a client that asks for that gets more than tasks, because Docker's own client tries a
//! name as a container before it tries it as a service.
//!
//! Invariants:
//! - A name with several meanings is an error that lists them. Nothing is done to any of them.
//! - As in Docker, a name wins over an ID prefix. `db` also begins one container ID in 256.
//! - At a node's own socket, a change reaches only tasks and that node's objects. A script there may
//!   remove a name "if it exists", and means no other board.

use super::chosen;
use super::locate::{self, Location};
use crate::access::Caller;
use crate::http::query::percent_encode;
use crate::http::request::{Origin, RawRequest};
use crate::http::response::Reply;
use crate::http::router::Handler;
use crate::volume_transfer;
use skep_backend::{Containers, Peers, Replicas, SwarmView, System, Volumes};
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::spawn;
use skep_control::engine::{Contact, View};
use skep_model::NodeId;
use skep_types::routing::{OBJECTS, RESOLVE_HEADER, SERVICES};
use std::time::Duration;

/// The nodes that are asked for a container at once, and the time that each has.
const NODES_AT_ONCE: usize = 32;
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The meanings that an error lists.
const MATCHES_MAX: usize = 10;
/// A name of this many characters that begins a container's ID means that container. A client
/// prints IDs at this length.
pub(super) const SHORT_ID_CHARS: usize = 12;
const TASK_LABEL: &str = "com.docker.swarm.task.id";

/// How far a request's names are looked for, beyond this node and the swarm's tasks.
#[derive(Clone, Copy)]
pub(super) struct Reach {
    pub(super) has_services: bool,
    pub(super) has_other_nodes: bool,
}

impl Reach {
    /// `wanted` is the value of [`RESOLVE_HEADER`].
    pub(super) fn new(wanted: &str, caller: &Caller, origin: Origin) -> Self {
        let is_wanted = [OBJECTS, SERVICES].contains(&wanted) && !origin.is_node();
        Self {
            has_services: is_wanted && wanted == SERVICES,
            has_other_nodes: is_wanted && matches!(caller, Caller::Key { .. }),
        }
    }

    pub(super) fn of(request: &RawRequest) -> Self {
        let wanted = request.head.headers.get(RESOLVE_HEADER);
        let wanted = wanted.and_then(|value| value.to_str().ok());
        let mut reach = Self::new(wanted.unwrap_or_default(), &request.caller, request.origin);
        reach.has_services &= reach.has_other_nodes || !changes_object(request);
        reach
    }
}

/// Returns true if a request stops, removes or otherwise changes the object that it names.
fn changes_object(request: &RawRequest) -> bool {
    let path = request.head.uri.path();
    let mut sessions = ["/attach", "/resize", "/wait", "/exec", "/archive"].into_iter();
    !request.head.method.is_safe() && !sessions.any(|end| path.ends_with(end))
}

/// Returns true if the client is to be told which node has acted.
pub(super) fn is_reported(request: &RawRequest) -> bool {
    Reach::of(request).has_other_nodes && changes_object(request)
}

pub(super) struct Found {
    pub(super) location: Location,
    /// The container's name on its node, if that may be another.
    pub(super) container: Option<String>,
    /// The name is only the start of an ID, and yields to anything that has it as its name.
    pub(super) is_id_prefix: bool,
}

/// One meaning of a name.
struct Match {
    /// `None` for this node.
    contact: Option<Contact>,
    container: String,
    /// Such as `web.1 on board2`.
    description: String,
    /// The name is only the start of the container's ID.
    is_id_prefix: bool,
}

impl From<Match> for Found {
    fn from(found: Match) -> Self {
        Self {
            location: found.contact.map_or(Location::Local, Location::Remote),
            container: Some(found.container),
            is_id_prefix: found.is_id_prefix,
        }
    }
}

pub(super) async fn find_container<B: Containers + Peers + System>(
    node: &B,
    origin: Origin,
    reach: Reach,
    name: &str,
) -> Result<Found> {
    let lookup = locate::find_here_or_task(node, origin, name).await;
    let is_id_prefix = locate::matched_id_prefix(&lookup);
    let mut matches = Vec::new();
    // Whether a container elsewhere that matches in the same way is also a meaning of the name.
    let is_undecided = match lookup.as_ref().map(|found| &found.location) {
        Ok(Location::Unknown) => true,
        Ok(Location::Local) if reach.has_other_nodes => {
            matches.extend(local_plain_match(node, name, is_id_prefix).await?);
            !matches.is_empty()
        }
        _ => false,
    };
    if !is_undecided && !is_id_prefix {
        return lookup;
    }
    matches.extend(further_matches(node, reach, name).await?);
    if !is_undecided || matches.iter().any(|found| !found.is_id_prefix) {
        matches.retain(|found| !found.is_id_prefix);
    }
    only(name, matches)?.map_or(lookup, |found| Ok(found.into()))
}

/// Returns this node's container `name`, or `None` for a task or an ID, which mean one container in
/// the whole swarm.
async fn local_plain_match<B: Containers + SwarmView + System>(
    node: &B,
    name: &str,
    is_id_prefix: bool,
) -> Result<Option<Match>> {
    let own = node.container(name, false).await?;
    let is_id = name.len() >= SHORT_ID_CHARS && own.id.as_str().starts_with(name);
    if is_id || own.create.config.labels.contains_key(TASK_LABEL) {
        return Ok(None);
    }
    Ok(Some(
        plain_match(node, None, own.id.to_string(), is_id_prefix).await,
    ))
}

/// Returns a name's meanings beyond this node's containers and the swarm's tasks.
async fn further_matches<B: Peers + System>(
    node: &B,
    reach: Reach,
    name: &str,
) -> Result<Vec<Match>> {
    let mut matches = Vec::new();
    if reach.has_services {
        let service = name.to_owned();
        matches.extend(
            node.view(move |view| slots_of(view, &service, None))
                .await?,
        );
    }
    if reach.has_other_nodes {
        matches.extend(plain_containers(node, name).await);
    }
    Ok(matches)
}

fn only(name: &str, mut matches: Vec<Match>) -> Result<Option<Match>> {
    if matches.len() <= 1 {
        return Ok(matches.pop());
    }
    let mut descriptions: Vec<_> = matches.into_iter().map(|found| found.description).collect();
    descriptions.sort();
    let more = descriptions.len().saturating_sub(MATCHES_MAX);
    descriptions.truncate(MATCHES_MAX);
    descriptions.extend((more > 0).then(|| format!("and {more} more")));
    Err(Error::conflict(format!(
        "{name} means several containers: {}: name one of them, or its node with --node",
        descriptions.join(", ")
    )))
}

/// Returns the container of a service's only task on a node, which is this one if `on` is `None`.
pub(super) async fn task_on<B: SwarmView>(
    node: &B,
    service: &str,
    on: Option<NodeId>,
) -> Result<Option<String>> {
    let name = service.to_owned();
    let slots = node.view(move |view| slots_of(view, &name, on.as_ref().or(view.node_id())));
    Ok(only(service, slots.await?)?.map(|slot| slot.container))
}

/// Returns the slots of a service that are on nodes which are up. `on` limits them to one node.
///
/// # Errors
/// Their nodes are all down.
fn slots_of(view: View<'_>, name: &str, on: Option<&NodeId>) -> Result<Vec<Match>> {
    let service = view.state().service_named(name);
    let slots = service.map(|service| view.placed_slots(service));
    let mut matches = Vec::new();
    let mut failure = None;
    for slot in slots.into_iter().flatten() {
        let Some(node) = view.state().node(&slot.node) else {
            continue;
        };
        if on.is_some_and(|wanted| *wanted != slot.node) {
            continue;
        }
        let is_here = view.node_id() == Some(&slot.node);
        let contact = (!is_here).then(|| chosen::reachable(view, &slot.node));
        match contact.transpose() {
            Ok(contact) => matches.push(Match {
                contact,
                description: format!("{} on {}", slot.name, node.description.hostname),
                container: slot.name,
                is_id_prefix: false,
            }),
            Err(error) => failure = Some(error.context(slot.name)),
        }
    }
    match failure {
        Some(error) if matches.is_empty() => Err(error),
        _ => Ok(matches),
    }
}

async fn plain_match<B: SwarmView + System>(
    node: &B,
    contact: Option<Contact>,
    container: String,
    is_id_prefix: bool,
) -> Match {
    let host = chosen::hostname(node, contact.as_ref().map(|it| it.node.clone())).await;
    let short_id = container.get(..SHORT_ID_CHARS).unwrap_or(&container);
    Match {
        description: format!("{short_id} on {host}"),
        contact,
        container,
        is_id_prefix,
    }
}

/// Inspects the container `name` on another node. Returns `None` if it is not found or the request fails.
async fn match_on<B: Peers + System>(node: &B, contact: &Contact, name: &str) -> Option<Match> {
    let uri = format!("/containers/{}/json?strict=1", percent_encode(name));
    let found: serde_json::Value = match super::get_json(node, contact, &uri, NODE_TIMEOUT).await {
        Ok(found) => found,
        Err(error) if error.kind == Kind::NotFound => return None,
        Err(error) => {
            log::debug!("node {} was not searched: {error}", contact.node);
            return None;
        }
    };
    let id = found.get("Id")?.as_str()?;
    let container_name = found.get("Name")?.as_str()?.trim_start_matches('/');
    let is_id_prefix = id.starts_with(name) && container_name != name;
    Some(plain_match(node, Some(contact.clone()), id.to_owned(), is_id_prefix).await)
}

/// Asks every other node that is up. Only its own node knows a container that is no task.
async fn plain_containers<B: Peers + System>(node: &B, name: &str) -> Vec<Match> {
    let contacts = node.view(|view| {
        let ids = view.state().nodes().map(|node| &node.id);
        let others = ids.filter(|id| view.node_id() != Some(id) && view.is_up(id));
        others.filter_map(|id| view.contact(id)).collect::<Vec<_>>()
    });
    let mut matches = Vec::new();
    for batch in contacts.await.chunks(NODES_AT_ONCE) {
        let questions: Vec<_> = batch
            .iter()
            .cloned()
            .map(|contact| {
                let node = node.clone();
                let name = name.to_owned();
                spawn(async move { match_on(&node, &contact, &name).await })
            })
            .collect();
        for question in questions {
            matches.extend(question.await);
        }
    }
    matches
}

/// Handles a request about one volume here, or on the only node that has it.
pub(super) async fn handle_volume<B: Peers + Replicas + System + Volumes>(
    node: B,
    handler: Handler<B>,
    request: RawRequest,
) -> Result<Reply> {
    let name = request.param("name");
    // A replicated volume belongs to the swarm, and any manager answers for it.
    let is_anywhere = Reach::of(&request).has_other_nodes
        && !chosen::is_pinned(&request)
        && !node.replicated_volumes().contains_key(name);
    if !is_anywhere {
        return handler(request.into_call(node)).await;
    }
    let is_reported = is_reported(&request);
    let mut reply = match volume_transfer::other_holder(&node, name).await? {
        Some(holder) => {
            let contact = chosen::contact_of(&node, holder).await?;
            chosen::pass_on(&node, &contact, request).await?
        }
        None => {
            let reply = handler(request.into_call(node.clone())).await?;
            chosen::with_node_header(&node, None, reply).await
        }
    };
    if !is_reported && reply.status().is_success() {
        reply.headers_mut().remove(skep_types::routing::NODE_HEADER);
    }
    Ok(reply)
}
