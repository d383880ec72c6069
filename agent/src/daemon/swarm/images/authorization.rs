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

use super::super::Swarm;
use super::fetch::BRINGING;
use super::protocol::{ANSWER, QUESTION_MAX, Question, hear, say, within};
use super::resolve::managers_up;
use super::{Images, lock};
use crate::daemon::engine_loop::monotonic;
use crate::transport::Stream;
use skep_control::engine::{Contact, View};
use skep_control::model::WorkerAccess;
use skep_control::model::{Millis, NodeId, NodeRole};
use skep_control::wire::{Kind, Peer};
use skep_images::{Digest, Reference, named_in};
use smol::io::AsyncReadExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Timeout for the leader's response, and again for the other managers'. Both together are shorter
/// than the requester's timeout for a document.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long an approval is cached, in milliseconds.
const REMEMBERED_MS: u64 = 300_000;
/// How long access is allowed when no manager responded, in milliseconds. It is cached because each
/// check costs the full timeout.
const DOUBTED_MS: u64 = 30_000;
/// Maximum number of cached approvals. The cache is cleared when it is full.
const REMEMBERED_MAX: usize = 4096;
/// Maximum number of documents that a manager records, at three or four per image. The map is
/// cleared when it is full.
const SHOWN_MAX: usize = 512;
/// Maximum number of names per request. A layer can belong to any number of images.
const NAMES_AT_ONCE: usize = 64;

/// This node's image authorization state. A name is a digest or a fully qualified tag.
#[derive(Default)]
pub(super) struct Needs {
    /// Grants issued by this manager. Each is valid while its [`Grant`] is held.
    granted: BTreeMap<(NodeId, String), Weak<()>>,
    /// The digests listed in each document that workers sent to this manager, keyed by the
    /// document's digest.
    shown: BTreeMap<String, Vec<Digest>>,
    /// Cached approvals and their expiry times.
    remembered: BTreeMap<(NodeId, String), Millis>,
    /// Images being downloaded. Their layers can be served before the store links them to an image.
    coming: Vec<Weak<Coming>>,
}

/// While it is held, a node may download an image or blob that none of its tasks uses.
pub(super) type Grant = Arc<()>;

/// An image that this node is downloading.
pub(super) struct Coming {
    names: [String; 2],
    blobs: BTreeSet<Digest>,
}

impl Needs {
    /// Drops released grants, expired approvals and finished downloads.
    pub(super) fn forget(&mut self, now: Millis) {
        self.granted.retain(|_, grant| grant.strong_count() > 0);
        self.remembered.retain(|_, until| *until > now);
        self.coming.retain(|image| image.strong_count() > 0);
    }

    /// Returns the names that `node` may download: its tasks' images (`run`), its grants, and
    /// everything that these reference.
    fn of(&self, node: &NodeId, mut run: Vec<String>) -> BTreeSet<String> {
        let granted = self.granted.range((node.clone(), String::new())..);
        let granted = granted.take_while(|((to, _), _)| to == node);
        let held = granted.filter(|(_, grant)| grant.strong_count() > 0);
        run.extend(held.map(|((_, name), _)| name.clone()));
        let mut all = BTreeSet::new();
        while let Some(name) = run.pop() {
            let named = self.shown.get(&name).filter(|_| !all.contains(&name));
            run.extend(named.into_iter().flatten().map(Digest::to_string));
            all.insert(name);
        }
        all
    }

    /// Returns the expiry time of an unexpired cached approval of `name` for `node`.
    fn recall(&self, now: Millis, node: &NodeId, name: &str) -> Option<Millis> {
        let until = self.remembered.get(&(node.clone(), name.to_owned()));
        until.copied().filter(|until| *until > now)
    }

    fn remember(&mut self, node: &NodeId, name: String, until: Millis) {
        if self.remembered.len() >= REMEMBERED_MAX {
            self.remembered.clear();
        }
        self.remembered.insert((node.clone(), name), until);
    }
}

impl Images {
    /// Allows `node` to download `what`, which is an image reference or a blob digest.
    pub(super) fn grant(&self, node: &NodeId, what: &str) -> Grant {
        let mut needs = lock(&self.needs);
        let place = needs.granted.entry((node.clone(), name_of(what)));
        let place = place.or_default();
        let grant = place.upgrade().unwrap_or_default();
        *place = Arc::downgrade(&grant);
        grant
    }

    /// Records that `blobs` belong to the given image, for as long as the result is held.
    pub(super) fn expect(
        &self,
        target: Digest,
        name: &str,
        blobs: BTreeSet<Digest>,
    ) -> Arc<Coming> {
        let names = [target.to_string(), name_of(name)];
        let image = Arc::new(Coming { names, blobs });
        lock(&self.needs).coming.push(Arc::downgrade(&image));
        image
    }

    /// Returns the names of the stored or downloading images that contain `blob`, plus its own
    /// digest if it can be served. The result is empty if this node knows nothing of the blob.
    async fn names_with(&self, blob: Digest) -> Vec<String> {
        let store = self.store.clone();
        let look = move || store.offer(&blob).map(|_| store.names_with(&blob));
        let held = crate::threads::unblock(look).await;
        let needs = lock(&self.needs);
        let coming = needs.coming.iter().filter_map(Weak::upgrade);
        let coming = coming.filter(|image| image.blobs.contains(&blob));
        let mut names: Vec<String> = coming.flat_map(|image| image.names.clone()).collect();
        if let Some(held) = held {
            names.extend(held);
            names.push(blob.to_string());
        }
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl Swarm {
    /// Returns whether a peer may download a document or layer, or metadata about it.
    pub(super) async fn may_give(&self, to: &Peer, blob: Digest) -> bool {
        let (images, node) = (&self.0.images, &to.node);
        let recall = |name: &String| lock(&images.needs).recall(monotonic(), node, name);
        if to.role == NodeRole::Manager || recall(&blob.to_string()).is_some() {
            return true;
        }
        let names = images.names_with(blob).await;
        let until = match names.iter().find_map(recall) {
            Some(until) => until,
            None => match self.needed(node, &names).await {
                Some(needed) if !needed.is_empty() => {
                    let (mut needs, until) = (lock(&images.needs), monotonic().plus(REMEMBERED_MS));
                    for name in needed {
                        needs.remember(node, name, until);
                    }
                    until
                }
                None if self.worker_access().await == WorkerAccess::Full => {
                    monotonic().plus(DOUBTED_MS)
                }
                _ => {
                    log::debug!(
                        "node {node} is not given {blob}: no manager says that it needs it"
                    );
                    return false;
                }
            },
        };
        lock(&images.needs).remember(node, blob.to_string(), until);
        true
    }

    /// Returns whether this node is a worker and the managers deny it access to `image`.
    pub(super) async fn is_refused(&self, image: &str) -> bool {
        let worker = self.0.spine.view(|view| {
            let own = view.node_id().cloned();
            own.filter(|_| !view.is_manager())
        });
        let Some(own) = worker.await else {
            return false;
        };
        let needed = self.needed(&own, &[name_of(image)]).await;
        needed.is_some_and(|needed| needed.is_empty())
    }

    /// Returns a non-empty subset of `names` if `node` may download any of them. Returns `None` if
    /// no manager responds.
    async fn needed(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        for names in names.chunks(NAMES_AT_ONCE) {
            let needed = self.ask_needed(node, names).await?;
            if !needed.is_empty() {
                return Some(needed);
            }
        }
        Some(Vec::new())
    }

    /// Queries the managers until one approves. One denial is not final: that manager's state may
    /// be stale, and a grant is known only to the manager that issued it.
    async fn ask_needed(&self, node: &NodeId, names: &[String]) -> Option<Vec<String>> {
        let mut needed = self.needed_here(node, names.to_vec()).await;
        let near = self.0.spine.view(managers_up).await;
        let question = Question::Needed {
            node: node.clone(),
            names: names.to_vec(),
        };
        // The leader is queried first, and is usually the only one queried.
        let (first, others) = near.split_at(near.len().min(1));
        for some in [first, others] {
            if needed.as_ref().is_some_and(|names| !names.is_empty()) {
                break;
            }
            let asking = some.iter().cloned().map(|manager| {
                let (swarm, question) = (self.clone(), question.clone());
                crate::threads::spawn(async move {
                    let asked = swarm.ask_one(&manager, &question, QUESTION_MAX, PATIENCE);
                    // This outer timeout also covers connecting.
                    within::<Option<Vec<String>>>(PATIENCE, asked).await
                })
            });
            for asked in asking.collect::<Vec<_>>() {
                if let Ok(Some(names)) = asked.await {
                    needed.get_or_insert_default().extend(names);
                }
            }
        }
        needed
    }

    /// Returns those of `names` that `node` may download according to this manager, or `None` if
    /// this node is not a manager.
    pub(super) async fn needed_here(
        &self,
        node: &NodeId,
        mut names: Vec<String>,
    ) -> Option<Vec<String>> {
        let of = node.clone();
        let wanted = self.0.spine.view(move |view| {
            let run: BTreeSet<&str> = view.images_on(&of).collect();
            let run: Vec<String> = run.into_iter().map(name_of).collect();
            view.is_manager().then(|| (view.may_prefetch(&of), run))
        });
        let (may_prefetch, run) = wanted.await?;
        let needed = lock(&self.0.images.needs).of(node, run);
        names.retain(|name| may_prefetch || needed.contains(name));
        Some(names)
    }

    /// On a worker, sends the leader the given documents, each of which is referenced by the
    /// previous one. If that fails, the worker can still download from nodes that have the image
    /// under the same digest.
    pub(super) async fn show_documents(&self, documents: &[Digest]) {
        let Some(leader) = self.workers_leader().await else {
            return;
        };
        for &digest in documents {
            let store = self.0.images.store.clone();
            let document = crate::threads::unblock(move || store.document(&digest)).await;
            let question = Question::Shows(document.unwrap_or_default());
            let shown = self.ask_one::<()>(&leader, &question, QUESTION_MAX, PATIENCE);
            if let Err(error) = within(PATIENCE, shown).await {
                return log::debug!("failed to send manifest {digest} to the leader: {error}");
            }
        }
    }

    /// Records the digests listed in a manifest or index that a worker sent, provided that the
    /// worker is authorized for that document.
    pub(super) async fn learn(&self, from: &NodeId, document: &[u8]) {
        let digest = Digest::of(document).to_string();
        if self.may_name(from, &digest).await {
            let shown = &mut lock(&self.0.images.needs).shown;
            if shown.len() >= SHOWN_MAX {
                shown.clear();
            }
            shown.entry(digest).or_insert_with(|| named_in(document));
        }
    }

    /// Returns the leader if this node is a worker.
    async fn workers_leader(&self) -> Option<Contact> {
        let leader = |view: View<'_>| view.leader().filter(|_| !view.is_manager());
        self.0.spine.view(leader).await
    }

    /// Returns whether this manager may resolve the name `image` for a worker.
    pub(super) async fn may_name(&self, to: &NodeId, image: &str) -> bool {
        let needed = self.needed_here(to, vec![name_of(image)]).await;
        needed.is_some_and(|needed| !needed.is_empty())
    }

    /// Requests a grant for `layer` from the leader, if this node is a worker. The grant lasts
    /// while the returned stream is open.
    pub(super) async fn ask_grant(&self, layer: Digest) -> io::Result<Option<Stream>> {
        let (Some(leader), Some(transport)) = (self.workers_leader().await, self.transport())
        else {
            return Ok(None);
        };
        let stream = transport.open(&leader, Kind::Image).await;
        let mut stream = stream.map_err(io::Error::other)?;
        within(ANSWER, say(&mut stream, &Question::Deploying(layer))).await?;
        match within(ANSWER, hear(&mut stream, QUESTION_MAX)).await? {
            true => Ok(Some(stream)),
            false => Err(io::Error::other("it takes no requests from workers")),
        }
    }

    /// Handles a worker's grant request, and holds the grant until the stream closes.
    pub(super) async fn give_grant(
        &self,
        to: &NodeId,
        layer: Digest,
        stream: &mut Stream,
    ) -> io::Result<()> {
        let is_manager = self.0.spine.view(|view| view.is_manager()).await;
        if !is_manager || self.worker_access().await != WorkerAccess::Full {
            return within(ANSWER, say(stream, &false)).await;
        }
        log::info!("node {to} may fetch layer {layer} for a bundle");
        let _grant = self.0.images.grant(to, &layer.to_string());
        within(ANSWER, say(stream, &true)).await?;
        within(BRINGING, stream.read(&mut [0])).await.map(drop)
    }
}

/// Returns an image's name for authorization: its digest if the reference has one, or else its
/// fully qualified tag.
fn name_of(image: &str) -> String {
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
            assert_eq!(name_of(&pinned), digest);
        }
        assert_eq!(name_of("web"), "docker.io/library/web:latest");
    }

    #[test]
    fn authorization_covers_task_images_grants_and_what_they_reference() {
        let [index, manifest, layer, other] = [1, 2, 3, 4].map(|byte| Digest::of(&[byte]));
        let (mut needs, node, grant) = (Needs::default(), NodeId::from("n1"), Grant::default());
        needs.shown.insert(index.to_string(), vec![manifest]);
        needs.shown.insert(manifest.to_string(), vec![layer]);
        needs.shown.insert(other.to_string(), vec![layer]);
        let granted = (node.clone(), other.to_string());
        needs.granted.insert(granted, Arc::downgrade(&grant));
        let count = |node: &NodeId, run: &[Digest]| {
            needs
                .of(node, run.iter().map(Digest::to_string).collect())
                .len()
        };
        assert_eq!((count(&node, &[index]), count(&node, &[])), (4, 2));
        assert_eq!(count(&"n0".into(), &[]), 0);
        drop(grant);
        assert_eq!((count(&node, &[index]), count(&node, &[])), (3, 0));
    }

    #[test]
    fn a_cached_approval_is_per_node_and_expires() {
        let (mut needs, one, other) = (Needs::default(), "n1".into(), "n2".into());
        needs.remember(&one, "web".into(), Millis(10));
        assert_eq!(needs.recall(Millis(9), &one, "web"), Some(Millis(10)));
        assert_eq!(needs.recall(Millis(9), &other, "web"), None);
        assert_eq!(needs.recall(Millis(10), &one, "web"), None);
        for number in 0..=REMEMBERED_MAX {
            needs.remember(&other, number.to_string(), Millis(10));
        }
        assert!(needs.remembered.len() < REMEMBERED_MAX);
    }
}
