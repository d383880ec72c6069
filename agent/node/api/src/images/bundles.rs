//! `/skep/v1/bundles` and `/skep/v1/blobs`: loads images from a bundle and serves the blobs needed
//! to build one.
//!
//! Invariant: a swarm with configured signing keys accepts only bundles signed by them, and a node
//! that cannot reach its leader accepts none.

use super::transfer::{ProgressThrottle, report_loaded, stream_lines};
use super::{blocking_io, registry, with_store};
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use hyper::Method;
use skep_backend::{Events, Images, Peers, SwarmImages};
use skep_base::error::{Error, Result};
use skep_images::bundle::{FetchLayer, PublicKey, Step};
use skep_images::transfer::Transfer;
use skep_images::{Digest, Hold, LoadProgress, Store};
use skep_model::Labels;
use skep_model::labels::BUNDLE_KEYS_LABEL;
use skep_types::image::ProgressMessage;
use skep_types::swarm::Swarm;
use smol::channel::bounded;
use std::time::Duration;

/// Maximum blobs per query, which is also the maximum in a bundle.
const BLOBS_MAX: usize = 16 << 10;
/// How long a bundle's images are protected from garbage collection. No service references them
/// until the stack is deployed, and they may be sent to other nodes first.
const DEPLOY_GRACE: Duration = Duration::from_secs(600);

pub(super) fn routes<B: Events + Peers + SwarmImages>(router: &mut Router<B>) {
    router.post("/skep/v1/bundles", load_bundle);
    router.post("/skep/v1/blobs/missing", missing_blobs);
    router.post("/skep/v1/blobs/begun", upload_offsets);
    router.get("/skep/v1/blobs/{digest}", get_blob);
    router.get("/skep/v1/blobs/{digest}/chunks", get_chunks);
}

/// Loads the images of a bundle. The bundle may omit layers that are already present.
async fn load_bundle<B: Events + Peers + SwarmImages>(call: Call<B>) -> Result<Reply> {
    let keys = trusted_keys(&call.node).await?;
    let is_quiet = call.query.flag("quiet");
    let expected_id = call.query.text("id").to_owned();
    let node = call.node.clone();
    let body = blocking_io::BodyReader::for_file(call.into_reader());
    Ok(stream_lines(move |emit| {
        let bundle = load(&node, body, &keys, is_quiet, emit)?;
        // The client deploys the stack that it read, which must be the signed one.
        if !expected_id.is_empty() && expected_id != bundle.to_string() {
            return Err(Error::invalid(
                "the bundle's file changed while it was sent: deploy it again",
            ));
        }
        Ok(())
    }))
}

/// Loads a bundle's images, and returns its digest. Blocks.
pub(crate) fn load<B: Events + SwarmImages>(
    node: &B,
    bundle: impl std::io::Read,
    keys: &[PublicKey],
    is_quiet: bool,
    emit: &mut dyn FnMut(ProgressMessage) -> bool,
) -> Result<Digest> {
    let store = node.images();
    let mut progress = ProgressThrottle::default();
    let fetch: &mut FetchLayer<'_> =
        &mut |layer, size, report| fetch_layer(node, layer, size, report);
    let received = store.receive(bundle, keys, fetch, &mut |step, update| {
        let status = match step {
            Step::Receive => "Receiving layer",
            Step::Fetch => "Fetching layer from other nodes",
            Step::Unpack => "Loading layer",
        };
        if !is_quiet && let Some(line) = progress.line(status, &update) {
            emit(line);
        }
    })?;
    report_loaded(node, &received.images, emit);
    schedule_gc(store, &received.new_images);
    Ok(received.bundle)
}

/// Makes a bundle's images eligible for garbage collection once no service needs them. Otherwise
/// old versions would fill the disk. The mark is persisted immediately because the node may
/// restart; an explicit load of an image clears it. Blocks.
fn schedule_gc(store: &Store, images: &[Digest]) {
    let holds: Vec<Hold> = images.iter().map(|image| store.hold(image)).collect();
    let mut all = images.iter();
    if let Err(error) = all.try_for_each(|image| store.came_by_itself(image)) {
        log::warn!(
            "failed to mark the images of a bundle for garbage collection; they remain until \
             removed manually: {error}"
        );
    }
    let release = async move {
        smol::Timer::after(DEPLOY_GRACE).await;
        skep_base::threads::unblock(move || drop(holds)).await;
    };
    skep_base::threads::spawn(release).detach();
}

/// Fetches a layer that the bundle omits because an earlier bundle delivered it to another node.
/// Blocks.
fn fetch_layer<B: SwarmImages>(
    node: &B,
    layer: Digest,
    size: Option<u64>,
    report: &mut dyn FnMut(LoadProgress),
) -> skep_images::Result<()> {
    let (sender, updates) = bounded(1);
    let mut on_progress = |update: Transfer| {
        report(LoadProgress {
            layer,
            current: update.current,
            total: update.total,
        });
        Ok(())
    };
    let fetched = registry::with_progress(
        node.fetch_layer(layer, size, sender),
        updates,
        &mut on_progress,
    );
    smol::block_on(fetched).map_err(|e| skep_images::Error::not_found(e.message))
}

/// Returns the requested digests that are not stored here, so the client sends only those.
async fn missing_blobs<B: Images>(mut call: Call<B>) -> Result<Reply> {
    let blobs = parse_digests(&mut call).await?;
    let verifies = !call.query.flag("unverified");
    let missing = with_store(&call.node, move |store| {
        if verifies {
            store.verify_blobs(&blobs);
        }
        Ok(store.missing(&blobs))
    })
    .await?;
    Ok(response::json(&missing))
}

/// Returns, for each digest, how many bytes arrived before an interrupted upload, so the client can
/// resume from there.
async fn upload_offsets<B: Images>(mut call: Call<B>) -> Result<Reply> {
    let blobs = parse_digests(&mut call).await?;
    let offsets = with_store(&call.node, move |store| {
        let offsets = blobs.iter().map(|blob| store.begun(blob));
        Ok(offsets.collect::<Vec<u64>>())
    });
    Ok(response::json(&offsets.await?))
}

async fn parse_digests<B>(call: &mut Call<B>) -> Result<Vec<Digest>> {
    let blobs: Vec<Digest> = call.json().await?;
    if blobs.len() > BLOBS_MAX {
        return Err(Error::invalid(format!(
            "{} blobs, but at most {BLOBS_MAX} may be queried at once",
            blobs.len()
        )));
    }
    Ok(blobs)
}

async fn get_blob<B: SwarmImages>(call: Call<B>) -> Result<Reply> {
    let digest: Digest = call.param("digest").parse()?;
    let remote_size = with_store(&call.node, move |store| Ok(store.packed_elsewhere(&digest)));
    if let Some(size) = remote_size.await? {
        let (sink, _updates) = bounded(1);
        if let Err(error) = call.node.fetch_layer(digest, Some(size), sink).await {
            log::info!("failed to fetch the original compressed blob of layer {digest}: {error}");
        }
    }
    let (mut bytes, _) = with_store(&call.node, move |store| store.blob(&digest)).await?;
    Ok(response::tar(blocking_io::stream_writes(move |sink| {
        std::io::copy(&mut bytes, sink)?;
        Ok(())
    })))
}

/// Lists a layer's chunks, so that a client can send another layer as a delta against it.
async fn get_chunks<B: Images>(call: Call<B>) -> Result<Reply> {
    let digest: Digest = call.param("digest").parse()?;
    let chunks = with_store(&call.node, move |store| store.blake3_chunks(&digest));
    // A client sends the whole layer after a 404, and gives up after any other error.
    let chunks = chunks
        .await
        .map_err(|error| Error::not_found(format!("layer {digest} has no chunk list: {error}")))?;
    Ok(response::binary(chunks))
}

/// Returns the keys trusted to sign bundles. An empty list means that any bundle is accepted.
///
/// # Errors
/// The leader does not respond, or a key is invalid.
pub async fn trusted_keys<B: Peers>(node: &B) -> Result<Vec<PublicKey>> {
    let response = proxy::request_leader(node, Method::GET, "/swarm", None).await;
    let response = response
        .map_err(|e| e.context("the bundle signing keys that this swarm trusts are not known"))?;
    let labels: Labels = match response {
        Some(bytes) => {
            let invalid = |e: &dyn std::fmt::Display| {
                Error::internal(format!("invalid response from the leader to /swarm: {e}"))
            };
            let body = serde_json::from_slice(&bytes).map_err(|e| invalid(&e))?;
            let swarm: Swarm = skep_types::decode(body).map_err(|e| invalid(&e))?;
            swarm.spec.labels
        }
        // This node is the leader or is not in a swarm.
        None => {
            let labels = node.view(|view| view.managed().map(|swarm| swarm.spec.labels.clone()));
            labels.await.unwrap_or_default()
        }
    };
    let text = labels.get(BUNDLE_KEYS_LABEL).map_or("", String::as_str);
    let keys = text.split_whitespace().map(str::parse);
    let keys: skep_images::Result<Vec<PublicKey>> = keys.collect();
    // Fail closed: an invalid key must not disable the signature check.
    keys.map_err(|e| Error::from(e).context(format_args!("the swarm's label {BUNDLE_KEYS_LABEL}")))
}
