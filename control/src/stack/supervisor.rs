//! The leader's watch over stacks: decides the outcome of each rollout, rolls a failed one back,
//! and drops the history of a stack that was removed.
//!
//! Invariant: only timers and error texts are kept here. A new leader starts the timers again, and
//! finds all else that it needs in the history.

use super::history::History;
use super::progress::{Rollbacks, Survey};
use super::*;

/// The least time between two checks, in ms.
const CHECK_INTERVAL_MS: u64 = 500;
/// Each this many replicas in the swarm add 1 ms to that, because a check may visit them all.
const REPLICAS_PER_MS: u64 = 20;
/// How long a rollout with a crash loop may go without progress, in ms.
const CRASH_WAIT_MS: u64 = 15_000;
/// The same while another service is starting, which the crashing one may need.
const DEPENDENCY_WAIT_MS: u64 = 300_000;
/// How long a rollout may wait for nothing but a node, in ms. A board reboots in less.
const PLACEMENT_WAIT_MS: u64 = 90_000;
/// How long any rollout may go without progress, in ms. It covers a large image on Wi-Fi.
const PROGRESS_WAIT_MS: u64 = 1_800_000;
/// A failed revision that then works for this many ms counts as deployed.
const RECOVERY_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    next_check: Millis,
    /// The version of the state at the last check.
    checked_version: u64,
    /// The stacks whose current revision is deploying or has failed.
    watches: BTreeMap<String, Watch>,
    rollbacks: Rollbacks,
}

#[derive(Debug)]
struct Watch {
    /// The version of the history that this was read from.
    version: u64,
    rollout: StackRollout,
    content: StackContent,
    has_failed: bool,
    /// The most slots that have started, and when that number was reached.
    started: (u64, Millis),
    /// The phase of the worst service, and since when.
    phase: (ServicePhase, Millis),
    /// When a service was last seen starting.
    starting_at: Millis,
}

impl Supervisor {
    /// Keeps the error of each service that a plan rolls back, because that may remove the failed task.
    pub(crate) fn note(&mut self, evidence: Evidence<'_>, plan: &[Change]) {
        for change in plan {
            if let Change::PutService(service) = change
                && let Some(status) = &service.update_status
                && (status.state, status.born) == (UpdateState::RollbackStarted, 0)
            {
                self.rollbacks
                    .retain(|id, _| evidence.state.service(id).is_some());
                let failure = evidence.update_failure(service, "rolled back");
                self.rollbacks.insert(service.id.clone(), failure);
            }
        }
    }

    /// Returns the changes that are due, and when to call again if nothing happens. The planner must
    /// have nothing left to change.
    pub(crate) fn check(
        &mut self,
        context: &mut Context<'_>,
        evidence: Evidence<'_>,
    ) -> (Vec<Change>, Option<Millis>) {
        let Evidence { state, now, .. } = evidence;
        let is_changed = self.checked_version != state.version();
        let has_stacks = || state.records::<StackHistory>().next().is_some();
        if self.watches.is_empty() && !(is_changed && has_stacks()) {
            return (Vec::new(), None);
        }
        if now < self.next_check {
            return (Vec::new(), Some(self.next_check));
        }
        self.next_check = now.plus(CHECK_INTERVAL_MS + state.total_replicas() / REPLICAS_PER_MS);
        if is_changed {
            let removals = self.read_histories(state, now);
            if !removals.is_empty() {
                return (removals, Some(self.next_check));
            }
            self.checked_version = state.version();
        }
        for (stack, watch) in &mut self.watches {
            let Some((status, message)) = watch.verdict(evidence, &self.rollbacks) else {
                continue;
            };
            match conclude(context, stack, status, message) {
                Ok(changes) => return (changes, Some(self.next_check)),
                Err(error) => log::warn!("stack {stack}: {error}"),
            }
        }
        self.rollbacks.clear();
        let needs_timer = self.watches.values().any(Watch::needs_timer);
        (Vec::new(), needs_timer.then_some(self.next_check))
    }

    /// Updates the watches. Returns the changes that drop the histories of removed stacks.
    fn read_histories(&mut self, state: &State, now: Millis) -> Vec<Change> {
        let labels = state
            .services()
            .filter_map(|it| it.spec.labels.get(STACK_LABEL));
        let stacks: BTreeSet<&str> = labels.map(String::as_str).collect();
        let mut known = std::mem::take(&mut self.watches);
        let mut removals = Vec::new();
        for (stack, history) in state.records::<StackHistory>() {
            if !stacks.contains(stack) {
                removals.extend(history::removal(state, stack));
                continue;
            }
            let has_failed = match history.current().map(|it| it.status) {
                Some(RevisionStatus::Deploying) => false,
                Some(RevisionStatus::Failed) => true,
                _ => continue,
            };
            let version = state.record_version::<StackHistory>(stack);
            let watch = known.remove(stack).filter(|it| it.version == version);
            let watch = watch.unwrap_or_else(|| Watch {
                version,
                content: state
                    .stack_content(stack, history.rollout.revision)
                    .unwrap_or_default(),
                rollout: history.rollout,
                has_failed,
                started: (0, now),
                phase: (ServicePhase::Starting, now),
                starting_at: now,
            });
            self.watches.insert(stack.to_owned(), watch);
        }
        removals
    }
}

impl Watch {
    /// A failed revision needs a timer only while it may be recovering.
    fn needs_timer(&self) -> bool {
        use ServicePhase::*;
        !self.has_failed || matches!(self.phase.0, Converged | Verifying | Restarting)
    }

    /// Returns the revision's next status and its message, once that is decided.
    fn verdict(
        &mut self,
        evidence: Evidence<'_>,
        rollbacks: &Rollbacks,
    ) -> Option<(RevisionStatus, String)> {
        let now = evidence.now;
        let survey = match evidence.survey(&self.rollout, &self.content, rollbacks) {
            Ok(survey) => survey,
            Err(change) => {
                self.phase = (ServicePhase::Failed, now);
                return (!self.has_failed).then_some((RevisionStatus::Interrupted, change));
            }
        };
        let ServiceProgress { phase, reason } = &survey.worst;
        if survey.started > self.started.0 {
            self.started = (survey.started, now);
        }
        if *phase != self.phase.0 {
            self.phase = (*phase, now);
        }
        if survey.is_starting {
            self.starting_at = now;
        }
        let deployed = (RevisionStatus::Deployed, String::new());
        if self.has_failed {
            let is_steady = now.since(self.phase.1) >= RECOVERY_MS;
            return (*phase == ServicePhase::Converged && is_steady).then_some(deployed);
        }
        (now >= self.deadline(&survey)).then(|| match phase {
            // A job may take any time.
            ServicePhase::Converged | ServicePhase::Working => deployed,
            ServicePhase::Crashing | ServicePhase::Failed => {
                (RevisionStatus::Failed, reason.clone())
            }
            _ => (RevisionStatus::Failed, format!("timed out: {reason}")),
        })
    }

    /// Returns when the present phase becomes the outcome.
    fn deadline(&self, survey: &Survey) -> Millis {
        let progress_at = self.started.1;
        let quiet_since = progress_at.max(self.starting_at);
        let latest = progress_at.plus(PROGRESS_WAIT_MS).plus(survey.pause_ms);
        match self.phase {
            (ServicePhase::Converged | ServicePhase::Failed, since) => since,
            (ServicePhase::Crashing, _) => {
                let latest = progress_at.plus(DEPENDENCY_WAIT_MS);
                quiet_since.plus(CRASH_WAIT_MS).min(latest)
            }
            (ServicePhase::Blocked, since) => {
                quiet_since.max(since).plus(PLACEMENT_WAIT_MS).min(latest)
            }
            _ => latest,
        }
    }
}

/// Returns the changes that record a rollout's outcome, together with the rollback that it asks for.
fn conclude(
    context: &mut Context<'_>,
    stack: &str,
    status: RevisionStatus,
    mut message: String,
) -> Result<Vec<Change>, ApiError> {
    let mut history = History::read(context.state, stack);
    let rollout = history.record.rollout.clone();
    let subject = format!("revision {} of stack {stack}", rollout.revision);
    if status == RevisionStatus::Failed && rollout.rollback_on_failure {
        history.set_status(status, &message);
        match roll_back(context, history.clone()) {
            Ok(changes) => {
                log::warn!("{subject} failed, and is rolled back: {message}");
                return Ok(changes);
            }
            Err(error) => message = format!("{message}; not rolled back: {error}"),
        }
    }
    history.set_status(status, &message);
    let mut transaction = Transaction::new(context);
    if status == RevisionStatus::Deployed {
        log::info!("{subject} is deployed");
        for network in std::mem::take(&mut history.record.rollout.spare_networks) {
            let found = transaction.state().network_named(&network);
            if found.is_some_and(|it| belongs_to(&it.spec.labels, stack)) {
                // A network stays if something else has come to use it.
                let _ = transaction.request("network", Request::NetworkRemove { network });
            }
        }
    } else {
        log::warn!("{subject} {}: {message}", status.as_str());
    }
    if transaction.put_record(stack, &history.record).is_err() {
        // The quota has no room for the message.
        history.set_status(status, "");
        transaction.put_record(stack, &history.record)?;
    }
    Ok(transaction.finish().0)
}

fn roll_back(context: &mut Context<'_>, history: History<'_>) -> Result<Vec<Change>, ApiError> {
    let target = history.automatic_target();
    let target = target.ok_or_else(|| ApiError::invalid("no other revision has worked"))?;
    let mut transaction = Transaction::new(context);
    rollback::run(&mut transaction, history, target, true)?;
    Ok(transaction.finish().0)
}
