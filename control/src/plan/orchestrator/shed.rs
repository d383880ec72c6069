//! Removes tasks that an older version assigned beyond a node's capacity.
//!
//! Invariant: only tasks that the node has not accepted are removed. The next pass creates them
//! again, and they stay pending.

use crate::limits::{NodeLimits, estimated_size};
use crate::plan::*;

/// Returns the changes that bring a node that has just reported within its capacity.
pub(crate) fn plan(input: PlanInput<'_>, id: &NodeId) -> Vec<Change> {
    let state = input.state;
    let Some(node) = state
        .node(id)
        .filter(|_| input.reaches.of(id) == NodeLiveness::Up)
    else {
        return Vec::new();
    };
    let limits = NodeLimits::for_node(&node.description);
    let is_active = |task: &&Assignment| task.is_live() && input.is_alive(task);
    let mut live: Vec<&Assignment> = state.assignments_on(id).filter(is_active).collect();
    live.sort_by_key(|task| (input.observed(task).is_none(), task.born));
    let mut sizes = BTreeMap::new();
    let mut tasks = 0;
    let mut bytes = 0;
    let surplus = live.into_iter().filter(|task| {
        let entry = sizes.entry((&task.service, task.revision));
        tasks += 1;
        bytes +=
            *entry.or_insert_with(|| estimated_size(&state.revision(&task.service, task.revision)));
        !limits.fits(tasks, bytes) && input.observed(task).is_none() && !input.is_fenced(task)
    });
    surplus
        .map(|task| Change::RemoveAssignment(task.id.clone()))
        .collect()
}
