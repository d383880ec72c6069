//! Runs the leader's supervisor of stacks after each plan.

use super::*;
use crate::request::Context;
use crate::stack::Evidence;
use crate::state::Change;

impl Engine {
    /// Shows the supervisor a plan's `changes`. If there are none, adds the outcome of a stack's
    /// rollout that is due.
    pub(super) fn supervise_stacks(&mut self, at: Moment, changes: &mut Vec<Change>) {
        let Some(node) = &self.node else {
            return;
        };
        let Some(manager) = &mut self.manager else {
            return;
        };
        let time = manager.leader_time(at.now);
        let Some(leader) = &mut manager.leader_state else {
            return;
        };
        // A rollback restores what has run before, so nothing on the hosts may refuse it.
        let mut context = Context {
            state: &self.state,
            is_rollback: false,
            node,
            liveness: &self.liveness,
            data_paths: &Vec::new,
            listeners: &BTreeMap::new,
            observed: &self.observed,
            storage: &leader.storage,
            has_volume: &|_| true,
            is_lease_expired: &|_| false,
            time,
            wall: at.wall,
            random: &mut self.random,
        };
        let evidence = Evidence {
            state: &self.state,
            observed: &self.observed,
            unplaced: &manager.unplaced,
            liveness: &self.liveness,
            now: at.now,
        };
        if !changes.is_empty() {
            return leader.stacks.note(evidence, changes);
        }
        let (outcome, due) = leader.stacks.check(&mut context, evidence);
        changes.extend(outcome);
        if let Some(due) = due {
            manager.schedule_plan(due);
        }
    }
}
