//! Allocates VIPs to services, and IP addresses to tasks when they are scheduled.
//!
//! Invariant: a task that cannot get a required address stays pending, and its reason names the
//! network. An ended task keeps its address while other addresses are free. The address is reused
//! only after the task is observed to have stopped.

use super::*;

/// Allocates missing VIPs, and releases those on networks that a service has left.
pub(super) fn allocate_vips(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for id in pass.scope.clone() {
        let Some(service) = state.service(id) else {
            continue;
        };
        match pass.allocator.virtual_ips(service) {
            Ok(addresses) if addresses == service.virtual_ips => {}
            Ok(addresses) => {
                let mut service = service.clone();
                service.virtual_ips = addresses;
                let put = Change::PutService(Box::new(service));
                pass.plan.changes.push(put);
            }
            Err(exhausted) => {
                let reason = exhausted.to_string();
                pass.release(&exhausted);
                pass.vip_errors.insert(id.clone(), reason);
            }
        }
    }
}

impl PlanPass<'_> {
    /// Allocates the addresses for a new task with the same revision as `task`.
    ///
    /// # Errors
    /// Returns a message that names the unavailable address and its network.
    pub(super) fn allocate_addresses(&mut self, task: &Assignment) -> Result<Vec<Address>, String> {
        if let Some(reason) = self.vip_errors.get(&task.service) {
            return Err(reason.clone());
        }
        let state = self.input.state;
        let Some(revision) = state.revision(&task.service, task.revision) else {
            return Ok(Vec::new());
        };
        self.allocator
            .task_addresses(revision)
            .map_err(|exhausted| {
                self.release(&exhausted);
                exhausted.to_string()
            })
    }

    /// Releases the addresses of ended tasks that could satisfy `shortage`.
    fn release(&mut self, shortage: &AllocationError) {
        if !self.released.insert(shortage.clone()) {
            return;
        }
        let input = self.input;
        let is_releasable = |it: &&Assignment| {
            !it.is_live()
                && it.addresses.iter().any(|it| shortage.is_resolved_by(it))
                && has_stopped(input, it)
        };
        let releasable = input.state.assignments().filter(is_releasable);
        let release = releasable.map(|it| Change::ReleaseAddresses(it.id.clone()));
        self.plan.changes.extend(release);
    }
}

/// Returns true if the task has no process left: it has no node, or its node reported that it
/// ended. Without a report it may still be running.
fn has_stopped(input: PlanInput<'_>, task: &Assignment) -> bool {
    let Some(node) = &task.node else {
        return true;
    };
    input.state.node(node).is_none()
        || input
            .observed(task)
            .is_some_and(|observed| observed.is_gone || observed.state().is_terminal())
}
