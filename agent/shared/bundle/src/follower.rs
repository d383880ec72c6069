//! Turns the states of a stack, as its leader reports them, into the events of one revision's
//! rollout. Every deploy and rollback that waits does so through this.
//!
//! Invariant: the verdict is the leader's. This only decides when to stop waiting for one.

use skep_model::TaskId;
use skep_model::stack::{RevisionStatus, ServicePhase, StackHistory, StackRevision};
use skep_types::bundle::{Cause, DeployEvent, Failure};
use skep_types::stack::Stack;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long the leader may be away. It covers an election and an agent's restart.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// How long to wait for nothing but a node. The leader fails a task that fits on none sooner.
const NODE_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long to wait for anything else while nothing changes.
const SILENCE_MAX: Duration = Duration::from_secs(1900);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A task usually starts within milliseconds, so the first looks come this soon.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(10);
const PROBATION_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub struct Follower {
    stack: String,
    revision: u64,
    /// The services of the deploy. The leader's verdict covers only those that it changed.
    services: Vec<String>,
    /// It waits for as long as the leader does, and through the revision's first ten minutes.
    is_patient: bool,
    /// It waits only until the services' tasks have started.
    ends_at_start: bool,
    is_deployed: bool,
    is_finished: bool,
    statuses: BTreeMap<String, String>,
    failed_tasks: BTreeSet<TaskId>,
    /// The warnings that it has passed on.
    warnings: BTreeSet<String>,
    changed_at: Instant,
    answered_at: Instant,
    clock: fn() -> Instant,
}

impl Follower {
    pub fn new(stack: &str, revision: u64, services: Vec<String>, is_patient: bool) -> Self {
        Self {
            stack: stack.to_owned(),
            revision,
            services,
            is_patient,
            ends_at_start: false,
            is_deployed: false,
            is_finished: false,
            statuses: BTreeMap::new(),
            failed_tasks: BTreeSet::new(),
            warnings: BTreeSet::new(),
            changed_at: Instant::now(),
            answered_at: Instant::now(),
            clock: Instant::now,
        }
    }

    /// Makes it measure its limits by `clock`, from now on.
    pub fn with_clock(self, clock: fn() -> Instant) -> Self {
        Self {
            changed_at: clock(),
            answered_at: clock(),
            clock,
            ..self
        }
    }

    /// Makes it end as soon as the tasks have started. The leader judges them all the same.
    pub fn until_started(mut self) -> Self {
        self.ends_at_start = true;
        self
    }

    /// Returns the time until the next look at the stack, or `None` after the last event.
    pub fn pause(&self) -> Option<Duration> {
        match self.is_deployed {
            _ if self.is_finished => None,
            true => Some(PROBATION_POLL_INTERVAL),
            false => Some(poll_interval(self.changed_at)),
        }
    }

    /// Returns the events for a request that failed.
    pub fn on_error(&mut self, message: &str, may_pass: bool) -> Vec<DeployEvent> {
        if may_pass && (self.clock)() - self.answered_at < OUTAGE_MAX {
            let stack = self.stack.clone();
            return self.status(&stack, message, false).into_iter().collect();
        }
        let message = format!("was accepted, but its outcome is unknown: {message}");
        vec![self.fail(Cause::Unavailable, &message)]
    }

    pub fn on_state(&mut self, stack: &Stack) -> Vec<DeployEvent> {
        self.answered_at = (self.clock)();
        let history = &stack.history;
        let Some(own) = history.revision(self.revision) else {
            return self.end(Cause::Rollout, "was removed");
        };
        let mut events = Vec::from_iter(self.blame(own.failed_task.as_ref()));
        let is_current = history.rollout.revision == self.revision;
        for warning in stack.missed_points.iter().filter(|_| is_current) {
            if self.warnings.insert(warning.clone()) {
                events.push(DeployEvent::Warning(format!("WARNING: {warning}")));
            }
        }
        let is_open = matches!(
            own.status,
            RevisionStatus::Deploying | RevisionStatus::Deployed
        );
        if self.ends_at_start && is_current && is_open && self.have_started(stack) {
            self.is_finished = true;
            events.extend(self.service_warnings(stack));
            return events;
        }
        match own.status {
            RevisionStatus::Deployed if self.is_deployed => {
                self.is_finished = !is_current || !own.is_unproven;
            }
            RevisionStatus::Deployed => events.extend(self.finish(stack, is_current)),
            RevisionStatus::Deploying if self.is_deployed => self.is_finished = true,
            RevisionStatus::Deploying => events.extend(self.wait(stack)),
            RevisionStatus::Failed => match sequel(history, own) {
                Some(sequel) => {
                    events.extend(self.service_warnings(stack));
                    let remedy = data_remedy(&self.stack, stack);
                    let message = format!("failed: {}\n{sequel}{remedy}", own.message);
                    events.push(self.fail(Cause::Rollout, &message));
                }
                None => {
                    let name = self.stack.clone();
                    let target = history.rollout.revision;
                    let text = format!("rolling back to revision {target}");
                    events.extend(self.status(&name, &text, false));
                    events.extend(self.wait(stack));
                }
            },
            _ => events
                .extend(self.end(Cause::Rollout, &format!("was interrupted: {}", own.message))),
        }
        events
    }

    /// A task that starts after failures has not shown that it will stay.
    fn have_started(&self, stack: &Stack) -> bool {
        self.services.iter().all(|name| {
            let progress = stack.services.get(name);
            progress.is_some_and(|progress| {
                progress.is_settled && progress.phase < ServicePhase::Restarting
            })
        })
    }

    /// Shows what the services wait for, and gives up if that does not change.
    fn wait(&mut self, stack: &Stack) -> Vec<DeployEvent> {
        let mut events = Vec::new();
        for (name, progress) in &stack.services {
            events.extend(self.status(name, &progress.reason, progress.is_routine));
            events.extend(self.blame(progress.failed_task.as_ref()));
        }
        // A rollback may remove the failing tasks, and with them what their nodes have reported.
        if stack
            .services
            .values()
            .any(|progress| progress.phase >= ServicePhase::Restarting)
        {
            events.extend(self.service_warnings(stack));
        }
        let worst = stack
            .services
            .iter()
            .max_by_key(|(_, progress)| progress.phase);
        let Some((name, progress)) = worst.filter(|_| !self.is_patient) else {
            return events;
        };
        let has_phase = |phase| stack.services.values().any(|other| other.phase == phase);
        let limit = match progress.phase {
            // The leader gives a step that others wait for all the time that it takes.
            phase if phase > ServicePhase::Working && has_phase(ServicePhase::Working) => {
                Duration::MAX
            }
            ServicePhase::Blocked => NODE_WAIT_MAX,
            // An update may pause between two tasks for as long as its spec says.
            _ if has_phase(ServicePhase::Verifying) => Duration::MAX,
            _ => SILENCE_MAX,
        };
        if (self.clock)() - self.changed_at >= limit {
            let message = format!(
                "is not deployed yet: service {name}: {}\nThe leader goes on with it: see \"{}\".",
                progress.reason,
                stack.ways_back(&self.stack).history()
            );
            events.push(self.fail(Cause::Rollout, &message));
        }
        events
    }

    /// Ends the wait for a revision that is deployed, once its unchanged services work too.
    fn finish(&mut self, stack: &Stack, is_current: bool) -> Vec<DeployEvent> {
        let own = self.services.iter().filter(|_| is_current);
        let own: Vec<_> = own
            .filter_map(|name| stack.services.get_key_value(name))
            .collect();
        let is_on_its_way = |phase| {
            matches!(
                phase,
                ServicePhase::Working | ServicePhase::Verifying | ServicePhase::Starting
            )
        };
        let is_any_on_its_way = own.iter().any(|(_, other)| is_on_its_way(other.phase));
        let mut events = Vec::new();
        for (name, progress) in &own {
            match progress.phase {
                ServicePhase::Converged => {}
                phase if is_on_its_way(phase) => return self.wait(stack),
                // It may be waiting for that one, as after a restore has started both again.
                ServicePhase::Blocked if is_any_on_its_way => return self.wait(stack),
                // A container that a user has killed or removed returns, and has not crashed again.
                ServicePhase::Restarting if !self.is_patient => return self.wait(stack),
                _ => {
                    let reason = &progress.reason;
                    let message =
                        format!("is deployed, but service {name} does not work: {reason}");
                    events.extend(self.blame(progress.failed_task.as_ref()));
                    events.push(self.fail(Cause::Rollout, &message));
                    return events;
                }
            }
        }
        if is_current {
            events.extend(self.service_warnings(stack));
        }
        let names = own.into_iter().map(|(name, _)| name.clone());
        events.push(DeployEvent::Deployed(names.collect()));
        self.is_deployed = true;
        self.is_finished = !self.is_patient;
        events
    }

    /// Returns what the nodes newly report of the tasks, such as files that they held back or set aside.
    fn service_warnings(&mut self, stack: &Stack) -> Vec<DeployEvent> {
        let mut events = Vec::new();
        for name in &self.services {
            let progress = stack.services.get(name);
            for warning in progress.iter().flat_map(|progress| &progress.warnings) {
                let warning = format!("WARNING: service {name}: {warning}");
                if self.warnings.insert(warning.clone()) {
                    events.push(DeployEvent::Warning(warning));
                }
            }
        }
        events
    }

    /// Describes what it waits for, by the latest statuses.
    pub fn awaited(&self) -> String {
        let current = self.statuses.iter().filter(|(_, text)| !text.is_empty());
        let lines: Vec<String> = current
            .map(|(subject, text)| format!("{subject}: {text}"))
            .collect();
        if lines.is_empty() {
            return "the leader watches whether the containers stay up".to_owned();
        }
        lines.join("; ")
    }

    /// Returns true if `text` is still the latest status of `subject`.
    pub fn has_status(&self, subject: &str, text: &str) -> bool {
        self.statuses
            .get(subject)
            .is_some_and(|latest| latest == text)
    }

    fn status(&mut self, subject: &str, text: &str, is_routine: bool) -> Option<DeployEvent> {
        let before = self.statuses.insert(subject.to_owned(), text.to_owned());
        if before.as_deref() == Some(text) {
            return None;
        }
        self.changed_at = (self.clock)();
        (!text.is_empty()).then(|| DeployEvent::Status {
            subject: subject.to_owned(),
            text: text.to_owned(),
            is_routine,
        })
    }

    fn blame(&mut self, task: Option<&TaskId>) -> Option<DeployEvent> {
        let task = task.filter(|task| self.failed_tasks.insert((*task).clone()));
        task.cloned().map(DeployEvent::TaskFailed)
    }

    /// Like `fail`, but what replaces or removes a revision that was deployed is no news of it.
    fn end(&mut self, cause: Cause, what: &str) -> Vec<DeployEvent> {
        let failure = self.fail(cause, what);
        Vec::from_iter((!self.is_deployed).then_some(failure))
    }

    fn fail(&mut self, cause: Cause, what: &str) -> DeployEvent {
        self.is_finished = true;
        let message = format!("revision {} of {} {what}", self.revision, self.stack);
        DeployEvent::Failed(Failure::new(cause, message))
    }
}

/// Returns the time until the next look at something that last changed at `changed_at`.
pub fn poll_interval(changed_at: Instant) -> Duration {
    (changed_at.elapsed() / 8).clamp(FIRST_POLL_INTERVAL, POLL_INTERVAL)
}

/// Returns the advice on how to undo what a failed revision may have done to the data. A rollback changes no data.
fn data_remedy(name: &str, stack: &Stack) -> String {
    let rollout = &stack.history.rollout;
    // A new stack has had no earlier data to change, and an owner's rollback is no migration.
    let is_way_back = rollout.rolled_back_from.is_some() && !rollout.is_automatic;
    let is_first = stack.history.revisions.len() < 2;
    if !stack.has_data || is_first && !rollout.inherits_data || is_way_back {
        return String::new();
    }
    let ways_back = stack.ways_back(name);
    let remedy = if stack.has_restore_points && is_first && stack.is_project {
        format!(
            "run `skep compose -p {name} stop`, and {}",
            ways_back.other_points("VOLUME")
        )
    } else if stack.has_restore_points && is_first {
        "`skep volume points VOLUME` lists the point from before it, and `skep volume restore VOLUME POINT` \
         returns to that"
            .to_owned()
    } else if stack.has_restore_points {
        let command = ways_back.rollback_with_data(None);
        format!("`{command}` returns to the data from before it")
    } else {
        format!(
            "only a backup undoes that, at the cost of all later writes: `skep backup restore --force FILE {name}`"
        )
    };
    format!("\nThe failed revision may have changed the data. If it has, {remedy}.")
}

/// Says what runs instead of a revision that failed. Returns `None` while a rollback is under way.
fn sequel(history: &StackHistory, failed: &StackRevision) -> Option<String> {
    let current = history.current()?;
    let number = current.number;
    // The leader may roll back further, if the first target fails too.
    let is_rollback = history.rollout.rolled_back_from == Some(failed.number)
        || history.rollout.is_automatic && number < failed.number;
    Some(match current.status {
        _ if number == failed.number => "This revision stays in place.".to_owned(),
        _ if !is_rollback => format!("Revision {number} has replaced it."),
        RevisionStatus::Deploying => return None,
        RevisionStatus::Deployed => {
            let skipped = history.revisions.iter().find(|revision| {
                revision.number + 1 == failed.number
                    && revision.status == RevisionStatus::Interrupted
            });
            let also = skipped.map(|revision| {
                format!(
                    " That also undoes revision {}, which had not yet proved itself.",
                    revision.number
                )
            });
            let also = also.unwrap_or_default();
            format!("The deploy was rolled back to revision {number}.{also}")
        }
        _ => format!(
            "The rollback to revision {number} did not succeed: {}",
            current.message
        ),
    })
}
