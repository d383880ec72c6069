//! Keeps the port of a Compose project's task open while it is not healthy, as Compose does.
//!
//! A *lone* task has started, is not healthy, and is in the first slot of a
//! service that has no other backend.
//!
//! Invariant: a lone task gives way to any other backend, so it takes no request from one that is
//! healthy.

use super::Engine;
use crate::discovery::RunningTask;
use skep_model::{AssignmentId, Health, NodeAssignment, NodeId, Observed, ServiceId, TaskState};
use std::collections::{BTreeMap, BTreeSet};

impl Engine {
    pub(super) fn choose_lone_tasks(&mut self) {
        let lone: BTreeSet<AssignmentId> = self
            .worker
            .unhealthy_runs()
            .filter(|assigned| assigned.slot == 1 && !self.has_other_backend(assigned))
            .map(|assigned| (&assigned.service, assigned.id.clone()))
            // A start-first update may have two in one slot.
            .collect::<BTreeMap<&ServiceId, AssignmentId>>()
            .into_values()
            .collect();
        if lone != self.lone_tasks {
            self.lone_tasks = lone;
            self.is_record_stale = true;
            self.stale_routes.nodes.extend(self.node.clone());
        }
    }

    fn has_other_backend(&self, assigned: &NodeAssignment) -> bool {
        let own = self.worker.seen(&assigned.id).and_then(Observed::latest);
        let mut routes = self.routing.routes().services.iter();
        let route = routes.find(|route| route.service == assigned.service);
        let mut backends = route.into_iter().flat_map(|route| &route.backends);
        backends.any(|backend| own.is_none_or(|own| own.task != backend.task))
    }

    /// Returns the latest attempt of one of this node's tasks, if it should receive traffic.
    pub(super) fn backend_of(
        &self,
        assigned: &NodeAssignment,
        observed: &Observed,
        node: &NodeId,
    ) -> Option<RunningTask> {
        let attempt = observed.latest()?;
        let is_healthy = attempt.status.state == TaskState::Running
            && matches!(attempt.health, Health::None | Health::Healthy);
        let is_lone = self.lone_tasks.contains(&assigned.id);
        ((is_healthy || is_lone) && assigned.is_live())
            .then(|| RunningTask::from_attempt(assigned, attempt, node))
    }
}
