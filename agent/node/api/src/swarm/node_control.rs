//! A node's log, its reboot and its halt. Any manager passes these requests straight to that node, so they
//! work without a leader. Only a manager that is about to shut down asks the leader.
//!
//! Invariant: a worker can use none of them on another node, whatever the swarm's worker access is.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use hyper::Method;
use skep_backend::{Machine, Peers, SwarmRequests, SwarmView, caller};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Result};
use skep_base::log_ring::LOG;
use skep_control::engine::{Contact, Request};
use skep_control::request::RebootStep;
use skep_model::NodeId;
use skep_types::machine::Shutdown;
use smol::stream::StreamExt as _;
use std::time::Duration;

const REBOOTS_PATH: &str = "/skep/v1/reboots";
const TEXT: &str = "text/plain; charset=utf-8";
/// Timeout for the start of another node's log.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between two reads of a log that is followed.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for the start of a reboot. The leader and systemd may each take half a minute.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a forced reboot tries to tell the leader.
const FORCED_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn routes<B: Machine + Peers + SwarmRequests>(router: &mut Router<B>) {
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get("/skep/v1/nodes/{id}/logs", logs);
        router.post("/skep/v1/nodes/{id}/reboot", |call| {
            shut_down(call, Shutdown::Reboot)
        });
        router.post("/skep/v1/nodes/{id}/poweroff", |call| {
            shut_down(call, Shutdown::Poweroff)
        });
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.post(REBOOTS_PATH, record_step);
    });
}

fn refuse_workers<B>(call: &Call<B>) -> Result<()> {
    if call.origin.is_node() && !call.is_from_manager {
        Err(Error::forbidden(
            "only a manager may ask this of another node",
        ))
    } else {
        Ok(())
    }
}

/// Finds the node that a request names. Returns `None` if it is this one.
async fn locate<B: SwarmView>(call: &Call<B>) -> Result<Option<Contact>> {
    refuse_workers(call)?;
    let name = call.param("id").to_owned();
    let is_forwarded = call.origin.is_node();
    let found = call.node.view(move |view| {
        if is_forwarded {
            let own = view.node_id().filter(|own| own.as_str() == name);
            return own
                .map(|_| None)
                .ok_or_else(|| Error::invalid(format!("this is not node {name}")));
        }
        view.managed()?;
        let id = &view.find_node(&name)?.id;
        if view.node_id() == Some(id) {
            return Ok(None);
        }
        let unknown = || Error::unavailable(format!("node {name} has no known address"));
        view.contact(id).map(Some).ok_or_else(unknown)
    });
    found.await
}

async fn logs<B: Peers>(call: Call<B>) -> Result<Reply> {
    let follows = call.query.flag("follow");
    let tail = match call.query.text("tail") {
        "" | "all" => u32::MAX,
        text => text.parse().map_err(|_| {
            Error::invalid(format!(
                "invalid tail {text:?}: give a number of lines, or all"
            ))
        })?,
    };
    let is_own = call.param("id") == "self" && !call.origin.is_node();
    if !is_own && let Some(to) = locate(&call).await? {
        let uri = format!(
            "/skep/v1/nodes/{}/logs?follow={follows}&tail={tail}",
            to.node
        );
        let response = proxy::get(&call.node, &to, &uri, LOG_TIMEOUT).await?;
        let lines = response.into_stream().await?;
        return Ok(response::streaming(TEXT, lines.map(|it| it.map(Vec::from))));
    }
    let mut position = LOG.tail(tail as usize);
    if !follows {
        return Ok(response::text(String::from_utf8_lossy(
            &LOG.read(&mut position),
        )));
    }
    let lines = smol::stream::unfold(position, |mut position| async move {
        loop {
            let text = LOG.read(&mut position);
            if !text.is_empty() {
                return Some((Ok(text), position));
            }
            smol::Timer::after(FOLLOW_INTERVAL).await;
        }
    });
    Ok(response::streaming(TEXT, lines.boxed()))
}

async fn shut_down<B: Machine + Peers + SwarmRequests>(
    call: Call<B>,
    shutdown: Shutdown,
) -> Result<Reply> {
    let action = shutdown.as_str();
    let name = call.param("id").to_owned();
    let force = call.query.flag("force");
    let unknown = || {
        Error::unavailable(format!(
            "{name} has not confirmed its {action}, which may still start: see \"skep node ls\""
        ))
    };
    if let Some(to) = locate(&call).await? {
        let uri = format!("/skep/v1/nodes/{}/{action}?force={force}", to.node);
        let reply = with_timeout(REBOOT_TIMEOUT, proxy::post_stream(call, &to, &uri)).await;
        return reply.ok_or_else(unknown)?;
    }
    let node = call.node.clone();
    // A task of its own, so that a lost connection cannot leave a permission unused.
    let (sender, outcome) = smol::channel::bounded(1);
    let run = async move { sender.try_send(shut_down_here(&node, shutdown, force).await) };
    let run = caller::scope(caller::current(), Box::pin(run));
    skep_base::threads::spawn(run).detach();
    let outcome = with_timeout(REBOOT_TIMEOUT, outcome.recv()).await;
    outcome.and_then(Result::ok).ok_or_else(unknown)??;
    Ok(response::no_content())
}

/// Shuts this node's machine down. Without `force`, the leader refuses to lose its quorum.
///
/// # Errors
/// The shutdown has not started.
pub async fn shut_down_here<B: Machine + Peers + SwarmRequests>(
    node: &B,
    shutdown: Shutdown,
    force: bool,
) -> Result<()> {
    node.check_shutdown(shutdown)?;
    let manager = node.view(|view| view.node_id().filter(|_| view.is_manager()).cloned());
    let manager = manager.await;
    let tell = |step| tell_leader(node, manager.clone(), step);
    if force {
        with_timeout(FORCED_TIMEOUT, tell(RebootStep::Force)).await;
    } else if let Err(mut error) = tell(RebootStep::Ask).await {
        error.message += &format!(
            "\n--force {}s this manager anyway. Without a quorum, tasks run on, but nothing can be changed.",
            shutdown.verb()
        );
        return Err(error);
    }
    log::info!(
        "{}ing this machine for {}",
        shutdown.verb(),
        caller::current()
    );
    let started = node.shut_down(shutdown).await;
    if let Err(error) = &started {
        log::error!("{error}");
        if let Err(error) = tell(RebootStep::Cancel).await {
            log::warn!("the leader still counts this manager as rebooting: {error}");
        }
    }
    started
}

/// Does nothing on a worker, for which `manager` is `None`.
async fn tell_leader<B: Peers + SwarmRequests>(
    node: &B,
    manager: Option<NodeId>,
    step: RebootStep,
) -> Result<()> {
    let Some(id) = manager else {
        return Ok(());
    };
    let body = super::to_json(&(&id, step));
    match proxy::request_leader(node, Method::POST, REBOOTS_PATH, Some(&body)).await {
        Ok(None) => node.request(Request::Reboot(id, step)).await.map(drop),
        sent => sent.map(drop),
    }
}

async fn record_step<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    /// A node's ID and one word.
    const BYTES_MAX: usize = 256;
    refuse_workers(&call)?;
    let body = serde_json::from_slice(&call.bytes(BYTES_MAX).await?);
    let (id, step) = body.map_err(|e| Error::invalid(format!("invalid step of a reboot: {e}")))?;
    call.node.request(Request::Reboot(id, step)).await?;
    Ok(response::no_content())
}
