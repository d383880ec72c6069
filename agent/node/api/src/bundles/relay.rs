//! The routes by which a restricted worker of an older version has the leader deploy a bundle, and
//! the query for a bundle's marker.

use crate::http::internal::InternalClient;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::images::bundles::{load_signed, trusted_keys};
use crate::proxy;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_backend::{Backend, Events, Leadership, Peers, Stacks, SwarmImages, SwarmView};
use skep_base::error::{Error, Result};
use skep_bundle::passphrase::Passphrase;
use skep_bundle::route::Transcript;
use skep_control::error::NO_LEADER;
use skep_control::model::FileKind;
use skep_images::bundle::PublicKey;
use skep_types::bundle::{DeployEvent, DeployRequest};
use skep_types::stack::{
    MARKER_PATH, MARKER_PREFIX, RELAY_DEPLOY_PATH, RELAY_IMAGES_PATH, RelayOutcome, RelayedBundle,
};

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.with_target(RouteTarget::AnyNode, |router| {
        router.post(RELAY_IMAGES_PATH, load_images);
    });
    router.with_target(RouteTarget::Leader, |router| {
        router.post(RELAY_DEPLOY_PATH, deploy);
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
        skep_control::model::WORKER_ACCESS_REMEDY
    )))
}

async fn load_images<B: Events + Peers + Stacks + SwarmImages>(call: Call<B>) -> Result<Reply> {
    match call.node.leader().await {
        Leadership::Local => {
            let keys = required_keys(&call.node).await?;
            Ok(load_signed(call, keys))
        }
        Leadership::Remote(leader) if !call.origin.is_node() => {
            proxy::post_stream(call, &leader, RELAY_IMAGES_PATH).await
        }
        _ => Err(Error::unavailable(NO_LEADER)),
    }
}

async fn deploy<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    required_keys(&call.node).await?;
    let body: RelayedBundle = call.json().await?;
    let documents = STANDARD.decode(body.bundle);
    let documents =
        documents.map_err(|e| Error::invalid(format!("Bundle is not valid base64: {e}")))?;
    let passphrase = body.passphrase.map(|text| Passphrase::new(text.as_bytes()));
    let request = DeployRequest {
        file_name: body.file_name,
        passphrases: passphrase
            .as_ref()
            .map(Passphrase::forms)
            .unwrap_or_default(),
        is_quiet: true,
        ..DeployRequest::default()
    };
    let api = InternalClient::new(call.node, call.caller);
    let upload = Box::new(std::io::Cursor::new(documents));
    let events = super::start(api, true, Some(request), upload);
    // The response starts at once, so that it outlasts a long rollout and a change of leader.
    Ok(response::ndjson(smol::stream::once_future(async move {
        let mut transcript = Transcript::default();
        while let Ok(event) = events.recv().await {
            if let DeployEvent::Failed(failure) = event {
                let output = transcript.of_failure(&failure);
                let deployed = false;
                return Ok(RelayOutcome { deployed, output });
            }
            transcript.add(&event);
        }
        Ok(RelayOutcome {
            deployed: true,
            output: transcript.of_success(),
        })
    })))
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
