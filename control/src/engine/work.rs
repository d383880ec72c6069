//! The worker's part of the engine: orders the worker's steps and status updates relative to writes
//! of the node log.
//!
//! Invariant: a step is released only after the record that it must not outlive is durable. A
//! task's exit is reported and used for planning only once its record is durable. Otherwise a power
//! loss would leave other nodes knowing more than this one. A task's start is reported without
//! waiting for the disk.

use super::*;

/// Maximum time that a restarted agent delays its routes for the leader and the other nodes, in
/// milliseconds. In a measurement, the last of four nodes took 5 s. The network drops the previous
/// routes after 15 s.
const OTHERS_MS_MAX: u64 = 8_000;

/// Work that waits for writes of the node log.
#[derive(Default)]
pub(super) struct Waiting {
    /// Steps in order, each with the number of log writes that must complete before its release.
    steps: VecDeque<(u64, Step)>,
    wanted: u64,
    pub(super) done: u64,
    /// Assignments whose exit is not durable yet, with the number of the write that records it.
    /// Until then the exit is neither reported nor used for planning.
    pub(super) untold: BTreeMap<AssignmentId, u64>,
    /// The deadline for persisting the bulletin. `None` if no write is needed.
    pub(super) bulletin_due: Option<Millis>,
    /// The deadline until which routes wait for other nodes. `None` if they do not wait.
    pub(super) others_until: Option<Millis>,
}

impl Waiting {
    /// Returns the state at startup. Routes may wait only if the previous agent's are still in the
    /// kernel. After a reboot there are none, and starting tasks need name resolution at once.
    pub(super) fn after_start(now: Millis, leads_on: bool) -> Self {
        Self {
            others_until: leads_on.then(|| now.plus(OTHERS_MS_MAX)),
            ..Self::default()
        }
    }

    /// Makes a deferred bulletin write due now, because the agent is exiting. Until it reaches a
    /// leader, the next agent knows only persisted services and would close the ports of the
    /// others.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.bulletin_due = self.bulletin_due.map(|due| due.min(now));
    }

    /// Returns true if a step to prepare, start or stop a task is queued.
    pub(super) fn has_turn(&self) -> bool {
        use Step::{Prepare, Start, Stop};
        let mut steps = self.steps.iter();
        steps.any(|(_, step)| matches!(step, Prepare(_) | Start { .. } | Stop { .. }))
    }
}

impl Engine {
    /// Collects the worker's records, steps and status changes. Returns true if anything changed.
    pub(super) fn collect(&mut self) -> bool {
        let out = self.worker.take();
        let has_news = !out.changed.is_empty() || !out.records.is_empty();
        let ended: BTreeSet<AssignmentId> = out.records.iter().filter_map(ended).cloned().collect();
        if !out.records.is_empty() {
            self.node_disk.push(out.records);
            self.node_disk.compact(NODE_LOG_FLOOR, false, Older::Stay);
            self.waiting.wanted = self.node_writes_started() + 1;
        }
        for step in out.steps {
            // Append to the queue, so that the steps of a task keep their order.
            self.waiting.steps.push_back((self.waiting.wanted, step));
        }
        for id in out.changed {
            self.stale_routes.nodes.extend(self.node.clone());
            self.is_record_stale = true;
            if ended.contains(&id) {
                self.waiting.untold.insert(id, self.waiting.wanted);
            } else if !self.waiting.untold.contains_key(&id) {
                self.saw(id);
            }
        }
        let done = self.waiting.done;
        let durable = self.waiting.untold.extract_if(.., |_, mark| *mark <= done);
        let durable: Vec<AssignmentId> = durable.map(|(id, _)| id).collect();
        let has_news = has_news || !durable.is_empty() || !out.loads.is_empty();
        for id in out.loads {
            self.took_load(id);
        }
        for id in durable {
            self.saw(id);
        }
        if has_news && let Some(manager) = &mut self.manager {
            manager.replan();
        }
        has_news
    }

    /// Publishes a change in a local task's resource usage.
    fn took_load(&mut self, id: AssignmentId) {
        self.reporter.note_seen(&id);
        if let Some(lead) = self.manager.as_mut().and_then(|of| of.lead.as_mut()) {
            lead.planner.saw(&self.state, &id);
            let load = self.worker.load(&id);
            lead.usage.extend(load.map(|load| (id, load)));
        }
    }

    /// Publishes a local assignment's state to the reporter, the planner and the view.
    fn saw(&mut self, id: AssignmentId) {
        self.reporter.note_seen(&id);
        if let Some(lead) = self.manager.as_mut().and_then(|of| of.lead.as_mut()) {
            lead.planner.saw(&self.state, &id);
        }
        match self.worker.seen(&id) {
            Some(seen) => {
                self.seen.insert(id, seen.clone());
            }
            None => {
                self.seen.remove(&id);
            }
        }
    }

    /// Returns the number of node log writes that are durable or in flight.
    fn node_writes_started(&self) -> u64 {
        self.waiting.done + u64::from(self.node_disk.is_under_way())
    }

    /// Returns true if a queued step's records are durable.
    pub(super) fn has_steps(&self) -> bool {
        let done = self.waiting.done;
        let first = self.waiting.steps.front();
        first.is_some_and(|(mark, _)| *mark <= done)
    }

    /// Moves the steps whose records are durable into `effects`.
    pub(super) fn release(&mut self, effects: &mut Effects) {
        let done = self.waiting.done;
        while let Some((_, step)) = self.waiting.steps.pop_front_if(|(mark, _)| *mark <= done) {
            effects.steps.push(step);
        }
    }
}

/// Returns the assignment if `record` contains an attempt that has ended.
fn ended(record: &NodeRecord) -> Option<&AssignmentId> {
    let NodeRecord::Seen {
        assignment, seen, ..
    } = record
    else {
        return None;
    };
    let mut attempts = seen.attempts.iter();
    attempts.any(|of| of.ended.is_some()).then_some(assignment)
}
