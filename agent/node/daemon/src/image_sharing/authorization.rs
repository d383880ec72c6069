//! Checks with the managers whether a worker may download an image, and answers such queries on a
//! manager. `skep_control::distribution::authorization` has the policy and makes the decisions.
//!
//! A "name" is a digest or a fully qualified tag.

use super::ImageSharing;
use super::fetch::FETCH_TIMEOUT;
use super::protocol::{
    ImageRequest, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT, read_message, with_timeout, write_message,
};
use super::resolve::live_managers;
use skep_base::clock::monotonic;
use skep_base::mutex::lock;
use skep_control::distribution::authorization::{
    Entitlement, Grant, Verdict, may_grant_base_layer,
};
use skep_control::engine::{Contact, View};
use skep_control::wire::{Peer, StreamKind};
use skep_images::{Digest, Reference, named_in};
use skep_model::{Millis, NodeId, WORKER_ACCESS_REMEDY, WorkerAccess};
use skep_transport::Stream;
use smol::io::AsyncReadExt as _;
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// First timeout for the leader's response, and again for the other managers'.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of names per request. A layer can belong to any number of images.
const NAMES_PER_REQUEST: usize = 64;

/// An image that this node is downloading.
pub(super) struct IncomingImage {
    names: [String; 2],
    blobs: BTreeSet<Digest>,
}

impl ImageSharing {
    /// Drops released grants, expired approvals and finished downloads.
    pub(super) fn prune_authorizations(&self, now: Millis) {
        lock(&self.shared.authorizer).prune();
        lock(&self.shared.approvals).prune(now);
        lock(&self.shared.incoming).retain(|image| image.strong_count() > 0);
    }

    /// Allows `node` to download `name`, which is an image reference or a blob digest.
    pub(crate) fn grant(&self, node: &NodeId, name: &str) -> Grant {
        lock(&self.shared.authorizer).grant(node, authorization_name(name))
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
        lock(&self.shared.incoming).push(Arc::downgrade(&image));
        image
    }

    /// Returns the names of the stored or downloading images that contain `blob`, plus its own
    /// digest if it can be served. The result is empty if this node knows nothing of the blob.
    async fn names_with(&self, blob: Digest) -> Vec<String> {
        let store = self.shared.store.clone();
        let lookup = move || store.offer(&blob).map(|_| store.names_with(&blob));
        let stored = skep_base::threads::unblock(lookup).await;
        let downloads = lock(&self.shared.incoming);
        let incoming = downloads.iter().filter_map(Weak::upgrade);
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

    /// Returns whether a peer may download a document or layer, or metadata about it.
    pub(super) async fn may_download(&self, to: &Peer, digest: Digest) -> bool {
        let approvals = &self.shared.approvals;
        let node = &to.node;
        let blob = digest.to_string();
        if lock(approvals).allows(monotonic(), to, &blob) {
            return true;
        }
        let names = self.names_with(digest).await;
        if lock(approvals).inherit(monotonic(), node, &blob, &names) {
            return true;
        }
        let access = self.worker_access().await;
        let mut timeout = QUERY_TIMEOUT;
        let mut verdict = self.authorize(node, &names, timeout).await;
        // The worker would read a denial as "this node lacks the image". So retry with doubling
        // timeouts, until the worker's own request has timed out.
        while verdict == Verdict::Unanswered
            && access != WorkerAccess::Full
            && timeout < RESPONSE_TIMEOUT / 2
        {
            timeout *= 2;
            verdict = self.authorize(node, &names, timeout).await;
        }
        let is_allowed = lock(approvals).decide(monotonic(), node, &blob, verdict, access);
        if !is_allowed {
            log::debug!("denied {blob} to node {node}: no manager authorized it");
        }
        is_allowed
    }

    /// Returns whether this node is a worker and the managers deny it access to `image`.
    pub(super) async fn is_image_denied(&self, image: &str) -> bool {
        let worker = self.shared.engine.view(|view| {
            let own = view.node_id().cloned();
            own.filter(|_| !view.is_manager())
        });
        let Some(own) = worker.await else {
            return false;
        };
        self.authorize(&own, &[authorization_name(image)], QUERY_TIMEOUT)
            .await
            == Verdict::Denied
    }

    /// Returns the managers' verdict on whether `node` may download any of `names`.
    async fn authorize(&self, node: &NodeId, names: &[String], timeout: Duration) -> Verdict {
        for names in names.chunks(NAMES_PER_REQUEST) {
            let verdict = self.query_authorization(node, names, timeout).await;
            if verdict != Verdict::Denied {
                return verdict;
            }
        }
        Verdict::Denied
    }

    /// Queries the managers until one approves.
    async fn query_authorization(
        &self,
        node: &NodeId,
        names: &[String],
        timeout: Duration,
    ) -> Verdict {
        let mut verdict = Verdict::default();
        if let Some(approved) = self.authorize_locally(node, names.to_vec()).await {
            verdict.add(approved);
        }
        let managers = self.shared.engine.view(live_managers).await;
        let request = ImageRequest::Authorize {
            node: node.clone(),
            names: names.to_vec(),
        };
        // The leader is queried first, and is usually the only one queried.
        let (first, others) = managers.split_at(managers.len().min(1));
        for batch in [first, others] {
            if verdict.is_approved() {
                break;
            }
            let tasks = batch.iter().cloned().map(|manager| {
                let sharing = self.clone();
                let request = request.clone();
                skep_base::threads::spawn(async move {
                    let query = sharing.query_node(&manager, &request, REQUEST_BYTES_MAX, timeout);
                    // This outer timeout also covers connecting.
                    with_timeout::<Option<Vec<String>>>(timeout, query).await
                })
            });
            for query in tasks.collect::<Vec<_>>() {
                if let Ok(Some(names)) = query.await {
                    verdict.add(names);
                }
            }
        }
        verdict
    }

    /// Returns those of `names` that `node` may download according to this manager, or `None` if
    /// this node is not a manager.
    pub(super) async fn authorize_locally(
        &self,
        node: &NodeId,
        names: Vec<String>,
    ) -> Option<Vec<String>> {
        let entitlement = self.entitlement(node).await?;
        Some(lock(&self.shared.authorizer).authorize(&entitlement, names))
    }

    async fn entitlement(&self, node: &NodeId) -> Option<Entitlement> {
        let node = node.clone();
        let read = move |view: View<'_>| Entitlement::read(view, &node, authorization_name);
        self.shared.engine.view(read).await
    }

    /// On a worker, sends the leader the given documents, each of which is referenced by the
    /// previous one. If that fails, the worker can still download from nodes that have the image
    /// under the same digest.
    pub(super) async fn report_documents(&self, documents: &[Digest]) {
        let Some(leader) = self.leader_if_worker().await else {
            return;
        };
        for &digest in documents {
            let store = self.shared.store.clone();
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
        if let Some(entitlement) = self.entitlement(from).await {
            let digest = Digest::of(document);
            lock(&self.shared.authorizer)
                .record_document(&entitlement, &digest, || named_in(document));
        }
    }

    /// Returns the leader if this node is a worker.
    async fn leader_if_worker(&self) -> Option<Contact> {
        let leader = |view: View<'_>| view.leader().filter(|_| !view.is_manager());
        self.shared.engine.view(leader).await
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
        let Some(leader) = self.leader_if_worker().await else {
            return Ok(None);
        };
        let Some(transport) = self.shared.endpoint.transport() else {
            return Ok(None);
        };
        let stream = transport.open_stream(&leader, StreamKind::Image).await;
        let mut stream = stream.map_err(io::Error::other)?;
        with_timeout(
            RESPONSE_TIMEOUT,
            write_message(&mut stream, &ImageRequest::Grant(layer)),
        )
        .await?;
        if with_timeout(
            RESPONSE_TIMEOUT,
            read_message(&mut stream, REQUEST_BYTES_MAX),
        )
        .await?
        {
            Ok(Some(stream))
        } else {
            Err(io::Error::other(format!(
                "the leader denies worker requests: use a manager, or {WORKER_ACCESS_REMEDY}"
            )))
        }
    }

    /// Handles a worker's grant request, and holds the grant until the stream closes.
    pub(super) async fn serve_grant(
        &self,
        to: &NodeId,
        layer: Digest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let access = self.worker_access().await;
        let may_grant = self
            .shared
            .engine
            .view(move |view| may_grant_base_layer(view, access));
        if !may_grant.await {
            return with_timeout(RESPONSE_TIMEOUT, write_message(stream, &false)).await;
        }
        log::info!("node {to} may fetch layer {layer} for a bundle");
        let _grant = self.grant(to, &layer.to_string());
        with_timeout(RESPONSE_TIMEOUT, write_message(stream, &true)).await?;
        with_timeout(FETCH_TIMEOUT, stream.read(&mut [0]))
            .await
            .map(drop)
    }
}

/// Returns an image's name for authorization: its digest if the reference has one, or else its
/// fully qualified tag.
pub(super) fn authorization_name(image: &str) -> String {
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
}
