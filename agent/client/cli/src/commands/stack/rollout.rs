//! Follows a stack's rollout to the leader's verdict. The leader's timeouts end every wait.

use super::history;
use super::name::stack_path;
use crate::args::command::Invocation;
use crate::commands::service::Interrupt;
use crate::output::exit::{self, CliResult, Exit};
use skep_control::model::stack::{RevisionStatus, StackHistory, StackReport};
use skep_types::stack::Stack;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the agent or the leader may be away. It covers an election and an agent's restart.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

pub(super) fn print_report(report: &StackReport) -> CliResult {
    report
        .actions
        .iter()
        .try_for_each(|it| exit::print_line(it))?;
    report.warnings.iter().for_each(|it| exit::warn(it));
    Ok(())
}

/// Returns the stack once `revision` is deployed, or `None` if the user stops waiting.
///
/// # Errors
/// Says why the revision is not deployed, and what runs instead.
pub(super) fn wait(
    inv: &Invocation,
    name: &str,
    revision: u64,
    interrupt: &Interrupt,
) -> CliResult<Option<Stack>> {
    let mut shown = BTreeMap::new();
    let mut answered = Instant::now();
    let mut show = |subject: &str, text: &str| {
        let is_new = shown.insert(subject.to_owned(), text.to_owned()).as_deref() != Some(text);
        match is_new && !text.is_empty() && !inv.flags.bool("quiet") {
            true => exit::print_line(&format!("{subject}: {text}")),
            false => Ok(()),
        }
    };
    while !interrupt.is_pressed() {
        match inv.client.get_as::<Stack>(&stack_path(name, "")) {
            Ok(stack) => {
                answered = Instant::now();
                let outcome = is_deployed(&stack.history, revision);
                if outcome.map_err(|why| format!("revision {revision} of stack {name} {why}"))? {
                    return Ok(Some(stack));
                }
                let current = stack.history.rollout.revision;
                if current != revision {
                    show(name, &format!("rolling back to revision {current}"))?;
                }
                for (service, progress) in &stack.services {
                    show(service, &progress.reason)?;
                }
            }
            Err(error)
                if error.status.is_none_or(|it| it >= 500) && answered.elapsed() < OUTAGE_MAX =>
            {
                show(name, &error.message)?;
            }
            Err(error) => {
                return Err(Exit::failure(format!(
                    "revision {revision} of stack {name} was accepted, but its outcome is unknown: {}",
                    history::explain(error).message
                )));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    exit::print_line("Operation continuing in background.")?;
    Ok(None)
}

/// Returns false while the revision, or the rollback from it, is under way.
fn is_deployed(history: &StackHistory, revision: u64) -> Result<bool, String> {
    let Some(own) = history.revision(revision) else {
        return Err("was removed".to_owned());
    };
    let Some(current) = history.current() else {
        return Err("was removed".to_owned());
    };
    let failure = match own.status {
        RevisionStatus::Deploying => return Ok(false),
        RevisionStatus::Deployed => return Ok(true),
        RevisionStatus::Failed => format!("failed: {}", own.message),
        _ => return Err(format!("was interrupted: {}", own.message)),
    };
    let number = current.number;
    let message = &current.message;
    let sequel = match current.status {
        _ if number == revision => "The stack stays at this revision.".to_owned(),
        _ if history.rollout.rolled_back_from != Some(revision) => {
            format!("Revision {number} has replaced it.")
        }
        RevisionStatus::Deploying => return Ok(false),
        RevisionStatus::Deployed => format!("The stack was rolled back to revision {number}."),
        _ => format!("The rollback to revision {number} did not succeed: {message}"),
    };
    Err(format!("{failure}\n{sequel}"))
}
