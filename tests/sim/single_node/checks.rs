//! Invariants that the single-node simulation checks at every step.

use crate::executor::Executor;
use skep_control::discovery::Routes;
use skep_control::engine::{Effects, View};
use skep_control::worker::Step;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct Checker {
    /// Tasks whose terminal state has been written to disk.
    terminal: BTreeMap<TaskId, TaskState>,
    /// Tasks whose terminal state is not yet on disk. A power cut may revert them.
    terminal_unsynced: BTreeMap<TaskId, TaskState>,
    routes: Routes,
}

impl Checker {
    /// Checks that no task is stopped while it is a backend. Call it after an engine step, before
    /// the effects are executed.
    pub(crate) fn check_effects(&mut self, effects: &Effects) {
        if let Some(routes) = &effects.routes {
            self.routes.clone_from(routes);
        }
        let backends: BTreeSet<&TaskId> = self
            .routes
            .services
            .iter()
            .flat_map(|service| &service.backends)
            .map(|backend| &backend.task)
            .collect();
        for step in &effects.steps {
            if let Step::Stop { task, .. } | Step::Remove { task } = step {
                assert!(
                    !backends.contains(task),
                    "{task} is stopped while it is a backend"
                );
            }
        }
    }

    /// Checks that no task leaves a terminal state. `is_synced` means that no disk write is
    /// pending.
    pub(crate) fn check_tasks(&mut self, view: &View<'_>, is_written: bool) {
        for task in view.tasks() {
            let state = task.status.state;
            match self
                .terminal
                .get(&task.id)
                .or(self.terminal_unsynced.get(&task.id))
            {
                Some(was) => assert!(
                    state.is_terminal(),
                    "{} was {was:?} and is {state:?} again",
                    task.id
                ),
                None if state.is_terminal() => {
                    self.terminal_unsynced.insert(task.id, state);
                }
                None => {}
            }
        }
        if is_written {
            self.terminal.append(&mut self.terminal_unsynced);
        }
    }

    /// Discards the terminal states that were not yet on disk.
    pub(crate) fn on_power_loss(&mut self) {
        self.terminal_unsynced.clear();
    }

    /// Checks that each slot has at most one running container, or two if a start-first update was
    /// used.
    pub(crate) fn check_slots(&self, executor: &Executor, ever_start_first: bool) {
        let mut slots: BTreeMap<(&ServiceId, u64), Vec<&TaskId>> = BTreeMap::new();
        for (task, container) in executor.running() {
            let slot = (&container.service, container.slot);
            slots.entry(slot).or_default().push(task);
        }
        let limit = if ever_start_first { 2 } else { 1 };
        for (slot, tasks) in slots {
            assert!(tasks.len() <= limit, "{slot:?} has {tasks:?}");
        }
    }
}
