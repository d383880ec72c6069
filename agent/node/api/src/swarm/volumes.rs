//! `/skep/v1/volumes`: which nodes hold which local volumes.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmView;
use skep_base::error::Result;
use skep_types::volume::{LOCATIONS_PATH, Location};
use std::collections::BTreeSet;

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.get(LOCATIONS_PATH, list);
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
