//! The scheduler: assigns each pending task to a node, or records why none fits.

pub(super) mod data;
pub(super) mod filter;
mod group;
mod lasting;
pub(super) mod namespaces;
pub(super) mod node_usage;
pub(super) mod project;
pub(super) mod rank;
pub(super) mod sticky;

use super::orchestrator::depends_on;
use super::*;
use group::Group;
use host_paths::Obstacle;
use node_usage::NodeLoads;
use rank::Ranking;

/// An assignment without a node.
struct Unscheduled {
    task: Assignment,
    /// Its index among the assignments that this pass creates. `None` if it is stored.
    created: Option<usize>,
}

pub(super) fn plan(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    let stored = std::mem::take(&mut pass.unscheduled).into_iter();
    let stored = stored
        .filter(|task| !pass.ended.contains(&task.id))
        .map(|task| (None, task));
    let created = (0..)
        .map(Some)
        .zip(&pass.created)
        .filter(|(_, task)| task.node.is_none());
    let mut groups: BTreeMap<(ServiceId, u64), Vec<Unscheduled>> = BTreeMap::new();
    for (created, task) in stored.chain(created) {
        let group = groups.entry((task.service.clone(), task.revision));
        group.or_default().push(Unscheduled {
            task: task.clone(),
            created,
        });
    }
    for ((service, _), tasks) in groups {
        if let Some(service) = state.service(&service) {
            schedule_group(pass, service, tasks);
        }
    }
}

/// Schedules tasks of one revision.
fn schedule_group<'a>(pass: &mut PlanPass<'a>, service: &'a Service, tasks: Vec<Unscheduled>) {
    let input = pass.input;
    let reason = depends_on::wait_reason(input, service)
        .or_else(|| depends_on::update_wait_reason(input, service, &tasks[0].task))
        .or_else(|| known_data::gone_volume(input, service))
        .or_else(|| {
            let mut all = data::sharers(pass, service);
            all.extend(project::awaited_lookups(pass, service));
            all.push(service);
            all.into_iter()
                .find_map(|other| host_paths::unanswered(pass, other))
        });
    if let Some(reason) = reason {
        return tasks
            .into_iter()
            .for_each(|task| leave_pending(pass, task, reason.clone()));
    }
    pass.ensure_loads();
    let Some(mut loads) = pass.loads.take() else {
        return;
    };
    let group = Group::new(input.state, &mut loads, service, &tasks[0].task);
    let mut rest = Vec::new();
    for mut waiting in tasks {
        let home = match home(pass, &mut loads, &group, &waiting.task) {
            Ok(home) => home,
            Err(reason) => {
                leave_pending(pass, waiting, reason);
                continue;
            }
        };
        let Some(index) = home else {
            // The first task chooses the node of a new volume, so it is placed before the next looks.
            if data::has_common_volume(input.state, service, &waiting.task) {
                schedule_on_nodes(pass, &mut loads, &group, vec![waiting]);
            } else {
                rest.push(waiting);
            }
            continue;
        };
        fall_back_to_stop_first(pass, &mut loads, &group, &mut waiting, index);
        match data::wait_reason(pass, &mut loads, &group, &waiting.task, index) {
            Some(reason) => {
                replication::tasks::adopt(pass, &waiting.task, loads.nodes[index].node);
                leave_pending(pass, waiting, reason);
            }
            None => drop(assign(pass, &mut loads, &group, waiting, index)),
        }
    }
    if !rest.is_empty() {
        schedule_on_nodes(pass, &mut loads, &group, rest);
    }
    pass.loads = Some(loads);
}

/// Returns the index of the node on which the task must run, if there is one, or what it waits for.
fn home(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    task: &Assignment,
) -> Result<Option<usize>, String> {
    let primary =
        replication::tasks::home(pass.input, task)?.and_then(|node| loads.node_index(&node));
    let owner = namespaces::home(pass, loads, group, task)?;
    let returned = known_data::home_after_removal(pass.input, group.service, task)?;
    let own = owner
        .or(primary)
        .or(returned.and_then(|node| loads.node_index(&node)))
        .or_else(|| data::home(pass, loads, group, task))
        .or_else(|| lasting::home(pass, loads, group, task));
    match own {
        Some(index) => Ok(Some(index)),
        None => project::home(pass, loads, group, task),
    }
}

fn leave_pending(pass: &mut PlanPass<'_>, waiting: Unscheduled, reason: String) {
    let unplaced = pass.pending.entry(waiting.task.service).or_default();
    unplaced.assignments.insert(waiting.task.id, reason);
}

/// Returns the nodes that fit. Where there is a choice, those are left out on which the revision
/// keeps failing, or on which a service that shares a volume could not run. Also returns why
/// host paths exclude a node that fits otherwise.
fn candidates(
    pass: &mut PlanPass<'_>,
    loads: &NodeLoads<'_>,
    group: &Group<'_>,
    failures: &mut BTreeMap<usize, FilterFailure>,
) -> (Vec<usize>, Option<Obstacle>) {
    let mut fitting = Vec::new();
    let mut obstacles = Vec::new();
    let node = |index: &usize| loads.nodes[*index].node;
    for index in 0..loads.nodes.len() {
        match loads.failed_filter(index, group.index, &group.requirement) {
            None => match host_paths::missing_on(pass, group.service, group.revision, node(&index))
            {
                Ok(_) => fitting.push(index),
                Err(obstacle) => obstacles.push(obstacle),
            },
            Some(failure) => drop(failures.insert(index, failure)),
        }
    }
    keep_best(&mut fitting, |index| {
        loads.nodes[*index].failure_penalty(group.index, group.revision) == 0
    });
    let state = pass.input.state;
    let sharers = data::sharers(pass, group.service);
    for service in [&group.service].into_iter().chain(&sharers) {
        keep_best(&mut fitting, |index| {
            socket_users::suits(state, &service.spec, node(index))
        });
    }
    let has_paths = |it: &Service, index: &usize| {
        host_paths::missing_on(pass, it, it.revision, node(index)).is_ok()
    };
    for other in &sharers {
        if let Some(revision) = state.revision(&other.id, other.revision) {
            let requirement = Requirement::from_revision(revision);
            keep_best(&mut fitting, |index| requirement.may_run_on(node(index)));
        }
        keep_best(&mut fitting, |index| has_paths(other, index));
    }
    for service in [group.service]
        .into_iter()
        .chain(sharers)
        .filter(|_| !pass.paths.is_empty())
    {
        keep_best(&mut fitting, |index| {
            host_paths::affinity(pass, service, node(index))
        });
    }
    project::keep_roomiest(pass, loads, group.service, &mut fitting);
    (fitting, obstacles.into_iter().min())
}

/// Keeps the nodes with the highest merit.
fn keep_best<T: Ord>(nodes: &mut Vec<usize>, merit: impl Fn(&usize) -> T) {
    let best = nodes.iter().map(&merit).max();
    nodes.retain(|index| Some(merit(index)) == best);
}

fn schedule_on_nodes(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    tasks: Vec<Unscheduled>,
) {
    let input = pass.input;
    let leaving = group.leaving(
        pass,
        loads,
        &tasks.iter().map(|waiting| waiting.task.slot).collect(),
    );
    let mut ranking = Ranking::new(
        loads,
        &group.requirement,
        group.index,
        group.revision,
        leaving,
    );
    let mut failures = BTreeMap::new();
    let (fitting, obstacle) = candidates(pass, loads, group, &mut failures);
    for index in fitting {
        ranking.add_candidate(index, &loads.nodes[index]);
    }
    let mut unplaced = Vec::new();
    let mut is_freeing = group.is_freeing(pass);
    for mut waiting in tasks {
        let best = std::iter::from_fn(|| ranking.pop_best()).find(|index| {
            let failure = loads.failed_filter(*index, group.index, &group.requirement);
            failures.extend(failure.map(|failure| (*index, failure)));
            failure.is_none()
        });
        let previous = group.previous_node(loads, &waiting.task);
        if let Some(index) = previous.filter(|_| best.is_none() && !is_freeing) {
            fall_back_to_stop_first(pass, loads, group, &mut waiting, index);
        }
        let previous = previous.filter(|index| {
            group.failure(input, loads, &waiting.task, *index).is_none()
                && host_paths::missing_on(
                    pass,
                    group.service,
                    group.revision,
                    loads.nodes[*index].node,
                )
                .is_ok()
                && best.is_none_or(|best| {
                    let suits = |index: usize| {
                        socket_users::suits(
                            input.state,
                            &group.service.spec,
                            loads.nodes[index].node,
                        )
                    };
                    (suits(*index) || !suits(best)) && stays(&ranking, loads, group, *index, best)
                })
        });
        let Some(index) = previous.or(best) else {
            unplaced.push(waiting);
            continue;
        };
        is_freeing |= waiting.task.by_update && waiting.task.desired == TaskState::Running;
        if assign(pass, loads, group, waiting, index) {
            ranking.record_placement(index);
        }
        for index in previous.into_iter().chain(best) {
            ranking.add_candidate(index, &loads.nodes[index]);
        }
    }
    let mut counts = FailureCounts::new();
    failures
        .into_values()
        .for_each(|failure| *counts.entry(failure).or_default() += 1);
    let mut reason = explain(&counts, &group.requirement);
    reason.extend(obstacle.map(|obstacle| format!(": {}", obstacle.into_reason())));
    for waiting in unplaced {
        leave_pending(pass, waiting, reason.clone());
    }
}

/// Returns true if a replacement stays on the node `previous` although `best` ranks first. A task
/// that may have written to a directory there leaves only for the spread of its own service.
fn stays(
    ranking: &Ranking,
    loads: &NodeLoads<'_>,
    group: &Group<'_>,
    previous: usize,
    best: usize,
) -> bool {
    let [previous, best] = [previous, best].map(|index| ranking.merit(index, &loads.nodes[index]));
    previous <= best || previous.0 == best.0 && volumes::prefers_its_node(group.service)
}

/// Makes a start-first task wait for its predecessor to stop, if only then it fits on the node at
/// `index`: the predecessor holds a host port, a reservation or the node's last allowed replica.
fn fall_back_to_stop_first(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    waiting: &mut Unscheduled,
    index: usize,
) {
    let input = pass.input;
    let task = &waiting.task;
    let is_update = || {
        group
            .slot(task)
            .iter()
            .any(|old| old.is_live() && old.revision != task.revision)
    };
    if task.by_update
        && is_update()
        && group.failure(input, loads, task, index).is_some()
        && group
            .failure_after_handover(input, loads, task, index)
            .is_none()
    {
        make_stop_first(pass, group, waiting);
    }
}

fn make_stop_first(pass: &mut PlanPass<'_>, group: &Group<'_>, waiting: &mut Unscheduled) {
    let task = &waiting.task;
    let index = *waiting.created.get_or_insert_with(|| {
        // A stored desired state cannot go back.
        pass.end(task, TaskState::Remove);
        pass.create_successor(group.service, task.slot, task.revision, TaskState::Ready);
        pass.created.len() - 1
    });
    pass.created[index].desired = TaskState::Ready;
    waiting.task = pass.created[index].clone();
}

/// Binds a task to the node at `index` and allocates its addresses. If it must wait, records the
/// reason and returns false.
fn assign(
    pass: &mut PlanPass<'_>,
    loads: &mut NodeLoads<'_>,
    group: &Group<'_>,
    mut waiting: Unscheduled,
    index: usize,
) -> bool {
    let node = loads.nodes[index].node;
    let claimed = host_paths::claim(pass, group.service, group.revision, node);
    if let Err(reason) = claimed.and_then(|()| replication::tasks::claim(pass, &waiting.task, node))
    {
        if host_paths::missing_on(pass, group.service, group.revision, node).is_ok() {
            // It will run there once its directories and volumes exist, so the next tasks must reckon with it.
            loads.bind(index, &mut waiting.task.clone());
            note_placement(pass, group.service, node);
        }
        leave_pending(pass, waiting, reason);
        return false;
    }
    let mut holders = group.predecessors(pass.input, &waiting.task);
    let is_start_first = waiting.task.desired == TaskState::Running;
    holders.retain(|old| {
        waiting.task.by_update && (!is_start_first || old.revision != group.revision)
    });
    let addresses = match pass.allocate_addresses(&waiting.task, &holders) {
        Ok(Some(addresses)) => addresses,
        Ok(None) => {
            if is_start_first {
                make_stop_first(pass, group, &mut waiting);
            }
            Vec::new()
        }
        Err(reason) => {
            leave_pending(pass, waiting, reason);
            return false;
        }
    };
    let Unscheduled { mut task, created } = waiting;
    task.addresses = addresses;
    loads.with_released(&group.inherited(pass.input, &task), |it| {
        it.bind(index, &mut task)
    });
    if volumes::is_single(group.service) {
        note_placement(pass, group.service, node);
    } else if data::has_common_volume(pass.input.state, group.service, &task) {
        pass.placed.insert(task.service.clone(), node.id.clone());
    }
    match created {
        Some(index) => pass.created[index] = task,
        None => pass.plan.changes.extend(bind_change(task)),
    }
    true
}

fn note_placement(pass: &mut PlanPass<'_>, service: &Service, node: &Node) {
    pass.placed.insert(service.id.clone(), node.id.clone());
    project::note_placement(pass, service, &node.id);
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
