//! Sends a client's request to the node that its path names, as `skep --node` does.
//!
//! Invariants:
//! - The choice is in the path, so a node that does not know of it answers `page not found`, and never
//!   acts in the chosen node's place.
//! - Both the manager and the chosen node check the caller's role.
//! - The chosen node does not look for a container or a volume on any other.

use super::Routing;
use super::{RemoteExecs, container, names};
use crate::access::RESTRICTED_PREFIX;
use crate::http::query::percent_encode;
use crate::http::request::RawRequest;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteMatch, RouteTarget};
use hyper::Request;
use hyper::header::HeaderValue;
use skep_backend::{Peers, SwarmView, System};
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, View};
use skep_model::NodeId;
use skep_types::routing::{NODE_HEADER, ON_NODE_PREFIX};

/// The node that a request's path names.
pub(crate) struct Choice {
    /// Its ID or its name.
    pub(crate) name: String,
    /// A manager has passed the request on.
    pub(crate) is_passed_on: bool,
}

/// Marks a request that only this node may act on.
#[derive(Clone, Copy)]
struct Pinned;

pub(super) fn is_pinned(request: &RawRequest) -> bool {
    request.head.extensions.get::<Pinned>().is_some()
}

/// Removes the prefix that chooses a node from a request's path, and returns that node's name.
pub(crate) fn take_prefix<Body>(request: &mut Request<Body>) -> Result<Option<String>> {
    let target = request.uri().path_and_query().map_or("", |it| it.as_str());
    let rest = target.strip_prefix(ON_NODE_PREFIX);
    let Some((name, rest)) = rest.and_then(|rest| rest.strip_prefix('/')?.split_once('/')) else {
        return Ok(None);
    };
    let name = skep_units::percent_decode(name);
    *request.uri_mut() = parse_uri(&format!("/{rest}"))?;
    Ok(Some(name))
}

fn parse_uri(text: &str) -> Result<hyper::Uri> {
    text.parse()
        .map_err(|error| Error::invalid(format!("invalid path: {error}")))
}

pub(crate) async fn handle<B: Routing>(
    node: B,
    execs: &RemoteExecs,
    route: RouteMatch<B>,
    mut request: RawRequest,
    choice: Choice,
) -> Result<Reply> {
    let is_about_swarm = matches!(route.target, RouteTarget::Leader | RouteTarget::AnyNode);
    // Each node has the events of its own containers.
    if is_about_swarm && route.pattern != "/events" && !choice.is_passed_on {
        return super::handle(node, execs, route, request).await;
    }
    let remote = find(&node, &choice).await?;
    let names_container = matches!(
        route.target,
        RouteTarget::Container | RouteTarget::OwnContainer | RouteTarget::ExecCreate
    );
    // Only a manager knows the services, so it puts the slot's name in place of their names.
    if names_container && !choice.is_passed_on && names::Reach::of(&request).has_services {
        let on_node = remote.as_ref().map(|contact| contact.node.clone());
        let task = names::task_on(&node, request.id(), on_node).await?;
        if let Some(id) = task {
            request.set_container(&id)?;
        }
    }
    if let Some(contact) = remote {
        return pass_on(&node, &contact, request).await;
    }
    request.head.extensions.insert(Pinned);
    let reply = super::handle(node.clone(), execs, route, request).await;
    let reply = reply.unwrap_or_else(|error| response::from_error(&error));
    Ok(with_node_header(&node, None, reply).await)
}

/// Returns `None` if the choice is this node.
async fn find<B: SwarmView + System>(node: &B, choice: &Choice) -> Result<Option<Contact>> {
    let name = choice.name.clone();
    let is_passed_on = choice.is_passed_on;
    let is_own_name = node.info().await.hostname == name;
    let found = node.view(move |view| {
        if name == "self" || view.node_id().is_some_and(|own| own.as_str() == name) {
            return Ok(None);
        }
        if is_passed_on {
            return Err(Error::invalid(format!("this is not node {name}")));
        }
        if !view.is_manager() {
            let refusal = Error::unavailable(format!(
                "only a manager passes requests on to node {name}, and this node is none: name the \
                 fleet with -H skep://FLEET, or use a manager's socket"
            ));
            return if is_own_name { Ok(None) } else { Err(refusal) };
        }
        // A board with a new card has the name of its dead predecessor.
        let nodes = view.state().nodes();
        let mut living = nodes.filter(|it| it.description.hostname == name && view.is_up(&it.id));
        let id = match (living.next(), living.next()) {
            (Some(only), None) => &only.id,
            _ => &view.find_node(&name)?.id,
        };
        if view.node_id() == Some(id) {
            return Ok(None);
        }
        reachable(view, id).map(Some)
    });
    found.await
}

/// Returns the address of another node, unless that is down.
pub(super) async fn contact_of<B: SwarmView>(node: &B, id: NodeId) -> Result<Contact> {
    node.view(move |view| reachable(view, &id)).await
}

pub(super) fn reachable(view: View<'_>, id: &NodeId) -> Result<Contact> {
    let node = view.state().node(id);
    let name = node.map_or(id.as_str(), |node| &node.description.hostname);
    let contact = view.contact(id).filter(|_| !view.is_down(id));
    contact.ok_or_else(|| Error::unavailable(format!("node {name} is down: see `skep status`")))
}

/// Has another node serve a request as if its client had sent it there.
pub(super) async fn pass_on<B: Peers>(
    node: &B,
    to: &Contact,
    mut request: RawRequest,
) -> Result<Reply> {
    let target = request.head.uri.to_string();
    let target = target.trim_prefix(RESTRICTED_PREFIX);
    request.head.uri = parse_uri(&format!("{ON_NODE_PREFIX}/{}{target}", to.node))?;
    container::forward(node, to, request).await
}

/// Returns the host name of a node, or for `None` of this one.
pub(super) async fn hostname<B: SwarmView + System>(node: &B, id: Option<NodeId>) -> String {
    let Some(id) = id else {
        return node.info().await.hostname;
    };
    let name = node.view(move |view| match view.state().node(&id) {
        Some(node) => node.description.hostname.clone(),
        None => id.to_string(),
    });
    name.await
}

/// Names the node that has acted, which is this one if `remote` is `None`.
pub(super) async fn with_node_header<B: SwarmView + System>(
    node: &B,
    remote: Option<&Contact>,
    mut reply: Reply,
) -> Reply {
    let name = hostname(node, remote.map(|contact| contact.node.clone())).await;
    if let Ok(name) = HeaderValue::try_from(percent_encode(&name)) {
        reply.headers_mut().insert(NODE_HEADER, name);
    }
    reply
}
