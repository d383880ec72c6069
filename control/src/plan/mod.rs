//! The leader's planner: compares desired with observed state and produces changes.
//!
//! ```text
//! nodes ─► autopilot ─► addresses ─► volumes ─► cron
//!       ─► services (slots, failover, rollout, drain, handover) ─► scale ─► rebalance ─► schedule ─► reap
//! ```
//! Each stage is a function of the input snapshot and of the earlier stages' draft. The
//! caller commits the changes.
//!
//! Invariant: planning is level-triggered. Once a plan has been applied, planning again
//! yields no changes.

mod acceptance;
mod addresses;
mod autopilot;
mod host_paths;
mod isolation;
mod kept;
mod known_data;
mod node_availability;
mod nodes;
mod orchestrator;
mod planner;
mod replication;
mod results;
mod scheduler;
mod service_data;
mod slot_history;
mod slots;
mod steps;
mod volume_records;

pub use crate::state::spec_diff::RevisionComparer;
pub(crate) use acceptance::accept_data;
pub(crate) use kept::{KeptServices, fits_either_data};
pub use node_availability::{LivenessTracker, NodeLiveness};
pub use planner::Planner;
pub(crate) use replication::release_points::{check_release, lacking_point};
pub(crate) use replication::requests::evaluate as evaluate_volume_request;
pub(crate) use replication::restores::restore_of_points;
pub(crate) use results::recorded as recorded_results;
pub(crate) use slots::{WantedSlot, wanted_slots};
pub(crate) use steps::{StepJudge, StepState, Steps};

use crate::ipam::allocator::{AllocationError, Allocator};
use crate::state::{Change, State, socket_users};
use crate::volumes;
use scheduler::filter::{FailureCounts, FilterFailure, Requirement, explain};
use scheduler::node_usage::NodeLoads;
use skep_model::random::Random;
use skep_model::*;
use std::collections::{BTreeMap, BTreeSet};

/// The planner's input snapshot.
#[derive(Clone, Copy)]
pub struct PlanInput<'a> {
    pub state: &'a State,
    /// Observed task state. All times are on this node's clock, whichever node reported them.
    pub seen: &'a BTreeMap<AssignmentId, Observed>,
    /// Resource usage of the tasks of autoscaled services.
    pub usage: &'a BTreeMap<AssignmentId, TaskLoad>,
    /// Node liveness.
    pub reaches: &'a LivenessTracker,
    /// Node self-descriptions, which may be newer than the cluster state.
    pub described: &'a BTreeMap<NodeId, NodeDescription>,
    /// This node.
    pub leader: &'a NodeId,
    pub now: Millis,
    pub wall: WallTime,
}

/// The result of a planning pass.
#[derive(Debug, Default)]
pub struct Plan {
    pub changes: Vec<Change>,
    /// Unscheduled tasks by service. `None` if unchanged.
    pub pending: Option<BTreeMap<ServiceId, Unplaced>>,
    /// When to plan again if no event occurs first.
    pub wake_at: Option<Millis>,
}

/// The intermediate state that the stages of one pass share.
struct PlanPass<'a> {
    input: PlanInput<'a>,
    /// The services that this pass examines.
    scope: BTreeSet<&'a ServiceId>,
    plan: Plan,
    random: &'a mut Random,
    allocator: Allocator<'a>,
    /// Services that could not get a VIP, with the reason.
    vip_errors: BTreeMap<ServiceId, String>,
    /// Address shortages for which this pass has already released the addresses of ended tasks.
    released: BTreeMap<AllocationError, addresses::Relief>,
    step_order: orchestrator::step_order::StepOrder<'a>,
    /// Assignments created by this pass.
    created: Vec<Assignment>,
    /// Stored assignments that this pass shuts down or removes.
    ended: BTreeSet<AssignmentId>,
    /// Slots that get a new assignment.
    renewed: BTreeMap<ServiceId, BTreeSet<u64>>,
    /// Stored assignments that keep failing on their node.
    failing: BTreeSet<AssignmentId>,
    /// Stored assignments without a node.
    unscheduled: Vec<&'a Assignment>,
    /// Live assignments on nodes that are down, which are being replaced.
    lost: BTreeSet<&'a AssignmentId>,
    datasets: crate::state::DatasetDrafts<'a>,
    /// The replicated volumes that this pass creates.
    replicated: BTreeSet<String>,
    /// The drafts of all records of host paths.
    paths: BTreeMap<&'a str, HostPath>,
    /// The single-replica services that have each thing in common, computed on first use.
    sharers: Option<BTreeMap<scheduler::data::Shared<'a>, Vec<&'a Service>>>,
    /// The Compose projects of the tasks that this pass has tried to place, by their stacks' names.
    projects: BTreeMap<String, scheduler::project::Project<'a>>,
    /// The node that this pass has chosen for each single-replica service.
    placed: BTreeMap<ServiceId, NodeId>,
    /// Node resource usage, computed on first use.
    loads: Option<NodeLoads<'a>>,
    /// Number of stored replacements that have not started yet.
    in_flight: usize,
    /// Services that may be rebalanced.
    candidates: Vec<orchestrator::rebalance::Candidate<'a>>,
    pending: BTreeMap<ServiceId, Unplaced>,
    /// Services that are blocked by something else in the cluster.
    blocked: BTreeSet<ServiceId>,
    /// Services that the next pass must continue.
    unfinished: BTreeSet<ServiceId>,
    /// When to replan each service.
    due: BTreeMap<ServiceId, Millis>,
    /// When to reconsider node roles.
    nodes_due: Option<Millis>,
    /// No role changes before this time.
    role_cooldown_until: Millis,
    /// Autoscaler state of each service.
    scaler_states: BTreeMap<ServiceId, orchestrator::autoscale::ScalerState>,
    /// Services with tasks that must leave a node but fit nowhere else, and since when.
    drain_stuck_since: BTreeMap<ServiceId, Millis>,
    /// First start time of update tasks that have had an attempt end since.
    first_started: BTreeMap<AssignmentId, Millis>,
    /// Number of assignments examined, as a measure of the pass's cost.
    cost: u64,
}

/// Maximum number of assignments created in one pass. The next pass creates the rest. Keeps a log
/// entry within a few megabytes.
const CREATED_MAX: usize = 20_000;

impl<'a> PlanInput<'a> {
    fn observed(&self, assignment: &Assignment) -> Option<&'a Observed> {
        self.seen.get(&assignment.id)
    }

    /// Returns true if the task's process may still be running or may yet start.
    fn is_alive(&self, assignment: &Assignment) -> bool {
        let Some(node) = &assignment.node else {
            return false;
        };
        let liveness = self.reaches.of(node);
        let observed = self.observed(assignment);
        self.state.node(node).is_some() && self.is_alive_on(assignment, liveness, observed)
    }

    /// Like `is_alive`, for a node that is known to exist.
    fn is_alive_on(
        &self,
        task: &Assignment,
        liveness: NodeLiveness,
        observed: Option<&Observed>,
    ) -> bool {
        if liveness == NodeLiveness::Down
            && self.fenced_until(task).is_none()
            && !self.is_sticky(task)
            && !self.is_unfenced_writer(task)
        {
            return false;
        }
        if self.is_undelivered(task, liveness, observed) || self.is_killed_on_hung_disk(task) {
            return false;
        }
        // Until its node learns that the task was stopped, it may start another attempt.
        let may_start =
            || task.is_live() || (self.reaches.is_unheard(task) && self.is_fenced(task));
        match observed {
            // No node has accepted it. Once it is stopped, none will, but a node that has not
            // reported yet may already have it.
            None => may_start() || liveness != NodeLiveness::Up,
            Some(observed) if observed.is_gone => false,
            // Its node may restart it without the leader.
            Some(observed) => {
                !observed.state().is_terminal() || (may_start() && !observed.is_exhausted)
            }
        }
    }
}

impl PlanInput<'_> {
    /// Returns until when a fenced task may still be running on its node, if that node is down.
    fn fenced_until(&self, assignment: &Assignment) -> Option<Millis> {
        let since = self.reaches.down_since(assignment.node.as_ref()?)?;
        let until = since.plus(self.fence_delay_ms(assignment));
        (until > self.now && self.is_fenced(assignment)).then_some(until)
    }

    fn fence_delay_ms(&self, task: &Assignment) -> u64 {
        let revision = self.state.revision(&task.service, task.revision);
        revision.map_or(FENCE_DELAY_MS_MIN, |revision| revision.fence_delay_ms())
    }

    /// Returns true if the task's node is down.
    fn is_on_down_node(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref();
        node.is_some_and(|id| self.reaches.of(id) == NodeLiveness::Down)
    }

    /// Returns true if the task's node can start no task: it is down, or cannot write to its disk.
    fn is_on_unusable_node(&self, task: &Assignment) -> bool {
        let node = task.node.as_ref();
        self.is_on_down_node(task) || node.is_some_and(|id| self.reaches.has_disk_error(id))
    }

    /// Returns true if the task is reported as running and its node is not down.
    fn is_running(&self, assignment: &Assignment) -> bool {
        !self.is_on_down_node(assignment)
            && self.observed(assignment).is_some_and(Observed::is_running)
    }

    /// Returns until when the service waits for the task's node to return (`RESCHEDULE_LABEL`). It
    /// does not wait for a drained node or one where the task never ran.
    fn reschedule_at(&self, assignment: &Assignment) -> Option<Millis> {
        let id = assignment.node.as_ref()?;
        let node = self.state.node(id)?;
        let since = self.reaches.down_since(id)?;
        let service = self.state.service(&assignment.service)?;
        // No successor could start before a long lease has ended, so the task stays for that long.
        let lease_ms = Some(self.fence_delay_ms(assignment)).filter(|ms| *ms > FENCE_DELAY_MS_MIN);
        let delay_ms = reschedule_ms(&service.spec.labels).or(lease_ms);
        let until = since.plus(delay_ms.unwrap_or(0));
        let is_awaited = until > self.now
            && assignment.is_live()
            && node.spec.availability != Availability::Drain
            && scheduler::sticky::is_home(*self, assignment);
        is_awaited.then_some(until)
    }

    fn is_fenced(&self, assignment: &Assignment) -> bool {
        let revision = self
            .state
            .revision(&assignment.service, assignment.revision);
        revision.is_some_and(|it| is_fenced(&it.service_labels))
    }

    /// Returns true if the assignment never reached its node, which only the leader cannot reach,
    /// so it may be replaced. Excludes global and sticky tasks, whose successor would wait for the
    /// same node, and fenced tasks, for which a late delivery would be unsafe.
    fn is_undelivered(
        &self,
        task: &Assignment,
        liveness: NodeLiveness,
        observed: Option<&Observed>,
    ) -> bool {
        let is_global = task.slot == 0;
        liveness == NodeLiveness::Unknown
            && observed.is_none()
            && !is_global
            && self.reaches.is_untaken(task)
            && !self.is_sticky(task)
            && !self.is_fenced(task)
    }

    /// Returns true if the task's service is sticky. Its successor must wait until it has stopped
    /// on the same node.
    fn is_sticky(&self, assignment: &Assignment) -> bool {
        let service = self.state.service(&assignment.service);
        service.is_some_and(|it| volumes::is_sticky(self.state, it))
            && !self.has_lost_primary(assignment)
    }

    /// Returns true if the task may go on writing to a file server for as long as its node is cut off.
    fn is_unfenced_writer(&self, task: &Assignment) -> bool {
        let service = self.state.service(&task.service);
        service.is_some_and(is_sole_writer) && !self.is_fenced(task)
    }

    /// Returns true if a task that runs once may have done so on a node that is down. It keeps its slot
    /// until that node returns, or a command changes its service.
    fn has_unknown_outcome(&self, task: &Assignment) -> bool {
        let service = self.state.service(&task.service);
        self.is_on_down_node(task)
            && task.desired == TaskState::Running
            && service.is_some_and(|service| {
                runs_once(&service.spec.labels, &service.spec.task_template)
                    && RevisionComparer::default().matches(self.state, service, task)
            })
    }

    /// Returns true if the task must leave a drained node, and does not wait for a volume's move.
    fn is_draining(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref().and_then(|id| self.state.node(id));
        node.is_some_and(|node| node.spec.availability == Availability::Drain)
            && self.volume_move(assignment).is_none()
            && !self.has_unknown_outcome(assignment)
            && !self
                .observed(assignment)
                .is_some_and(|observed| observed.is_exhausted)
    }

    /// Returns true if the task runs, and its node reports that a catalogue config has changed.
    fn wants_replacement(&self, assignment: &Assignment) -> bool {
        let latest = self.observed(assignment).and_then(Observed::latest);
        self.is_running(assignment) && latest.is_some_and(|it| it.status.wants_replacement())
    }

    /// Returns true if no attempt has run or ended yet, and the node can start one.
    fn is_starting(&self, assignment: &Assignment) -> bool {
        let attempts = self
            .observed(assignment)
            .map_or(&[][..], |observed| &observed.attempts);
        let mut attempts = attempts.iter();
        let has_started = attempts.any(|attempt| attempt.has_run() || attempt.ended.is_some());
        !has_started && !self.is_on_unusable_node(assignment)
    }
}

impl<'a> PlanPass<'a> {
    fn new(input: PlanInput<'a>, scope: BTreeSet<&'a ServiceId>, random: &'a mut Random) -> Self {
        Self {
            input,
            step_order: orchestrator::step_order::StepOrder::of(input, &scope),
            scope,
            plan: Plan::default(),
            random,
            allocator: Allocator::new(input.state),
            vip_errors: BTreeMap::new(),
            released: BTreeMap::new(),
            lost: BTreeSet::new(),
            datasets: crate::state::DatasetDrafts::new(input.state),
            replicated: BTreeSet::new(),
            paths: BTreeMap::new(),
            sharers: None,
            projects: BTreeMap::new(),
            placed: BTreeMap::new(),
            created: Vec::new(),
            ended: BTreeSet::new(),
            renewed: BTreeMap::new(),
            failing: BTreeSet::new(),
            unscheduled: Vec::new(),
            loads: None,
            in_flight: 0,
            candidates: Vec::new(),
            pending: BTreeMap::new(),
            blocked: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            due: BTreeMap::new(),
            nodes_due: None,
            role_cooldown_until: Millis(0),
            scaler_states: BTreeMap::new(),
            drain_stuck_since: BTreeMap::new(),
            first_started: BTreeMap::new(),
            cost: 0,
        }
    }

    fn run(&mut self, tracker: &mut nodes::StaleNodes) {
        nodes::plan(self, tracker);
        autopilot::plan(self);
        addresses::allocate_vips(self);
        volume_records::note_starts(self);
        service_data::note_starts(self);
        host_paths::review(self);
        results::plan(self);
        orchestrator::cron::plan(self);
        orchestrator::plan(self);
        orchestrator::autoscale::plan(self);
        orchestrator::rebalance::plan(self);
        scheduler::plan(self);
        let new = std::mem::take(&mut self.created);
        let put = new.into_iter().map(Box::new).map(Change::PutAssignment);
        self.plan.changes.extend(put);
        orchestrator::reaper::plan(self);
        volume_records::store(self);
        host_paths::store(self);
    }

    /// Schedules a pass at `when` for everything that depends on nodes.
    fn wake_nodes(&mut self, when: Millis) {
        self.nodes_due = self.nodes_due.into_iter().chain([when]).min();
    }

    fn end(&mut self, assignment: &Assignment, desired: TaskState) {
        if assignment.desired >= desired {
            return;
        }
        let is_counted = assignment.is_live() && self.input.is_alive(assignment);
        if self.ended.insert(assignment.id.clone())
            && is_counted
            && let Some(loads) = &mut self.loads
        {
            loads.end(assignment);
        }
        self.plan.changes.push(Change::SetDesired {
            assignment: assignment.id.clone(),
            desired,
        });
    }

    fn is_renewed(&self, service: &ServiceId, slot: u64) -> bool {
        let renewed = self.renewed.get(service);
        renewed.is_some_and(|slots| slots.contains(&slot))
    }

    /// Returns true if this plan already modifies the service. Further changes must wait for the
    /// next pass.
    fn is_modified(&self, service: &ServiceId) -> bool {
        let mut changes = self.plan.changes.iter();
        changes.any(|change| match change {
            Change::PutService(it) => it.id == *service,
            Change::SetUpdateStatus { service: it, .. } => it == service,
            _ => false,
        })
    }

    /// Schedules the service for replanning at `when`.
    fn wake(&mut self, service: &ServiceId, when: Millis) {
        match self.due.get_mut(service) {
            Some(due) => *due = (*due).min(when),
            None => {
                self.due.insert(service.clone(), when);
            }
        }
    }

    fn create(&mut self, service: &Service, slot: u64, desired: TaskState) -> &mut Assignment {
        let assignment = self.new_assignment(service, slot, desired);
        self.add(assignment)
    }

    /// Creates a task that replaces a live one.
    fn create_successor(
        &mut self,
        service: &Service,
        slot: u64,
        revision: u64,
        desired: TaskState,
    ) {
        let new = self.create(service, slot, desired);
        new.revision = revision;
        new.by_update = true;
    }

    /// Creates a global service's task of `revision` on a node.
    ///
    /// # Errors
    /// Returns why the task does not fit there even once `leaving` have stopped.
    fn create_on(
        &mut self,
        service: &Service,
        revision: u64,
        node: &NodeId,
        desired: TaskState,
        leaving: &[&Assignment],
    ) -> Result<&mut Assignment, String> {
        self.ensure_loads();
        let mut assignment = self.new_assignment(service, 0, desired);
        assignment.revision = revision;
        replication::orders::wait_reason(self.input.state, &assignment).map_or(Ok(()), Err)?;
        let Some(mut loads) = self.loads.take() else {
            return Err("no suitable node".to_owned());
        };
        let leaving: Vec<_> = leaving
            .iter()
            .copied()
            .filter(|it| self.input.is_alive(it))
            .collect();
        let service_index = loads.service_index(&service.id);
        let requirement = loads.requirement(service_index, &assignment);
        let result = match loads.fit_replacing(node, service_index, &requirement, &leaving) {
            Ok(index) => replication::tasks::claim(self, &assignment, loads.nodes[index].node)
                .and_then(|()| host_paths::claim(self, service, revision, loads.nodes[index].node))
                .and_then(|()| self.allocate_addresses(&assignment, &leaving))
                .map(|addresses| {
                    assignment.addresses = addresses.unwrap_or_default();
                    loads.with_released(&leaving, |loads| loads.bind(index, &mut assignment));
                }),
            Err(failure) => Err(explain(&FailureCounts::from([(failure, 1)]), &requirement)),
        };
        self.loads = Some(loads);
        result.map(|()| self.add(assignment))
    }

    fn new_assignment(&mut self, service: &Service, slot: u64, desired: TaskState) -> Assignment {
        Assignment {
            id: self.random.id().into(),
            service: service.id.clone(),
            revision: service.revision,
            slot,
            desired: if self.step_order.holds(&service.id) {
                TaskState::Ready
            } else {
                desired
            },
            ..Assignment::default()
        }
    }

    fn add(&mut self, assignment: Assignment) -> &mut Assignment {
        let renewed = self.renewed.entry(assignment.service.clone());
        renewed.or_default().insert(assignment.slot);
        self.created.push(assignment);
        let last = self.created.len() - 1;
        &mut self.created[last]
    }

    /// Computes the node loads unless this pass has already done so.
    fn ensure_loads(&mut self) {
        if self.loads.is_some() {
            return;
        }
        let input = self.input;
        let mut loads = NodeLoads::compute(input);
        self.cost += input.state.assignments().count() as u64;
        for id in &self.ended {
            let stored = input.state.assignment(id);
            if let Some(assignment) = stored.filter(|task| task.is_live() && input.is_alive(task)) {
                loads.end(assignment);
            }
        }
        self.loads = Some(loads);
    }
}

#[cfg(test)]
mod tests;
