//! The route that streams one instant of a node's volumes. A manager relays it to its client.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, MULTIPLEXED_STREAM, Reply};
use crate::http::router::Router;
use crate::proxy;
use crate::volume_transfer::{PAUSE_MS_DEFAULT, PAUSE_MS_MAX, frame};
use skep_backend::{Backups, Peers, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::{ApiError, Contact};
use skep_model::NodeId;
use skep_model::backup::{BASIS_ENTRIES_MAX, BoundPath, RecordedData, RecordingBasis};
use skep_types::backup::RECORDING_PATH;
use skep_units::percent_encode;
use smol::stream::StreamExt as _;
use std::collections::BTreeSet;
use std::time::Duration;

/// Timeout for the head of the other node's response.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A stamp takes at most 10 bytes, and a piece 16.
const BASIS_BYTES_MAX: usize = BASIS_ENTRIES_MAX * 27;

pub(super) fn routes<B: Backups + Peers>(router: &mut Router<B>) {
    router.get(RECORDING_PATH, |call| record(call, false));
    router.post(RECORDING_PATH, |call| record(call, true));
}

/// With `has_basis`, the body is a [`RecordingBasis`].
async fn record<B: Backups + Peers>(mut call: Call<B>, has_basis: bool) -> Result<Reply> {
    let node = &call.node.clone();
    let names: BTreeSet<_> = call
        .query
        .all("name")
        .into_iter()
        .map(str::to_owned)
        .collect();
    let bound = call.query.all("bound");
    let paths = bound
        .iter()
        .map(|json| crate::http::request::parse_json(json.as_bytes()));
    let paths: Vec<BoundPath> = paths.collect::<Result<_>>()?;
    if names.is_empty() && paths.is_empty() {
        return Err(Error::invalid("name at least one volume to record"));
    }
    let pause_ms = call.query.number("maxPauseMs")?.unwrap_or(PAUSE_MS_DEFAULT);
    if !(1..=PAUSE_MS_MAX).contains(&pause_ms) {
        return Err(Error::invalid(
            "the maximum pause must be between 1ms and 1h",
        ));
    }
    let without = if call.origin.is_node() {
        call.query
            .all("without")
            .into_iter()
            .map(str::to_owned)
            .collect()
    } else {
        read_state(node, |view| {
            Ok(super::backup_own_files::excluded(view.state()))
        })
        .await?
    };
    if !call.origin.is_node()
        && let Some(Holder {
            contact,
            takes_basis,
        }) = other_node(node, call.query.text("node").into()).await?
    {
        let mut uri = format!("{RECORDING_PATH}?maxPauseMs={pause_ms}");
        for name in &names {
            uri += &format!("&name={}", percent_encode(name));
        }
        for json in &bound {
            uri += &format!("&bound={}", percent_encode(json));
        }
        for path in &without {
            uri += &format!("&without={}", percent_encode(path));
        }
        // Without a basis the recording has all, which is right for any receiver.
        if has_basis && takes_basis {
            return proxy::post_stream(call, &contact, &uri).await;
        }
        if has_basis {
            call.bytes(BASIS_BYTES_MAX).await?;
        }
        let relayed = proxy::get(node, &contact, &uri, TIMEOUT).await?;
        let chunks = relayed.into_stream().await?;
        let chunks = chunks.map(|chunk| chunk.map(Vec::from));
        return Ok(response::streaming(MULTIPLEXED_STREAM, chunks));
    }
    let max_pause = Duration::from_millis(pause_ms.unsigned_abs());
    let mut basis = RecordingBasis::default();
    if has_basis {
        basis = postcard::from_bytes(&call.bytes(BASIS_BYTES_MAX).await?)
            .map_err(|error| Error::invalid(format!("invalid basis of a recording: {error}")))?;
    }
    let data = RecordedData {
        names: names.into_iter().collect(),
        paths,
        without,
    };
    let items = node.record_volumes(data, max_pause, basis).await?;
    let frames = items.map(|item| Ok(frame(item)));
    Ok(response::streaming(MULTIPLEXED_STREAM, frames))
}

struct Holder {
    contact: Contact,
    takes_basis: bool,
}

/// Returns the node `id`, unless that is this node.
async fn other_node<B: SwarmView>(node: &B, id: NodeId) -> Result<Option<Holder>> {
    read_state(node, move |view| {
        if view.node_id() == Some(&id) {
            return Ok(None);
        }
        let unknown = || ApiError::unavailable(format!("node {id} has no known address"));
        Ok(Some(Holder {
            contact: view.contact(&id).ok_or_else(unknown)?,
            takes_basis: view
                .state()
                .node(&id)
                .is_some_and(|node| !node.runs_oldest_version()),
        }))
    })
    .await
}
