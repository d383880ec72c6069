//! Finds the lasting containers whose slots have moved to another node without them.

use super::progress::Evidence;
use skep_model::stack::MovedContainer;
use skep_model::*;

impl Evidence<'_> {
    /// Returns the service's slots whose current task is their first on its node. Only tasks count
    /// that are newer than the state's `version`.
    pub(super) fn moved_containers(self, service: &Service, version: u64) -> Vec<MovedContainer> {
        if !service.has_lasting_containers() {
            return Vec::new();
        }
        let tasks = self.state.assignments_of(&service.id);
        let mut placed: Vec<&Assignment> = tasks
            .filter(|task| task.slot != 0 && task.node.is_some() && self.may_have_run(task))
            .collect();
        placed.sort_by_key(|task| (task.slot, task.born));
        let slots = placed.chunk_by(|one, other| one.slot == other.slot);
        slots
            .filter_map(|slot| match slot {
                [.., earlier, current] if current.is_live() && current.born > version => {
                    self.move_between(service, earlier, current)
                }
                _ => None,
            })
            .collect()
    }

    /// A node that is down has reported nothing to a new leader.
    fn may_have_run(self, task: &Assignment) -> bool {
        match self.observed.get(&task.id) {
            Some(observed) => {
                let mut attempts = observed.attempts.iter();
                attempts.any(|attempt| attempt.may_have_run() || attempt.has_process())
            }
            None => !task.is_live(),
        }
    }

    fn move_between(
        self,
        service: &Service,
        earlier: &Assignment,
        current: &Assignment,
    ) -> Option<MovedContainer> {
        let old = self.state.revision(&service.id, earlier.revision)?;
        let new = self.state.revision(&service.id, current.revision)?;
        // A changed definition gets a new container on any node, so the move has cost no file.
        if earlier.node == current.node || !new.keeps_containers_of(old) {
            return None;
        }
        let hostname = |task: &Assignment| {
            let node = self.state.node(task.node.as_ref()?)?;
            Some(node.description.hostname.clone())
        };
        let attempts = self.observed.get(&earlier.id).into_iter();
        let container = attempts
            .flat_map(|observed| &observed.attempts)
            .filter_map(|attempt| attempt.status.container.as_ref())
            .next_back();
        Some(MovedContainer {
            slot: current.slot,
            from: hostname(earlier)?,
            to: hostname(current)?,
            left: container.map(|status| status.container.clone()),
        })
    }
}
