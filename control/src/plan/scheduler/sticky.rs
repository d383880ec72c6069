//! The *home* of a sticky slot: the node on which it last ran, with or without a volume.
//!
//! The slot's latest assignment records it. That is therefore kept after it ends, even if the
//! service is scaled down and up again.

use crate::plan::*;

/// Returns the latest assignment of each slot that satisfies `is_home`.
pub(crate) fn homes<'a>(
    input: PlanInput<'a>,
    service: &ServiceId,
) -> BTreeMap<u64, &'a Assignment> {
    let mut homes: BTreeMap<u64, &Assignment> = BTreeMap::new();
    let placed = input.state.assignments_of(service);
    for assignment in placed.filter(|task| task.slot != 0 && is_home(input, task)) {
        let home = homes.entry(assignment.slot).or_insert(assignment);
        if home.born < assignment.born {
            *home = assignment;
        }
    }
    homes
}

/// Returns true if the task may have left data on its node: the node still exists and the task may
/// have run.
pub(crate) fn is_home(input: PlanInput<'_>, assignment: &Assignment) -> bool {
    let node = assignment.node.as_ref();
    let has_run = input.observed(assignment).is_none_or(|observed| {
        // The node may have discarded the earliest attempts.
        let has_all_attempts = observed
            .attempts
            .first()
            .is_some_and(|attempt| attempt.number == 1);
        !has_all_attempts || observed.attempts.iter().any(Attempt::may_have_run)
    });
    node.is_some_and(|id| input.state.node(id).is_some()) && has_run
}
