//! `/skep/v1/upgrade`: receives release archives, starts and reports an upgrade of the agents, and
//! carries the leader's orders to the nodes.
//!
//! Invariant: only a manager or its client can change anything, whatever the worker access.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::images::blocking_io::BodyReader;
use crate::images::bundles::trusted_keys;
use crate::proxy;
use skep_backend::{Images, Peers, SwarmRequests, SwarmView, Upgrades};
use skep_base::error::{Error, Result};
use skep_base::threads::{BackgroundDrop, spawn, unblock};
use skep_control::engine::{Contact, Request};
use skep_control::request::UpgradeRequest;
use skep_control::upgrade::{Phase, Rollout};
use skep_images::{Digest, release};
use skep_model::{UpgradeOrder, UpgradeReport, UpgradeSpec};
use skep_types::upgrade::{NodeUpgrade, UpgradeState, UpgradeStatus};
use std::io::Read as _;
use std::time::Duration;

const ORDER_PATH: &str = "/skep/v1/upgrade/order";
/// How long an uploaded archive is kept for an upgrade to name it. The archives of the other
/// architectures are uploaded meanwhile, perhaps over a slow link.
const UPLOAD_GRACE: Duration = Duration::from_secs(1800);
/// Timeout for a node's response to its order, which waits for one small write at most.
pub(super) const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn routes<B: Images + Peers + SwarmRequests + Upgrades>(router: &mut Router<B>) {
    router.post("/skep/v1/upgrade/archives/{digest}", upload);
    router.with_target(RouteTarget::Leader, |router| {
        router.get("/skep/v1/upgrade", status);
        router.post("/skep/v1/upgrade", start);
        router.post("/skep/v1/upgrade/verify", verify);
        router.post("/skep/v1/upgrade/resume", resume);
        router.post("/skep/v1/upgrade/cancel", cancel);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.post(ORDER_PATH, receive_order);
    });
}

/// Refuses a request unless it comes from a manager, or from a client of this manager.
pub(super) async fn require_manager<B: SwarmView>(call: &mut Call<B>) -> Result<()> {
    let peer = call.peer.clone();
    let check = call.node.view(move |view| match peer {
        Some(peer) => Ok(view.managers().iter().any(|it| it.node == peer)),
        None if view.is_member() => Ok(view.is_manager()),
        None => view.managed().map(|_| true),
    });
    if check.await? {
        Ok(())
    } else {
        Err(Error::forbidden(
            "only a manager can upgrade the swarm or update its boards: send the request to a \
             manager's own socket",
        ))
    }
}

async fn upload<B: Images + SwarmView>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    let digest: Digest = call.param("digest").parse()?;
    let store = call.node.images().clone();
    let mut body = BodyReader::for_file(call.into_reader()).take(release::ARCHIVE_BYTES_MAX);
    let stored = unblock(move || {
        let mut blob = store.pin_blob(digest);
        blob.write(&mut body).map(|()| BackgroundDrop::new(blob))
    });
    let blob = stored.await?;
    let expire = async move {
        smol::Timer::after(UPLOAD_GRACE).await;
        drop(blob);
    };
    spawn(expire).detach();
    Ok(response::no_content())
}

/// Lets a client check a release before it uploads the archives.
async fn verify<B: Peers>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    let spec: UpgradeSpec = call.json().await?;
    verify_release(&call.node, &spec).await?;
    Ok(response::no_content())
}

async fn start<B: Peers + SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    let spec: UpgradeSpec = call.json().await?;
    verify_release(&call.node, &spec).await?;
    change(call, UpgradeRequest::Start(spec)).await
}

async fn resume<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    let skips_failed = call.query.flag("skip-failed");
    change(call, UpgradeRequest::Resume { skips_failed }).await
}

async fn cancel<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    change(call, UpgradeRequest::Cancel).await
}

async fn change<B: SwarmRequests>(call: Call<B>, request: UpgradeRequest) -> Result<Reply> {
    let request = Request::Upgrade(Box::new(request));
    call.node.request(request).await?;
    Ok(response::no_content())
}

async fn status<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let read = call
        .node
        .view(|view| view.managed().map(|_| Rollout::read(view)));
    let Some(rollout) = read.await? else {
        return Ok(response::json(&UpgradeStatus::default()));
    };
    Ok(response::json(&status_of(&rollout)))
}

pub(super) fn status_of(rollout: &Rollout) -> UpgradeStatus {
    let (state, message) = match rollout.phase() {
        Phase::Running => (UpgradeState::Running, String::new()),
        Phase::Blocked(reason) => (UpgradeState::Blocked, reason),
        Phase::AwaitingReturns => (UpgradeState::AwaitingReturns, String::new()),
        Phase::Halted => (UpgradeState::Halted, String::new()),
        Phase::Cancelled => (UpgradeState::Cancelled, String::new()),
        Phase::Complete => (UpgradeState::Complete, String::new()),
    };
    let nodes = rollout.nodes().map(|(id, progress, member)| NodeUpgrade {
        id: id.to_string(),
        hostname: member.hostname.clone(),
        progress: progress.clone(),
    });
    UpgradeStatus {
        state,
        message,
        archives: rollout.upgrade.spec.archives.clone(),
        nodes: nodes.collect(),
    }
}

async fn receive_order<B: SwarmView + Upgrades>(mut call: Call<B>) -> Result<Reply> {
    if call.peer.is_none() {
        return Err(Error::forbidden(
            "only the leader sends orders: use \"skep swarm upgrade\"",
        ));
    }
    require_manager(&mut call).await?;
    let order = call.json().await?;
    Ok(response::json(&call.node.upgrade_agent(order).await?))
}

/// Checks the archives of a release against its checksums and the swarm's bundle keys.
///
/// # Errors
/// An archive fails a check, or the keys cannot be read from the leader.
pub async fn verify_release<B: Peers>(node: &B, spec: &UpgradeSpec) -> Result<()> {
    let keys = trusted_keys(node).await?;
    spec.archives.iter().try_for_each(|archive| {
        let verify = |digest| release::verify(&digest, &spec.checksums, &spec.signature, &keys);
        let verified = archive.digest.parse().and_then(verify);
        verified.map_err(|error| Error::from(error).context(&archive.name))
    })
}

/// Sends another node its order, and returns its report.
///
/// # Errors
/// The node does not respond, or refuses the order.
pub async fn send_upgrade_order<B: Peers>(
    node: &B,
    to: &Contact,
    order: &UpgradeOrder,
) -> Result<UpgradeReport> {
    let response = proxy::post_json(node, to, ORDER_PATH, order, ORDER_TIMEOUT).await?;
    read_report(to, &response)
}

pub(super) fn read_report(from: &Contact, response: &[u8]) -> Result<UpgradeReport> {
    serde_json::from_slice(response)
        .map_err(|e| Error::internal(format!("invalid report from node {}: {e}", from.node)))
}
