//! Limits the tasks that a node accepts, whatever the leader assigns.
//!
//! The planner already respects a node's capacity. These checks cover a leader or a log of an older
//! version.
//!
//! Invariant: a task that has run here is never dropped for lack of capacity.

use super::*;
use crate::limits::{NodeLimits, estimated_size};

/// Maximum number of never-started tasks that are resumed after a restart. The leader assigns the
/// others again.
const RESUMED_MAX: usize = 256;

impl Worker {
    /// Sets how much this node can hold.
    pub(crate) fn set_limits(&mut self, limits: NodeLimits) {
        self.limits = Some(limits.with_slack());
    }

    /// Drops the new assignments that do not fit, newest first.
    pub(super) fn admit(&self, assignments: &mut Vec<NodeAssignment>) {
        let is_new = |it: &NodeAssignment| it.is_live() && !self.runs.contains_key(&it.id);
        let Some(limits) = self.limits.filter(|_| assignments.iter().any(is_new)) else {
            return;
        };
        let mut live: Vec<&NodeAssignment> = assignments.iter().filter(|it| it.is_live()).collect();
        live.retain(|it| {
            !self
                .seen(&it.id)
                .is_some_and(|observed| observed.is_exhausted)
        });
        live.sort_by_key(|it| (is_new(it), it.born));
        let mut rejected = BTreeSet::new();
        let mut tasks = 0;
        let mut bytes = 0;
        for assigned in live {
            tasks += 1;
            bytes += estimated_size(&assigned.task);
            if is_new(assigned) && !limits.fits(tasks, bytes) {
                rejected.insert(assigned.id.clone());
            }
        }
        if !rejected.is_empty() {
            log::warn!(
                "{} tasks are not started: they exceed the limit \"tasks on a node\"",
                rejected.len()
            );
            assignments.retain(|it| !rejected.contains(&it.id));
        }
    }

    /// Drops never-started tasks beyond `RESUMED_MAX`. Their containers, if any, are then removed
    /// as strays.
    pub(super) fn shed_unstarted(&mut self, found: &[Observation]) {
        let is_unstarted = |it: &&Observation| {
            matches!(
                it,
                Observation::Prepared { .. } | Observation::Preparing { .. }
            )
        };
        let started = found.iter().filter(|it| !is_unstarted(it));
        let started: BTreeSet<&TaskId> = started.filter_map(Observation::task).collect();
        let has_run = |it: &Attempt| it.has_run() || started.contains(&it.task);
        let runs = self.runs.values().filter(|run| run.assigned().is_live());
        let runs = runs.filter(|run| {
            !run.observed().is_exhausted && !run.observed().attempts.iter().any(has_run)
        });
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
