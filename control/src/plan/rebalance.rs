//! Moves tasks onto newly joined nodes. Enabled by the label `skep.rebalance=true` on the cluster
//! or the service.
//!
//! Invariant: moves are start-first, one per service at a time and at most `MOVES_MAX` in total. A
//! task moves only while all tasks of its service are running, so no move costs a healthy replica.

use super::filter::Requirement;
use super::load::Loads;
use super::rank::Ranking;
use super::services::{SlotKey, Slots};
use super::*;

/// `true` enables rebalancing. On a service, `false` overrides the cluster's setting.
const LABEL: &str = "skep.rebalance";

/// Rebalancing pauses while this many replacements are in flight in the cluster, for any reason.
const MOVES_MAX: usize = 4;

/// Minimum uptime before a node receives rebalanced tasks, in milliseconds.
const STEADY_MS: u64 = 30_000;

/// How long all tasks of a service must have been running before the next move, in milliseconds.
const CALM_MS: u64 = 10_000;

/// A service whose tasks are all up and may be moved.
pub(super) struct Candidate<'a> {
    service: &'a Service,
    slots: Vec<(u64, &'a Assignment)>,
}

/// Returns the service as a candidate if it may be rebalanced now.
pub(super) fn candidate<'a>(
    draft: &mut Draft<'a>,
    service: &'a Service,
    slots: &Slots<'a>,
) -> Option<Candidate<'a>> {
    let world = draft.world;
    let is_updating = service
        .update_status
        .as_ref()
        .is_some_and(|status| status.state.is_active());
    let labels = &service.spec.labels;
    let is_bound = is_fenced(labels) || is_sticky(labels);
    if !is_wanted(world.state, service) || is_updating || is_bound || slots.len() < 2 {
        return None;
    }
    let mut single = Vec::new();
    let mut calm = world.now;
    for (key, slot) in slots {
        let (SlotKey::Number(number), [only], true) =
            (key, &slot.live[..], slot.stopping.is_empty())
        else {
            return None;
        };
        let seen = world.seen(only).filter(|_| world.runs(only))?;
        let since = seen.latest()?.running_since?;
        calm = calm.max(since.plus(CALM_MS));
        let is_renewed = draft.is_renewed(&service.id, *number);
        if is_renewed || draft.ended.contains(&only.id) {
            return None;
        }
        single.push((*number, *only));
    }
    if calm > world.now {
        draft.wake(&service.id, calm);
        return None;
    }
    Some(Candidate {
        service,
        slots: single,
    })
}

pub(super) fn is_wanted(state: &State, service: &Service) -> bool {
    let of_service = service.spec.labels.get(LABEL);
    let of_cluster = state.cluster().and_then(|of| of.spec.labels.get(LABEL));
    of_service
        .or(of_cluster)
        .is_some_and(|value| value == "true")
}

pub(super) fn plan(draft: &mut Draft<'_>) {
    for candidate in std::mem::take(&mut draft.candidates) {
        let made = draft.new.iter().filter(|of| of.by_update).count();
        if draft.in_flight + made >= MOVES_MAX {
            // Each replacement that starts frees capacity and triggers another pass.
            draft.held.insert(candidate.service.id.clone());
            continue;
        }
        if let Some((number, _)) = choose(draft, &candidate) {
            let new = draft.begin(candidate.service, number, TaskState::Running);
            new.by_update = true;
        }
    }
}

/// Returns the task to move. Its node, or its branch of the placement preferences, must have at
/// least two more of the service's tasks than the best target.
fn choose<'a>(draft: &mut Draft<'_>, candidate: &Candidate<'a>) -> Option<(u64, &'a Assignment)> {
    draft.measure();
    let world = draft.world;
    let service = candidate.service;
    let steady_since = |place: usize, loads: &Loads<'_>| {
        let node = &loads.nodes[place].node.id;
        let steady = world.reaches.up_since(node)?.plus(STEADY_MS);
        world.reaches.held_until(node, world.now).max(Some(steady))
    };
    let mut soonest: Option<Millis> = None;
    let loads = draft.loads.as_mut()?;
    let number = loads.service(&service.id);
    let (_, first) = candidate.slots.first()?;
    let successor = Assignment {
        revision: service.revision,
        ..Assignment::clone(first)
    };
    let requirement = loads.requirement(number, &successor);
    let mut ranking = Ranking::new(loads, &requirement, number, service.revision);
    for place in 0..loads.nodes.len() {
        let is_averse = loads.nodes[place].aversion(number, service.revision) > 0;
        if is_averse || loads.miss(place, number, &requirement).is_some() {
            continue;
        }
        match steady_since(place, loads) {
            Some(at) if at <= world.now => ranking.offer(place, &loads.nodes[place]),
            at => soonest = soonest.into_iter().chain(at).min(),
        }
    }
    let best = ranking.take();
    let found = best.and_then(|best| {
        let excess = Excess::over(loads, &requirement, number, best);
        let surplus = |(_, of): &&(u64, &Assignment)| {
            let place = of.node.as_ref().and_then(|node| loads.place(node));
            place.map_or(0, |place| excess.of(loads, &requirement, place))
        };
        let most = candidate
            .slots
            .iter()
            .max_by_key(|slot| (surplus(slot), slot.1.born))?;
        (surplus(&most) >= 2).then_some(*most)
    });
    if found.is_none()
        && let Some(at) = soonest
    {
        draft.wake(&service.id, at);
    }
    found
}

/// Computes how many more tasks of a service a node has than the best target.
struct Excess<'l> {
    service: usize,
    best: usize,
    path: Vec<&'l str>,
    /// The service's task count in each branch of the placement preferences.
    branches: BTreeMap<Vec<&'l str>, u64>,
}

impl<'l> Excess<'l> {
    fn over(loads: &Loads<'l>, requirement: &Requirement, service: usize, best: usize) -> Self {
        let mut branches: BTreeMap<Vec<&str>, u64> = BTreeMap::new();
        for load in &loads.nodes {
            let path = path(load.node, requirement);
            for depth in 1..=path.len() {
                *branches.entry(path[..depth].to_vec()).or_default() += load.of_service(service);
            }
        }
        Self {
            service,
            best,
            path: path(loads.nodes[best].node, requirement),
            branches,
        }
    }

    /// Compares the counts at the level where the two nodes' paths in the tree diverge.
    fn of(&self, loads: &Loads<'l>, requirement: &Requirement, place: usize) -> u64 {
        let path = path(loads.nodes[place].node, requirement);
        let parts = (0..path.len()).find(|depth| path[*depth] != self.path[*depth]);
        let (there, here) = match parts {
            Some(depth) => {
                let count = |path: &[&str]| self.branches.get(path).copied().unwrap_or(0);
                (count(&path[..=depth]), count(&self.path[..=depth]))
            }
            None => (
                loads.nodes[place].of_service(self.service),
                loads.nodes[self.best].of_service(self.service),
            ),
        };
        there.saturating_sub(here)
    }
}

fn path<'l>(node: &'l Node, requirement: &Requirement) -> Vec<&'l str> {
    let values = requirement.spread.iter().map(|spread| spread.value(node));
    values.collect()
}
