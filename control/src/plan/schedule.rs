//! The scheduler: assigns each pending task to a node, or records why none fits.

use super::filter::{Miss, Misses, explain};
use super::load::Loads;
use super::rank::Ranking;
use super::sticky;
use super::*;

/// An assignment without a node, either stored or created by this pass.
pub(super) enum Waiting {
    Known(AssignmentId),
    New(usize),
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    let mut groups: BTreeMap<(ServiceId, u64), Vec<Waiting>> = BTreeMap::new();
    for (id, key) in std::mem::take(&mut draft.waiting) {
        if !draft.ended.contains(&id) {
            groups.entry(key).or_default().push(Waiting::Known(id));
        }
    }
    for (index, assignment) in draft.new.iter().enumerate() {
        if assignment.node.is_none() {
            let key = (assignment.service.clone(), assignment.revision);
            groups.entry(key).or_default().push(Waiting::New(index));
        }
    }
    for group in groups.into_values() {
        place(draft, group);
    }
}

/// Schedules a group of assignments with the same service and revision.
fn place(draft: &mut Draft<'_>, group: Vec<Waiting>) {
    let state = draft.world.state;
    let first = match &group[0] {
        Waiting::Known(id) => state.assignment(id),
        Waiting::New(index) => draft.new.get(*index),
    };
    let Some(first) = first.cloned() else {
        return;
    };
    let service = state.service(&first.service);
    if let Some(why) = service.and_then(|of| depend::reason(draft.world, of)) {
        return hold(draft, &first.service, &group, &why);
    }
    draft.measure();
    let Some(mut loads) = draft.loads.take() else {
        return;
    };
    place_on(draft, &mut loads, &first, group);
    draft.loads = Some(loads);
}

/// Leaves the group pending with the reason `why`.
fn hold(draft: &mut Draft<'_>, service: &ServiceId, group: &[Waiting], why: &str) {
    let ids = group.iter().filter_map(|waiting| match waiting {
        Waiting::Known(id) => Some(id.clone()),
        Waiting::New(index) => draft.new.get(*index).map(|of| of.id.clone()),
    });
    let of_service = draft.pending.entry(service.clone()).or_default();
    let reasons = ids.map(|id| (id, why.to_owned()));
    of_service.assignments.extend(reasons);
}

fn place_on(draft: &mut Draft<'_>, loads: &mut Loads<'_>, first: &Assignment, group: Vec<Waiting>) {
    let service = loads.service(&first.service);
    let requirement = loads.requirement(service, first);
    let group = sticky::place(draft, loads, first, &requirement, group);
    if group.is_empty() {
        return;
    }
    let mut misses = Misses::new();
    let mut ranking = Ranking::new(loads, &requirement, service, first.revision);
    for index in 0..loads.nodes.len() {
        match loads.miss(index, service, &requirement) {
            None => ranking.offer(index, &loads.nodes[index]),
            Some(miss) => *misses.entry(miss).or_default() += 1,
        }
    }
    let mut unplaced = Vec::new();
    for waiting in group {
        let found = loop {
            let Some(index) = ranking.take() else {
                break None;
            };
            match loads.miss(index, service, &requirement) {
                None => break Some(index),
                Some(miss) => *misses.entry(miss).or_default() += 1,
            }
        };
        let Some(index) = found else {
            unplaced.push(waiting);
            continue;
        };
        if give(draft, loads, first, waiting, Ok(index)) {
            ranking.placed(index);
        }
        ranking.offer(index, &loads.nodes[index]);
    }
    if stop_predecessors(draft, loads, first, &unplaced) {
        return place_on(draft, loads, first, unplaced);
    }
    let why = explain(&misses, &requirement);
    for waiting in unplaced {
        give(draft, loads, first, waiting, Err(why.clone()));
    }
}

/// Falls back from start-first to stop-first for tasks that fit only where their predecessor runs,
/// because it holds a host port, a reservation or the node's last allowed replica. Returns true if
/// it stopped any task.
fn stop_predecessors(
    draft: &mut Draft<'_>,
    loads: &mut Loads<'_>,
    first: &Assignment,
    unplaced: &[Waiting],
) -> bool {
    let world = draft.world;
    let assignments = unplaced.iter().filter_map(|waiting| match waiting {
        Waiting::Known(id) => world.state.assignment(id),
        Waiting::New(index) => draft.new.get(*index),
    });
    let blocked: BTreeSet<u64> = assignments
        .filter(|of| of.by_update)
        .map(|of| of.slot)
        .collect();
    if blocked.is_empty() {
        return false;
    }
    let mut placed: BTreeMap<u64, &Assignment> = BTreeMap::new();
    let all = world.state.assignments_of(&first.service);
    for task in all.filter(|of| of.node.is_some() && world.is_alive(of) && !world.is_lost(of)) {
        // A task that is stopping, or that overlaps with its successor, will soon free resources.
        let stops = !task.is_live() || draft.ended.contains(&task.id);
        if stops || placed.insert(task.slot, task).is_some() {
            return false;
        }
    }
    let is_successor = |new: &Assignment| {
        new.service == first.service && new.node.is_some() && placed.contains_key(&new.slot)
    };
    let binds = |change: &Change| match change {
        Change::Bind { assignment, .. } => {
            let bound = world.state.assignment(assignment);
            bound.is_some_and(|of| of.service == first.service && placed.contains_key(&of.slot))
        }
        _ => false,
    };
    if draft.new.iter().any(is_successor) || draft.plan.changes.iter().any(binds) {
        return false;
    }
    let service = loads.service(&first.service);
    let requirement = loads.requirement(service, first);
    let mut has_stopped = false;
    for old in blocked.iter().filter_map(|slot| placed.get(slot).copied()) {
        let Some(node) = old.node.as_ref().filter(|_| old.revision != first.revision) else {
            continue;
        };
        let fits = match loads.place_instead(node, service, &requirement, &[old]) {
            Ok(_) => true,
            // The count still includes the predecessor.
            Err(Miss::ReplicasMax) => loads
                .place(node)
                .is_some_and(|at| loads.nodes[at].of_service(service) <= requirement.replicas_max),
            Err(_) => false,
        };
        if fits {
            draft.end(old, TaskState::Shutdown);
            loads.end(old);
            has_stopped = true;
        }
    }
    has_stopped
}

/// Binds an assignment to the node at index `place` and allocates its addresses. `first` is any
/// assignment of the same service and revision. If `place` is an error or allocation fails, records
/// the pending reason and returns false.
pub(super) fn give(
    draft: &mut Draft<'_>,
    loads: &mut Loads<'_>,
    first: &Assignment,
    waiting: Waiting,
    place: Result<usize, String>,
) -> bool {
    let state = draft.world.state;
    let mut known = match &waiting {
        Waiting::Known(id) => state.assignment(id).cloned(),
        Waiting::New(_) => None,
    };
    let assignment = match (&waiting, &known) {
        (Waiting::New(index), _) => draft.new.get(*index),
        (Waiting::Known(_), known) => known.as_ref(),
    };
    let Some(id) = assignment.map(|of| of.id.clone()) else {
        return false;
    };
    let given = place.and_then(|index| Ok((index, draft.addresses_of(first)?)));
    let (index, addresses) = match given {
        Ok(given) => given,
        Err(why) => {
            let of_service = draft.pending.entry(first.service.clone());
            of_service.or_default().assignments.insert(id, why);
            return false;
        }
    };
    let assignment = match (&waiting, &mut known) {
        (Waiting::New(index), _) => draft.new.get_mut(*index),
        (Waiting::Known(_), known) => known.as_mut(),
    };
    let Some(assignment) = assignment else {
        return false;
    };
    assignment.addresses = addresses;
    loads.bind(index, assignment);
    draft.plan.changes.extend(known.and_then(bind));
    true
}

/// Returns the change that binds a stored assignment to its node.
fn bind(known: Assignment) -> Option<Change> {
    Some(Change::Bind {
        assignment: known.id,
        node: known.node?,
        generic_resources: known.generic_resources,
        addresses: known.addresses,
    })
}
