//! `/skep/v1/os`: lists the boards' systems, starts and reports an OS update, and carries the
//! leader's orders to the boards. Its packages are uploaded like the archives of an upgrade.
//!
//! Invariants: only a manager or its client can change anything. No response has a profile.

use super::upgrade::{ORDER_TIMEOUT, read_report, require_manager, status_of};
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use skep_backend::{OperatingSystem, Peers, Stacks, SwarmRequests, SwarmView};
use skep_base::error::{Error, Result};
use skep_base::threads::spawn;
use skep_control::engine::{Contact, Request, View};
use skep_control::request::OsRequest;
use skep_control::upgrade::{OsRollout, trouble};
use skep_model::os::{OsInventory, OsOrder, OsUpdate, Profile};
use skep_model::{Node, NodeState, UpgradeProgress, UpgradeReport};
use skep_types::os::{BOARDS_PATH, BoardSystem, OsUpload, UPDATE_PATH};
use skep_types::upgrade::UpgradeStatus;
use std::collections::BTreeSet;
use std::time::Duration;

const INVENTORY_PATH: &str = "/skep/v1/os/inventory";
const ORDER_PATH: &str = "/skep/v1/os/order";
/// Timeout for a board's inventory, which it reads from a few small files.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most boards to which the leader has such a request open.
const INVENTORIES_AT_ONCE: usize = 32;

pub(crate) fn routes<B: OperatingSystem + Peers + Stacks + SwarmRequests>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.get(BOARDS_PATH, list);
        router.get(UPDATE_PATH, status);
        router.post(UPDATE_PATH, start);
        router.post("/skep/v1/os/update/resume", resume);
        router.post("/skep/v1/os/update/cancel", cancel);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(INVENTORY_PATH, inventory);
        router.post(ORDER_PATH, receive_order);
    });
}

async fn inventory<B: OperatingSystem>(call: Call<B>) -> Result<Reply> {
    Ok(response::json(&call.node.os_inventory().await))
}

async fn list<B: OperatingSystem + Peers>(call: Call<B>) -> Result<Reply> {
    let mut boards = boards(&call.node).await?;
    let update = call.node.view(|view| view.state().record::<OsUpdate>(""));
    let update = update.await.unwrap_or_default();
    for board in &mut boards {
        for note in update.notes_of_missed(&board.id.clone().into()) {
            match &mut board.inventory {
                Some(inventory) => inventory.notes.push(note),
                None => board.error = format!("{}; {note}", board.error),
            }
        }
    }
    Ok(response::json(&boards))
}

/// Returns another node's address, or `None` for this node.
fn locate(view: View<'_>, node: &Node) -> Result<Option<Contact>> {
    if view.node_id() == Some(&node.id) {
        return Ok(None);
    }
    let contact = view.contact(&node.id).filter(|_| !view.is_down(&node.id));
    contact
        .map(Some)
        .ok_or_else(|| Error::unavailable("it is down"))
}

async fn boards<B: OperatingSystem + Peers>(node: &B) -> Result<Vec<BoardSystem>> {
    let members = node.view(|view| {
        let members = view.state().nodes().map(|member| {
            let board = BoardSystem {
                id: member.id.to_string(),
                hostname: member.description.hostname.clone(),
                ..BoardSystem::default()
            };
            (board, locate(view, member))
        });
        view.managed().map(|_| members.collect::<Vec<_>>())
    });
    let mut members = members.await?.into_iter().peekable();
    let mut boards = Vec::new();
    while members.peek().is_some() {
        let batch = members.by_ref().take(INVENTORIES_AT_ONCE);
        let requests =
            batch.map(|(board, address)| (board, spawn(fetch_inventory(node.clone(), address))));
        for (mut board, request) in requests.collect::<Vec<_>>() {
            match request.await {
                Ok(inventory) => board.inventory = Some(inventory),
                Err(error) => board.error = error.message,
            }
            boards.push(board);
        }
    }
    boards.sort_by(|one, other| one.hostname.cmp(&other.hostname));
    Ok(boards)
}

async fn fetch_inventory<B: OperatingSystem + Peers>(
    node: B,
    address: Result<Option<Contact>>,
) -> Result<OsInventory> {
    match address? {
        Some(contact) => proxy::get_json(&node, &contact, INVENTORY_PATH, INVENTORY_TIMEOUT).await,
        None => Ok(node.os_inventory().await),
    }
}

/// Returns whether another node responds now, even with an error.
pub async fn reaches<B: Peers>(node: &B, other: &Contact) -> bool {
    proxy::get(node, other, INVENTORY_PATH, INVENTORY_TIMEOUT)
        .await
        .is_ok()
}

async fn start<B: OperatingSystem + Peers + Stacks + SwarmRequests>(
    mut call: Call<B>,
) -> Result<Reply> {
    require_manager(&mut call).await?;
    let OsUpload {
        mut release,
        encrypted_profiles,
    } = call.json().await?;
    if !encrypted_profiles.is_empty() {
        release.profiles = decrypt_profiles(&call.node, encrypted_profiles).await?;
    }
    let boards = boards(&call.node).await?.into_iter();
    let models = boards.filter_map(|board| Some((board.id.into(), board.inventory?.model)));
    let update = OsUpdate {
        release,
        models: models.collect(),
        excused: call.node.view(broken).await,
        ..OsUpdate::default()
    };
    change(call, OsRequest::Start(Box::new(update))).await
}

async fn decrypt_profiles<B: Stacks>(node: &B, encrypted: String) -> Result<Vec<Profile>> {
    let secrets = node
        .decrypt_bundle_secrets(encrypted)
        .await
        .map_err(|error| {
            // A client takes the status 404 for a leader that lacks the route.
            Error::invalid(format!("the bundle's profiles are encrypted: {error}"))
        })?;
    skep_bundle::os::profiles(&secrets).map_err(Error::invalid)
}

fn broken(view: View<'_>) -> BTreeSet<String> {
    trouble(view).into_keys().collect()
}

async fn resume<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    let request = OsRequest::Resume {
        skips_failed: call.query.flag("skip-failed"),
        broken: call.node.view(broken).await,
    };
    change(call, request).await
}

async fn cancel<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    require_manager(&mut call).await?;
    change(call, OsRequest::Cancel).await
}

async fn change<B: SwarmRequests>(call: Call<B>, request: OsRequest) -> Result<Reply> {
    call.node.request(Request::Os(Box::new(request))).await?;
    Ok(response::no_content())
}

async fn status<B: OperatingSystem + SwarmView>(call: Call<B>) -> Result<Reply> {
    let read = call
        .node
        .view(|view| view.managed().map(|_| OsRollout::read(view)));
    let Some(OsRollout {
        rollout, trouble, ..
    }) = read.await?
    else {
        return Ok(response::json(&UpgradeStatus::default()));
    };
    // The command that cancels an update must not confirm the profile that is on trial.
    if call.query.flag("remote") && call.origin.is_trusted() && !rollout.upgrade.is_cancelled {
        call.node.note_remote_admin();
    }
    let mut status = status_of(&rollout);
    let mut nodes = rollout.nodes();
    if let Some((.., member)) = nodes.find(|(_, progress, _)| **progress == UpgradeProgress::Trying)
    {
        status.message = if member.state == NodeState::Ready {
            trouble.unwrap_or_default()
        } else {
            format!("{} is rebooting, or has no network", member.hostname)
        };
    }
    Ok(response::json(&status))
}

async fn receive_order<B: OperatingSystem + SwarmView>(mut call: Call<B>) -> Result<Reply> {
    if call.peer.is_none() {
        return Err(Error::forbidden(
            "only the leader sends orders: use \"skep os apply\"",
        ));
    }
    require_manager(&mut call).await?;
    let order = call.json().await?;
    Ok(response::json(&call.node.update_os(order)))
}

/// Sends another board its order, and returns its report.
///
/// # Errors
/// The board does not respond, or refuses the order.
pub async fn send_os_order<B: Peers>(
    node: &B,
    to: &Contact,
    order: &OsOrder,
) -> Result<UpgradeReport> {
    let response = proxy::post_json(node, to, ORDER_PATH, order, ORDER_TIMEOUT).await?;
    read_report(to, &response)
}
