//! What a view asks for while it is shown: the timeline, volumes and their restore points, a stack's
//! revisions, and the output of a health check. As in `model`, each member is copied by name.

use super::hub::Hub;
use super::model::NANOS_PER_MILLI;
use super::projects::shown_image;
use super::time::{api_time, now};
use serde_json::{Value, json};
use skep_client::{RequestError, RequestResult};
use skep_model::replication::VolumeReply;
use skep_model::stack::{RevisionChanges, ServiceAction};
use skep_types::history::Timeline;
use skep_types::replication::PointList;
use skep_types::stack::Stack;
use skep_units::percent_decode;
use std::collections::BTreeSet;

const HOUR_MS: i64 = 3_600_000;

/// Returns `None` if `path` is no query.
pub(super) async fn answer(
    hub: &Hub,
    path: &[&str],
    hours: Option<i64>,
) -> RequestResult<Option<Value>> {
    Ok(Some(match path {
        ["timeline"] => timeline(hub, hours).await?,
        ["volumes"] => volumes(hub).await?,
        ["volumes", name, "points"] => points(hub, &percent_decode(name)).await?,
        ["stacks", name] => revisions(hub, &percent_decode(name)).await?,
        ["tasks", id, "check"] => check(hub, &percent_decode(id)).await?,
        _ => return Ok(None),
    }))
}

async fn timeline(hub: &Hub, hours: Option<i64>) -> RequestResult<Value> {
    let since = hours.map_or(0, |it| now().saturating_sub(it.saturating_mul(HOUR_MS)));
    let Timeline { events, gaps } = hub
        .client()
        .fetch_timeline(&api_time(now()), &api_time(since))
        .await?;
    let events: Value = events
        .iter()
        .map(|it| {
            let time = it.time_nano / NANOS_PER_MILLI;
            let attributes = &it.actor.attributes;
            json!({"time": time, "kind": it.kind, "action": it.action, "attributes": attributes})
        })
        .collect();
    let gaps: Value = gaps.iter().map(|it| json!([it.node, it.reason])).collect();
    Ok(json!({"events": events, "gaps": gaps}))
}

async fn volumes(hub: &Hub) -> RequestResult<Value> {
    let client = hub.client();
    let VolumeReply { volumes, .. } = client.fetch_replicated_volumes().await?;
    let locations = client.fetch_volume_locations().await?;
    let names = volumes.iter().map(|it| &it.name);
    let names: BTreeSet<_> = names.chain(locations.iter().map(|it| &it.name)).collect();
    Ok(names.into_iter().map(|name| {
        let places = || locations.iter().filter(|it| it.name == *name);
        let services: BTreeSet<_> = places().flat_map(|it| &it.services).collect();
        let mut notes: BTreeSet<_> = places().flat_map(|it| &it.warnings).collect();
        let mut copies = Vec::new();
        if let Some(volume) = volumes.iter().find(|it| it.name == *name) {
            notes.extend(volume.warnings.iter().chain(&volume.unavailable));
            copies.extend(volume.copies.iter().map(|it| {
                let node = &it.node_id;
                let lag = it.lag_ms;
                let error = &it.error;
                json!({"node": node, "role": it.role, "state": it.state, "lag": lag, "error": error})
            }));
        }
        copies.extend(places().filter(|it| !it.is_replicated).map(|it| {
            json!({"node": it.node_id, "role": "local", "state": null, "lag": null, "error": ""})
        }));
        json!({"name": name, "services": services, "notes": notes, "copies": copies})
    }).collect::<Value>())
}

async fn points(hub: &Hub, volume: &str) -> RequestResult<Value> {
    let PointList { points, warnings } = hub.client().fetch_restore_points(volume).await?;
    let points: Value = points
        .iter()
        .map(|point| {
            json!({
                "name": point.label.name,
                "time": super::time::from_node(point.changed_at.0),
                "cause": point.label.cause,
                "node": point.hostname,
                "size": point.bytes,
            })
        })
        .collect();
    Ok(json!({"points": points, "warnings": warnings}))
}

async fn revisions(hub: &Hub, stack: &str) -> RequestResult<Value> {
    let Stack {
        history,
        changes,
        updates,
        is_project,
        ..
    } = hub.client().fetch_stack_with_changes(stack).await?;
    let changes = changes.unwrap_or_default();
    let mut revisions = Vec::new();
    for revision in &history.revisions {
        let own = changes
            .iter()
            .find(|compared| compared.revision == revision.number);
        revisions.push(json!({
            "number": revision.number,
            "time": super::time::from_node(revision.created_at.0),
            "source": revision.source,
            "status": revision.status.as_str(),
            "message": revision.message,
            "current": revision.number == history.rollout.revision,
            "changes": own.map(shown_changes),
        }));
    }
    let images: Value = updates.iter().flatten().map(shown_image).collect();
    Ok(json!({"revisions": revisions, "images": images, "isProject": is_project}))
}

/// The details name what has changed, and quote no value besides images and replica counts.
fn shown_changes(changes: &RevisionChanges) -> Value {
    let mut services = Vec::new();
    for change in &changes.services {
        let action = match change.action {
            ServiceAction::Create => "added",
            ServiceAction::Remove => "removed",
            _ => "changed",
        };
        services.push(json!({"name": change.service, "action": action, "details": change.details}));
    }
    json!({"base": changes.base, "services": services})
}

async fn check(hub: &Hub, id: &str) -> RequestResult<Value> {
    let client = hub.client();
    let task = client.fetch_task(id).await?;
    let Some(status) = &task.status.container_status else {
        return Ok(Value::Null);
    };
    let container = client.fetch_container(&status.container_id).await?;
    let health = container.state.health.unwrap_or_default();
    match health.log.last() {
        Some(probe) => Ok(json!({
            "time": super::time::from_node(probe.end.0),
            "code": probe.exit_code,
            "output": probe.output,
        })),
        None if health.failing_streak == 0 => Ok(Value::Null),
        None => Err(RequestError::local(
            "The output of a check needs an admin's key.",
        )),
    }
}
