//! Finds the images that have a newer one, and the automatic updates that wait or have failed.

use super::*;
use crate::state::State;
use crate::updates::{Standing, Wait, Wanted, wanted};
use skep_model::stack::{RevisionStatus, StackHistory};
use skep_model::updates::{
    Preparation, ProjectUpdates, Protection, Update, UpdateStage, short_digest,
};

/// How long a wait may last that usually ends by itself, in ms. It covers a night without an uplink.
const PASSING_MS: u64 = 24 * 3_600_000;
/// How long a download may fail, in ms. Its cause may be a rate limit, but also a full card.
const FETCH_MS: u64 = 3_600_000;
/// How long the return of an update's data may take before the owner is told without its result, in ms.
const UNDO_MS: u64 = 600_000;

pub(super) fn find(view: View<'_>, wall: Option<WallTime>) -> Vec<Finding> {
    let time = wall.and_then(|wall| crate::nightly::time(view, wall));
    let images = wanted(view.state());
    let findings = images
        .iter()
        .filter_map(|image| of_image(view, image, time));
    findings.collect()
}

fn of_image(view: View<'_>, image: &Wanted<'_>, time: Option<i64>) -> Option<Finding> {
    let Wanted { project, name, .. } = image;
    let id = format!("{project}/{name}");
    let object = Object::new(ObjectType::Image, &id, name);
    let stalled = |reason: &str, remedy: &str| {
        let summary = format!("{name} of {project} is not kept up to date, because {reason}");
        object.warning(Kind::UpdateStalled, summary, remedy.to_owned())
    };
    let standing = image.standing(view, time);
    if standing == Standing::Outdated {
        let digest = short_digest(&image.newer()?.latest);
        return Some(object.warning(
            Kind::ImageOutdated,
            format!("{name} of {project} has a newer image ({digest})"),
            "to take it, run `skep compose pull` and `skep compose up -d` in the project".into(),
        ));
    }
    if let Standing::Waiting(Wait::Protection(unprotected)) = &standing {
        return Some(stalled(&unprotected.reason, &unprotected.remedy));
    }
    if let Some(failure) = image.failure(&standing) {
        let (remedy, delay_ms) = match failure.stage {
            Preparation::Check if failure.is_passing => (
                "check the leader's way to the registry, and its clock",
                PASSING_MS,
            ),
            Preparation::Check => (
                "check the image's name, or run `skep login` and `skep compose up -d` again",
                0,
            ),
            Preparation::Fetch => ("mend that, and the fleet tries again", FETCH_MS),
            Preparation::Deploy => ("mend that, and the fleet tries again", 0),
        };
        return Some(stalled(&failure.describe(), remedy).after(delay_ms));
    }
    match standing {
        Standing::Waiting(wait @ (Wait::Clock | Wait::Other(_))) => {
            let finding = stalled(&wait.reason(), "the update begins by itself after that");
            Some(finding.after(PASSING_MS))
        }
        _ => None,
    }
}

/// Returns the finding of a project whose latest release is an update that has failed.
pub(super) fn failure(state: &State, project: &str, history: &StackHistory) -> Option<Finding> {
    let update = state.current_update(project)?;
    let has_failed = history.current()?.status == RevisionStatus::Failed;
    let is_open = history.rollout.is_automatic || has_failed;
    if !is_open && update.stage != UpdateStage::Undoing {
        return None;
    }
    // A site's release that has come to an end has the finding of any release.
    if update.images.is_empty()
        && !matches!(update.stage, UpdateStage::Undoing | UpdateStage::Stuck)
    {
        return None;
    }
    let ways_back = state.ways_back(project);
    let way_back = update.way_back(ways_back);
    let command = way_back.as_deref().unwrap_or_default();
    let accept = format!("`{}` ends this warning", ways_back.rollback(update.from));
    let is_rolled_back = history.rollout.revision != update.to;
    let (outcome, remedy) = match update.stage {
        UpdateStage::Deploying | UpdateStage::Deployed => return None,
        UpdateStage::Undoing => (
            "the fleet has yet to take it back with its data".to_owned(),
            format!("if that does not end, run `{command}`"),
        ),
        UpdateStage::Stuck => (
            format!("its data could not be taken back ({})", update.undo_error),
            format!("mend that, and run `{command}`"),
        ),
        UpdateStage::Undone
            if state
                .record::<ProjectUpdates>(project)
                .is_some_and(|record| record.needs_network) =>
        {
            (
                "was taken back with its data, but the old image fails without a network too"
                    .to_owned(),
                format!(
                    "the fleet tries again within an hour, with the network, and then never returns the data by itself. {accept}"
                ),
            )
        }
        UpdateStage::Undone => (
            "was taken back with its data".to_owned(),
            format!(
                "that image is not tried again. `skep compose history -p {project}` lists the \
                 displaced data, which stays until you remove it. {accept}"
            ),
        ),
        UpdateStage::Withdrawn => (
            "was withdrawn before it started, for lack of a restore point".to_owned(),
            format!("mend that, and the fleet tries again within an hour. {accept}"),
        ),
        UpdateStage::RolledBack if update.protection == Protection::NoData && is_rolled_back => (
            "was rolled back".to_owned(),
            format!("that image is not tried again. {accept}"),
        ),
        UpdateStage::RolledBack if is_rolled_back => (
            "was rolled back without its data, because users may have written since".to_owned(),
            format!(
                "that image is not tried again. If it has spoilt the data, run `{command}`, which \
                 loses the later writes. Otherwise {accept}"
            ),
        ),
        UpdateStage::RolledBack => {
            let command = way_back.unwrap_or_else(|| ways_back.rollback(update.from));
            (
                "its new image stays, because it may have changed the data".to_owned(),
                format!(
                    "deploy a correction, or return with `{command}`, which loses the later writes"
                ),
            )
        }
    };
    // Each update that fails is an alert of its own.
    let names = update.image_names();
    let id = format!("{project}/{names}");
    let summary = format!(
        "the update of {project} to {names} has failed, and {outcome}: {}",
        update.failure
    );
    let finding = Object::new(ObjectType::Image, &id, &names)
        .critical(Kind::UpdateFailed, summary, remedy)
        .critical_if(!is_rolled_back);
    Some(if update.stage == UpdateStage::Undoing {
        finding.after(UNDO_MS)
    } else {
        finding
    })
}

/// Returns the update that the service's project runs, if that has changed the service or one that it needs.
pub(super) fn of_service(state: &State, service: &Service) -> Option<Update> {
    let project = service.spec.labels.get(STACK_LABEL)?;
    let update = state.current_update(project)?;
    let history: StackHistory = state.record(project)?;
    // The return of the data stops all services of the project.
    let is_concerned = update.stage == UpdateStage::Undoing
        || history.rollout.services.contains(&service.spec.name);
    is_concerned.then_some(update)
}
