//! Sticky scheduling: a replacement task goes to its predecessor's node, which holds the volumes,
//! as long as that node is in the cluster.
//!
//! A slot's latest assignment records this home node. It is therefore kept after it ends, even if
//! the service is scaled down and up again.

use super::filter::{FailureCounts, Requirement, explain};
use super::node_usage::NodeLoads;
use super::{Unscheduled, assign};
use crate::plan::*;

/// Schedules the assignments whose slot has a home node, and returns the rest.
pub(super) fn schedule_on_home(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    first: &Assignment,
    requirement: &Requirement,
    group: Vec<Unscheduled>,
) -> Vec<Unscheduled> {
    let state = pass.input.state;
    let stored = state.service(&first.service);
    if !stored.is_some_and(|it| is_sticky(&it.spec.labels)) {
        return group;
    }
    let homes = homes(pass.input, &first.service);
    let service = loads.service_index(&first.service);
    let mut rest = Vec::new();
    for waiting in group {
        let slot = match &waiting {
            Unscheduled::Stored(id) => state.assignment(id).map(|it| it.slot),
            Unscheduled::New(index) => pass.created.get(*index).map(|it| it.slot),
        };
        let home = slot.and_then(|slot| homes.get(&slot));
        let Some(node_index) = home.and_then(|home| loads.node_index(home.node.as_ref()?)) else {
            rest.push(waiting);
            continue;
        };
        let node = loads.nodes[node_index].node;
        let name = match node.description.hostname.as_str() {
            "" => node.id.as_str(),
            name => name,
        };
        let found = match loads.failed_filter(node_index, service, requirement) {
            None => Ok(node_index),
            Some(failure) => {
                let reason = explain(&FailureCounts::from([(failure, 1)]), requirement);
                Err(format!("its volumes are on {name}: {reason}"))
            }
        };
        assign(pass, loads, first, waiting, found);
    }
    rest
}

/// Returns the latest assignment of each slot that satisfies `is_home`.
pub(crate) fn homes<'a>(
    input: PlanInput<'a>,
    service: &ServiceId,
) -> BTreeMap<u64, &'a Assignment> {
    let mut homes: BTreeMap<u64, &Assignment> = BTreeMap::new();
    let placed = input.state.assignments_of(service);
    for assignment in placed.filter(|task| task.slot != 0 && is_home(input, task)) {
        let home = homes.entry(assignment.slot).or_insert(assignment);
        if home.born < assignment.born {
            *home = assignment;
        }
    }
    homes
}

/// Returns true if the task may have left data on its node: the node still exists and the task may
/// have run.
pub(crate) fn is_home(input: PlanInput<'_>, assignment: &Assignment) -> bool {
    let node = assignment.node.as_ref();
    let has_run = input.observed(assignment).is_none_or(|observed| {
        // The node may have discarded the earliest attempts.
        let has_all_attempts = observed
            .attempts
            .first()
            .is_some_and(|attempt| attempt.number == 1);
        !has_all_attempts || observed.attempts.iter().any(Attempt::may_have_run)
    });
    node.is_some_and(|id| input.state.node(id).is_some()) && has_run
}
