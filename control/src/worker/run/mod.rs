//! The state machine of one assignment on its node. It runs one attempt after another.
//!
//! ```text
//! accepted ─Prepare─► preparing ─Prepared─► ready ─Start─► starting ─► running
//!     └────────────────── shut down, or: ◄──────────────────┘            │
//!                         rejected           complete, failed, shutdown ◄┘
//! ```
//! Invariant: an attempt's state only advances, and only the latest attempt is alive.

mod health;
mod hooks;
mod requests;
mod set_aside;
mod stop;
mod wait;

use super::confirmation::Confirmation;
use super::order::Turn;
use super::start_timeout::{START_TIMEOUT_ERROR, StartTimer};
use super::{NodeRecord, Observation, Step, TaskRun, restart};
use crate::catalog::reload::RenderStatus;
use skep_model::data_terms::{DATA_TERMS_LABEL, DataTerms};
use skep_model::*;
use std::collections::BTreeSet;
use stop::StopState;

/// Delay between removing a task from load balancing and stopping it, in ms. By then every node
/// routes elsewhere: gossip updates leave within 200 ms and reach a few hundred nodes in four
/// rounds of 100 ms, and a busy node needs a moment to update its load balancer.
const DRAIN_DELAY_MS: u64 = 1_000;
/// The same delay in a swarm with a catalogue config: a second to leave the rendered files, and
/// another for the proxies to load them.
const CATALOG_DRAIN_DELAY_MS: u64 = 2_000;

/// Message of a running task.
const STARTED_MESSAGE: &str = "started";

/// Error text for a fenced task that its own node stopped.
const ISOLATED_ERROR: &str = "the leader is out of reach, and the service is fenced";

/// Docker's exit code for a container that ran when its machine went down.
const LOST_EXIT_CODE: i64 = 255;

/// The time between two tries to get an image that is out of reach, in ms.
const IMAGE_RETRY_MS: u64 = 5_000;

/// The current time: monotonic for decisions, and wall time for display.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moment {
    pub now: Millis,
    pub wall: WallTime,
}

#[derive(Debug, Default)]
pub(super) struct Run {
    assigned: NodeAssignment,
    observed: Observed,
    /// Number of attempts so far, including removed ones.
    attempts: u32,
    /// Restarts that count against the policy.
    restarts: Vec<Millis>,
    /// The earliest start time of the latest attempt.
    start_at: Millis,
    /// When to create the next attempt.
    next_at: Option<Millis>,
    /// Attempts in a row that never ran.
    unstarted: u32,
    backoff: restart::Backoff,
    start_timer: StartTimer,
    pub(super) confirmation: Confirmation,
    /// Why the node itself stops the latest attempt.
    stop_reason: Option<&'static str>,
    /// Why the node replaces the latest attempt, which has done nothing wrong.
    restart_reason: Option<String>,
    /// A user has asked that the latest attempt stop, and that no other follow.
    is_stop_requested: bool,
    /// When to prepare the latest attempt again.
    prepare_at: Option<Millis>,
    /// When the latest attempt, which is unhealthy, has had its time to pass a first health check.
    overdue_at: Option<Millis>,
    /// Names the project's files that the latest attempt's volumes did not get.
    held_back: String,
    /// The notices of the files that any attempt has set aside, as they follow a status message.
    set_aside: String,
    /// The error of the latest attempt's hook that has failed last.
    hook_failure: String,
    is_stopping: bool,
    stop_state: StopState,
    /// How the leader wants the task stopped.
    stop_order: project::StopOrder,
    /// When to send the stop, once the task is no longer a backend.
    stop_at: Option<Millis>,
    /// No other task of its service can take its requests when it stops.
    is_last_backend: bool,
    /// Other tasks may have it in their catalogue configs.
    pub(super) may_be_in_files: bool,
    /// Other nodes take this many times as long to hear that the task stops.
    pub(super) slowdown: u64,
    /// The ports that its image exposes.
    pub(super) exposed_ports: Vec<u16>,
    /// A catalogue config of the latest attempt has changed, and its service wants it replaced.
    wants_replacement: bool,
    /// Attempts whose `Remove` is under way.
    removing: BTreeSet<u32>,
    /// Its service is fenced.
    is_fenced: bool,
    pub(super) fence_timing: FenceTiming,
    /// It is fenced and the leader is unreachable, so it may not run.
    is_isolated: bool,
    /// It is fenced and may not start yet, for example because no leader has responded.
    is_start_blocked: bool,
    /// An earlier task of its slot still runs on its data, or in its container.
    pub(super) awaits_predecessor: bool,
    pub(super) turn: Turn,
    /// It is no longer in the leader's assignment set.
    is_retired: bool,
    /// The state must be persisted.
    is_dirty: bool,
    /// The state must be reported.
    is_changed: bool,
}

impl Run {
    pub(super) fn new(assigned: NodeAssignment) -> Self {
        Self {
            is_fenced: is_fenced(&assigned.service_labels),
            fence_timing: FenceTiming::of(&assigned.service_labels, &assigned.task.container_spec),
            start_timer: StartTimer::from_labels(&assigned.service_labels),
            confirmation: Confirmation::from_labels(&assigned.service_labels),
            assigned,
            is_changed: true,
            ..Self::default()
        }
    }

    /// Restores the state from a log record.
    pub(super) fn restore(
        &mut self,
        now: Millis,
        observed: Observed,
        attempts: u32,
        restarts: u32,
    ) {
        self.observed = observed;
        self.observed.forget_clock();
        self.attempts = attempts;
        // The restart times were on a clock that may have been reset. Assume the latest possible
        // time, now, which errs toward fewer restarts.
        self.restarts = vec![now; restarts as usize];
        if let Some(last) = self.observed.attempts.last_mut()
            && !is_terminal(last)
        {
            // The executor reports how far the attempt got. Preparing it again is harmless.
            last.status.state = TaskState::Accepted;
            last.running_since = None;
        }
        self.skip_delay(now);
    }

    /// Cancels all delays, so that a pending start or restart is due now.
    pub(super) fn skip_delay(&mut self, now: Millis) {
        self.start_at = now;
        let has_ended = self.observed.latest().is_some_and(is_terminal);
        self.next_at = (has_ended && !self.observed.is_exhausted).then_some(now);
    }

    /// Sets the fencing state, which affects only fenced tasks. An isolated task must stop. A
    /// barred task may keep running but may not start.
    pub(super) fn set_fence_state(&mut self, is_isolated: bool, is_blocked: bool) {
        self.is_isolated = self.is_fenced && is_isolated;
        self.is_start_blocked = self.is_fenced && is_blocked;
    }
    pub(super) fn is_isolated(&self) -> bool {
        self.is_isolated
    }
    pub(super) fn is_fenced(&self) -> bool {
        self.is_fenced
    }
    /// Returns true if the task is fenced and either should run or has not ended yet.
    pub(super) fn needs_lease(&self) -> bool {
        let may_run = || {
            self.observed
                .latest()
                .is_some_and(|last| !is_terminal(last))
        };
        self.is_fenced && (self.assigned.is_live() || may_run())
    }
    fn may_start(&self) -> bool {
        self.assigned.desired == TaskState::Running
            && !self.is_isolated
            && !self.is_start_blocked
            && !self.awaits_predecessor
            && self.confirmation != Confirmation::Awaited
    }

    /// Advances the desired state, never backward. Returns true if it changed.
    pub(super) fn set_desired(&mut self, desired: TaskState) -> bool {
        if desired <= self.assigned.desired {
            return false;
        }
        self.assigned.desired = desired;
        true
    }

    /// Applies the desired state that the leader lists. Returns true if it changed.
    ///
    /// A leader that was restored from a backup may want a task that has been stopped since. It
    /// would wait for that task forever, so the task gets another attempt.
    pub(super) fn follow(&mut self, now: Millis, assigned: &NodeAssignment) -> bool {
        let desired = assigned.desired;
        self.is_last_backend = assigned.service_labels.contains_key(NO_DRAIN_LABEL);
        let stop_order = project::StopOrder::of(&assigned.service_labels);
        // Only a task with a process has to act on another order.
        let has_new_order = stop_order != self.stop_order && self.observed.is_active();
        self.stop_order = stop_order;
        // The node stores the terms, because it checks them also at a boot without a manager.
        let terms = DataTerms::of(&assigned.service_labels);
        let has_new_terms =
            assigned.is_live() && terms != DataTerms::of(&self.assigned.service_labels);
        if has_new_terms {
            terms.write_to(&mut self.assigned.service_labels);
        }
        let is_stopped = matches!(
            self.assigned.desired,
            TaskState::Shutdown | TaskState::Remove
        );
        if !is_stopped || desired > TaskState::Running {
            return self.set_desired(desired) || has_new_order || has_new_terms;
        }
        self.assigned.desired = desired;
        self.is_retired = false;
        self.stop_at = None;
        self.observed.is_gone = false;
        self.observed.is_exhausted &= !self.observed.attempts.is_empty();
        self.skip_delay(now);
        self.mark_dirty();
        true
    }

    /// Marks the run for removal. Returns true if the desired state changed.
    pub(super) fn retire(&mut self) -> bool {
        self.is_retired = true;
        self.set_desired(TaskState::Remove)
    }

    /// Advances the run until it must wait for the executor or a timer.
    pub(super) fn drive(&mut self, at: Moment, node: &NodeId, steps: &mut Vec<Step>) {
        self.retry_stop(at, steps);
        match self.assigned.desired {
            TaskState::Shutdown => self.drive_down(at, steps),
            TaskState::Remove => {
                self.drive_down(at, steps);
                self.remove_all(steps);
            }
            // A completed job task is kept, so that its result stays available.
            TaskState::Complete => {}
            _ => self.drive_up(at, node, steps),
        }
        let is_gone = !self.assigned.is_live() && self.observed.attempts.is_empty();
        if is_gone && !self.observed.is_gone {
            self.observed.is_gone = true;
            self.mark_dirty();
        }
    }

    fn drive_up(&mut self, at: Moment, node: &NodeId, steps: &mut Vec<Step>) {
        let is_due = match self.observed.latest() {
            None => !self.is_stop_requested,
            Some(last) if is_terminal(last) => self.next_at.is_some_and(|next| next <= at.now),
            Some(_) => false,
        };
        if is_due {
            self.begin_attempt(at);
        }
        if self.start_timer.is_expired(at.now) {
            self.fail_slow_start(at);
        }
        self.note_overdue_health(at.now);
        let prepares_again = self.prepare_at.take_if(|due| *due <= at.now).is_some();
        let Some(last) = self.observed.latest() else {
            return;
        };
        let task = last.task.clone();
        match last.status.state {
            TaskState::Accepted => {
                let run = TaskRun::new(&self.assigned, node, &task);
                steps.push(Step::Prepare(Box::new(run)));
                self.advance_state(at, TaskState::Preparing, "preparing");
            }
            TaskState::Preparing if prepares_again => {
                let run = TaskRun::new(&self.assigned, node, &task);
                steps.push(Step::Prepare(Box::new(run)));
            }
            TaskState::Ready if self.may_start() && self.start_at <= at.now => {
                if let Some(service) = self.turn.delays_start(at.now) {
                    let names = ComposeNames::of(service, &self.assigned.service_labels);
                    let service = names.map_or(service, |names| names.service);
                    let reason = format!("waits for service {service}");
                    return self.set_wait_reason(reason);
                }
                if !self.confirmation.admit(at.now) {
                    // The report asks for the confirmation.
                    self.is_changed = true;
                    return;
                }
                let has_terms = self.assigned.service_labels.contains_key(DATA_TERMS_LABEL);
                let with_terms =
                    has_terms.then(|| Box::new(TaskRun::new(&self.assigned, node, &task)));
                steps.push(Step::Start { task, with_terms });
                self.advance_state(at, TaskState::Starting, "starting");
            }
            TaskState::Starting | TaskState::Running if self.must_stop() && !self.is_stopping => {
                if self.is_isolated {
                    self.stop_reason = Some(ISOLATED_ERROR);
                } else if self.may_be_in_files && !self.is_drained(at.now) {
                    return;
                }
                steps.push(self.stop(at.now, task));
            }
            _ => {}
        }
    }

    fn must_stop(&self) -> bool {
        self.stop_reason.is_some()
            || self.restart_reason.is_some()
            || self.is_isolated
            || self.is_stop_requested
    }

    /// Replaces the latest attempt, whatever the restart policy says, and counts no failure.
    pub(super) fn restart(&mut self, reason: String) {
        if self.assigned.is_live() && self.observed.is_active() {
            self.restart_reason = Some(reason);
        }
    }

    /// Fails an attempt that exceeded its start timeout. One that is still preparing is removed
    /// later, with the slot's history.
    fn fail_slow_start(&mut self, at: Moment) {
        let state = self.observed.state();
        if state == TaskState::Preparing {
            let err = format!("task: {START_TIMEOUT_ERROR}");
            self.end_attempt(at, TaskState::Rejected, "preparing", err);
        } else if state == TaskState::Starting {
            self.stop_reason.get_or_insert(START_TIMEOUT_ERROR);
        }
    }

    fn drive_down(&mut self, at: Moment, steps: &mut Vec<Step>) {
        self.next_at = None;
        let Some(last) = self.observed.latest() else {
            return;
        };
        let number = last.number;
        let state = last.status.state;
        let task = last.task.clone();
        if is_terminal(last) {
            return;
        }
        if state < TaskState::Starting {
            // The container never ran, so there is nothing worth keeping.
            self.end_attempt(at, TaskState::Shutdown, "shutdown", String::new());
            if self.removing.insert(number) {
                steps.push(Step::Remove { task });
            }
        } else if let Some(signal) = self.signal_due() {
            steps.push(self.signal(at.now, task, signal));
        } else if !self.is_stopping
            && !self.is_only_signalled()
            && self.is_drained(at.now)
            && !self.turn.delays_stop(at.now, self.stop_order.timeout_ms())
        {
            steps.push(self.stop(at.now, task));
        }
    }

    /// Returns true once other nodes have had time to stop sending requests to the latest attempt.
    /// The first call starts that time.
    fn is_drained(&mut self, now: Millis) -> bool {
        // A task without an address on a cluster network receives no load-balanced traffic.
        let is_backend = self.observed.is_running() && !self.assigned.addresses.is_empty();
        let delay_ms = match (is_backend, self.may_be_in_files) {
            (false, _) => 0,
            (true, false) if self.is_last_backend => 0,
            (true, false) => DRAIN_DELAY_MS * self.slowdown.max(1),
            (true, true) => CATALOG_DRAIN_DELAY_MS * self.slowdown.max(1),
        };
        let stop_at = *self.stop_at.get_or_insert_with(|| {
            // Notify other nodes now, not only when the task has ended.
            self.is_changed = true;
            now.plus(delay_ms)
        });
        stop_at <= now
    }

    /// Shows the state of the latest attempt's catalogue configs in its status.
    pub(super) fn set_render_status(&mut self, status: RenderStatus) {
        self.wants_replacement = status.wants_replacement;
        let message = self.running_message();
        let Some(last) = self.observed.attempts.last_mut() else {
            return;
        };
        let before = last.status.clone();
        if !(status.error.is_empty() && wait::is_shown(&last.status)) {
            last.status.err = status.error;
        }
        if last.status.err.is_empty() && last.status.state == TaskState::Running {
            last.status.err.clone_from(&self.held_back);
        }
        if last.status.state == TaskState::Running {
            message.clone_into(&mut last.status.message);
        }
        self.is_changed |= last.status != before;
    }

    /// Notes the files that the latest attempt's volumes did not get. Its status names them while
    /// it runs.
    pub(super) fn set_held_back(&mut self, files: &str) {
        self.held_back = format!(
            "{HELD_BACK_PREFIX}{files}, because the application has written there: to take one of \
             them, copy it with `skep cp FILE {}:PATH`, as \
             docs/reference/project-files.md shows",
            self.assigned.service_name
        );
        self.show_held_back();
    }

    fn show_held_back(&mut self) {
        if let Some(Attempt { status, .. }) = self.observed.attempts.last_mut()
            && status.state == TaskState::Running
            && status.err.is_empty()
        {
            status.err.clone_from(&self.held_back);
            self.is_changed = true;
        }
    }

    fn running_message(&self) -> &'static str {
        if self.wants_replacement {
            OUTDATED_MESSAGE
        } else {
            STARTED_MESSAGE
        }
    }

    fn remove_all(&mut self, steps: &mut Vec<Step>) {
        for attempt in &self.observed.attempts {
            if is_terminal(attempt) && self.removing.insert(attempt.number) {
                let task = attempt.task.clone();
                steps.push(Step::Remove { task });
            }
        }
    }

    /// Removes attempts beyond the history limit `keep`. `kept` is the number of the slot's
    /// attempts already counted. The `holders` of containers stay in any case. Returns that count
    /// plus this run's kept attempts.
    pub(super) fn trim(
        &mut self,
        kept: usize,
        keep: usize,
        holders: &[TaskId],
        steps: &mut Vec<Step>,
    ) -> usize {
        let mut kept = kept;
        let last = self.observed.latest().map(|attempt| attempt.number);
        for attempt in self.observed.attempts.iter().rev() {
            let is_needed = !is_terminal(attempt)
                || (self.assigned.is_live() && Some(attempt.number) == last)
                || holders.contains(&attempt.task);
            if is_needed || kept < keep {
                kept += 1;
            } else if self.removing.insert(attempt.number) {
                let task = attempt.task.clone();
                steps.push(Step::Remove { task });
            }
        }
        kept
    }

    /// Applies an executor event to attempt `number`.
    pub(super) fn observe(&mut self, at: Moment, number: u32, observation: Observation) {
        if let Observation::Removed { .. } = observation {
            return self.on_removed(at, number);
        }
        let is_latest = self
            .observed
            .latest()
            .is_some_and(|last| last.number == number);
        if !is_latest || self.observed.latest().is_some_and(is_terminal) {
            return;
        }
        match observation {
            Observation::Prepared { container, .. } => {
                self.set_container(container, 0);
                self.advance_state(at, TaskState::Ready, "prepared");
            }
            Observation::HookFailed { error, .. } => self.hook_failure = error,
            Observation::Preparing { message, .. } => self.set_wait_reason(message),
            // The image is not at fault, so the attempt goes on, and uses up no restart.
            Observation::Rejected { message, .. }
                if TaskError::of(&message) == Some(TaskError::ImageOutOfReach) =>
            {
                self.set_wait_reason(message);
                self.prepare_at = Some(at.now.plus(IMAGE_RETRY_MS));
            }
            Observation::Rejected { message, .. } => {
                self.end_attempt(at, TaskState::Rejected, "preparing", message);
            }
            Observation::Started {
                container,
                pid,
                since,
                addresses,
                ports,
                health,
                ..
            } => {
                let at = if since.is_never() {
                    at
                } else {
                    Moment { wall: since, ..at }
                };
                self.set_container(container, pid);
                if let Some(last) = self.observed.attempts.last_mut() {
                    last.addresses = addresses;
                    last.status.ports = ports;
                }
                self.advance_state(at, TaskState::Starting, "starting");
                self.on_health(at, health);
            }
            Observation::Health { health, .. } => self.on_health(at, health),
            // The owner's restart is no failure of this task, and must not fail its release.
            Observation::Exited { code, message, .. } if message == OWNER_EXITED_ERROR => {
                let policy = self.assigned.task.restart_policy.as_ref();
                if restart::allows_restart(policy, TaskState::Failed, &[], at.now) {
                    self.restart_reason = Some(message);
                }
                self.on_exited(at, code, false, "");
            }
            Observation::Exited {
                code, oom, message, ..
            } => self.on_exited(at, code, oom, &message),
            Observation::Lost { .. } => {
                let err = NODE_DOWN_ERROR.to_owned();
                // Compose's `ps` and `wait` show the code, and must not take this for a success.
                if is_compose(&self.assigned.service_labels)
                    && let Some(last) = self.observed.attempts.last_mut()
                    && let Some(container) = &mut last.status.container
                {
                    container.exit_code = LOST_EXIT_CODE;
                }
                // The task did not cause this, so it does not count against the restart policy.
                let counted = std::mem::take(&mut self.restarts);
                self.end_attempt(at, TaskState::Failed, STARTED_MESSAGE, err);
                self.restarts = counted;
                self.skip_delay(at.now);
            }
            _ => {}
        }
    }

    fn on_exited(&mut self, at: Moment, code: i64, oom: bool, message: &str) {
        if let Some(last) = self.observed.attempts.last_mut()
            && let Some(container) = &mut last.status.container
        {
            container.exit_code = code;
            container.pid = 0;
        }
        if !self.assigned.is_live() || self.is_stop_requested {
            return self.end_attempt(at, TaskState::Shutdown, "shutdown", String::new());
        }
        let excuse = match self.stop_reason {
            Some(ISOLATED_ERROR) => Some(ISOLATED_ERROR),
            Some(_) => None,
            None => self.restart_reason.as_deref(),
        };
        // Its work may be half done, so only a command may begin it again.
        let is_final = runs_once(&self.assigned.service_labels, &self.assigned.task);
        let excuse = excuse.filter(|excuse| !is_final || *excuse != ISOLATED_ERROR);
        if let Some(excuse) = excuse {
            // The task did not cause this. An isolated one restarts when the leader responds.
            let counted = self.restarts.clone();
            let err = format!("task: {excuse}");
            self.end_attempt(at, TaskState::Shutdown, "shutdown", err);
            self.restarts = counted;
            self.observed.is_exhausted = false;
            return self.skip_delay(at.now);
        }
        if code == 0 && message.is_empty() && self.stop_reason.is_none() {
            return self.end_attempt(at, TaskState::Complete, "finished", String::new());
        }
        let mut err = if message.is_empty() {
            format!("task: non-zero exit ({code})")
        } else {
            format!("{START_FAILED_PREFIX}: {message}")
        };
        if let Some(reason) = self.stop_reason {
            err = format!("{err}: {reason}");
        } else if oom {
            err.push_str(": out of memory");
        }
        let before = self
            .observed
            .latest()
            .map(|last| last.status.message.clone());
        self.end_attempt(at, TaskState::Failed, &before.unwrap_or_default(), err);
    }

    fn on_removed(&mut self, at: Moment, number: u32) {
        if self.removing.remove(&number) {
            self.observed
                .attempts
                .retain(|attempt| attempt.number != number);
            self.mark_dirty();
            return;
        }
        // The container was removed externally.
        let last = self.observed.latest().filter(|last| last.number == number);
        if let Some(last) = last.filter(|last| !is_terminal(last)) {
            let container = last.status.container.as_ref();
            let id = container
                .map(|c| c.container.to_string())
                .unwrap_or_default();
            let state = if self.assigned.is_live() {
                TaskState::Failed
            } else {
                TaskState::Shutdown
            };
            let err = format!("No such container: {id}");
            self.end_attempt(at, state, STARTED_MESSAGE, err);
        }
    }

    /// Creates the next attempt.
    fn begin_attempt(&mut self, at: Moment) {
        self.attempts += 1;
        self.next_at = None;
        self.stop_reason = None;
        self.restart_reason = None;
        self.is_stop_requested = false;
        self.prepare_at = None;
        self.overdue_at = None;
        self.held_back.clear();
        self.hook_failure.clear();
        self.stop_at = None;
        self.wants_replacement = false;
        self.is_stopping = false;
        self.stop_state = StopState::default();
        self.start_timer.reset();
        self.observed.attempts.push(Attempt {
            task: TaskId::of(&self.assigned.id, self.attempts),
            number: self.attempts,
            created_at: at.wall,
            status: TaskStatus {
                state: TaskState::Accepted,
                timestamp: at.wall,
                message: "accepted".to_owned(),
                ..TaskStatus::default()
            },
            ..Attempt::default()
        });
        self.mark_dirty();
    }

    /// Ends the latest attempt, and schedules the next one if the restart policy allows it.
    fn end_attempt(&mut self, at: Moment, state: TaskState, message: &str, err: String) {
        let Some(last) = self.observed.attempts.last_mut() else {
            return;
        };
        assert!(
            last.status.state.may_become(state, StateOwner::Node),
            "a finished task cannot end again"
        );
        last.status.state = state;
        last.status.timestamp = at.wall;
        last.status.message = message.to_owned();
        last.status.err = err;
        last.ended = Some(at.now);
        self.start_timer.on_state(at.now, state);
        last.health = Health::None;
        let ran_ms = last.running_since.map(|since| at.now.since(since));
        if let Some(container) = &mut last.status.container {
            container.pid = 0;
        }
        self.mark_dirty();
        if !self.assigned.is_live() {
            return;
        }
        let policy = self.assigned.task.restart_policy.as_ref();
        if self.is_stop_requested || !restart::allows_restart(policy, state, &self.restarts, at.now)
        {
            self.observed.is_exhausted = true;
            return;
        }
        let is_repeated = ran_ms.is_none_or(|ran_ms| self.backoff.is_repeated(ran_ms));
        let due = at
            .now
            .plus_nanos(restart::delay_nanos(&self.assigned, is_repeated));
        self.restarts.push(at.now);
        self.prune_restarts(at.now);
        if let Some(ran_ms) = ran_ms {
            // Prepare immediately, so that preparation overlaps with the delay.
            self.next_at = Some(at.now);
            self.start_at = due.max(at.now.plus(self.backoff.next_delay_ms(ran_ms)));
        } else {
            self.unstarted = self.unstarted.saturating_add(1);
            let earliest = at.now.plus(restart::unstarted_delay_ms(self.unstarted));
            self.next_at = Some(due.max(earliest).max(self.start_at));
            self.start_at = at.now;
        }
    }

    /// Drops restart times that no longer count: all if there is no attempt limit, else those
    /// outside the window.
    fn prune_restarts(&mut self, now: Millis) {
        let policy = self.assigned.task.restart_policy.as_ref();
        let limit = policy.and_then(|policy| policy.max_attempts).unwrap_or(0);
        if limit == 0 {
            return self.restarts.clear();
        }
        let window = policy.and_then(|policy| policy.window).unwrap_or(0);
        if window > 0 {
            self.restarts.retain(|at| at.plus_nanos(window) > now);
        }
    }

    /// Advances the latest attempt's state, never backward.
    fn advance_state(&mut self, at: Moment, state: TaskState, message: &str) {
        let Some(last) = self.observed.attempts.last_mut() else {
            return;
        };
        if last.status.state.may_become(state, StateOwner::Node) {
            wait::end(&mut last.status);
            last.status.state = state;
            last.status.timestamp = at.wall;
            last.status.message = message.to_owned();
            self.start_timer.on_state(at.now, state);
            self.is_changed = true;
        }
    }

    fn set_container(&mut self, container: ContainerId, pid: u32) {
        if let Some(last) = self.observed.attempts.last_mut() {
            last.status.container = Some(ContainerStatus {
                container,
                pid,
                exit_code: 0,
            });
        }
    }

    fn mark_dirty(&mut self) {
        self.is_dirty = true;
        self.is_changed = true;
    }

    /// Returns when the next timer expires.
    pub(super) fn due(&self) -> Option<Millis> {
        let last = self.observed.latest()?;
        if let Some(deadline) = self.stop_deadline() {
            return Some(deadline);
        }
        if !self.assigned.is_live() {
            let stop_at = self
                .stop_at
                .filter(|_| !is_terminal(last) && !self.is_only_signalled());
            return stop_at.map(|stop_at| self.turn.postpone(stop_at));
        }
        if is_terminal(last) {
            return self.next_at;
        }
        let waits = last.status.state == TaskState::Ready && self.may_start();
        let next_step = waits
            .then(|| self.turn.postpone(self.start_at))
            .or(self.stop_at)
            .or(self.start_timer.deadline());
        let timers = [next_step, self.prepare_at, self.overdue_at];
        timers.into_iter().flatten().min()
    }

    /// Returns true if the run is retired and all its attempts have been removed.
    pub(super) fn is_finished(&self) -> bool {
        self.is_retired && self.observed.attempts.is_empty()
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }
    pub(super) fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.is_dirty)
    }

    pub(super) fn to_record(&self) -> NodeRecord {
        NodeRecord::Seen {
            assignment: self.assigned.id.clone(),
            seen: self.observed.clone(),
            attempts: self.attempts,
            restarts: self.restarts.len() as u32,
        }
    }

    /// Returns true if the attempt has not been removed yet.
    pub(super) fn has_attempt(&self, attempt: u32) -> bool {
        let mut kept = self.observed.attempts.iter();
        kept.any(|kept| kept.number == attempt)
    }
    /// Returns the attempts that are not being removed, latest first.
    pub(super) fn kept_attempts(&self) -> impl Iterator<Item = &Attempt> {
        let attempts = self.observed.attempts.iter().rev();
        attempts.filter(|attempt| !self.removing.contains(&attempt.number))
    }
    pub(super) fn slot(&self) -> (ServiceId, u64) {
        (self.assigned.service.clone(), self.assigned.slot)
    }
    pub(super) fn assigned(&self) -> &NodeAssignment {
        &self.assigned
    }
    pub(super) fn observed(&self) -> &Observed {
        &self.observed
    }
}

fn is_terminal(attempt: &Attempt) -> bool {
    attempt.status.state.is_terminal()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns when `Stop` is issued for a running task that is shut down at 10 s.
    fn stopped_at(addresses: Vec<Address>, service_labels: Labels) -> Option<Millis> {
        let at = |now| Moment {
            now: Millis(now),
            wall: WallTime(1),
        };
        let mut run = Run::new(NodeAssignment {
            id: "a".into(),
            desired: TaskState::Running,
            addresses,
            ..NodeAssignment::default()
        });
        let node = "n".into();
        let mut steps = Vec::new();
        run.drive(at(0), &node, &mut steps);
        for state in [TaskState::Ready, TaskState::Starting, TaskState::Running] {
            run.advance_state(at(0), state, "");
        }
        run.take_changed();
        let mut now = Millis(10_000);
        let stopped = NodeAssignment {
            desired: TaskState::Shutdown,
            service_labels,
            ..NodeAssignment::default()
        };
        run.follow(now, &stopped);
        for _ in 0..2 {
            steps.clear();
            run.drive(at(now.0), &node, &mut steps);
            if matches!(steps.as_slice(), [Step::Stop { .. }]) {
                assert!(run.due() > Some(now), "a stop deadline is set");
                return Some(now);
            }
            assert!(run.take_changed(), "other nodes are notified first");
            now = run.due()?;
        }
        None
    }

    #[test]
    fn a_start_has_the_terms_that_have_arrived_since_the_task_was_prepared() {
        let at = Moment {
            now: Millis(0),
            wall: WallTime(1),
        };
        let mut assigned = NodeAssignment {
            id: "a".into(),
            desired: TaskState::Running,
            ..NodeAssignment::default()
        };
        let mut run = Run::new(assigned.clone());
        let node = "n".into();
        let mut steps = Vec::new();
        run.drive(at, &node, &mut steps);
        run.advance_state(at, TaskState::Ready, "");
        let terms = DataTerms {
            needs_unchanged_data: true,
            ..DataTerms::default()
        };
        terms.write_to(&mut assigned.service_labels);
        run.follow(at.now, &assigned);

        run.drive(at, &node, &mut steps);
        let Some(Step::Start {
            with_terms: Some(task),
            ..
        }) = steps.last()
        else {
            panic!("{steps:?}");
        };
        assert_eq!(DataTerms::of(&task.service_labels), terms);
    }

    #[test]
    fn a_load_balanced_task_is_stopped_only_after_the_drain_delay() {
        assert_eq!(stopped_at(Vec::new(), Labels::new()), Some(Millis(10_000)));
        let address = Address {
            network: "front".into(),
            ip: [10, 0, 1, 2].into(),
            prefix_len: 24,
        };
        let later = Millis(10_000 + DRAIN_DELAY_MS);
        assert_eq!(
            stopped_at(vec![address.clone()], Labels::new()),
            Some(later)
        );
        let last_backend = Labels::from([(NO_DRAIN_LABEL.to_owned(), true.to_string())]);
        assert_eq!(
            stopped_at(vec![address], last_backend),
            Some(Millis(10_000))
        );
    }

    #[test]
    fn an_unhealthy_task_leaves_rendered_files_before_it_is_stopped() {
        let at = |now| Moment {
            now: Millis(now),
            wall: WallTime(1),
        };
        let mut run = Run::new(NodeAssignment {
            desired: TaskState::Running,
            addresses: vec![Address {
                network: "front".into(),
                ip: [10, 0, 1, 2].into(),
                prefix_len: 24,
            }],
            ..NodeAssignment::default()
        });
        run.may_be_in_files = true;
        let node = "n".into();
        let mut steps = Vec::new();
        run.drive(at(0), &node, &mut Vec::new());
        run.on_health(at(0), Health::Healthy);
        run.on_health(at(0), Health::Unhealthy);
        run.drive(at(0), &node, &mut steps);
        assert_eq!(steps, []);
        assert_eq!(run.due(), Some(Millis(CATALOG_DRAIN_DELAY_MS)));
        run.drive(at(CATALOG_DRAIN_DELAY_MS), &node, &mut steps);
        assert!(matches!(steps[..], [Step::Stop { .. }]), "{steps:?}");
    }

    #[test]
    fn health_stops_a_projects_task_only_to_restart_it() {
        let at = Moment {
            now: Millis(0),
            wall: WallTime(1),
        };
        for (condition, is_stopped) in [
            (RestartCondition::None, false),
            (RestartCondition::OnFailure, true),
        ] {
            let mut assigned = NodeAssignment {
                desired: TaskState::Running,
                service_labels: [(COMPOSE_LABEL.into(), "true".into())].into(),
                ..NodeAssignment::default()
            };
            assigned.task.restart_policy = Some(RestartPolicy {
                condition: Some(condition),
                ..RestartPolicy::default()
            });
            let mut run = Run::new(assigned);
            let node = "n".into();
            run.drive(at, &node, &mut Vec::new());
            run.on_health(at, Health::Healthy);
            run.on_health(at, Health::Unhealthy);
            let mut steps = Vec::new();
            run.drive(at, &node, &mut steps);
            assert_eq!(matches!(steps[..], [Step::Stop { .. }]), is_stopped);
            assert_eq!(run.runs_unhealthy(), !is_stopped);
        }
    }

    #[test]
    fn a_projects_container_returns_at_once_unless_it_keeps_crashing() {
        let mut run = Run::new(NodeAssignment {
            desired: TaskState::Running,
            service_labels: [(COMPOSE_LABEL.into(), "true".into())].into(),
            ..NodeAssignment::default()
        });
        let mut at = Moment::default();
        for (ran_ms, delay_ms) in [(1_000, 100), (1_000, 5_000), (60_000, 100)] {
            run.drive(at, &"n".into(), &mut Vec::new());
            run.on_health(at, Health::None);
            at.now = at.now.plus(ran_ms);
            run.on_exited(at, 1, false, "");
            assert_eq!(run.start_at, at.now.plus(delay_ms));
            at.now = run.start_at;
        }
    }

    #[test]
    fn a_task_that_exceeds_the_start_timeout_fails() {
        let at = |now| Moment {
            now: Millis(now),
            wall: WallTime(1),
        };
        let node = "n".into();
        let mut steps = Vec::new();
        let mut run = Run::new(NodeAssignment {
            id: "a".into(),
            desired: TaskState::Running,
            service_labels: Labels::from([(START_TIMEOUT_LABEL.into(), "5s".into())]),
            ..NodeAssignment::default()
        });
        run.drive(at(0), &node, &mut steps);
        assert_eq!(run.due(), Some(Millis(5_000)));
        run.drive(at(5_000), &node, &mut steps);
        let first = run.observed.latest().unwrap().clone();
        assert_eq!(first.status.state, TaskState::Rejected);
        assert_eq!(
            first.status.err,
            "task: not up within its skep.start-timeout"
        );
        // The next attempt starts but never becomes healthy.
        let next = run.due().unwrap();
        run.drive(at(next.0), &node, &mut steps);
        for state in [TaskState::Ready, TaskState::Starting] {
            run.advance_state(at(next.0), state, "");
        }
        steps.clear();
        run.drive(at(next.0 + 5_000), &node, &mut steps);
        assert!(matches!(steps[..], [Step::Stop { .. }]), "{steps:?}");
        run.on_exited(at(next.0 + 5_100), 137, false, "");
        let second = run.observed.latest().unwrap();
        assert_eq!(second.status.state, TaskState::Failed);
        assert!(
            second.status.err.ends_with(START_TIMEOUT_ERROR),
            "{}",
            second.status.err
        );
    }
}
