//! The replicated cluster state. A [`Change`] records the result of a decision and not its inputs,
//! so that nodes of different versions apply it identically. Validation and authorization happen
//! elsewhere.
//!
//! Invariant: the same changes in the same order produce the same state, and an object's version is
//! the log index of its last change.

mod allocated;
mod applications;
mod backup;
mod change;
pub(crate) mod datasets;
pub(crate) mod dependencies;
pub(crate) mod fencing;
pub(crate) mod kept_access;
pub(crate) mod key_holders;
mod lookup;
mod network_index;
pub mod records;
pub(crate) mod revise;
mod snapshot;
pub(crate) mod socket_users;
pub(crate) mod spec_diff;
mod stacks;
mod totals;
mod version;

pub use applications::{
    Application, ReadOnlySource, excluded_own_files, leave_later_data, may_run_on, mounts_of_saved,
    read_only_sources, uses_saved,
};
pub(crate) use backup::RESTORE_INDEX_JUMP;
pub use backup::{BACKUP_BYTES_MAX, Backup, LogPosition};
pub use change::Change;
pub(crate) use datasets::DatasetDrafts;
pub(crate) use lookup::not_found;
pub use socket_users::avoids_restricted_workers;
pub use version::VERSION;
pub(crate) use version::required_version;

use crate::codec::{Cursors, FIRST_VERSION, split_marker};
use allocated::UsedAddresses;
use network_index::NetworkIndex;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use totals::Totals;

/// Maximum number of removed nodes that are remembered. Beyond it the oldest are dropped: their
/// certificates will have expired, and they have no node record.
const REMOVED_MAX: usize = 4096;

/// The key of a [`Revision`].
pub type RevisionKey = (ServiceId, u64);

/// The key of an [`Attachment`].
type AttachmentKey = (ContainerId, NetworkId);

/// The cluster's desired state, with the indexes that planning needs.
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
    /// Removed nodes, with the log index of their removal.
    removed: BTreeMap<NodeId, u64>,
    /// The latest wall time of any change.
    time: WallTime,
    lock: Lock,
    cursors: Cursors,
    /// The highest format version that any change has needed, as an offset from the first. Older
    /// versions must not read this state.
    format_offset: u16,

    service_names: BTreeMap<String, ServiceId>,
    network_names: BTreeMap<String, NetworkId>,
    network_index: NetworkIndex,
    dataset_index: datasets::DatasetIndex,
    file_names: BTreeMap<(FileKind, String), FileId>,
    /// Index of the few nodes that have the manager role or a Raft id.
    managers: BTreeSet<NodeId>,
    by_service: BTreeMap<ServiceId, BTreeSet<(u64, AssignmentId)>>,
    by_node: BTreeMap<NodeId, BTreeSet<AssignmentId>>,
    revision_users: BTreeMap<RevisionKey, u32>,
    used_addresses: UsedAddresses,
    totals: Totals,
}

impl State {
    pub fn version(&self) -> u64 {
        self.version
    }
    /// Returns the latest wall time of any leader's proposal. A clock that is behind it is wrong.
    pub fn time(&self) -> WallTime {
        self.time
    }
    /// Returns the nodes that were removed and have not rejoined.
    pub fn removed(&self) -> impl Iterator<Item = &NodeId> {
        self.removed.keys()
    }
    pub(crate) fn is_removed(&self, node: &NodeId) -> bool {
        self.removed.contains_key(node)
    }
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }
    /// Returns the format version needed to read this state.
    pub(crate) fn required_version(&self) -> u16 {
        FIRST_VERSION + self.format_offset
    }
    /// Returns the autolock state.
    pub fn lock(&self) -> &Lock {
        &self.lock
    }
    pub fn node(&self, id: &NodeId) -> Option<&Node> {
        self.nodes.get(id)
    }
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }
    /// Returns the nodes that have the manager role or are Raft members.
    pub fn nodes_managing(&self) -> impl Iterator<Item = &Node> {
        let ids = self.managers.iter();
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
    /// Returns the attachments of standalone containers to cluster networks.
    pub fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.attachments.values()
    }
    pub fn attachment(&self, container: &ContainerId, network: &NetworkId) -> Option<&Attachment> {
        self.attachments.get(&(container.clone(), network.clone()))
    }
    pub fn file(&self, id: &FileId) -> Option<&StoredFile> {
        self.files.get(id).map(Arc::as_ref)
    }
    /// Returns the user-created files of one kind, excluding registry logins and records.
    pub fn files(&self, kind: FileKind) -> impl Iterator<Item = &StoredFile> {
        let all = self.files.values().map(Arc::as_ref);
        all.filter(move |file| file.kind == kind && !file.is_login())
    }
    /// Returns the latest upgrade of the agents, if there is one that this version can read.
    pub fn upgrade(&self) -> Option<Upgrade> {
        self.record("")
    }
    /// Returns a number that changes whenever [`Self::upgrade`] does, or 0 if there is none.
    pub fn upgrade_version(&self) -> u64 {
        self.record_version::<Upgrade>("")
    }
    pub fn revision(&self, service: &ServiceId, number: u64) -> Option<&Arc<Revision>> {
        self.revisions.get(&(service.clone(), number))
    }
    /// Returns the services' current revisions and older ones that assignments still use.
    pub fn revisions(&self) -> impl Iterator<Item = &Revision> {
        self.revisions.values().map(Arc::as_ref)
    }
    pub fn assignment(&self, id: &AssignmentId) -> Option<&Assignment> {
        self.assignments.get(id)
    }
    pub fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments.values()
    }
    /// Returns a service's assignments in slot order, even if the service has been removed.
    pub fn assignments_of(&self, service: &ServiceId) -> impl Iterator<Item = &Assignment> {
        let ids = self.by_service.get(service).into_iter().flatten();
        ids.filter_map(|(_, id)| self.assignments.get(id))
    }
    /// Returns the assignments of one slot. A global service has all of them in slot 0.
    pub(crate) fn assignments_in(
        &self,
        service: &ServiceId,
        slot: u64,
    ) -> impl Iterator<Item = &Assignment> {
        let ids = self.by_service.get(service).into_iter();
        let ids = ids.flat_map(move |ids| ids.range((slot, AssignmentId::default())..));
        ids.take_while(move |(other, _)| *other == slot)
            .filter_map(|(_, id)| self.assignments.get(id))
    }
    /// Returns a node's assignments.
    pub fn assignments_on(&self, node: &NodeId) -> impl Iterator<Item = &Assignment> {
        let ids = self.by_node.get(node).into_iter().flatten();
        ids.filter_map(|id| self.assignments.get(id))
    }
    /// Returns every service that has assignments, including removed services.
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
