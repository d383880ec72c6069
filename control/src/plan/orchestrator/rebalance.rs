//! Moves tasks onto newly joined nodes. Enabled by the label `skep.rebalance=true` on the cluster
//! or the service.
//!
//! Invariant: moves are start-first, one per service at a time and at most `MOVES_MAX` in total. A
//! task moves only while all tasks of its service are running, so no move costs a healthy replica.
//! A task with a local volume never moves.

use super::{SlotKey, Slots};
use crate::plan::scheduler::filter::Requirement;
use crate::plan::scheduler::node_usage::NodeLoads;
use crate::plan::scheduler::rank::Ranking;
use crate::plan::*;
use skep_model::labels::REBALANCE_LABEL;

/// Rebalancing pauses while this many replacements are in flight in the cluster, for any reason.
const MOVES_MAX: usize = 4;

/// Minimum uptime before a node receives rebalanced tasks, in milliseconds.
const UPTIME_MS_MIN: u64 = 30_000;

/// How long all tasks of a service must have been running before the next move, in milliseconds.
const STABLE_MS_MIN: u64 = 10_000;

/// A service whose tasks are all up and may be moved.
pub(crate) struct Candidate<'a> {
    service: &'a Service,
    slots: Vec<(u64, &'a Assignment)>,
}

/// Returns the service as a candidate if it may be rebalanced now.
pub(super) fn candidate<'a>(
    pass: &mut PlanPass<'a>,
    service: &'a Service,
    slots: &Slots<'a>,
) -> Option<Candidate<'a>> {
    let input = pass.input;
    let is_updating = service
        .update_status
        .as_ref()
        .is_some_and(|status| status.state.is_active() || status.state.is_paused());
    let labels = &service.spec.labels;
    let task = &service.spec.task_template;
    let is_pinned = is_fenced(labels)
        || is_sticky(labels)
        || volumes::has_local(task)
        || runs_once(labels, task);
    if !is_enabled(input.state, service) || is_updating || is_pinned || slots.len() < 2 {
        return None;
    }
    let mut tasks = Vec::new();
    let mut stable_at = input.now;
    for (key, slot) in slots {
        let SlotKey::Number(number) = key else {
            return None;
        };
        let [only] = &slot.live[..] else {
            return None;
        };
        if !slot.stopping.is_empty() {
            return None;
        }
        let observed = input.observed(only).filter(|_| input.is_running(only))?;
        let since = observed.latest()?.running_since?;
        stable_at = stable_at.max(since.plus(STABLE_MS_MIN));
        let is_renewed = pass.is_renewed(&service.id, *number);
        if is_renewed || pass.ended.contains(&only.id) {
            return None;
        }
        tasks.push((*number, *only));
    }
    if stable_at > input.now {
        pass.wake(&service.id, stable_at);
        return None;
    }
    Some(Candidate {
        service,
        slots: tasks,
    })
}

pub(crate) fn is_enabled(state: &State, service: &Service) -> bool {
    let of_swarm = || {
        let is_enabled = label_bool(&state.cluster()?.spec.labels, REBALANCE_LABEL)?;
        Some(is_enabled && !volumes::prefers_its_node(service))
    };
    label_bool(&service.spec.labels, REBALANCE_LABEL).or_else(of_swarm) == Some(true)
}

pub(crate) fn plan(pass: &mut PlanPass<'_>) {
    for candidate in std::mem::take(&mut pass.candidates) {
        let created = pass.created.iter().filter(|task| task.by_update).count();
        if pass.in_flight + created >= MOVES_MAX {
            // Each replacement that starts frees capacity and triggers another pass.
            pass.blocked.insert(candidate.service.id.clone());
            continue;
        }
        if let Some((number, _)) = pick_task(pass, &candidate) {
            let new = pass.create(candidate.service, number, TaskState::Running);
            new.by_update = true;
        }
    }
}

/// Returns the task to move. Its node, or its branch of the placement preferences, must have at
/// least two more of the service's tasks than the best target.
fn pick_task<'a>(
    pass: &mut PlanPass<'_>,
    candidate: &Candidate<'a>,
) -> Option<(u64, &'a Assignment)> {
    pass.ensure_loads();
    let input = pass.input;
    let service = candidate.service;
    let eligible_at = |index: usize, loads: &NodeLoads<'_>| {
        let node = &loads.nodes[index].node.id;
        let uptime_at = input.reaches.up_since(node)?.plus(UPTIME_MS_MIN);
        input
            .reaches
            .held_until(node, input.now)
            .max(Some(uptime_at))
    };
    let mut soonest: Option<Millis> = None;
    let loads = pass.loads.as_mut()?;
    let number = loads.service_index(&service.id);
    let (_, first) = candidate.slots.first()?;
    let successor = Assignment {
        revision: service.revision,
        ..Assignment::clone(first)
    };
    let requirement = loads.requirement(number, &successor);
    let mut ranking = Ranking::new(
        loads,
        &requirement,
        number,
        service.revision,
        BTreeMap::new(),
    );
    for index in 0..loads.nodes.len() {
        let is_penalized = loads.nodes[index].failure_penalty(number, service.revision) > 0;
        if is_penalized
            || !socket_users::suits(input.state, &service.spec, loads.nodes[index].node)
            || loads.failed_filter(index, number, &requirement).is_some()
        {
            continue;
        }
        match eligible_at(index, loads) {
            Some(at) if at <= input.now => ranking.add_candidate(index, &loads.nodes[index]),
            at => soonest = soonest.into_iter().chain(at).min(),
        }
    }
    let best = ranking.pop_best();
    let found = best.and_then(|best| {
        let imbalance = Imbalance::new(loads, &requirement, number, best);
        let surplus = |(_, task): &&(u64, &Assignment)| {
            let index = task.node.as_ref().and_then(|node| loads.node_index(node));
            index.map_or(0, |index| imbalance.surplus(loads, &requirement, index))
        };
        let worst = candidate
            .slots
            .iter()
            .max_by_key(|slot| (surplus(slot), slot.1.born))?;
        (surplus(&worst) >= 2).then_some(*worst)
    });
    if found.is_none()
        && let Some(at) = soonest
    {
        pass.wake(&service.id, at);
    }
    found
}

/// Computes how many more tasks of a service a node has than the best target.
struct Imbalance<'l> {
    service: usize,
    best: usize,
    path: Vec<&'l str>,
    /// The service's task count in each branch of the placement preferences.
    branches: BTreeMap<Vec<&'l str>, u64>,
}

impl<'l> Imbalance<'l> {
    fn new(loads: &NodeLoads<'l>, requirement: &Requirement, service: usize, best: usize) -> Self {
        let mut branches: BTreeMap<Vec<&str>, u64> = BTreeMap::new();
        for load in &loads.nodes {
            let path = spread_path(load.node, requirement);
            for depth in 1..=path.len() {
                *branches.entry(path[..depth].to_vec()).or_default() += load.service_tasks(service);
            }
        }
        Self {
            service,
            best,
            path: spread_path(loads.nodes[best].node, requirement),
            branches,
        }
    }

    /// Compares the counts at the level where the two nodes' paths in the tree diverge.
    fn surplus(&self, loads: &NodeLoads<'l>, requirement: &Requirement, index: usize) -> u64 {
        let path = spread_path(loads.nodes[index].node, requirement);
        let fork = (0..path.len()).find(|depth| path[*depth] != self.path[*depth]);
        let (source, target) = match fork {
            Some(depth) => {
                let count = |path: &[&str]| self.branches.get(path).copied().unwrap_or(0);
                (count(&path[..=depth]), count(&self.path[..=depth]))
            }
            None => (
                loads.nodes[index].service_tasks(self.service),
                loads.nodes[self.best].service_tasks(self.service),
            ),
        };
        source.saturating_sub(target)
    }
}

fn spread_path<'l>(node: &'l Node, requirement: &Requirement) -> Vec<&'l str> {
    let values = requirement.spread.iter().map(|spread| spread.value(node));
    values.collect()
}
