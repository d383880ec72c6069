//! Forwards requests to the swarm's leader. A leader change takes about a second, so requests wait
//! for it instead of failing.
//!
//! Invariants: a read is served only after leadership is confirmed, and a write that may have taken
//! effect is never retried.

use super::tunnel::{self, Answered, Failed, Head};
use crate::api::call::{Asked, JSON_BYTES_MAX, Origin, whole};
use crate::api::reply::{self, Reply};
use crate::api::router::Handler;
use crate::backend::{Backend, Leadership, SwarmState};
use crate::error::{Error, Result};
use hyper::Method;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use serde_json::Value;
use skep_control::engine::Contact;
use skep_control::refusal::{LOCKED, NO_LEADER, NOT_THE_LEADER};
use smol::future::FutureExt as _;
use std::time::{Duration, Instant};

/// How long an optional request waits for a leader.
const FETCH_PATIENCE: Duration = Duration::from_millis(500);
/// Timeout for the start of the response to an optional request.
const FETCH_ANSWER_PATIENCE: Duration = Duration::from_secs(3);
/// Poll interval while waiting for a leader.
const LOOK_PAUSE: Duration = Duration::from_millis(50);
/// Timeout for the start of the leader's response to any other request.
const ANSWER_PATIENCE: Duration = Duration::from_secs(30);
/// Maximum attempts: the original and one retry after a leader change.
const SENDS_MAX: u32 = 2;
/// Marks an error response from a node that is not the leader. The request had no effect.
const NOT_LEADING: HeaderName = HeaderName::from_static("skep-not-leading");

/// The destination of a request.
enum Way {
    /// Handle locally: this node is the leader, or is in no swarm and reports that.
    Here,
    At(Contact),
}

/// Timeouts for finding a leader and for its response.
#[derive(Clone, Copy)]
struct Patience {
    /// `None` uses [`Backend::leader_wait`].
    leader: Option<Duration>,
    answer: Duration,
}

impl Patience {
    /// Returns the deadline of a wait for a leader that started at `began`. The deadline moves
    /// later if this node detects stalling links in the meantime.
    async fn deadline<B: Backend>(self, node: &B, began: Instant) -> Instant {
        match self.leader {
            Some(patience) => began + patience,
            None => began + node.leader_wait().await,
        }
    }
}

/// Timeouts for a request that only the leader can handle.
const LONG: Patience = Patience {
    leader: None,
    answer: ANSWER_PATIENCE,
};

/// Timeouts for an optional request, which only supplements local state.
const SHORT: Patience = Patience {
    leader: Some(FETCH_PATIENCE),
    answer: FETCH_ANSWER_PATIENCE,
};

/// Waits for a leader until a deadline.
struct Search<'a, B> {
    node: &'a B,
    began: Instant,
    patience: Patience,
    /// Whether this node must confirm its own leadership before handling the request.
    confirm: bool,
    /// Set for requests from other nodes, which are not forwarded again.
    only_here: bool,
}

impl<'a, B: Backend> Search<'a, B> {
    fn new(node: &'a B, method: &Method, origin: Origin, patience: Patience) -> Self {
        Self {
            node,
            began: Instant::now(),
            patience,
            confirm: is_safe(method),
            only_here: origin.is_node(),
        }
    }

    /// # Errors
    /// No leader is reachable, or this node's state is locked.
    async fn way(&self) -> Result<Way> {
        loop {
            match self.node.leader().await {
                Leadership::NoSwarm => {
                    let swarm = self.node.facts().await.swarm;
                    return match swarm.state {
                        SwarmState::Locked => Err(Error::unavailable(LOCKED)),
                        // The node was removed from the swarm; report that.
                        SwarmState::Error => Err(Error::unavailable(swarm.error)),
                        _ => Ok(Way::Here),
                    };
                }
                Leadership::Here if !self.confirm || self.is_confirmed().await => {
                    return Ok(Way::Here);
                }
                Leadership::At(leader) if !self.only_here => return Ok(Way::At(leader)),
                Leadership::Here | Leadership::At(_) | Leadership::Unknown => {}
            }
            if self.only_here || self.is_over().await {
                // A disk problem may be what keeps this manager from becoming leader.
                let trouble = self.node.disk_trouble().await;
                return Err(Error::unavailable(match trouble {
                    Some(trouble) => format!("{NO_LEADER} On this node: {trouble}"),
                    None => NO_LEADER.to_owned(),
                }));
            }
            smol::Timer::after(LOOK_PAUSE).await;
        }
    }

    async fn is_over(&self) -> bool {
        Instant::now() >= self.patience.deadline(self.node, self.began).await
    }

    async fn is_confirmed(&self) -> bool {
        let confirmed = async { self.node.barrier().await.is_ok() };
        let late = async {
            smol::Timer::at(self.patience.deadline(self.node, self.began).await).await;
            false
        };
        confirmed.or(late).await
    }

    /// Waits before a retry, or returns `failed` if the deadline has passed.
    async fn pause(&self, failed: Error) -> Result<()> {
        if self.is_over().await {
            return Err(failed);
        }
        smol::Timer::after(LOOK_PAUSE).await;
        Ok(())
    }
}

fn is_safe(method: &Method) -> bool {
    *method == Method::GET || *method == Method::HEAD
}

/// Handles a swarm request on the leader, forwarding it if necessary.
pub(super) async fn answer<B: Backend>(
    node: B,
    handler: Handler<B>,
    mut asked: Asked,
) -> Result<Reply> {
    // Buffer the body. The largest is a config of 1000 KiB.
    let body = Bytes::from(whole(&mut asked.body, JSON_BYTES_MAX).await?);
    let head = Head {
        method: asked.head.method.clone(),
        uri: asked.head.uri.clone(),
        headers: asked.head.headers.clone(),
    };
    let origin = asked.origin;
    let search = Search::new(&node, &head.method, origin, LONG);
    // The loop repeats or breaks with an error only if the request had no effect.
    let error = loop {
        match find(&node, origin, &head, &body, LONG).await {
            Ok(Some(answered)) => return Ok(answered.into_reply(None)),
            Ok(None) => {}
            Err(error) => break error,
        }
        match handler(asked.with_body(body.clone()).into_call(node.clone())).await {
            Err(error) if !is_for_lack_of_leader(&error) => return Err(error),
            Err(error) if origin.is_node() || search.is_over().await => break error,
            Err(_) => drop(smol::Timer::after(LOOK_PAUSE).await),
            Ok(reply) => return Ok(reply),
        }
    };
    if !origin.is_node() {
        return Err(error);
    }
    let mut reply = reply::failure(&error);
    let headers = reply.headers_mut();
    headers.insert(NOT_LEADING, HeaderValue::from_static("true"));
    Ok(reply)
}

/// Returns whether this node lost its leadership before a request had any effect.
fn is_for_lack_of_leader(error: &Error) -> bool {
    error.message == NO_LEADER || error.message.starts_with(NOT_THE_LEADER)
}

/// Sends the request to the leader. Returns `None` if this node must handle it.
async fn find<B: Backend>(
    node: &B,
    origin: Origin,
    head: &Head,
    body: &Bytes,
    patience: Patience,
) -> Result<Option<Answered>> {
    let mut search = Search::new(node, &head.method, origin, patience);
    let mut sends = 0;
    loop {
        let leader = match search.way().await? {
            Way::Here => return Ok(None),
            Way::At(leader) => leader,
        };
        match tunnel::send(node, &leader, head, body, patience.answer).await {
            Ok(answered) if !answered.has_header(NOT_LEADING.as_str()) => {
                return Ok(Some(answered));
            }
            Ok(_) => search.pause(Error::unavailable(NO_LEADER)).await?,
            Err(Failed::Unreached(error)) => {
                log::debug!("the leader: {error}");
                search.pause(Error::unavailable(NO_LEADER)).await?;
            }
            Err(Failed::Lost(error)) => {
                sends += 1;
                if !is_safe(&head.method) {
                    return Err(error.within(
                        "the leader was lost before it answered, and whether it did what was \
                         asked is not known: look before you ask again",
                    ));
                }
                if sends == SENDS_MAX {
                    return Err(error.within(NO_LEADER));
                }
                // Detecting the loss took time, so restart the wait for the next leader.
                search.began = Instant::now();
                search.pause(error).await?;
            }
        }
    }
}

/// Sends a request to the leader on behalf of a local client. Returns `None` if this node is the
/// leader or is in no swarm, and must handle the request itself.
///
/// # Errors
/// The leader rejects the request, or no leader is reachable.
pub(in crate::api) async fn ask<B: Backend>(
    node: &B,
    method: Method,
    uri: &str,
    body: Option<&Value>,
) -> Result<Option<Vec<u8>>> {
    let mut head = Head::new(method, uri)?;
    let body = body.map_or_else(Bytes::new, |value| {
        head.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static(reply::JSON));
        Bytes::from(value.to_string())
    });
    match find(node, Origin::Client, &head, &body, LONG).await? {
        Some(answered) => Ok(Some(answered.into_bytes().await?)),
        None => Ok(None),
    }
}

/// Sends a GET to the leader without waiting for an election. Returns `None` as `ask` does.
pub(in crate::api) async fn fetch<B: Backend>(node: &B, uri: &str) -> Result<Option<Answered>> {
    let head = Head::new(Method::GET, uri)?;
    find(node, Origin::Client, &head, &Bytes::new(), SHORT).await
}

/// Like `fetch`, but deserializes the response.
pub(in crate::api) async fn fetch_value<B, T>(node: &B, uri: &str) -> Result<Option<T>>
where
    B: Backend,
    T: serde::de::DeserializeOwned,
{
    let Some(answered) = fetch(node, uri).await? else {
        return Ok(None);
    };
    let bytes = answered.into_bytes().await?;
    let value = serde_json::from_slice(&bytes)
        .map_err(|e| Error::internal(format!("invalid response from the leader to {uri}: {e}")))?;
    Ok(Some(value))
}
