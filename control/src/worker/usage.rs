//! Measures the resource usage of autoscaled services' tasks. Usage is sampled every few seconds
//! while such a task runs here, and only significant changes are reported.
//!
//! Invariant: without such tasks there are no wake-ups, and a steady load is reported once.

use super::*;

/// Sampling interval in milliseconds.
const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// A change is reported only if it exceeds both this value and an eighth of the last reported one.
const CHANGE_MIN: u64 = 2;

/// The usage measurements of this node's tasks.
#[derive(Debug, Default)]
pub(super) struct UsageTracker {
    services: BTreeSet<ServiceId>,
    sampled_at: Millis,
    samples: BTreeMap<AssignmentId, Sample>,
}

/// The last sample and reported load of one attempt.
#[derive(Debug)]
struct Sample {
    task: TaskId,
    at: Millis,
    usage: Usage,
    load: Option<TaskLoad>,
}

impl Worker {
    /// Sets the services whose tasks are measured.
    pub fn measure(&mut self, services: &[ServiceId]) {
        if !services.iter().eq(&self.usage.services) {
            self.usage.services = services.iter().cloned().collect();
        }
    }

    /// Returns a task's last reported load.
    pub fn load(&self, id: &AssignmentId) -> Option<TaskLoad> {
        self.usage.samples.get(id)?.load
    }

    /// Returns the last reported load of every measured task.
    pub fn loads(&self) -> impl Iterator<Item = (AssignmentId, TaskLoad)> {
        let samples = self.usage.samples.iter();
        samples.filter_map(|(id, sample)| Some((id.clone(), sample.load?)))
    }

    fn measured(&self) -> impl Iterator<Item = (&AssignmentId, &TaskId)> {
        let services = &self.usage.services;
        // Most nodes measure nothing and can skip the scan.
        let runs = (!services.is_empty()).then_some(&self.runs);
        let runs = runs.into_iter().flatten();
        let runs = runs.filter(|(_, run)| services.contains(&run.assigned().service));
        runs.filter_map(|(id, run)| {
            let attempt = run.observed().latest()?;
            let is_up = attempt.status.state == TaskState::Running;
            is_up.then_some((id, &attempt.task))
        })
    }

    pub(super) fn measure_due(&self) -> Option<Millis> {
        let first = self.measured().next();
        first.map(|_| self.usage.sampled_at.plus(SAMPLE_INTERVAL_MS))
    }

    /// Requests new samples if they are due.
    pub(super) fn sample_if_due(&mut self, now: Millis) {
        if self.measure_due().is_none_or(|due| due > now) {
            return;
        }
        let measured: BTreeMap<AssignmentId, TaskId> = self
            .measured()
            .map(|(id, task)| (id.clone(), task.clone()))
            .collect();
        self.usage.sampled_at = now;
        self.usage.samples.retain(|id, _| measured.contains_key(id));
        let steps = measured.into_values().map(|task| Step::Measure { task });
        self.out.steps.extend(steps);
    }

    /// Records a sample of a task's cumulative usage and updates its load.
    pub(super) fn record_usage(&mut self, now: Millis, task: &TaskId, usage: Usage) {
        let Some((id, _)) = self.tasks.get(task) else {
            return;
        };
        let before = self
            .usage
            .samples
            .get(id)
            .filter(|previous| previous.task == *task);
        let reported = before.and_then(|previous| previous.load);
        let load = before.and_then(|before| {
            let millis = now.since(before.at);
            let percent = (usage.cpu_nanos.saturating_sub(before.usage.cpu_nanos) / 10_000)
                .checked_div(millis)?;
            let connections = usage.connections.saturating_sub(before.usage.connections);
            Some(TaskLoad {
                cpu: percent,
                rate: connections.saturating_mul(1000).div_ceil(millis),
            })
        });
        let is_same = |reported: TaskLoad, load: TaskLoad| {
            is_near(reported.cpu, load.cpu) && is_near(reported.rate, load.rate)
        };
        let load = match (reported, load) {
            (Some(reported), Some(load)) if is_same(reported, load) => Some(reported),
            (reported, load) => load.or(reported),
        };
        if load != reported {
            self.out.loads.insert(id.clone());
        }
        let sample = Sample {
            task: task.clone(),
            at: now,
            usage,
            load,
        };
        self.usage.samples.insert(id.clone(), sample);
    }
}

fn is_near(reported: u64, now: u64) -> bool {
    reported.abs_diff(now) <= (reported / 8).max(CHANGE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_steady_load_is_reported_once() {
        let mut worker = Worker::default();
        let id = AssignmentId::from("a");
        let task = TaskId::from("a1");
        worker.tasks.insert(task.clone(), (id.clone(), 1));
        let mut sample_at = |seconds: u64, cpu_millis: u64, connections| {
            let usage = Usage {
                cpu_nanos: cpu_millis * 1_000_000,
                connections,
            };
            worker.record_usage(Millis(seconds * 1000), &task, usage);
            let is_reported = !worker.take().loads.is_empty();
            let load = worker.load(&id).map(|load| (load.cpu, load.rate));
            (is_reported, load)
        };
        assert_eq!(
            sample_at(1, 0, 7),
            (false, None),
            "one sample gives no rate"
        );
        assert_eq!(sample_at(6, 4_000, 507), (true, Some((80, 100))));
        assert_eq!(sample_at(11, 8_200, 1_040), (false, Some((80, 100))));
        assert_eq!(sample_at(16, 8_300, 1_040), (true, Some((2, 0))));
        // After a restart, the counters start from zero.
        assert_eq!(sample_at(21, 0, 0), (false, Some((2, 0))));
    }
}
