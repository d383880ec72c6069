//! Writes changed node descriptions to the cluster state, and allocates each node its address for
//! forwarding ingress traffic.

use super::*;

/// Tracks which node records may be out of date, so that a pass need not check them all.
#[derive(Debug)]
pub(super) struct StaleNodes {
    /// Every node must be checked.
    is_all_stale: bool,
    stale: BTreeSet<NodeId>,
    /// Nodes that could not get an address.
    waiting: BTreeSet<NodeId>,
    /// An address may have been freed.
    is_any_free: bool,
}

impl Default for StaleNodes {
    fn default() -> Self {
        Self {
            is_all_stale: true,
            stale: BTreeSet::new(),
            waiting: BTreeSet::new(),
            is_any_free: false,
        }
    }
}

impl StaleNodes {
    /// Marks a node for checking, for example because its description changed.
    pub(super) fn mark_stale(&mut self, node: &NodeId) {
        self.stale.insert(node.clone());
    }

    /// Updates the tracking for a change that is about to be applied to `state`.
    pub(super) fn on_change(&mut self, state: &State, change: &Change) {
        match change {
            Change::PutNetwork(_) | Change::RemoveNetwork(_) => self.is_all_stale = true,
            Change::PutNode(node) => self.mark_stale(&node.id),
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

pub(super) fn plan(pass: &mut PlanPass<'_>, tracker: &mut StaleNodes) {
    let state = pass.input.state;
    if std::mem::take(&mut tracker.is_all_stale) {
        tracker.stale = state.nodes().map(|node| node.id.clone()).collect();
        tracker.waiting.clear();
    }
    for id in std::mem::take(&mut tracker.stale) {
        tracker.waiting.remove(&id);
        refresh(pass, tracker, &id);
    }
    if std::mem::take(&mut tracker.is_any_free) {
        while let Some(id) = tracker.waiting.pop_first() {
            refresh(pass, tracker, &id);
            if tracker.waiting.contains(&id) {
                // The pool is exhausted for the remaining nodes too.
                return;
            }
        }
    }
}

fn refresh(pass: &mut PlanPass<'_>, tracker: &mut StaleNodes, id: &NodeId) {
    let Some(node) = pass.input.state.node(id) else {
        return;
    };
    let described = pass.input.described.get(id);
    let described = described.filter(|described| node.description != **described);
    // An exhausted pool is reported on the tasks that wait for it.
    let addresses = pass.allocator.node_addresses(node).unwrap_or_else(|_| {
        tracker.waiting.insert(id.clone());
        Vec::new()
    });
    if described.is_none() && addresses == node.addresses {
        return;
    }
    // Keep the node marked until the change is committed.
    tracker.mark_stale(id);
    let mut node = node.clone();
    if let Some(described) = described {
        node.description.clone_from(described);
    }
    node.addresses = addresses;
    pass.plan.changes.push(Change::PutNode(Box::new(node)));
}
