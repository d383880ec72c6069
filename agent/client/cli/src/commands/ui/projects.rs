//! The queries about a project besides its revisions: its timeline, and its newer images. As in
//! `model`, each member is copied by name.

use super::hub::Hub;
use super::time::from_node;
use super::upstream::{REQUEST_TIMEOUT, gather, reason};
use serde_json::{Value, json};
use skep_client::{RequestError, RequestResult};
use skep_model::updates::{ImageStatus, short_digest};
use skep_types::timeline::Timeline;
use std::sync::Arc;

pub(super) async fn timeline(hub: &Hub, project: &str) -> RequestResult<Value> {
    let Timeline { entries, warnings } = hub.client().fetch_stack_timeline(project).await?;
    let entries = entries.iter().map(|entry| {
        json!({
            "name": entry.name,
            "kind": entry.kind.as_str(),
            "time": from_node(entry.time.0),
            "description": entry.description,
            "advice": entry.advice,
        })
    });
    Ok(json!({"entries": entries.collect::<Value>(), "warnings": warnings}))
}

pub(super) fn shown_image(status: &ImageStatus) -> Value {
    json!({
        "image": status.image,
        "services": status.services,
        "mode": status.mode,
        "running": short_digest(&status.running),
        "newer": status.newer.as_deref().map(short_digest),
        "note": status.note,
    })
}

/// Names the projects that have a newer image. The conditions lack those whose update only waits.
pub(super) async fn outdated(hub: &Arc<Hub>) -> RequestResult<Value> {
    let projects = hub.state().watched_projects();
    let requests = projects.iter().cloned().map(|project| {
        let hub = hub.clone();
        async move { hub.client().fetch_stack_updates(&project).await }
    });
    let answers = gather(REQUEST_TIMEOUT, requests.collect()).await;
    let mut names = Vec::new();
    for (project, answer) in projects.iter().zip(answers) {
        let images = answer.map_err(|error| {
            RequestError::local(format!("Newer images are unknown: {}", reason(&error)))
        })?;
        if images.iter().any(|image| image.newer.is_some()) {
            names.push(project);
        }
    }
    Ok(json!(names))
}
