//! The leader's watch over stacks: records the outcome of each rollout, rolls a failed one back,
//! and drops the history of a stack that was removed.
//!
//! Invariant: only timers and error texts are kept here. A new leader starts the timers again, and
//! finds all else that it needs in the history.

use super::history::History;
use super::progress::Rollbacks;
use super::watch::{Stage, Verdict, Watch};
use super::*;

/// The least time between two checks, in ms.
const CHECK_INTERVAL_MS: u64 = 500;
/// Each this many replicas in the swarm add 1 ms to that, because a check may visit them all.
const REPLICAS_PER_MS: u64 = 20;

#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    next_check: Millis,
    /// The version of the state when this node began to lead.
    inherited_version: Option<u64>,
    /// The version of the state at the last check.
    checked_version: u64,
    /// The stacks whose current revision is deploying, is on probation or has failed.
    watches: BTreeMap<String, Watch>,
    rollbacks: Rollbacks,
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
        self.inherited_version.get_or_insert(state.version());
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
            let Some(verdict) = watch.verdict(evidence, &self.rollbacks) else {
                continue;
            };
            match conclude(context, evidence, stack, verdict) {
                Ok(changes) => return (changes, Some(self.next_check)),
                Err(error) => log::warn!("stack {stack}: {error}"),
            }
        }
        self.rollbacks.clear();
        let watches = self.watches.values();
        let due = watches.filter_map(|watch| watch.due(self.next_check)).min();
        (Vec::new(), due)
    }

    /// Updates the watches. Returns the changes that drop the histories of removed stacks.
    fn read_histories(&mut self, state: &State, now: Millis) -> Vec<Change> {
        let labels = state
            .services()
            .filter_map(|service| service.spec.labels.get(STACK_LABEL));
        let stacks: BTreeSet<&str> = labels.map(String::as_str).collect();
        let mut known = std::mem::take(&mut self.watches);
        let mut removals = Vec::new();
        for (stack, history) in state.records::<StackHistory>() {
            if !stacks.contains(stack) {
                removals.extend(history::removal(state, stack));
                continue;
            }
            let Some(current) = history.current() else {
                continue;
            };
            let stage = match current.status {
                RevisionStatus::Deploying => Stage::Deploying,
                RevisionStatus::Deployed if current.is_unproven => Stage::Probation,
                RevisionStatus::Failed => Stage::Failed,
                _ => continue,
            };
            let version = state.record_version::<StackHistory>(stack);
            let watch = known.remove(stack).filter(|watch| watch.version == version);
            let watch = watch.unwrap_or_else(|| {
                let content = state.stack_content(stack, history.rollout.revision);
                let content = content.unwrap_or_default();
                let mut watch = Watch::new(now, version, stage, history.rollout, content);
                // Whatever cost the last leader its place may have crashed tasks too.
                if self.inherited_version >= Some(version) {
                    watch.disturb(now);
                }
                watch
            });
            self.watches.insert(stack.to_owned(), watch);
        }
        removals
    }
}

/// Returns the changes that record a verdict, and what it means for an automatic update.
fn conclude(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    stack: &str,
    verdict: Verdict,
) -> Result<Vec<Change>, ApiError> {
    let Some(update) = evidence.state.current_update(stack) else {
        return record_verdict(context, evidence, stack, verdict, true);
    };
    let may_roll_back = !update::awaits_data(evidence.state, stack, &update);
    let changes = record_verdict(context, evidence, stack, verdict, may_roll_back)?;
    let mut transaction = Transaction::new(context);
    transaction.apply(changes);
    update::follow_verdict(&mut transaction, evidence, stack, update)?;
    let (changes, _) = transaction.finish();
    Ok(changes)
}

/// Returns the changes that record a verdict, together with the rollback that it asks for.
fn record_verdict(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    stack: &str,
    verdict: Verdict,
    may_roll_back: bool,
) -> Result<Vec<Change>, ApiError> {
    let mut history = History::read(context.state, stack);
    let Verdict::Status {
        status,
        mut message,
        failed_task,
    } = verdict
    else {
        history.end_probation();
        let change = context.state.put_record(stack, &history.record)?;
        return Ok(change.into_iter().collect());
    };
    let rollout = history.record.rollout.clone();
    let subject = format!("revision {} of stack {stack}", rollout.revision);
    history.set_status(status, &message);
    history.blame(failed_task.clone());
    if status == RevisionStatus::Failed && !rollout.rolls_back_steps {
        new_images::judge(evidence, context.storage, stack, &mut history.record);
    }
    if status == RevisionStatus::Failed && rollout.rollback_on_failure && may_roll_back {
        let kept = evidence.kept_services(stack, &history.record);
        let outcome = match &kept {
            Some(kept) => roll_back_except(context, history.clone(), kept),
            None => roll_back(context, history.clone()),
        };
        match outcome {
            Ok(changes) => {
                let extent = if kept.is_some() { " in part" } else { "" };
                log::warn!("{subject} failed, and is rolled back{extent}: {message}");
                return Ok(changes);
            }
            Err(error) => message = format!("{message}; not rolled back: {error}"),
        }
        history.set_status(status, &message);
        history.blame(failed_task);
    }
    let mut transaction = Transaction::new(context);
    if status == RevisionStatus::Deployed {
        log::info!("{subject} is deployed");
        for network in std::mem::take(&mut history.record.rollout.spare_networks) {
            let found = transaction.state().network_named(&network);
            if found.is_some_and(|found| belongs_to(&found.spec.labels, stack)) {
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
    let target = history.record.automatic_target();
    let target = target.ok_or_else(|| ApiError::invalid("no other revision has worked"))?;
    let mut transaction = Transaction::new(context);
    rollback::run(&mut transaction, history, target, true)?;
    Ok(transaction.finish().0)
}

/// Rolls back all but the `kept` services, and adds to the revision's message what runs now.
fn roll_back_except(
    context: &mut Context<'_>,
    mut history: History<'_>,
    kept: &KeptServices,
) -> Result<Vec<Change>, ApiError> {
    let stack = history.stack;
    let mut transaction = Transaction::new(context);
    let rest = match rollback::run_except(&mut transaction, &history, kept) {
        Ok(changed) if changed.is_empty() => String::new(),
        Ok(changed) => format!("; {}", kept.describe_rollback(changed)),
        Err(error) => {
            // The services that it has changed up to the error must stay too.
            transaction = Transaction::new(context);
            format!("; the others cannot be rolled back: {error}")
        }
    };
    history.append_message(&format!(
        "; {}{rest}; {}",
        kept.describe(),
        kept.ways_out(transaction.state(), stack)
    ));
    transaction.put_record(stack, &history.record)?;
    let (changes, _) = transaction.finish();
    Ok(changes)
}
