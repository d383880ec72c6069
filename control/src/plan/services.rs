//! Reconciles each service's slots: decides which tasks to stop and which to create.

use super::*;
use crate::limits::SwarmRoom;
use load::keeps_failing;

/// Replicated services have numbered slots. Global services have one slot per node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SlotKey {
    Number(u64),
    Node(NodeId),
}

/// The tasks of one slot that should be running or may still be running.
#[derive(Debug, Default)]
pub(super) struct Slot<'a> {
    /// Tasks that should run, oldest first. More than one only during a replacement.
    pub(super) live: Vec<&'a Assignment>,
    /// Tasks that should stop but have not been observed to.
    pub(super) stopping: Vec<&'a Assignment>,
    /// Tasks on a down node, which keep their desired state until a replacement has run.
    pub(super) lost: Vec<&'a Assignment>,
}

impl<'a> Slot<'a> {
    /// Returns the tasks that may hold node resources.
    pub(super) fn all(&self) -> Vec<&'a Assignment> {
        [&self.live[..], &self.stopping[..]].concat()
    }
}

pub(super) type Slots<'a> = BTreeMap<SlotKey, Slot<'a>>;

pub(super) fn plan(draft: &mut Draft<'_>) {
    let state = draft.world.state;
    for id in draft.scope.clone() {
        let Some(service) = state.service(id) else {
            continue;
        };
        let mut slots = observe(draft, service);
        if service.job.is_some() {
            jobs::plan(draft, service, &mut slots);
            for slot in slots.values() {
                take_turns(draft, slot, false);
            }
            continue;
        }
        if service.spec.mode.is_global() {
            global(draft, service, &slots, &BTreeSet::new());
        } else {
            failover::cancel(draft, &mut slots);
            replicated(draft, service, &mut slots);
            failover::finish(draft, service, &slots);
        }
        rollout::plan(draft, service, &slots);
        drain::plan(draft, service, &slots);
        let kept = rollout::last_good(draft, service, &slots);
        for (key, slot) in &slots {
            take_turns(draft, slot, kept == Some(key));
        }
        let candidate = rebalance::candidate(draft, service, &slots);
        draft.candidates.extend(candidate);
    }
}

/// Groups a service's assignments into slots, and stops those that may not stay on their node.
fn observe<'a>(draft: &mut Draft<'a>, service: &Service) -> Slots<'a> {
    let world = draft.world;
    let mut requirements: BTreeMap<u64, Requirement> = BTreeMap::new();
    let mut slots = Slots::new();
    for assignment in world.state.assignments_of(&service.id) {
        draft.looks += 1;
        let key = match &assignment.node {
            Some(node) if assignment.slot == 0 => SlotKey::Node(node.clone()),
            _ => SlotKey::Number(assignment.slot),
        };
        let reach = match &assignment.node {
            Some(node) => world.reaches.of(node),
            None => Reach::Unknown,
        };
        if reach == Reach::Down {
            let (fenced, awaited) = (
                world.fenced_until(assignment),
                world.awaited_until(assignment),
            );
            for until in fenced.into_iter().chain(awaited) {
                draft.wake(&service.id, until);
            }
        }
        if !assignment.is_live() {
            if world.is_alive(assignment) {
                slots.entry(key).or_default().stopping.push(assignment);
            }
            continue;
        }
        let seen = world.seen(assignment);
        if seen.is_some_and(|seen| keeps_failing(seen, world.now)) {
            draft.failing.insert(assignment.id.clone());
        }
        // Use the task's own revision. The rolling update applies newer requirements.
        let requirement = requirements.entry(assignment.revision).or_insert_with(|| {
            let revision = world.state.revision(&service.id, assignment.revision);
            revision.map_or_else(Requirement::default, |of| Requirement::of(of))
        });
        if assignment.node.is_none() {
            let key = (service.id.clone(), assignment.revision);
            draft.waiting.push((assignment.id.clone(), key));
        }
        let sight = (reach, seen);
        if may_stay(world, service, assignment, sight, requirement) {
            if assignment.by_update && world.is_starting(assignment) {
                draft.in_flight += 1;
                draft.held.insert(service.id.clone());
            }
            slots.entry(key).or_default().live.push(assignment);
        } else if failover::may_return(world, service, assignment, requirement) {
            slots.entry(key).or_default().lost.push(assignment);
        } else {
            if world.is_alive(assignment) {
                slots.entry(key).or_default().stopping.push(assignment);
            }
            draft.end(assignment, TaskState::Shutdown);
        }
    }
    for slot in slots.values_mut() {
        slot.live.sort_by_key(|assignment| assignment.born);
    }
    slots
}

fn may_stay(
    world: World<'_>,
    service: &Service,
    assignment: &Assignment,
    (reach, seen): (Reach, Option<&Seen>),
    requirement: &Requirement,
) -> bool {
    let Some(id) = &assignment.node else {
        return true;
    };
    let Some(node) = world.state.node(id) else {
        return false;
    };
    if seen.is_some_and(|seen| seen.is_exhausted) {
        // The task has finished for good, so the node's state does not matter.
        return true;
    }
    match node.spec.availability {
        _ if reach == Reach::Down && !is_awaited(world, service, node, assignment) => false,
        _ if world.is_untaken(assignment, reach, seen) => false,
        // `moves` drains replicas gradually.
        Availability::Drain => !service.spec.mode.is_global(),
        // Pausing also prevents evictions.
        Availability::Pause => true,
        Availability::Active => requirement.may_stay_on(node),
    }
}

/// Returns true if the task's node is down and the task is not being replaced.
pub(super) fn is_away(world: World<'_>, service: &Service, of: &Assignment) -> bool {
    let node = of.node.as_ref().and_then(|id| world.state.node(id));
    world.is_lost(of) && node.is_some_and(|node| is_awaited(world, service, node, of))
}

/// Returns true if a task stays assigned to its down node, because its service delays rescheduling
/// or its successor could run nowhere else.
fn is_awaited(world: World<'_>, service: &Service, node: &Node, of: &Assignment) -> bool {
    let mode = &service.spec.mode;
    let is_at_home = || {
        is_sticky(&service.spec.labels)
            && !mode.is_job()
            && node.spec.availability != Availability::Drain
            && sticky::is_home(world, of)
    };
    mode.global.is_some() || is_at_home() || world.awaited_until(of).is_some()
}

fn replicated(draft: &mut Draft<'_>, service: &Service, slots: &mut Slots<'_>) {
    let wanted = service.spec.mode.replicas();
    let live = slots.values().filter(|slot| !slot.live.is_empty()).count() as u64;
    // An older version may have accepted more than the managers can hold.
    let held = wanted.min(SwarmRoom::of(draft.world.state.nodes_managing()).tasks);
    if live < held {
        let lost = slots.iter().filter_map(|(key, slot)| match key {
            SlotKey::Number(number) if slot.live.is_empty() && !slot.lost.is_empty() => {
                Some(*number)
            }
            _ => None,
        });
        let is_unused = |number: &u64| {
            let slot = slots.get(&SlotKey::Number(*number));
            slot.is_none_or(|slot| slot.live.is_empty() && slot.lost.is_empty())
        };
        let free = lost.chain((1..).filter(is_unused));
        let room = NEW_MAX.saturating_sub(draft.new.len());
        if (room as u64) < held - live {
            draft.unfinished.insert(service.id.clone());
        }
        for number in free.take(room.min((held - live) as usize)) {
            let desired = first_desired(slots.get(&SlotKey::Number(number)));
            draft.begin(service, number, desired);
        }
    } else if live > wanted {
        shrink(draft, service, slots, (live - wanted) as usize);
    }
}

/// Returns a new task's desired state: `Ready` while a predecessor is still stopping, else
/// `Running`.
pub(super) fn first_desired(slot: Option<&Slot<'_>>) -> TaskState {
    match slot {
        Some(slot) if !slot.stopping.is_empty() => TaskState::Ready,
        _ => TaskState::Running,
    }
}

/// Removes `surplus` slots: first those on drained or down nodes, then those on the nodes with the
/// most tasks of the service, then those that are not running, then the highest numbers.
fn shrink(draft: &mut Draft<'_>, service: &Service, slots: &mut Slots<'_>, surplus: usize) {
    let world = draft.world;
    let desired = match is_sticky(&service.spec.labels) {
        // Keep the assignment, so that the slot returns to its node on scale-up.
        true => TaskState::Shutdown,
        false => TaskState::Remove,
    };
    let mut by_node: BTreeMap<Option<&NodeId>, usize> = BTreeMap::new();
    let mut order: Vec<(bool, &SlotKey)> = slots
        .iter()
        .filter(|(_, slot)| !slot.live.is_empty())
        .map(|(key, slot)| {
            let runs = |of: &&Assignment| world.runs(of);
            (!slot.live.iter().any(runs), key)
        })
        .collect();
    // Sort running tasks first, so that idle ones are the first to go on each node.
    order.sort();
    let mut ranked: Vec<(bool, usize, bool, SlotKey)> = order
        .into_iter()
        .map(|(is_idle, key)| {
            let last = slots[key].live.last();
            let is_away = !slots[key].lost.is_empty()
                || last.is_some_and(|last| world.is_displaced(last) || world.is_lost(last));
            let node = last.and_then(|last| last.node.as_ref());
            let nth = by_node.entry(node).or_default();
            *nth += 1;
            (is_away, *nth, is_idle, key.clone())
        })
        .collect();
    ranked.sort();
    for (.., key) in ranked.into_iter().rev().take(surplus) {
        if let Some(slot) = slots.remove(&key) {
            for assignment in slot.live.into_iter().chain(slot.lost) {
                draft.end(assignment, desired);
            }
        }
    }
}

/// Creates a task on each eligible node that lacks one, except the nodes in `done`.
pub(super) fn global(
    draft: &mut Draft<'_>,
    service: &Service,
    slots: &Slots<'_>,
    done: &BTreeSet<NodeId>,
) {
    let state = draft.world.state;
    let Some(revision) = state.revision(&service.id, service.revision) else {
        return;
    };
    let requirement = Requirement::of(revision);
    let waits_for = depend::reason(draft.world, service);
    for node in state.nodes() {
        let key = SlotKey::Node(node.id.clone());
        let slot = slots.get(&key);
        let has_one = done.contains(&node.id) || slot.is_some_and(|slot| !slot.live.is_empty());
        let is_eligible = || node.takes_tasks() && requirement.may_stay_on(node);
        if has_one || !is_eligible() || draft.world.reaches.of(&node.id) != Reach::Up {
            continue;
        }
        let desired = first_desired(slot);
        let leaving = slot.map_or(&[][..], |slot| &slot.stopping);
        let begun = match &waits_for {
            Some(why) => Err(why.clone()),
            None => draft
                .begin_on(service, &node.id, desired, leaving)
                .map(|_| ()),
        };
        if let Err(why) = begun {
            let of_service = draft.pending.entry(service.id.clone()).or_default();
            of_service.nodes.insert(node.id.clone(), why);
        }
    }
}

/// Hands a slot over from older tasks to the newest. A `Ready` task starts once its predecessors
/// have stopped. Once the newest task runs, the older ones are stopped, unless `is_kept`.
fn take_turns(draft: &mut Draft<'_>, slot: &Slot<'_>, is_kept: bool) {
    let world = draft.world;
    let Some((newest, older)) = slot.live.split_last() else {
        return;
    };
    if draft.ended.contains(&newest.id) {
        return;
    }
    let has_no_reason = newest.by_update
        && newest.node.is_none()
        && older
            .last()
            .is_some_and(|old| old.revision == newest.revision && !world.is_displaced(old));
    if has_no_reason {
        // The node is no longer drained, so the replacement is not needed.
        draft.end(newest, TaskState::Remove);
        return;
    }
    // An older task that was not stopped is meant to overlap. A task on a down node waits, because
    // what still runs there is unknown until the node returns.
    let is_free = slot.stopping.is_empty()
        && !older.iter().any(|of| draft.ended.contains(&of.id))
        && !world.is_lost(newest);
    if newest.desired == TaskState::Ready && is_free {
        draft.plan.changes.push(Change::SetDesired {
            assignment: newest.id.clone(),
            desired: TaskState::Running,
        });
    }
    if !older.is_empty() && !is_kept && world.runs(newest) {
        for assignment in older {
            draft.end(assignment, TaskState::Shutdown);
        }
    }
}
