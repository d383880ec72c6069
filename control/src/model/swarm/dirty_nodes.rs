//! Tracks which nodes have changed, so that callers need not scan all of them.

use crate::model::NodeId;
use std::collections::BTreeSet;

/// A set of nodes that may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DirtyNodes {
    /// Every node may have changed.
    pub(crate) all: bool,
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl DirtyNodes {
    pub(crate) fn all() -> Self {
        let nodes = BTreeSet::new();
        Self { all: true, nodes }
    }
    /// Iterates over the changed nodes. `all_nodes` must list all nodes.
    pub(crate) fn iter_among<'a>(
        &'a self,
        all_nodes: impl Iterator<Item = &'a NodeId> + 'a,
    ) -> Box<dyn Iterator<Item = &'a NodeId> + 'a> {
        if self.all {
            Box::new(all_nodes)
        } else {
            Box::new(self.nodes.iter())
        }
    }
    pub(crate) fn is_empty(&self) -> bool {
        !self.all && self.nodes.is_empty()
    }
    pub(crate) fn merge(&mut self, other: &Self) {
        self.all |= other.all;
        if self.all {
            self.nodes.clear();
        } else {
            self.nodes.extend(other.nodes.iter().cloned());
        }
    }
}
