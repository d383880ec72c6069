//! Tracks which nodes have changed, so that callers need not scan all of them.

use crate::NodeId;
use std::collections::BTreeSet;

/// A set of nodes that may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirtyNodes {
    /// Every node may have changed.
    pub all: bool,
    pub nodes: BTreeSet<NodeId>,
}

impl DirtyNodes {
    pub fn all() -> Self {
        let nodes = BTreeSet::new();
        Self { all: true, nodes }
    }
    /// Iterates over the changed nodes. `all_nodes` must list all nodes.
    pub fn iter_among<'a>(
        &'a self,
        all_nodes: impl Iterator<Item = &'a NodeId> + 'a,
    ) -> Box<dyn Iterator<Item = &'a NodeId> + 'a> {
        if self.all {
            Box::new(all_nodes)
        } else {
            Box::new(self.nodes.iter())
        }
    }
    pub fn is_empty(&self) -> bool {
        !self.all && self.nodes.is_empty()
    }
    pub fn merge(&mut self, other: &Self) {
        self.all |= other.all;
        if self.all {
            self.nodes.clear();
        } else {
            self.nodes.extend(other.nodes.iter().cloned());
        }
    }
}
