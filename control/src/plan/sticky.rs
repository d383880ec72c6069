//! Tasks that stay with their volumes: one that replaces another goes to the
//! node where that was, for as long as the cluster has that node.
//!
//! Where a slot is at home is what its latest assignment says, so that one is
//! kept when it is over, also when the service is scaled down and up again.

use super::load::Loads;
use super::require::{Misses, Requirement, explain};
use super::schedule::{Waiting, give};
use super::*;

/// Places what has a home; returns the rest.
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

/// The latest assignment of each slot that had a node.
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

/// It may have left something there: it has a node that is still known, and is
/// not known never to have run.
pub(super) fn is_home(world: World<'_>, assignment: &Assignment) -> bool {
    let node = assignment.node.as_ref();
    let has_run = world.seen(assignment).is_none_or(|seen| {
        // Of many attempts the first ones are forgotten.
        let is_whole = seen.attempts.first().is_some_and(|of| of.number == 1);
        !is_whole || seen.attempts.iter().any(Attempt::may_have_run)
    });
    node.is_some_and(|id| world.state.node(id).is_some()) && has_run
}
