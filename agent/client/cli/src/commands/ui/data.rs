//! The queries about the swarm's data besides its volumes: the paths that services bind, and the
//! last backup. As in `model`, each member is copied by name.

use super::hub::Hub;
use super::time::now;
use serde_json::{Value, json};
use skep_client::{RequestError, RequestResult};

pub(super) async fn paths(hub: &Hub) -> RequestResult<Value> {
    let places = hub.client().fetch_data_places().await;
    let places = places.map_err(|error| explain(error, "The paths that hold data are unknown"))?;
    let paths = places.paths.iter().map(|place| {
        json!({
            "path": place.path,
            "node": place.node,
            "service": place.service,
            "inUse": place.is_in_use,
            "excluded": place.is_excluded,
        })
    });
    Ok(paths.collect())
}

pub(super) async fn backup(hub: &Hub) -> RequestResult<Value> {
    let age = hub.client().fetch_backup_age().await;
    let age = age.map_err(|error| explain(error, "The last backup is unknown"))?;
    // The leader's clock may be wrong, so the times are counted back from this machine's.
    let present = now();
    let time = |seconds: i64| present.saturating_sub(seconds.saturating_mul(1000));
    Ok(json!({
        "time": age.seconds.map(time),
        "volumesTime": age.volumes_seconds.map(time),
        "needsVolumes": age.needs_volumes,
        "unsaved": age.unsaved,
    }))
}

fn explain(error: RequestError, consequence: &str) -> RequestError {
    RequestError::local(format!("{consequence}: {}", error.message))
}
