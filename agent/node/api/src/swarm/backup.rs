//! The routes that back up and restore the swarm's state.
//!
//! Invariant: a backup has every secret and key of the swarm, so no node serves it to another one.

use super::read_state;
use crate::http::request::{Call, parse_json};
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use hyper::header::HeaderValue;
use skep_backend::{Backups, Peers, SwarmRequests, SwarmState, SwarmView, System};
use skep_base::error::{Error, Result};
use skep_control::engine::{Contact, Request, RequestReply, View};
use skep_control::request::SwarmRestore;
use skep_control::state::{BACKUP_BYTES_MAX, Backup};
use skep_model::error::LOCKED;
use skep_types::backup::{BACKUP_PATH, POSITION_PATH, Position, RESTORE_PATH, UNCONFIRMED_HEADER};
use std::time::{Duration, Instant};

/// The leader's position, which it reports only once a quorum has confirmed its leadership.
const LEADER_POSITION_PATH: &str = "/skep/v1/swarm/position/leader";
/// Timeout for another node's position, including the connection.
const POSITION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backup waits for this manager to apply what the leader has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn routes<B: Backups + Peers + SwarmRequests + System>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Local, |router| {
        router.get(BACKUP_PATH, backup);
        router.post(RESTORE_PATH, restore);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(POSITION_PATH, position);
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.get(LEADER_POSITION_PATH, position);
    });
}

async fn backup<B: Peers + System>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    if !node.view(|view| view.is_manager()).await {
        return Err(Error::unavailable(match node.info().await.swarm.state {
            SwarmState::Locked => LOCKED,
            _ => {
                "this node is not a swarm manager: only a manager's own clients can back up the swarm"
            }
        }));
    }
    let is_confirmed = catch_up(node).await;
    let encode = |view: View<'_>| Ok(Backup::encode(view.state(), view.log_position().term));
    let bytes = read_state(node, encode).await?;
    if bytes.len() > BACKUP_BYTES_MAX {
        return Err(Error::internal(format!(
            "the limit \"size of a backup\" is {} MiB: remove services, configs or task history",
            BACKUP_BYTES_MAX >> 20
        )));
    }
    let mut reply = response::binary(bytes);
    if !is_confirmed {
        let headers = reply.headers_mut();
        headers.insert(UNCONFIRMED_HEADER, HeaderValue::from_static("true"));
    }
    Ok(reply)
}

/// Waits until this manager has every change that was acknowledged so far. Returns false if that
/// cannot be established. A backup is still worth having then: the swarm may be about to be lost.
async fn catch_up<B: Peers>(node: &B) -> bool {
    let index = match proxy::get_json_from_leader(node, LEADER_POSITION_PATH).await {
        Ok(Some(Position { index, .. })) => index,
        Ok(None) => return true,
        Err(_) => return false,
    };
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    while node.view(|view| view.state().version()).await < index {
        if Instant::now() >= deadline {
            return false;
        }
        smol::Timer::after(POLL_INTERVAL).await;
    }
    true
}

async fn restore<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let state = call.bytes(BACKUP_BYTES_MAX).await?;
    let request = Request::Restore(parse_restore(call.query.text("init"), &state)?);
    drop(state);
    // A client that disconnects must not stop the restore halfway.
    let (reply_tx, reply) = smol::channel::bounded(1);
    let node = call.node;
    skep_base::threads::spawn(async move { drop(reply_tx.try_send(node.request(request).await)) })
        .detach();
    match reply.recv().await {
        Ok(Ok(RequestReply::Node(id))) => Ok(response::json(&id)),
        Ok(Err(error)) => Err(error),
        other => Err(Error::internal(format!(
            "unexpected response to a restore: {other:?}"
        ))),
    }
}

pub(super) fn parse_restore(init: &str, state: &[u8]) -> Result<Box<SwarmRestore>> {
    let init = match init {
        "" => Default::default(),
        json => parse_json(json.as_bytes())?,
    };
    Ok(Box::new(SwarmRestore {
        init,
        backup: Backup::decode(state)?,
        witnessed: Vec::new(),
    }))
}

async fn position<B: Backups + SwarmView>(call: Call<B>) -> Result<Reply> {
    let copies = call.node.held_copies();
    let position = call.node.view(|view| Position {
        copies,
        term: view.log_position().term,
        index: view.log_position().index,
        is_manager: view.is_manager(),
        leader: view.leader(),
    });
    Ok(response::json(&position.await))
}

/// Asks another node for the Raft position of the newest state that it has received.
///
/// # Errors
/// The node does not respond in time, or its version lacks the route.
pub async fn position_of<B: Peers>(node: &B, other: &Contact) -> Result<Position> {
    proxy::get_json(node, other, POSITION_PATH, POSITION_TIMEOUT).await
}
