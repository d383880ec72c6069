//! What the worker knows for the service catalogue: the ports that its tasks' images expose, and
//! the state of their catalogue configs. Neither is durable: the agent reports both again after a
//! restart.

use super::*;
use crate::catalog::reload::RenderStatus;

/// Maximum number of exposed ports that a task gossips. The catalogue uses the first.
const EXPOSED_PORTS_MAX: usize = 8;

impl Worker {
    /// Returns the assignment that a task is an attempt of.
    pub(crate) fn assignment_of(&self, task: &TaskId) -> Option<&NodeAssignment> {
        let (id, _) = self.tasks.get(task)?;
        self.runs.get(id).map(Run::assigned)
    }

    /// Returns the run whose latest attempt is `task`, unless that has ended.
    pub(super) fn run_of(&mut self, task: &TaskId) -> Option<&mut Run> {
        let (id, _) = self.tasks.get(task)?;
        let run = self.runs.get_mut(id)?;
        let latest = run.observed().latest()?;
        (latest.task == *task && !latest.status.state.is_terminal()).then_some(run)
    }

    pub(crate) fn set_exposed_ports(&mut self, task: &TaskId, mut ports: Vec<u16>) {
        ports.truncate(EXPOSED_PORTS_MAX);
        if let Some(run) = self.run_of(task) {
            run.exposed_ports = ports;
        }
    }

    /// Returns the exposed ports of each assignment that has any.
    pub(crate) fn exposed_ports(&self, assignment: &AssignmentId) -> &[u16] {
        self.runs
            .get(assignment)
            .map_or(&[], |run| &run.exposed_ports)
    }

    pub(crate) fn set_render_status(&mut self, task: &TaskId, status: RenderStatus) {
        if let Some(run) = self.run_of(task) {
            run.set_render_status(status);
            let id = run.assigned().id.clone();
            self.flush_run(&id);
        }
    }

    /// Sets whether a task that is stopped from now on may be in rendered files.
    pub(crate) fn set_catalog_in_use(&mut self, is_in_use: bool) {
        self.is_catalog_in_use = is_in_use;
    }
}
