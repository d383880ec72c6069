//! The changes in a log entry, and how they are applied to the cluster state.

use super::*;
use crate::limits::estimated_size;
use serde::{Deserialize, Serialize};

/// One state change. It is released and gains no variant: a new kind of object is a record (see
/// [`super::records`]).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    PutCluster(Box<Cluster>),
    PutNode(Box<Node>),
    RemoveNode(NodeId),
    PutService(Box<Service>),
    /// Its assignments stay until their nodes have stopped them.
    RemoveService(ServiceId),
    PutRevision(Box<Revision>),
    SetUpdateStatus {
        service: ServiceId,
        status: UpdateStatus,
    },
    PutAssignment(Box<Assignment>),
    /// Assigns a pending assignment to a node, permanently.
    Bind {
        assignment: AssignmentId,
        node: NodeId,
        /// The generic resources allocated to it on the node.
        generic_resources: Vec<GenericResource>,
        /// The addresses allocated to it.
        addresses: Vec<Address>,
    },
    /// Advances the desired state. A step backward is ignored.
    SetDesired {
        assignment: AssignmentId,
        desired: TaskState,
    },
    RemoveAssignment(AssignmentId),
    PutNetwork(Box<Network>),
    RemoveNetwork(NetworkId),
    /// Sets the autolock key, or disables autolock if `None`.
    SetUnlockKey(Option<UnlockKey>),
    /// Frees the addresses of a task that is observed to have ended.
    ReleaseAddresses(AssignmentId),
    PutAttachment(Box<Attachment>),
    RemoveAttachment(ContainerId, NetworkId),
    PutFile(Box<StoredFile>),
    RemoveFile(FileId),
    /// Test-only change that needs the given format version.
    #[cfg(any(test, feature = "next"))]
    Next(u16),
}

impl Change {
    /// Returns the format version needed to read this change. See [`super::VERSION`].
    pub(crate) fn required_version(&self) -> u16 {
        match self {
            #[cfg(any(test, feature = "next"))]
            Self::Next(version) => *version,
            Self::PutService(service) => super::version::for_service(service),
            Self::PutRevision(revision) => super::version::for_task(&revision.task),
            Self::PutCluster(_)
            | Self::PutNode(_)
            | Self::RemoveNode(_)
            | Self::RemoveService(_)
            | Self::SetUpdateStatus { .. }
            | Self::PutAssignment(_)
            | Self::Bind { .. }
            | Self::SetDesired { .. }
            | Self::RemoveAssignment(_)
            | Self::PutNetwork(_)
            | Self::RemoveNetwork(_)
            | Self::SetUnlockKey(_)
            | Self::ReleaseAddresses(_)
            | Self::PutAttachment(_)
            | Self::RemoveAttachment(..)
            | Self::PutFile(_)
            | Self::RemoveFile(_) => super::FIRST_VERSION,
        }
    }
}

impl State {
    /// Applies one log entry. `index` becomes the version of the changed objects, and `at` their
    /// displayed timestamp.
    pub fn apply(&mut self, index: u64, at: WallTime, changes: Vec<Change>) {
        assert!(index > self.version, "log entries are applied in order");
        self.version = index;
        self.time = self.time.max(at);
        let offset = super::required_version(&changes) - super::FIRST_VERSION;
        self.format_offset = self.format_offset.max(offset);
        for change in changes {
            self.apply_one(index, at, change);
        }
    }

    fn apply_one(&mut self, index: u64, at: WallTime, change: Change) {
        match change {
            Change::PutCluster(mut cluster) => {
                stamp(&mut cluster.meta, index, at);
                self.cluster = Some(*cluster);
            }
            Change::PutNode(mut node) => {
                stamp(&mut node.meta, index, at);
                self.removed.remove(&node.id);
                self.put_node(*node);
            }
            Change::RemoveNode(id) => {
                if let Some(node) = self.nodes.remove(&id) {
                    self.reindex_addresses(&node.addresses, &[]);
                }
                self.detach_all(&id);
                self.managers.remove(&id);
                self.removed.insert(id, index);
                self.prune_removed();
            }
            Change::PutService(mut service) => {
                stamp(&mut service.meta, index, at);
                if let Some(status) = &mut service.update_status
                    && status.born == 0
                {
                    status.born = index;
                }
                self.put_service(*service);
            }
            Change::RemoveService(id) => self.remove_service(&id),
            Change::PutRevision(revision) => self.put_revision(Arc::new(*revision)),
            Change::SetUpdateStatus { service, status } => {
                if let Some(service) = self.services.get_mut(&service) {
                    stamp(&mut service.meta, index, at);
                    let born = if status.born == 0 { index } else { status.born };
                    service.update_status = Some(UpdateStatus { born, ..status });
                }
            }
            Change::PutNetwork(mut network) => {
                stamp(&mut network.meta, index, at);
                self.put_network(*network);
            }
            Change::RemoveNetwork(id) => self.remove_network(&id),
            Change::PutAttachment(attachment) => self.attach(*attachment),
            Change::RemoveAttachment(container, network) => self.detach(container, network),
            Change::PutFile(mut file) => {
                stamp(&mut file.meta, index, at);
                self.put_file(*file);
            }
            Change::RemoveFile(id) => self.remove_file(&id),
            Change::SetUnlockKey(key) => {
                self.lock = Lock {
                    key,
                    version: index,
                }
            }
            #[cfg(any(test, feature = "next"))]
            Change::Next(_) => {}
            Change::PutAssignment(_)
            | Change::Bind { .. }
            | Change::SetDesired { .. }
            | Change::RemoveAssignment(_)
            | Change::ReleaseAddresses(_) => self.apply_to_assignment(index, at, change),
        }
    }

    pub(super) fn put_node(&mut self, node: Node) {
        if node.spec.role == NodeRole::Manager || node.raft_id.is_some() {
            self.managers.insert(node.id.clone());
        } else {
            self.managers.remove(&node.id);
        }
        let addresses = node.addresses.clone();
        let before = self.nodes.insert(node.id.clone(), node);
        self.reindex_addresses(
            &before.map_or_else(Vec::new, |old| old.addresses),
            &addresses,
        );
    }

    fn apply_to_assignment(&mut self, index: u64, at: WallTime, change: Change) {
        match change {
            Change::PutAssignment(mut assignment) => {
                stamp(&mut assignment.meta, index, at);
                if assignment.born == 0 {
                    assignment.born = index;
                }
                self.put_assignment(*assignment);
            }
            Change::Bind {
                assignment,
                node,
                generic_resources,
                addresses,
            } => {
                let Some(stored) = self.assignments.get_mut(&assignment) else {
                    return;
                };
                if stored.node.is_none() {
                    stamp(&mut stored.meta, index, at);
                    stored.node = Some(node.clone());
                    stored.generic_resources = generic_resources;
                    stored.addresses.clone_from(&addresses);
                    self.by_node.entry(node).or_default().insert(assignment);
                    self.reindex_addresses(&[], &addresses);
                }
            }
            Change::SetDesired {
                assignment,
                desired,
            } => {
                if let Some(stored) = self.assignments.get_mut(&assignment)
                    && stored.desired < desired
                {
                    stamp(&mut stored.meta, index, at);
                    stored.desired = desired;
                }
            }
            Change::RemoveAssignment(id) => self.remove_assignment(&id),
            Change::ReleaseAddresses(id) => {
                if let Some(stored) = self.assignments.get_mut(&id) {
                    stamp(&mut stored.meta, index, at);
                    let before = std::mem::take(&mut stored.addresses);
                    self.reindex_addresses(&before, &[]);
                }
            }
            _ => unreachable!("apply_one forwards only assignment changes"),
        }
    }

    fn prune_removed(&mut self) {
        while self.removed.len() > REMOVED_MAX {
            let first = self.removed.iter().min_by_key(|(_, index)| **index);
            let Some(first) = first.map(|(id, _)| id.clone()) else {
                return;
            };
            self.removed.remove(&first);
        }
    }

    pub(super) fn put_revision(&mut self, revision: Arc<Revision>) {
        self.totals.add(estimated_size(&revision));
        let key = (revision.service.clone(), revision.number);
        let before = self.revisions.insert(key, revision);
        self.totals
            .remove(before.map_or(0, |old| estimated_size(&old)));
    }

    fn put_service(&mut self, service: Service) {
        if let Some(before) = self.services.get(&service.id) {
            self.totals.remove_service(before);
        }
        self.totals.add_service(&service);
        self.service_names
            .insert(service.spec.name.clone(), service.id.clone());
        let id = service.id.clone();
        let revision = service.revision;
        let addresses = service.virtual_ips.clone();
        let before = self.services.insert(id.clone(), service);
        self.reindex_addresses(
            before.as_ref().map_or(&[], |old| &old.virtual_ips),
            &addresses,
        );
        if let Some(before) = before
            && before.revision != revision
        {
            self.drop_revision_unless_used((id, before.revision));
        }
    }

    fn remove_service(&mut self, id: &ServiceId) {
        if let Some(service) = self.services.remove(id) {
            self.totals.remove_service(&service);
            self.service_names.remove(&service.spec.name);
            self.reindex_addresses(&service.virtual_ips, &[]);
            self.drop_revision_unless_used((id.clone(), service.revision));
        }
    }

    pub(super) fn put_assignment(&mut self, assignment: Assignment) {
        self.remove_assignment(&assignment.id);
        let id = assignment.id.clone();
        self.by_service
            .entry(assignment.service.clone())
            .or_default()
            .insert((assignment.slot, id.clone()));
        if let Some(node) = &assignment.node {
            let on_node = self.by_node.entry(node.clone()).or_default();
            on_node.insert(id.clone());
        }
        let key = (assignment.service.clone(), assignment.revision);
        *self.revision_users.entry(key).or_default() += 1;
        self.reindex_addresses(&[], &assignment.addresses);
        self.assignments.insert(id, assignment);
    }

    fn remove_assignment(&mut self, id: &AssignmentId) {
        let Some(assignment) = self.assignments.remove(id) else {
            return;
        };
        self.reindex_addresses(&assignment.addresses, &[]);
        if let Some(ids) = self.by_service.get_mut(&assignment.service) {
            ids.remove(&(assignment.slot, id.clone()));
            if ids.is_empty() {
                self.by_service.remove(&assignment.service);
            }
        }
        if let Some(node) = &assignment.node
            && let Some(on_node) = self.by_node.get_mut(node)
        {
            on_node.remove(id);
            if on_node.is_empty() {
                self.by_node.remove(node);
            }
        }
        let key = (assignment.service, assignment.revision);
        if let Some(users) = self.revision_users.get_mut(&key) {
            *users -= 1;
            if *users == 0 {
                self.revision_users.remove(&key);
                self.drop_revision_unless_used(key);
            }
        }
    }

    fn drop_revision_unless_used(&mut self, key: RevisionKey) {
        let is_current = self
            .services
            .get(&key.0)
            .is_some_and(|service| service.revision == key.1);
        if !is_current && !self.revision_users.contains_key(&key) {
            let before = self.revisions.remove(&key);
            self.totals
                .remove(before.map_or(0, |old| estimated_size(&old)));
        }
    }

    fn put_network(&mut self, network: Network) {
        self.index_network(&network);
        if !network.chooses_vni() {
            self.cursors.vni = network.vni;
        }
        self.networks.insert(network.id.clone(), network);
    }

    fn remove_network(&mut self, id: &NetworkId) {
        if let Some(network) = self.networks.remove(id) {
            self.totals.remove(estimated_size(&network.spec));
            self.network_index.remove(&network);
            self.network_names.remove(&network.spec.name);
            self.cursors.addresses.remove(id);
        }
    }

    fn remove_file(&mut self, id: &FileId) {
        self.dataset_index.note_change(id);
        if let Some(file) = self.files.remove(id) {
            let key = (file.kind, file.spec.name.clone());
            self.file_names.remove(&key);
            self.totals.remove(estimated_size(&file.spec.labels));
        }
    }

    pub(super) fn put_file(&mut self, file: StoredFile) {
        self.dataset_index.note_change(&file.id);
        let key = (file.kind, file.spec.name.clone());
        self.file_names.insert(key, file.id.clone());
        self.totals.add(estimated_size(&file.spec.labels));
        let before = self.files.insert(file.id.clone(), Arc::new(file));
        self.totals
            .remove(before.map_or(0, |old| estimated_size(&old.spec.labels)));
    }

    pub(super) fn index_network(&mut self, network: &Network) {
        self.totals.add(estimated_size(&network.spec));
        if let Some(old) = self.networks.get(&network.id) {
            self.totals.remove(estimated_size(&old.spec));
            self.network_index.remove(old);
        }
        self.network_index.insert(network);
        self.network_names
            .insert(network.spec.name.clone(), network.id.clone());
    }
}

fn stamp(meta: &mut Meta, index: u64, at: WallTime) {
    if meta.version.index == 0 {
        meta.created_at = at;
    }
    meta.version.index = index;
    meta.updated_at = at;
}
