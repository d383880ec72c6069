//! Serves other nodes' requests for image metadata and layers.

use super::ImageSharing;
use super::protocol::{
    ImageRequest, PartOffer, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT, Ranges, read_message,
    with_timeout, write_message,
};
use super::removal::is_needed;
use serde::Serialize;
use skep_base::clock::monotonic;
use skep_base::mutex::lock;
use skep_control::distribution::scheduler::{
    Availability, PartRequest, PartResponse, PartSet, Seeder,
};
use skep_control::wire::Peer;
use skep_images::{CHUNK_BYTES_MAX, Digest, Offer, PART_BYTES};
use skep_model::{Millis, NodeId, NodeRole};
use skep_transport::Stream;
use smol::io::AsyncWriteExt as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Maximum number of layers being served at once. Beyond that, the least recently requested layer's
/// state is dropped, and which peer has which part must be learned again.
const UPLOADS_MAX: usize = 32;
/// A layer's chunk list is dropped after this many milliseconds without a request.
const IDLE_TTL_MS: u64 = 180_000;
/// Bytes read from disk at a time. Each read costs two switches between threads.
const READ_BYTES: usize = 96 << 10;
/// Bytes sent at a time, so that the node's other traffic can interleave.
const SEND_BYTES: usize = 32 << 10;
/// Timeout for sending a chunk list or document to a node on a slow link.
const SEND_TIMEOUT: Duration = Duration::from_secs(600);

/// An encoded chunk list. The first request computes it, and concurrent requests wait for it.
type SharedChunkList = smol::lock::Mutex<Option<Arc<Vec<u8>>>>;

/// The state of a layer that this node is serving.
#[derive(Default)]
pub(super) struct LayerUpload {
    seeder: Mutex<Seeder>,
    blake3_chunks: SharedChunkList,
    requested_at: Mutex<Millis>,
}

impl ImageSharing {
    /// Serves one image request from another node.
    pub(crate) async fn serve_image(self, from: Peer, mut stream: Stream) {
        let result = async {
            let request: ImageRequest = with_timeout(
                RESPONSE_TIMEOUT,
                read_message(&mut stream, REQUEST_BYTES_MAX),
            )
            .await?;
            match request.content() {
                Some(blob) if !self.may_download(&from, blob).await => {
                    respond_not_found(&request, &mut stream).await?;
                }
                _ => {
                    self.handle_image_request(&from, request, &mut stream)
                        .await?
                }
            }
            stream.close().await
        };
        let result: io::Result<()> = result.await;
        if let Err(error) = result {
            log::debug!(
                "failed to handle an image request from node {}: {error}",
                from.node
            );
        }
    }

    async fn handle_image_request(
        &self,
        from: &Peer,
        request: ImageRequest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let store = self.shared.store.clone();
        match request {
            ImageRequest::Resolve(name) => {
                let resolved = self.resolve_for_peer(from, name).await;
                let resolved = resolved.and_then(|resolved| serde_json::to_vec(&resolved).ok());
                respond(stream, &resolved).await
            }
            ImageRequest::Cached { image, name } => {
                let lookup = move || {
                    let target = store.target_of(&image.to_string())?;
                    store.is_cached(&target, &name.parse().ok()?)
                };
                respond(stream, &skep_base::threads::unblock(lookup).await).await
            }
            ImageRequest::Prefetch(_) | ImageRequest::Keep(_) if from.role != NodeRole::Manager => {
                Err(io::ErrorKind::PermissionDenied.into())
            }
            ImageRequest::Prefetch(name) => {
                let failure = self.prefetch_image(&name).await.err();
                respond(stream, &failure.map(|error| error.message)).await
            }
            ImageRequest::InUse(image) => {
                let names = [image.to_string()];
                let needed = self.shared.engine.view(move |view| is_needed(view, &names));
                respond(stream, &needed.await).await
            }
            ImageRequest::Pull { image, status } => {
                let decision = self.decide_pull_lease(&from.node, image, status).await;
                respond(stream, &Some(decision)).await
            }
            ImageRequest::Authorize { node, names } => {
                respond(stream, &self.authorize_locally(&node, names).await).await
            }
            ImageRequest::Grant(layer) => self.serve_grant(&from.node, layer, stream).await,
            ImageRequest::ReportDocument(document) => {
                self.record_document(&from.node, &document).await;
                respond(stream, &Some(())).await
            }
            ImageRequest::Keep(copy) => respond(stream, &Some(self.keep_copy(copy).await)).await,
            ImageRequest::Release(names, removal) => {
                let decision = self.decide_release(from.node.clone(), names, removal);
                respond(stream, &decision.await).await
            }
            ImageRequest::Tag(tag, to) => {
                respond(stream, &self.serve_tag(from, &tag, to).await).await
            }
            ImageRequest::LatestLoad(tag) => {
                respond(stream, &self.serve_latest_load(from, &tag).await).await
            }
            ImageRequest::LatestImage(tag) => {
                respond(stream, &self.serve_latest_image(from, &tag).await).await
            }
            content => self.serve_content(from, content, stream).await,
        }
    }

    async fn serve_content(
        &self,
        from: &Peer,
        request: ImageRequest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let store = self.shared.store.clone();
        match request {
            ImageRequest::Document(digest) => {
                let document = skep_base::threads::unblock(move || store.document(&digest)).await;
                with_timeout(SEND_TIMEOUT, write_message(stream, &document)).await
            }
            ImageRequest::Blake3Chunks(layer) => {
                let chunks = self.chunk_list(layer).await;
                with_timeout(SEND_TIMEOUT, write_message(stream, &chunks.as_deref())).await
            }
            ImageRequest::Layout(layer) => {
                let layout = skep_base::threads::unblock(move || store.layout(&layer).ok()).await;
                with_timeout(SEND_TIMEOUT, write_message(stream, &layout)).await
            }
            ImageRequest::Sample(content) => {
                let sample = skep_base::threads::unblock(move || store.sample(&content)).await;
                with_timeout(SEND_TIMEOUT, write_message(stream, &sample)).await
            }
            ImageRequest::Part { layer, request } => {
                self.serve_part(&from.node, layer, &request, stream).await
            }
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    /// Resolves a name for a peer. A manager gets only this node's local image, because it queries
    /// the other nodes itself. An authorized worker gets the result of a cluster-wide search, if
    /// this node is a manager.
    async fn resolve_for_peer(
        &self,
        from: &Peer,
        name: String,
    ) -> Option<skep_images::Distribution> {
        if from.role == NodeRole::Manager {
            let store = self.shared.store.clone();
            return skep_base::threads::unblock(move || store.distribution(&name).ok()).await;
        }
        if self.may_resolve(&from.node, &name).await {
            self.resolve_image_name(&name).await.ok()
        } else {
            None
        }
    }

    /// Drops expired authorizations and the state of layers that are no longer requested. Must be
    /// called periodically.
    pub(crate) fn prune(&self) {
        let now = monotonic();
        self.prune_authorizations(now);
        let mut uploads = lock(&self.shared.uploads);
        uploads.retain(|_, upload| lock(&upload.requested_at).plus(IDLE_TTL_MS) > now);
    }

    fn upload_state(&self, layer: Digest) -> Arc<LayerUpload> {
        let mut uploads = lock(&self.shared.uploads);
        if uploads.len() >= UPLOADS_MAX && !uploads.contains_key(&layer) {
            let oldest = uploads
                .iter()
                .min_by_key(|(_, upload)| *lock(&upload.requested_at));
            if let Some(layer) = oldest.map(|(layer, _)| *layer) {
                uploads.remove(&layer);
            }
        }
        let upload = uploads.entry(layer).or_default().clone();
        *lock(&upload.requested_at) = monotonic();
        upload
    }

    /// Returns the layer's chunk list, or `None` if the layer is missing or corrupt.
    async fn chunk_list(&self, layer: Digest) -> Option<Arc<Vec<u8>>> {
        let upload = self.upload_state(layer);
        let mut chunks = upload.blake3_chunks.lock().await;
        if chunks.is_none() {
            let store = self.shared.store.clone();
            let list = move || {
                store
                    .missing(&[layer])
                    .is_empty()
                    .then(|| store.blake3_chunks(&layer))
            };
            match skep_base::threads::unblock(list).await? {
                Ok(list) => *chunks = Some(Arc::new(list)),
                Err(error) => {
                    log::error!("{error}");
                    self.shared.store.suspect(layer);
                }
            }
        }
        chunks.clone()
    }

    async fn serve_part(
        &self,
        to: &NodeId,
        layer: Digest,
        part_request: &PartRequest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let store = self.shared.store.clone();
        let offer = skep_base::threads::unblock(move || store.offer(&layer)).await;
        let upload = self.upload_state(layer);
        let (answer, peers) = {
            let mut seeder = lock(&upload.seeder);
            let answer = self.choose_part(&mut seeder, to, &layer, offer.as_ref(), part_request);
            (answer, seeder.others(to))
        };
        let sent = async {
            respond(stream, &PartOffer { answer, peers }).await?;
            let PartResponse::Part(part) = answer else {
                return Ok(true);
            };
            let Some(offer) = offer else {
                return Ok(true);
            };
            let ranges: Ranges =
                with_timeout(RESPONSE_TIMEOUT, read_message(stream, REQUEST_BYTES_MAX)).await?;
            let sent = self.send_part(to, offer, part, &ranges, stream).await;
            if sent
                .as_ref()
                .is_err_and(|e| e.kind() == io::ErrorKind::Other)
            {
                self.shared.store.suspect(layer);
            }
            sent?;
            Ok(!ranges.is_empty())
        };
        let sent: io::Result<bool> = sent.await;
        if let PartResponse::Part(part) = answer
            && let Ok(false) | Err(_) = &sent
        {
            lock(&upload.seeder).take_back(part);
        }
        sent.map(drop)
    }

    fn choose_part(
        &self,
        seeder: &mut Seeder,
        to: &NodeId,
        layer: &Digest,
        offer: Option<&Offer>,
        part_request: &PartRequest,
    ) -> PartResponse {
        let download = lock(&self.shared.downloads).get(layer).cloned();
        let in_flight = download
            .map(|download| download.in_flight())
            .unwrap_or_default();
        let count = offer.map_or(0, Offer::parts);
        let mut has = PartSet::default();
        if let Some(Offer::Partly(partial)) = offer {
            let held = part_request.lacks.below(count);
            let held = held.filter(|part| partial.has_part(*part));
            held.for_each(|part| has.add(part));
        }
        let stock = Availability {
            count,
            has: match offer {
                Some(Offer::Whole(..)) => None,
                _ => Some(&has),
            },
            coming: &in_flight,
        };
        seeder.answer(monotonic(), to, stock, part_request)
    }

    /// Sends the requested ranges of a part. Only one part at a time is sent to a node, which
    /// leaves room on the link for other traffic.
    async fn send_part(
        &self,
        to: &NodeId,
        offer: Offer,
        part: u32,
        ranges: &Ranges,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let total: u64 = ranges.iter().map(|(_, length)| u64::from(*length)).sum();
        if total > PART_BYTES + CHUNK_BYTES_MAX as u64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let send_lock = self.send_lock(to);
        let _guard = send_lock.lock().await;
        let mut buffer = vec![0; READ_BYTES];
        for (at, length) in ranges {
            let end = at.saturating_add(u64::from(*length));
            let mut at = *at;
            while at < end {
                let length = usize::try_from(end - at)
                    .unwrap_or(READ_BYTES)
                    .min(READ_BYTES);
                let from = offer.clone();
                let read = skep_base::threads::unblock(move || {
                    let bytes = buffer.get_mut(..length).unwrap_or_default();
                    from.read(part, at, bytes).map(|()| buffer)
                });
                buffer = read.await.map_err(io::Error::other)?;
                for bytes in buffer.get(..length).unwrap_or_default().chunks(SEND_BYTES) {
                    self.shared.send_limit.acquire(bytes.len()).await;
                    with_timeout(RESPONSE_TIMEOUT, stream.write_all(bytes)).await?;
                }
                at += length as u64;
            }
        }
        Ok(())
    }

    fn send_lock(&self, to: &NodeId) -> Arc<smol::lock::Mutex<()>> {
        let mut locks = lock(&self.shared.send_locks);
        locks.retain(|_, mutex| Arc::strong_count(mutex) > 1);
        locks.entry(to.clone()).or_default().clone()
    }
}

/// Sends a short response.
async fn respond(stream: &mut Stream, response: &impl Serialize) -> io::Result<()> {
    with_timeout(RESPONSE_TIMEOUT, write_message(stream, response)).await
}

/// Responds as if this node did not have the requested blob.
async fn respond_not_found(request: &ImageRequest, stream: &mut Stream) -> io::Result<()> {
    match request {
        ImageRequest::Part { .. } => {
            let answer = PartResponse::Nothing;
            let peers = Vec::new();
            respond(stream, &PartOffer { answer, peers }).await
        }
        _ => respond(stream, &None::<()>).await,
    }
}
