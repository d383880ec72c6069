//! Stores a restore, holds its services' tasks back, and rolls back or deploys those services.
//!
//! Invariant: no task that a restore concerns starts between its first exchange and its end. If the files or
//! the services are then not all as it wants them, those services are stopped in the entry that ends it.

use super::*;
use crate::request::{RequestReply, restored_settings};
use crate::volumes::hold::Hold;
use skep_model::data_restore::{
    DataRestore, Handover, RestoreOrder, RestorePlan, RestoreStage, RestoreStep, SavedSettings,
    StepAnswer,
};
use skep_model::nightly::NightlyBackup;
use skep_model::replication::{LocalPoint, PointOrder, ReleaseStep, session_name};

/// How long an ended restore keeps its record from the next one, so that its client learns the outcome.
const OUTCOME_SECONDS: u64 = 3;

pub(crate) fn evaluate(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    order: RestoreOrder,
) -> Result<Accepted, ApiError> {
    let stored: Option<DataRestore> = context.state.record("");
    let stored_version = context.state.record_version::<DataRestore>("");
    let mut changes = Vec::new();
    match (order, stored) {
        (RestoreOrder::Begin(handover), Some(stored)) if stored.id == handover.id => {}
        (RestoreOrder::Begin(handover), _) => {
            let Handover {
                id,
                parts,
                keeps_data,
                keeps_files,
                plan,
                settings,
            } = *handover;
            let restore = DataRestore {
                id,
                parts,
                keeps_files,
                ..DataRestore::default()
            };
            let backup = settings.map(|settings| OfBackup {
                plan,
                settings,
                keeps_data,
            });
            changes = begin(context, evidence, restore, backup)?;
        }
        (
            RestoreOrder::Advance {
                version,
                answer,
                waited_ms,
            },
            Some(restore),
        ) if version == stored_version && restore.is_open() => {
            changes = advance(context, evidence, restore, answer, waited_ms)?;
        }
        (RestoreOrder::Forget(id), Some(stored)) if stored.id == id && !stored.is_open() => {
            changes.extend(context.state.remove_record::<DataRestore>(""));
        }
        (RestoreOrder::Advance { .. } | RestoreOrder::Forget(_), _) => {}
    }
    let reply = RequestReply::Done;
    Ok(Accepted { changes, reply })
}

/// What the restore of a backup brings beside its data.
pub(crate) struct OfBackup {
    plan: RestorePlan,
    settings: SavedSettings,
    keeps_data: bool,
}

/// Returns the changes that begin a restore.
pub(crate) fn begin(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    mut restore: DataRestore,
    backup: Option<OfBackup>,
) -> Result<Vec<Change>, ApiError> {
    let mut transaction = Transaction::new(context);
    if let Some(mut earlier) = transaction.state().record::<DataRestore>("") {
        let age = transaction
            .wall()
            .seconds()
            .abs_diff(earlier.ended_at.seconds());
        if earlier.excludes_others() || !earlier.is_open() && age < OUTCOME_SECONDS {
            return Err(ApiError::busy("another restore is under way"));
        }
        if earlier.is_open() {
            earlier.stage = RestoreStage::Broken;
            end(&mut transaction, &mut earlier)?;
        }
    }
    let mut hold = hold_of(&restore);
    if let Some(OfBackup {
        plan,
        settings,
        keeps_data,
    }) = backup
    {
        // The alerts come first, so that they reach the owner if this restore gets stuck.
        restore.notes = return_settings(&mut transaction, &settings)?;
        restore.stacks = plan.stacks.keys().cloned().collect();
        // A container that runs may still have the files that a disk has hidden since.
        if keeps_data || !restore.parts.is_empty() {
            hold.stacks.clone_from(&restore.stacks);
            hold.services = plan.services.iter().map(|spec| spec.name.clone()).collect();
        }
        let held = specs(transaction.state()).into_iter();
        let held = held.filter(|spec| hold.covers(spec) && !spec.is_stopped());
        record_stops(
            &mut transaction,
            evidence,
            &held.map(|spec| spec.name).collect(),
        )?;
        transaction.put_record("", &plan)?;
    }
    if restore.stage == RestoreStage::Stopping {
        transaction.put_record(&session_name(restore.id), &hold)?;
    }
    transaction.put_record("", &restore)?;
    let (changes, _) = transaction.finish();
    Ok(changes)
}

fn hold_of(restore: &DataRestore) -> Hold {
    let returning = restore.rollback.iter().map(|step| step.stack.clone());
    let of_night = restore.night.iter().flat_map(|night| night.places.values());
    Hold {
        stacks: returning.collect(),
        volumes: restore
            .parts
            .iter()
            .flat_map(|part| part.volumes.clone())
            .chain(of_night.flatten().cloned())
            .collect(),
        point: restore.point.as_ref().map(|point| point.name.clone()),
        ..Hold::default()
    }
}

/// Records an operation for each stack of which the restore has `stopped` services.
fn record_stops(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stopped: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let mut by_stack: BTreeMap<&String, BTreeSet<String>> = BTreeMap::new();
    for name in stopped {
        let service = evidence.state.service_named(name);
        if let Some(stack) = service.and_then(|service| service.spec.labels.get(STACK_LABEL)) {
            by_stack.entry(stack).or_default().insert(name.clone());
        }
    }
    for (stack, changed) in by_stack {
        let operation = project::Operation {
            verb: project::Verb::Restore,
            changed,
            ..project::Operation::default()
        };
        operations::interrupt_rollout(transaction, evidence, stack, &operation)?;
        operations::record(transaction, stack, operation, BTreeSet::new())?;
    }
    Ok(())
}

fn return_settings(
    transaction: &mut Transaction<'_, '_>,
    settings: &SavedSettings,
) -> Result<Vec<Notice>, ApiError> {
    let merged = restored_settings::merge(transaction.state(), settings)?;
    if let Some(update) = merged.update {
        transaction.request("the backup's settings", update)?;
    }
    transaction.apply(merged.changes);
    Ok(merged.notes)
}

/// Returns the changes that store a restore after a step, with what the next stage needs.
fn advance(
    context: &mut Context<'_>,
    evidence: Evidence<'_>,
    mut restore: DataRestore,
    answer: StepAnswer,
    waited_ms: u64,
) -> Result<Vec<Change>, ApiError> {
    let before = restore.clone();
    restore.advance(answer, waited_ms);
    let mut transaction = Transaction::new(context);
    let mut deployed = match before.step() {
        Some(RestoreStep::Deploy(stack)) if !restore.stacks.contains(stack) => Some(stack),
        _ => None,
    };
    if let Some(step) = before
        .rollback
        .as_ref()
        .filter(|_| restore.stage == RestoreStage::Done)
    {
        deployed = Some(&step.stack);
        match roll_back(&mut transaction, evidence, step) {
            Ok(report) => drop(restore.reports.insert(step.stack.clone(), report)),
            // The leader has checked the rollback, so something that it needs has been removed since.
            Err(error) => {
                restore
                    .failures
                    .push(format!("stack {}: {error}", step.stack));
                transaction = Transaction::new(context);
            }
        }
    }
    if let Some(stack) = deployed {
        match restore.reports.get_mut(stack) {
            Some(report) => await_staying_services(transaction.state(), stack, report),
            // The services that should have been replaced must not start on the restored data.
            None => stop(&mut transaction, &mut restore, |spec| {
                belongs_to(&spec.labels, stack)
            }),
        }
    }
    if restore.stage != before.stage {
        enter_stage(&mut transaction, &mut restore)?;
    }
    transaction.put_record("", &restore)?;
    let (changes, _) = transaction.finish();
    Ok(changes)
}

fn roll_back(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    step: &ReleaseStep,
) -> Result<StackReport, ApiError> {
    rollback::requested(transaction, evidence, &step.stack, Some(step.to))?;
    let cause = update::Cause::RollbackWithData;
    update::follow_rollout(transaction, evidence.state, &step.stack, cause)?;
    Ok(transaction.report.clone())
}

/// Has the client wait also for the services whose specs stay, because their tasks start again too.
fn await_staying_services(state: &State, stack: &str, report: &mut StackReport) {
    let services = state.revision_services(stack);
    let started = services.filter(|service| !service.spec.is_stopped());
    if let Some(receipt) = &mut report.receipt {
        receipt
            .services
            .extend(started.map(|service| service.spec.name.clone()));
    }
}

fn enter_stage(
    transaction: &mut Transaction<'_, '_>,
    restore: &mut DataRestore,
) -> Result<(), ApiError> {
    if !restore.is_open() {
        return end(transaction, restore);
    }
    let key = session_name(restore.id);
    let hold = transaction
        .state()
        .record(&key)
        .unwrap_or_else(|| hold_of(restore));
    transaction.put_record(&key, &hold)?;
    match restore.stage {
        RestoreStage::Saving => {
            let order = order_of_present(transaction.state(), restore);
            if transaction.put_record(&key, &order).is_err() {
                restore.end_saving(false, None);
            }
        }
        RestoreStage::Deploying => {
            let questions: Vec<Change> = ask_again_for_paths(transaction.state()).collect();
            transaction.apply(questions);
            // Their data is whole again, whatever an earlier restore has done to it.
            start(transaction, restore, |spec| hold.covers(spec));
        }
        _ => {}
    }
    Ok(())
}

/// Returns the order for a point of the files that a restore to points is about to replace.
fn order_of_present(state: &State, restore: &DataRestore) -> PointOrder {
    let names = restore.parts.iter().flat_map(|part| part.points.keys());
    let epochs =
        names.filter_map(|name| Some((name.clone(), state.replicated_volume(name)?.epoch)));
    PointOrder {
        id: restore.id,
        label: restore.point.clone().unwrap_or_default(),
        volumes: epochs.collect(),
        precedes_restore: true,
        takes_night: restore.night.is_some(),
        ..PointOrder::default()
    }
}

/// Lets the services of a restore that has ended run again, or stops them.
fn end(transaction: &mut Transaction<'_, '_>, restore: &mut DataRestore) -> Result<(), ApiError> {
    let key = session_name(restore.id);
    let plan: RestorePlan = transaction.state().record("").unwrap_or_default();
    let hold: Option<Hold> = transaction.state().record(&key);
    match restore.stage {
        RestoreStage::Undone => {
            let stopped = restore.stopped.clone();
            start(transaction, restore, |spec| stopped.contains(&spec.name));
        }
        RestoreStage::Broken => {
            stop(transaction, restore, |spec| {
                hold.as_ref().is_some_and(|hold| hold.covers(spec))
            });
        }
        _ => {
            for spec in &plan.services {
                let login = plan.logins.get(&spec.name);
                let login = login.map(|json| RegistryLogin(json.clone().into_bytes()));
                if let Err(error) = put_service(transaction, spec.clone(), login) {
                    restore.failures.push(error.message);
                    stop(transaction, restore, |own| own.name == spec.name);
                }
            }
        }
    }
    if restore.stage != RestoreStage::Undone {
        // The files of a local point have become the data itself.
        let state = transaction.state();
        let is_used = |point: &LocalPoint| {
            restore
                .parts
                .iter()
                .any(|part| part.session == session_name(point.id))
        };
        let used = state
            .records::<LocalPoint>()
            .filter(|(_, point)| is_used(point));
        let removals: Vec<Change> = used
            .filter_map(|(stack, _)| state.remove_record::<LocalPoint>(stack))
            .collect();
        transaction.apply(removals);
    }
    if restore.night.is_some()
        && restore.stage == RestoreStage::Done
        && let Some(record) = transaction
            .state()
            .record("")
            .filter(NightlyBackup::is_active)
    {
        // The newest backup has the state that was just rolled back, and a later restore would use it.
        let id = transaction.state().version() + 1;
        transaction.put_record("", &record.ask(id))?;
    }
    if let Some(mut hold) = hold {
        hold.has_ended = true;
        hold.has_exchanged = restore.stage == RestoreStage::Done;
        transaction.put_record(&key, &hold)?;
    }
    restore.ended_at = transaction.wall();
    transaction.apply(transaction.state().remove_record::<RestorePlan>(""));
    Ok(())
}

/// Stops the chosen services until the owner starts them, or another restore has succeeded.
fn stop(
    transaction: &mut Transaction<'_, '_>,
    restore: &mut DataRestore,
    is_chosen: impl Fn(&ServiceSpec) -> bool,
) {
    for mut spec in specs(transaction.state()) {
        if is_chosen(&spec) && !spec.is_stopped_for_restore() {
            spec.stop_for_restore();
            if spec.is_stopped_for_restore()
                && let Err(error) = put_service(transaction, spec, None)
            {
                restore.failures.push(error.message);
            }
        }
    }
}

/// Starts the chosen ones of the services that a restore has stopped.
fn start(
    transaction: &mut Transaction<'_, '_>,
    restore: &mut DataRestore,
    is_chosen: impl Fn(&ServiceSpec) -> bool,
) {
    for mut spec in specs(transaction.state()) {
        if is_chosen(&spec) && spec.is_stopped_for_restore() {
            spec.start_after_restore();
            let placement = &mut spec.task_template.placement;
            placement.take_if(|placement| *placement == Placement::default());
            if let Err(error) = put_service(transaction, spec, None) {
                restore.failures.push(error.message);
            }
        }
    }
}

/// Discards what the nodes have said of their paths. An answer from before the exchange would keep
/// a service from the directory that it has just got.
fn ask_again_for_paths(state: &State) -> impl Iterator<Item = Change> + '_ {
    let used = state
        .records::<HostPath>()
        .filter(|(_, record)| record.is_used);
    used.filter_map(|(path, mut record)| {
        record.round = state.version();
        state.put_record(path, &record).ok()?
    })
}

fn specs(state: &State) -> Vec<ServiceSpec> {
    let services = state.services();
    services.map(|service| service.spec.clone()).collect()
}

fn put_service(
    transaction: &mut Transaction<'_, '_>,
    spec: ServiceSpec,
    login: Option<RegistryLogin>,
) -> Result<(), ApiError> {
    let object = format!("service {}", spec.name);
    let mut request = match transaction.state().service_named(&spec.name) {
        Some(service) => Request::ServiceUpdate {
            service: service.id.to_string(),
            version: service.meta.version.index,
            spec: Box::new(spec),
            rollback: false,
        },
        None => Request::ServiceCreate(Box::new(spec)),
    };
    if let Some(login) = login {
        request = Request::WithLogin {
            login,
            request: Box::new(request),
        };
    }
    transaction.request(&object, request)
}
