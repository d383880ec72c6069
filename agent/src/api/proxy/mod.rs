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
mod tests;
mod tunnel;

pub(super) use leader::{ask, fetch, fetch_value};
pub(super) use locate::{Execs, routes};
pub(super) use tunnel::get;

use super::call::{Asked, Origin};
use super::reply::Reply;
use super::router::{Found, Place};
use crate::backend::Backend;
use crate::error::{Error, Result};
use hyper::Method;

/// Routes that a worker with `read` access may GET.
const READABLE: [&str; 9] = [
    "/events",
    "/nodes",
    "/nodes/{id}",
    "/services",
    "/services/{id}",
    "/skep/v1/networks",
    "/swarm",
    "/tasks",
    "/tasks/{id}",
];

/// Handles a request locally or forwards it.
pub(super) async fn answer<B: Backend>(
    node: B,
    execs: &Execs,
    found: Found<B>,
    asked: Asked,
) -> Result<Reply> {
    check_access(&asked, found.pattern)?;
    let Found { handler, place, .. } = found;
    match place {
        Place::Here if asked.origin.is_node() => Err(Error::forbidden(format!(
            "{} {} is answered by the node itself only: ask at its own socket",
            asked.head.method,
            asked.head.uri.path()
        ))),
        Place::Here | Place::Each => handler(asked.into_call(node)).await,
        Place::Leader => leader::answer(node, handler, asked).await,
        Place::Container => container::answer(node, handler, asked).await,
        Place::NewExec => container::new_exec(node, execs, handler, asked).await,
        Place::Exec => container::exec(node, execs, handler, asked).await,
    }
}

/// Rejects requests that the swarm's worker access setting does not allow.
fn check_access(asked: &Asked, pattern: &str) -> Result<()> {
    let is_readable = asked.head.method == Method::GET && READABLE.contains(&pattern);
    let setting = match asked.origin {
        _ if is_for_containers(asked) => return Ok(()),
        Origin::Client | Origin::Peer => return Ok(()),
        Origin::Reader if is_readable => return Ok(()),
        Origin::Reader => "--worker-access read",
        Origin::Limited => "--worker-access none, or --no-worker-requests",
    };
    Err(Error::forbidden(format!(
        "{} {} is refused for clients of workers ({setting}): send the request to a \
         manager's own socket",
        asked.head.method,
        asked.head.uri.path()
    )))
}

/// Returns true for requests that a worker needs for its own containers: swarm networks, addresses
/// on them, and the bundle signing keys (`/swarm` without its tokens).
fn is_for_containers(asked: &Asked) -> bool {
    let path = asked.head.uri.path();
    let is_read = asked.head.method == Method::GET;
    let is_known = matches!(path, "/skep/v1/networks" | "/swarm");
    path.starts_with("/skep/v1/attachments") || is_read && is_known
}
