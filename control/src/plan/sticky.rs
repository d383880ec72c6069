//! Sticky scheduling: a replacement task goes to its predecessor's node, which holds the volumes,
//! as long as that node is in the cluster.
//!
//! A slot's latest assignment records this home node. It is therefore kept after it ends, even if
//! the service is scaled down and up again.

use super::filter::{Misses, Requirement, explain};
use super::load::Loads;
use super::schedule::{Waiting, give};
use super::*;

/// Schedules the assignments whose slot has a home node, and returns the rest.
pub(super) fn place(
    draft: &mut Draft<'_>,
    loads: &mut Loads<'_>,
    first: &Assignment,
    requirement: &Requirement,
    group: Vec<Waiting>,
) -> Vec<Waiting> {
    let state = draft.world.state;
    let known = state.service(&first.service);
    if !known.is_some_and(|of| is_sticky(&of.spec.labels)) {
        return group;
    }
    let homes = homes(draft.world, &first.service);
    let service = loads.service(&first.service);
    let mut rest = Vec::new();
    for waiting in group {
        let slot = match &waiting {
            Waiting::Known(id) => state.assignment(id).map(|of| of.slot),
            Waiting::New(index) => draft.new.get(*index).map(|of| of.slot),
        };
        let home = slot.and_then(|slot| homes.get(&slot));
        let Some(place) = home.and_then(|home| loads.place(home.node.as_ref()?)) else {
            rest.push(waiting);
            continue;
        };
        let node = loads.nodes[place].node;
        let name = match node.description.hostname.as_str() {
            "" => node.id.as_str(),
            name => name,
        };
        let found = match loads.miss(place, service, requirement) {
            None => Ok(place),
            Some(miss) => {
                let why = explain(&Misses::from([(miss, 1)]), requirement);
                Err(format!("its volumes are on {name}: {why}"))
            }
        };
        give(draft, loads, first, waiting, found);
    }
    rest
}

/// Returns the latest assignment of each slot that satisfies `is_home`.
pub(super) fn homes<'a>(world: World<'a>, service: &ServiceId) -> BTreeMap<u64, &'a Assignment> {
    let mut homes: BTreeMap<u64, &Assignment> = BTreeMap::new();
    let placed = world.state.assignments_of(service);
    for assignment in placed.filter(|of| of.slot != 0 && is_home(world, of)) {
        let home = homes.entry(assignment.slot).or_insert(assignment);
        if home.born < assignment.born {
            *home = assignment;
        }
    }
    homes
}

/// Returns true if the task may have left data on its node: the node still exists and the task may
/// have run.
pub(super) fn is_home(world: World<'_>, assignment: &Assignment) -> bool {
    let node = assignment.node.as_ref();
    let has_run = world.seen(assignment).is_none_or(|seen| {
        // The node may have discarded the earliest attempts.
        let is_whole = seen.attempts.first().is_some_and(|of| of.number == 1);
        !is_whole || seen.attempts.iter().any(Attempt::may_have_run)
    });
    node.is_some_and(|id| world.state.node(id).is_some()) && has_run
}
