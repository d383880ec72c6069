//! Keeps each needed image on several nodes: the leader sends the orders that
//! `skep_control::distribution::copies` plans, and the nodes carry them out.

use super::ImageSharing;
use super::authorization::authorization_name;
use super::fetch::FETCH_TIMEOUT;
use super::protocol::{ImageRequest, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT};
use skep_base::clock::monotonic;
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_base::reactor::Timer;
use skep_base::threads::{spawn, unblock};
use skep_control::distribution::copies::{Keepers, Order, Outcome, Status};
use skep_control::distribution::needs::needed_images;
use skep_control::engine::View;
use skep_images::{Digest, Platform, Reference, unpacked};
use skep_model::{NodeId, WorkerAccess};
use skep_types::image_copies::ImageCopies;
use smol::channel::bounded;
use smol::future::or;
use std::time::{Duration, Instant};

/// Interval between plans in an idle swarm. Nodes gossip their images as often.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between plans after the state has changed. New tasks start first.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// How long that interval applies. A node that has joined comes up a little later.
const BUSY_PERIOD: Duration = Duration::from_secs(5);
/// Outcomes that arrive within this time share one plan.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// A copy of an image that a node should have.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub(super) struct CopyRequest {
    image: Digest,
    architecture: String,
    /// The reference to fetch if the node lacks the image. It has a tag only if the tag means this
    /// image in the swarm.
    fetch: Option<String>,
}

impl ImageSharing {
    /// Runs `work` on the table of copies. Returns `None` unless this node is the leader.
    pub(super) async fn with_keepers<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Keepers, View<'_>, WorkerAccess) -> T + Send + 'static,
    ) -> Option<T> {
        let sharing = self.clone();
        let access = self.worker_access().await;
        let read = self.shared.engine.view(move |view| {
            let mut slot = lock(&sharing.shared.keepers);
            let term = view.log_position().term;
            slot.take_if(|(known, _)| *known != term || !view.is_leader());
            let new = || (term, Keepers::new(authorization_name, gossip_prefixes));
            view.is_leader()
                .then(|| work(&mut slot.get_or_insert_with(new).1, view, access))
        });
        read.await
    }

    /// Runs `read` on the copies of the needed images, which only the leader knows.
    pub(crate) fn read_copies(&self, view: View<'_>, read: impl FnOnce(&[Status<'_>])) {
        let mut slot = lock(&self.shared.keepers);
        let keepers = slot.as_mut().filter(|_| view.is_leader());
        read(&keepers.map(|(_, it)| it.statuses(view)).unwrap_or_default());
    }

    /// Maintains the copies whenever this node is the leader. Never returns.
    pub(super) async fn maintain_copies(self) {
        loop {
            self.shared
                .engine
                .wait_for(|view| view.is_leader().then_some(()))
                .await;
            self.send_orders().await;
        }
    }

    /// Returns when this node is no longer the leader.
    async fn send_orders(&self) -> Option<()> {
        let (wake, woken) = bounded(1);
        let mut running = Vec::new();
        let mut changed_at = Instant::now();
        loop {
            let plan = self.with_keepers(|keepers, view, access| {
                (
                    keepers.plan(monotonic(), view, access),
                    view.state().version(),
                )
            });
            let (orders, version) = plan.await?;
            if let Some((_, keepers)) = &*lock(&self.shared.keepers) {
                running.retain(|(order, _)| keepers.awaits(order));
            }
            for order in orders {
                let sharing = self.clone();
                let wake = wake.clone();
                let key = order.clone();
                let task = spawn(async move {
                    let outcome = sharing.send_order(&order).await.unwrap_or_else(to_outcome);
                    log::debug!(
                        "copy of {} on node {}: {outcome:?}",
                        order.reference,
                        order.node
                    );
                    if let Some((_, keepers)) = &mut *lock(&sharing.shared.keepers) {
                        keepers.on_outcome(monotonic(), &order, outcome);
                    }
                    let _ = wake.try_send(());
                });
                running.push((key, task));
            }
            let tick = Timer::next_tick(if changed_at.elapsed() < BUSY_PERIOD {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            });
            let answered = async {
                let _ = woken.recv().await;
                smol::Timer::after(BATCH_DELAY).await;
            };
            let changed = async {
                let has_changed = move |view: View<'_>| view.state().version() != version;
                self.shared
                    .engine
                    .wait_for(move |view| has_changed(view).then_some(()))
                    .await;
                changed_at = Instant::now();
                smol::Timer::after(BUSY_INTERVAL).await;
            };
            or(tick, or(answered, changed)).await;
        }
    }

    async fn send_order(&self, order: &Order) -> Result<Outcome> {
        let (reference, image) = self.pin(&order.reference).await?;
        let mut request = CopyRequest {
            image,
            architecture: order.architecture.clone(),
            fetch: None,
        };
        let outcome = self.request_copy(&order.node, request.clone()).await?;
        if outcome != Outcome::Lacking || !order.may_fetch {
            return Ok(outcome);
        }
        let _grant = self.grant(&order.node, &image.to_string());
        request.fetch = Some(self.name_of_copy(reference, image, order.is_current).await);
        self.request_copy(&order.node, request).await
    }

    /// Parses a service's image, and finds its digest.
    async fn pin(&self, name: &str) -> Result<(Reference, Digest)> {
        let has_id = name.parse::<Digest>().is_ok();
        let reference = name.parse::<Reference>()?.tagged();
        let digest = match reference.digest {
            Some(digest) => digest,
            None => self.resolve_image_name(name).await?.descriptor.digest,
        };
        let tag = reference.tag.clone().filter(|_| !has_id);
        Ok((Reference { tag, ..reference }, digest))
    }

    async fn name_of_copy(
        &self,
        mut reference: Reference,
        image: Digest,
        is_current: bool,
    ) -> String {
        reference.digest = None;
        if reference.tag.is_some() {
            // A registry's tag follows the services, as it does when a task fetches the image.
            let tagged = self.resolve_image_name(&reference.to_string()).await;
            if !tagged.is_ok_and(|it| it.descriptor.digest == image || (it.is_cached && is_current))
            {
                reference.tag = None;
            }
        }
        format!("{reference}@{image}")
    }

    async fn request_copy(&self, node: &NodeId, request: CopyRequest) -> Result<Outcome> {
        let node = node.clone();
        let found = self
            .shared
            .engine
            .view(move |view| (view.node_id() == Some(&node), view.contact(&node)));
        let contact = match found.await {
            (true, _) => return Ok(self.keep_copy(request).await),
            (false, Some(contact)) => contact,
            (false, None) => return Err(Error::unavailable("its address is not known")),
        };
        let timeout = request
            .fetch
            .as_ref()
            .map_or(RESPONSE_TIMEOUT, |_| FETCH_TIMEOUT);
        let keep = ImageRequest::Keep(request);
        let response = self.query_node(&contact, &keep, REQUEST_BYTES_MAX, timeout);
        Ok(response.await?.unwrap_or(Outcome::Lacking))
    }

    /// Carries out the leader's order on this node.
    pub(super) async fn keep_copy(&self, request: CopyRequest) -> Outcome {
        let image = request.image;
        let host = Platform::host();
        let platform = Platform {
            architecture: request.architecture,
            variant: String::new(),
            ..host.clone()
        };
        let platform = platform.normalised();
        let has_copy = || {
            let store = self.shared.store.clone();
            let platform = platform.clone();
            unblock(move || store.has_copy(&image, &platform))
        };
        if request.fetch.is_some() {
            self.wait_for_fetches_of(image).await;
        }
        let name = match (has_copy().await, request.fetch) {
            (true, _) => return Outcome::Held,
            (false, None) => return Outcome::Lacking,
            (false, Some(name)) => name,
        };
        if platform != host && host.rank(&platform).is_some() {
            // Otherwise this node's tasks would settle for the 32-bit variant.
            let _ = self.download_copy(&name, image, host).await;
        }
        match self.download_copy(&name, image, platform.clone()).await {
            Ok(()) if has_copy().await => Outcome::Held,
            Ok(()) => Outcome::Failed("its copy is damaged".into()),
            Err(error) => to_outcome(error),
        }
    }

    /// Makes this node hold a copy of a service's image. Returns its digest.
    ///
    /// # Errors
    /// `NotFound` if no node that is up has it.
    pub(crate) async fn gather_image(&self, name: &str, architecture: &str) -> Result<Digest> {
        let (reference, image) = self.pin(name).await?;
        let request = CopyRequest {
            image,
            architecture: architecture.to_owned(),
            fetch: Some(self.name_of_copy(reference.clone(), image, false).await),
        };
        match self.keep_copy(request).await {
            Outcome::Held => {
                // A backup has this node's tags. If one meant the image from before an update, the
                // first deploy to a restored fleet would return to that.
                let load = self.latest_load_behind(&reference).await;
                if load.is_some_and(|load| load.is_update) {
                    self.settle_tag(&reference, image).await?;
                }
                Ok(image)
            }
            Outcome::Failed(error) => Err(Error::unavailable(error)),
            _ => Err(Error::not_found("no node that is up has it")),
        }
    }

    /// Lists the needed images. Only the leader knows their copies.
    pub(crate) async fn image_copies(&self) -> Vec<ImageCopies> {
        let known = self.with_keepers(|keepers, view, _| {
            let statuses = keepers.statuses(view).into_iter();
            let rows = statuses.map(|it| ImageCopies {
                nodes: it.holders.iter().map(|node| hostname(view, node)).collect(),
                is_pending: it.is_pending,
                error: it
                    .failure
                    .map(|(node, error)| format!("{}: {error}", hostname(view, node))),
                ..copies_of(it.image, it.architecture)
            });
            rows.collect()
        });
        if let Some(rows) = known.await {
            return rows;
        }
        let images = self
            .shared
            .engine
            .view(|view| needed_images(view, authorization_name))
            .await;
        let rows = images
            .values()
            .flat_map(|image| image.architectures.iter().map(|it| copies_of(image, it)));
        rows.collect()
    }
}

/// Returns a node's hostname, or its ID if it has left.
pub(super) fn hostname(view: View<'_>, node: &NodeId) -> String {
    let found = view.state().node(node);
    let stored = found.map(|found| found.description.hostname.clone());
    // A worker knows other nodes only from gossip.
    let gossiped = || Some(view.said_by(node)?.description().hostname);
    let name = stored.or_else(gossiped).filter(|name| !name.is_empty());
    name.unwrap_or_else(|| node.to_string())
}

fn to_outcome(error: Error) -> Outcome {
    match error.kind {
        Kind::NotFound => Outcome::NoSource,
        _ => Outcome::Failed(error.message),
    }
}

fn gossip_prefixes(name: &str) -> Vec<u64> {
    let digest = name.parse::<Digest>();
    digest.map_or_else(|_| Vec::new(), |it| vec![it.start(), unpacked(&it).start()])
}

/// Describes a needed image, before its copies are known.
fn copies_of(
    image: &skep_control::distribution::needs::NeededImage,
    architecture: &str,
) -> ImageCopies {
    ImageCopies {
        image: image.reference.clone(),
        architecture: architecture.to_owned(),
        service: image.service.clone(),
        is_current: image.is_current,
        ..ImageCopies::default()
    }
}
