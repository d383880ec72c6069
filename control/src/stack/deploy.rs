//! Applies a deploy, and records it as a revision.

use super::history::History;
use super::*;
use crate::state::dependencies::waits_for_itself;
use crate::volumes::data::ServiceData;

use skep_model::project::{Operation, Verb};

/// The source of a revision that other clients or commands made.
const FOUND_SOURCE: &str = "found running";

pub(super) fn run(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    deploy: StackDeploy,
) -> Result<(), ApiError> {
    let stack = deploy.stack.clone();
    let options = deploy.options.clone();
    let rollout_of = |state: &State| {
        let history: StackHistory = state.record(&stack)?;
        Some((history.rollout.revision, history.rollout.since))
    };
    commit(transaction, evidence, deploy)?;
    lines::reword_for_project(transaction, &stack);
    let is_new_rollout = rollout_of(transaction.state()) != rollout_of(evidence.state);
    let stop = options.up.map(|up| up.stop).unwrap_or_default();
    let report = &transaction.report;
    let operation = Operation {
        verb: Verb::Up,
        source: options.source,
        changed: verbs::changed_services(report),
        revision: report.revision.filter(|_| is_new_rollout),
        stop,
        ..Operation::default()
    };
    let changes = report.changes.iter();
    let staying = changes.filter(|change| change.action != ServiceAction::Remove);
    let awaited = staying.map(|change| change.service.clone()).collect();
    operations::record(transaction, &stack, operation, awaited)?;
    verbs::order_stops(transaction, evidence, stop)
}

/// Checks and applies the deploy, and makes its result the current revision.
fn commit(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    mut deploy: StackDeploy,
) -> Result<(), ApiError> {
    let stack = deploy.stack.clone();
    let options = deploy.options.clone();
    let mut named = service_names(&deploy)?;
    releases::admit(transaction, &stack, &options)?;
    externals::check_volumes(transaction, &deploy)?;
    moved_data::check(transaction, &stack, &deploy.services, &options)?;
    check_failover(transaction.state(), &deploy.services)?;
    warn_of_updates_at_site(transaction, &deploy.services);
    restart_defaults::apply(transaction, &mut deploy)?;
    if options.up.is_some() {
        verbs::free_ports_of_one_offs(transaction, evidence, &stack)?;
    }
    apply(transaction, deploy)?;
    let had_values = variables::check(
        evidence.state,
        transaction.state(),
        &stack,
        &named,
        &options,
    )?;
    platforms::check(evidence.state, transaction.state(), &named, &options)?;
    check_dependencies(transaction.state(), &named)?;
    container_names::check_within(transaction.state(), &stack, &named)?;
    match container_names::check_across(evidence.state, transaction.state(), &stack, &named) {
        // Earlier versions have allowed it, and what they stored must still deploy.
        Err(error) if options.is_stored() => transaction.warn(error.to_string()),
        checked => checked?,
    }
    transaction.report.changes = changes::list(evidence.state, transaction.state(), &stack, &named);
    if let Some(up) = &options.up {
        verbs::complete_up(transaction, evidence, &stack, up)?;
    }
    let after = content::capture(transaction.state(), &stack);
    if after.services.is_empty() {
        return Ok(());
    }
    let mut history = History::read(evidence.state, &stack);
    let before = content::capture(evidence.state, &stack);
    if before.services.is_empty() && options.rollback_on_failure && options.keeps_steps {
        let note = aftermath::limits_of_rollback(transaction.state(), &stack);
        transaction.report.warnings.extend(note);
    }
    // A service that starts again gets a rollout, so that the client waits for the leader's verdict.
    let starts_service = transaction.report.changes.iter().any(|change| {
        let before = evidence.state.service_named(&change.service);
        change.action == ServiceAction::Start && before.is_some_and(|old| old.spec.is_stopped())
    });
    // A new revision for a stop or a start would make the next rollback undo nothing.
    let is_unchanged = content::has_same_services(&before, &after) && !starts_service;
    let current = history.current_content();
    let is_current = current.is_some_and(|current| content::has_same_services(current, &after));
    match history.status().filter(|_| is_current && is_unchanged) {
        Some(RevisionStatus::Deployed) if !history.is_open() => {}
        Some(RevisionStatus::Deploying | RevisionStatus::Deployed) => {
            let rollout = &mut history.record.rollout;
            rollout.rollback_on_failure |= options.rollback_on_failure;
            rollout.rolls_back_steps |= options.rolls_back_steps();
        }
        _ => {
            // The new revision also has the services of an open rollout, so it must not pass as
            // good without them.
            if history.status() == Some(RevisionStatus::Deploying) {
                named.extend(&history.record.rollout.services & &options.kept);
            }
            history.interrupt(evidence);
            if !is_unchanged {
                adopt(&mut history, evidence, &before, transaction.wall());
            }
            let services = unproven_services(&history, &before, &after);
            let stopped = removed_while_stopped(&history, evidence.state, &after);
            history.advance(after, &options.source, transaction.wall());
            history.set_status(RevisionStatus::Deploying, "");
            let rollout = &mut history.record.rollout;
            rollout.services = &services & &named;
            rollout.since = evidence.state.version();
            rollout.rollback_on_failure = options.rollback_on_failure;
            rollout.rolls_back_steps = options.rolls_back_steps();
            rollout.removed_while_stopped = stopped;
            rollout.inherits_data = named
                .iter()
                .any(|name| ServiceData::of_removed(evidence.state, name).is_some());
            // No operator could free space for a site or a restore, and only a rollback would end the wait.
            rollout.needs_points = options.rollback_on_failure && !options.is_stored();
        }
    }
    if let Some(content) = history.contents.get_mut(&history.record.rollout.revision) {
        content.had_values = had_values;
    }
    match history.store(transaction) {
        // A full history must not keep a fix from being deployed.
        Err(error) if !options.rollback_on_failure => {
            transaction.apply(history::removal(transaction.state(), &stack));
            let warning = format!("stack {stack} is deployed without a history: {error}");
            transaction.warn(warning);
            Ok(())
        }
        stored => stored,
    }
}

/// Returns the stopped services that this deploy or an earlier one has removed, and that a rollback
/// can bring back.
pub(super) fn removed_while_stopped(
    history: &History<'_>,
    before: &State,
    after: &StackContent,
) -> BTreeSet<String> {
    let specs = before
        .revision_services(history.stack)
        .map(|service| &service.spec);
    let stopped = specs.filter(|spec| spec.is_stopped());
    let names = stopped
        .map(|spec| &spec.name)
        .chain(&history.record.rollout.removed_while_stopped);
    let can_return = |name: &&String| {
        let mut contents = history.contents.values();
        after.service(name).is_none() && contents.any(|content| content.service(name).is_some())
    };
    names.filter(can_return).cloned().collect()
}

fn warn_of_updates_at_site(transaction: &mut Transaction<'_, '_>, specs: &[ServiceSpec]) {
    let wants_updates =
        |spec: &ServiceSpec| spec.labels.contains_key(skep_model::labels::UPDATE_LABEL);
    if specs.iter().any(wants_updates) && transaction.state().record_version::<site::Site>("") > 0 {
        transaction.warn(
            "x-skep-update has no effect at a site, which takes only what its channel releases"
                .to_owned(),
        );
    }
}

/// Checks that each service is named once and belongs to the stack.
fn service_names(deploy: &StackDeploy) -> Result<BTreeSet<String>, ApiError> {
    let stack = &deploy.stack;
    let mut names = BTreeSet::new();
    for ServiceSpec { name, labels, .. } in &deploy.services {
        if name.is_empty() || !belongs_to(labels, stack) || !names.insert(name.clone()) {
            return Err(ApiError::invalid(format!(
                "service {name:?} must have a name of its own and the label {STACK_LABEL}={stack}"
            )));
        }
    }
    Ok(names)
}

/// Refuses both kinds of failover for volumes that would be one group. Each service alone is valid,
/// and must be, or no deploy could change the option of two of them.
fn check_failover(state: &State, specs: &[ServiceSpec]) -> Result<(), ApiError> {
    let with_failover = |wanted: &'static str| {
        specs.iter().flat_map(move |spec| {
            let mounts = crate::volumes::local_mounts(&spec.task_template);
            let mounts = mounts.filter(move |mount| {
                replication::written_failover(spec, Some(mount)).as_deref() == Some(wanted)
            });
            mounts.map(move |mount| (spec, &mount.source))
        })
    };
    let primary = |name: &str| Some(state.replicated_volume(name)?.primary);
    for (one, auto) in with_failover("auto") {
        for (other, manual) in with_failover("manual") {
            let are_apart = constraints(one) != constraints(other)
                || primary(auto)
                    .zip(primary(manual))
                    .is_some_and(|(here, there)| here != there);
            if !are_apart {
                return Err(ApiError::invalid(replication::failover_conflict(
                    auto, manual,
                )));
            }
        }
    }
    Ok(())
}

fn check_dependencies(state: &State, names: &BTreeSet<String>) -> Result<(), ApiError> {
    let mut services = names.iter().filter_map(|name| state.service_named(name));
    match services.find(|service| waits_for_itself(state, service)) {
        None => Ok(()),
        Some(service) => Err(ApiError::invalid(format!(
            "service {} is in a dependency cycle, and would never start: remove one of the dependencies",
            service.spec.name
        ))),
    }
}

pub(super) fn constraints(spec: &ServiceSpec) -> &[String] {
    let placement = spec.task_template.placement.as_ref();
    placement.map_or(&[], |placement| &placement.constraints)
}

fn apply(transaction: &mut Transaction<'_, '_>, mut deploy: StackDeploy) -> Result<(), ApiError> {
    let stack = deploy.stack.as_str();
    let options = &deploy.options;
    for name in &transaction.other_services(stack, &deploy.services) - &options.kept {
        if options.prune {
            transaction.remove_service(name)?
        } else {
            transaction.warn(format!(
                "service {name} is no longer in the stack's file and keeps running: --prune removes it"
            ))
        }
    }
    let is_project = deploy.services.iter().any(|spec| is_compose(&spec.labels));
    for spec in deploy.networks {
        transaction.add_network(stack, is_project, spec)?;
    }
    for (kind, spec) in deploy.files {
        files::put(transaction, (stack, options.rotate), kind, spec)?;
    }
    externals::check_networks(transaction.state(), &deploy.services)?;
    addresses::skip_taken(transaction, &mut deploy.services);
    addresses::reserve(transaction, &deploy.services);
    transaction.release_ports(&deploy.services);
    for mut spec in deploy.services {
        files::resolve(transaction.state(), &mut spec);
        let login = deploy.logins.remove(&spec.name);
        let changes = transaction.service_changes(stack, spec, login)?;
        transaction.apply(changes);
    }
    Ok(())
}

/// Records the running stack as a revision, if it works and differs from the current revision.
/// Docker's client, an older leader, `service update` or the rollback of a part has then made it.
pub(super) fn adopt(
    history: &mut History<'_>,
    evidence: Evidence<'_>,
    found: &StackContent,
    wall: WallTime,
) {
    if !history.differs_from(found) {
        return;
    }
    let services = || evidence.state.revision_services(history.stack);
    // Where one service has rolled back by itself, the others still run the failed revision.
    let mut updates = services().flat_map(|service| &service.update_status);
    let is_half_failed = history.status() == Some(RevisionStatus::Failed)
        && updates.any(|update| update.state.is_rollback());
    // What the leader has kept for a step fits the data, so the next release must return to that.
    let is_kept = || {
        evidence
            .kept_services(history.stack, &history.record)
            .is_some()
    };
    if is_half_failed && !is_kept() {
        return;
    }
    let steps = evidence.steps_of(history.stack);
    let phases = services().map(|service| evidence.assess(service, &steps).progress.phase);
    let status = match phases.max() <= Some(ServicePhase::Working) {
        true => RevisionStatus::Deployed,
        // With no history, even a stack that partly works is better than no way back.
        false if history.current_content().is_none() => RevisionStatus::Interrupted,
        false => return,
    };
    history.advance(found.clone(), FOUND_SOURCE, wall);
    history.set_status(status, "");
}

/// Returns the services of `after` that change, or are not known to work. Trouble in any other is
/// not the rollout's doing.
pub(super) fn unproven_services(
    history: &History<'_>,
    before: &StackContent,
    after: &StackContent,
) -> BTreeSet<String> {
    let good = history.record.last_good;
    let good = good.and_then(|number| history.contents.get(&number));
    let is_open = history.status() != Some(RevisionStatus::Deployed);
    let unproven = after.services.iter().filter(|&spec| {
        before.service(&spec.name) != Some(spec)
            || good.and_then(|good| good.service(&spec.name)) != Some(spec)
            || is_open && history.record.rollout.services.contains(&spec.name)
    });
    unproven.map(|spec| spec.name.clone()).collect()
}
