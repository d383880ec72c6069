//! The scheduler: assigns each pending task to a node, or records why none fits.

pub(super) mod filter;
pub(super) mod node_usage;
pub(super) mod rank;
pub(super) mod sticky;

use super::*;
use filter::{FailureCounts, FilterFailure, explain};
use node_usage::NodeLoads;
use rank::Ranking;

/// An assignment without a node, either stored or created by this pass.
pub(super) enum Unscheduled {
    Stored(AssignmentId),
    New(usize),
}

pub(super) fn plan(pass: &mut PlanPass<'_>) {
    let mut groups: BTreeMap<(ServiceId, u64), Vec<Unscheduled>> = BTreeMap::new();
    for (id, key) in std::mem::take(&mut pass.unscheduled) {
        if !pass.ended.contains(&id) {
            groups.entry(key).or_default().push(Unscheduled::Stored(id));
        }
    }
    for (index, assignment) in pass.created.iter().enumerate() {
        if assignment.node.is_none() {
            let key = (assignment.service.clone(), assignment.revision);
            groups.entry(key).or_default().push(Unscheduled::New(index));
        }
    }
    for group in groups.into_values() {
        schedule_group(pass, group);
    }
}

/// Schedules a group of assignments with the same service and revision.
fn schedule_group(pass: &mut PlanPass<'_>, group: Vec<Unscheduled>) {
    let state = pass.input.state;
    let first = match &group[0] {
        Unscheduled::Stored(id) => state.assignment(id),
        Unscheduled::New(index) => pass.created.get(*index),
    };
    let Some(first) = first.cloned() else {
        return;
    };
    let service = state.service(&first.service);
    if let Some(reason) =
        service.and_then(|it| super::orchestrator::depends_on::wait_reason(pass.input, it))
    {
        return leave_pending(pass, &first.service, &group, &reason);
    }
    pass.ensure_loads();
    let Some(mut loads) = pass.loads.take() else {
        return;
    };
    schedule_on_nodes(pass, &mut loads, &first, group);
    pass.loads = Some(loads);
}

/// Leaves the group pending with the reason `reason`.
fn leave_pending(
    pass: &mut PlanPass<'_>,
    service: &ServiceId,
    group: &[Unscheduled],
    reason: &str,
) {
    let ids = group.iter().filter_map(|waiting| match waiting {
        Unscheduled::Stored(id) => Some(id.clone()),
        Unscheduled::New(index) => pass.created.get(*index).map(|task| task.id.clone()),
    });
    let unplaced = pass.pending.entry(service.clone()).or_default();
    let reasons = ids.map(|id| (id, reason.to_owned()));
    unplaced.assignments.extend(reasons);
}

fn schedule_on_nodes(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    first: &Assignment,
    group: Vec<Unscheduled>,
) {
    let service = loads.service_index(&first.service);
    let requirement = loads.requirement(service, first);
    let group = sticky::schedule_on_home(pass, loads, first, &requirement, group);
    if group.is_empty() {
        return;
    }
    let mut failures = FailureCounts::new();
    let mut ranking = Ranking::new(loads, &requirement, service, first.revision);
    for index in 0..loads.nodes.len() {
        match loads.failed_filter(index, service, &requirement) {
            None => ranking.add_candidate(index, &loads.nodes[index]),
            Some(failure) => *failures.entry(failure).or_default() += 1,
        }
    }
    let mut unplaced = Vec::new();
    for waiting in group {
        let found = loop {
            let Some(index) = ranking.pop_best() else {
                break None;
            };
            match loads.failed_filter(index, service, &requirement) {
                None => break Some(index),
                Some(failure) => *failures.entry(failure).or_default() += 1,
            }
        };
        let Some(index) = found else {
            unplaced.push(waiting);
            continue;
        };
        if assign(pass, loads, first, waiting, Ok(index)) {
            ranking.record_placement(index);
        }
        ranking.add_candidate(index, &loads.nodes[index]);
    }
    if stop_predecessors(pass, loads, first, &unplaced) {
        return schedule_on_nodes(pass, loads, first, unplaced);
    }
    let reason = explain(&failures, &requirement);
    for waiting in unplaced {
        assign(pass, loads, first, waiting, Err(reason.clone()));
    }
}

/// Falls back from start-first to stop-first for tasks that fit only where their predecessor runs,
/// because it holds a host port, a reservation or the node's last allowed replica. Returns true if
/// it stopped any task.
fn stop_predecessors(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    first: &Assignment,
    unplaced: &[Unscheduled],
) -> bool {
    let input = pass.input;
    let assignments = unplaced.iter().filter_map(|waiting| match waiting {
        Unscheduled::Stored(id) => input.state.assignment(id),
        Unscheduled::New(index) => pass.created.get(*index),
    });
    let blocked: BTreeSet<u64> = assignments
        .filter(|it| it.by_update)
        .map(|it| it.slot)
        .collect();
    if blocked.is_empty() {
        return false;
    }
    let mut placed: BTreeMap<u64, &Assignment> = BTreeMap::new();
    let all = input.state.assignments_of(&first.service);
    for task in
        all.filter(|it| it.node.is_some() && input.is_alive(it) && !input.is_on_down_node(it))
    {
        // A task that is stopping, or that overlaps with its successor, will soon free resources.
        let stops = !task.is_live() || pass.ended.contains(&task.id);
        if stops || placed.insert(task.slot, task).is_some() {
            return false;
        }
    }
    let is_successor = |new: &Assignment| {
        new.service == first.service && new.node.is_some() && placed.contains_key(&new.slot)
    };
    let binds = |change: &Change| match change {
        Change::Bind { assignment, .. } => {
            let bound = input.state.assignment(assignment);
            bound.is_some_and(|it| it.service == first.service && placed.contains_key(&it.slot))
        }
        _ => false,
    };
    if pass.created.iter().any(is_successor) || pass.plan.changes.iter().any(binds) {
        return false;
    }
    let service = loads.service_index(&first.service);
    let requirement = loads.requirement(service, first);
    let mut has_stopped = false;
    for old in blocked.iter().filter_map(|slot| placed.get(slot).copied()) {
        let Some(node) = old.node.as_ref().filter(|_| old.revision != first.revision) else {
            continue;
        };
        let fits = match loads.fit_replacing(node, service, &requirement, &[old]) {
            Ok(_) => true,
            // The count still includes the predecessor.
            Err(FilterFailure::ReplicasMax) => loads.node_index(node).is_some_and(|node_index| {
                loads.nodes[node_index].service_tasks(service) <= requirement.replicas_max
            }),
            Err(_) => false,
        };
        if fits {
            pass.end(old, TaskState::Shutdown);
            loads.end(old);
            has_stopped = true;
        }
    }
    has_stopped
}

/// Binds an assignment to the node at index `node_index` and allocates its addresses. `first` is
/// any assignment of the same service and revision. If `node_index` is an error or allocation
/// fails, records the pending reason and returns false.
pub(super) fn assign(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    first: &Assignment,
    waiting: Unscheduled,
    node_index: Result<usize, String>,
) -> bool {
    let state = pass.input.state;
    let mut stored = match &waiting {
        Unscheduled::Stored(id) => state.assignment(id).cloned(),
        Unscheduled::New(_) => None,
    };
    let assignment = match (&waiting, &stored) {
        (Unscheduled::New(index), _) => pass.created.get(*index),
        (Unscheduled::Stored(_), stored) => stored.as_ref(),
    };
    let Some(id) = assignment.map(|task| task.id.clone()) else {
        return false;
    };
    let allocated = node_index.and_then(|index| Ok((index, pass.allocate_addresses(first)?)));
    let (index, addresses) = match allocated {
        Ok(allocated) => allocated,
        Err(reason) => {
            let unplaced = pass.pending.entry(first.service.clone());
            unplaced.or_default().assignments.insert(id, reason);
            return false;
        }
    };
    let assignment = match (&waiting, &mut stored) {
        (Unscheduled::New(index), _) => pass.created.get_mut(*index),
        (Unscheduled::Stored(_), stored) => stored.as_mut(),
    };
    let Some(assignment) = assignment else {
        return false;
    };
    assignment.addresses = addresses;
    loads.bind(index, assignment);
    pass.plan.changes.extend(stored.and_then(bind_change));
    true
}

/// Returns the change that binds a stored assignment to its node.
fn bind_change(stored: Assignment) -> Option<Change> {
    Some(Change::Bind {
        assignment: stored.id,
        node: stored.node?,
        generic_resources: stored.generic_resources,
        addresses: stored.addresses,
    })
}
