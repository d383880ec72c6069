//! The routes that find, export and remove the volume of any node. The receiving node finds the holder,
//! and relays the stream. The holder refuses a restricted worker, as for every route.

use crate::http::request::Call;
use crate::http::response::{self, MULTIPLEXED_STREAM, Reply};
use crate::http::router::Router;
use crate::http::stdcopy::frame_with_type;
use crate::proxy;
use skep_backend::{ExportItem, ExportRequest, Peers, Replicas, System, Volumes};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::Contact;
use skep_model::NodeId;
use skep_model::replication::DRIVER;
use skep_types::node::Node;
use skep_types::volume::{LOCATIONS_PATH, Location};
use skep_types::volume_transfer::{DATA_STREAM, ExportStatus, Holder, STATUS_STREAM};
use skep_units::percent_encode;
use smol::stream::StreamExt as _;
use std::time::Duration;

/// Timeout for the head of the holder's response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The default and the maximum of an export's `maxPauseMs`.
pub(crate) const PAUSE_MS_DEFAULT: i64 = 5_000;
pub(crate) const PAUSE_MS_MAX: i64 = 3_600_000;

pub(crate) fn routes<B: Peers + Replicas + System + Volumes>(router: &mut Router<B>) {
    router.get("/skep/v1/volumes/{name}/holder", holder);
    router.get("/skep/v1/volumes/{name}/export", export);
    router.get("/skep/v1/volumes/{name}/export-point", export_point);
    router.post("/skep/v1/volumes/{name}/remove", remove);
}

/// Names the node for an export, and fails if that lacks the volume. With `import`, it need not have it.
async fn holder<B: Peers + Replicas + System + Volumes>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    let name = call.param("name");
    let is_import = call.query.flag("import");
    let (mut holder, contact) = find(&call).await?;
    match contact {
        Some(contact) => {
            let uri = uri(name, &format!("holder?import={is_import}"));
            let checked = proxy::get_json::<B, Holder>(node, &contact, &uri, TIMEOUT).await;
            checked.map_err(|error| remote_error(node, name, &holder, error))?;
        }
        None if is_import || node.has_replica(name) => {}
        None => drop(node.volume(name).await?),
    }
    if is_import && !call.origin.is_node() {
        let mut used = copies(node, name).await;
        used.retain(|it| !it.services.is_empty());
        if used.iter().all(|it| it.node_id != holder.node_id) {
            holder.warnings.extend(used.iter().map(|it| format!(
                "{} will keep to the volume on {host}. If that node is lost, run `node rm {host}`. Otherwise remove the service, run `volume rm {name}` on {host}, and deploy again",
                it.services.join(" and "), host = it.hostname
            )));
        }
    }
    Ok(response::json(&holder))
}

async fn export<B: Peers + Replicas + System + Volumes>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    let name = call.param("name");
    let pause_ms = call.query.number("maxPauseMs")?.unwrap_or(PAUSE_MS_DEFAULT);
    if !(1..=PAUSE_MS_MAX).contains(&pause_ms) {
        return Err(Error::invalid(
            "the maximum pause must be between 1ms and 1h",
        ));
    }
    let takes_recording = call.query.flag("recording");
    if let (holder, Some(contact)) = find(&call).await? {
        return relay_export(
            &call,
            &holder,
            &contact,
            &format!("export?maxPauseMs={pause_ms}&recording={takes_recording}"),
        )
        .await;
    }
    let items = match node.volume(name).await {
        Err(_) if node.has_replica(name) => node.replica_export(name, None)?,
        _ => {
            let request = ExportRequest {
                max_pause: Duration::from_millis(pause_ms.unsigned_abs()),
                takes_recording,
            };
            node.volume_export(name, request).await?
        }
    };
    Ok(response::streaming(
        MULTIPLEXED_STREAM,
        items.map(|item| Ok(frame(item))),
    ))
}

/// Exports a restore point.
async fn export_point<B: Peers + Replicas + System + Volumes>(call: Call<B>) -> Result<Reply> {
    let point = call.query.text("at");
    if let (holder, Some(contact)) = find(&call).await? {
        return relay_export(
            &call,
            &holder,
            &contact,
            &format!("export-point?at={}", percent_encode(point)),
        )
        .await;
    }
    let items = call.node.replica_export(call.param("name"), Some(point))?;
    Ok(response::streaming(
        MULTIPLEXED_STREAM,
        items.map(|item| Ok(frame(item))),
    ))
}

async fn relay_export<B: Peers + Replicas>(
    call: &Call<B>,
    holder: &Holder,
    contact: &Contact,
    route: &str,
) -> Result<Reply> {
    let node = &call.node;
    let name = call.param("name");
    let uri = uri(name, route);
    let relayed = async {
        proxy::get(node, contact, &uri, TIMEOUT)
            .await?
            .into_stream()
            .await
    };
    let chunks = relayed
        .await
        .map_err(|error| remote_error(node, name, holder, error))?;
    Ok(response::streaming(
        MULTIPLEXED_STREAM,
        chunks.map(|chunk| chunk.map(Vec::from)),
    ))
}

/// Removes a local volume on the requested node, or on the only one that has it.
pub(crate) async fn remove<B: Peers + Replicas + System + Volumes>(call: Call<B>) -> Result<Reply> {
    /// Deleting many files from a card takes minutes.
    const REMOVE_TIMEOUT: Duration = Duration::from_secs(3_600);
    let node = &call.node;
    let name = call.param("name");
    let force = call.query.flag("force");
    match find(&call).await? {
        (holder, Some(contact)) => {
            let uri = uri(name, &format!("remove?force={force}"));
            let removed = proxy::post_json(node, &contact, &uri, &(), REMOVE_TIMEOUT).await;
            removed.map_err(|error| remote_error(node, name, &holder, error))?;
        }
        _ if node
            .volume(name)
            .await
            .is_ok_and(|volume| volume.driver == DRIVER) =>
        {
            return Err(Error::invalid(format!(
                "volume {name} is replicated, and is removed from all nodes or none: leave out --node"
            )));
        }
        _ => node.volume_remove(name, force).await?,
    }
    Ok(response::no_content())
}

pub(crate) fn frame(item: Result<ExportItem>) -> Vec<u8> {
    let mut body = ExportStatus::default();
    match item {
        Ok(ExportItem::Data(bytes)) => return frame_with_type(DATA_STREAM, &bytes),
        Ok(ExportItem::Progress {
            status,
            current,
            total,
        }) => {
            body.status = status.to_owned();
            body.current = current;
            body.total = total;
        }
        Ok(ExportItem::Recording) => body.is_recording = true,
        Ok(ExportItem::Done { paused }) => {
            body.done = true;
            body.pause_ms = paused.as_millis().try_into().unwrap_or(u64::MAX);
        }
        Err(error) => body.error = error.message,
    }
    frame_with_type(STATUS_STREAM, &response::json_line(&body))
}

fn uri(name: &str, route: &str) -> String {
    format!("{LOCATIONS_PATH}/{}/{route}", percent_encode(name))
}

fn remote_error<B: Replicas>(node: &B, name: &str, holder: &Holder, error: Error) -> Error {
    let error = match error.kind {
        Kind::Unavailable if node.replicated_volumes().contains_key(name) => {
            Error::unavailable(format!(
                "{error}: try again, or first choose a copy with `skep volume promote {name} NODE`"
            ))
        }
        Kind::Unavailable => {
            Error::unavailable(format!("{error}: try again, or choose another with --node"))
        }
        _ => error,
    };
    error.context(format!("node {}", holder.hostname))
}

/// Returns the requested node, or else the only one with the volume, or else this one. There is no
/// contact for this one.
async fn find<B: Peers + System + Volumes>(call: &Call<B>) -> Result<(Holder, Option<Contact>)> {
    let node = &call.node;
    let name = call.param("name");
    let own_id = node.view(|view| view.node_id().filter(|_| view.is_member()).cloned());
    let own = (
        own_id.await.unwrap_or_default().0,
        node.info().await.hostname,
    );
    let (node_id, hostname) = match call.query.text("node") {
        _ if call.origin.is_node() => own.clone(),
        "" => only_holder(node, name, &own).await?,
        wanted if wanted == "self" || wanted == own.0 => own.clone(),
        wanted => match find_node(node, wanted).await {
            // A manager rejects an ambiguous name as invalid. A worker may be unable to ask one.
            Err(error) if wanted == own.1 && error.kind != Kind::Invalid => own.clone(),
            found => found?,
        },
    };
    let mut contact = None;
    if node_id != own.0 {
        let id = NodeId::from(node_id.as_str());
        let unknown = || {
            Error::unavailable(format!(
                "node {hostname} has no known address: try a manager"
            ))
        };
        contact = Some(
            node.view(move |view| view.contact(&id))
                .await
                .ok_or_else(unknown)?,
        );
    }
    Ok((
        Holder {
            node_id,
            hostname,

            ..Holder::default()
        },
        contact,
    ))
}

/// Returns the other node that alone has the local volume `name`, or `None` if no other has it.
pub(crate) async fn other_holder<B: Peers + System + Volumes>(
    node: &B,
    name: &str,
) -> Result<Option<NodeId>> {
    let own_id = node.view(|view| view.node_id().cloned()).await;
    let own = (
        own_id.clone().unwrap_or_default().0,
        node.info().await.hostname,
    );
    let (holder, _) = only_holder(node, name, &own).await?;
    Ok(Some(NodeId::from(holder.as_str())).filter(|holder| Some(holder) != own_id.as_ref()))
}

/// A node's ID and host name.
type Named = (String, String);

async fn only_holder<B: Peers + Volumes>(node: &B, name: &str, own: &Named) -> Result<Named> {
    let mut all = copies(node, name).await;
    if all.iter().all(|it| it.node_id != own.0) && node.volume(name).await.is_ok() {
        let (node_id, hostname) = own.clone();
        all.push(Location {
            node_id,
            hostname,
            ..Location::default()
        });
    }
    if all.len() > 1 {
        let names = all.iter().map(|it| {
            if it.services.is_empty() {
                it.hostname.clone()
            } else {
                format!("{} (used by {})", it.hostname, it.services.join(" and "))
            }
        });
        return Err(Error::conflict(format!(
            "several nodes have a volume {name}: {}: choose one with --node",
            names.collect::<Vec<_>>().join(", ")
        )));
    }
    Ok(all
        .pop()
        .map_or_else(|| own.clone(), |it| (it.node_id, it.hostname)))
}

/// Asks the leader. Without its answer, a manager knows the copies that tasks have used.
pub(crate) async fn all_copies<B: Peers>(node: &B) -> Vec<Location> {
    let all = crate::swarm::volumes::ask_for_locations(node, "").await;
    all.unwrap_or_default()
}

async fn copies<B: Peers>(node: &B, name: &str) -> Vec<Location> {
    let mut all = all_copies(node).await;
    all.retain(|copy| copy.name == name);
    all
}

async fn find_node<B: Peers>(node: &B, wanted: &str) -> Result<Named> {
    let uri = format!("/nodes/{}", percent_encode(wanted));
    if !node.view(|view| view.is_manager()).await
        && let Some(found) = proxy::get_json_from_leader::<B, serde_json::Value>(node, &uri).await?
    {
        let found: Node =
            skep_types::decode(found).map_err(|e| Error::internal(format!("{uri}: {e}")))?;
        return Ok((found.id.to_string(), found.description.hostname));
    }
    let wanted = wanted.to_owned();
    let found = node.view(move |view| {
        view.managed()?;
        view.find_node(&wanted)
            .map(|it| (it.id.to_string(), it.description.hostname.clone()))
    });
    Ok(found.await?)
}
