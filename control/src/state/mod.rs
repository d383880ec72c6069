//! The replicated tables. [`Change`]s are results, not reasoning, so that
//! nodes of different versions agree on what a change does.
//!
//! **Invariant:** equal changes in equal order give equal tables, and the
//! version of an object is the log index of its last change. Who may change
//! what, and why, is not known here.

mod change;
mod held;
mod lookup;
mod revise;
mod snapshot;
mod totals;
mod version;

pub use change::Change;
pub(crate) use lookup::not_found;
pub use version::{FIRST, VERSION};
pub(crate) use version::{mark, needed, open};

use crate::model::*;
use held::{Cursors, Held};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use totals::Totals;

/// Removed nodes that are remembered; beyond it the first ones go. Their
/// certificates will have run out, and no table knows them.
const REMOVED_MAX: usize = 4096;

/// Names a [`Revision`].
pub type RevisionKey = (ServiceId, u64);

/// Names an [`Attachment`].
type AttachmentKey = (ContainerId, NetworkId);

/// All that is wanted, with the indexes that planning needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// Log index of the last change.
    version: u64,
    cluster: Option<Cluster>,
    nodes: BTreeMap<NodeId, Node>,
    services: BTreeMap<ServiceId, Service>,
    revisions: BTreeMap<RevisionKey, Arc<Revision>>,
    assignments: BTreeMap<AssignmentId, Assignment>,
    networks: BTreeMap<NetworkId, Network>,
    attachments: BTreeMap<AttachmentKey, Attachment>,
    /// Secrets and configs.
    files: BTreeMap<FileId, Arc<StoredFile>>,
    /// Nodes that were removed, with the log index of that.
    removed: BTreeMap<NodeId, u64>,
    /// The latest wall time of any change.
    time: WallTime,
    lock: Lock,
    cursors: Cursors,
    /// By how much the largest version that any change needed is above the
    /// first: who reads less has no business with these tables.
    above_first: u16,

    service_names: BTreeMap<String, ServiceId>,
    network_names: BTreeMap<String, NetworkId>,
    file_names: BTreeMap<(FileKind, String), FileId>,
    /// Nodes that are to manage, or have a raft id: few of many.
    managing: BTreeSet<NodeId>,
    by_service: BTreeMap<ServiceId, BTreeSet<(u64, AssignmentId)>>,
    by_node: BTreeMap<NodeId, BTreeSet<AssignmentId>>,
    revision_users: BTreeMap<RevisionKey, u32>,
    held: Held,
    totals: Totals,
}

impl State {
    pub fn version(&self) -> u64 {
        self.version
    }
    /// The latest wall time that any leader had when it proposed something: a
    /// clock that is behind it is wrong.
    pub fn time(&self) -> WallTime {
        self.time
    }
    /// Nodes that were removed and did not join again.
    pub fn removed(&self) -> impl Iterator<Item = &NodeId> {
        self.removed.keys()
    }
    pub(crate) fn is_removed(&self, node: &NodeId) -> bool {
        self.removed.contains_key(node)
    }
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }
    /// The version of the tables that reading them takes.
    pub(crate) fn needs(&self) -> u16 {
        FIRST + self.above_first
    }
    /// How managers' secrets are to lie on their disks.
    pub fn lock(&self) -> &Lock {
        &self.lock
    }
    pub fn node(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }
    /// Those that are to be managers, or have a part in the agreement.
    pub fn nodes_managing(&self) -> impl Iterator<Item = &Node> {
        let ids = self.managing.iter();
        ids.filter_map(|id| self.nodes.get(id))
    }
    pub fn service(&self, id: &ServiceId) -> Option<&Service> {
        self.services.get(id)
    }
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.values()
    }
    pub fn network(&self, id: &NetworkId) -> Option<&Network> {
        self.networks.get(id)
    }
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values()
    }
    /// Containers of nodes' own on networks of the cluster.
    pub fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.values()
    }
    pub fn attachment(&self, container: &ContainerId, network: &NetworkId) -> Option<&Attachment> {
        self.attachments.get(&(container.clone(), network.clone()))
    }
    pub fn file(&self, id: &FileId) -> Option<&StoredFile> {
        self.files.get(id).map(Arc::as_ref)
    }
    /// Content of everything that is kept like a secret or a config, logins for
    /// registries too.
    pub(crate) fn file_bytes(&self) -> usize {
        self.files.values().map(|file| file.spec.data.len()).sum()
    }
    /// Secrets, or configs, that users made.
    pub fn files(&self, kind: FileKind) -> impl Iterator<Item = &StoredFile> {
        let all = self.files.values().map(Arc::as_ref);
        all.filter(move |file| file.kind == kind && !file.is_login())
    }
    pub fn revision(&self, service: &ServiceId, number: u64) -> Option<&Arc<Revision>> {
        self.revisions.get(&(service.clone(), number))
    }
    /// What services are made from, and what tasks still are.
    pub fn revisions(&self) -> impl Iterator<Item = &Revision> {
        self.revisions.values().map(Arc::as_ref)
    }
    pub fn assignment(&self, id: &AssignmentId) -> Option<&Assignment> {
        self.assignments.get(id)
    }
    pub fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments.values()
    }
    /// Of one service, by slot; also of one that is removed already.
    pub fn assignments_of(&self, service: &ServiceId) -> impl Iterator<Item = &Assignment> {
        let ids = self.by_service.get(service).into_iter().flatten();
        ids.filter_map(|(_, id)| self.assignments.get(id))
    }
    /// Of one node.
    pub fn assignments_on(&self, node: &NodeId) -> impl Iterator<Item = &Assignment> {
        let ids = self.by_node.get(node).into_iter().flatten();
        ids.filter_map(|id| self.assignments.get(id))
    }
    /// Every service that has assignments, removed ones included.
    pub fn services_assigned(&self) -> impl Iterator<Item = &ServiceId> {
        self.by_service.keys()
    }
    pub fn service_named(&self, name: &str) -> Option<&Service> {
        self.services.get(self.service_names.get(name)?)
    }
    pub fn network_named(&self, name: &str) -> Option<&Network> {
        self.networks.get(self.network_names.get(name)?)
    }
    pub fn file_named(&self, kind: FileKind, name: &str) -> Option<&StoredFile> {
        self.file(self.file_names.get(&(kind, name.to_owned()))?)
    }
}
