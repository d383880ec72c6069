//! Groups the tasks of a service's current spec by their slots.

use super::slot_history::SlotHistory;
use super::*;

/// A slot that is wanted.
pub(crate) struct WantedSlot<'a> {
    /// Its current task.
    pub(crate) task: &'a Assignment,
    pub(crate) history: SlotHistory<'a>,
    /// One of its tasks has started.
    pub(crate) has_started: bool,
}

/// Returns the slots that have a task of the current spec. A live task does not count if its node
/// `is_down`, unless it has ended for good.
pub(crate) fn wanted_slots<'a>(
    state: &'a State,
    observed: &'a BTreeMap<AssignmentId, Observed>,
    service: &'a Service,
    is_down: impl Fn(&NodeId) -> bool,
) -> Vec<WantedSlot<'a>> {
    // What ended before the latest update belongs to an earlier try of the same spec.
    let since = service.update_status.as_ref();
    let since = since.map_or(0, |status| status.born);
    let mut comparer = RevisionComparer::default();
    let mut by_slot = BTreeMap::<_, Vec<&Assignment>>::new();
    for task in state.assignments_of(&service.id) {
        let node = task.node.as_ref();
        let has_ended = observed.get(&task.id).is_some_and(|task| task.is_exhausted);
        let is_lost = task.is_live() && !has_ended && node.is_some_and(&is_down);
        if (task.desired <= TaskState::Complete || task.born >= since)
            && !is_lost
            && comparer.is_up_to_date(state, service, task.revision, node)
        {
            let key = (task.slot, node.filter(|_| task.slot == 0));
            by_slot.entry(key).or_default().push(task);
        }
    }
    let slots = by_slot.into_values().filter_map(|mut tasks| {
        tasks.sort_by_key(|task| task.born);
        let has_started = tasks
            .iter()
            .filter_map(|task| observed.get(&task.id))
            .flat_map(|task| &task.attempts)
            .any(Attempt::may_have_run);
        let index = tasks
            .iter()
            .rposition(|task| task.desired <= TaskState::Complete)?;
        let task = tasks.remove(index);
        let earlier = tasks.iter().filter_map(|task| observed.get(&task.id));
        Some(WantedSlot {
            task,
            history: SlotHistory::new(&service.spec, earlier, observed.get(&task.id)),
            has_started,
        })
    });
    slots.collect()
}
