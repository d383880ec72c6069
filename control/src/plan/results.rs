//! Records how the containers of projects have ended for good. Only a task's node reports that, and a
//! new leader may never hear from this node. It would then run a completed step again.

use super::*;

pub(super) fn plan(pass: &mut PlanPass<'_>) {
    let state = pass.input.state;
    for id in state.record_ids::<Attempt>(String::new()) {
        let task = state.assignment(&id.into()).filter(|task| task.is_live());
        // A user may have started the container again.
        let is_outdated = task.is_none_or(|task| {
            let observed = pass.input.observed(task);
            observed.is_some_and(|observed| !observed.is_exhausted)
        });
        if is_outdated {
            pass.plan.changes.extend(state.remove_record::<Attempt>(id));
        }
    }
    let services = pass.scope.iter().filter_map(|id| state.service(id));
    for service in services.filter(|service| service.has_lasting_containers()) {
        for task in state.assignments_of(&service.id) {
            let observed = pass.input.observed(task);
            let ended = observed.filter(|observed| observed.is_exhausted && task.is_live());
            let Some(last) = ended.and_then(Observed::latest) else {
                continue;
            };
            let stored: Option<Attempt> = state.record(task.id.as_str());
            if stored.is_none_or(|stored| stored.number != last.number) {
                // With a full quota, a new leader takes the outcome for unknown, and repeats nothing.
                let change = state.put_record(task.id.as_str(), last);
                pass.plan.changes.extend(change.ok().flatten());
            }
        }
    }
}

/// Returns what a new leader knows of the tasks before their nodes report.
pub(crate) fn recorded(state: &State) -> impl Iterator<Item = (AssignmentId, Observed)> {
    state.records::<Attempt>().map(|(id, attempt)| {
        let mut observed = Observed {
            attempts: vec![attempt],
            is_exhausted: true,
            is_gone: false,
        };
        observed.forget_clock();
        (id.into(), observed)
    })
}
