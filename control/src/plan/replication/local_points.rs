//! Ends the local points that no release needs any more, because each takes as much space as its data.

use super::*;
use skep_model::data_restore::DataRestore;
use skep_model::replication::LocalPoint;
use skep_model::stack::{RevisionStatus, StackHistory};

/// How long a point stays after that, in ms. The owner may notice only the next day what an update has spoilt.
const SPARE_MS: u64 = 24 * 3_600_000;

/// Returns true until the release has proved itself, or the owner has dealt with its failure.
fn is_needed(state: &State, stack: &str, point: &LocalPoint) -> bool {
    let history: StackHistory = state.record(stack).unwrap_or_default();
    let release = point.label.release.as_ref().map(|step| step.to);
    let rollout = &history.rollout;
    let is_open = history.current().is_some_and(|current| {
        Some(current.number) == release
            && (current.status != RevisionStatus::Deployed || current.is_unproven)
    });
    is_open || rollout.is_automatic && rollout.rolled_back_from == release
}

pub(super) fn expire(input: PlanInput<'_>, timers: &mut Timers) -> Vec<Change> {
    let state = input.state;
    let known = std::mem::take(&mut timers.spare_points);
    let mut removals = Vec::new();
    for (stack, point) in state.records::<LocalPoint>() {
        if is_needed(state, stack, &point) {
            continue;
        }
        let since = known.get(&point.id).copied().unwrap_or(input.now);
        timers.spare_points.insert(point.id, since);
        let is_restoring = || {
            state
                .record::<DataRestore>("")
                .is_some_and(|restore| restore.is_open())
        };
        if timers.has_passed(input.now, since.plus(SPARE_MS)) && !is_restoring() {
            removals.extend(state.remove_record::<LocalPoint>(stack));
        }
    }
    removals
}
