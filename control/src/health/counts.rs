//! Counts the tasks and failures of each service. The other managers get the leader's counts.

use super::*;

/// What outlives the tasks that it was counted from.
#[derive(Debug, Default)]
pub(super) struct Tallies {
    services: BTreeMap<ServiceId, (u64, WallTime)>,
    /// The number of each assignment's last attempt that was counted.
    counted: BTreeMap<AssignmentId, u32>,
}

impl Tallies {
    pub(super) fn update(&mut self, view: View<'_>) {
        let state = view.state();
        self.services.retain(|id, _| state.service(id).is_some());
        self.counted.retain(|id, _| state.assignment(id).is_some());
        for (id, observed) in view.observed {
            for attempt in observed
                .attempts
                .iter()
                .filter(|it| it.status.state.is_terminal())
            {
                let counted = self.counted.get(id).copied().unwrap_or(0);
                let Some(task) = state.assignment(id).filter(|_| attempt.number > counted) else {
                    continue;
                };
                self.counted.insert(id.clone(), attempt.number);
                let (failures, success) = self.services.entry(task.service.clone()).or_default();
                if attempt.has_failed() {
                    // The node may have dropped attempts since the last call.
                    *failures += u64::from(attempt.number - counted);
                } else if attempt.status.state == TaskState::Complete {
                    *success = attempt.status.timestamp.max(*success);
                }
            }
        }
    }

    pub(super) fn counts(&self, view: View<'_>) -> TaskCounts {
        let mut all = TaskCounts::default();
        for task in view.tasks() {
            *all.tasks
                .entry(task.status.state.as_str().to_owned())
                .or_default() += 1;
        }
        for service in view.state().services() {
            let counts = view.counts(service);
            let (failures, success) = self.services.get(&service.id).copied().unwrap_or_default();
            let tally = ServiceTally {
                desired: counts.desired,
                running: counts.running,
                failures,
                last_success: service.job.map(|_| success),
            };
            all.services.insert(service.spec.name.clone(), tally);
        }
        all
    }
}
