//! Waits for services whose tasks a verb has started or stopped without a new revision.

use super::Compose;
use super::container::Container;
use super::deployed::DeployedProject;
use super::steps::needed_steps;
use skep_client::wait::{Outcome, Wait, now};
use skep_console::Interrupt;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::text::printable;
use skep_model::SECOND;
use skep_model::stack::{ServicePhase, ServiceProgress};
use skep_types::service::Service;
use skep_types::stack::Stack;
use skep_types::state::TaskState;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time before a wait shows its reason.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a task may be without a node, or the swarm without a leader.
const STALL_MAX: Duration = Duration::from_secs(120);
/// A task gets its stop signal only once it has left the load balancers, which takes this long.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// Docker's default for `stop_grace_period`, in nanoseconds.
const GRACE_DEFAULT: i64 = 10 * SECOND;

/// By default, a verb waits until each wanted task has started, and each other has stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct WaitOptions {
    /// The tasks must also have passed their health checks, and not have failed since.
    pub until_healthy: bool,
    /// The verb fails if its wait takes longer.
    pub timeout: Option<Duration>,
    /// The verb kills a container that takes longer to stop. As in Docker, a negative time never ends.
    pub stop_timeout_seconds: Option<i64>,
}

impl WaitOptions {
    /// Returns the end of a wait that begins now.
    pub(super) fn deadline(&self) -> Option<Instant> {
        now().checked_add(self.timeout?)
    }
}

/// A wait for services that a verb has changed.
#[derive(Clone, Copy)]
pub(super) struct Settling<'a> {
    pub(super) project: &'a str,
    pub(super) services: &'a [&'a Service],
    /// The containers to which the stop timeout applies.
    pub(super) stopping: &'a [Container],
    pub(super) options: WaitOptions,
}

impl Settling<'_> {
    pub(super) fn wait(&self, compose: &Compose<'_>) -> CliResult {
        self.run(compose, Wait::begin())
    }

    /// Like [`Self::wait`], but fails at an `interrupt`.
    pub(super) fn wait_unless(&self, compose: &Compose<'_>, interrupt: &Interrupt) -> CliResult {
        self.run(compose, Wait::begin().interruptible(interrupt))
    }

    fn run(&self, compose: &Compose<'_>, wait: Wait<'_>) -> CliResult {
        if compose.is_dry_run {
            return Ok(());
        }
        let project = self.project;
        let mut stop_timeout = StopTimeout::start(self.options.stop_timeout_seconds, self.stopping);
        let mut reasons = Reasons::new(compose);
        let outcome = wait.deadline(self.options.deadline()).until(|_| {
            match compose.client.inspect_stack(project) {
                Ok(stack) => {
                    if self.is_over(&stack, &mut reasons)? {
                        return Ok(Some(()));
                    }
                }
                // An election takes a moment.
                Err(error)
                    if error.status.is_none_or(|status| status >= 500) && !reasons.is_stalled() =>
                {
                    reasons.show(project, &error.to_string());
                }
                Err(error) => return Err(error.into()),
            }
            stop_timeout.enforce(compose, self.stopping);
            Ok(None)
        })?;
        match outcome {
            Outcome::Done(()) => Ok(()),
            Outcome::TimedOut => {
                Err(format!("project {project} is not ready within --wait-timeout").into())
            }
            Outcome::Interrupted => Err(Exit::quiet(130)),
        }
    }

    /// Returns whether a container of the service that was to stop is known to run.
    fn has_former_container(&self, compose: &Compose<'_>, service: &Service) -> bool {
        let Ok(deployed) = DeployedProject::read(compose.client, self.project) else {
            return false;
        };
        deployed.tasks_of(service).any(|task| {
            let was_to_stop = self.stopping.iter().any(|former| former.task.id == task.id);
            was_to_stop && task.status.state == TaskState::Running
        })
    }

    /// Fails if a service will not run.
    pub(super) fn is_over(&self, stack: &Stack, reasons: &mut Reasons<'_>) -> CliResult<bool> {
        let mut is_over = true;
        for service in self.services {
            let name = &service.spec.name;
            let removed = || Exit::failure(format!("service {name} was removed meanwhile"));
            let ServiceProgress {
                phase,
                reason,
                is_settled,
                ..
            } = stack.services.get(name).ok_or_else(removed)?;
            if *is_settled && (!self.options.until_healthy || *phase == ServicePhase::Converged) {
                continue;
            }
            let is_stuck = *phase == ServicePhase::Blocked && reasons.is_stalled();
            if *phase >= ServicePhase::Crashing || is_stuck {
                let outcome = if self.has_former_container(reasons.compose, service) {
                    "still runs its former container, because the new one does not start"
                } else {
                    "does not run"
                };
                return Err(Exit::failure(printable(&format!(
                    "service {name} {outcome}: {reason}: see \"skep compose logs\""
                ))));
            }
            // The leader starts nothing on a step that has failed, so waiting would not help.
            let mut steps = needed_steps(self.project, service).into_iter();
            let failed_step = steps.find(|step| {
                let progress = stack.services.get(step);
                progress.is_some_and(|progress| progress.phase == ServicePhase::Failed)
            });
            if let Some(step) = failed_step.filter(|_| *phase == ServicePhase::Blocked)
                && reasons.has_lasted()
            {
                return Err(Exit::failure(printable(&format!(
                    "service {name} does not start, because its step {step} has failed: correct that, \
                     and run \"skep compose up -d\""
                ))));
            }
            let shown = match reason.as_str() {
                "" => "waiting for its containers to stop",
                reason => reason,
            };
            reasons.show(name, shown);
            is_over = false;
        }
        Ok(is_over)
    }
}

/// The time after which a verb kills the containers that have not stopped.
pub(super) struct StopTimeout {
    ends_at: Option<Instant>,
}

impl StopTimeout {
    /// Warns of those of the `stopping` containers that their nodes will kill before that time.
    pub(super) fn start(seconds: Option<i64>, stopping: &[Container]) -> Self {
        if let Some(seconds) = seconds {
            for container in stopping.iter().filter(|container| container.is_running()) {
                warn_of_earlier_kill(container, seconds);
            }
        }
        let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok());
        let time = seconds.map(|seconds| match seconds {
            0 => Duration::ZERO,
            _ => Duration::from_secs(seconds) + DRAIN_TIME,
        });
        Self {
            ends_at: time.and_then(|time| now().checked_add(time)),
        }
    }

    /// Kills the containers once, when the time is over.
    pub(super) fn enforce(&mut self, compose: &Compose<'_>, containers: &[Container]) {
        if self.ends_at.take_if(|end| *end <= now()).is_none() {
            return;
        }
        // Compose's timeout begins after the hooks, and only the node knows when they end.
        let mut overdue = containers.to_vec();
        overdue.retain(|container| !container.runs_pre_stop());
        if let Err(error) = compose.signal(&overdue, "KILL") {
            exit::warn(&format!(
                "WARNING: --timeout has no effect: {}",
                error.message
            ));
        }
    }
}

fn warn_of_earlier_kill(container: &Container, timeout_seconds: i64) {
    let grace = container.task.spec.container_spec.stop_grace_period;
    let grace = grace.unwrap_or(GRACE_DEFAULT);
    if timeout_seconds < 0 || timeout_seconds.saturating_mul(SECOND) > grace {
        exit::warn(&printable(&format!(
            "WARNING: --timeout cannot lengthen a stop, so {} is killed after {}. If it needs \
             longer, set its stop_grace_period.",
            container.name,
            skep_units::duration(grace)
        )));
    }
}

/// Shows what each subject of a wait is waiting for, once the wait has lasted, and again when that changes.
pub(super) struct Reasons<'a> {
    compose: &'a Compose<'a>,
    began: Instant,
    shown: BTreeMap<String, String>,
    changed_at: Instant,
    answered_at: Instant,
}

impl<'a> Reasons<'a> {
    pub(super) fn new(compose: &'a Compose<'a>) -> Self {
        Self {
            compose,
            began: now(),
            shown: BTreeMap::new(),
            changed_at: now(),
            answered_at: now(),
        }
    }

    pub(super) fn show(&mut self, subject: &str, reason: &str) {
        let is_new = self.shown.get(subject).is_none_or(|shown| shown != reason);
        if is_new && self.has_lasted() {
            self.compose
                .say(&printable(&format!("{subject}: {reason}")));
            self.shown.insert(subject.to_owned(), reason.to_owned());
            self.changed_at = now();
        }
    }

    /// Returns a look at the `project`, or `None` if that has failed. The containers go on while the
    /// link to them is lost or a leader is elected, so only an outage that lasts is an error.
    pub(super) fn look(&mut self, project: &str) -> CliResult<Option<DeployedProject>> {
        match DeployedProject::read(self.compose.client, project) {
            Ok(deployed) => {
                self.answered_at = now();
                Ok(Some(deployed))
            }
            Err(error) if now() - self.answered_at < STALL_MAX => {
                self.show(project, &error.message);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns true once the leader has had the time to act on the verb's changes.
    fn has_lasted(&self) -> bool {
        now() - self.began >= PATIENCE
    }

    pub(super) fn is_stalled(&self) -> bool {
        now() - self.changed_at >= STALL_MAX
    }
}
