//! Orders the starts and stops of a Compose project's tasks on one node by `depends_on`. It needs
//! no manager, so it holds at a boot too.
//!
//! Invariants:
//! - A task waits only for tasks of this node, and never for longer than a fixed time.
//! - A task that has started once does not wait when it restarts.

use super::{Moment, Run, Worker};
use skep_model::*;

/// The longest wait for a dependency before a start, in ms. A database recovers in that time.
const START_WAIT_MS_MAX: u64 = 60_000;
/// The longest wait for a dependant before a stop, in ms. It covers two default grace periods.
const STOP_WAIT_MS_MAX: u64 = 25_000;

/// One run's place in the order.
#[derive(Debug, Default)]
pub(super) struct Turn {
    /// The service that must start, or stop, first.
    awaited: Option<String>,
    /// When the wait ends regardless.
    deadline: Option<Millis>,
    has_started: bool,
}

impl Turn {
    /// Returns the service for which the start must still wait. `None` means that the task starts.
    pub(super) fn delays_start(&mut self, now: Millis) -> Option<&str> {
        if self.waits(now, START_WAIT_MS_MAX) {
            return self.awaited.as_deref();
        }
        *self = Self {
            has_started: true,
            ..Self::default()
        };
        None
    }

    /// `timeout_ms` is the time that the owner has given each container for its stop.
    pub(super) fn delays_stop(&mut self, now: Millis, timeout_ms: Option<u64>) -> bool {
        self.waits(now, STOP_WAIT_MS_MAX + timeout_ms.unwrap_or(0))
    }

    fn waits(&mut self, now: Millis, ms_max: u64) -> bool {
        self.awaited.is_some() && now < *self.deadline.get_or_insert(now.plus(ms_max))
    }

    /// Returns when a step that is otherwise due at `due` may be taken.
    pub(super) fn postpone(&self, due: Millis) -> Millis {
        let deadline = self.deadline.filter(|_| self.awaited.is_some());
        deadline.map_or(due, |deadline| deadline.max(due))
    }
}

impl Worker {
    /// Notes the service that a run now has to wait for, if any.
    pub(super) fn update_turn(&mut self, id: &AssignmentId) {
        let awaited = self.awaited_service(id);
        if awaited.is_some() {
            self.waiting_in_order.insert(id.clone());
        } else {
            self.waiting_in_order.remove(id);
        }
        if let Some(run) = self.runs.get_mut(id) {
            run.turn.awaited = awaited;
        }
    }

    /// Advances the runs that waited for `service`, and no longer have to.
    pub(super) fn pass_turn(&mut self, at: Moment, service: &str) {
        let is_released = |id: &&AssignmentId| {
            let run = self.runs.get(*id);
            run.is_some_and(|run| run.turn.awaited.as_deref() == Some(service))
                && self.awaited_service(id).as_deref() != Some(service)
        };
        let released = self.waiting_in_order.iter().filter(is_released);
        for id in released.cloned().collect::<Vec<_>>() {
            self.drive(at, &id);
        }
    }

    fn awaited_service(&self, id: &AssignmentId) -> Option<String> {
        let run = self.runs.get(id)?;
        let own = run.assigned();
        if !is_compose(&own.service_labels) {
            None
        } else if !own.is_live() && run.observed().is_active() {
            self.stopping_dependant(own)
        } else if run.observed().state() == TaskState::Ready && !run.turn.has_started {
            self.starting_dependency(own)
        } else {
            None
        }
    }

    fn starting_dependency(&self, own: &NodeAssignment) -> Option<String> {
        let stack = own.service_labels.get(STACK_LABEL)?;
        let dependencies = Dependency::all(&own.service_labels).ok()?;
        dependencies.into_iter().find_map(|dependency| {
            let name = format!("{stack}_{}", dependency.service);
            let is_its_task =
                |run: &&Run| run.assigned().is_live() && run.assigned().service_name == name;
            let tasks: Vec<&Run> = self.runs.values().filter(is_its_task).collect();
            let is_met = |run: &&Run| meets(run.observed(), dependency.condition);
            (!tasks.is_empty() && !tasks.iter().any(is_met)).then_some(name)
        })
    }

    fn stopping_dependant(&self, own: &NodeAssignment) -> Option<String> {
        let is_stopping = |run: &&Run| !run.assigned().is_live() && run.observed().is_active();
        let mut stopping = self.runs.values().filter(is_stopping).map(Run::assigned);
        let dependant = stopping.find(|other| {
            other.service != own.service
                && needed_services(&other.service_labels).contains(&own.service_name)
        });
        Some(dependant?.service_name.clone())
    }
}

fn meets(observed: &Observed, condition: Condition) -> bool {
    // A task that has ended for good will never meet more than it has.
    observed.is_exhausted
        || match condition {
            Condition::Started => observed.latest().is_some_and(Attempt::has_process),
            Condition::Healthy => observed.is_running(),
            Condition::Completed => {
                let mut attempts = observed.attempts.iter();
                attempts.any(|attempt| attempt.status.state == TaskState::Complete)
            }
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::{Observation, Step};

    fn at(now: u64) -> Moment {
        Moment {
            now: Millis(now),
            wall: WallTime(1),
        }
    }

    fn task(service: &str) -> TaskId {
        TaskId::of(&service.into(), 1)
    }

    /// Assigns `app`, which waits for a healthy `db`, with their desired states.
    fn assign(worker: &mut Worker, app: TaskState, db: TaskState) {
        let assigned = |name: &str, desired, dependencies: &str| NodeAssignment {
            id: name.into(),
            service: name.into(),
            service_name: format!("shop_{name}"),
            service_labels: Labels::from([
                (STACK_LABEL.into(), "shop".into()),
                (COMPOSE_LABEL.into(), "true".into()),
                (DEPENDS_LABEL.into(), dependencies.into()),
            ]),
            slot: 1,
            desired,
            ..NodeAssignment::default()
        };
        let set = AssignmentSet {
            node: "n".into(),
            generation: 1,
            history_limit: 5,
            assignments: vec![assigned("app", app, "db:healthy"), assigned("db", db, "")],
        };
        worker.assign(at(0), set);
    }

    fn started(service: &str, health: Health) -> Observation {
        Observation::Started {
            task: task(service),
            container: service.into(),
            pid: 7,
            since: WallTime::NEVER,
            addresses: Vec::new(),
            ports: Vec::new(),
            health,
        }
    }

    /// Returns a worker whose `db` is starting.
    fn prepared() -> Worker {
        let mut worker = Worker::recover(at(0), Vec::new());
        assign(&mut worker, TaskState::Running, TaskState::Running);
        worker.take();
        for service in ["app", "db"] {
            let prepared = Observation::Prepared {
                task: task(service),
                container: service.into(),
            };
            worker.observe(at(0), prepared);
        }
        assert_eq!(
            worker.take().steps,
            [Step::Start {
                task: task("db"),
                with_terms: None
            }]
        );
        worker
    }

    #[test]
    fn a_dependant_starts_last_and_stops_first() {
        let mut worker = prepared();
        let waiting = worker.seen(&"app".into()).and_then(Observed::latest);
        assert_eq!(waiting.unwrap().status.err, "waits for service db");
        worker.observe(at(1), started("db", Health::None));
        assert_eq!(
            worker.take().steps,
            [Step::Start {
                task: task("app"),
                with_terms: None
            }]
        );
        worker.observe(at(2), started("app", Health::None));

        let stopped = |worker: &mut Worker| -> Vec<TaskId> {
            let steps = worker.take().steps.into_iter();
            let stops = steps.filter_map(|step| match step {
                Step::Stop { task, .. } => Some(task),
                _ => None,
            });
            stops.collect()
        };
        assign(&mut worker, TaskState::Shutdown, TaskState::Shutdown);
        assert_eq!(stopped(&mut worker), [task("app")]);
        assert_eq!(worker.due(), Some(Millis(STOP_WAIT_MS_MAX)));
        let exited = Observation::Exited {
            task: task("app"),
            code: 0,
            oom: false,
            message: String::new(),
        };
        worker.observe(at(3), exited);
        assert_eq!(stopped(&mut worker), [task("db")]);
    }

    #[test]
    fn a_dependency_that_never_gets_healthy_delays_a_start_only_so_long() {
        let mut worker = prepared();
        assert_eq!(worker.due(), Some(Millis(START_WAIT_MS_MAX)));
        worker.wake(at(START_WAIT_MS_MAX));
        assert_eq!(
            worker.take().steps,
            [Step::Start {
                task: task("app"),
                with_terms: None
            }]
        );
    }
}
