//! Records each change of a project as an operation, whichever request has made it.
//!
//! Invariant: an operation is in the log entry that makes its changes. One that changes nothing is
//! not recorded.

use super::history::History;
use super::*;
use crate::state::spec_diff::has_same_tasks;
use skep_model::project::{OPERATIONS_MAX, Operation, Project, Receipt, Verb};

/// The projects without services whose records stay. A CI server removes thousands.
const REMOVED_PROJECTS_MAX: usize = 32;
/// Maximum length of an operation's source and of its failure, in bytes.
const TEXT_BYTES_MAX: usize = 300;
/// The source of a change that Docker's routes have made.
const SERVICE_SOURCE: &str = "a request for a single service";

/// Stores an operation, and gives the report a receipt that waits for the `awaited` services.
///
/// # Errors
/// The operation has an order for its stops, and the records have no room for that.
pub(super) fn record(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    mut operation: Operation,
    awaited: BTreeSet<String>,
) -> Result<(), ApiError> {
    let mut project: Project = transaction.state().record(stack).unwrap_or_default();
    let mut receipt = Receipt {
        number: project.latest_number(),
        verb: operation.verb,
        revision: transaction.report.revision,
        services: awaited,
        stopping: BTreeSet::new(),
    };
    if !operation.changed.is_empty() || operation.revision.is_some() {
        if project.operations.is_empty() {
            forget_removed_projects(transaction);
        }
        receipt.number += 1;
        operation.number = receipt.number;
        operation.time = transaction.wall();
        operation.since = transaction.before().version();
        operation.source = shortened(&operation.source);
        let needs_record = !operation.stop.is_default();
        for state in [transaction.before(), transaction.state()] {
            copy_failures(&mut project, &state.record(stack).unwrap_or_default());
        }
        append(&mut project, operation);
        match transaction.put_record(stack, &project) {
            Err(error) if needs_record => return Err(error),
            // A full quota must not keep a fix from being deployed.
            Err(error) => log::warn!("project {stack}: its change is not in the history: {error}"),
            Ok(()) => {}
        }
    }
    transaction.report.receipt = Some(receipt);
    Ok(())
}

fn append(project: &mut Project, mut operation: Operation) {
    // Docker's `stack rm` removes one service at a time, and must not push all else out.
    let is_same_removal = |latest: &mut Operation| {
        let mut both = [&*latest, &operation].into_iter();
        both.all(|removal| removal.verb == Verb::Down && removal.source == SERVICE_SOURCE)
    };
    if let Some(earlier) = project.operations.pop_if(is_same_removal) {
        operation.changed.extend(earlier.changed);
    }
    project.operations.push(operation);
    let surplus = project.operations.len().saturating_sub(OPERATIONS_MAX);
    project.operations.drain(..surplus);
}

/// Gives each operation that has deployed a failed revision the reason.
fn copy_failures(project: &mut Project, history: &StackHistory) {
    let revisions = history.revisions.iter();
    for failed in revisions.filter(|revision| revision.status == RevisionStatus::Failed) {
        let mut latest_first = project.operations.iter_mut().rev();
        if let Some(deploy) = latest_first.find(|deploy| deploy.revision == Some(failed.number)) {
            deploy.failure = shortened(&failed.message);
        }
    }
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

fn forget_removed_projects(transaction: &mut Transaction<'_, '_>) {
    let state = transaction.state();
    let labels = state.services().map(|service| &service.spec.labels);
    let deployed: BTreeSet<&str> = labels
        .filter_map(|labels| Some(labels.get(STACK_LABEL)?.as_str()))
        .collect();
    let names = state.record_ids::<Project>(String::new());
    let mut removed: Vec<&str> = names.filter(|name| !deployed.contains(name)).collect();
    removed.sort_by_key(|name| std::cmp::Reverse(state.record_version::<Project>(name)));
    let oldest = removed.into_iter().skip(REMOVED_PROJECTS_MAX);
    let removals: Vec<Change> = oldest
        .filter_map(|name| state.remove_record::<Project>(name))
        .collect();
    transaction.apply(removals);
}

/// Ends the rollout that an operation cuts short. Stopped services have nothing left to do, so the
/// revision would otherwise pass as deployed.
pub(super) fn interrupt_rollout(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
    operation: &Operation,
) -> Result<(), ApiError> {
    let mut history = History::read(evidence.state, stack);
    let awaited = &history.record.rollout.services;
    if history.status() != Some(RevisionStatus::Deploying)
        || !operation.verb.stops()
        || awaited.is_disjoint(&operation.changed)
    {
        return Ok(());
    }
    let steps = evidence.steps_of(stack);
    let has_started = |service: &Service| {
        let phase = evidence.assess(service, &steps).progress.phase;
        evidence.is_settled(service)
            && phase != ServicePhase::Working
            && phase < ServicePhase::Restarting
    };
    let mut services = awaited
        .iter()
        .filter_map(|name| evidence.state.service_named(name));
    // `up -d` returns once the containers have started, so a stop after it takes nothing back.
    if operation.verb != Verb::Restore && services.all(has_started) {
        return Ok(());
    }
    history.set_status(RevisionStatus::Interrupted, &describe(operation, awaited));
    transaction.put_record(stack, &history.record)?;
    match evidence.state.current_update(stack) {
        Some(update) => update::follow_verdict(transaction, evidence, stack, update),
        None => Ok(()),
    }
}

/// Says what an operation has done to some of the `services`, for those who wait for them.
pub(super) fn describe(operation: &Operation, services: &BTreeSet<String>) -> String {
    let actor = match operation.verb {
        Verb::Restore => "the restore of a backup",
        _ => "another command",
    };
    let names = short_list(operation.changed.intersection(services).cloned());
    format!("{actor} has {} {names}", operation.verb.past_tense())
}

/// Validates a request that is no stack's, and records what it does to a service of a stack.
pub(crate) fn evaluate_single(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    request: Request,
) -> Result<Accepted, ApiError> {
    let state = context.state;
    let Accepted { changes, reply } = crate::request::evaluate(context, request)?;
    let changed = changes.iter().find_map(|change| match change {
        Change::PutService(after) => {
            let verb = verb_of(state.service(&after.id), after);
            Some((&after.spec, verb))
        }
        Change::RemoveService(id) => Some((&state.service(id)?.spec, Verb::Down)),
        _ => None,
    });
    let changed = changed.filter(|(spec, _)| !is_one_off(&spec.labels));
    let found = changed.and_then(|(spec, verb)| {
        let stack = spec.labels.get(STACK_LABEL)?;
        let operation = Operation {
            verb,
            source: SERVICE_SOURCE.to_owned(),
            changed: BTreeSet::from([spec.name.clone()]),
            ..Operation::default()
        };
        (state.record_version::<StackHistory>(stack) > 0).then(|| (stack.clone(), operation))
    });
    let Some((stack, mut operation)) = found else {
        return Ok(Accepted { changes, reply });
    };
    let mut transaction = Transaction::new(context);
    transaction.apply(changes);
    if operation.verb != Verb::Down {
        interrupt_rollout(&mut transaction, evidence, &stack, &operation)?;
        operation.revision = follow_known_revision(&mut transaction, evidence, &stack)?;
    }
    record(&mut transaction, &stack, operation, BTreeSet::new())?;
    let (changes, _) = transaction.finish();
    Ok(Accepted { changes, reply })
}

fn verb_of(before: Option<&Service>, after: &Service) -> Verb {
    let Some(before) = before else {
        return Verb::Update;
    };
    let is_rollback = after.update_status != before.update_status
        && after.update_state() == Some(UpdateState::RollbackStarted);
    match (before.spec.is_stopped(), after.spec.is_stopped()) {
        (false, true) => Verb::Stop,
        (true, false) => Verb::Start,
        _ if is_rollback => Verb::Rollback,
        _ if has_same_tasks(before, after)
            && before.spec.mode.replicas() != after.spec.mode.replicas() =>
        {
            Verb::Scale
        }
        _ if !has_same_tasks(before, after) && after.is_only_restarted() => Verb::Restart,
        _ => Verb::Update,
    }
}

/// Makes another revision the current one, if the services have come to be as in that. Returns it.
fn follow_known_revision(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
) -> Result<Option<u64>, ApiError> {
    let mut history = History::read(transaction.state(), stack);
    let before = content::capture(evidence.state, stack);
    let after = content::capture(transaction.state(), stack);
    let mut contents = history.contents.iter();
    let known = contents.find(|(_, content)| content::has_same_services(content, &after));
    let Some((&number, content)) = known.filter(|_| history.differs_from(&after)) else {
        return Ok(None);
    };
    let content = content.clone();
    let left = history.record.rollout.revision;
    history.interrupt(evidence);
    let services = deploy::unproven_services(&history, &before, &after);
    history.advance(content, SERVICE_SOURCE, transaction.wall());
    history.set_status(RevisionStatus::Deploying, "");
    let rollout = &mut history.record.rollout;
    rollout.services = services;
    rollout.since = evidence.state.version();
    rollout.rolled_back_from = Some(left);
    history.store(transaction)?;
    update::follow_rollout(transaction, evidence.state, stack, update::Cause::Rollback)?;
    Ok(Some(number))
}
