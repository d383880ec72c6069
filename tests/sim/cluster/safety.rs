//! Invariants that the cluster simulation checks continuously.
//!
//! - Each term has at most one leader.
//! - A new leader has every acknowledged change.
//! - All managers have the same state at the same version.
//! - An assignment keeps its node and slot, its desired state only advances, and it never reappears
//!   after removal.
//! - A task that its node reported as terminal stays terminal.
//! - A slot has one running container, or two for a limited time. A fenced slot never has two.

use super::Cluster;
use super::node::id;
use crate::executor::Container;
use skep_control::engine::{Message, Step, View};
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

/// How long a slot may have too many containers on nodes that the leader can reach, in ms.
pub(crate) const OVERLAP_MAX_MS: u64 = 15_000;

/// A slot, or a node's task of a global service.
pub(crate) type Slot = (ServiceId, u64, Option<usize>);

/// The fields of an assignment that are fixed once set or may only advance.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AssignmentSnapshot {
    service: ServiceId,
    slot: u64,
    revision: u64,
    node: Option<NodeId>,
    desired: TaskState,
}

#[derive(Default)]
pub(crate) struct Checks {
    /// The node that acted as leader in each term.
    leaders: BTreeMap<u64, usize>,
    /// The leader of the newest term, if it has not been checked yet.
    unchecked_leader: Option<usize>,
    /// Hash of the cluster state at each version.
    state_hashes: BTreeMap<u64, u64>,
    /// The state version at which each node was last checked.
    checked_versions: BTreeMap<usize, u64>,
    assignments: BTreeMap<AssignmentId, Option<AssignmentSnapshot>>,
    /// The node on which each task was first prepared.
    task_nodes: BTreeMap<TaskId, usize>,
    /// Each terminal task's state, and its node's data loss count at that time.
    terminal: BTreeMap<TaskId, (TaskState, u64)>,
    /// Slots with too many containers, and the time at which that began.
    overlaps: BTreeMap<Slot, u64>,
    pub(super) longest_overlap: u64,
    /// Managers that were offline during `--force-new-cluster` and have not yet learned of it.
    pub(crate) stale_managers: BTreeSet<usize>,
}

impl Checks {
    pub(crate) fn on_message(&mut self, n: usize, message: &Message) {
        let term = match message {
            Message::Assign(assign) => assign.term,
            Message::ClusterInfo { info, .. } => info.term,
            Message::InfoChanges(changes) => changes.term,
            _ => return,
        };
        self.record_leader(n, term);
    }

    pub(crate) fn record_leader(&mut self, n: usize, term: u64) {
        let latest = self.leaders.keys().next_back().copied();
        let leader = *self.leaders.entry(term).or_insert_with(|| {
            if latest.is_none_or(|latest| latest < term) {
                self.unchecked_leader = Some(n);
            }
            n
        });
        assert_eq!(leader, n, "term {term} has two leaders");
        let is_stale = self.stale_managers.contains(&n);
        assert!(!is_stale, "{n} is a stale leader after force-new-cluster");
    }

    /// Resets the checks for a `--force-new-cluster` at `version`. Later versions, which the
    /// managers in `without` may have had, can now differ.
    pub(crate) fn reset_to_version(&mut self, version: u64, without: &[usize]) {
        self.state_hashes.retain(|item, _| *item <= version);
        self.stale_managers.extend(without);
        self.assignments.clear();
        self.task_nodes.clear();
        self.terminal.clear();
        self.reset_slot_timers();
    }

    pub(crate) fn check_step(&mut self, n: usize, step: &Step) {
        if let Step::Prepare(run) = step {
            let first_node = *self.task_nodes.entry(run.task.clone()).or_insert(n);
            assert_eq!(first_node, n, "{} is on two nodes", run.task);
        }
    }

    /// Checks a manager's state after its version has changed.
    pub(super) fn check_state(&mut self, n: usize, view: &View<'_>) {
        let state = view.state();
        let version = state.version();
        let latest = self.state_hashes.keys().next_back().copied();
        self.check_state_hash(n, version, &state.to_snapshot());
        if latest.is_none_or(|latest| latest < version) {
            let all: Vec<&Assignment> = state.assignments().collect();
            self.check_assignments(&all);
        }
    }

    pub(crate) fn check_state_hash(&mut self, n: usize, version: u64, snapshot: &[u8]) {
        let mut hasher = DefaultHasher::new();
        hasher.write(snapshot);
        let sum = hasher.finish();
        let known = *self.state_hashes.entry(version).or_insert(sum);
        assert_eq!(known, sum, "{n} has diverging state at version {version}");
    }

    /// Checks all assignments of a version that no manager had before.
    pub(crate) fn check_assignments(&mut self, all: &[&Assignment]) {
        let present: BTreeSet<&AssignmentId> = all.iter().map(|item| &item.id).collect();
        for (id, snapshot) in &mut self.assignments {
            if !present.contains(id) {
                *snapshot = None;
            }
        }
        for item in all {
            self.check_assignment(item);
        }
    }

    fn check_assignment(&mut self, assignment: &Assignment) {
        let now = AssignmentSnapshot {
            service: assignment.service.clone(),
            slot: assignment.slot,
            revision: assignment.revision,
            node: assignment.node.clone(),
            desired: assignment.desired,
        };
        let Some(before) = self.assignments.get_mut(&assignment.id) else {
            self.assignments.insert(assignment.id.clone(), Some(now));
            return;
        };
        let Some(before) = before else {
            panic!("{} was removed, and is there again", assignment.id);
        };
        let is_moved = before.node.is_some() && before.node != now.node;
        let is_same = (&before.service, before.slot, before.revision)
            == (&now.service, now.slot, now.revision);
        // A job's task may turn out to have completed before its node learned of the shutdown.
        let is_late = (before.desired, now.desired) == (TaskState::Shutdown, TaskState::Complete);
        assert!(
            is_same && !is_moved && (before.desired <= now.desired || is_late),
            "{} was {before:?} and is {now:?}",
            assignment.id
        );
        *before = now;
    }

    /// Checks that terminal tasks stay terminal. `losses` returns how often a node may have lost
    /// data.
    fn check_terminal(&mut self, view: &View<'_>, losses: impl Fn(&NodeId) -> u64) {
        for task in view.tasks() {
            let Some(node) = &task.node else { continue };
            let state = task.status.state;
            let losses = losses(node);
            if state <= TaskState::Assigned {
                // The leader has not received this task's status yet.
                continue;
            }
            match self.terminal.get(&task.id) {
                Some((was, then)) if *then == losses => assert!(
                    state.is_terminal(),
                    "{} was {was:?} and is {state:?} again",
                    task.id
                ),
                // The recorded state may predate the node's last data loss.
                _ if state.is_terminal() => {
                    self.terminal.entry(task.id).or_insert((state, losses));
                }
                _ => {
                    self.terminal.remove(&task.id);
                }
            }
        }
    }

    /// Checks that no slot exceeds its limit for longer than `OVERLAP_MAX_MS`. `slots` holds each
    /// slot's container count on reachable nodes and its limit.
    pub(super) fn check_slots(&mut self, now: u64, slots: &BTreeMap<Slot, (usize, usize)>) {
        let is_too_many = |slot: &Slot| slots.get(slot).is_some_and(|(count, limit)| count > limit);
        self.overlaps.retain(|slot, _| is_too_many(slot));
        for slot in slots.keys().filter(|slot| is_too_many(slot)) {
            let since = *self.overlaps.entry(slot.clone()).or_insert(now);
            self.longest_overlap = self.longest_overlap.max(now - since);
            assert!(
                now - since <= OVERLAP_MAX_MS,
                "{slot:?} has {:?} processes since {since}",
                slots.get(slot)
            );
        }
    }

    /// Resets the slot timers, for when reachability is unknown.
    fn reset_slot_timers(&mut self) {
        self.overlaps.clear();
    }
}

impl Cluster {
    /// Runs the checks that follow each step of a node's engine.
    pub(crate) fn check_after_step(&mut self, n: usize) {
        let Some(engine) = &self.nodes[n].engine else {
            return;
        };
        let view = engine.view();
        if !view.is_manager() {
            if self.nodes[n].is_serving() {
                self.checks.stale_managers.remove(&n);
            }
            return;
        }
        let version = view.state().version();
        if self.checks.stale_managers.contains(&n) {
            return;
        }
        if self.checks.checked_versions.insert(n, version) != Some(version) {
            self.checks.check_state(n, &view);
        }
    }

    /// Checks after a container start that no fenced slot runs twice.
    pub(crate) fn check_after_start(&self, n: usize) {
        let fenced = self.nodes[n].executor.running();
        for (task, one) in fenced.filter(|(_, container)| container.is_fenced) {
            let same = |container: &&Container| {
                container.is_fenced
                    && (&container.service, container.slot) == (&one.service, one.slot)
            };
            // A killed container on a hung disk has not exited, and runs no instruction.
            let nodes = self.nodes.iter().filter(|node| !node.executor.is_hung);
            let all = nodes.flat_map(|node| node.executor.running());
            let count = all.map(|(_, container)| container).filter(same).count();
            assert_eq!(
                count, 1,
                "{} in slot {} runs twice, as {task} on {n} too",
                one.service, one.slot
            );
        }
    }

    /// Runs the periodic checks.
    pub(crate) fn run_periodic_checks(&mut self) {
        if let Some(n) = self.checks.unchecked_leader.take()
            && let Some(engine) = &self.nodes[n].engine
            && engine.view().is_leader()
        {
            self.operators.check_acked(&engine.view());
        }
        self.deliver_certificates();
        let Some(leader) = self.leader().filter(|item| self.nodes[*item].lag_ms == 0) else {
            return self.checks.reset_slot_timers();
        };
        let slots = self.slot_counts(leader);
        self.checks.check_slots(self.now, &slots);
        let Some(engine) = &self.nodes[leader].engine else {
            return;
        };
        let nodes = &self.nodes;
        self.checks.check_terminal(&engine.view(), |node| {
            let at = (0..nodes.len()).find(|n| id(*n) == *node);
            at.map_or(0, |n| nodes[n].losses)
        });
    }

    /// Returns each slot's container count on nodes that the leader can reach, and its limit.
    fn slot_counts(&self, leader: usize) -> BTreeMap<Slot, (usize, usize)> {
        let mut slots: BTreeMap<Slot, (usize, usize)> = BTreeMap::new();
        let Some(engine) = &self.nodes[leader].engine else {
            return slots;
        };
        let view = engine.view();
        for (n, node) in self.nodes.iter().enumerate() {
            let is_member = view.state().node(&id(n)).is_some() && node.member.is_some();
            let is_reached = n == leader || self.can_communicate(n, leader);
            if !is_member || !is_reached || node.lag_ms > 0 {
                continue;
            }
            for (_, item) in node.executor.running() {
                let Some(service) = view.state().service(&item.service) else {
                    continue;
                };
                let own = service.spec.mode.is_global().then_some(n);
                let slot = (item.service.clone(), item.slot, own);
                let order = service.spec.update_config.as_ref();
                let is_start_first = order.is_some_and(|item| item.order == "start-first");
                let limit = if is_start_first { 2 } else { 1 };
                slots.entry(slot).or_insert((0, limit)).0 += 1;
            }
        }
        slots
    }
}
