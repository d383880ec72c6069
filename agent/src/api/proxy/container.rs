//! Forwards container and exec requests to the node that has the container.

use super::locate::{self, Execs, Found};
use super::tunnel::{self, Head};
use crate::api::body::RequestBody;
use crate::api::call::{Asked, JSON_BYTES_MAX, Origin, whole};
use crate::api::reply::{self, Reply};
use crate::api::router::Handler;
use crate::backend::Backend;
use crate::error::{Error, Result};
use hyper::StatusCode;
use hyper::body::Bytes;
use serde_json::Value;
use skep_control::engine::Contact;
use std::time::Duration;

/// Timeout for creating an exec on another node. Creation is immediate on a healthy node.
const ANSWER_PATIENCE: Duration = Duration::from_secs(30);

/// Handles a container request locally or forwards it.
pub(super) async fn answer<B: Backend>(
    node: B,
    handler: Handler<B>,
    asked: Asked,
) -> Result<Reply> {
    match elsewhere(&node, &asked).await? {
        Some(contact) => pass(&node, &contact, asked).await,
        None => handler(asked.into_call(node)).await,
    }
}

/// Returns the container's node. `None` means that it is local or unknown, and the local handler
/// responds.
async fn elsewhere<B: Backend>(node: &B, asked: &Asked) -> Result<Option<Contact>> {
    if asked.origin.is_node() {
        return Ok(None);
    }
    Ok(match locate::find(node, asked.origin, asked.id()).await? {
        Found::At(contact) => Some(contact),
        Found::Here | Found::Nowhere => None,
    })
}

/// Creates an exec. If it is on another node, records that node for later requests.
pub(super) async fn new_exec<B: Backend>(
    node: B,
    execs: &Execs,
    handler: Handler<B>,
    mut asked: Asked,
) -> Result<Reply> {
    let Some(contact) = elsewhere(&node, &asked).await? else {
        return handler(asked.into_call(node)).await;
    };
    let head = head(&asked);
    let body = Bytes::from(whole(&mut asked.body, JSON_BYTES_MAX).await?);
    let answered = tunnel::send(&node, &contact, &head, &body, ANSWER_PATIENCE).await?;
    if answered.status() != StatusCode::CREATED {
        return Ok(answered.into_reply(None));
    }
    let made: Value = serde_json::from_slice(&answered.into_bytes().await?).map_err(|e| {
        Error::internal(format!(
            "invalid create response from node {}: {e}",
            contact.node
        ))
    })?;
    if let Some(id) = made.get("Id").and_then(Value::as_str) {
        execs.remember(id.to_owned(), contact);
    }
    Ok(reply::created(&made))
}

/// Handles an exec request locally or forwards it to the recorded node.
pub(super) async fn exec<B: Backend>(
    node: B,
    execs: &Execs,
    handler: Handler<B>,
    asked: Asked,
) -> Result<Reply> {
    match execs.place(asked.id()) {
        Some(contact) if asked.origin == Origin::Client => pass(&node, &contact, asked).await,
        _ => handler(asked.into_call(node)).await,
    }
}

fn head(asked: &Asked) -> Head {
    Head {
        method: asked.head.method.clone(),
        uri: asked.head.uri.clone(),
        headers: asked.head.headers.clone(),
    }
}

async fn pass<B: Backend>(node: &B, to: &Contact, mut asked: Asked) -> Result<Reply> {
    let head = head(&asked);
    let upgrade = asked.upgrade.take();
    let nothing = || RequestBody::read(Bytes::new());
    let mut body = std::mem::replace(&mut asked.body, nothing());
    // A connection can only be upgraded after the request body has been read completely.
    let body = match upgrade.is_some() || body.is_ended() {
        true => tunnel::whole(Bytes::from(whole(&mut body, JSON_BYTES_MAX).await?)),
        false => tunnel::flowing(body),
    };
    tunnel::pass(node, to, &head, body, upgrade).await
}
