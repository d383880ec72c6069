//! Deploys an automatic update, and records what becomes of it.
//!
//! Invariants:
//! - The release, the update's record and the meaning of its tags change in one log entry. So does
//!   each verdict, with the update's stage.
//! - The data goes back by itself only if the release has failed in isolation, so that no client has learnt
//!   of a write since its point. Its earlier images then return only together with that data.

use super::update_data::UpdateScope;
use super::*;
use crate::volumes::points;

use skep_model::project_files::ProjectFiles;
use skep_model::replication::ReleaseLog;
use skep_model::updates::*;

/// The digests of one image that a project remembers as tried.
const TRIED_MAX: usize = 8;
/// The attempts to return the data. The project stays isolated meanwhile.
const UNDO_TRIES_MAX: u32 = 5;
/// Maximum length of a stored error, in bytes.
const MESSAGE_BYTES_MAX: usize = 400;

pub(super) fn evaluate(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
    request: UpdateRequest,
) -> Result<(), ApiError> {
    let mut record: ProjectUpdates = evidence.state.record(stack).unwrap_or_default();
    match request {
        UpdateRequest::Sighted { image, sighting } => {
            let watched = record.images.entry(image).or_default();
            let is_same = watched.sighting.as_ref() == Some(&sighting);
            // The later stages have failed with another digest.
            let failures = &mut watched.failures;
            failures.retain(|failure| is_same && failure.stage != Preparation::Check);
            watched.sighting = Some(sighting);
        }
        UpdateRequest::Fetched { image } => {
            let failures = &mut record.images.entry(image).or_default().failures;
            failures.retain(|failure| failure.stage != Preparation::Fetch);
        }
        UpdateRequest::Failed {
            images,
            mut failure,
        } => {
            failure.message = shortened(&failure.message);
            for image in images {
                let failures = &mut record.images.entry(image).or_default().failures;
                match failures.iter_mut().find(|own| own.stage == failure.stage) {
                    Some(earlier) => earlier.clone_from(&failure),
                    None => failures.push(failure.clone()),
                }
            }
        }
        UpdateRequest::Deploy { images } => {
            begin(transaction, evidence, stack, &mut record, &images)?;
        }
        UpdateRequest::UndoFailed { since, message } => {
            let is_meant = |update: &&mut Update| {
                update.since == since && update.stage == UpdateStage::Undoing
            };
            if let Some(update) = record.latest.as_mut().filter(is_meant) {
                update.undo_failures += 1;
                update.undo_error = shortened(&message);
                if update.undo_failures >= UNDO_TRIES_MAX {
                    update.stage = UpdateStage::Stuck;
                }
            }
        }
    }
    store(transaction, stack, record)
}

/// Returns the project in which the request begins an update that relies on a restore point.
pub(crate) fn update_with_point(state: &State, request: &StackRequest) -> Option<String> {
    let StackRequest::Update {
        stack,
        request: UpdateRequest::Deploy { images },
    } = request
    else {
        return None;
    };
    let safeguard = UpdateScope::of(state, stack, images).safeguard(state);
    safeguard
        .is_ok_and(|data| !data.replicated.is_empty())
        .then(|| stack.clone())
}

fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}

/// Stores a project's record, without the images that it no longer has.
fn store(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    mut record: ProjectUpdates,
) -> Result<(), ApiError> {
    let state = transaction.state();
    record.images.retain(|name, _| {
        let mut services = state.revision_services(stack);
        services.any(|service| matches!(name_and_digest(&service.spec), (own, _) if own == name))
    });
    if state.put_record(stack, &record).is_err() {
        // When the quota is used up, the projects that have been removed make room.
        let names = state.record_ids::<ProjectUpdates>(String::new());
        let removals: Vec<Change> = names
            .filter(|name| state.stack_services(name).next().is_none())
            .filter_map(|name| state.remove_record::<ProjectUpdates>(name))
            .collect();
        transaction.apply(removals);
    }
    transaction.put_record(stack, &record)
}

fn begin(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
    record: &mut ProjectUpdates,
    images: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let state = evidence.state;
    let scope = UpdateScope::of(state, stack, images);
    if let Some(reason) = evidence.update_obstacle(stack, &scope) {
        return Err(ApiError::conflict(reason));
    }
    let data = scope
        .safeguard(state)
        .map_err(|unprotected| ApiError::conflict(unprotected.reason))?;
    if !data.is_empty() {
        record.isolation = isolation::arrange(state, stack, &scope.changed, &data, state.version());
    }
    let mut update = Update::default();
    let mut deploy = StackDeploy {
        stack: stack.to_owned(),
        ..StackDeploy::default()
    };
    for Service { spec, .. } in state.revision_services(stack) {
        if !scope.changed.contains(&spec.name) {
            deploy.options.kept.insert(spec.name.clone());
            continue;
        }
        let (name, running) = name_and_digest(spec);
        let watched = record.images.entry(name.to_owned()).or_default();
        if !update.images.contains_key(name) {
            let image = take_sighting(state, watched, running).ok_or_else(|| {
                ApiError::conflict(format!("a deploy has changed {name} meanwhile"))
            })?;
            update.images.insert(name.to_owned(), image);
        }
        let mut spec = spec.clone();
        spec.task_template.container_spec.image = format!("{name}@{}", update.images[name].digest);
        deploy.services.push(spec);
    }
    let names: Vec<&str> = update.images.keys().map(String::as_str).collect();
    deploy.options.source = format!("update of {}", names.join(", "));
    deploy.options.rollback_on_failure = true;
    deploy.options.keeps_steps = true;
    deploy::run(transaction, evidence, deploy)?;

    let mut history: StackHistory = transaction.state().record(stack).unwrap_or_default();
    // The services that wait for the end of an isolation cannot show whether the update works.
    let runs = |name: &String| {
        record
            .isolation
            .as_ref()
            .is_none_or(|isolation| isolation.services.contains(name))
    };
    history
        .rollout
        .services
        .extend(scope.with_dependants.into_iter().filter(runs));
    update.to = history.rollout.revision;
    update.since = history.rollout.since;
    update.from = history
        .current()
        .and_then(|revision| revision.previous)
        .ok_or_else(|| ApiError::conflict("the project has no revision to return to"))?;
    // An earlier revision with these very images must be watched as a new one is.
    for revision in &mut history.revisions {
        revision.is_unproven |= revision.number == update.to;
    }
    transaction.put_record(stack, &history)?;
    keep_project_files(transaction, stack, &update)?;
    move_tags(transaction, &update)?;
    record.latest = Some(update);
    protection::order_point(transaction, stack, record, data)
}

/// Marks the newer image as tried, and returns it. Returns `None` if there is none to try.
fn take_sighting(state: &State, watched: &mut WatchedImage, running: &str) -> Option<NewImage> {
    let sighting = watched.newer_than(running)?.clone();
    if watched.tried.contains(&sighting.latest) {
        return None;
    }
    // The running image has worked, so its publisher may return the tag to it.
    watched.tried.retain(|digest| digest != running);
    watched.tried.push(sighting.latest.clone());
    let excess = watched.tried.len().saturating_sub(TRIED_MAX);
    watched.tried.drain(..excess);
    watched.failures.clear();
    Some(NewImage {
        earlier_load: state.record(&sighting.tag),
        digest: sighting.latest,
        tag: sighting.tag,
    })
}

/// The update's revision comes from the same Compose files as the one before it.
fn keep_project_files(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    update: &Update,
) -> Result<(), ApiError> {
    let Some(mut latest) = transaction.state().record::<ProjectFiles>(stack) else {
        return Ok(());
    };
    let mut earlier = latest.earlier.iter_mut();
    let revisions = match earlier.find(|files| files.revisions.contains(&update.from)) {
        Some(files) => &mut files.revisions,
        None => &mut latest.revisions,
    };
    let history: StackHistory = transaction.state().record(stack).unwrap_or_default();
    revisions.retain(|number| history.revision(*number).is_some());
    revisions.insert(update.to);
    transaction.put_record(stack, &latest)
}

/// Makes the tags mean the new images, so that no later deploy or one-off gets the earlier ones.
fn move_tags(transaction: &mut Transaction<'_, '_>, update: &Update) -> Result<(), ApiError> {
    for image in update.images.values() {
        let mut load = ImageTag::new(image.digest.clone(), transaction.leader().clone());
        load.is_update = true;
        transaction.operate(Request::TagImage(image.tag.clone(), load))?;
    }
    Ok(())
}

/// Returns true if a failure of the update's release gets no ordinary rollback, because its data goes
/// back too.
pub(super) fn awaits_data(state: &State, stack: &str, update: &Update) -> bool {
    update.is_under_way()
        && state.isolation(stack).is_some()
        && points::lacking_point(state, stack).is_none()
}

/// Follows the changes with which the leader has recorded a verdict on the update or its rollback.
pub(super) fn follow_verdict(
    transaction: &mut Transaction<'_, '_>,
    evidence: Evidence<'_>,
    stack: &str,
    mut update: Update,
) -> Result<(), ApiError> {
    use UpdateStage::*;
    let state = evidence.state;
    let history: StackHistory = transaction.state().record(stack).unwrap_or_default();
    let mut record: ProjectUpdates = state.record(stack).unwrap_or_default();
    let Some(revision) = history.revision(update.to) else {
        return Ok(());
    };
    name_point(state, &mut update);
    match (update.stage, revision.status) {
        // The services of a restore are stopped, which looks as if they had recovered.
        (Undoing, _) if state.is_changing_data(stack) => return Ok(()),
        (Undone, _)
            if record.isolation.is_some()
                && history
                    .current()
                    .is_some_and(|old| old.status == RevisionStatus::Failed) =>
        {
            record.needs_network = true;
            forget_attempts(&mut record, &update, update.images.keys());
            judge_again(transaction, stack)?;
        }
        // It fails with the network too, so the isolation was not the cause.
        (Undone, _)
            if history
                .current()
                .is_some_and(|old| old.status == RevisionStatus::Failed) =>
        {
            record.needs_network = false
        }
        (_, RevisionStatus::Deployed) if history.rollout.revision == update.to => {
            update.stage = Deployed;
            // The dependants that an isolation has held back count for the probation.
            let images = update.images.keys().cloned().collect();
            let mut history = history.clone();
            history
                .rollout
                .services
                .extend(UpdateScope::of(state, stack, &images).with_dependants);
            transaction.put_record(stack, &history)?;
        }
        (Deploying, RevisionStatus::Interrupted) => {
            record.latest = None;
            return store(transaction, stack, record);
        }
        (Deploying | Deployed, RevisionStatus::Failed) => {
            let missed = points::missed_point(state, stack);
            update.failure = shortened(missed.as_ref().unwrap_or(&revision.message));
            let to_retry: BTreeSet<String> = if missed.is_some() {
                update.images.keys().cloned().collect()
            } else {
                blameless_images(evidence, stack, &update)
            };
            forget_attempts(&mut record, &update, &to_retry);
            if awaits_data(state, stack, &update) {
                update.stage = Undoing;
            } else {
                update.stage = if missed.is_some() {
                    Withdrawn
                } else {
                    RolledBack
                };
                update.since = history.rollout.since;
                return_tags(transaction, stack, &update)?;
            }
        }
        _ => return Ok(()),
    }
    record.latest = Some(update);
    store(transaction, stack, record)
}

/// Lets the fleet try these images of an update again.
fn forget_attempts<'a>(
    record: &mut ProjectUpdates,
    update: &Update,
    images: impl IntoIterator<Item = &'a String>,
) {
    for name in images {
        let tried = &mut record.images.entry(name.clone()).or_default().tried;
        tried.retain(|digest| *digest != update.images[name].digest);
    }
}

/// Gives the old images, which have failed in isolation, a new verdict without it.
fn judge_again(transaction: &mut Transaction<'_, '_>, stack: &str) -> Result<(), ApiError> {
    let state = transaction.state();
    let mut history = super::history::History::read(state, stack);
    history.set_status(RevisionStatus::Deploying, "");
    let resumed = state.revision_services(stack).filter_map(|service| {
        let status = service.resumed_update()?;
        Some(Change::SetUpdateStatus {
            service: service.id.clone(),
            status,
        })
    });
    let resumed: Vec<Change> = resumed.collect();
    transaction.apply(resumed);
    transaction.put_record(stack, &history.record)
}

fn name_point(state: &State, update: &mut Update) {
    if let Protection::Point { name, volumes } = &mut update.protection
        && name.is_empty()
    {
        let log = volumes.first().and_then(|volume| state.record(volume));
        let log: ReleaseLog = log.unwrap_or_default();
        *name = log
            .attempt_at(update.to)
            .map(|attempt| attempt.point.clone())
            .unwrap_or_default();
    }
}

/// Returns the images of a failed update whose own services work, if those of another image do not.
fn blameless_images(evidence: Evidence<'_>, stack: &str, update: &Update) -> BTreeSet<String> {
    let steps = evidence.steps_of(stack);
    let mut blameless: BTreeSet<String> = update.images.keys().cloned().collect();
    for service in evidence.state.revision_services(stack) {
        if evidence.assess(service, &steps).progress.phase >= ServicePhase::Restarting {
            let (name, _) = name_and_digest(&service.spec);
            blameless.remove(name);
        }
    }
    if blameless.len() == update.images.len() {
        blameless.clear();
    }
    blameless
}

/// Gives the tags of the images that the project no longer runs their earlier meaning.
fn return_tags(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    update: &Update,
) -> Result<(), ApiError> {
    for image in update.images.values() {
        let state = transaction.state();
        let is_running = state.revision_services(stack).any(
            |service| matches!(name_and_digest(&service.spec), (_, own) if own == image.digest),
        );
        let load: ImageTag = state.record(&image.tag).unwrap_or_default();
        // A load since the update is the owner's later word.
        if is_running || !load.is_update || load.digest != image.digest {
            continue;
        }
        match &image.earlier_load {
            Some(earlier) => transaction.put_record(&image.tag, earlier)?,
            None => transaction.apply(state.remove_record::<ImageTag>(&image.tag)),
        }
    }
    Ok(())
}

/// What has given a project a new rollout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Deploy,
    Rollback,
    RollbackWithData,
}

/// Follows a deploy or a rollback of the project. `before` is the state without it.
pub(super) fn follow_rollout(
    transaction: &mut Transaction<'_, '_>,
    before: &State,
    stack: &str,
    cause: Cause,
) -> Result<(), ApiError> {
    let Some(mut update) = before.current_update(stack) else {
        return Ok(());
    };
    let mut history: StackHistory = transaction.state().record(stack).unwrap_or_default();
    if history.rollout.since == update.since {
        return Ok(());
    }
    name_point(before, &mut update);
    match (cause, update.stage) {
        // A deploy that changes no service leaves the update as it is.
        (Cause::Deploy, _) if history.rollout.revision == update.to => {}
        (Cause::RollbackWithData, UpdateStage::Undoing) => {
            // The failure stays a condition until the owner deploys or accepts it, as any other does.
            history.rollout.is_automatic = true;
            history.rollout.rolled_back_from = Some(update.to);
            transaction.put_record(stack, &history)?;
            update.stage = UpdateStage::Undone;
            return_tags(transaction, stack, &update)?;
        }
        (
            Cause::Rollback | Cause::RollbackWithData,
            UpdateStage::RolledBack | UpdateStage::Stuck,
        ) => {
            return return_tags(transaction, stack, &update);
        }
        _ => {
            let way_back = update.way_back(before.ways_back(stack));
            if let Some(command) =
                way_back.filter(|_| update.is_under_way() && cause != Cause::RollbackWithData)
            {
                transaction.warn(format!(
                    "this ends the automatic update to {}, so the fleet will not take back what \
                     that has done to the data: `{command}` does",
                    update.image_names()
                ));
            }
            return Ok(());
        }
    }
    update.since = history.rollout.since;
    let mut record: ProjectUpdates = before.record(stack).unwrap_or_default();
    record.latest = Some(update);
    store(transaction, stack, record)
}

impl Evidence<'_> {
    /// Returns why an update of these services cannot begin now, apart from their data and their window.
    pub(crate) fn update_obstacle(self, stack: &str, scope: &UpdateScope) -> Option<String> {
        let state = self.state;
        let is_updating = |name: &&str| {
            state
                .current_update(name)
                .is_some_and(|update| update.is_under_way())
        };
        if let Some(other) = state
            .record_ids::<ProjectUpdates>(String::new())
            .find(is_updating)
        {
            return Some(format!("project {other} is being updated"));
        }
        if state.is_changing_data(stack) {
            return Some("a restore or a restore point is under way".to_owned());
        }
        let runs_command = |service: &Service| {
            let mut tasks = state.assignments_of(&service.id);
            is_one_off(&service.spec.labels) && tasks.any(|task| self.may_have_process(task))
        };
        // An isolation would stop that command halfway.
        if state.stack_services(stack).any(runs_command)
            && scope.safeguard(state).is_ok_and(|data| !data.is_empty())
        {
            return Some("a container of `compose run` is running".to_owned());
        }
        let history: StackHistory = state.record(stack).unwrap_or_default();
        if let Some(revision) = history.current()
            && matches!(
                revision.status,
                RevisionStatus::Deploying | RevisionStatus::Failed
            )
        {
            let verb = match revision.status {
                RevisionStatus::Failed => "has failed",
                _ => "is being deployed",
            };
            return Some(format!("revision {} of {stack} {verb}", revision.number));
        }
        let changed = scope.changed.iter();
        let mut changed = changed.filter_map(|name| state.service_named(name));
        // Nothing would show whether the new image works.
        if changed.all(|service| service.spec.is_stopped()) {
            return Some("its services are stopped".to_owned());
        }
        let steps = self.steps_of(stack);
        let mut concerned = scope.with_dependencies.union(&scope.with_dependants);
        concerned.find_map(|name| {
            let service = state.service_named(name)?;
            let is_changed = scope.changed.contains(name);
            if service.spec.is_stopped() {
                // The new image would be blamed for the lack of its database.
                let is_needed = !is_changed && scope.with_dependencies.contains(name);
                return is_needed.then(|| format!("service {name} is stopped"));
            }
            let progress = self.assess(service, &steps).progress;
            // The new image may be the cure for its own service, but would be blamed for any other.
            let may_be_cured = is_changed && progress.phase >= ServicePhase::Restarting;
            (progress.phase != ServicePhase::Converged && !may_be_cured)
                .then(|| format!("service {name} is not ready: {}", progress.reason))
        })
    }
}
