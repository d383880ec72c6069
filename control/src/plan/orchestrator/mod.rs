//! Reconciles each service's slots: decides which tasks to stop and which to create.

pub(super) mod autoscale;
pub(super) mod cron;
pub(super) mod depends_on;
mod drain;
mod failover;
mod handover;
mod jobs;
pub(super) mod reaper;
pub(super) mod rebalance;
mod release;
mod reload;
pub(super) mod shed;
mod sick_nodes;
pub(super) mod step_order;
mod superseded;
mod update;

use super::scheduler::node_usage::keeps_failing;
use super::*;
use crate::limits::SwarmLimits;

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
    /// Tasks that should stop but have not been observed to, and that a successor must wait for.
    pub(super) stopping: Vec<&'a Assignment>,
    /// Tasks on a down node, which keep their desired state until a replacement has run.
    pub(super) lost: Vec<&'a Assignment>,
    /// The oldest task that this pass has taken off its node.
    pub(super) evicted: Option<&'a Assignment>,
}

impl<'a> Slot<'a> {
    /// Records that this pass takes a task off its node.
    fn evict(&mut self, input: PlanInput<'_>, task: &'a Assignment) {
        self.evicted = self
            .evicted
            .into_iter()
            .chain([task])
            .min_by_key(|task| task.born);
        self.stopping.extend(input.is_alive(task).then_some(task));
    }

    /// Returns the oldest task that has lost its node.
    fn displaced(&self) -> Option<&'a Assignment> {
        self.lost
            .iter()
            .copied()
            .chain(self.evicted)
            .min_by_key(|task| task.born)
    }

    /// Returns the tasks that may hold node resources.
    pub(super) fn all(&self) -> Vec<&'a Assignment> {
        [&self.live[..], &self.stopping[..]].concat()
    }
}

pub(super) type Slots<'a> = BTreeMap<SlotKey, Slot<'a>>;

pub(super) fn plan(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for id in pass.scope.clone() {
        let Some(service) = state.service(id) else {
            continue;
        };
        if service.spec.is_stopped() && service.spec.mode.replicated.is_none() {
            for task in state.assignments_of(id).filter(|task| task.is_live()) {
                pass.end(task, TaskState::Shutdown);
            }
            continue;
        }
        let mut slots = collect_slots(pass, service);
        // No event of the service itself says that a step, or its dependants, are ready.
        if pass.step_order.holds(id) || !pass.step_order.due_tasks(id).is_empty() {
            pass.blocked.insert(id.clone());
        }
        sick_nodes::hand_back(pass, service, &mut slots);
        depends_on::wake_when_healthy(pass, service);
        if service.job.is_some() {
            jobs::plan(pass, service, &mut slots);
            handover::plan(pass, service, &slots, update::Gate::Open);
            continue;
        }
        handover::withdraw(pass, service, &mut slots);
        if service.spec.mode.is_global() {
            plan_global(pass, service, &slots, &BTreeSet::new());
        } else {
            failover::cancel_replacements(pass, &mut slots);
            plan_replicated(pass, service, &mut slots);
            failover::stop_replaced(pass, service, &slots);
        }
        let gate = update::plan(pass, service, &slots);
        drain::plan(pass, service, &slots);
        handover::plan(pass, service, &slots, gate);
        let candidate = rebalance::candidate(pass, service, &slots);
        pass.candidates.extend(candidate);
    }
}

/// Groups a service's assignments into slots, and stops those that may not stay on their node.
fn collect_slots<'a>(pass: &mut PlanPass<'a>, service: &Service) -> Slots<'a> {
    let input = pass.input;
    let mut requirements: BTreeMap<u64, Requirement> = BTreeMap::new();
    let mut slots = Slots::new();
    for assignment in input.state.assignments_of(&service.id) {
        pass.cost += 1;
        let key = match &assignment.node {
            Some(node) if assignment.slot == 0 => SlotKey::Node(node.clone()),
            _ => SlotKey::Number(assignment.slot),
        };
        let liveness = match &assignment.node {
            Some(node) => input.reaches.of(node),
            None => NodeLiveness::Unknown,
        };
        if liveness == NodeLiveness::Down {
            let fenced = input.fenced_until(assignment);
            let awaited = input.reschedule_at(assignment);
            for until in fenced.into_iter().chain(awaited) {
                pass.wake(&service.id, until);
            }
        }
        if !assignment.is_live() {
            if input.is_alive(assignment) && !superseded::is_superseded(input, assignment) {
                slots.entry(key).or_default().stopping.push(assignment);
            }
            continue;
        }
        let observed = input.observed(assignment);
        if observed.is_some_and(|observed| keeps_failing(observed, input.now)) {
            pass.failing.insert(assignment.id.clone());
        }
        // Use the task's own revision. The rolling update applies newer requirements.
        let requirement = requirements.entry(assignment.revision).or_insert_with(|| {
            let revision = input.state.revision(&service.id, assignment.revision);
            revision.map_or_else(Requirement::default, |revision| {
                Requirement::from_revision(revision)
            })
        });
        if assignment.node.is_none() {
            pass.unscheduled.push(assignment);
        }
        let status = (liveness, observed);
        if may_stay(input, service, assignment, status, requirement) {
            if assignment.by_update && input.is_starting(assignment) {
                pass.in_flight += 1;
                pass.blocked.insert(service.id.clone());
            }
            slots.entry(key).or_default().live.push(assignment);
        } else if failover::may_return(input, service, assignment, requirement) {
            slots.entry(key).or_default().lost.push(assignment);
            pass.lost.insert(&assignment.id);
        } else {
            slots.entry(key).or_default().evict(input, assignment);
            pass.end(assignment, TaskState::Shutdown);
        }
    }
    for slot in slots.values_mut() {
        slot.live.sort_by_key(|assignment| assignment.born);
    }
    slots
}

fn may_stay(
    input: PlanInput<'_>,
    service: &Service,
    assignment: &Assignment,
    (liveness, observed): (NodeLiveness, Option<&Observed>),
    requirement: &Requirement,
) -> bool {
    let Some(id) = &assignment.node else {
        return true;
    };
    let Some(node) = input.state.node(id) else {
        return false;
    };
    if observed.is_some_and(|observed| observed.is_exhausted) {
        // The task has finished for good, so the node's state does not matter.
        return true;
    }
    if input.has_unknown_outcome(assignment) {
        return true;
    }
    if volumes::replicated(input.state, assignment)
        .iter()
        .any(|(_, volume)| volume.primary != *id || volume.is_stopping())
        || input.has_older_primary(assignment)
        || input.is_stopped_for_data(assignment)
        || input.binds_adopted_path(assignment)
        || known_data::may_run_on_wrong_data(input.state, assignment)
    {
        return false;
    }
    match node.spec.availability {
        _ if liveness == NodeLiveness::Down
            && !waits_for_node(input, service, node, assignment) =>
        {
            false
        }
        _ if input.is_undelivered(assignment, liveness, observed) => false,
        // The `drain` stage moves replicas gradually.
        Availability::Drain => !service.spec.mode.is_global(),
        // Pausing also prevents evictions.
        Availability::Pause => true,
        Availability::Active => requirement.may_stay_on(node),
    }
}

/// Returns true if the task's node is down and the task is not being replaced.
pub(super) fn is_unavailable(input: PlanInput<'_>, service: &Service, task: &Assignment) -> bool {
    let node = task.node.as_ref().and_then(|id| input.state.node(id));
    input.is_on_down_node(task)
        && node.is_some_and(|node| waits_for_node(input, service, node, task))
}

/// Returns true if a task stays assigned to its down node, because its service delays rescheduling
/// or its successor could run nowhere else.
fn waits_for_node(input: PlanInput<'_>, service: &Service, node: &Node, task: &Assignment) -> bool {
    let mode = &service.spec.mode;
    let is_at_home = || {
        volumes::is_sticky(input.state, service)
            && !mode.is_job()
            && node.spec.availability != Availability::Drain
            && super::scheduler::sticky::is_home(input, task)
    };
    mode.global.is_some()
        || is_at_home()
        || input.is_unfenced_writer(task)
        || input.has_unknown_outcome(task)
        || input.reschedule_at(task).is_some()
}

fn plan_replicated(pass: &mut PlanPass<'_>, service: &Service, slots: &mut Slots<'_>) {
    let desired_count = service.spec.mode.replicas();
    let live = slots.values().filter(|slot| !slot.live.is_empty()).count() as u64;
    // An older version may have accepted more than the managers can hold.
    let target =
        desired_count.min(SwarmLimits::for_managers(pass.input.state.nodes_managing()).tasks);
    if live < target {
        let lost = slots.iter().filter_map(|(key, slot)| match key {
            SlotKey::Number(number) if slot.live.is_empty() && slot.displaced().is_some() => {
                Some(*number)
            }
            _ => None,
        });
        let is_unused = |number: &u64| {
            let slot = slots.get(&SlotKey::Number(*number));
            slot.is_none_or(|slot| slot.live.is_empty() && slot.displaced().is_none())
        };
        let free = lost.chain((1..).filter(is_unused));
        let budget = CREATED_MAX.saturating_sub(pass.created.len());
        if (budget as u64) < target - live {
            pass.unfinished.insert(service.id.clone());
        }
        let of_new_slot = release::revision_of_new_slot(pass.input, service);
        for number in free.take(budget.min((target - live) as usize)) {
            let slot = slots.get(&SlotKey::Number(number));
            let old = slot.and_then(Slot::displaced);
            let revision = old.map_or(of_new_slot, |old| {
                release::revision_after(pass.input, service, old)
            });
            let desired = if service.spec.labels.contains_key(HELD_LABEL) {
                TaskState::Ready
            } else {
                initial_desired(slot)
            };
            pass.create(service, number, desired).revision = revision;
        }
    } else if live > desired_count {
        scale_down(pass, service, slots, (live - desired_count) as usize);
    }
}

/// Returns a new task's desired state: `Ready` while a predecessor is still stopping, else
/// `Running`.
pub(super) fn initial_desired(slot: Option<&Slot<'_>>) -> TaskState {
    match slot {
        Some(slot) if !slot.stopping.is_empty() => TaskState::Ready,
        _ => TaskState::Running,
    }
}

/// A slot's rank when its service is scaled down. The fields decide in their order, and the
/// greatest slot goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Surplus {
    has_no_node: bool,
    is_idle: bool,
    /// Its node is drained or down.
    is_unavailable: bool,
    /// Counts the service's slots on its node, so that the rest stay spread.
    position_on_node: usize,
    key: SlotKey,
}

/// Removes `surplus` slots, those that serve least first: see [`Surplus`].
fn scale_down(pass: &mut PlanPass<'_>, service: &Service, slots: &mut Slots<'_>, surplus: usize) {
    let input = pass.input;
    let is_stopped = service.spec.is_stopped();
    let desired = if is_stopped || volumes::is_sticky(input.state, service) {
        // The assignment stays, so that the slot returns to its node, and its log can be read.
        TaskState::Shutdown
    } else {
        TaskState::Remove
    };
    let is_idle = |slot: &Slot<'_>| !slot.live.iter().any(|task| input.is_running(task));
    let mut filled: Vec<_> = slots
        .iter()
        .filter(|(_, slot)| !slot.live.is_empty())
        .collect();
    filled.sort_by_key(|(_, slot)| is_idle(slot));
    let mut by_node: BTreeMap<Option<&NodeId>, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (key, slot) in filled {
        let last = slot.live.last();
        let node = last.and_then(|last| last.node.as_ref());
        let position_on_node = by_node.entry(node).or_default();
        // Compose removes the highest numbers, and a number may stand for a slot's data.
        *position_on_node += usize::from(!is_compose(&service.spec.labels));
        let is_leaving =
            |task: &&Assignment| input.is_draining(task) || input.is_on_down_node(task);
        ranked.push(Surplus {
            has_no_node: slot.live.iter().all(|task| task.node.is_none()),
            is_idle: is_idle(slot),
            is_unavailable: !slot.lost.is_empty() || last.is_some_and(is_leaving),
            position_on_node: *position_on_node,
            key: key.clone(),
        });
    }
    ranked.sort();
    for Surplus { key, .. } in ranked.into_iter().rev().take(surplus) {
        if let Some(slot) = slots.remove(&key) {
            for assignment in slot.live.into_iter().chain(slot.lost) {
                pass.end(assignment, desired);
            }
        }
    }
}

/// Creates a task on each eligible node that lacks one, except the nodes in `done`.
pub(super) fn plan_global(
    pass: &mut PlanPass<'_>,
    service: &Service,
    slots: &Slots<'_>,
    done: &BTreeSet<NodeId>,
) {
    let state = pass.input.state;
    let number = release::revision_of_new_slot(pass.input, service);
    let Some(revision) = state.revision(&service.id, number) else {
        return;
    };
    let requirement = Requirement::from_revision(revision);
    let wait_reason = depends_on::wait_reason(pass.input, service).or_else(|| {
        // Its old tasks have made way for a step.
        let is_new = number == service.revision && service.job.is_none();
        is_new.then(|| depends_on::new_spec_wait_reason(pass.input, service))?
    });
    for node in state.nodes() {
        let key = SlotKey::Node(node.id.clone());
        let slot = slots.get(&key);
        let has_task = done.contains(&node.id) || slot.is_some_and(|slot| !slot.live.is_empty());
        let is_eligible = || node.takes_tasks() && requirement.may_stay_on(node);
        if has_task || !is_eligible() || pass.input.reaches.of(&node.id) != NodeLiveness::Up {
            continue;
        }
        let desired = initial_desired(slot);
        let leaving = slot.map_or(&[][..], |slot| &slot.stopping);
        let result = match &wait_reason {
            Some(reason) => Err(reason.clone()),
            None => pass
                .create_on(service, number, &node.id, desired, leaving)
                .map(|_| ()),
        };
        if let Err(reason) = result {
            let unplaced = pass.pending.entry(service.id.clone()).or_default();
            unplaced.nodes.insert(node.id.clone(), reason);
        }
    }
}
