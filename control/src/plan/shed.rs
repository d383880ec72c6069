//! Removes tasks that an older version assigned beyond a node's capacity.
//!
//! Invariant: only tasks that the node has not accepted are removed. The next pass creates them
//! again, and they stay pending.

use super::*;
use crate::limits::{NodeRoom, weight};

/// Returns the changes that bring a node that has just reported within its capacity.
pub(super) fn plan(world: World<'_>, id: &NodeId) -> Vec<Change> {
    let state = world.state;
    let Some(node) = state.node(id).filter(|_| world.reaches.of(id) == Reach::Up) else {
        return Vec::new();
    };
    let room = NodeRoom::of(&node.description);
    let is_active = |of: &&Assignment| of.is_live() && world.is_alive(of);
    let mut live: Vec<&Assignment> = state.assignments_on(id).filter(is_active).collect();
    live.sort_by_key(|of| (world.seen(of).is_none(), of.born));
    let mut weights = BTreeMap::new();
    let (mut tasks, mut bytes) = (0, 0);
    let surplus = live.into_iter().filter(|of| {
        let known = weights.entry((&of.service, of.revision));
        tasks += 1;
        bytes += *known.or_insert_with(|| weight(&state.revision(&of.service, of.revision)));
        !room.holds(tasks, bytes) && world.seen(of).is_none() && !world.is_fenced(of)
    });
    surplus
        .map(|of| Change::RemoveAssignment(of.id.clone()))
        .collect()
}
