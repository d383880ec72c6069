//! The cluster info that all nodes share, as the leader keeps it, with the version at which each part
//! last changed.
//!
//! Invariant: the cost of a new task, for the leader and in each node's message, does not depend on
//! the number of other tasks.

use super::assignments::cluster_info;
use crate::access::grant_of;
use crate::state::State;
use crate::wire::{ClusterInfo, InfoChanges, NodeRecords};
use skep_model::dirty_nodes::DirtyNodes;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Debug, Default)]
pub(crate) struct SharedInfo {
    /// Without the term, and without a node's role and addresses.
    info: ClusterInfo,
    records: NodeRecords,
    /// The version at which anything but a grant last changed.
    rest_version: u64,
    /// The version at which each worker's grant last changed or ended.
    grant_versions: BTreeMap<NodeId, u64>,
    /// Index of `grant_versions`.
    regrants: BTreeSet<(u64, NodeId)>,
}

impl SharedInfo {
    pub(crate) fn records(&self) -> &NodeRecords {
        &self.records
    }

    /// Returns the number of services and networks.
    pub(crate) fn entry_count(&self) -> usize {
        self.info.directory.len() + self.info.networks.len()
    }

    /// Takes the state's version, for a node whose own role or addresses have changed.
    pub(crate) fn advance(&mut self, state: &State) {
        self.info.version = state.version();
    }

    /// Updates the grants of the `dirty` nodes, and all else if `rebuilds` is set. Returns true if
    /// anything has changed.
    pub(crate) fn update(&mut self, state: &State, dirty: &DirtyNodes, rebuilds: bool) -> bool {
        let was_restricted = self.info.worker_policy.is_some();
        let has_new_rest = rebuilds && self.rebuild(state);
        let has_new_grants = match (was_restricted, self.info.worker_policy.is_some()) {
            (false, false) => false,
            (true, true) => self.regrant(state, dirty),
            _ => self.regrant(state, &DirtyNodes::all()),
        };
        let has_changed = has_new_rest || has_new_grants;
        if has_changed {
            self.advance(state);
        }
        has_changed
    }

    fn rebuild(&mut self, state: &State) -> bool {
        let info = cluster_info(state);
        let records = crate::floating::Plan::of(state).add_to(state.records_for_nodes());
        if info.differs_only_in_grants(&self.info) && records == self.records {
            return false;
        }
        let grants = std::mem::take(&mut self.info.grants);
        self.info = ClusterInfo { grants, ..info };
        self.records = records;
        self.rest_version = state.version();
        true
    }

    fn regrant(&mut self, state: &State, dirty: &DirtyNodes) -> bool {
        let members = state.nodes().map(|node| &node.id);
        let nodes = dirty.iter_among(members.chain(self.info.grants.keys()));
        let is_restricted = self.info.worker_policy.is_some();
        let changes = nodes.filter_map(|node| {
            let grant = grant_of(state, node).filter(|_| is_restricted);
            let before = self.info.grants.get(node).map(Arc::as_ref);
            (grant.as_ref() != before).then(|| (node.clone(), grant))
        });
        let changes: BTreeMap<_, _> = changes.collect();
        let has_changed = !changes.is_empty();
        let version = state.version();
        for (node, grant) in changes {
            if let Some(before) = self.grant_versions.insert(node.clone(), version) {
                self.regrants.remove(&(before, node.clone()));
            }
            self.regrants.insert((version, node.clone()));
            let grants = Arc::make_mut(&mut self.info.grants);
            match grant {
                Some(grant) => grants.insert(node, Arc::new(grant)),
                None => grants.remove(&node),
            };
        }
        has_changed
    }

    /// Returns all of the cluster info for `node`.
    pub(crate) fn whole(&self, term: u64, node: &Node) -> ClusterInfo {
        ClusterInfo {
            term,
            role: node.certified_role(),
            addresses: node.addresses.clone(),
            ..self.info.clone()
        }
    }

    /// Returns what `node` lacks if it has the version `since`.
    pub(crate) fn changes(&self, term: u64, node: &Node, since: u64) -> InfoChanges {
        let regranted = self.regrants.iter().rev();
        let regranted = regranted.take_while(|(version, _)| *version > since);
        let grants = regranted.map(|(_, it)| (it.clone(), self.info.grants.get(it).cloned()));
        let rest = (self.rest_version > since).then(|| {
            let info = ClusterInfo {
                grants: Arc::default(),
                ..self.info.clone()
            };
            (info, self.records.clone())
        });
        InfoChanges {
            term,
            since,
            version: self.info.version,
            role: node.certified_role(),
            addresses: node.addresses.clone(),
            grants: grants.collect(),
            rest,
        }
    }
}
