//! Writes changed node descriptions to the cluster state, and allocates each node its address for
//! forwarding ingress traffic.

use super::*;

/// Tracks which node records may be out of date, so that a pass need not check them all.
#[derive(Debug)]
pub(super) struct Rows {
    /// Every node must be checked.
    all: bool,
    stale: BTreeSet<NodeId>,
    /// Nodes that could not get an address.
    waiting: BTreeSet<NodeId>,
    /// An address may have been freed.
    is_any_free: bool,
}

impl Default for Rows {
    fn default() -> Self {
        Self {
            all: true,
            stale: BTreeSet::new(),
            waiting: BTreeSet::new(),
            is_any_free: false,
        }
    }
}

impl Rows {
    /// Marks a node for checking, for example because its description changed.
    pub(super) fn note(&mut self, node: &NodeId) {
        self.stale.insert(node.clone());
    }

    /// Updates the tracking for a change that is about to be applied to `state`.
    pub(super) fn note_change(&mut self, state: &State, change: &Change) {
        match change {
            Change::PutNetwork(_) | Change::RemoveNetwork(_) => self.all = true,
            Change::PutNode(node) => self.note(&node.id),
            _ => {}
        }
        self.is_any_free |= match change {
            Change::PutAssignment(assignment) => state.assignment(&assignment.id).is_some(),
            Change::Bind { .. }
            | Change::SetDesired { .. }
            | Change::SetUpdateStatus { .. }
            | Change::PutRevision(_) => false,
            _ => true,
        };
    }
}

pub(super) fn plan(draft: &mut Draft<'_>, rows: &mut Rows) {
    let state = draft.world.state;
    if std::mem::take(&mut rows.all) {
        rows.stale = state.nodes().map(|node| node.id.clone()).collect();
        rows.waiting.clear();
    }
    for id in std::mem::take(&mut rows.stale) {
        rows.waiting.remove(&id);
        renew(draft, rows, &id);
    }
    if std::mem::take(&mut rows.is_any_free) {
        while let Some(id) = rows.waiting.pop_first() {
            renew(draft, rows, &id);
            if rows.waiting.contains(&id) {
                // The pool is exhausted for the remaining nodes too.
                return;
            }
        }
    }
}

fn renew(draft: &mut Draft<'_>, rows: &mut Rows, id: &NodeId) {
    let Some(node) = draft.world.state.node(id) else {
        return;
    };
    let described = draft.world.described.get(id);
    let described = described.filter(|described| node.description != **described);
    // An exhausted pool is reported on the tasks that wait for it.
    let addresses = draft.allocator.of_node(node).unwrap_or_else(|_| {
        rows.waiting.insert(id.clone());
        Vec::new()
    });
    if described.is_none() && addresses == node.addresses {
        return;
    }
    // Keep the node marked until the change is committed.
    rows.note(id);
    let mut node = node.clone();
    if let Some(described) = described {
        node.description.clone_from(described);
    }
    node.addresses = addresses;
    draft.plan.changes.push(Change::PutNode(Box::new(node)));
}
