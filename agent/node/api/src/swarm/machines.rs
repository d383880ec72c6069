//! `/skep/v1/vitals` and `/skep/v1/nodes/{id}/report`: the receiving node asks other nodes to
//! measure their machines. That needs no leader, and costs nothing until a client asks.

use crate::events::event_body;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::{proxy, time};
use serde::de::DeserializeOwned;
use skep_backend::{Events, Peers, System};
use skep_base::error::{Error, Result};
use skep_base::{machine, threads};
use skep_model::{NodeId, WallTime};
use skep_types::machine::{NodeReport, VITALS_NODES_MAX, Vitals};
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for another node's answer, the connection included.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Events in a report: a screenful.
const EVENTS_MAX: usize = 50;

pub(super) fn routes<B: Events + Peers + System>(router: &mut Router<B>) {
    router.get("/skep/v1/vitals", vitals);
    router.get("/skep/v1/nodes/{id}/report", report);
}

async fn vitals<B: Peers + System>(call: Call<B>) -> Result<Reply> {
    let ids = call.query.text("nodes").split(',');
    let ids: Vec<String> = ids.take(VITALS_NODES_MAX + 1).map(str::to_owned).collect();
    if ids.len() > VITALS_NODES_MAX || ids.iter().any(String::is_empty) {
        return Err(Error::invalid(format!(
            "nodes must be 1 to {VITALS_NODES_MAX} node IDs, separated by commas"
        )));
    }
    let may_forward = !call.origin.is_node();
    let start = |id| threads::spawn(vitals_of(call.node.clone(), id, may_forward));
    let requests: Vec<_> = ids.into_iter().map(start).collect();
    let mut answers = BTreeMap::new();
    for request in requests {
        answers.extend(request.await);
    }
    Ok(response::json(&answers))
}

async fn vitals_of<B: Peers + System>(
    node: B,
    id: String,
    may_forward: bool,
) -> Option<(String, Vitals)> {
    let uri = format!("/skep/v1/vitals?nodes={}", skep_units::percent_encode(&id));
    let answer = ask::<B, BTreeMap<String, Vitals>>(&node, &id, &uri, may_forward);
    if let Some(mut answer) = answer.await.ok()? {
        return answer.remove_entry(&id);
    }
    let data_dir = node.info().await.data_dir;
    Some((
        id,
        threads::unblock(move || machine::vitals(&data_dir)).await,
    ))
}

async fn report<B: Events + Peers + System>(call: Call<B>) -> Result<Reply> {
    let node = &call.node;
    let id = call.param("id");
    let uri = format!("/skep/v1/nodes/{}/report", skep_units::percent_encode(id));
    if let Some(report) = ask::<B, NodeReport>(node, id, &uri, !call.origin.is_node()).await? {
        return Ok(response::json(&report));
    }
    let info = node.info().await;
    let mut events = node.events(Some(WallTime::NEVER)).past;
    // Health checks would crowd out everything else.
    events.retain(|event| !event.swarm && !event.action.starts_with("exec_"));
    let latest = events.split_off(events.len().saturating_sub(EVENTS_MAX));
    let warnings = node.warnings().await;
    Ok(response::json(&NodeReport {
        machine: threads::unblock(move || machine::inspect(&info.data_dir)).await,
        warnings: warnings.iter().map(ToString::to_string).collect(),
        agent_warnings: warnings,
        system_time: time::now(),
        events: latest.into_iter().map(event_body).collect(),
    }))
}

/// Gets `uri` from the node `id`. Returns `None` if that is this node.
async fn ask<B: Peers, T: DeserializeOwned>(
    node: &B,
    id: &str,
    uri: &str,
    may_forward: bool,
) -> Result<Option<T>> {
    let wanted = NodeId::from(id);
    let found = node.view(move |view| (view.node_id() == Some(&wanted), view.contact(&wanted)));
    let contact = match found.await {
        (true, _) => return Ok(None),
        (false, Some(contact)) if may_forward => contact,
        (false, _) => return Err(Error::not_found(format!("node {id} not found"))),
    };
    proxy::get_json(node, &contact, uri, TIMEOUT)
        .await
        .map(Some)
}
