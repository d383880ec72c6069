//! `/skep/v1/volumes`: which nodes hold which local volumes. `/skep/v1/data`: which hold other data.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use skep_backend::{Peers, SwarmView};
use skep_base::error::Result;
use skep_types::backup::{DATA_PATH, DataPlaces, HeldPoints};
use skep_types::volume::{LOCATIONS_PATH, Location};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// With this query, the list waits until each primary has compared itself with its replicas.
pub(super) const CHECKED_QUERY: &str = "?checked=1";
/// A primary does that at its start. Another manager waits only a little longer for the leader.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.get(LOCATIONS_PATH, list);
    router.get(DATA_PATH, list_places);
}

async fn list_places<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let places = read_state(&call.node, |view| {
        let points = view
            .point_counts()
            .into_iter()
            .filter_map(|(node, volume, count)| {
                Some(HeldPoints {
                    volume: volume.clone(),
                    node_id: node.to_string(),
                    hostname: view.state().node(node)?.description.hostname.clone(),
                    count,
                })
            });
        Ok(DataPlaces {
            paths: view.data_paths(),
            left_paths: view.left_paths(),
            images: view.images_on_data(),
            points: points.collect(),
        })
    });
    Ok(response::json(&places.await?))
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    if call.query.flag("checked") {
        await_checks(&call.node).await;
    }
    Ok(response::json(&locations(&call.node).await?))
}

async fn await_checks<B: SwarmView>(node: &B) {
    let began = Instant::now();
    while began.elapsed() < CHECK_TIMEOUT
        && node
            .view(|view| view.is_leader() && view.has_unchecked_primary())
            .await
    {
        smol::Timer::after(CHECK_POLL_INTERVAL).await;
    }
}

/// Returns the leader's list, or else this manager's. Only the leader knows the volumes that no task
/// has used.
pub(crate) async fn ask_for_locations<B: Peers>(node: &B, query: &str) -> Result<Vec<Location>> {
    let uri = format!("{LOCATIONS_PATH}{query}");
    if let Ok(Some(all)) = proxy::get_json_from_leader(node, &uri).await {
        return Ok(all);
    }
    if query == CHECKED_QUERY {
        await_checks(node).await;
    }
    locations(node).await
}

pub(crate) async fn locations<B: SwarmView>(node: &B) -> Result<Vec<Location>> {
    let locations = read_state(node, |view| {
        let all = view.volume_locations().into_iter().filter_map(|it| {
            // The rounds to each replica note the same file.
            let damaged = BTreeSet::from_iter(view.damaged_files(&it.node, &it.name));
            Some(Location {
                hostname: view.state().node(&it.node)?.description.hostname.clone(),
                is_replicated: it.is_replicated,
                was_used: it.was_used,
                damaged: Vec::from_iter(damaged),
                name: it.name,
                node_id: it.node.0,
                services: it.services.into_iter().collect(),
                warnings: it.warnings.into_iter().collect(),
            })
        });
        Ok(all.collect::<Vec<_>>())
    });
    locations.await
}
