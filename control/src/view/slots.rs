//! Where a service's containers are.
//!
//! Invariant: the answer needs only the cluster state. Only the leader knows the tasks' status, and
//! any manager must find a container, also without a quorum.

use super::*;

/// A slot of a service, and the node that has its latest container.
pub struct PlacedSlot {
    /// Such as `web.2`. That node takes it for the name of the container.
    pub name: String,
    pub node: NodeId,
}

impl View<'_> {
    /// Returns the slots that are to run. Without one it returns the slot that ran last, so that the
    /// log of a service which has ended can be read.
    pub fn placed_slots(&self, service: &Service) -> Vec<PlacedSlot> {
        let rank = |assignment: &Assignment| {
            let observed = self.observed.get(&assignment.id);
            let is_running = observed.is_some_and(Observed::is_running);
            (assignment.is_live(), is_running, assignment.born)
        };
        let mut assignments: Vec<_> = self.state.assignments_of(&service.id).collect();
        assignments.retain(|assignment| assignment.node.is_some());
        assignments.sort_by_key(|assignment| rank(assignment));
        let live = assignments.iter().filter(|assignment| assignment.is_live());
        let surplus = assignments.len().saturating_sub(live.count().max(1));
        let mut nodes = BTreeMap::new();
        for assignment in &assignments[surplus..] {
            let Some(node) = &assignment.node else {
                continue;
            };
            let name = match assignment.slot {
                0 => format!("{}.{node}", service.spec.name),
                slot => format!("{}.{slot}", service.spec.name),
            };
            // During a handover a slot has two assignments, and the one of the higher rank counts.
            nodes.insert(name, node.clone());
        }
        let slots = nodes.into_iter();
        slots
            .map(|(name, node)| PlacedSlot { name, node })
            .collect()
    }
}
