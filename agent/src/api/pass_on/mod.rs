//! Requests that another node answers: the swarm's by its leader, a
//! container's by the node that has it.
//!
//! Owns the table of who answers what, the way there and back (status,
//! headers, bodies, connections that change hands), and what a client is told
//! when there is no way. Invariant: a request is passed on once at most. What
//! another node passed on is answered here or refused, so that nodes that
//! believe different things send nothing in circles; and another node gets
//! only what a client anywhere may ask of the whole swarm, never this node's
//! own business. Knows nothing of what the handlers do.

mod container;
mod leader;
mod places;
#[cfg(test)]
mod tests;
mod tunnel;

pub(super) use leader::{ask, fetch, fetch_value};
pub(super) use places::{Execs, routes};
pub(super) use tunnel::get;

use super::call::{Asked, Origin};
use super::reply::Reply;
use super::router::{Found, Place};
use crate::backend::Backend;
use crate::error::{Error, Result};
use hyper::Method;

/// What a worker with access `read` may GET.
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

/// Answers here, or has it answered.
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

/// Refuses what the swarm's worker access does not allow.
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
        "{} {} is refused for clients of workers ({setting}): ask at a manager's own socket",
        asked.head.method,
        asked.head.uri.path()
    )))
}

/// What a worker needs for containers of its own: the swarm's networks, and
/// addresses on them; and whose bundles the swarm takes, without its tokens.
fn is_for_containers(asked: &Asked) -> bool {
    let path = asked.head.uri.path();
    let is_read = asked.head.method == Method::GET;
    let is_known = matches!(path, "/skep/v1/networks" | "/swarm");
    path.starts_with("/skep/v1/attachments") || is_read && is_known
}
