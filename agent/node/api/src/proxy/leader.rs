//! Forwards requests to the swarm's leader. A leader change takes about a second, so requests wait
//! for it instead of failing.
//!
//! Invariants: a read is served only after leadership is confirmed, and a write that may have taken
//! effect is never retried.

use super::tunnel::{self, PeerResponse, RequestHead, SendError};
use crate::http::request::{JSON_BYTES_MAX, Origin, RawRequest, read_body};
use crate::http::response::{self, Reply};
use crate::http::router::Handler;
use hyper::Method;
use hyper::body::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use serde_json::Value;
use skep_backend::{Leadership, Peers, SwarmState};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::Contact;
use skep_model::error::{LOCKED, NO_LEADER};
use smol::future::FutureExt as _;
use std::time::{Duration, Instant};

/// How long an optional request waits for a leader.
const FETCH_LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the start of the response to an optional request.
const FETCH_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for the start of the leader's response to any other request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts: the original and one retry after a leader change.
const ATTEMPTS_MAX: u32 = 2;
/// Marks an error response from a node that is not the leader. The request had no effect.
const NOT_LEADER_HEADER: HeaderName = HeaderName::from_static("skep-not-leading");

/// The destination of a request.
enum Destination {
    /// Handle locally: this node is the leader, or is in no swarm and reports that.
    Local,
    Remote(Contact),
}

/// Timeouts for finding a leader and for its response.
#[derive(Clone, Copy)]
struct Timeouts {
    /// `None` uses [`Peers::leader_timeout`].
    leader: Option<Duration>,
    response: Duration,
}

impl Timeouts {
    /// Returns the deadline of a wait for a leader that started at `started`. The deadline moves
    /// later if this node detects stalling links in the meantime.
    async fn deadline<B: Peers>(self, node: &B, started: Instant) -> Instant {
        match self.leader {
            Some(timeout) => started + timeout,
            None => started + node.leader_timeout().await,
        }
    }
}

/// Timeouts for a request that only the leader can handle.
const LONG_TIMEOUTS: Timeouts = Timeouts {
    leader: None,
    response: RESPONSE_TIMEOUT,
};

/// Timeouts for an optional request, which only supplements local state.
const SHORT_TIMEOUTS: Timeouts = Timeouts {
    leader: Some(FETCH_LEADER_TIMEOUT),
    response: FETCH_RESPONSE_TIMEOUT,
};

/// Waits for a leader until a deadline.
struct LeaderSearch<'a, B> {
    node: &'a B,
    started: Instant,
    timeouts: Timeouts,
    /// Whether this node must confirm its own leadership before handling the request.
    confirm: bool,
    /// Set for requests from other nodes, which are not forwarded again.
    local_only: bool,
}

impl<'a, B: Peers> LeaderSearch<'a, B> {
    fn new(node: &'a B, method: &Method, origin: Origin, timeouts: Timeouts) -> Self {
        Self {
            node,
            started: Instant::now(),
            timeouts,
            confirm: is_safe(method),
            local_only: origin.is_node(),
        }
    }

    /// # Errors
    /// No leader is reachable, or this node's state is locked.
    async fn destination(&self) -> Result<Destination> {
        loop {
            match self.node.leader().await {
                Leadership::NoSwarm => {
                    let swarm = self.node.swarm_info().await;
                    return match swarm.state {
                        SwarmState::Locked => Err(Error::unavailable(LOCKED)),
                        // The node was removed from the swarm; report that.
                        SwarmState::Error => Err(Error::unavailable(swarm.error)),
                        _ => Ok(Destination::Local),
                    };
                }
                Leadership::Local if !self.confirm || self.confirm_leadership().await => {
                    return Ok(Destination::Local);
                }
                Leadership::Remote(leader) if !self.local_only => {
                    return Ok(Destination::Remote(leader));
                }
                Leadership::Local | Leadership::Remote(_) | Leadership::Unknown => {}
            }
            if self.local_only || self.is_expired().await {
                // A disk problem may be what keeps this manager from becoming leader.
                let problem = self.node.disk_error().await;
                return Err(Error::unavailable(match problem {
                    Some(problem) => format!("{NO_LEADER} On this node: {problem}"),
                    None => NO_LEADER.to_owned(),
                }));
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    async fn is_expired(&self) -> bool {
        Instant::now() >= self.timeouts.deadline(self.node, self.started).await
    }

    async fn confirm_leadership(&self) -> bool {
        let confirmed = async { self.node.read_barrier().await.is_ok() };
        let timeout = async {
            smol::Timer::at(self.timeouts.deadline(self.node, self.started).await).await;
            false
        };
        confirmed.or(timeout).await
    }

    /// Waits before a retry, or returns `error` if the deadline has passed.
    async fn wait_before_retry(&self, error: Error) -> Result<()> {
        if self.is_expired().await {
            return Err(error);
        }
        smol::Timer::after(POLL_INTERVAL).await;
        Ok(())
    }
}

fn is_safe(method: &Method) -> bool {
    *method == Method::GET || *method == Method::HEAD
}

/// Handles a swarm request on the leader, forwarding it if necessary.
pub(super) async fn handle<B: Peers>(
    node: B,
    handler: Handler<B>,
    mut request: RawRequest,
) -> Result<Reply> {
    // A stack's request has all its secrets and configs.
    let limit = if request.head.uri.path().contains("/skep/v1/stacks/") {
        skep_types::stack::DEPLOY_BYTES_MAX
    } else {
        JSON_BYTES_MAX
    };
    let body = Bytes::from(read_body(&mut request.body, limit).await?);
    let head = RequestHead {
        method: request.head.method.clone(),
        uri: request.head.uri.clone(),
        headers: request.head.headers.clone(),
    };
    let origin = request.origin;
    let search = LeaderSearch::new(&node, &head.method, origin, LONG_TIMEOUTS);
    // The loop repeats or breaks with an error only if the request had no effect.
    let error = loop {
        match send_to_leader(&node, origin, &head, &body, LONG_TIMEOUTS).await {
            Ok(Some(response)) => return Ok(response.into_reply(None)),
            Ok(None) => {}
            Err(error) => break error,
        }
        match handler(request.with_body(body.clone()).into_call(node.clone())).await {
            Err(error) if error.kind != Kind::NoLeader => return Err(error),
            Err(error) if origin.is_node() || search.is_expired().await => break error,
            Err(_) => drop(smol::Timer::after(POLL_INTERVAL).await),
            Ok(reply) => return Ok(reply),
        }
    };
    if !origin.is_node() {
        return Err(error);
    }
    let mut reply = response::from_error(&error);
    let headers = reply.headers_mut();
    headers.insert(NOT_LEADER_HEADER, HeaderValue::from_static("true"));
    Ok(reply)
}

/// Sends the request to the leader. Returns `None` if this node must handle it.
async fn send_to_leader<B: Peers>(
    node: &B,
    origin: Origin,
    head: &RequestHead,
    body: &Bytes,
    timeouts: Timeouts,
) -> Result<Option<PeerResponse>> {
    let mut search = LeaderSearch::new(node, &head.method, origin, timeouts);
    let mut attempts = 0;
    loop {
        let leader = match search.destination().await? {
            Destination::Local => return Ok(None),
            Destination::Remote(leader) => leader,
        };
        match tunnel::send(node, &leader, head, body, timeouts.response).await {
            Ok(response) if !response.has_header(NOT_LEADER_HEADER.as_str()) => {
                return Ok(Some(response));
            }
            Ok(_) => {
                search
                    .wait_before_retry(Error::unavailable(NO_LEADER))
                    .await?
            }
            Err(SendError::NotSent(error)) => {
                log::debug!("failed to reach the leader: {error}");
                search
                    .wait_before_retry(Error::unavailable(NO_LEADER))
                    .await?;
            }
            Err(SendError::MaybeSent(error)) => {
                attempts += 1;
                if !is_safe(&head.method) {
                    return Err(error.context(
                        "lost the leader before it responded, so the request may or may not have taken effect: check before you retry",
                    ));
                }
                if attempts == ATTEMPTS_MAX {
                    return Err(error.context(NO_LEADER));
                }
                // Detecting the loss took time, so restart the wait for the next leader.
                search.started = Instant::now();
                search.wait_before_retry(error).await?;
            }
        }
    }
}

/// Sends a request to the leader on behalf of a local client. Returns `None` if this node is the
/// leader or is in no swarm, and must handle the request itself.
///
/// # Errors
/// The leader rejects the request, or no leader is reachable.
pub(crate) async fn request_leader<B: Peers>(
    node: &B,
    method: Method,
    uri: &str,
    body: Option<&Value>,
) -> Result<Option<Vec<u8>>> {
    let mut head = RequestHead::new(method, uri)?;
    let body = body.map_or_else(Bytes::new, |value| {
        head.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static(response::JSON));
        Bytes::from(value.to_string())
    });
    match send_to_leader(node, Origin::Client, &head, &body, LONG_TIMEOUTS).await? {
        Some(response) => Ok(Some(response.into_bytes().await?)),
        None => Ok(None),
    }
}

/// Sends a GET to the leader without waiting for an election. Returns `None` as `request_leader`
/// does.
pub(crate) async fn get_from_leader<B: Peers>(node: &B, uri: &str) -> Result<Option<PeerResponse>> {
    let head = RequestHead::new(Method::GET, uri)?;
    send_to_leader(node, Origin::Client, &head, &Bytes::new(), SHORT_TIMEOUTS).await
}

/// Like `get_from_leader`, but deserializes the response.
pub(crate) async fn get_json_from_leader<B, T>(node: &B, uri: &str) -> Result<Option<T>>
where
    B: Peers,
    T: serde::de::DeserializeOwned,
{
    let Some(response) = get_from_leader(node, uri).await? else {
        return Ok(None);
    };
    let sender = format!("the leader to {uri}");
    response.into_json(&sender).await.map(Some)
}
