//! Forwards swarm requests to the leader and container requests to the container's node.
//!
//! Decides which node handles a route, proxies the status, headers, bodies and upgraded
//! connections, and reports an unreachable target to the client.
//!
//! Invariants:
//! - A request is forwarded at most once. A forwarded request is handled here or rejected, so nodes
//!   with different views of the cluster cannot create a loop.
//! - Other nodes can use only swarm-wide routes, never this node's local ones.

mod container;
mod leader;
mod locate;
#[cfg(test)]
pub(crate) mod tests;
mod tunnel;

pub(crate) use leader::{get_from_leader, get_json_from_leader, request_leader};
pub(crate) use locate::{RemoteExecs, routes};
pub(crate) use tunnel::{get, get_json, post_json, post_stream};

use crate::http::request::{Origin, RawRequest};
use crate::http::response::Reply;
use crate::http::router::{RouteMatch, RouteTarget};
use crate::swarm::catalog::LISTING_PATH;
use hyper::Method;
use skep_backend::Backend;
use skep_base::error::{Error, Result};
use skep_types::backup::POSITION_PATH;
use skep_types::stack::{MARKER_PATH, RELAY_DEPLOY_PATH, RELAY_IMAGES_PATH};

/// Routes that any worker may use, because a bundle's signature authorizes what they change.
const SIGNED_BUNDLE_ROUTES: [&str; 3] = [MARKER_PATH, RELAY_DEPLOY_PATH, RELAY_IMAGES_PATH];

/// Routes that a worker with `read` access may GET.
const READ_ONLY_ROUTES: [&str; 13] = [
    "/events",
    "/nodes",
    "/nodes/{id}",
    "/services",
    "/services/{id}",
    "/skep/v1/data-path/echo",
    "/skep/v1/networks",
    "/skep/v1/overview",
    "/skep/v1/replicated-volumes",
    "/skep/v1/vitals",
    "/swarm",
    "/tasks",
    "/tasks/{id}",
];

/// Handles a request locally or forwards it.
pub(crate) async fn handle<B: Backend>(
    node: B,
    execs: &RemoteExecs,
    route: RouteMatch<B>,
    request: RawRequest,
) -> Result<Reply> {
    check_access(&request, route.pattern)?;
    let RouteMatch {
        handler, target, ..
    } = route;
    match target {
        RouteTarget::Local if request.origin.is_node() => Err(Error::forbidden(format!(
            "{} {} is not available to other nodes: send the request to that node's own socket",
            request.head.method,
            request.head.uri.path()
        ))),
        RouteTarget::Local | RouteTarget::AnyNode => handler(request.into_call(node)).await,
        RouteTarget::Leader => leader::handle(node, handler, request).await,
        RouteTarget::Container => container::handle(node, handler, request).await,
        RouteTarget::ExecCreate => {
            container::handle_exec_create(node, execs, handler, request).await
        }
        RouteTarget::Exec => container::handle_exec(node, execs, handler, request).await,
    }
}

/// Rejects requests that the swarm's worker access setting does not allow.
fn check_access(request: &RawRequest, pattern: &str) -> Result<()> {
    let is_readable = request.head.method == Method::GET && READ_ONLY_ROUTES.contains(&pattern);
    let setting = match request.origin {
        _ if is_always_allowed(request) || SIGNED_BUNDLE_ROUTES.contains(&pattern) => return Ok(()),
        Origin::Client | Origin::Peer => return Ok(()),
        Origin::ReadOnlyPeer if is_readable => return Ok(()),
        Origin::ReadOnlyPeer => "--worker-access read",
        Origin::LimitedPeer => "--worker-access none, or --no-worker-requests",
    };
    Err(Error::forbidden(format!(
        "{} {} is refused for clients of workers ({setting}): send the request to a \
         manager's own socket",
        request.head.method,
        request.head.uri.path()
    )))
}

/// Returns true for requests that a worker needs for its own containers: swarm networks, addresses
/// on them, its tasks' catalogue, and the bundle signing keys (`/swarm` without its tokens). A node
/// that is about to restore the swarm also needs the log position, and no node knows it as a
/// manager yet.
fn is_always_allowed(request: &RawRequest) -> bool {
    let path = request.head.uri.path();
    let is_read = request.head.method == Method::GET;
    let is_public = matches!(
        path,
        "/skep/v1/networks" | "/swarm" | LISTING_PATH | POSITION_PATH
    );
    path.starts_with("/skep/v1/attachments") || is_read && is_public
}
