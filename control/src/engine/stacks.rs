//! Runs the leader's supervisor of stacks between two plans.

use super::*;
use crate::request::Context;
use crate::stack::Evidence;

impl Engine {
    /// Proposes the outcome of a stack's rollout, if one is due. No proposal may be in flight.
    pub(super) fn supervise_stacks(&mut self, at: Moment, effects: &mut AnyEffects) {
        let (Some(node), Some(manager)) = (&self.node, &mut self.manager) else {
            return;
        };
        let time = manager.leader_time(at.now);
        let Some(leader) = &mut manager.leader_state else {
            return;
        };
        // A rollback restores what has run before, so nothing on the hosts may refuse it.
        let mut context = Context {
            state: &self.state,
            node,
            liveness: &self.liveness,
            data_paths: &Vec::new,
            listeners: &BTreeMap::new,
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
        let (changes, due) = leader.stacks.check(&mut context, evidence);
        if let Some(due) = due {
            manager.schedule_plan(due);
        }
        if !changes.is_empty() {
            self.propose(at, changes, None, effects);
        }
    }
}
