//! Holds back commands for the executor (`Step`, such as starting a container) and task status
//! updates until the node's own write-ahead log, which is separate from Raft's, has been synced.
//!
//! Invariant: the executor gets a command only after the log record behind it is durable. A
//! task's exit is reported and used for planning only once its record is durable. Otherwise a power
//! loss would leave other nodes knowing more than this one. A task's start is reported without
//! waiting for the disk.
//!
//! While the disk takes no writes, no container is created or removed. The node still stops tasks
//! and reports their exits, so that other nodes can take over.

use super::*;
use crate::view::history::task_failures;

/// Maximum time that a restarted agent delays its routes for the leader and the other nodes, in
/// milliseconds. In a measurement, the last of four nodes took 5 s. The network drops the previous
/// routes after 15 s.
const PEER_WAIT_MS_MAX: u64 = 8_000;

/// Work that waits for writes of the node log.
#[derive(Default)]
pub(super) struct DeferredWork {
    /// Steps in order, each with the number of log writes that must complete before its release.
    steps: VecDeque<(u64, Step)>,
    required_writes: u64,
    pub(super) completed_writes: u64,
    /// Assignments whose exit is not durable yet, with the number of the write that records it.
    /// Until then the exit is neither reported nor used for planning.
    pub(super) unpersisted_exits: BTreeMap<AssignmentId, u64>,
    /// The deadline for persisting the cluster info. `None` if no write is needed.
    pub(super) info_write_due: Option<Millis>,
    /// The same if only the grants have changed, which no task of this node needs.
    pub(super) grants_write_due: Option<Millis>,
    /// The deadline until which routes wait for other nodes. `None` if they do not wait.
    pub(super) peer_wait_until: Option<Millis>,
}

impl DeferredWork {
    /// Returns the state at startup. Routes may wait only if the previous agent's are still in the
    /// kernel. After a reboot there are none, and starting tasks need name resolution at once.
    pub(super) fn at_startup(now: Millis, has_old_routes: bool) -> Self {
        Self {
            peer_wait_until: has_old_routes.then(|| now.plus(PEER_WAIT_MS_MAX)),
            ..Self::default()
        }
    }

    /// Makes a deferred cluster info write due now, because the agent is exiting. Until it reaches
    /// a leader, the next agent knows only persisted services and would close the ports of the
    /// others.
    pub(super) fn expedite(&mut self, now: Millis) {
        self.info_write_due = self.info_write_due.map(|due| due.min(now));
        self.grants_write_due = self.grants_write_due.map(|due| due.min(now));
    }

    /// Returns true if a step to prepare, start or stop a task is queued.
    pub(super) fn has_lifecycle_step(&self) -> bool {
        use Step::{Prepare, Start, Stop};
        let mut steps = self.steps.iter();
        steps.any(|(_, step)| matches!(step, Prepare(_) | Start { .. } | Stop { .. }))
    }
}

impl crate::view::OwnTasks for Engine {
    fn desired_state(&self, task: &TaskId) -> Option<TaskState> {
        self.worker.desired_state(task)
    }

    fn may_start_container(&self, task: &TaskId) -> bool {
        self.worker.may_start_container(task)
    }
}

impl Engine {
    /// Collects the worker's records, steps and status changes. Returns true if anything changed.
    pub(super) fn collect_worker_output(&mut self, effects: &mut Effects) -> bool {
        let out = self.worker.take();
        let has_changed = !out.changed.is_empty() || !out.records.is_empty();
        let ended: BTreeSet<AssignmentId> = out
            .records
            .iter()
            .filter_map(ended_assignment)
            .cloned()
            .collect();
        if !out.records.is_empty() {
            self.node_log.push(out.records);
            self.node_log
                .compact(NODE_LOG_FLOOR, false, OldLogPolicy::Stay);
            self.waiting.required_writes = self.node_writes_started() + 1;
        }
        for step in out.steps {
            // Append to the queue, so that the steps of a task keep their order.
            self.waiting
                .steps
                .push_back((self.waiting.required_writes, step));
        }
        for id in out.changed {
            self.stale_routes.nodes.extend(self.node.clone());
            self.is_record_stale = true;
            if ended.contains(&id) {
                self.waiting
                    .unpersisted_exits
                    .insert(id, self.waiting.required_writes);
            } else if !self.waiting.unpersisted_exits.contains_key(&id) {
                self.publish_status(id, effects);
            }
        }
        let done = self.waiting.completed_writes;
        let is_broken = self.storage.disk_error.is_some();
        let durable = self
            .waiting
            .unpersisted_exits
            .extract_if(.., |_, write| *write <= done || is_broken);
        let durable: Vec<AssignmentId> = durable.map(|(id, _)| id).collect();
        let has_changed = has_changed || !durable.is_empty() || !out.loads.is_empty();
        for id in out.loads {
            self.publish_load(id);
        }
        for id in durable {
            self.publish_status(id, effects);
        }
        if has_changed && let Some(manager) = &mut self.manager {
            manager.replan();
        }
        has_changed
    }

    /// Publishes a change in a local task's resource usage.
    fn publish_load(&mut self, id: AssignmentId) {
        self.reporter.mark_observed(&id);
        if let Some(leader) = self
            .manager
            .as_mut()
            .and_then(|it| it.leader_state.as_mut())
        {
            leader.planner.saw(&self.state, &id);
            let load = self.worker.load(&id);
            leader.usage.extend(load.map(|load| (id, load)));
        }
    }

    /// Publishes a local assignment's state to the reporter, the planner and the view.
    fn publish_status(&mut self, id: AssignmentId, effects: &mut Effects) {
        self.reporter.mark_observed(&id);
        if let Some(leader) = self
            .manager
            .as_mut()
            .and_then(|it| it.leader_state.as_mut())
        {
            leader.planner.saw(&self.state, &id);
        }
        match self.worker.assignment(&id).zip(self.worker.seen(&id)) {
            Some((task, observed)) => {
                let before = self.observed.insert(id, observed.clone());
                let failures = task_failures(task, before.as_ref(), observed);
                effects.history.extend(failures);
            }
            None => {
                self.observed.remove(&id);
            }
        }
    }

    /// Returns the number of node log writes that are durable or in flight.
    fn node_writes_started(&self) -> u64 {
        self.waiting.completed_writes + u64::from(self.node_log.is_writing())
    }

    /// Returns true if a queued step's records are durable.
    pub(super) fn has_releasable_steps(&self) -> bool {
        let done = self.waiting.completed_writes;
        let first = self.waiting.steps.front();
        first.is_some_and(|(write, _)| *write <= done)
    }

    /// Moves the steps whose records are durable into `effects`.
    pub(super) fn release_steps(&mut self, effects: &mut Effects) {
        let done = self.waiting.completed_writes;
        while let Some((_, step)) = self.waiting.steps.pop_front_if(|(write, _)| *write <= done) {
            effects.steps.push(step);
        }
        if self.storage.disk_error.is_none() {
            return;
        }
        for (write, step) in std::mem::take(&mut self.waiting.steps) {
            if let Step::Remove { task } = &step {
                let is_cancelled =
                    |step: &Step| matches!(step, Step::Prepare(run) if run.task == *task);
                self.waiting.steps.retain(|(_, step)| !is_cancelled(step));
            }
            match step {
                // Until its record is durable, only the container shows that an attempt has run.
                Step::Prepare(_) | Step::Remove { .. } => {
                    self.waiting.steps.push_back((write, step))
                }
                step => effects.steps.push(step),
            }
        }
    }
}

/// Returns the assignment if `record` contains an attempt that has ended.
fn ended_assignment(record: &NodeRecord) -> Option<&AssignmentId> {
    let NodeRecord::Seen {
        assignment,
        seen: observed,
        ..
    } = record
    else {
        return None;
    };
    let mut attempts = observed.attempts.iter();
    attempts.any(|it| it.ended.is_some()).then_some(assignment)
}
