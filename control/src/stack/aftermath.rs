//! Says what a failed revision has left: what runs in its place, and the way back for its data.

use super::*;
use crate::view::View;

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

/// Returns the advice on how to undo what a failed revision may have done to the data. A rollback
/// changes no data.
pub(super) fn data_remedy(view: View<'_>, stack: &str, history: &StackHistory) -> String {
    let rollout = &history.rollout;
    // A new stack has had no earlier data to change, and an owner's rollback is no migration.
    let is_way_back = rollout.rolled_back_from.is_some() && !rollout.is_automatic;
    let is_first = history.revisions.len() < 2;
    if !view.stack_has_data(stack) || is_first && !rollout.inherits_data || is_way_back {
        return String::new();
    }
    let ways_back = view.state.ways_back(stack);
    let has_points = has_restore_points(view, stack, rollout.revision);
    let remedy = if has_points && is_first && ways_back.is_project {
        format!(
            "run `skep compose -p {stack} stop`, and {}",
            ways_back.other_points("VOLUME")
        )
    } else if has_points && is_first {
        "`skep volume points VOLUME` lists the point from before it, and `skep volume restore VOLUME POINT` \
         returns to that"
            .to_owned()
    } else if has_points {
        let command = ways_back.rollback_with_data(None);
        format!("`{command}` returns to the data from before it")
    } else {
        format!(
            "only a backup undoes that, at the cost of all later writes: `skep backup restore --force FILE {stack}`"
        )
    };
    format!("\nThe failed revision may have changed the data. If it has, {remedy}.")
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
