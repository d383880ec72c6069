//! Downloads a layer in parts, from several nodes at once.

use super::ImageSharing;
use super::protocol::{
    ImageRequest, OFFER_BYTES_MAX, PartOffer, RESPONSE_TIMEOUT, Ranges, read_message, with_timeout,
    write_message,
};
use skep_base::clock::monotonic;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::Task;
use skep_control::distribution::scheduler::{
    DownloadAction, Downloader, PartRequest, PartResponse, PartSet,
};
use skep_control::wire::StreamKind;
use skep_images::{CHUNK_BYTES_MAX, Digest, PART_BYTES, Partial};
use skep_model::NodeId;
use skep_transport::Stream;
use smol::Timer;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::or;
use smol::io::AsyncReadExt as _;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Bytes read at a time.
const BUFFER_BYTES: usize = 32 << 10;
/// Timeout for the first bytes of a part. The source may be sending another part first.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);

/// A layer download in progress.
pub(super) struct LayerDownload {
    layer: Digest,
    partial: Arc<Partial>,
    scheduler: Mutex<Downloader>,
    /// A local error that aborts the download.
    error: Mutex<Option<Error>>,
    /// The buffer of the last part that was stored, for the next one.
    spare_buffer: Mutex<Vec<u8>>,
    /// Wakes the download loop when a part request completes or fails.
    wake: (Sender<()>, Receiver<()>),
}

/// Why the download of a part failed.
enum PartError {
    /// The source or the network failed.
    Remote(String),
    /// The local disk failed.
    Local(Error),
}

impl From<io::Error> for PartError {
    fn from(e: io::Error) -> Self {
        Self::Remote(e.to_string())
    }
}

impl LayerDownload {
    /// Returns the parts that are in flight.
    pub(super) fn in_flight(&self) -> PartSet {
        lock(&self.scheduler).coming().clone()
    }
}

impl ImageSharing {
    /// Downloads the missing parts of a layer. `sources` are nodes that may have some of them.
    ///
    /// # Errors
    /// Fails if no reachable node has the remaining parts, or if the local disk fails.
    pub(super) async fn download_layer(
        &self,
        layer: Digest,
        partial: Arc<Partial>,
        sources: &[NodeId],
    ) -> Result<()> {
        let mut missing = PartSet::default();
        partial
            .lacking()
            .into_iter()
            .for_each(|part| missing.add(part));
        let scheduler = Downloader::new(monotonic(), missing, sources.iter().cloned());
        let download = Arc::new(LayerDownload {
            layer,
            partial,
            scheduler: Mutex::new(scheduler),
            error: Mutex::default(),
            spare_buffer: Mutex::default(),
            wake: bounded(1),
        });
        lock(&self.shared.downloads).insert(layer, download.clone());
        let _guard = DownloadGuard {
            sharing: self,
            digest: layer,
        };
        self.download_parts(&download).await
    }

    async fn download_parts(&self, download: &Arc<LayerDownload>) -> Result<()> {
        // Dropping these tasks cancels them.
        let mut tasks = Vec::new();
        loop {
            if let Some(error) = lock(&download.error).take() {
                return Err(error);
            }
            let now = monotonic();
            let next = lock(&download.scheduler).next(now);
            match next {
                DownloadAction::Done => return Ok(()),
                DownloadAction::Lost => {
                    let layer = download.layer.short();
                    let message = format!("no reachable node has the rest of layer {layer}");
                    return Err(Error::unavailable(message));
                }
                DownloadAction::Ask {
                    source,
                    wish: request,
                } => {
                    let task = self
                        .clone()
                        .download_part(download.clone(), source, request);
                    tasks.retain(|task: &Task<()>| !task.is_finished());
                    tasks.push(skep_base::threads::spawn(task));
                }
                DownloadAction::Wait(until) => {
                    let woken = async {
                        let _ = download.wake.1.recv().await;
                    };
                    let timeout = async {
                        Timer::after(Duration::from_millis(until.since(now))).await;
                    };
                    or(woken, timeout).await;
                }
            }
        }
    }

    async fn download_part(
        self,
        download: Arc<LayerDownload>,
        source: NodeId,
        request: PartRequest,
    ) {
        let mut part = None;
        if let Err(failure) = self
            .request_part(&download, &source, request, &mut part)
            .await
        {
            match failure {
                PartError::Local(error) => *lock(&download.error) = Some(error),
                PartError::Remote(reason) => {
                    self.shared.busy_nodes.note(&source);
                    let gave_up = lock(&download.scheduler).failed(monotonic(), &source, part);
                    let layer = download.layer.short();
                    if gave_up {
                        log::warn!(
                            "failed to download layer {layer} from node {source}: {reason}; \
                             giving up on this node"
                        )
                    } else {
                        log::debug!("node {source}: layer {layer}: {reason}")
                    }
                }
            }
        }
        // One pending wake-up is enough.
        let _ = download.wake.0.try_send(());
    }

    async fn request_part(
        &self,
        download: &LayerDownload,
        source: &NodeId,
        request: PartRequest,
        claimed: &mut Option<u32>,
    ) -> Result<(), PartError> {
        let node = source.clone();
        let contact = self
            .shared
            .engine
            .view(move |view| view.contact(&node).filter(|_| !view.is_out_of_reach(&node)))
            .await;
        let Some(contact) = contact else {
            return Err(PartError::Remote("it is out of reach".into()));
        };
        let Some(transport) = self.shared.endpoint.transport() else {
            return Err(PartError::Remote("its address is unknown".into()));
        };
        let opened = transport.open_stream(&contact, StreamKind::Image).await;
        let mut stream = opened.map_err(|e| PartError::Remote(e.message))?;
        let layer = download.layer;
        let insists = request.insists;
        with_timeout(
            RESPONSE_TIMEOUT,
            write_message(&mut stream, &ImageRequest::Part { layer, request }),
        )
        .await?;
        let offer: PartOffer =
            with_timeout(RESPONSE_TIMEOUT, read_message(&mut stream, OFFER_BYTES_MAX)).await?;
        let part = {
            let mut scheduler = lock(&download.scheduler);
            scheduler.hear_of(offer.peers);
            match offer.answer {
                PartResponse::Part(part)
                    if scheduler.granted(monotonic(), source, part, insists) =>
                {
                    Some(part)
                }
                PartResponse::Part(_) => None,
                answer => {
                    if answer == PartResponse::Soon {
                        self.shared.busy_nodes.note(source);
                    }
                    scheduler.refused(monotonic(), source, answer == PartResponse::Soon);
                    return Ok(());
                }
            }
        };
        let Some(part) = part else {
            // Decline the part: another source is sending it.
            let _ = write_message(&mut stream, &Ranges::new()).await;
            return Ok(());
        };
        *claimed = Some(part);
        let ranges = download.partial.wanted(part);
        with_timeout(RESPONSE_TIMEOUT, write_message(&mut stream, &ranges)).await?;
        if self
            .receive_part(download, &mut stream, part, &ranges)
            .await?
        {
            lock(&download.scheduler).arrived(monotonic(), source, part)
        } else {
            log::warn!(
                "node {source} sent wrong bytes of layer {}: it will not be used as a source again",
                download.layer
            );
            lock(&download.scheduler).lied(source, part);
        }
        Ok(())
    }

    /// Reads exactly the bytes of the requested ranges and stores them. Returns false if they are
    /// wrong.
    async fn receive_part(
        &self,
        download: &LayerDownload,
        stream: &mut Stream,
        part: u32,
        ranges: &Ranges,
    ) -> Result<bool, PartError> {
        let total: usize = ranges.iter().map(|(_, length)| *length as usize).sum();
        let mut buffer = std::mem::take(&mut *lock(&download.spare_buffer));
        // Enough for any part. Only the bytes that arrive take memory.
        buffer.reserve_exact((PART_BYTES as usize + CHUNK_BYTES_MAX).saturating_sub(buffer.len()));
        let mut timeout = FIRST_BYTE_TIMEOUT;
        for start in (0..total).step_by(BUFFER_BYTES) {
            let end = total.min(start + BUFFER_BYTES);
            buffer.resize(buffer.len().max(end), 0);
            let bytes = buffer.get_mut(start..end).unwrap_or_default();
            with_timeout(timeout, stream.read_exact(bytes)).await?;
            self.shared.receive_limit.acquire(end - start).await;
            timeout = RESPONSE_TIMEOUT;
        }
        let partial = download.partial.clone();
        let stored = skep_base::threads::unblock(move || {
            let stored = partial.keep(part, buffer.get(..total).unwrap_or_default());
            (stored, buffer)
        });
        let (stored, buffer) = stored.await;
        *lock(&download.spare_buffer) = buffer;
        stored.map_err(|e| PartError::Local(e.into()))
    }
}

/// A guard that unregisters a layer download when it is dropped.
struct DownloadGuard<'a> {
    sharing: &'a ImageSharing,
    digest: Digest,
}

impl Drop for DownloadGuard<'_> {
    fn drop(&mut self) {
        lock(&self.sharing.shared.downloads).remove(&self.digest);
    }
}
