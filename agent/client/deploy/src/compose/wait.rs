//! How long a verb waits, and what a wait for single containers shows.

use super::Compose;
use super::deployed::DeployedProject;
use skep_bundle::follower::OUTAGE_MAX;
use skep_client::wait::now;
use skep_console::exit::CliResult;
use skep_console::text::printable;
use skep_model::project::{Goal, StopOrder};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time before a wait shows its reason.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a task may be without a node.
const STALL_MAX: Duration = Duration::from_secs(120);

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

    pub(super) fn goal(&self) -> Goal {
        if self.until_healthy {
            Goal::Working
        } else {
            Goal::Started
        }
    }

    pub(super) fn stop_order(&self) -> StopOrder {
        StopOrder::within(self.stop_timeout_seconds)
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

    /// Returns a look at the `project`, or `None` if that has failed.
    pub(super) fn look(&mut self, project: &str) -> CliResult<Option<DeployedProject>> {
        self.tolerate(project, DeployedProject::read(self.compose.client, project))
    }

    /// Returns `None` for a request that has failed. The containers go on while the link to them is lost
    /// or a leader is elected, so only an outage that lasts is an error.
    pub(super) fn tolerate<T>(
        &mut self,
        subject: &str,
        answer: CliResult<T>,
    ) -> CliResult<Option<T>> {
        match answer {
            Ok(value) => {
                self.answered_at = now();
                Ok(Some(value))
            }
            Err(error) if now() - self.answered_at < OUTAGE_MAX => {
                self.show(subject, &error.message);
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
