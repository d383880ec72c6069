//! The node's task reconciler. It compares the node's assignments with local observations and
//! produces each task's next step, which the executor performs. Restarts are decided here, so they
//! work without managers.
//!
//! Invariant: an attempt's number is durable before its first step is issued, so no attempt id is
//! used twice.

mod admission;
mod catalog;
mod confirmation;
mod fence;
mod lasting;
mod order;
mod record;
pub(crate) mod reporter;
mod restart;
mod run;
mod standalone_restart;
mod start_timeout;
mod stored_files;
mod usage;

pub use record::NodeRecord;
pub use standalone_restart::{LocalExit, RestartDecision, decide_restart};

use fence::Fence;
pub use run::Moment;
use run::Run;
use serde::{Deserialize, Serialize};
use skep_model::*;
use standalone_restart::LocalRestarts;
use std::collections::{BTreeMap, BTreeSet};
use usage::UsageTracker;

/// Everything needed to create one attempt's container without contacting a manager.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskRun {
    pub task: TaskId,
    /// The name of the task and of its container.
    pub name: String,
    pub assignment: AssignmentId,
    pub slot: u64,
    pub service: ServiceId,
    pub service_name: String,
    pub service_labels: Labels,
    pub node: NodeId,
    /// Networks are resolved to ids.
    pub spec: TaskSpec,
    /// All ports of the endpoint. `host` ports are published with the container, and `ingress`
    /// ports through [`crate::discovery`].
    pub ports: Vec<PortConfig>,
    /// The addresses that the leader allocated on cluster networks. The container must use exactly
    /// these.
    pub addresses: Vec<Address>,
}

impl TaskRun {
    /// Builds the parameters for one attempt of an assignment.
    fn new(assigned: &NodeAssignment, node: &NodeId, task: &TaskId) -> Self {
        let mut service_labels = assigned.service_labels.clone();
        if service_labels.contains_key(HOOKS_LABEL) {
            service_labels.insert(HOOKS_OF_LABEL.to_owned(), assigned.id.to_string());
        }
        Self {
            task: task.clone(),
            name: task_name(&assigned.service_name, assigned.slot, Some(node), task),
            assignment: assigned.id.clone(),
            slot: assigned.slot,
            service: assigned.service.clone(),
            service_name: assigned.service_name.clone(),
            service_labels,
            node: node.clone(),
            spec: assigned.task.clone(),
            ports: assigned.ports.clone(),
            addresses: assigned.addresses.clone(),
        }
    }
}

/// An instruction for the executor. Every step is idempotent: repeating it, or applying it to
/// something that already exists or is gone, is not an error. The steps of one task run in order,
/// except that `Stop` and `Remove` cancel a `Prepare` in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Set up the image, root file system and network, but not the process. Results in `Prepared`
    /// or `Rejected`.
    Prepare(Box<TaskRun>),
    /// Start the process. Results in `Started`, or in `Exited` if it cannot start.
    Start {
        task: TaskId,
        /// The task as it is now, if it has data terms. A task that an earlier agent has prepared gets no
        /// `Prepare`, and the terms may have changed since.
        with_terms: Option<Box<TaskRun>>,
    },
    /// Send the stop signal, then kill after `grace_ms`. Results in `Exited`.
    Stop { task: TaskId, grace_ms: u64 },
    /// Send this signal at once, also while a `Stop` waits, and run no hook. May result in `Exited`.
    Signal {
        task: TaskId,
        signal: project::StopSignal,
    },
    /// Remove the container and its logs, killing it if it is still running. Results in `Removed`.
    Remove { task: TaskId },
    /// Restart a standalone container according to its restart policy.
    RestartLocal { container: ContainerId },
    /// Keep only these secrets and configs, which this node's tasks may still need.
    KeepFiles { files: BTreeSet<FileId> },
    /// Sample a task's resource usage. Results in `Used` if it is still running.
    Measure { task: TaskId },
}

/// An event from the executor. The events of one task arrive in order, and duplicates are harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// What the node has seen of its tasks' data. It is for the leader, and the worker ignores it.
    Data(Box<skep_model::data_report::DataReport>),
    Prepared {
        task: TaskId,
        container: ContainerId,
    },
    /// The preparation or the start waits, for the reason in `message`. Empty when the wait is over.
    Preparing {
        task: TaskId,
        message: String,
    },
    /// A hook of the task's container has failed. `error` is that of [`HookKind::error`].
    HookFailed {
        task: TaskId,
        error: String,
    },
    /// Preparation failed. `message` uses Docker's wording: `No such image: x`.
    Rejected {
        task: TaskId,
        message: String,
    },
    Started {
        task: TaskId,
        container: ContainerId,
        pid: u32,
        /// The start time, for display. `NEVER` means now.
        since: WallTime,
        addresses: Vec<Address>,
        /// Host-mode ports, with the port numbers that were actually bound.
        ports: Vec<PortConfig>,
        /// `None` if the container has no health check or is not probed.
        health: Health,
    },
    /// The health status changed.
    Health {
        task: TaskId,
        health: Health,
        /// The last probe's output.
        output: String,
    },
    Exited {
        task: TaskId,
        /// As in Docker: 128 + n for signal n, and 125, 126 or 127 if it did not start.
        code: i64,
        /// The OOM killer ended the process.
        oom: bool,
        /// Why it did not start; empty for a process that ran.
        message: String,
    },
    /// The task was running when the machine went down. Reported once, at startup.
    Lost {
        task: TaskId,
    },
    Removed {
        task: TaskId,
    },
    /// The task's cumulative usage since it started.
    Used {
        task: TaskId,
        usage: Usage,
    },
    /// A standalone container's process has started.
    LocalStarted {
        container: ContainerId,
    },
    /// A standalone container's process has exited, or was found to be gone when the agent started.
    LocalExited {
        container: ContainerId,
        policy: HostRestartPolicy,
        code: i64,
        /// A user stopped or killed it. The executor remembers this until a user starts it again.
        by_user: bool,
        /// The exit was discovered when the agent started.
        at_boot: bool,
    },
    /// A standalone container was removed, or a user stopped or started it. Cancels any pending
    /// restart.
    LocalForgotten {
        container: ContainerId,
    },
}

impl Observation {
    /// Returns the task that the event concerns, or `None` for standalone containers.
    pub fn task(&self) -> Option<&TaskId> {
        match self {
            Self::Prepared { task, .. }
            | Self::Preparing { task, .. }
            | Self::HookFailed { task, .. }
            | Self::Rejected { task, .. }
            | Self::Started { task, .. }
            | Self::Health { task, .. }
            | Self::Exited { task, .. }
            | Self::Lost { task }
            | Self::Removed { task }
            | Self::Used { task, .. } => Some(task),
            Self::Data(_)
            | Self::LocalStarted { .. }
            | Self::LocalExited { .. }
            | Self::LocalForgotten { .. } => None,
        }
    }
}

/// The state of a node's service tasks and of its standalone containers' restarts.
#[derive(Debug, Default)]
pub struct Worker {
    node: NodeId,
    generation: u64,
    history_limit: i64,
    runs: BTreeMap<AssignmentId, Run>,
    tasks: BTreeMap<TaskId, (AssignmentId, u32)>,
    /// The assignments of each slot, oldest first.
    slots: BTreeMap<(ServiceId, u64), BTreeSet<(u64, AssignmentId)>>,
    /// Untracked containers that are being removed.
    strays: BTreeSet<TaskId>,
    /// The runs for [`Self::unhealthy_runs`], which the engine asks for after each input.
    unhealthy_runs: BTreeSet<AssignmentId>,
    /// The runs that wait for a removed task of their slot to end.
    successors: BTreeSet<AssignmentId>,
    /// The runs that wait for another service of their project to start or to stop.
    waiting_in_order: BTreeSet<AssignmentId>,
    /// The secrets and configs in the last `KeepFiles` step.
    files: BTreeSet<FileId>,
    stored_files: BTreeSet<FileId>,
    locals: LocalRestarts,
    fence: Fence,
    usage: UsageTracker,
    /// The node's capacity. `None` if not known yet.
    limits: Option<crate::limits::NodeLimits>,
    /// The swarm has a catalogue config.
    is_catalog_in_use: bool,
    /// The factor by which the swarm's size or an overload slows gossip. 0 counts as 1.
    pub(crate) slowdown: u64,
    out: WorkerOutput,
}

/// The output accumulated since the last `take`.
#[derive(Debug, Default)]
pub struct WorkerOutput {
    /// Steps to execute in order, but only once any `records` are durable.
    pub steps: Vec<Step>,
    pub records: Vec<NodeRecord>,
    /// Assignments whose observed state changed.
    pub changed: BTreeSet<AssignmentId>,
    /// Assignments whose load changed.
    pub loads: BTreeSet<AssignmentId>,
}

impl Worker {
    /// Rebuilds the worker from the node's log. Call [`Worker::go_on`] next.
    pub fn recover(at: Moment, records: Vec<NodeRecord>) -> Self {
        let mut worker = Self::default();
        worker.init_fence(at);
        for record in records {
            worker.replay(at, record);
        }
        worker
    }

    /// Resumes after recovery, given the containers that the executor found.
    pub fn go_on(&mut self, at: Moment, found: Vec<Observation>) {
        self.shed_unstarted(&found);
        for observation in found {
            self.observe_recovered(at, observation);
        }
        let ids: Vec<AssignmentId> = self.runs.keys().cloned().collect();
        // No node id means that the node has left the cluster, so all tasks are leftovers.
        let has_left = self.node == NodeId::default();
        for id in ids {
            if has_left && let Some(run) = self.runs.get_mut(&id) {
                let _is_changed = run.retire();
            }
            self.drive(at, &id);
            self.out.changed.insert(id);
        }
        self.sync_files();
    }

    /// Applies an assignment set from the leader. An older generation is ignored, because it would
    /// revive tasks that have ended.
    pub fn assign(&mut self, at: Moment, mut set: AssignmentSet) {
        if set.node == self.node && set.generation < self.generation {
            return;
        }
        self.generation = set.generation;
        if set.node != self.node || set.history_limit != self.history_limit {
            self.node = set.node;
            self.history_limit = set.history_limit;
            self.out.records.push(self.header_record());
        }
        self.admit(&mut set.assignments);
        let mut listed = BTreeSet::new();
        let mut changed = Vec::new();
        for assigned in set.assignments {
            let id = assigned.id.clone();
            if self.assign_one(at, assigned) {
                changed.push(id.clone());
            }
            listed.insert(id);
        }
        let unlisted: Vec<AssignmentId> = self
            .runs
            .keys()
            .filter(|id| !listed.contains(*id))
            .cloned()
            .collect();
        for id in &unlisted {
            self.retire(id);
        }
        // A run advances only now, because its turn depends on which others are to start or to stop.
        for id in changed.iter().chain(&unlisted) {
            self.drive(at, id);
        }
        self.confirm_starts(at);
        self.sync_files();
    }

    /// Emits `KeepFiles` when the set of files that live tasks use changes.
    fn sync_files(&mut self) {
        self.update_stored_files();
        let live = self
            .runs
            .values()
            .map(Run::assigned)
            .filter(|assigned| assigned.is_live());
        let listed = live.flat_map(|assigned| assigned.task.container_spec.files());
        let files: BTreeSet<FileId> = listed.map(|file| file.id.into()).collect();
        if files != self.files {
            self.files.clone_from(&files);
            self.out.steps.push(Step::KeepFiles { files });
        }
    }

    /// Resets the generation for a new leader, so that its next assignment set is accepted.
    pub fn begin_term(&mut self) {
        self.generation = 0;
    }

    /// Returns the log index of the last assignment set.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn desired_state(&self, task: &TaskId) -> Option<TaskState> {
        let (id, _) = self.tasks.get(task)?;
        Some(self.runs.get(id)?.assigned().desired)
    }

    pub(crate) fn assignment(&self, id: &AssignmentId) -> Option<&NodeAssignment> {
        self.runs.get(id).map(Run::assigned)
    }

    /// Returns all assignments that this node still tracks.
    pub fn assigned(&self) -> impl Iterator<Item = &NodeAssignment> {
        self.runs.values().map(Run::assigned)
    }

    /// Removes all tasks because the node has left the cluster.
    pub fn leave(&mut self, at: Moment) {
        self.assign(at, AssignmentSet::default());
        self.generation = 0;
    }

    /// Returns true if the assignment is new or has changed.
    fn assign_one(&mut self, at: Moment, assigned: NodeAssignment) -> bool {
        let id = assigned.id.clone();
        let is_changed = match self.runs.get_mut(&id) {
            Some(run) => run.follow(at.now, &assigned),
            None => {
                self.insert(Run::new(assigned));
                true
            }
        };
        if is_changed {
            let run = &self.runs[&id];
            let record = NodeRecord::Assigned {
                generation: self.generation,
                assigned: Box::new(run.assigned().clone()),
            };
            self.out.records.push(record);
        }
        is_changed
    }

    /// Marks for removal an assignment that is no longer in the leader's set.
    fn retire(&mut self, id: &AssignmentId) {
        let Some(run) = self.runs.get_mut(id) else {
            return;
        };
        if run.retire() {
            // Persist this, or the task would return after a restart without managers.
            let record = NodeRecord::Assigned {
                generation: self.generation,
                assigned: Box::new(run.assigned().clone()),
            };
            self.out.records.push(record);
        }
    }

    /// Handles an event from the executor.
    pub fn observe(&mut self, at: Moment, observation: Observation) {
        if let Observation::Used { task, usage } = observation {
            return self.record_usage(at.now, &task, usage);
        }
        let Some(task) = observation.task() else {
            self.locals.observe(at.now, observation);
            return;
        };
        if self.strays.contains(task) {
            // A stray's events must not be applied to a later attempt with the same id.
            if let Observation::Removed { task } = observation {
                self.strays.remove(&task);
                self.enforce_fence(at, true);
            }
            return;
        }
        let Some((id, number)) = self.tasks.get(task).cloned() else {
            if !matches!(observation, Observation::Removed { .. }) {
                // The container is unknown. It is left over from a former cluster, or its record
                // was lost in a corrupt log.
                let task = task.clone();
                self.strays.insert(task.clone());
                self.out.steps.push(Step::Remove { task });
            }
            return;
        };
        let task = task.clone();
        if let Some(run) = self.runs.get_mut(&id) {
            run.observe(at, number, observation);
            if !run.has_attempt(number) {
                // Otherwise the index would grow without bound for a task that fails for months.
                self.tasks.remove(&task);
            }
        }
        self.drive(at, &id);
    }

    /// Like [`Worker::observe`], but for startup: known tasks are not advanced yet.
    fn observe_recovered(&mut self, at: Moment, observation: Observation) {
        let known = observation.task().and_then(|task| self.tasks.get(task));
        let Some((id, number)) = known.cloned() else {
            return self.observe(at, observation);
        };
        if let Some(run) = self.runs.get_mut(&id) {
            run.observe(at, number, observation);
            // The machine or agent was down for a while, so skip the restart delay.
            run.skip_delay(at.now);
        }
    }

    /// Handles all expired timers.
    pub fn wake(&mut self, at: Moment) {
        self.enforce_fence(at, false);
        self.sample_if_due(at.now);
        let due: Vec<AssignmentId> = self
            .runs
            .iter()
            .filter(|(_, run)| run.due().is_some_and(|due| due <= at.now))
            .map(|(id, _)| id.clone())
            .collect();
        for id in due {
            self.drive(at, &id);
        }
        self.out.steps.extend(self.locals.wake(at.now));
    }

    /// Returns when the next timer expires.
    pub fn due(&self) -> Option<Millis> {
        let runs = self.runs.values().filter_map(Run::due);
        let others = self.locals.due().into_iter().chain(self.fence_due());
        let others = others.chain(self.measure_due());
        runs.chain(others).min()
    }

    /// Returns and clears the accumulated output.
    pub fn take(&mut self) -> WorkerOutput {
        std::mem::take(&mut self.out)
    }

    /// Returns the observed state of an assignment.
    pub fn seen(&self, id: &AssignmentId) -> Option<&Observed> {
        self.runs.get(id).map(Run::observed)
    }

    /// Replaces a task that runs, whatever its restart policy says.
    pub(crate) fn restart_task(&mut self, at: Moment, task: &TaskId, reason: String) {
        if let Some(run) = self.run_of(task) {
            run.restart(reason);
            let id = run.assigned().id.clone();
            self.drive(at, &id);
        }
    }

    /// Returns the tasks of Compose projects that have started, and have not been healthy yet.
    pub(crate) fn unhealthy_runs(&self) -> impl Iterator<Item = &NodeAssignment> {
        let ids = self.unhealthy_runs.iter();
        ids.filter_map(|id| Some(self.runs.get(id)?.assigned()))
    }

    pub(crate) fn set_held_back(&mut self, task: &TaskId, files: &str) {
        if let Some(run) = self.run_of(task) {
            run.set_held_back(files);
            let id = run.assigned().id.clone();
            self.flush_run(&id);
        }
    }

    pub(crate) fn note_set_aside(&mut self, task: &TaskId, notice: &str) {
        if let Some(run) = self.run_of(task) {
            run.note_set_aside(notice);
            let id = run.assigned().id.clone();
            self.flush_run(&id);
        }
    }

    /// Advances one assignment until it must wait for the executor or a timer.
    fn drive(&mut self, at: Moment, id: &AssignmentId) {
        let awaits_predecessor = self.awaits_predecessor(id) || self.awaits_its_container(id);
        self.successors.remove(id);
        self.successors
            .extend(awaits_predecessor.then(|| id.clone()));
        self.update_turn(id);
        let Some(run) = self.runs.get_mut(id) else {
            return;
        };
        run.awaits_predecessor = awaits_predecessor;
        let before = run.observed().attempts.len();
        run.may_be_in_files = self.is_catalog_in_use;
        run.slowdown = self.slowdown;
        let earlier_steps = self.out.steps.len();
        run.drive(at, &self.node, &mut self.out.steps);
        for attempt in &run.observed().attempts[before.min(run.observed().attempts.len())..] {
            let task = attempt.task.clone();
            self.tasks.insert(task, (id.clone(), attempt.number));
        }
        let slot = run.slot();
        let has_left = !run.assigned().is_live() && !run.observed().is_active();
        let service =
            (!self.waiting_in_order.is_empty()).then(|| run.assigned().service_name.clone());
        self.name_container_to_take_over(id, earlier_steps);
        self.trim_history(&slot);
        self.flush_run(id);
        if let Some(service) = service {
            self.pass_turn(at, &service);
        }
        if has_left {
            for successor in std::mem::take(&mut self.successors) {
                self.drive(at, &successor);
            }
        }
    }

    /// Returns true if a task is ready to start, and must not run beside a removed task of its slot.
    /// The leader cannot order the two: it has forgotten that one, or was restored without it.
    fn awaits_predecessor(&self, id: &AssignmentId) -> bool {
        let ready = self
            .runs
            .get(id)
            .filter(|run| run.observed().state() == TaskState::Ready);
        let Some(own) = ready.map(Run::assigned).filter(|own| own.is_live()) else {
            return false;
        };
        let writes = |mount: &Mount| !mount.read_only && !mount.source.is_empty();
        let is_predecessor = |run: &Run| {
            let other = run.assigned();
            other.desired == TaskState::Remove
                && run.observed().is_active()
                && (&other.service_name, other.slot) == (&own.service_name, own.slot)
        };
        // A project's container is its owner's machine, of which there is only one.
        let is_single =
            own.has_lasting_container() || own.task.container_spec.mounts.iter().any(writes);
        is_single && self.runs.values().any(is_predecessor)
    }

    /// Removes the slot's attempts beyond the history limit.
    fn trim_history(&mut self, slot: &(ServiceId, u64)) {
        let keep = usize::try_from(self.history_limit).unwrap_or(ATTEMPTS_MAX);
        let Some(ids) = self.slots.get(slot) else {
            return;
        };
        let holders = self.container_holders(slot);
        let mut kept = 0;
        // Count live assignments first. After a rollback they are older than the failed ones.
        for is_live in [true, false] {
            for (_, id) in ids.iter().rev() {
                let run = self.runs.get_mut(id);
                if let Some(run) = run.filter(|run| run.assigned().is_live() == is_live) {
                    kept = run.trim(kept, keep, &holders, &mut self.out.steps);
                }
            }
        }
    }

    /// Emits a run's changes and records, and drops the run once it is over.
    fn flush_run(&mut self, id: &AssignmentId) {
        let Some(run) = self.runs.get_mut(id) else {
            return;
        };
        run.show_set_aside();
        run.show_hook_failure();
        if run.take_changed() {
            self.out.changed.insert(id.clone());
        }
        if run.runs_unhealthy() {
            self.unhealthy_runs.insert(id.clone());
        } else {
            self.unhealthy_runs.remove(id);
        }
        if run.is_finished() {
            self.drop_run(id);
            self.out.changed.insert(id.clone());
            self.out.records.push(NodeRecord::Dropped(id.clone()));
            // Persist the generation, or an older set could revive the assignment.
            self.out.records.push(self.header_record());
        } else if run.take_dirty() {
            let record = run.to_record();
            self.out.records.push(record);
        }
    }

    /// Drops a run and its index entries.
    fn drop_run(&mut self, id: &AssignmentId) {
        let Some(run) = self.runs.remove(id) else {
            return;
        };
        let slot = run.slot();
        for attempt in &run.observed().attempts {
            self.tasks.remove(&attempt.task);
        }
        if let Some(slot_runs) = self.slots.get_mut(&slot) {
            slot_runs.remove(&(run.assigned().born, id.clone()));
            if slot_runs.is_empty() {
                self.slots.remove(&slot);
            }
        }
    }

    fn insert(&mut self, mut run: Run) {
        run.set_fence_state(self.fence.has_expired(&run), self.is_start_blocked());
        let id = run.assigned().id.clone();
        let slot_runs = self.slots.entry(run.slot()).or_default();
        slot_runs.insert((run.assigned().born, id.clone()));
        for attempt in &run.observed().attempts {
            let task = attempt.task.clone();
            self.tasks.insert(task, (id.clone(), attempt.number));
        }
        self.runs.insert(id, run);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_generation_is_ignored_until_a_new_term_begins() {
        let at = Moment {
            now: Millis(0),
            wall: WallTime(1),
        };
        let set = |generation, assignments| AssignmentSet {
            node: "n".into(),
            generation,
            history_limit: 5,
            assignments,
        };
        let one = NodeAssignment {
            id: "a".into(),
            slot: 1,
            desired: TaskState::Running,
            ..NodeAssignment::default()
        };
        let mut worker = Worker::recover(at, Vec::new());
        worker.assign(at, set(2, Vec::new()));
        worker.assign(at, set(1, vec![one.clone()]));
        assert!(
            worker.seen(&"a".into()).is_none(),
            "an older generation is ignored"
        );
        worker.begin_term();
        worker.assign(at, set(1, vec![one]));
        assert!(worker.seen(&"a".into()).is_some());
    }

    #[test]
    fn history_keeps_the_live_task_before_newer_failed_ones() {
        let at = Moment {
            now: Millis(0),
            wall: WallTime(1),
        };
        let assigned = |id: &str, born, desired| NodeAssignment {
            id: id.into(),
            slot: 1,
            born,
            desired,
            ..NodeAssignment::default()
        };
        let set = |generation, desired| AssignmentSet {
            node: "n".into(),
            generation,
            history_limit: 1,
            assignments: vec![
                assigned("old", 1, TaskState::Running),
                assigned("new", 2, desired),
            ],
        };
        let mut worker = Worker::recover(at, Vec::new());
        worker.assign(at, set(1, TaskState::Running));
        let task = TaskId::of(&"new".into(), 1);
        let rejected = Observation::Rejected {
            task: task.clone(),
            message: "No such image: new".into(),
        };
        worker.observe(at, rejected);
        // The update is rolled back.
        worker.assign(at, set(2, TaskState::Shutdown));
        assert!(worker.take().steps.contains(&Step::Remove { task }));
    }
}
