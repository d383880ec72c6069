//! Queues the engine's steps, so that the steps of one task run in order.
//!
//! A queued step also cancels the slow parts of the current one, such as an image pull.

use skep_base::error::Error;
use skep_base::mutex::lock;
use skep_control::worker::Step;
use skep_model::TaskId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Interval between checks that a task is still desired while its image is downloading.
pub(crate) const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The queue key for steps on secrets and configs. It is never a task ID.
const FILES_QUEUE: &str = "files";

/// Queued steps, keyed by task or container ID. A key exists while its steps are being processed.
/// The engine queues only a few steps per task.
type Queues = BTreeMap<String, VecDeque<Step>>;

/// The steps that wait for an earlier one. Clones share the queues.
#[derive(Clone, Default)]
pub(crate) struct StepQueues {
    queues: Arc<Mutex<Queues>>,
}

impl StepQueues {
    fn queues(&self) -> MutexGuard<'_, Queues> {
        lock(&self.queues)
    }

    /// Queues a step behind the running step of its task. If none is running, returns the step with
    /// its queue's key. The caller must then run it, and all that [`Self::next`] returns.
    pub(crate) fn submit(&self, step: Step) -> Option<(String, Step)> {
        let key = match &step {
            Step::Prepare(run) => run.task.0.clone(),
            Step::Start { task, .. }
            | Step::Stop { task, .. }
            | Step::Remove { task }
            | Step::Measure { task } => task.0.clone(),
            // It must not wait behind the `Stop` that it is to end.
            Step::Signal { task, .. } => format!("signal {task}"),
            Step::RestartLocal { container } => container.0.clone(),
            Step::KeepFiles { .. } => FILES_QUEUE.to_owned(),
        };
        let mut queues = self.queues();
        if let Some(queue) = queues.get_mut(&key) {
            queue.push_back(step);
            return None;
        }
        queues.insert(key.clone(), VecDeque::new());
        Some((key, step))
    }

    /// Returns the next step of a queue, or removes the queue if it is empty.
    pub(crate) fn next(&self, key: &str) -> Option<Step> {
        let mut queues = self.queues();
        let next = queues.get_mut(key).and_then(VecDeque::pop_front);
        if next.is_none() {
            queues.remove(key);
        }
        next
    }

    /// Returns whether another step is queued for the task, which supersedes the current one.
    pub(crate) fn is_superseded(&self, task: &TaskId) -> bool {
        let queues = self.queues();
        let queue = queues.get(task.as_str());
        queue.is_some_and(|queue| !queue.is_empty())
    }

    /// Resolves when a task is no longer desired.
    pub(crate) async fn wait_until_cancelled(&self, task: &TaskId) -> Error {
        while !self.is_superseded(task) {
            smol::Timer::after(CANCEL_POLL_INTERVAL).await;
        }
        Error::unavailable("it is not wanted any more")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queued_step_supersedes_only_the_step_of_its_own_task() {
        let queues = StepQueues::default();
        let start = |task: &str| Step::Start {
            task: task.into(),
            with_terms: None,
        };
        let (key, _) = queues.submit(start("a")).expect("runs at once");
        assert!(queues.submit(start("b")).is_some());
        assert!(!queues.is_superseded(&"a".into()));

        assert!(queues.submit(Step::Remove { task: "a".into() }).is_none());
        assert!(queues.is_superseded(&"a".into()));
        assert!(!queues.is_superseded(&"b".into()));

        assert!(matches!(queues.next(&key), Some(Step::Remove { .. })));
        assert!(!queues.is_superseded(&"a".into()));
        assert!(queues.next(&key).is_none());
        assert!(queues.submit(start("a")).is_some());
    }
}
