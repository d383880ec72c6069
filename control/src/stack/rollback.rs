//! Returns a stack to one of its revisions. Volumes stay as they are.

use super::history::History;
use super::*;
use skep_model::project::{Operation, Verb};

/// The source of the rollbacks that no user has ordered.
const AUTOMATIC_SOURCE: &str = "automatic";

/// Handles `stack rollback`.
pub(super) fn requested(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
    revision: Option<u64>,
) -> Result<(), ApiError> {
    let mut history = History::read(evidence.state, stack);
    let current = history.record.rollout.revision;
    let running = content::capture(evidence.state, stack);
    // A change by hand is the last step, so that is the one to undo.
    let is_changed = is_changed(&history, &running);
    let before_change = is_changed.then_some(current);
    let Some(target) = revision.or(before_change).or(history.manual_target()) else {
        return Err(unknown_revision(
            evidence.state,
            stack,
            "earlier revision that worked",
        ));
    };
    if target != current || is_changed {
        history.interrupt(evidence);
    }
    if is_changed && history.contents.contains_key(&target) {
        deploy::adopt(&mut history, evidence, &running, transaction.wall());
    }
    run(transaction, history, target, false)
}

fn is_changed(history: &History<'_>, running: &StackContent) -> bool {
    history.current_content().is_some()
        && history.status() != Some(RevisionStatus::Failed)
        && history.differs_from(running)
}

/// Returns the step of `stack rollback --with-data`, and whether it undoes a change by hand.
///
/// # Errors
/// The stack has no such revision.
pub fn rollback_step(
    state: &State,
    stack: &str,
    revision: Option<u64>,
) -> Result<(replication::ReleaseStep, bool), ApiError> {
    let history = History::read(state, stack);
    let rollout = &history.record.rollout;
    let is_changed = is_changed(&history, &content::capture(state, stack));
    // After a rollback without the data, only the undone release's data is left to return.
    let is_half_done = rollout.is_automatic || awaits_data(state, stack, rollout.revision);
    let current = (is_changed || is_half_done).then_some(rollout.revision);
    let target = revision.or(current).or(history.manual_target());
    let target =
        target.ok_or_else(|| unknown_revision(state, stack, "earlier revision that worked"))?;
    if !history.contents.contains_key(&target) {
        return Err(unknown_revision(
            state,
            stack,
            &format!("revision {target}"),
        ));
    }
    let step = replication::ReleaseStep {
        stack: stack.to_owned(),
        from: rollout.revision,
        to: target,
    };
    Ok((step, is_changed && target == rollout.revision))
}

/// Returns true if a rollback has led to `revision`, and has left a volume as it was.
fn awaits_data(state: &State, stack: &str, revision: u64) -> bool {
    let names = state.volumes_of_stack(stack).into_iter();
    let mut logs = names.filter_map(|name| state.record::<replication::ReleaseLog>(&name));
    logs.any(|log| log.awaits_data_of(revision))
}

fn unknown_revision(state: &State, stack: &str, what: &str) -> ApiError {
    let history = state.ways_back(stack).history();
    ApiError::invalid(format!("stack {stack} has no {what}: see \"{history}\""))
}

/// Must be the first step of its transaction.
pub(super) fn run(
    transaction: &mut Transaction<'_, '_>,
    mut history: History<'_>,
    target: u64,
    is_automatic: bool,
) -> Result<(), ApiError> {
    let stack = history.stack;
    let from = history.record.rollout.revision;
    let Some(wanted) = history.contents.get(&target) else {
        return Err(unknown_revision(
            transaction.state(),
            stack,
            &format!("revision {target}"),
        ));
    };
    transaction.is_rollback = true;
    let since = transaction.state().version();
    let before = content::capture(transaction.state(), stack);
    // An owner who names a revision that has failed wants another attempt, as after freeing a disk.
    let is_retry =
        target == from && !is_automatic && history.status() == Some(RevisionStatus::Failed);
    if target == from && before.services == wanted.services && !is_retry {
        transaction.report.revision = Some(target);
        if std::mem::take(&mut history.record.rollout.is_automatic) {
            history.store(transaction)?;
        }
        return record(transaction, stack, None, is_automatic);
    }
    restore(transaction, &history, &before, wanted, is_retry).map_err(|error| {
        ApiError::invalid(format!("cannot return to revision {target}: {error}"))
    })?;
    // A secret or config that was created again has another ID.
    let after = content::capture(transaction.state(), stack);
    retire_added_files(transaction, stack, &before);
    let spare = before
        .networks
        .iter()
        .filter(|network| !after.networks.contains(network));
    // A target that has not proved itself may fail too, and an older one may still work.
    let revision = history.record.revision(target);
    let may_go_on = is_automatic
        && revision.is_some_and(|revision| revision.is_unproven)
        && history.deployed_before(target).is_some();
    history.record.rollout = StackRollout {
        revision: target,
        since,
        services: deploy::unproven_services(&history, &before, &after),
        rollback_on_failure: may_go_on,
        rolls_back_steps: may_go_on && history.record.rollout.rolls_back_steps,
        rolled_back_from: if is_retry {
            history.record.rollout.rolled_back_from
        } else {
            Some(from)
        },
        is_automatic,
        spare_networks: spare.map(|network| network.name.clone()).collect(),
        removed_while_stopped: deploy::removed_while_stopped(&history, transaction.state(), &after),
        inherits_data: false,
        needs_points: false,
        changed_data: BTreeSet::new(),
        unchanged_data: if is_automatic {
            history.record.rollout.unchanged_data.clone()
        } else {
            BTreeSet::new()
        },
    };
    history.contents.insert(target, after);
    history.set_status(RevisionStatus::Deploying, "");
    history.store(transaction)?;
    record(transaction, stack, Some(target), is_automatic)
}

/// Records a rollback as an operation. It has made `revision` the current one.
fn record(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    revision: Option<u64>,
    is_automatic: bool,
) -> Result<(), ApiError> {
    let services = transaction.state().revision_services(stack);
    let all = services.map(|service| service.spec.name.clone()).collect();
    transaction.report.changes =
        changes::list(transaction.before(), transaction.state(), stack, &all);
    lines::reword_for_project(transaction, stack);
    let changed = verbs::changed_services(&transaction.report);
    let awaited = &changed & &all;
    let operation = Operation {
        verb: Verb::Rollback,
        source: if is_automatic { AUTOMATIC_SOURCE } else { "" }.to_owned(),
        changed,
        revision,
        ..Operation::default()
    };
    operations::record(transaction, stack, operation, awaited)
}

/// Returns all services but the `kept` ones to the earlier revision. The failed revision stays the
/// current one. Returns the names of the services that change.
pub(super) fn run_except(
    transaction: &mut Transaction<'_, '_>,
    history: &History<'_>,
    kept: &KeptServices,
) -> Result<BTreeSet<String>, ApiError> {
    let stack = history.stack;
    let target = kept.target;
    let Some(earlier) = history.contents.get(&target) else {
        return Err(unknown_revision(
            transaction.state(),
            stack,
            &format!("revision {target}"),
        ));
    };
    transaction.is_rollback = true;
    let before = content::capture(transaction.state(), stack);
    let wanted = content::combine(earlier, &before, |name| kept.contains(name));
    let specs = before.services.iter().chain(&wanted.services);
    let changed: BTreeSet<String> = specs
        .map(|spec| spec.name.clone())
        .filter(|name| before.service(name) != wanted.service(name))
        .collect();
    restore(transaction, history, &before, &wanted, false)?;
    // No deploy has had these services together, so one may be another under its earlier name.
    container_names::check_within(transaction.state(), stack, &changed)?;
    retire_added_files(transaction, stack, &before);
    record(transaction, stack, None, true)?;
    Ok(changed)
}

fn restore(
    transaction: &mut Transaction<'_, '_>,
    history: &History<'_>,
    before: &StackContent,
    wanted: &StackContent,
    is_retry: bool,
) -> Result<(), ApiError> {
    let stack = history.stack;
    for name in transaction.other_services(stack, &wanted.services) {
        transaction.remove_service(name)?;
    }
    let is_project = wanted.services.iter().any(|spec| is_compose(&spec.labels));
    for mut spec in wanted.networks.iter().cloned() {
        if transaction
            .add_network(stack, is_project, spec.clone())
            .is_err()
        {
            // Another network may have taken its subnet.
            spec.ipam.config.clear();
            transaction.add_network(stack, is_project, spec)?;
        }
    }
    for file in &wanted.files {
        files::restore(transaction, stack, file);
    }
    addresses::reserve(transaction, &wanted.services);
    transaction.release_ports(&wanted.services);
    let has_failed = history.status() == Some(RevisionStatus::Failed);
    for mut spec in wanted.services.iter().cloned() {
        files::resolve(transaction.state(), &mut spec);
        let current = before.service(&spec.name);
        let stored = transaction.state().service_named(&spec.name);
        if current == Some(&spec) {
            let is_paused = |stored: &&Service| {
                let mut update = stored.update_status.iter();
                is_retry && update.any(|update| update.state.is_paused())
            };
            if let Some(paused) = stored.filter(is_paused).cloned() {
                transaction.force_update(paused)?;
            }
            continue;
        }
        // The owner has stopped it, and no revision records that.
        let is_stopped = match stored {
            Some(stored) => stored.spec.is_stopped(),
            None => history
                .record
                .rollout
                .removed_while_stopped
                .contains(&spec.name),
        };
        if is_stopped {
            spec.stop();
        }
        let mut changes = transaction.service_changes(stack, spec, None)?;
        for change in changes.iter_mut().filter(|_| current.is_some()) {
            if let Change::PutService(service) = change {
                mark_as_rollback(service, has_failed, transaction.wall());
            }
        }
        transaction.apply(changes);
    }
    Ok(())
}

/// The planner then follows the service's `rollback_config`, and never turns back.
fn mark_as_rollback(service: &mut Service, has_failed: bool, wall: WallTime) {
    if has_failed {
        service.previous_spec = None;
    }
    service.update_status = service.job.is_none().then(|| UpdateStatus {
        state: UpdateState::RollbackStarted,
        started_at: wall,
        completed_at: WallTime::NEVER,
        message: "the stack is rolled back".into(),
        born: 0,
    });
}

/// Frees the names of the stack's secrets and configs that only the abandoned revision used, so that
/// a corrected release can give them other content.
fn retire_added_files(transaction: &mut Transaction<'_, '_>, stack: &str, before: &StackContent) {
    let state = transaction.state();
    let containers = state
        .services()
        .map(|service| &service.spec.task_template.container_spec);
    let used: BTreeSet<&str> = containers
        .flat_map(|container| container.files())
        .map(|file| file.id)
        .collect();
    let is_added = |file: &&StackFile| {
        let labels = state.file(&file.id).map(|stored| &stored.spec.labels);
        labels
            .is_some_and(|labels| belongs_to(labels, stack) && !labels.contains_key(VERSION_LABEL))
            && !used.contains(file.id.as_str())
    };
    for StackFile { kind, name, .. } in before.files.iter().filter(is_added).collect::<Vec<_>>() {
        files::retire(transaction, *kind, name);
        let action = format!("Removing {} {name}", kind.noun());
        transaction.report.actions.push(action);
    }
}
