//! Hands a slot's lasting container from each task to the next.
//!
//! The executor removes a container with the last task that has it.
//!
//! Invariants:
//! - Two tasks never run in one container.
//! - The history limit takes neither the slot's current container, nor the one that it replaced.

use super::*;

/// One attempt that has, or had, a container.
struct ContainerUse<'a> {
    container: &'a ContainerId,
    attempt: &'a Attempt,
    assigned: &'a NodeAssignment,
}

impl Worker {
    /// Returns the runs of a slot that have lasting containers: first the live ones, which are older
    /// than the failed ones after a rollback, and then the latest.
    fn lasting_runs(&self, slot: &(ServiceId, u64)) -> Vec<&Run> {
        let ids = self.slots.get(slot).into_iter().flatten().rev();
        let mut runs: Vec<&Run> = ids
            .filter_map(|(_, id)| self.runs.get(id))
            .filter(|run| run.assigned().has_lasting_container())
            .collect();
        runs.sort_by_key(|run| !run.assigned().is_live());
        runs
    }

    /// Returns the latest attempt that `counts` for each of the slot's latest containers.
    fn latest_uses(
        &self,
        slot: &(ServiceId, u64),
        counts: impl Fn(&Attempt) -> bool,
    ) -> Vec<ContainerUse<'_>> {
        let mut uses: Vec<ContainerUse<'_>> = Vec::new();
        for run in self.lasting_runs(slot) {
            for attempt in run.kept_attempts().filter(|attempt| counts(attempt)) {
                if let Some(ContainerStatus { container, .. }) = &attempt.status.container
                    && uses.iter().all(|later| later.container != container)
                {
                    uses.push(ContainerUse {
                        container,
                        attempt,
                        assigned: run.assigned(),
                    });
                }
            }
        }
        uses.truncate(LASTING_CONTAINERS_MAX);
        uses
    }

    /// Returns the tasks that must stay in the slot's history, so that its containers stay.
    pub(super) fn container_holders(&self, slot: &(ServiceId, u64)) -> Vec<TaskId> {
        // Only an attempt that has ended is in the node's log with its container.
        let uses = self.latest_uses(slot, |attempt| attempt.status.state.is_terminal());
        uses.iter().map(|used| used.attempt.task.clone()).collect()
    }

    /// Tells each `Prepare` among the steps from index `first` on which container to take over.
    pub(super) fn name_container_to_take_over(&mut self, id: &AssignmentId, first: usize) {
        for index in first..self.out.steps.len() {
            let Step::Prepare(prepared) = &self.out.steps[index] else {
                continue;
            };
            let container = self.container_to_take_over(id, &prepared.task);
            if let Step::Prepare(prepared) = &mut self.out.steps[index] {
                let labels = &mut prepared.service_labels;
                // Only this node may choose the container, and not whoever wrote the service's labels.
                labels.remove(TAKES_OVER_LABEL);
                labels.extend(container.map(|id| (TAKES_OVER_LABEL.to_owned(), id.to_string())));
            }
        }
    }

    fn container_to_take_over(&self, id: &AssignmentId, task: &TaskId) -> Option<ContainerId> {
        let run = self.runs.get(id)?;
        let own = run.assigned();
        let mut uses = self.latest_uses(&run.slot(), |attempt| attempt.task != *task);
        if own.service_labels.contains_key(NEW_CONTAINER_LABEL) {
            uses.truncate(1);
        }
        let mut is_latest = true;
        let suitable = uses.into_iter().find(|used| {
            if !own.keeps_container_of(used.assigned) {
                return false;
            }
            // The leader stops the predecessor of a start-first task only once that task runs.
            let will_be_free = used.assigned.id == own.id
                || !used.assigned.is_live()
                || own.desired == TaskState::Ready;
            // A container that an edit of mounted files has replaced is outdated, unless that edit
            // is taken back.
            let is_current = std::mem::take(&mut is_latest)
                || own.task.container_spec.mounts == used.assigned.task.container_spec.mounts;
            will_be_free && is_current
        });
        suitable.map(|used| used.container.clone())
    }

    /// Returns true if a task is ready to start in a container in which another still runs.
    pub(super) fn awaits_its_container(&self, id: &AssignmentId) -> bool {
        let Some(run) = self.runs.get(id) else {
            return false;
        };
        let ready = run.observed().latest().filter(|attempt| {
            attempt.status.state == TaskState::Ready && run.assigned().has_lasting_container()
        });
        let Some(own) = ready.and_then(|attempt| attempt.status.container.as_ref()) else {
            return false;
        };
        let has_process = |attempt: &Attempt| {
            matches!(
                attempt.status.state,
                TaskState::Starting | TaskState::Running
            )
        };
        let running = self.latest_uses(&run.slot(), has_process);
        running.iter().any(|used| *used.container == own.container)
    }

    /// Returns the live run that has the container of `task`, or is to take it over.
    fn live_run_with_container_of(&self, task: &TaskId) -> Option<&Run> {
        let (id, _) = self.tasks.get(task)?;
        let own = self.runs.get(id)?;
        if own.assigned().is_live() {
            return Some(own);
        }
        self.lasting_runs(&own.slot()).into_iter().find(|run| {
            run.assigned().is_live() && run.assigned().keeps_container_of(own.assigned())
        })
    }

    /// Returns true if [`Self::start_container`] has an effect.
    pub(crate) fn may_start_container(&self, task: &TaskId) -> bool {
        let run = self.live_run_with_container_of(task);
        run.is_some_and(|run| run.assigned().has_lasting_container())
    }

    /// Starts the container of `task` again at a user's request, unless the leader has ended its slot.
    pub(crate) fn start_container(&mut self, at: Moment, task: &TaskId) {
        if self.may_start_container(task) {
            self.change_live_run(at, task, |run, _| run.start_on_request(at.now));
        }
    }

    /// Stops the container of `task` at a user's request, and keeps it stopped.
    pub(crate) fn stop_container(&mut self, at: Moment, task: &TaskId) {
        self.change_live_run(at, task, |run, steps| run.stop_on_request(at, steps));
    }

    fn change_live_run(
        &mut self,
        at: Moment,
        task: &TaskId,
        change: impl FnOnce(&mut Run, &mut Vec<Step>),
    ) {
        let run = self.live_run_with_container_of(task);
        if let Some(id) = run.map(|run| run.assigned().id.clone())
            && let Some(run) = self.runs.get_mut(&id)
        {
            change(run, &mut self.out.steps);
            self.drive(at, &id);
        }
    }
}

#[cfg(test)]
mod tests;
