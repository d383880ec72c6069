//! Finds the *steps* of a stack, such as its migrations, and judges how far each is. The planner's
//! updates and the verdict on a release both ask here, so they cannot disagree.

use crate::plan::*;
use crate::state::dependencies::DependencyGraph;
use skep_model::calendar::is_scheduled;
use skep_model::stack::StackHistory;

/// How long others wait for a step that may be a server, in ms.
const IMPLIED_WAIT_MS: u64 = 300_000;

/// Why a service counts as a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It is a job, or another service waits for it to complete.
    Declared,
    /// It belongs to a project, does not restart, and nothing uses it. It may still be a server
    /// that never ends, so nothing waits for it without a limit.
    Implied,
    /// The same, but its file does not even say that it runs once. No rollback repeats it, and nothing
    /// waits for it, because a worker without `restart` would delay each verdict.
    Unstated,
}

impl Kind {
    fn of(graph: &DependencyGraph, spec: &ServiceSpec) -> Option<Self> {
        if is_scheduled(&spec.labels) {
            return None;
        }
        if spec.mode.is_job() || graph.is_awaited_to_complete(&spec.name) {
            return Some(Self::Declared);
        }
        let mut endpoints = spec.endpoint_spec.iter();
        let is_used = graph.has_dependants(&spec.name)
            || endpoints.any(|endpoint| !endpoint.ports.is_empty());
        // A one-off is no part of a release.
        let is_implied =
            runs_once(&spec.labels, &spec.task_template) && !is_one_off(&spec.labels) && !is_used;
        is_implied.then_some(if spec.labels.contains_key(RESTART_UNSTATED_LABEL) {
            Self::Unstated
        } else {
            Self::Implied
        })
    }
}

/// How far a step is. Several are as far as the greatest of their states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StepState {
    /// There is nothing to wait for.
    Idle,
    Ended(Millis),
    /// Its task has yet to start, is between two attempts, or keeps crashing.
    Waiting,
    /// An attempt runs that may be the first to complete.
    Running,
}

#[derive(Debug)]
struct Step {
    kind: Kind,
    state: StepState,
    /// The version of the state that created its newest task.
    born: u64,
    /// A task of its current spec has started, or its node may start one at any moment.
    has_started: bool,
}

/// What the leader knows of the steps' tasks.
#[derive(Clone, Copy)]
pub(crate) struct StepJudge<'a> {
    pub(crate) state: &'a State,
    pub(crate) observed: &'a BTreeMap<AssignmentId, Observed>,
    pub(crate) is_down: &'a dyn Fn(&NodeId) -> bool,
    pub(crate) now: Millis,
}

impl StepJudge<'_> {
    /// Judges the steps in a service's stack, and those outside it that the stack needs.
    pub(crate) fn steps_around(self, service: &Service) -> Steps {
        let mut open = match service.spec.labels.get(STACK_LABEL) {
            Some(stack) => self.state.stack_services(stack).collect(),
            None => vec![service],
        };
        let mut graph = DependencyGraph::default();
        let mut services = BTreeMap::new();
        while let Some(next) = open.pop() {
            if services.insert(&next.spec.name, next).is_none() {
                let needed = graph.add(self.state, &next.spec);
                let needed = needed.iter();
                open.extend(needed.filter_map(|name| self.state.service_named(name)));
            }
        }
        let mut steps = BTreeMap::new();
        for (name, service) in services {
            if let Some(kind) = Kind::of(&graph, &service.spec) {
                steps.insert(name.clone(), self.judge(service, kind));
            }
        }
        Steps { graph, steps }
    }

    fn judge(self, service: &Service, kind: Kind) -> Step {
        // A task on a node that is down has still done its work, or a part of it.
        let slots = wanted_slots(self.state, self.observed, service, |_| false);
        let states = slots.iter().map(|slot| self.slot_state(slot, kind));
        let has_started = |slot: &WantedSlot<'_>| {
            let task = slot.task;
            // The report of a start arrives only after the start.
            let may_start = task.node.is_some()
                && task.desired == TaskState::Running
                && slot.history.failures == 0;
            slot.has_started || task.desired == TaskState::Complete || may_start
        };
        Step {
            kind,
            state: states.max().unwrap_or(StepState::Idle),
            born: slots.iter().map(|slot| slot.task.born).max().unwrap_or(0),
            has_started: slots.iter().any(has_started),
        }
    }

    fn slot_state(self, slot: &WantedSlot<'_>, kind: Kind) -> StepState {
        if kind == Kind::Unstated {
            return StepState::Idle;
        }
        let Some(latest) = slot.history.latest() else {
            return if slot.task.desired == TaskState::Complete {
                StepState::Idle
            } else {
                StepState::Waiting
            };
        };
        if let Some(end) = latest.ended {
            return StepState::Ended(end);
        }
        if kind == Kind::Implied {
            // Its health check judges it as it would a server.
            if latest.status.error() == Some(TaskError::NeverHealthy) {
                return StepState::Idle;
            }
            let limit = latest.running_since.map(|time| time.plus(IMPLIED_WAIT_MS));
            if let Some(limit) = limit.filter(|limit| *limit <= self.now) {
                return StepState::Ended(limit);
            }
        }
        let is_lost = slot.task.node.as_ref().is_some_and(self.is_down);
        if slot.history.is_at_work(self.now) && !is_lost {
            StepState::Running
        } else {
            StepState::Waiting
        }
    }
}

/// The steps of one stack at one moment.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    graph: DependencyGraph,
    /// By the names of their services.
    steps: BTreeMap<String, Step>,
}

impl Steps {
    pub(super) fn around(input: PlanInput<'_>, service: &Service) -> Self {
        let judge = StepJudge {
            state: input.state,
            observed: input.seen,
            is_down: &|node| input.reaches.of(node) == NodeLiveness::Down,
            now: input.now,
        };
        judge.steps_around(service)
    }

    pub(crate) fn graph(&self) -> &DependencyGraph {
        &self.graph
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.steps.contains_key(name)
    }

    /// Returns the steps whose current spec has started.
    pub(crate) fn started(&self) -> impl Iterator<Item = &str> {
        let started = self.steps.iter().filter(|(_, step)| step.has_started);
        started.map(|(name, _)| name.as_str())
    }

    /// Returns true if the service is a step that runs, and that only its exit code judges.
    pub(crate) fn runs_to_its_end(&self, name: &str) -> bool {
        let step = self.steps.get(name);
        step.is_some_and(|step| step.kind == Kind::Declared && step.state == StepState::Running)
    }

    /// Returns true if a step runs among these services, or among those that they need.
    pub(crate) fn runs_for<'a>(&'a self, names: impl IntoIterator<Item = &'a str>) -> bool {
        let needed = self.graph.with_dependencies(names).into_iter();
        let mut steps = needed.filter_map(|name| self.steps.get(name));
        steps.any(|step| step.state == StepState::Running)
    }

    /// Returns true if a step runs that the service needs, directly or through others.
    pub(crate) fn runs_before(&self, name: &str) -> bool {
        self.runs_for(self.graph.direct_dependencies(name))
    }

    /// Returns how far the steps are that a project's release runs beside one of its services.
    pub(crate) fn beside(&self, state: &State, service: &Service) -> StepState {
        let labels = &service.spec.labels;
        let name = service.spec.name.as_str();
        let Some(stack) = labels.get(STACK_LABEL).filter(|_| is_compose(labels)) else {
            return StepState::Idle;
        };
        // Steps cannot excuse each other, or two that crash would keep a release open for ever.
        let own = self.steps.get(name);
        if own.is_some_and(|step| step.kind == Kind::Declared) {
            return StepState::Idle;
        }
        let history: StackHistory = state.record(stack).unwrap_or_default();
        // If either waits for the other, the service has not run beside the step.
        let mut in_sequence = self.graph.with_dependencies([name]);
        in_sequence.extend(self.graph.with_dependants([name]));
        state
            .stack_services(stack)
            .filter(|other| !in_sequence.contains(other.spec.name.as_str()))
            .filter_map(|other| self.steps.get(&other.spec.name))
            .filter(|step| step.born > history.rollout.since)
            .map(|step| step.state)
            .max()
            .unwrap_or(StepState::Idle)
    }
}

impl StepState {
    /// Returns the earliest time at which a task that has never been healthy fails, if that is after
    /// `now`. The task's time for its first check begins again when the last step ends.
    pub(crate) fn health_deadline(self, now: Millis) -> Option<Millis> {
        match self {
            Self::Idle => None,
            Self::Ended(end) => Some(end.plus(FIRST_CHECK_MS)).filter(|deadline| *deadline > now),
            Self::Waiting | Self::Running => Some(now.plus(FIRST_CHECK_MS)),
        }
    }

    /// Returns true if the attempt may have crashed only because its data was not prepared yet.
    /// `monitor_nanos` is the longest run whose crash counts against an update.
    pub(super) fn excuse(self, attempt: &Attempt, monitor_nanos: i64) -> bool {
        let has_crashed = attempt.has_failed() && attempt.may_have_run();
        has_crashed
            && match self {
                Self::Idle => false,
                Self::Ended(end) => attempt.ended <= Some(end.plus_nanos(monitor_nanos)),
                Self::Waiting | Self::Running => true,
            }
    }
}
