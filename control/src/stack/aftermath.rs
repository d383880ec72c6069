//! Says what a failed revision has left: what runs in its place, and the way back for its data.

use super::*;
use crate::plan::fits_either_data;
use crate::state::dependencies::awaited_steps;
use crate::view::View;
use crate::volumes::points;

/// Says what runs instead of a revision that failed. Returns `None` while a rollback is under way.
pub(super) fn sequel(history: &StackHistory, failed: &StackRevision) -> Option<String> {
    let current = history.current()?;
    let number = current.number;
    // The leader may roll back further, if the first target fails too.
    let is_rollback = history.rollout.rolled_back_from == Some(failed.number)
        || history.rollout.is_automatic && number < failed.number;
    Some(match current.status {
        _ if number == failed.number => "This revision stays in place.".to_owned(),
        _ if !is_rollback => format!("Revision {number} has replaced it."),
        RevisionStatus::Deploying => return None,
        RevisionStatus::Deployed => {
            let skipped = history.revisions.iter().find(|revision| {
                revision.number + 1 == failed.number
                    && revision.status == RevisionStatus::Interrupted
            });
            let also = skipped.map(|revision| {
                format!(
                    " That also undoes revision {}, which had not yet proved itself.",
                    revision.number
                )
            });
            let also = also.unwrap_or_default();
            format!("The deploy was rolled back to revision {number}.{also}")
        }
        _ => format!(
            "The rollback to revision {number} did not succeed: {}",
            current.message
        ),
    })
}

/// Returns the note that the leader's rollback has left the data alone, and how to return that too.
pub(super) fn data_remedy(view: View<'_>, stack: &str, history: &StackHistory) -> String {
    let rollout = &history.rollout;
    if rollout.inherits_data && has_restore_points(view, stack, rollout.revision) {
        let remedy = view.state.ways_back(stack).other_points("VOLUME");
        return format!(" The data stays as it is: to return it, {remedy}.");
    }
    if !rollout.is_automatic || !view.stack_has_data(stack) {
        return String::new();
    }
    let command = points::way_back_with_data(view.state, stack, rollout.revision);
    format!(" The data stays as it is: `{command}` returns it too, and loses the later writes.")
}

/// Names the services of a new project that a failed release may leave at their new version.
pub(super) fn limits_of_rollback(state: &State, stack: &str) -> Option<Notice> {
    let may_stay = |service: &&Service| {
        let mut mounts = service.spec.task_template.container_spec.mounts.iter();
        (mounts.any(holds_data) || awaited_steps(state, service).next().is_some())
            && !runs_once(&service.spec.labels, &service.spec.task_template)
            && !fits_either_data(state, service)
    };
    let services = state.revision_services(stack).filter(may_stay);
    let names = short_list(
        services.map(|service| ComposeNames::service_in_files(&service.spec).to_owned()),
    );
    (!names.is_empty()).then(|| {
        Notice::note(format!(
            "A failed release that has changed the data will not roll back {names}, unless \
         deploy.update_config has failure_action: rollback."
        ))
    })
}

/// Returns true if the data can return to its state before the latest release that has failed.
pub fn has_restore_points(view: View<'_>, stack: &str, revision: u64) -> bool {
    let attempts = view.latest_attempts(stack, revision);
    !attempts.is_empty() && attempts.values().all(|attempt| attempt.missed.is_none())
}

/// Returns a sentence about each volume that has got no restore point before `revision`.
pub(super) fn missed_points(view: View<'_>, stack: &str, revision: u64) -> Vec<String> {
    let attempts = view.latest_attempts(stack, revision);
    let missed = attempts.iter().filter_map(|(volume, attempt)| {
        let reason = attempt.missed.as_ref().filter(|_| attempt.to == revision)?;
        Some(format!(
            "volume {volume} has no restore point from before revision {revision}: {reason}"
        ))
    });
    missed.collect()
}
