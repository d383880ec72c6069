//! Decides which worker may download which image. A node that has an image checks with the managers
//! before it serves any of it, and caches an approval for a limited time.
//!
//! A manager approves an image if a task assigned to that worker uses it, or if the manager is
//! currently prefetching it to that worker. It approves all images if the worker has the label
//! `skep.prefetch=true`. A worker with full access to the swarm is also granted the base layers of
//! a bundle deployed through its socket, since it could create a service from them anyway.
//!
//! The serving node may have a layer or a platform variant under a different digest than the
//! service specifies. A worker therefore sends the leader each document (index, manifest or config)
//! that it receives. The digests in them prove what belongs to the image.
//!
//! A "name" is a digest or a fully qualified tag.
//!
//! Invariant: a worker's claims about itself are never trusted. While no manager responds, workers
//! are served anyway so that they can recover, unless their access is restricted.

use crate::view::View;
use crate::wire::Peer;
use skep_model::{Millis, NodeId, NodeRole, WorkerAccess};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// How long an approval is cached, in ms.
pub const APPROVAL_TTL_MS: u64 = 300_000;
/// How long access is allowed when no manager responded, in ms. It is cached because each check
/// costs the full timeout.
const UNVERIFIED_TTL_MS: u64 = 30_000;
/// Maximum number of cached approvals. The cache is cleared when it is full.
const APPROVALS_MAX: usize = 4096;
/// Maximum number of documents that a manager records, at three or four per image. The map is
/// cleared when it is full.
const DOCUMENTS_MAX: usize = 512;

/// What the cluster state entitles one node to download.
#[derive(Clone, Debug)]
pub struct Entitlement {
    node: NodeId,
    /// Whether the node's labels allow every image.
    may_prefetch: bool,
    /// The names of its tasks' images.
    task_images: Vec<String>,
}

impl Entitlement {
    /// Reads the entitlement of `node`. `name_of` converts an image in a service spec to its name.
    /// Returns `None` if this node is not a manager.
    pub fn read(view: View<'_>, node: &NodeId, name_of: impl Fn(&str) -> String) -> Option<Self> {
        let images: BTreeSet<&str> = view.images_on(node).collect();
        view.is_manager().then(|| Self {
            node: node.clone(),
            may_prefetch: view.may_prefetch(node),
            task_images: images.into_iter().map(name_of).collect(),
        })
    }
}

/// While it is held, a node may download an image or blob that none of its tasks uses.
#[derive(Debug)]
#[must_use = "the grant ends when it is dropped"]
pub struct Grant {
    _held: Arc<()>,
}

/// Returns whether this node may issue a [`Grant`] that a worker requests for a bundle's base
/// layer.
pub fn may_grant_base_layer(view: View<'_>, access: WorkerAccess) -> bool {
    view.is_manager() && access == WorkerAccess::Full
}

/// A manager's side of authorization. `D` is the type of a digest, which prints as its name.
#[derive(Debug)]
pub struct Authorizer<D> {
    /// Grants issued by this manager. Each is valid while its [`Grant`] is held.
    grants: BTreeMap<(NodeId, String), Weak<()>>,
    /// The digests listed in each document that workers sent, keyed by the document's digest.
    references: BTreeMap<String, Vec<D>>,
}

impl<D> Default for Authorizer<D> {
    fn default() -> Self {
        Self {
            grants: BTreeMap::new(),
            references: BTreeMap::new(),
        }
    }
}

impl<D: ToString> Authorizer<D> {
    /// Returns those of `names` that the entitled node may download.
    pub fn authorize(&self, entitlement: &Entitlement, mut names: Vec<String>) -> Vec<String> {
        if !entitlement.may_prefetch {
            let allowed = self.allowed_names(entitlement);
            names.retain(|name| allowed.contains(name));
        }
        names
    }

    /// Allows `node` to download `name`.
    pub fn grant(&mut self, node: &NodeId, name: String) -> Grant {
        let slot = self.grants.entry((node.clone(), name)).or_default();
        let held = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&held);
        Grant { _held: held }
    }

    /// Records the digests listed in the document `digest`, provided that the node that sent it is
    /// authorized for it. `listed` parses the document.
    pub fn record_document(&mut self, from: &Entitlement, digest: &D, listed: impl Fn() -> Vec<D>) {
        let Some(name) = self.authorize(from, vec![digest.to_string()]).pop() else {
            return;
        };
        if self.references.len() >= DOCUMENTS_MAX {
            self.references.clear();
        }
        self.references.entry(name).or_insert_with(listed);
    }

    /// Drops released grants.
    pub fn prune(&mut self) {
        self.grants.retain(|_, grant| grant.strong_count() > 0);
    }

    /// Returns the node's task images, its grants, and everything that these reference.
    fn allowed_names(&self, entitlement: &Entitlement) -> BTreeSet<String> {
        let node = &entitlement.node;
        let granted = self.grants.range((node.clone(), String::new())..);
        let granted = granted.take_while(|((to, _), _)| to == node);
        let held = granted.filter(|(_, grant)| grant.strong_count() > 0);
        let mut pending = entitlement.task_images.clone();
        pending.extend(held.map(|((_, name), _)| name.clone()));
        let mut all = BTreeSet::new();
        while let Some(name) = pending.pop() {
            let listed = self.references.get(&name).filter(|_| !all.contains(&name));
            pending.extend(listed.into_iter().flatten().map(D::to_string));
            all.insert(name);
        }
        all
    }
}

/// The managers' combined response to the query which of some names a worker may download.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// No manager has responded.
    #[default]
    Unanswered,
    /// Every manager that responded denied all names. Query the remaining ones: a manager's state
    /// may be stale, and a grant is known only to the manager that issued it.
    Denied,
    /// These names were approved. There is at least one.
    Approved(Vec<String>),
}

impl Verdict {
    /// Adds one manager's response: the names that it approves.
    pub fn add(&mut self, approved: Vec<String>) {
        match self {
            Self::Approved(names) => names.extend(approved),
            _ if approved.is_empty() => *self = Self::Denied,
            _ => *self = Self::Approved(approved),
        }
    }

    pub fn is_approved(&self) -> bool {
        matches!(self, Self::Approved(_))
    }
}

/// A serving node's side of authorization: the managers' approvals and their expiry times.
#[derive(Debug, Default)]
pub struct ApprovalCache {
    expiries: BTreeMap<(NodeId, String), Millis>,
}

impl ApprovalCache {
    /// Returns whether `peer` may download `blob` without further checks. A manager always may.
    pub fn allows(&self, now: Millis, peer: &Peer, blob: &str) -> bool {
        peer.role == NodeRole::Manager || self.expiry(now, &peer.node, blob).is_some()
    }

    /// Extends a cached approval of one of the images `names` to `blob`, which they all contain.
    /// Returns false if there is none, and the managers must be queried.
    pub fn inherit(&mut self, now: Millis, node: &NodeId, blob: &str, names: &[String]) -> bool {
        let expiry = names.iter().find_map(|name| self.expiry(now, node, name));
        if let Some(expiry) = expiry {
            self.insert(node, blob.to_owned(), expiry);
        }
        expiry.is_some()
    }

    /// Returns whether `node` may download `blob`, given the managers' verdict on the images that
    /// contain it. `access` is the access that workers have on the serving node.
    pub fn decide(
        &mut self,
        now: Millis,
        node: &NodeId,
        blob: &str,
        verdict: Verdict,
        access: WorkerAccess,
    ) -> bool {
        let (names, ttl_ms) = match verdict {
            Verdict::Approved(names) => (names, APPROVAL_TTL_MS),
            Verdict::Unanswered if access == WorkerAccess::Full => (Vec::new(), UNVERIFIED_TTL_MS),
            Verdict::Unanswered | Verdict::Denied => return false,
        };
        for name in names.into_iter().chain([blob.to_owned()]) {
            self.insert(node, name, now.plus(ttl_ms));
        }
        true
    }

    /// Drops expired approvals.
    pub fn prune(&mut self, now: Millis) {
        self.expiries.retain(|_, expiry| *expiry > now);
    }

    fn expiry(&self, now: Millis, node: &NodeId, name: &str) -> Option<Millis> {
        let expiry = self.expiries.get(&(node.clone(), name.to_owned()));
        expiry.copied().filter(|expiry| *expiry > now)
    }

    fn insert(&mut self, node: &NodeId, name: String, expiry: Millis) {
        if self.expiries.len() >= APPROVALS_MAX {
            self.expiries.clear();
        }
        self.expiries.insert((node.clone(), name), expiry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    fn entitled(node: &str, task_images: &[&str]) -> Entitlement {
        Entitlement {
            node: node.into(),
            may_prefetch: false,
            task_images: names(task_images),
        }
    }

    fn peer(node: &str, role: NodeRole) -> Peer {
        Peer {
            node: node.into(),
            role,
            addr: ([10, 0, 0, 1], 2377).into(),
        }
    }

    #[test]
    fn authorization_covers_task_images_grants_and_what_they_reference() {
        let all = names(&["index", "manifest", "layer", "other"]);
        let busy = entitled("n1", &["index"]);
        let idle = entitled("n1", &[]);
        let mut authorizer = Authorizer::default();
        let grant = authorizer.grant(&busy.node, "other".into());
        authorizer.record_document(&busy, &"index", || vec!["manifest"]);
        authorizer.record_document(&busy, &"manifest", || vec!["layer", "index"]);
        authorizer.record_document(&busy, &"other", || vec!["layer"]);
        let allowed = |entitlement: &Entitlement| authorizer.authorize(entitlement, all.clone());
        assert_eq!(allowed(&busy), all);
        assert_eq!(allowed(&idle), ["layer", "other"]);
        let mut stranger = entitled("n0", &[]);
        assert!(allowed(&stranger).is_empty());
        stranger.may_prefetch = true;
        assert_eq!(allowed(&stranger), all);
        drop(grant);
        assert_eq!(allowed(&busy), ["index", "manifest", "layer"]);
        assert!(allowed(&idle).is_empty());
    }

    #[test]
    fn a_document_from_an_unauthorized_worker_is_ignored() {
        let mut authorizer = Authorizer::default();
        authorizer.record_document(&entitled("n1", &[]), &"index", || vec!["layer"]);
        let allowed = authorizer.authorize(&entitled("n2", &["index"]), names(&["layer"]));
        assert!(allowed.is_empty());
    }

    #[test]
    fn one_approval_outweighs_any_denials() {
        let mut verdict = Verdict::default();
        verdict.add(Vec::new());
        assert_eq!(verdict, Verdict::Denied);
        verdict.add(names(&["web"]));
        verdict.add(Vec::new());
        assert_eq!(verdict, Verdict::Approved(names(&["web"])));
    }

    #[test]
    fn an_approval_is_per_node_covers_the_images_blobs_and_expires() {
        let mut cache = ApprovalCache::default();
        let worker = peer("n1", NodeRole::Worker);
        let node = &worker.node;
        let web = names(&["web"]);
        let last = Millis(APPROVAL_TTL_MS - 1);
        let expired = Millis(APPROVAL_TTL_MS);
        let verdict = Verdict::Approved(web.clone());
        assert!(cache.decide(Millis(0), node, "config", verdict, WorkerAccess::None));
        assert!(cache.allows(last, &worker, "config"));
        assert!(!cache.allows(last, &peer("n2", NodeRole::Worker), "config"));
        assert!(cache.allows(last, &peer("n2", NodeRole::Manager), "config"));
        assert!(!cache.inherit(last, node, "layer", &names(&["db"])));
        assert!(cache.inherit(last, node, "layer", &web));
        assert!(cache.allows(last, &worker, "layer"));
        assert!(!cache.allows(expired, &worker, "layer"));
        for number in 0..=APPROVALS_MAX {
            cache.insert(node, number.to_string(), expired);
        }
        assert!(cache.expiries.len() < APPROVALS_MAX);
    }

    #[test]
    fn without_managers_only_unrestricted_workers_are_served_and_briefly() {
        let mut cache = ApprovalCache::default();
        let worker = peer("n1", NodeRole::Worker);
        let mut decide =
            |verdict, access| cache.decide(Millis(0), &worker.node, "layer", verdict, access);
        assert!(!decide(Verdict::Denied, WorkerAccess::Full));
        assert!(!decide(Verdict::Unanswered, WorkerAccess::Read));
        assert!(decide(Verdict::Unanswered, WorkerAccess::Full));
        assert!(cache.allows(Millis(UNVERIFIED_TTL_MS - 1), &worker, "layer"));
        assert!(!cache.allows(Millis(UNVERIFIED_TTL_MS), &worker, "layer"));
    }
}
