//! Fetches images and layers from other nodes.
//!
//! Concurrent requests for the same image share one fetch. The fetch is cancelled when no caller
//! waits for it any more. Partly downloaded layers are kept for the next fetch.

use super::ImageSharing;
use super::copies::hostname;
use super::protocol::{DOCUMENT_BYTES_MAX, ImageRequest, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT};
use super::resolve::{LOOKUP_TIMEOUT, QUERIED_MAX, Sources, live_peers};
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_base::threads::BackgroundDrop;
use skep_control::engine::Contact;
use skep_executor::FetchEvent;
use skep_images::transfer::{Step, Transfer};
use skep_images::{
    Digest, Fetch, PART_BYTES, Partial, Platform, Reference, UNCOMPRESSED_RATIO_MAX,
    chunks_bytes_max, listed_bytes,
};
use skep_model::{IMAGE_OUT_OF_REACH, NodeId, PREFETCH_LABEL};
use smol::channel::{Sender, bounded};
use smol::future::or;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Poll interval for cancellation, progress, and layers that another fetch is downloading.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after startup in which this node learns about its peers. Until then an image may wrongly
/// appear to be unavailable, so fetches are retried instead of failing the task.
const STARTUP_GRACE: Duration = Duration::from_secs(20);
/// Delay between retries during `STARTUP_GRACE`.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The longest delay between retries while a node is busy.
const BUSY_DELAY_MAX: Duration = Duration::from_secs(15);
/// Base timeout for a chunk list, for which the peer reads the whole layer from disk. One second is
/// added per `LIST_BYTES_PER_SECOND` bytes.
const CHUNK_LIST_TIMEOUT: Duration = Duration::from_secs(60);
const LIST_BYTES_PER_SECOND: u64 = 2 << 20;
/// Assumed layer size, in bytes, when a bundle does not specify it.
const ASSUMED_LAYER_BYTES: u64 = 2 << 30;

/// Timeout for another node to fetch an image. It allows for a large image over a slow link.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// Maximum number of queued progress messages. Further ones are dropped.
const PROGRESS_QUEUE_MAX: usize = 4;

/// A fetch that is shared between blocking calls.
type SharedFetch = Arc<Mutex<Fetch>>;

/// The item to fetch from other nodes.
enum FetchTarget {
    Image(String, Option<Platform>),
    /// Like `Image`, for a task. It waits for busy nodes, and shows that in its status.
    TaskImage(String, Option<Platform>),
    /// An image that no task here waits for: a spare copy, or the repair of a damaged one.
    Copy(String, Platform),
    /// A single layer and its size in bytes, if known. Its manifest comes from another source.
    Layer(Digest, Option<u64>),
}

/// A layer to download from peers.
struct LayerRequest {
    layer: Digest,
    /// The size in bytes, or `None` if no manifest specifies it.
    size: Option<u64>,
    /// The size in bytes to assume if `size` is unknown.
    estimated_size: u64,
    /// The download is abandoned if more than this many bytes are missing.
    missing_max: u64,
}

impl LayerRequest {
    fn new(layer: Digest, size: Option<u64>) -> Self {
        Self {
            layer,
            size,
            estimated_size: size.unwrap_or(ASSUMED_LAYER_BYTES),
            missing_max: u64::MAX,
        }
    }
}

impl fmt::Display for FetchTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(name, None) | Self::TaskImage(name, None) => write!(f, "image {name}"),
            Self::Image(name, Some(platform)) | Self::TaskImage(name, Some(platform)) => {
                write!(f, "image {name} {platform}")
            }
            Self::Copy(name, platform) => write!(f, "a copy of image {name} {platform}"),
            Self::Layer(layer, _) => write!(f, "layer {layer}"),
        }
    }
}

impl ImageSharing {
    /// Starts or joins a fetch of an image. Progress and the result are sent to `to`.
    pub(crate) fn start_image_fetch(
        &self,
        name: String,
        platform: Option<Platform>,
        to: Sender<FetchEvent>,
    ) {
        self.start_fetch(FetchTarget::TaskImage(name, platform), to);
    }

    fn start_fetch(&self, target: FetchTarget, to: Sender<FetchEvent>) {
        let key = target.to_string();
        {
            let mut waiters = lock(&self.shared.waiters);
            if let Some(waiting) = waiters.get_mut(&key) {
                waiting.push(to);
                return;
            }
            waiters.insert(key.clone(), vec![to]);
        }
        let sharing = self.clone();
        let fetching = async move {
            let fetched = sharing.fetch_with_retry(&key, &target);
            let fetched = or(fetched, sharing.wait_until_abandoned(&key)).await;
            // A copy is retried for as long as it is needed, and `doctor` shows why it fails.
            if let Err(error) = &fetched
                && !matches!(target, FetchTarget::Copy(..))
            {
                log::info!("failed to fetch {key} from other nodes: {error}");
            }
            let waiting = lock(&sharing.shared.waiters).remove(&key);
            for to in waiting.into_iter().flatten() {
                // The receiver may have given up.
                let _ = to.force_send(FetchEvent::Done(fetched.clone()));
            }
        };
        skep_base::threads::spawn(fetching).detach();
    }

    /// Fetches an image and waits for it, passing progress to `on_progress`.
    ///
    /// # Errors
    /// Fails if no node has the image or the transfer fails.
    pub(crate) async fn download_image(
        &self,
        name: &str,
        platform: Option<Platform>,
        on_progress: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        self.fetch_and_wait(FetchTarget::Image(name.to_owned(), platform), on_progress)
            .await
    }

    /// Fetches a spare copy of `image`, or what a damaged one lacks. `name` includes that digest.
    pub(super) async fn download_copy(
        &self,
        name: &str,
        image: Digest,
        platform: Platform,
    ) -> Result<()> {
        let store = self.shared.store.clone();
        let is_user_image = skep_base::threads::unblock(move || store.was_brought(&image)).await;
        let target = FetchTarget::Copy(name.to_owned(), platform);
        self.fetch_and_wait(target, |_| {}).await?;
        if !is_user_image {
            let store = self.shared.store.clone();
            skep_base::threads::unblock(move || store.came_by_itself(&image)).await?;
        }
        Ok(())
    }

    /// Waits until no fetch is under way whose reference has this digest.
    pub(super) async fn wait_for_fetches_of(&self, image: Digest) {
        let digest = image.to_string();
        while lock(&self.shared.waiters)
            .keys()
            .any(|key| key.contains(&digest))
        {
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    /// Fetches one layer that a bundle omits.
    ///
    /// # Errors
    /// Fails if no node has the layer or the transfer fails.
    pub(crate) async fn download_base_layer(
        &self,
        layer: Digest,
        size: Option<u64>,
        on_progress: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        self.fetch_and_wait(FetchTarget::Layer(layer, size), on_progress)
            .await
    }

    /// Fetches a blob that the managers have and that belongs to no image. The caller must have
    /// pinned it. On a worker, it needs a grant from a manager.
    ///
    /// # Errors
    /// Fails if no manager has the blob or the transfer fails.
    pub(crate) async fn download_from_managers(&self, blob: Digest, size: u64) -> Result<()> {
        let managers = self.shared.engine.view(super::resolve::live_managers).await;
        let store = self.shared.store.clone();
        let fetch = skep_base::threads::unblock(move || store.fetch(blob, None, None)).await;
        let shared: SharedFetch = Arc::new(Mutex::new(fetch));
        // Declared first, so that this reference is dropped last.
        let _last = BackgroundDrop::new(shared.clone());
        let fetch = shared;
        let request = LayerRequest::new(blob, Some(size));
        self.fetch_layer(&blob.to_string(), &fetch, &request, &managers)
            .await
    }

    async fn fetch_and_wait(
        &self,
        target: FetchTarget,
        mut on_progress: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        let (to, update) = bounded(PROGRESS_QUEUE_MAX);
        self.start_fetch(target, to);
        loop {
            match update.recv().await {
                Ok(FetchEvent::Done(fetched)) => return fetched,
                Ok(FetchEvent::Progress(transfer)) => on_progress(transfer),
                Ok(FetchEvent::Status(_)) => {}
                Err(_) => return Err(Error::unavailable("the agent is stopping")),
            }
        }
    }

    /// Fetches an image before a task needs it. Like a task's image, it may later be garbage
    /// collected, unless a user had already pulled or loaded it here.
    ///
    /// # Errors
    /// Fails if the fetch or the image store fails.
    pub(super) async fn prefetch_image(&self, name: &str) -> Result<()> {
        let store = self.shared.store.clone();
        let image_name = name.to_owned();
        let is_user_image = skep_base::threads::unblock(move || {
            let image = store.resolve(&image_name, None);
            image.is_ok_and(|image| store.was_brought(&image.target.digest))
        });
        let is_user_image = is_user_image.await;
        self.download_image(name, None, |_| {}).await?;
        if is_user_image {
            return Ok(());
        }
        let store = self.shared.store.clone();
        let image_name = name.to_owned();
        let noted = skep_base::threads::unblock(move || {
            let image = store.resolve(&image_name, None)?;
            // Eviction is least recently used first, and this image is about to be used.
            store.note_use(&image.id, "");
            store.came_by_itself(&image.target.digest)
        });
        Ok(noted.await?)
    }

    /// Makes a node fetch an image, whether or not a task there needs it.
    ///
    /// # Errors
    /// Fails if the node is unreachable or its fetch fails.
    pub(crate) async fn send_image(&self, to: &Contact, name: &str) -> Result<()> {
        let is_here = {
            let to = to.node.clone();
            self.shared
                .engine
                .view(move |view| view.node_id() == Some(&to))
                .await
        };
        if is_here {
            return self.prefetch_image(name).await;
        }
        let _grant = self.grant(&to.node, name);
        let request = ImageRequest::Prefetch(name.to_owned());
        let response = self.query_node::<String>(to, &request, REQUEST_BYTES_MAX, FETCH_TIMEOUT);
        match response.await {
            Ok(None) => Ok(()),
            Ok(Some(reason)) => Err(Error::unavailable(reason)),
            Err(error) => Err(Error::unavailable(error.to_string())),
        }
    }

    async fn fetch_with_retry(&self, key: &str, target: &FetchTarget) -> Result<()> {
        let mut first_failed_at = None;
        loop {
            let attempted_at = Instant::now();
            let fetched = match target {
                FetchTarget::Image(name, platform) | FetchTarget::TaskImage(name, platform) => {
                    self.fetch_image(key, name, platform.clone(), false).await
                }
                FetchTarget::Copy(name, platform) => {
                    return self
                        .fetch_image(key, name, Some(platform.clone()), true)
                        .await;
                }
                FetchTarget::Layer(layer, size) => self.fetch_bare_layer(key, *layer, *size).await,
            };
            let is_absent = |e: &Error| matches!(e.kind, Kind::NotFound | Kind::Unavailable);
            if !fetched.as_ref().is_err_and(is_absent) {
                return fetched;
            }
            let waited = first_failed_at.get_or_insert_with(Instant::now).elapsed();
            if let FetchTarget::TaskImage(name, _) = target
                && let Some(node) = self.node_to_wait_for(name, attempted_at, waited).await
            {
                let status = format!("waits for its image: node {node} is busy or does not answer");
                self.notify(key, &FetchEvent::Status(status));
                smol::Timer::after((waited / 2).clamp(RETRY_DELAY, BUSY_DELAY_MAX)).await;
                continue;
            }
            if let FetchTarget::Image(name, _) | FetchTarget::TaskImage(name, _) = target
                && self.is_image_denied(name).await
            {
                return Err(Error::not_found(format!(
                    "No such image: {name}: other nodes give a worker only what its tasks run; \
                     send it here with \"skep image prefetch\", or give this node the label \
                     {PREFETCH_LABEL}=true"
                )));
            }
            if self.is_alone().await {
                return fetched;
            }
            if self.shared.started.elapsed() >= STARTUP_GRACE {
                return match (fetched, target) {
                    (Err(error), FetchTarget::Image(name, _) | FetchTarget::TaskImage(name, _)) => {
                        Err(self.explain_absence(name, error).await)
                    }
                    (fetched, _) => fetched,
                };
            }
            smol::Timer::after(RETRY_DELAY).await;
        }
    }

    /// Marks the error of an image that a link or a node is to blame for, so that its task waits.
    async fn explain_absence(&self, name: &str, mut error: Error) -> Error {
        let has_asked_all = self
            .shared
            .engine
            .view(|view| view.is_connected() && view.said().all(|(_, is_up, _)| is_up));
        // A name without a digest was not found at the deploy either, and may be mistyped.
        if name.contains('@') && (error.kind == Kind::Unavailable || !has_asked_all.await) {
            if let Some(holder) = self.absent_holder(name).await {
                error.message = format!("node {holder} does not answer: {}", error.message);
            }
            error.message = format!("{IMAGE_OUT_OF_REACH}: {}", error.message);
        }
        error
    }

    /// Returns whether this is the only known node. A worker is never alone: it has a manager.
    async fn is_alone(&self) -> bool {
        let alone = self.shared.engine.view(|view| {
            let is_only_manager = view.is_manager() && view.state().nodes().nth(1).is_none();
            !view.is_member() || is_only_manager
        });
        alone.await
    }

    async fn fetch_image(
        &self,
        key: &str,
        name: &str,
        platform: Option<Platform>,
        is_copy: bool,
    ) -> Result<()> {
        let reference: Reference = name.parse()?;
        let target = match reference.digest {
            Some(digest) => digest,
            None => self.resolve_image_name(name).await?.descriptor.digest,
        };
        let store = self.shared.store.clone();
        let named = reference.tagged();
        let familiar = named.familiar();
        let load = self.latest_load_behind(&named).await;
        let mut stored_name = named.clone();
        // The tag may belong to another image, which `settle_tag` decides.
        if named.digest.is_some() && (is_copy || load.is_some()) {
            stored_name.tag = None;
        }
        let loader = load
            .filter(|load| load.image == target)
            .map(|load| load.node);
        let tag = Some(stored_name);
        let fetch = skep_base::threads::unblock(move || store.fetch(target, tag, platform)).await;
        let shared: SharedFetch = Arc::new(Mutex::new(fetch));
        // Declared first, so that this reference is dropped last.
        let _last = BackgroundDrop::new(shared.clone());
        let fetch = shared;
        let sources = self
            .fetch_documents(&fetch, target, &familiar, loader)
            .await?;
        let is_spare = is_copy && !self.shared.store.damaged().contains_key(&target);
        // A node that is still pulling the image cannot report yet where it is from.
        if is_spare && self.is_cached(&sources, target, &named).await.is_none() {
            return Err(Error::not_found(format!("no node has all of {familiar}")));
        }
        let status = format!("fetching {familiar} from other nodes");
        self.notify(key, &FetchEvent::Status(status));
        // A task and a spare copy request one image under different keys. The later fetch waits
        // here, and then finds every layer and only adds its own name.
        let _guard = self.lock_blob(with_fetch(&fetch, Fetch::id).await?).await;
        if is_spare {
            with_fetch(&fetch, Fetch::ensure_spare_space).await?;
        }
        let layers = with_fetch(&fetch, Fetch::layers).await?;
        let _incoming = self.register_incoming(target, name, lock(&fetch).blobs());
        if !layers.is_empty() {
            let bytes: u64 = layers.iter().map(|(_, size)| size).sum();
            let status = format!(
                "fetching {familiar}: {:.1} MB in {} layers from other nodes",
                bytes as f64 / 1e6,
                layers.len()
            );
            log::info!("{status}");
            self.notify(key, &FetchEvent::Status(status));
        }
        for (layer, size) in layers {
            let update = self.fetch_best_form(key, &fetch, layer, size, &sources);
            let layer = update.await?;
            let transfer = Transfer {
                step: Step::Moved,
                layer,
                current: size,
                total: size,
            };
            self.notify(key, &FetchEvent::Progress(transfer));
        }
        let is_cached = self.is_cached(&sources, target, &named).await;
        with_fetch(&fetch, |fetch| fetch.finish(&mut |_| {})).await?;
        self.settle_tag(&named, target).await?;
        if is_cached == Some(true) {
            let store = self.shared.store.clone();
            skep_base::threads::unblock(move || store.note_registry(&target, &named)).await?;
        }
        log::info!("image {familiar} came from other nodes");
        Ok(())
    }

    /// Fetches a layer without a manifest. Nodes do not advertise single layers, so every live node
    /// is a candidate, up to `QUERIED_MAX`.
    async fn fetch_bare_layer(&self, key: &str, layer: Digest, size: Option<u64>) -> Result<()> {
        let mut others = self.shared.engine.view(live_peers).await;
        others.truncate(QUERIED_MAX);
        if others.is_empty() {
            return Err(Error::not_found("no other node is reachable"));
        }
        let store = self.shared.store.clone();
        let fetch = skep_base::threads::unblock(move || store.fetch(layer, None, None)).await;
        let shared: SharedFetch = Arc::new(Mutex::new(fetch));
        // Declared first, so that this reference is dropped last.
        let _last = BackgroundDrop::new(shared.clone());
        let fetch = shared;
        // Without a grant, peers still serve layers that this node's tasks use.
        let grant = self.request_grant(layer).await;
        let request = LayerRequest::new(layer, size);
        let fetched = self.fetch_layer(key, &fetch, &request, &others).await;
        fetched.map_err(|error| match (error.kind, &grant) {
            (Kind::Unavailable, Err(reason)) => Error::not_found(format!(
                "other nodes give a worker only what its tasks run, and the leader grants no \
                 more: {reason}"
            )),
            (Kind::Unavailable, Ok(_)) => Error::not_found(format!(
                "failed to fetch it from any of {} other nodes: {error}",
                others.len()
            )),
            _ => error,
        })?;
        log::info!("layer {layer} came from other nodes for a bundle");
        Ok(())
    }

    /// Fetches the image's index, manifest and config. Returns the nodes that are likely to have
    /// its layers.
    async fn fetch_documents(
        &self,
        fetch: &SharedFetch,
        target: Digest,
        name: &str,
        loader: Option<NodeId>,
    ) -> Result<Vec<Contact>> {
        let mut sources: Vec<Contact> = Vec::new();
        let mut bad_sources: Vec<NodeId> = Vec::new();
        let mut reported = 0;
        loop {
            let next = with_fetch(fetch, Fetch::next_document).await?;
            let documents = lock(fetch).documents().to_vec();
            self.report_documents(documents.get(reported..).unwrap_or_default())
                .await;
            reported = documents.len();
            let Some(digest) = next else { break };
            let Sources {
                mut holders,
                mut others,
                has_unreached_holder,
            } = self.find_sources(digest, loader.clone()).await;
            holders.retain(|node| !sources.contains(node));
            sources.extend(holders);
            others.retain(|node| !sources.contains(node));
            for nodes in [&mut sources, &mut others] {
                nodes.retain(|node| !bad_sources.contains(&node.node));
            }
            let request = ImageRequest::Document(digest);
            let responses = self.query_nodes::<Vec<u8>>(&sources, &request, 1, RESPONSE_TIMEOUT);
            let mut responses = responses.await;
            if responses.is_empty() {
                responses = self.query_nodes(&others, &request, 1, LOOKUP_TIMEOUT).await;
            }
            let Some((from, document)) = responses.pop() else {
                let count = sources.len() + others.len();
                let message =
                    format!("No such image: {name}: none of {count} other nodes gives {digest}");
                // A node that advertises the image has it, so it was not reached.
                return Err(if sources.is_empty() && !has_unreached_holder {
                    Error::not_found(message)
                } else {
                    Error::unavailable(message)
                });
            };
            let stored =
                with_fetch(fetch, move |fetch| fetch.keep_document(digest, &document)).await;
            match stored {
                // A node that has one document usually has the rest, so query it first from now on.
                Ok(()) => {
                    sources.extend(others.into_iter().find(|node| node.node == from));
                    sources.sort_by_key(|node| node.node != from);
                }
                Err(error) if error.kind == Kind::Invalid => {
                    log::warn!("node {from} sent an invalid document for {digest}: {error}");
                    bad_sources.push(from);
                }
                Err(error) => return Err(error),
            }
        }
        // A node that served a document may still be downloading the layers, and a node that has
        // them may not have advertised that yet.
        let Sources {
            holders: named,
            mut others,
            ..
        } = self.find_sources(target, loader).await;
        others.truncate(if named.is_empty() { QUERIED_MAX } else { 0 });
        // A node that has only the unpacked layers advertises the image ID. It may be the last
        // source.
        let id = with_fetch(fetch, Fetch::id).await?;
        let unpacked = self.find_sources(id, None).await.holders;
        for node in named.into_iter().chain(unpacked).chain(others) {
            if !sources.contains(&node) && !bad_sources.contains(&node.node) {
                sources.push(node);
            }
        }
        Ok(sources)
    }

    /// Fetches a layer, compressed or uncompressed. Uses the uncompressed form if reusing local
    /// data makes it the smaller download, or if no node serves the compressed blob. Returns the
    /// digest of the form that was fetched.
    async fn fetch_best_form(
        &self,
        key: &str,
        fetch: &SharedFetch,
        layer: Digest,
        size: u64,
        sources: &[Contact],
    ) -> Result<Digest> {
        let mut content = with_fetch(fetch, move |fetch| Ok(fetch.content(&layer, &[]))).await?;
        if let Some((digest, 0)) = content
            && size > PART_BYTES
        {
            // No older version of the layer is here, but another image may share much of it.
            let sample_request = ImageRequest::Sample(digest);
            let samples = self.query_nodes::<Vec<u8>>(sources, &sample_request, 1, LOOKUP_TIMEOUT);
            if let Some((_, sample)) = samples.await.pop() {
                content =
                    with_fetch(fetch, move |fetch| Ok(fetch.content(&layer, &sample))).await?;
            }
        }
        let request = |digest: Digest, missing_max: u64| LayerRequest {
            estimated_size: size.saturating_mul(UNCOMPRESSED_RATIO_MAX),
            missing_max,
            ..LayerRequest::new(digest, None)
        };
        if let Some((digest, limit)) = content {
            // Even with no sources, this succeeds if another fetch is downloading it.
            let candidates: &[Contact] = match limit {
                0 => &[],
                _ => sources,
            };
            let delta = request(digest, limit);
            match self.fetch_layer(key, fetch, &delta, candidates).await {
                Ok(()) => return Ok(digest),
                Err(error) => {
                    log::debug!("falling back to the compressed form of layer {layer}: {error}")
                }
            }
        }
        let compressed = LayerRequest::new(layer, Some(size));
        let fetched = self.fetch_layer(key, fetch, &compressed, sources).await;
        match (fetched, content) {
            (Err(error), Some((digest, _))) if error.kind == Kind::Unavailable => {
                let all = request(digest, u64::MAX);
                let fetched = self.fetch_layer(key, fetch, &all, sources).await;
                fetched.map_err(|_| error).map(|()| digest)
            }
            (fetched, _) => fetched.map(|()| layer),
        }
    }

    /// Downloads one layer, using the chunk list of each source in turn. A wrong list makes valid
    /// chunks fail verification, so the download then restarts with the next source's list. The
    /// list determines the layer's size only if no manifest specifies it.
    async fn fetch_layer(
        &self,
        key: &str,
        fetch: &SharedFetch,
        request: &LayerRequest,
        sources: &[Contact],
    ) -> Result<()> {
        let layer = request.layer;
        let _guard = self.lock_blob(layer).await;
        let store = self.shared.store.clone();
        if skep_base::threads::unblock(move || store.missing(&[layer]).is_empty()).await {
            return Ok(());
        }
        let mut last_error =
            Error::unavailable(format!("layer {layer} is not available from any node"));
        for source in sources {
            let response = self.request_chunk_list(source, layer, request.estimated_size);
            let list = match response.await {
                Ok(list) => list,
                Err(error) => {
                    last_error = error;
                    continue;
                }
            };
            let size = request.size.unwrap_or_else(|| listed_bytes(&list));
            let layout = self.request_layout(source, layer, size).await;
            let open = move |it: &mut Fetch| it.open_with_layout(layer, size, &list, &layout);
            let opened = with_fetch(fetch, open).await;
            let partial: Arc<Partial> = match opened {
                Ok(partial) => partial,
                Err(error) if error.kind == Kind::Invalid => {
                    last_error = error.context(format!("node {}", source.node));
                    log::warn!("{last_error}");
                    continue;
                }
                Err(error) => return Err(error),
            };
            let missing = size.saturating_sub(partial.kept_bytes());
            if missing > request.missing_max {
                with_fetch(fetch, move |fetch| fetch.forget(&partial)).await?;
                let message =
                    format!("too much of layer {layer} is missing locally: {missing} bytes");
                return Err(Error::unavailable(message));
            }
            // Put the list's source first: it has the layer, and only some nodes are contacted.
            let others = sources.iter().filter(|other| *other != source);
            let nodes = [source].into_iter().chain(others);
            let nodes: Vec<NodeId> = nodes.map(|node| node.node.clone()).collect();
            let download = self.download_layer(layer, partial.clone(), &nodes);
            let progress = self.report_progress(key, layer, size, &partial);
            match or(download, progress).await {
                Ok(()) => {}
                Err(error) if error.kind == Kind::Unavailable => {
                    last_error = error;
                    continue;
                }
                Err(error) => return Err(error),
            }
            if with_fetch(fetch, move |fetch| fetch.close(&partial)).await? {
                return Ok(());
            }
            last_error = Error::unavailable(format!(
                "node {} sent an invalid chunk list for layer {layer}",
                source.node
            ));
            log::warn!("{last_error}");
        }
        Err(last_error)
    }

    /// Returns a layer's layout. Without one, the layer is written twice.
    async fn request_layout(&self, source: &Contact, layer: Digest, size: u64) -> Vec<u8> {
        let max = list_response_bytes_max(size);
        let request = ImageRequest::Layout(layer);
        let response = self.query_node(source, &request, max, CHUNK_LIST_TIMEOUT);
        response.await.ok().flatten().unwrap_or_default()
    }

    async fn request_chunk_list(
        &self,
        source: &Contact,
        layer: Digest,
        size: u64,
    ) -> Result<Vec<u8>> {
        let max = list_response_bytes_max(size);
        let timeout = CHUNK_LIST_TIMEOUT + Duration::from_secs(size / LIST_BYTES_PER_SECOND);
        let response = self
            .query_node(source, &ImageRequest::Blake3Chunks(layer), max, timeout)
            .await;
        let reason = match response {
            Ok(Some(list)) => return Ok(list),
            Ok(None) => format!("layer {layer} is missing, incomplete or damaged there"),
            Err(error) => error.to_string(),
        };
        let node = source.node.clone();
        let host = self
            .shared
            .engine
            .view(move |view| hostname(view, &node))
            .await;
        Err(Error::unavailable(format!("node {host}: {reason}")))
    }

    /// Sends a progress message to every caller that waits for the fetch `key`.
    fn notify(&self, key: &str, update: &FetchEvent) {
        let waiters = lock(&self.shared.waiters);
        for to in waiters.get(key).into_iter().flatten() {
            let _ = to.try_send(update.clone());
        }
    }

    /// Sends a layer's download progress periodically. Never resolves.
    async fn report_progress(
        &self,
        key: &str,
        layer: Digest,
        total: u64,
        partial: &Partial,
    ) -> Result<()> {
        loop {
            let transfer = Transfer {
                step: Step::Move,
                layer,
                current: partial.kept_bytes(),
                total,
            };
            self.notify(key, &FetchEvent::Progress(transfer));
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    /// Resolves with an error when every caller that waited for the fetch has given up.
    async fn wait_until_abandoned(&self, key: &str) -> Result<()> {
        loop {
            smol::Timer::after(POLL_INTERVAL).await;
            let waiters = lock(&self.shared.waiters);
            let mut waiting = waiters.get(key).into_iter().flatten();
            if waiting.all(Sender::is_closed) {
                return Err(Error::unavailable("the fetch was cancelled"));
            }
        }
    }

    /// Waits until no other fetch has locked `blob`, a layer or an image's config, and locks it.
    async fn lock_blob(&self, blob: Digest) -> BlobGuard<'_> {
        while !lock(&self.shared.locked_blobs).insert(blob) {
            smol::Timer::after(POLL_INTERVAL).await;
        }
        BlobGuard {
            sharing: self,
            digest: blob,
        }
    }
}

struct BlobGuard<'a> {
    sharing: &'a ImageSharing,
    digest: Digest,
}

impl Drop for BlobGuard<'_> {
    fn drop(&mut self) {
        lock(&self.sharing.shared.locked_blobs).remove(&self.digest);
    }
}

/// Returns the limit for a response with the chunk list or the layout of a layer of `size` bytes.
fn list_response_bytes_max(size: u64) -> usize {
    /// The tag of the option and the length of the list. A small layer's list fills its limit.
    const ENVELOPE_BYTES: u64 = 16;
    usize::try_from(chunks_bytes_max(size) + ENVELOPE_BYTES).unwrap_or(DOCUMENT_BYTES_MAX)
}

/// Runs `work` on a blocking thread, because it may wait for the disk.
async fn with_fetch<T: Send + 'static>(
    fetch: &SharedFetch,
    work: impl FnOnce(&mut Fetch) -> skep_images::Result<T> + Send + 'static,
) -> Result<T> {
    let fetch = fetch.clone();
    Ok(skep_base::threads::unblock(move || work(&mut lock(&fetch))).await?)
}
