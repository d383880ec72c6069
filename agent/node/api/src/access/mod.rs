//! Decides whether a request's sender may use its route.
//!
//! Invariant: a reader's or an operator's request is forwarded under [`RESTRICTED_PREFIX`]. A node
//! that cannot tell the key's role refuses it there, and does not use the forwarding manager's rights.

mod caller;
pub(crate) mod keys;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use caller::{CALLER_HEADER, Caller};

use crate::http::request::{Origin, RawRequest};
use skep_base::error::{Error, Result};
use skep_model::{NodeId, WORKER_ACCESS_REMEDY};
use table::{ROWS, Row, Workers};

pub(crate) const RESTRICTED_PREFIX: &str = "/skep/v1/restricted";
/// Marks the response to a request under that prefix. A manager of 0.5.0 takes a 404 without it for
/// that of an older node.
pub(crate) const RESTRICTED_HEADER: &str = "skep-restricted";

/// Marks the requests of a connection from a manager, which may vouch for their callers.
#[derive(Clone, Copy)]
pub(crate) struct MayVouch;

/// Marks the requests of a restricted worker on which a service keeps its view of the other nodes.
#[derive(Clone, Copy)]
pub(crate) struct KeepsView;

/// The routes of that view, besides those of `--worker-access read`. Each hides the environment and
/// the commands from a caller that is not trusted.
const VIEW_ROUTES: [&str; 5] = [
    "/skep/v1/task-containers",
    "/skep/v1/task-containers/events",
    "/skep/v1/places/{id}",
    "/containers/{id}/json",
    "/containers/{id}/stats",
];

fn is_part_of_view(method: &str, pattern: &str) -> bool {
    let mut rows = ROWS.iter();
    let row = rows.find(|row| row.method == method && row.pattern == pattern);
    row.is_some_and(|row| {
        matches!(row.workers, Workers::Read | Workers::ReadOrOwn) || VIEW_ROUTES.contains(&pattern)
    })
}

/// Makes a request that a manager has passed on to this very node count as its client's own.
pub(crate) fn accept_for_client(request: &mut RawRequest) -> Result<()> {
    let extensions = &mut request.head.extensions;
    let manager = extensions.remove::<NodeId>();
    let manager = manager.filter(|_| extensions.remove::<MayVouch>().is_some());
    let caller = manager.and_then(|manager| Caller::read(&request.head.headers, &manager));
    request.caller = caller
        .ok_or_else(|| Error::forbidden("only a manager passes requests on to a chosen node"))?;
    request.origin = Origin::Client;
    Ok(())
}

/// Identifies the caller, checks its role, and rewrites the headers and the URI for forwarding.
pub(crate) fn authorize(request: &mut RawRequest, pattern: &str) -> Result<()> {
    let head = &mut request.head;
    if let Caller::Node(node) = &request.caller
        && let Some(MayVouch) = head.extensions.get()
        && let Some(caller) = Caller::read(&head.headers, node)
    {
        request.caller = caller;
    }
    request.caller.write(&mut head.headers);
    let method = head.method.as_str();
    let path = head.uri.path();
    // The request keeps its origin, so its handler still redacts the response.
    let is_viewer = head.extensions.get::<KeepsView>().is_some();
    let rights = if is_viewer && is_part_of_view(method, pattern) {
        Origin::Peer
    } else {
        request.origin
    };
    check(method, path, pattern, rights, &request.caller)
        .map_err(|reason| Error::forbidden(format!("{method} {path} is refused {reason}")))?;
    if !request.caller.is_restricted() {
        return Ok(());
    }
    if request.origin.is_node() {
        request.origin = Origin::ReadOnlyPeer;
        return Ok(());
    }
    request.origin = Origin::RestrictedClient;
    let query = head.uri.query().unwrap_or_default();
    let uri = format!("{RESTRICTED_PREFIX}{path}?{query}").parse();
    head.uri = uri.map_err(|e| Error::invalid(format!("invalid path: {e}")))?;
    Ok(())
}

fn check(
    method: &str,
    path: &str,
    pattern: &str,
    origin: Origin,
    caller: &Caller,
) -> Result<(), String> {
    let is_match = |row: &&Row| row.method == method && row.pattern == pattern;
    let row = ROWS
        .iter()
        .find(is_match)
        .ok_or("because its route declares no role")?;
    if path.starts_with(RESTRICTED_PREFIX) && !caller.is_restricted() {
        return Err("because this node cannot tell the role of its key".into());
    }
    if let Caller::Key { name, role } = caller
        && *role < row.role
    {
        return Err(format!(
            "for key {name}, which has the role {}: use a key with the role {}",
            role.as_str(),
            row.role.as_str()
        ));
    }
    let is_own = path.starts_with(pattern.trim_end_matches("{id}"));
    let setting = match (origin, row.workers) {
        (Origin::Client | Origin::RestrictedClient | Origin::Peer, _) | (_, Workers::Any) => {
            return Ok(());
        }
        (_, Workers::Own | Workers::ReadOrOwn) if is_own => return Ok(()),
        (Origin::ReadOnlyPeer, Workers::Read | Workers::ReadOrOwn) => return Ok(()),
        (Origin::ReadOnlyPeer, _) => "--worker-access read",
        (Origin::LimitedPeer, _) => "--worker-access none, or --no-worker-requests",
    };
    Err(format!(
        "for clients of workers ({setting}): use a manager or an access key, or \
         {WORKER_ACCESS_REMEDY}"
    ))
}
