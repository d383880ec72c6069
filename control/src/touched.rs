//! Tracks which nodes have changed, so that callers need not scan all of them.

use crate::model::NodeId;
use std::collections::BTreeSet;

/// A set of nodes that may have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Touched {
    /// Every node may have changed.
    pub(crate) all: bool,
    pub(crate) nodes: BTreeSet<NodeId>,
}

impl Touched {
    pub(crate) fn all() -> Self {
        let nodes = BTreeSet::new();
        Self { all: true, nodes }
    }
    /// Iterates over the changed nodes. `everybody` must list all nodes.
    pub(crate) fn among<'a>(
        &'a self,
        everybody: impl Iterator<Item = &'a NodeId> + 'a,
    ) -> Box<dyn Iterator<Item = &'a NodeId> + 'a> {
        match self.all {
            true => Box::new(everybody),
            false => Box::new(self.nodes.iter()),
        }
    }
    pub(crate) fn is_empty(&self) -> bool {
        !self.all && self.nodes.is_empty()
    }
    pub(crate) fn add(&mut self, other: &Self) {
        self.all |= other.all;
        if self.all {
            self.nodes.clear();
        } else {
            self.nodes.extend(other.nodes.iter().cloned());
        }
    }
}
