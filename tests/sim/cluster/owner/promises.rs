//! The promises of `docs/development/promises.md` as invariants. They judge by what the containers do
//! and by what `service ps` shows, never by the planner's own reasoning.

use crate::cluster::Cluster;
use crate::cluster::node::id;
use crate::cluster::rollouts::latest_view;
use crate::cluster::safety::Slot;
use crate::executor::{Container, Phase};
use skep_control::engine::{Step, View};
use skep_control::worker::Observation;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// How long after an outage or a drain a node may still lose tasks because of it, in ms.
const AFTERMATH_MS: u64 = 30_000;
/// Time for a leader to learn of something and to show it, in ms.
const NOTICE_MS: u64 = 30_000;
/// The services that mount the volume `data`.
pub(super) const VOLUME_USERS: [&str; 2] = ["db", "backup"];

#[derive(Default)]
pub(crate) struct Promises {
    /// The swarm makes services wait for their volumes.
    pub(super) is_sticky: bool,
    /// When each node was last off, cut off or drained.
    pub(super) absent_at: BTreeMap<usize, u64>,
    /// The node on which each service last ran with the volume.
    data_nodes: BTreeMap<String, usize>,
    /// Tasks that started without their data and do not show that yet.
    parted: BTreeSet<TaskId>,
    /// The task that each slot prepared last.
    prepared: BTreeMap<Slot, TaskId>,
    /// For each release that has failed, the slots that it had reached by then.
    failed: BTreeMap<Vec<String>, BTreeSet<Slot>>,
    /// The slots in which the last container to start was one that works.
    good_slots: BTreeSet<Slot>,
    /// The runs of the job that the leader has recorded as complete.
    completed: BTreeSet<Vec<String>>,
    /// Since when each promise has been open for a task.
    open: BTreeMap<(&'static str, TaskId), u64>,
}

fn slot_of(n: usize, container: &Container) -> Slot {
    let slot = container.slot;
    (container.service.clone(), slot, (slot == 0).then_some(n))
}

fn index_of(cluster: &Cluster, node: Option<&NodeId>) -> Option<usize> {
    (0..cluster.nodes.len()).find(|n| Some(&id(*n)) == node)
}

fn assigned_slot(cluster: &Cluster, task: &Assignment) -> Slot {
    let node = task.node.as_ref().filter(|_| task.slot == 0);
    (task.service.clone(), task.slot, index_of(cluster, node))
}

fn works(image: &str) -> bool {
    matches!(image, "ok" | "large")
}

#[track_caller]
pub(super) fn expect(holds: bool, promise: &str, what: impl std::fmt::Debug) {
    assert!(holds, "the promise \"{promise}\" is broken: {what:?}");
}

impl Promises {
    fn was_absent(&self, cluster: &Cluster, n: usize) -> bool {
        let absent_at = self.absent_at.get(&n);
        absent_at.is_some_and(|at| cluster.now < at + AFTERMATH_MS)
    }

    pub(crate) fn on_step(&mut self, cluster: &Cluster, n: usize, step: &Step) {
        let Step::Stop { task, .. } = step else {
            return;
        };
        let Some(view) = latest_view(&cluster.nodes) else {
            return;
        };
        let container = cluster.nodes[n].executor.containers.get(task);
        let Some(old) = container.filter(|it| it.phase == Phase::Running && works(&it.image))
        else {
            return;
        };
        let slot = slot_of(n, old);
        let mut tasks = view.state().assignments_of(&old.service);
        let is_replaced = tasks.any(|it| {
            let is_newer = view.tasks_of(&old.service).iter().any(|of| {
                let old = view.state().assignment(&of.assignment);
                of.id == *task && old.is_some_and(|old| old.born < it.born)
            });
            it.is_live() && it.by_update && is_newer && assigned_slot(cluster, it) == slot
        });
        // With a slow image, the old task may have been prepared after its successor.
        let has_successor = cluster.nodes.iter().enumerate().any(|(m, node)| {
            let mut running = node.executor.running();
            running.any(|(other, it)| other != task && slot_of(m, it) == slot)
        });
        let is_ready = has_successor || self.prepared.get(&slot) != Some(task);
        let holds = !is_replaced || is_ready || self.was_absent(cluster, n);
        expect(holds, "the replacement is ready first", task);
    }

    pub(crate) fn observe(&mut self, cluster: &Cluster, n: usize, observation: &Observation) {
        let Some(task) = observation.task() else {
            return;
        };
        let Some(container) = cluster.nodes[n].executor.containers.get(task) else {
            return;
        };
        match observation {
            Observation::Prepared { .. } => {
                self.prepared.insert(slot_of(n, container), task.clone());
            }
            Observation::Started { .. } => self.on_start(cluster, n, task, container),
            _ => {}
        }
    }

    fn on_start(&mut self, cluster: &Cluster, n: usize, task: &TaskId, new: &Container) {
        let is_again = self.completed.contains(&new.args);
        expect(!is_again, "a completed job stays completed", task);
        let Some(view) = latest_view(&cluster.nodes) else {
            return;
        };
        // A node that boots starts what it last knew of, until it hears of the replacement.
        let node = id(n);
        let mut tasks = view.state().assignments_on(&node);
        if !tasks.any(|it| it.is_live() && it.service == new.service && it.slot == new.slot) {
            return;
        }
        let slot = slot_of(n, new);
        let is_further = self
            .failed
            .get(&new.args)
            .is_some_and(|reached| !reached.contains(&slot));
        let was_good = self.good_slots.remove(&slot);
        expect(
            !(is_further && was_good),
            "a failed release spreads no further",
            task,
        );
        if works(&new.image) {
            self.good_slots.insert(slot);
        }
        let name = &new.args[0];
        if !VOLUME_USERS.contains(&name.as_str()) {
            return;
        }
        let running = cluster.nodes[n].executor.running();
        let writers = running.filter(|(_, it)| it.args[0] == *name).count();
        expect(writers == 1, "a volume has one writer of a service", task);
        let shared = self.data_nodes.values().next().copied();
        let before = self.data_nodes.insert(name.clone(), n).or(shared);
        if let Some(before) = before.filter(|before| *before != n) {
            let follows = self.data_nodes.values().all(|other| *other == n);
            let may_move = follows || [before, n].iter().any(|n| self.was_absent(cluster, *n));
            expect(
                may_move && !self.is_sticky,
                "a task stays with its data",
                task,
            );
            if !self.was_absent(cluster, n) {
                self.parted.insert(task.clone());
            }
        }
    }

    pub(crate) fn on_tick(&mut self, cluster: &Cluster) {
        let leader = cluster.leader();
        let view = leader.and_then(|leader| cluster.view_of(leader));
        for (n, node) in cluster.nodes.iter().enumerate() {
            let row = view.as_ref().and_then(|view| view.state().node(&id(n)));
            if !node.is_on() || row.is_some_and(|row| row.spec.availability == Availability::Drain)
            {
                self.absent_at.insert(n, cluster.now);
            }
        }
        let Some(view) = view else {
            return self.open.clear();
        };
        for service in view.state().services() {
            self.check_service(cluster, &view, service);
        }
        let before = std::mem::take(&mut self.open);
        let tasks = view.tasks();
        for task in tasks.iter().filter(|it| it.desired <= TaskState::Complete) {
            for promise in self.open_promises(cluster, task) {
                let key = (promise, task.id.clone());
                let since = before.get(&key).copied().unwrap_or(cluster.now);
                expect(
                    cluster.now - since < NOTICE_MS,
                    promise,
                    (&task.name, &task.status),
                );
                self.open.insert(key, since);
            }
        }
    }

    /// Returns the promises that would be broken if the task stayed as it is.
    fn open_promises(&mut self, cluster: &Cluster, task: &Task) -> Vec<&'static str> {
        if task.status.err.contains("copy of volume data") {
            self.parted.remove(&task.id);
        }
        let waits = task.status.state < TaskState::Running;
        let node = index_of(cluster, task.node.as_ref());
        let is_sick = node.is_some_and(|n| cluster.nodes[n].executor.is_read_only);
        let spec = &task.revision.task;
        let runs_anywhere = task.name.starts_with("web")
            && works(&spec.container_spec.image)
            && task.revision.ports.is_empty()
            && spec
                .placement
                .as_ref()
                .is_none_or(|it| it.max_replicas == 0);
        let is_first = task.attempt == 1;
        let promises = [
            (
                self.parted.contains(&task.id) && !waits,
                "a start without the data shows",
            ),
            // A later attempt waits for its restart delay, below the error of the one before.
            (
                waits && is_first && task.status.err.is_empty(),
                "every wait has a reason",
            ),
            (
                waits && is_sick && runs_anywhere,
                "a sick node hands tasks back",
            ),
        ];
        promises
            .into_iter()
            .filter_map(|(is_open, promise)| is_open.then_some(promise))
            .collect()
    }

    fn check_service(&mut self, cluster: &Cluster, view: &View<'_>, service: &Service) {
        let state = view.state();
        let release = &service.spec.task_template.container_spec;
        let of_release = || {
            state.assignments_of(&service.id).filter(|it| {
                let revision = state.revision(&it.service, it.revision);
                revision.is_some_and(|it| it.task.container_spec.args == release.args)
            })
        };
        if of_release().any(|it| it.desired == TaskState::Complete) {
            self.completed.insert(release.args.clone());
        }
        let status = service.update_status.as_ref().map(|it| it.state);
        if status == Some(UpdateState::Paused) && !works(&release.image) {
            let reached = of_release().map(|it| assigned_slot(cluster, it));
            self.failed
                .entry(release.args.clone())
                .or_insert_with(|| reached.collect());
        }
        let previous = service.previous_spec.as_ref();
        let previous = previous.map(|it| &it.task_template.container_spec.args);
        let is_failed = previous.is_some_and(|args| self.failed.contains_key(args));
        expect(
            !is_failed,
            "no rollback leads to a failed release",
            previous,
        );
        let live = state.assignments_of(&service.id).filter(|it| it.is_live());
        let live: BTreeSet<Slot> = live.map(|it| assigned_slot(cluster, it)).collect();
        self.good_slots
            .retain(|slot| slot.0 != service.id || live.contains(slot));
    }
}

impl Cluster {
    /// Calls `check` if this run checks the promises.
    pub(crate) fn check_promises(&mut self, check: impl FnOnce(&mut Promises, &Self)) {
        let Some(mut promises) = self.promises.take() else {
            return;
        };
        check(&mut promises, self);
        self.promises = Some(promises);
    }
}
