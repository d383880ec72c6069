//! Fetches images and layers from other nodes.
//!
//! Concurrent requests for the same image share one fetch. The fetch is cancelled when no caller
//! waits for it any more. Partly downloaded layers are kept for the next fetch.

use super::super::Swarm;
use super::protocol::{DOCUMENT_MAX, QUESTION_MAX, Question};
use super::resolve::{ASKED_MAX, NAMED, up};
use super::{Images, lock};
use crate::error::{Error, Kind, Result};
use crate::executor::Came;
use crate::threads::EndsElsewhere;
use skep_control::engine::Contact;
use skep_control::model::{NodeId, PREFETCH_LABEL};
use skep_images::registry::{Step, Transfer};
use skep_images::{
    Digest, Fetch, PART_BYTES, Partial, Platform, Reference, UNPACKED_MAX, chunks_bytes_max,
    listed_bytes,
};
use smol::channel::{Sender, bounded};
use smol::future::or;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Poll interval for cancellation, progress, and layers that another fetch is downloading.
const LOOK: Duration = Duration::from_millis(200);
/// Time after startup in which this node learns about its peers. Until then an image may wrongly
/// appear to be unavailable, so fetches are retried instead of failing the task.
const SETTLING: Duration = Duration::from_secs(20);
/// Delay between retries during `SETTLING`.
const AGAIN: Duration = Duration::from_secs(1);
/// Base timeout for a chunk list, for which the peer reads the whole layer from disk. One second is
/// added per `LIST_BYTES_PER_SECOND` bytes.
const LIST: Duration = Duration::from_secs(60);
const LIST_BYTES_PER_SECOND: u64 = 2 << 20;
/// Assumed layer size, in bytes, when a bundle does not specify it.
const LARGE: u64 = 2 << 30;

/// Timeout for another node to fetch an image. It allows for a large image over a slow link.
pub(super) const BRINGING: Duration = Duration::from_secs(6 * 3600);

/// Maximum number of queued progress messages. Further ones are dropped.
const WORDS_MAX: usize = 4;

/// A fetch that is shared between blocking calls.
type Shared = Arc<Mutex<Fetch>>;

/// The item to fetch from other nodes.
enum Wanted {
    Image(String, Option<Platform>),
    /// A single layer and its size in bytes, if known. Its manifest comes from another source.
    Layer(Digest, Option<u64>),
}

/// A layer to download from peers.
struct Sought {
    layer: Digest,
    /// The size in bytes, or `None` if no manifest specifies it.
    size: Option<u64>,
    /// The size in bytes to assume if `size` is unknown.
    guess: u64,
    /// The download is abandoned if more than this many bytes are missing.
    most: u64,
}

impl Sought {
    fn new(layer: Digest, size: Option<u64>) -> Self {
        Self {
            layer,
            size,
            guess: size.unwrap_or(LARGE),
            most: u64::MAX,
        }
    }
}

impl fmt::Display for Wanted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Image(name, None) => write!(f, "image {name}"),
            Self::Image(name, Some(platform)) => write!(f, "image {name} {platform}"),
            Self::Layer(layer, _) => write!(f, "layer {layer}"),
        }
    }
}

impl Swarm {
    /// Starts or joins a fetch of an image. Progress and the result are sent to `to`.
    pub(in super::super) fn want_image(
        &self,
        name: String,
        platform: Option<Platform>,
        to: Sender<Came>,
    ) {
        self.want(Wanted::Image(name, platform), to);
    }

    fn want(&self, wanted: Wanted, to: Sender<Came>) {
        let key = wanted.to_string();
        {
            let mut awaited = lock(&self.0.images.awaited);
            if let Some(waiting) = awaited.get_mut(&key) {
                waiting.push(to);
                return;
            }
            awaited.insert(key.clone(), vec![to]);
        }
        let swarm = self.clone();
        let fetching = async move {
            let fetched = swarm.fetch_in_time(&key, &wanted);
            let fetched = or(fetched, swarm.0.images.nobody_waits(&key)).await;
            if let Err(error) = &fetched {
                log::info!("{key} does not come from other nodes: {error}");
            }
            let waiting = lock(&swarm.0.images.awaited).remove(&key);
            for to in waiting.into_iter().flatten() {
                // The receiver may have given up.
                let _ = to.force_send(Came::Whole(fetched.clone()));
            }
        };
        crate::threads::spawn(fetching).detach();
    }

    /// Fetches an image and waits for it, passing progress to `hear`.
    ///
    /// # Errors
    /// Fails if no node has the image or the transfer fails.
    pub(in super::super::super) async fn bring_image(
        &self,
        name: &str,
        platform: Option<Platform>,
        hear: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        self.bring_wanted(Wanted::Image(name.to_owned(), platform), hear)
            .await
    }

    /// Fetches one layer that a bundle omits.
    ///
    /// # Errors
    /// Fails if no node has the layer or the transfer fails.
    pub(in super::super::super) async fn bring_layer(
        &self,
        layer: Digest,
        size: Option<u64>,
        hear: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        self.bring_wanted(Wanted::Layer(layer, size), hear).await
    }

    async fn bring_wanted(
        &self,
        wanted: Wanted,
        mut hear: impl FnMut(Transfer) + Send,
    ) -> Result<()> {
        let (to, came) = bounded(WORDS_MAX);
        self.want(wanted, to);
        loop {
            match came.recv().await {
                Ok(Came::Whole(fetched)) => return fetched,
                Ok(Came::Moves(at)) => hear(at),
                Ok(Came::Says(_)) => {}
                Err(_) => return Err(Error::unavailable("the agent stops")),
            }
        }
    }

    /// Fetches an image before a task needs it. Like a task's image, it may later be garbage
    /// collected, unless a user had already pulled or loaded it here.
    ///
    /// # Errors
    /// Fails if the fetch or the image store fails.
    pub(super) async fn prefetch_image(&self, name: &str) -> Result<()> {
        let (store, wanted) = (self.0.images.store.clone(), name.to_owned());
        let was_brought = crate::threads::unblock(move || {
            let image = store.resolve(&wanted, None);
            image.is_ok_and(|image| store.was_brought(&image.target.digest))
        });
        let was_brought = was_brought.await;
        self.bring_image(name, None, |_| {}).await?;
        if was_brought {
            return Ok(());
        }
        let (store, wanted) = (self.0.images.store.clone(), name.to_owned());
        let noted = crate::threads::unblock(move || {
            let image = store.resolve(&wanted, None)?;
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
    pub(in super::super::super) async fn send_image(&self, to: &Contact, name: &str) -> Result<()> {
        let is_here = {
            let to = to.node.clone();
            self.0
                .spine
                .view(move |view| view.node_id() == Some(&to))
                .await
        };
        if is_here {
            return self.prefetch_image(name).await;
        }
        let _grant = self.0.images.grant(&to.node, name);
        let question = Question::Bring(name.to_owned());
        let asked = self.ask_one::<String>(to, &question, QUESTION_MAX, BRINGING);
        match asked.await {
            Ok(None) => Ok(()),
            Ok(Some(why)) => Err(Error::unavailable(why)),
            Err(error) => Err(Error::unavailable(error.to_string())),
        }
    }

    async fn fetch_in_time(&self, key: &str, wanted: &Wanted) -> Result<()> {
        loop {
            let fetched = match wanted {
                Wanted::Image(name, platform) => {
                    self.fetch_image(key, name, platform.clone()).await
                }
                Wanted::Layer(layer, size) => self.fetch_alone(key, *layer, *size).await,
            };
            let is_absent = |e: &Error| matches!(e.kind, Kind::NotFound | Kind::Unavailable);
            if !fetched.as_ref().is_err_and(is_absent) {
                return fetched;
            }
            if let Wanted::Image(name, _) = wanted
                && self.is_refused(name).await
            {
                return Err(Error::not_found(format!(
                    "No such image: {name}: other nodes give a worker only what its tasks run; \
                     send it here with \"skep image prefetch\", or give this node the label \
                     {PREFETCH_LABEL}=true"
                )));
            }
            if self.0.images.since.elapsed() >= SETTLING || self.is_alone().await {
                return fetched;
            }
            smol::Timer::after(AGAIN).await;
        }
    }

    /// Returns whether this is the only known node. A worker is never alone: it has a manager.
    async fn is_alone(&self) -> bool {
        let alone = self.0.spine.view(|view| {
            let is_only_manager = view.is_manager() && view.state().nodes().nth(1).is_none();
            !view.is_member() || is_only_manager
        });
        alone.await
    }

    async fn fetch_image(&self, key: &str, name: &str, platform: Option<Platform>) -> Result<()> {
        let reference: Reference = name.parse()?;
        let target = match reference.digest {
            Some(digest) => digest,
            None => self.find_name(name).await?.descriptor.digest,
        };
        let store = self.0.images.store.clone();
        let named = reference.tagged();
        let familiar = named.familiar();
        let called = Some(named.clone());
        let fetch = crate::threads::unblock(move || store.fetch(target, called, platform)).await;
        let shared: Shared = Arc::new(Mutex::new(fetch));
        // Declared first, so that this reference is dropped last.
        let _last = EndsElsewhere::new(shared.clone());
        let fetch = shared;
        let sources = self.fetch_documents(&fetch, target, &familiar).await?;
        let layers = with(&fetch, Fetch::layers).await?;
        let _coming = self.0.images.expect(target, name, lock(&fetch).blobs());
        let bytes: u64 = layers.iter().map(|(_, size)| size).sum();
        let says = format!(
            "fetching {familiar}: {:.1} MB in {} layers from other nodes",
            bytes as f64 / 1e6,
            layers.len()
        );
        log::info!("{says}");
        self.0.images.tell(key, &Came::Says(says));
        for (layer, size) in layers {
            let came = self.fetch_either(key, &fetch, layer, size, &sources);
            let layer = came.await?;
            let at = Transfer {
                step: Step::Moved,
                layer,
                current: size,
                total: size,
            };
            self.0.images.tell(key, &Came::Moves(at));
        }
        let is_cached = self.is_cached(&sources, target, &named).await;
        with(&fetch, |fetch| fetch.finish(&mut |_| {})).await?;
        if is_cached {
            let store = self.0.images.store.clone();
            crate::threads::unblock(move || store.note_registry(&target, &named)).await?;
        }
        log::info!("image {familiar} came from other nodes");
        Ok(())
    }

    /// Fetches a layer without a manifest. Nodes do not advertise single layers, so every live node
    /// is a candidate, up to `ASKED_MAX`.
    async fn fetch_alone(&self, key: &str, layer: Digest, size: Option<u64>) -> Result<()> {
        let mut others = self.0.spine.view(up).await;
        others.truncate(ASKED_MAX);
        if others.is_empty() {
            return Err(Error::not_found("no other node is in reach"));
        }
        let store = self.0.images.store.clone();
        let fetch = crate::threads::unblock(move || store.fetch(layer, None, None)).await;
        let shared: Shared = Arc::new(Mutex::new(fetch));
        // Declared first, so that this reference is dropped last.
        let _last = EndsElsewhere::new(shared.clone());
        let fetch = shared;
        // Without a grant, peers still serve layers that this node's tasks use.
        let grant = self.ask_grant(layer).await;
        let sought = Sought::new(layer, size);
        let fetched = self.fetch_layer(key, &fetch, &sought, &others).await;
        fetched.map_err(|error| match (error.kind, &grant) {
            (Kind::Unavailable, Err(why)) => Error::not_found(format!(
                "other nodes give a worker only what its tasks run, and the leader grants no \
                 more: {why}"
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
        fetch: &Shared,
        target: Digest,
        name: &str,
    ) -> Result<Vec<Contact>> {
        let mut sources: Vec<Contact> = Vec::new();
        let mut liars: Vec<NodeId> = Vec::new();
        let mut shown = 0;
        loop {
            let next = with(fetch, Fetch::next_document).await?;
            let here = lock(fetch).documents().to_vec();
            self.show_documents(here.get(shown..).unwrap_or_default())
                .await;
            shown = here.len();
            let Some(digest) = next else { break };
            let (mut named, mut others) = self.holders(digest).await;
            named.retain(|node| !sources.contains(node));
            sources.extend(named);
            for nodes in [&mut sources, &mut others] {
                nodes.retain(|node| !liars.contains(&node.node));
            }
            let question = Question::Document(digest);
            let given = self.ask_all::<Vec<u8>>(&sources, &question, 1, NAMED);
            let mut given = given.await;
            if given.is_empty() {
                given = self.ask_all(&others, &question, 1, NAMED).await;
            }
            let Some((from, document)) = given.pop() else {
                let asked = sources.len() + others.len();
                return Err(Error::not_found(format!(
                    "No such image: {name}: none of {asked} other nodes gives {digest}"
                )));
            };
            let kept = with(fetch, move |fetch| fetch.keep_document(digest, &document)).await;
            match kept {
                // A node that has one document usually has the rest.
                Ok(()) => sources.extend(others.into_iter().find(|node| node.node == from)),
                Err(error) if error.kind == Kind::Invalid => {
                    log::warn!("node {from} sent an invalid document for {digest}: {error}");
                    liars.push(from);
                }
                Err(error) => return Err(error),
            }
        }
        // A node that served a document may still be downloading the layers, and a node that has
        // them may not have advertised that yet.
        let (named, mut others) = self.holders(target).await;
        others.truncate(if named.is_empty() { ASKED_MAX } else { 0 });
        // A node that has only the unpacked layers advertises the image ID. It may be the last
        // source.
        let id = with(fetch, Fetch::id).await?;
        let (unpacked, _) = self.holders(id).await;
        for node in named.into_iter().chain(unpacked).chain(others) {
            if !sources.contains(&node) && !liars.contains(&node.node) {
                sources.push(node);
            }
        }
        Ok(sources)
    }

    /// Fetches a layer, compressed or uncompressed. Uses the uncompressed form if reusing local
    /// data makes it the smaller download, or if no node serves the compressed blob. Returns the
    /// digest of the form that was fetched.
    async fn fetch_either(
        &self,
        key: &str,
        fetch: &Shared,
        layer: Digest,
        size: u64,
        sources: &[Contact],
    ) -> Result<Digest> {
        let mut content = with(fetch, move |fetch| Ok(fetch.content(&layer, &[]))).await?;
        if let Some((digest, 0)) = content
            && size > PART_BYTES
        {
            // No older version of the layer is here, but another image may share much of it.
            let question = Question::Sample(digest);
            let told = self.ask_all::<Vec<u8>>(sources, &question, 1, NAMED);
            if let Some((_, sample)) = told.await.pop() {
                content = with(fetch, move |fetch| Ok(fetch.content(&layer, &sample))).await?;
            }
        }
        let sought = |digest: Digest, most: u64| Sought {
            guess: size.saturating_mul(UNPACKED_MAX),
            most,
            ..Sought::new(digest, None)
        };
        if let Some((digest, fewer)) = content {
            // Even with no sources, this succeeds if another fetch is downloading it.
            let asked: &[Contact] = match fewer {
                0 => &[],
                _ => sources,
            };
            let few = sought(digest, fewer);
            match self.fetch_layer(key, fetch, &few, asked).await {
                Ok(()) => return Ok(digest),
                // Nodes of older versions do not serve uncompressed layers.
                Err(error) => {
                    log::debug!("falling back to the compressed form of layer {layer}: {error}")
                }
            }
        }
        let packed = Sought::new(layer, Some(size));
        let fetched = self.fetch_layer(key, fetch, &packed, sources).await;
        match (fetched, content) {
            (Err(error), Some((digest, _))) if error.kind == Kind::Unavailable => {
                let all = sought(digest, u64::MAX);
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
        fetch: &Shared,
        sought: &Sought,
        sources: &[Contact],
    ) -> Result<()> {
        let layer = sought.layer;
        let _busy = self.0.images.turn_at(layer).await;
        if self.0.images.store.missing(&[layer]).is_empty() {
            return Ok(());
        }
        let mut why = Error::unavailable(format!("layer {layer} is not available from any node"));
        for source in sources {
            let asked = self.ask_list(source, layer, sought.guess);
            let list = match asked.await {
                Ok(list) => list,
                Err(error) => {
                    why = error;
                    continue;
                }
            };
            let size = sought.size.unwrap_or_else(|| listed_bytes(&list));
            let opened = with(fetch, move |fetch| fetch.open(layer, size, &list)).await;
            let partial: Arc<Partial> = match opened {
                Ok(partial) => partial,
                Err(error) if error.kind == Kind::Invalid => {
                    why = error.within(format!("node {}", source.node));
                    log::warn!("{why}");
                    continue;
                }
                Err(error) => return Err(error),
            };
            let lack = size.saturating_sub(partial.kept_bytes());
            if lack > sought.most {
                with(fetch, move |fetch| fetch.forget(&partial)).await?;
                let message = format!("too much of layer {layer} is missing locally: {lack} bytes");
                return Err(Error::unavailable(message));
            }
            // Put the list's source first: it has the layer, and only some nodes are contacted.
            let others = sources.iter().filter(|other| *other != source);
            let nodes = [source].into_iter().chain(others);
            let nodes: Vec<NodeId> = nodes.map(|node| node.node.clone()).collect();
            let taken = self.take_layer(layer, partial.clone(), &nodes);
            let told = self.0.images.tell_moves(key, layer, size, &partial);
            match or(taken, told).await {
                Ok(()) => {}
                Err(error) if error.kind == Kind::Unavailable => {
                    why = error;
                    continue;
                }
                Err(error) => return Err(error),
            }
            if with(fetch, move |fetch| fetch.close(&partial)).await? {
                return Ok(());
            }
            why = Error::unavailable(format!(
                "node {} sent an invalid chunk list for layer {layer}",
                source.node
            ));
            log::warn!("{why}");
        }
        Err(why)
    }

    async fn ask_list(&self, source: &Contact, layer: Digest, size: u64) -> Result<Vec<u8>> {
        let max = usize::try_from(chunks_bytes_max(size)).unwrap_or(DOCUMENT_MAX);
        let patience = LIST + Duration::from_secs(size / LIST_BYTES_PER_SECOND);
        let asked = self
            .ask_one(source, &Question::Chunks(layer), max, patience)
            .await;
        let place = format!("node {}", source.node);
        let asked = asked.map_err(|e| Error::unavailable(format!("{place}: {e}")))?;
        asked.ok_or_else(|| {
            Error::unavailable(format!("no intact copy of layer {layer} on {place}"))
        })
    }
}

impl Images {
    /// Sends a progress message to every caller that waits for the fetch `key`.
    fn tell(&self, key: &str, came: &Came) {
        let awaited = lock(&self.awaited);
        for to in awaited.get(key).into_iter().flatten() {
            let _ = to.try_send(came.clone());
        }
    }

    /// Sends a layer's download progress periodically. Never resolves.
    async fn tell_moves(
        &self,
        key: &str,
        layer: Digest,
        total: u64,
        partial: &Partial,
    ) -> Result<()> {
        loop {
            let at = Transfer {
                step: Step::Move,
                layer,
                current: partial.kept_bytes(),
                total,
            };
            self.tell(key, &Came::Moves(at));
            smol::Timer::after(LOOK).await;
        }
    }

    /// Resolves with an error when every caller that waited for the fetch has given up.
    async fn nobody_waits(&self, key: &str) -> Result<()> {
        loop {
            smol::Timer::after(LOOK).await;
            let awaited = lock(&self.awaited);
            let mut waiting = awaited.get(key).into_iter().flatten();
            if waiting.all(Sender::is_closed) {
                return Err(Error::unavailable("nobody waits for it any more"));
            }
        }
    }

    /// Waits until no other fetch is downloading `layer`, and locks it.
    async fn turn_at(&self, layer: Digest) -> Busy<'_> {
        while !lock(&self.busy).insert(layer) {
            smol::Timer::after(LOOK).await;
        }
        Busy(self, layer)
    }
}

struct Busy<'a>(&'a Images, Digest);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        lock(&self.0.busy).remove(&self.1);
    }
}

/// Runs `work` on a blocking thread, because it may wait for the disk.
async fn with<T: Send + 'static>(
    fetch: &Shared,
    work: impl FnOnce(&mut Fetch) -> skep_images::Result<T> + Send + 'static,
) -> Result<T> {
    let fetch = fetch.clone();
    Ok(crate::threads::unblock(move || work(&mut lock(&fetch))).await?)
}
