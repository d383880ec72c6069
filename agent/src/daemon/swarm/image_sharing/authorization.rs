//! Decides which worker may download which image. A node that has an image checks with the managers
//! before it serves any of it, and caches an approval for a limited time.
//!
//! A manager approves an image if a task assigned to that worker uses it, or if the manager is
//! currently prefetching it to that worker. It approves all images if the worker has the label
//! `skep.prefetch=true`. A worker with full access to the swarm is also granted the base layers of
//! a bundle deployed through its socket, since it could create a service from them anyway.
//!
//! The serving node may have a layer or a platform variant under a different digest than the
//! service specifies. A worker therefore sends the leader each document that it receives. The
//! digests in them prove what belongs to the image.
//!
//! **Invariant:** a worker's claims about itself are never trusted. While no manager responds,
//! workers are served anyway so that they can recover, unless worker access is restricted or the
//! serving node runs with `--no-worker-requests`.

use super::fetch::FETCH_TIMEOUT;
use super::protocol::{
    ImageRequest, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT, read_message, with_timeout, write_message,
};
use super::resolve::live_managers;
use super::{ImageTransfers, lock};
use crate::daemon::engine_loop::monotonic;
use crate::daemon::swarm::Swarm;
use skep_control::engine::{Contact, View};
use skep_control::model::{Millis, NodeId, NodeRole, WorkerAccess};
use skep_control::wire::{Peer, StreamKind};
use skep_images::{Digest, Reference, named_in};
use skep_transport::Stream;
use smol::io::AsyncReadExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Timeout for the leader's response, and again for the other managers'. Both together are shorter
/// than the requester's timeout for a document.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an approval is cached, in milliseconds.
const APPROVAL_TTL_MS: u64 = 300_000;
/// How long access is allowed when no manager responded, in milliseconds. It is cached because each
/// check costs the full timeout.
const UNVERIFIED_TTL_MS: u64 = 30_000;
/// Maximum number of cached approvals. The cache is cleared when it is full.
const APPROVALS_MAX: usize = 4096;
/// Maximum number of documents that a manager records, at three or four per image. The map is
/// cleared when it is full.
const DOCUMENTS_MAX: usize = 512;
/// Maximum number of names per request. A layer can belong to any number of images.
const NAMES_PER_REQUEST: usize = 64;

/// This node's image authorization state. A name is a digest or a fully qualified tag.
#[derive(Default)]
pub(super) struct Authorizations {
    /// Grants issued by this manager. Each is valid while its [`Grant`] is held.
    grants: BTreeMap<(NodeId, String), Weak<()>>,
    /// The digests listed in each document that workers sent to this manager, keyed by the
    /// document's digest.
    references: BTreeMap<String, Vec<Digest>>,
    /// Cached approvals and their expiry times.
    approvals: BTreeMap<(NodeId, String), Millis>,
    /// Images being downloaded. Their layers can be served before the store links them to an image.
    incoming: Vec<Weak<IncomingImage>>,
}

/// While it is held, a node may download an image or blob that none of its tasks uses.
pub(super) type Grant = Arc<()>;

/// An image that this node is downloading.
pub(super) struct IncomingImage {
    names: [String; 2],
    blobs: BTreeSet<Digest>,
}

impl Authorizations {
    /// Drops released grants, expired approvals and finished downloads.
    pub(super) fn prune(&mut self, now: Millis) {
        self.grants.retain(|_, grant| grant.strong_count() > 0);
        self.approvals.retain(|_, expiry| *expiry > now);
        self.incoming.retain(|image| image.strong_count() > 0);
    }

    /// Returns the names that `node` may download: its tasks' images (`task_images`), its grants, and
    /// everything that these reference.
    fn allowed_names(&self, node: &NodeId, mut task_images: Vec<String>) -> BTreeSet<String> {
        let granted = self.grants.range((node.clone(), String::new())..);
        let granted = granted.take_while(|((to, _), _)| to == node);
        let held = granted.filter(|(_, grant)| grant.strong_count() > 0);
        task_images.extend(held.map(|((_, name), _)| name.clone()));
        let mut all = BTreeSet::new();
        while let Some(name) = task_images.pop() {
            let named = self.references.get(&name).filter(|_| !all.contains(&name));
            task_images.extend(named.into_iter().flatten().map(Digest::to_string));
            all.insert(name);
        }
        all
    }

    /// Returns the expiry time of an unexpired cached approval of `name` for `node`.
    fn cached_approval(&self, now: Millis, node: &NodeId, name: &str) -> Option<Millis> {
        let expiry = self.approvals.get(&(node.clone(), name.to_owned()));
        expiry.copied().filter(|expiry| *expiry > now)
    }

    fn cache_approval(&mut self, node: &NodeId, name: String, expiry: Millis) {
        if self.approvals.len() >= APPROVALS_MAX {
            self.approvals.clear();
        }
        self.approvals.insert((node.clone(), name), expiry);
    }
}

impl ImageTransfers {
    /// Allows `node` to download `name`, which is an image reference or a blob digest.
    pub(super) fn grant(&self, node: &NodeId, name: &str) -> Grant {
        let mut state = lock(&self.authorizations);
        let slot = state.grants.entry((node.clone(), authorization_name(name)));
        let slot = slot.or_default();
        let grant = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&grant);
        grant
    }

    /// Records that `blobs` belong to the given image, for as long as the result is held.
    pub(super) fn register_incoming(
        &self,
        target: Digest,
        name: &str,
        blobs: BTreeSet<Digest>,
    ) -> Arc<IncomingImage> {
        let names = [target.to_string(), authorization_name(name)];
        let image = Arc::new(IncomingImage { names, blobs });
        lock(&self.authorizations)
            .incoming
            .push(Arc::downgrade(&image));
        image
    }

    /// Returns the names of the stored or downloading images that contain `blob`, plus its own
    /// digest if it can be served. The result is empty if this node knows nothing of the blob.
    async fn names_with(&self, blob: Digest) -> Vec<String> {
        let store = self.store.clone();
        let lookup = move || store.offer(&blob).map(|_| store.names_with(&blob));
        let stored = skep_base::threads::unblock(lookup).await;
        let state = lock(&self.authorizations);
        let incoming = state.incoming.iter().filter_map(Weak::upgrade);
        let incoming = incoming.filter(|image| image.blobs.contains(&blob));
        let mut names: Vec<String> = incoming.flat_map(|image| image.names.clone()).collect();
        if let Some(stored) = stored {
            names.extend(stored);
            names.push(blob.to_string());
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl Swarm {
    /// Returns whether a peer may download a document or layer, or metadata about it.
    pub(super) async fn may_download(&self, to: &Peer, blob: Digest) -> bool {
        let (images, node) = (&self.0.images, &to.node);
        let cached =
            |name: &String| lock(&images.authorizations).cached_approval(monotonic(), node, name);
        if to.role == NodeRole::Manager || cached(&blob.to_string()).is_some() {
            return true;
        }
        let names = images.names_with(blob).await;
        let expiry = match names.iter().find_map(cached) {
            Some(expiry) => expiry,
            None => match self.authorize(node, &names).await {
                Some(allowed) if !allowed.is_empty() => {
                    let (mut state, expiry) = (
                        lock(&images.authorizations),
                        monotonic().plus(APPROVAL_TTL_MS),
                    );
                    for name in allowed {
                        state.cache_approval(node, name, expiry);
                    }
                    expiry
                }
                None if self.worker_access().await == WorkerAccess::Full => {
                    monotonic().plus(UNVERIFIED_TTL_MS)
                }
                _ => {
                    log::debug!("denied {blob} to node {node}: no manager authorized it");
                    return false;
                }
            },
        };
        lock(&images.authorizations).cache_approval(node, blob.to_string(), expiry);
        true
    }

    /// Returns whether this node is a worker and the managers deny it access to `image`.
    pub(super) async fn is_image_denied(&self, image: &str) -> bool {
        let worker = self.0.engine.view(|view| {
            let own = view.node_id().cloned();
            own.filter(|_| !view.is_manager())
        });
        let Some(own) = worker.await else {
            return false;
        };
        let allowed = self.authorize(&own, &[authorization_name(image)]).await;
        allowed.is_some_and(|allowed| allowed.is_empty())
    }

    /// Returns a non-empty subset of `names` if `node` may download any of them. Returns `None` if
    /// no manager responds.
    async fn authorize(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        for names in names.chunks(NAMES_PER_REQUEST) {
            let allowed = self.query_authorization(node, names).await?;
            if !allowed.is_empty() {
                return Some(allowed);
            }
        }
        Some(Vec::new())
    }

    /// Queries the managers until one approves. One denial is not final: that manager's state may
    /// be stale, and a grant is known only to the manager that issued it.
    async fn query_authorization(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        let mut allowed = self.authorize_locally(node, names.to_vec()).await;
        let managers = self.0.engine.view(live_managers).await;
        let request = ImageRequest::Authorize {
            node: node.clone(),
            names: names.to_vec(),
        };
        // The leader is queried first, and is usually the only one queried.
        let (first, others) = managers.split_at(managers.len().min(1));
        for batch in [first, others] {
            if allowed.as_ref().is_some_and(|names| !names.is_empty()) {
                break;
            }
            let tasks = batch.iter().cloned().map(|manager| {
                let (swarm, request) = (self.clone(), request.clone());
                skep_base::threads::spawn(async move {
                    let query =
                        swarm.query_node(&manager, &request, REQUEST_BYTES_MAX, QUERY_TIMEOUT);
                    // This outer timeout also covers connecting.
                    with_timeout::<Option<Vec<String>>>(QUERY_TIMEOUT, query).await
                })
            });
            for query in tasks.collect::<Vec<_>>() {
                if let Ok(Some(names)) = query.await {
                    allowed.get_or_insert_default().extend(names);
                }
            }
        }
        allowed
    }

    /// Returns those of `names` that `node` may download according to this manager, or `None` if
    /// this node is not a manager.
    pub(super) async fn authorize_locally(
        &self,
        node: &NodeId,
        mut names: Vec<String>,
    ) -> Option<Vec<String>> {
        let node_id = node.clone();
        let query = self.0.engine.view(move |view| {
            let task_images: BTreeSet<&str> = view.images_on(&node_id).collect();
            let task_images: Vec<String> =
                task_images.into_iter().map(authorization_name).collect();
            view.is_manager()
                .then(|| (view.may_prefetch(&node_id), task_images))
        });
        let (may_prefetch, task_images) = query.await?;
        let allowed = lock(&self.0.images.authorizations).allowed_names(node, task_images);
        names.retain(|name| may_prefetch || allowed.contains(name));
        Some(names)
    }

    /// On a worker, sends the leader the given documents, each of which is referenced by the
    /// previous one. If that fails, the worker can still download from nodes that have the image
    /// under the same digest.
    pub(super) async fn report_documents(&self, documents: &[Digest]) {
        let Some(leader) = self.leader_if_worker().await else {
            return;
        };
        for &digest in documents {
            let store = self.0.images.store.clone();
            let document = skep_base::threads::unblock(move || store.document(&digest)).await;
            let request = ImageRequest::ReportDocument(document.unwrap_or_default());
            let sent = self.query_node::<()>(&leader, &request, REQUEST_BYTES_MAX, QUERY_TIMEOUT);
            if let Err(error) = with_timeout(QUERY_TIMEOUT, sent).await {
                return log::debug!("failed to send manifest {digest} to the leader: {error}");
            }
        }
    }

    /// Records the digests listed in a manifest or index that a worker sent, provided that the
    /// worker is authorized for that document.
    pub(super) async fn record_document(&self, from: &NodeId, document: &[u8]) {
        let digest = Digest::of(document).to_string();
        if self.may_resolve(from, &digest).await {
            let references = &mut lock(&self.0.images.authorizations).references;
            if references.len() >= DOCUMENTS_MAX {
                references.clear();
            }
            references
                .entry(digest)
                .or_insert_with(|| named_in(document));
        }
    }

    /// Returns the leader if this node is a worker.
    async fn leader_if_worker(&self) -> Option<Contact> {
        let leader = |view: View<'_>| view.leader().filter(|_| !view.is_manager());
        self.0.engine.view(leader).await
    }

    /// Returns whether this manager may resolve the name `image` for a worker.
    pub(super) async fn may_resolve(&self, to: &NodeId, image: &str) -> bool {
        let allowed = self
            .authorize_locally(to, vec![authorization_name(image)])
            .await;
        allowed.is_some_and(|allowed| !allowed.is_empty())
    }

    /// Requests a grant for `layer` from the leader, if this node is a worker. The grant lasts
    /// while the returned stream is open.
    pub(super) async fn request_grant(&self, layer: Digest) -> io::Result<Option<Stream>> {
        let (Some(leader), Some(transport)) = (self.leader_if_worker().await, self.transport())
        else {
            return Ok(None);
        };
        let stream = transport.open_stream(&leader, StreamKind::Image).await;
        let mut stream = stream.map_err(io::Error::other)?;
        with_timeout(
            RESPONSE_TIMEOUT,
            write_message(&mut stream, &ImageRequest::Grant(layer)),
        )
        .await?;
        match with_timeout(
            RESPONSE_TIMEOUT,
            read_message(&mut stream, REQUEST_BYTES_MAX),
        )
        .await?
        {
            true => Ok(Some(stream)),
            false => Err(io::Error::other("the leader denies worker requests")),
        }
    }

    /// Handles a worker's grant request, and holds the grant until the stream closes.
    pub(super) async fn serve_grant(
        &self,
        to: &NodeId,
        layer: Digest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let is_manager = self.0.engine.view(|view| view.is_manager()).await;
        if !is_manager || self.worker_access().await != WorkerAccess::Full {
            return with_timeout(RESPONSE_TIMEOUT, write_message(stream, &false)).await;
        }
        log::info!("node {to} may fetch layer {layer} for a bundle");
        let _grant = self.0.images.grant(to, &layer.to_string());
        with_timeout(RESPONSE_TIMEOUT, write_message(stream, &true)).await?;
        with_timeout(FETCH_TIMEOUT, stream.read(&mut [0]))
            .await
            .map(drop)
    }
}

/// Returns an image's name for authorization: its digest if the reference has one, or else its
/// fully qualified tag.
fn authorization_name(image: &str) -> String {
    match image.parse::<Reference>().map(Reference::tagged) {
        _ if image.parse::<Digest>().is_ok() => image.to_owned(),
        Ok(Reference {
            digest: Some(digest),
            ..
        }) => digest.to_string(),
        Ok(tagged) => tagged.to_string(),
        Err(_) => image.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pinned_image_is_named_by_its_digest_and_not_its_tag() {
        let digest = Digest::of(b"web").to_string();
        for pinned in [format!("web:1@{digest}"), digest.clone()] {
            assert_eq!(authorization_name(&pinned), digest);
        }
        assert_eq!(authorization_name("web"), "docker.io/library/web:latest");
    }

    #[test]
    fn authorization_covers_task_images_grants_and_what_they_reference() {
        let [index, manifest, layer, other] = [1, 2, 3, 4].map(|byte| Digest::of(&[byte]));
        let (mut state, node, grant) = (
            Authorizations::default(),
            NodeId::from("n1"),
            Grant::default(),
        );
        state.references.insert(index.to_string(), vec![manifest]);
        state.references.insert(manifest.to_string(), vec![layer]);
        state.references.insert(other.to_string(), vec![layer]);
        let granted = (node.clone(), other.to_string());
        state.grants.insert(granted, Arc::downgrade(&grant));
        let count = |node: &NodeId, task_images: &[Digest]| {
            state
                .allowed_names(node, task_images.iter().map(Digest::to_string).collect())
                .len()
        };
        assert_eq!((count(&node, &[index]), count(&node, &[])), (4, 2));
        assert_eq!(count(&"n0".into(), &[]), 0);
        drop(grant);
        assert_eq!((count(&node, &[index]), count(&node, &[])), (3, 0));
    }

    #[test]
    fn a_cached_approval_is_per_node_and_expires() {
        let (mut state, one, other) = (Authorizations::default(), "n1".into(), "n2".into());
        state.cache_approval(&one, "web".into(), Millis(10));
        assert_eq!(
            state.cached_approval(Millis(9), &one, "web"),
            Some(Millis(10))
        );
        assert_eq!(state.cached_approval(Millis(9), &other, "web"), None);
        assert_eq!(state.cached_approval(Millis(10), &one, "web"), None);
        for number in 0..=APPROVALS_MAX {
            state.cache_approval(&other, number.to_string(), Millis(10));
        }
        assert!(state.approvals.len() < APPROVALS_MAX);
    }
}
