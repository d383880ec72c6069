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
use skep_control::model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

/// How long a slot may have too many containers on nodes that the leader can reach, in ms.
pub(super) const TWICE_MS: u64 = 15_000;

/// A slot, or a node's task of a global service.
pub(super) type Slot = (ServiceId, u64, Option<usize>);

/// The fields of an assignment that are fixed once set or may only advance.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Written {
    service: ServiceId,
    slot: u64,
    revision: u64,
    node: Option<NodeId>,
    desired: TaskState,
}

#[derive(Default)]
pub(super) struct Checks {
    /// The node that acted as leader in each term.
    leaders: BTreeMap<u64, usize>,
    /// The leader of the newest term, if it has not been checked yet.
    is_new_leader: Option<usize>,
    /// Hash of the cluster state at each version.
    tables: BTreeMap<u64, u64>,
    /// The state version at which each node was last checked.
    looked: BTreeMap<usize, u64>,
    written: BTreeMap<AssignmentId, Option<Written>>,
    /// The node on which each task was first prepared.
    homes: BTreeMap<TaskId, usize>,
    /// Each terminal task's state, and its node's data loss count at that time.
    over: BTreeMap<TaskId, (TaskState, u64)>,
    /// Slots with too many containers, and the time at which that began.
    twice: BTreeMap<Slot, u64>,
    pub(super) longest_twice: u64,
    /// Managers that were offline during `--force-new-cluster` and have not yet learned of it.
    pub(super) astray: BTreeSet<usize>,
}

impl Checks {
    pub(super) fn said(&mut self, n: usize, message: &Message) {
        let term = match message {
            Message::Assign(assign) => assign.term,
            Message::Bulletin(bulletin) => bulletin.term,
            _ => return,
        };
        self.leads(n, term);
    }

    pub(super) fn leads(&mut self, n: usize, term: u64) {
        let latest = self.leaders.keys().next_back().copied();
        let leader = *self.leaders.entry(term).or_insert_with(|| {
            if latest.is_none_or(|latest| latest < term) {
                self.is_new_leader = Some(n);
            }
            n
        });
        assert_eq!(leader, n, "term {term} has two leaders");
        let is_astray = self.astray.contains(&n);
        assert!(!is_astray, "{n} leads a cluster that went on without it");
    }

    /// Resets the checks for a `--force-new-cluster` at `version`. Later versions, which the
    /// managers in `without` may have had, can now differ.
    pub(super) fn go_back_to(&mut self, version: u64, without: &[usize]) {
        self.tables.retain(|of, _| *of <= version);
        self.astray.extend(without);
        self.written.clear();
        self.homes.clear();
        self.over.clear();
        self.forget_slots();
    }

    pub(super) fn step(&mut self, n: usize, step: &Step) {
        if let Step::Prepare(run) = step {
            let home = *self.homes.entry(run.task.clone()).or_insert(n);
            assert_eq!(home, n, "{} is on two nodes", run.task);
        }
    }

    /// Checks a manager's state after its version has changed.
    pub(super) fn tables(&mut self, n: usize, view: &View<'_>) {
        let state = view.state();
        let version = state.version();
        let latest = self.tables.keys().next_back().copied();
        self.are_the_same(n, version, &state.to_snapshot());
        if latest.is_none_or(|latest| latest < version) {
            let all: Vec<&Assignment> = state.assignments().collect();
            self.assignments(&all);
        }
    }

    pub(super) fn are_the_same(&mut self, n: usize, version: u64, tables: &[u8]) {
        let mut hasher = DefaultHasher::new();
        hasher.write(tables);
        let sum = hasher.finish();
        let known = *self.tables.entry(version).or_insert(sum);
        assert_eq!(known, sum, "{n} has other tables of version {version}");
    }

    /// Checks all assignments of a version that no manager had before.
    pub(super) fn assignments(&mut self, all: &[&Assignment]) {
        let there: BTreeSet<&AssignmentId> = all.iter().map(|of| &of.id).collect();
        for (id, written) in &mut self.written {
            if !there.contains(id) {
                *written = None;
            }
        }
        for of in all {
            self.assignment(of);
        }
    }

    fn assignment(&mut self, of: &Assignment) {
        let now = Written {
            service: of.service.clone(),
            slot: of.slot,
            revision: of.revision,
            node: of.node.clone(),
            desired: of.desired,
        };
        let Some(before) = self.written.get_mut(&of.id) else {
            self.written.insert(of.id.clone(), Some(now));
            return;
        };
        let Some(before) = before else {
            panic!("{} was removed, and is there again", of.id);
        };
        let is_moved = before.node.is_some() && before.node != now.node;
        let is_same = (&before.service, before.slot, before.revision)
            == (&now.service, now.slot, now.revision);
        assert!(
            is_same && !is_moved && before.desired <= now.desired,
            "{} was {before:?} and is {now:?}",
            of.id
        );
        *before = now;
    }

    /// Checks that terminal tasks stay terminal. `losses` returns how often a node may have lost
    /// data.
    fn over(&mut self, view: &View<'_>, losses: impl Fn(&NodeId) -> u64) {
        for task in view.tasks() {
            let Some(node) = &task.node else { continue };
            let (state, losses) = (task.status.state, losses(node));
            if state <= TaskState::Assigned {
                // The leader has not received this task's status yet.
                continue;
            }
            match self.over.get(&task.id) {
                Some((was, then)) if *then == losses => assert!(
                    state.is_terminal(),
                    "{} was {was:?} and is {state:?} again",
                    task.id
                ),
                // The recorded state may predate the node's last data loss.
                _ if state.is_terminal() => {
                    self.over.entry(task.id).or_insert((state, losses));
                }
                _ => {
                    self.over.remove(&task.id);
                }
            }
        }
    }

    /// Checks that no slot exceeds its limit for longer than `TWICE_MS`. `slots` holds each slot's
    /// container count on reachable nodes and its limit.
    pub(super) fn slots(&mut self, now: u64, slots: &BTreeMap<Slot, (usize, usize)>) {
        let is_too_many = |slot: &Slot| slots.get(slot).is_some_and(|(has, may)| has > may);
        self.twice.retain(|slot, _| is_too_many(slot));
        for slot in slots.keys().filter(|slot| is_too_many(slot)) {
            let since = *self.twice.entry(slot.clone()).or_insert(now);
            self.longest_twice = self.longest_twice.max(now - since);
            assert!(
                now - since <= TWICE_MS,
                "{slot:?} has {:?} processes since {since}",
                slots.get(slot)
            );
        }
    }

    /// Resets the slot timers, for when reachability is unknown.
    fn forget_slots(&mut self) {
        self.twice.clear();
    }
}

impl Cluster {
    /// Runs the checks that follow each step of a node's engine.
    pub(super) fn checks_of_step(&mut self, n: usize) {
        let Some(engine) = &self.nodes[n].engine else {
            return;
        };
        let view = engine.view();
        if !view.is_manager() {
            if self.nodes[n].is_there() {
                self.checks.astray.remove(&n);
            }
            return;
        }
        let version = view.state().version();
        if self.checks.astray.contains(&n) {
            return;
        }
        if self.checks.looked.insert(n, version) != Some(version) {
            self.checks.tables(n, &view);
        }
    }

    /// Checks after a container start that no fenced slot runs twice.
    pub(super) fn checks_of_start(&self, n: usize) {
        let fenced = self.nodes[n].executor.running();
        for (task, one) in fenced.filter(|(_, of)| of.is_fenced) {
            let same = |of: &&Container| {
                of.is_fenced && (&of.service, of.slot) == (&one.service, one.slot)
            };
            let all = self.nodes.iter().flat_map(|node| node.executor.running());
            let count = all.map(|(_, of)| of).filter(same).count();
            assert_eq!(
                count, 1,
                "{} in slot {} runs twice, as {task} on {n} too",
                one.service, one.slot
            );
        }
    }

    /// Runs the periodic checks.
    pub(super) fn look(&mut self) {
        if let Some(n) = self.checks.is_new_leader.take()
            && let Some(engine) = &self.nodes[n].engine
            && engine.view().is_leader()
        {
            self.operators.hold(&engine.view());
        }
        self.hand_out_certificates();
        let Some(leader) = self.leader().filter(|of| self.nodes[*of].lag_ms == 0) else {
            return self.checks.forget_slots();
        };
        let slots = self.slots(leader);
        self.checks.slots(self.now, &slots);
        let Some(engine) = &self.nodes[leader].engine else {
            return;
        };
        let nodes = &self.nodes;
        self.checks.over(&engine.view(), |node| {
            let at = (0..nodes.len()).find(|n| id(*n) == *node);
            at.map_or(0, |n| nodes[n].losses)
        });
    }

    /// Returns each slot's container count on nodes that the leader can reach, and its limit.
    fn slots(&self, leader: usize) -> BTreeMap<Slot, (usize, usize)> {
        let mut slots: BTreeMap<Slot, (usize, usize)> = BTreeMap::new();
        let Some(engine) = &self.nodes[leader].engine else {
            return slots;
        };
        let view = engine.view();
        for (n, node) in self.nodes.iter().enumerate() {
            let is_member = view.state().node(&id(n)).is_some() && node.member.is_some();
            let is_reached = n == leader || self.is_open(n, leader);
            if !is_member || !is_reached || node.lag_ms > 0 {
                continue;
            }
            for (_, of) in node.executor.running() {
                let Some(service) = view.state().service(&of.service) else {
                    continue;
                };
                let own = service.spec.mode.is_global().then_some(n);
                let slot = (of.service.clone(), of.slot, own);
                let order = service.spec.update_config.as_ref();
                let is_start_first = order.is_some_and(|of| of.order == "start-first");
                let most = if is_start_first { 2 } else { 1 };
                slots.entry(slot).or_insert((0, most)).0 += 1;
            }
        }
        slots
    }
}
