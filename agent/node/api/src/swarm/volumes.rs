//! `/skep/v1/volumes`: which nodes hold which local volumes. `/skep/v1/data`: which hold other data.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmView;
use skep_base::error::Result;
use skep_types::backup::{DATA_PATH, DataPlaces, HeldPoints};
use skep_types::volume::{LOCATIONS_PATH, Location};
use std::collections::BTreeSet;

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
            points: points.collect(),
        })
    });
    Ok(response::json(&places.await?))
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    Ok(response::json(&locations(&call.node).await?))
}

pub(crate) async fn locations<B: SwarmView>(node: &B) -> Result<Vec<Location>> {
    let locations = read_state(node, |view| {
        let all = view.volume_locations().into_iter().filter_map(|it| {
            // The rounds to each replica note the same file.
            let damaged = BTreeSet::from_iter(view.damaged_files(&it.node, &it.name));
            Some(Location {
                hostname: view.state().node(&it.node)?.description.hostname.clone(),
                is_replicated: it.is_replicated,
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
