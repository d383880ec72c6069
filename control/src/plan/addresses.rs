//! Allocates VIPs to services, and IP addresses to tasks when they are scheduled.
//!
//! Invariant: a task that cannot get a required address stays pending, and its reason names the
//! network. An ended task keeps its address while other addresses are free. The address is reused
//! only after the task is observed to have stopped, or its node has been down for [`REUSE_MS`].
//!
//! A replacement that needs its predecessor's address is first prepared without any. That *trial*
//! fetches the image and the secrets, and never starts.

use super::*;

/// How long a node is down before its tasks' addresses go to their replacements, in ms. If it is
/// only cut off, two tasks have one address until it hears the leader again.
const REUSE_MS: u64 = 30_000;

/// What a pass has done about one shortage of addresses.
#[derive(Clone, Debug, Default)]
pub(super) struct Relief {
    has_released: bool,
    /// When the next address of a node that is down will be free, and that node's name.
    next: Option<(Millis, String)>,
}

/// Returns true if the task is a trial.
pub(super) fn is_trial(state: &State, task: &Assignment) -> bool {
    let revision = state.revision(&task.service, task.revision);
    task.node.is_some()
        && task.addresses.is_empty()
        && revision.is_some_and(|it| crate::ipam::allocator::needs_addresses(state, it))
}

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
    /// Allocates a task's addresses. Returns `None` if it must be a trial, because one of its
    /// `predecessors` has the only address.
    ///
    /// # Errors
    /// Returns a message that names the unavailable address and its network.
    pub(super) fn allocate_addresses(
        &mut self,
        task: &Assignment,
        predecessors: &[&Assignment],
    ) -> Result<Option<Vec<Address>>, String> {
        if let Some(reason) = self.vip_errors.get(&task.service) {
            return Err(reason.clone());
        }
        let Some(revision) = self.input.state.revision(&task.service, task.revision) else {
            return Ok(Some(Vec::new()));
        };
        let shortage = match self.allocator.task_addresses(revision) {
            Ok(addresses) => return Ok(Some(addresses)),
            Err(shortage) => shortage,
        };
        let relief = self.release(&shortage);
        let staying = predecessors
            .iter()
            .filter(|old| old.is_live() && !self.ended.contains(&old.id));
        let mut held = staying.flat_map(|old| &old.addresses);
        if !relief.has_released && held.any(|it| shortage.is_resolved_by(it)) {
            return Ok(None);
        }
        let Some((free_at, node)) = relief.next else {
            return Err(shortage.to_string());
        };
        self.wake(&task.service, free_at);
        let seconds = REUSE_MS / 1_000;
        Err(format!(
            "{shortage}. Node {node}, which is down, keeps its addresses for {seconds} s, or until `node rm`"
        ))
    }

    /// Releases the addresses that could satisfy `shortage`, and that no task needs any more.
    fn release(&mut self, shortage: &AllocationError) -> Relief {
        if let Some(relief) = self.released.get(shortage) {
            return relief.clone();
        }
        let input = self.input;
        let mut relief = Relief::default();
        let holds = |it: &&Assignment| it.addresses.iter().any(|it| shortage.is_resolved_by(it));
        for task in input.state.assignments().filter(holds) {
            if task.is_live() && !self.lost.contains(&task.id) {
                continue;
            }
            if task.is_live() || !has_stopped(input, task) {
                let node = task.node.as_ref().and_then(|id| input.state.node(id));
                let Some((node, since)) =
                    node.and_then(|it| Some((it, input.reaches.down_since(&it.id)?)))
                else {
                    continue;
                };
                if since.plus(REUSE_MS) > input.now {
                    let next = (since.plus(REUSE_MS), node.display_name().to_owned());
                    relief.next = relief.next.into_iter().chain([next]).min();
                    continue;
                }
            }
            self.end(task, TaskState::Shutdown);
            self.plan
                .changes
                .push(Change::ReleaseAddresses(task.id.clone()));
            relief.has_released = true;
        }
        self.released.insert(shortage.clone(), relief.clone());
        relief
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
