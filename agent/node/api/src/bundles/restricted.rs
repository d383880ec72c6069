//! What the leader needs for the deploys of restricted workers: the keys that must have signed a
//! bundle, and the query for a bundle's marker.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::images::bundles::trusted_keys;
use skep_backend::{Backend, Peers, Stacks, SwarmView};
use skep_base::error::{Error, Result};
use skep_images::bundle::PublicKey;
use skep_model::FileKind;
use skep_types::stack::{MARKER_PATH, MARKER_PREFIX};

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.get(MARKER_PATH, has_marker);
    });
}

/// Returns the swarm's bundle keys, of which there is at least one.
pub(super) async fn required_keys<B: Peers + Stacks>(node: &B) -> Result<Vec<PublicKey>> {
    let keys = trusted_keys(node).await?;
    let reason = match node.takes_worker_bundles() {
        false => "the leader has --no-worker-requests",
        true if keys.is_empty() => "the swarm has no bundle key (swarm update --bundle-key)",
        true => return Ok(keys),
    };
    let managers = node.view(|view| {
        let managers = view.state().nodes_managing();
        managers
            .map(|node| format!("{} at {}", node.description.hostname, node.addr))
            .collect::<Vec<_>>()
    });
    Err(Error::forbidden(format!(
        "this worker cannot deploy bundles, because {reason}: use a manager: {}, or {}",
        managers.await.join(", "),
        skep_model::WORKER_ACCESS_REMEDY
    )))
}

async fn has_marker<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let name = call.query.text("name").to_owned();
    let exists = call.node.view(move |view| {
        let found = view.state().file_named(FileKind::Config, &name);
        view.managed()
            .map(|_| name.starts_with(MARKER_PREFIX) && found.is_some())
    });
    Ok(response::json(&exists.await?))
}
