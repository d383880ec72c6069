//! Limits the tasks that a node accepts, whatever the leader assigns.
//!
//! The planner already respects a node's capacity. These checks cover a leader or a log of an older
//! version.
//!
//! Invariant: a task that has run here is never dropped for lack of capacity.

use super::*;
use crate::limits::{NodeRoom, weight};

/// Maximum number of never-started tasks that are resumed after a restart. The leader assigns the
/// others again.
const RESUMED_MAX: usize = 256;

impl Worker {
    /// Sets how much this node can hold.
    pub(crate) fn set_room(&mut self, room: NodeRoom) {
        self.room = Some(room.with_slack());
    }

    /// Drops the new assignments that do not fit, newest first.
    pub(super) fn admit(&self, assignments: &mut Vec<Assigned>) {
        let is_new = |of: &Assigned| of.is_live() && !self.runs.contains_key(&of.id);
        let Some(room) = self.room.filter(|_| assignments.iter().any(is_new)) else {
            return;
        };
        let mut live: Vec<&Assigned> = assignments.iter().filter(|of| of.is_live()).collect();
        live.retain(|of| !self.seen(&of.id).is_some_and(|seen| seen.is_exhausted));
        live.sort_by_key(|of| (is_new(of), of.born));
        let mut refused = BTreeSet::new();
        let (mut tasks, mut bytes) = (0, 0);
        for assigned in live {
            (tasks, bytes) = (tasks + 1, bytes + weight(&assigned.task));
            if is_new(assigned) && !room.holds(tasks, bytes) {
                refused.insert(assigned.id.clone());
            }
        }
        if !refused.is_empty() {
            log::warn!(
                "{} tasks are not started: they exceed the limit \"tasks on a node\"",
                refused.len()
            );
            assignments.retain(|of| !refused.contains(&of.id));
        }
    }

    /// Drops never-started tasks beyond `RESUMED_MAX`. Their containers, if any, are then removed
    /// as strays.
    pub(super) fn shed_unstarted(&mut self, found: &[Observation]) {
        let is_unstarted = |of: &&Observation| {
            matches!(
                of,
                Observation::Prepared { .. } | Observation::Preparing { .. }
            )
        };
        let started = found.iter().filter(|of| !is_unstarted(of));
        let started: BTreeSet<&TaskId> = started.filter_map(Observation::task).collect();
        let has_run = |of: &Attempt| of.has_run() || started.contains(&of.task);
        let runs = self.runs.values().filter(|run| run.assigned().is_live());
        let runs =
            runs.filter(|run| !run.seen().is_exhausted && !run.seen().attempts.iter().any(has_run));
        let mut unstarted: Vec<(u64, AssignmentId)> = runs
            .map(|run| (run.assigned().born, run.assigned().id.clone()))
            .collect();
        unstarted.sort();
        for (_, id) in unstarted.into_iter().skip(RESUMED_MAX) {
            self.drop_run(&id);
            self.out.records.push(NodeRecord::Dropped(id));
            // So that the leader sends the set again.
            self.generation = 0;
        }
    }
}
