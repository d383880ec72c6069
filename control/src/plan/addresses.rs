//! Allocates VIPs to services, and IP addresses to tasks when they are scheduled.
//!
//! Invariant: a task that cannot get a required address stays pending, and its reason names the
//! network. An ended task keeps its address while other addresses are free. The address is reused
//! only after the task is observed to have stopped.

use super::*;

/// Allocates missing VIPs, and releases those on networks that a service has left.
pub(super) fn name_services(draft: &mut Draft<'_>) {
    let state = draft.world.state;
    for id in draft.scope.clone() {
        let Some(service) = state.service(id) else {
            continue;
        };
        match draft.allocator.virtual_ips(service) {
            Ok(addresses) if addresses == service.virtual_ips => {}
            Ok(addresses) => {
                let mut service = service.clone();
                service.virtual_ips = addresses;
                let put = Change::PutService(Box::new(service));
                draft.plan.changes.push(put);
            }
            Err(exhausted) => {
                let why = exhausted.to_string();
                draft.release(&exhausted);
                draft.unaddressed.insert(id.clone(), why);
            }
        }
    }
}

impl Draft<'_> {
    /// Allocates the addresses for a new task with the same revision as `of`.
    ///
    /// # Errors
    /// Returns a message that names the unavailable address and its network.
    pub(super) fn addresses_of(&mut self, of: &Assignment) -> Result<Vec<Address>, String> {
        if let Some(why) = self.unaddressed.get(&of.service) {
            return Err(why.clone());
        }
        let state = self.world.state;
        let Some(revision) = state.revision(&of.service, of.revision) else {
            return Ok(Vec::new());
        };
        self.allocator.of_task(revision).map_err(|exhausted| {
            self.release(&exhausted);
            exhausted.to_string()
        })
    }

    /// Releases the addresses of ended tasks that could satisfy `wanted`.
    fn release(&mut self, wanted: &Exhausted) {
        if !self.released.insert(wanted.clone()) {
            return;
        }
        let world = self.world;
        let is_over = |of: &&Assignment| {
            !of.is_live()
                && of.addresses.iter().any(|of| wanted.is_met_by(of))
                && is_over(world, of)
        };
        let over = world.state.assignments().filter(is_over);
        let release = over.map(|of| Change::ReleaseAddresses(of.id.clone()));
        self.plan.changes.extend(release);
    }
}

/// Returns true if the task has no process left: it has no node, or its node reported that it
/// ended. Without a report it may still be running.
fn is_over(world: World<'_>, of: &Assignment) -> bool {
    let Some(node) = &of.node else {
        return true;
    };
    world.state.node(node).is_none()
        || world
            .seen(of)
            .is_some_and(|seen| seen.is_gone || seen.state().is_terminal())
}
