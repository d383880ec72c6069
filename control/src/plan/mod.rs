//! The leader's planner: compares desired with observed state and produces changes.
//!
//! ```text
//! nodes ─► autopilot ─► addresses ─► timetable ─► services (slots, failover, rollout, moves)
//!       ─► scale ─► rebalance ─► schedule ─► reap
//! ```
//! Each stage is a function of the input snapshot and of the earlier stages' draft. The
//! caller commits the changes.
//!
//! Invariant: planning is level-triggered. Once a plan has been applied, planning again
//! yields no changes.

mod addresses;
mod autopilot;
mod cron;
mod depend;
mod difference;
mod drain;
mod failover;
mod filter;
mod jobs;
mod load;
mod nodes;
mod planner;
mod rank;
mod reach;
mod reap;
mod rebalance;
mod rollout;
mod scale;
mod schedule;
mod services;
mod shed;
mod sticky;

pub use difference::UpToDate;
pub use planner::Planner;
pub use reach::{Reach, Reaches};

use crate::allocate::{Allocator, Exhausted};
use crate::model::*;
use crate::random::Random;
use crate::state::{Change, State};
use crate::units;
use filter::{Miss, Misses, Requirement, explain};
use load::Loads;
use std::collections::{BTreeMap, BTreeSet};

/// The planner's input snapshot.
#[derive(Clone, Copy)]
pub struct World<'a> {
    pub state: &'a State,
    /// Observed task state. All times are on this node's clock, whichever node reported them.
    pub seen: &'a BTreeMap<AssignmentId, Seen>,
    /// Resource usage of the tasks of autoscaled services.
    pub usage: &'a BTreeMap<AssignmentId, TaskLoad>,
    /// Node liveness.
    pub reaches: &'a Reaches,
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
struct Draft<'a> {
    world: World<'a>,
    /// The services that this pass examines.
    scope: BTreeSet<&'a ServiceId>,
    plan: Plan,
    random: &'a mut Random,
    allocator: Allocator<'a>,
    /// Services that could not get a VIP, with the reason.
    unaddressed: BTreeMap<ServiceId, String>,
    /// Address shortages for which this pass has already released the addresses of ended tasks.
    released: BTreeSet<Exhausted>,
    /// Assignments created by this pass.
    new: Vec<Assignment>,
    /// Stored assignments that this pass shuts down or removes.
    ended: BTreeSet<AssignmentId>,
    /// Slots that get a new assignment.
    renewed: BTreeMap<ServiceId, BTreeSet<u64>>,
    /// Stored assignments that keep failing on their node.
    failing: BTreeSet<AssignmentId>,
    /// Stored assignments without a node, each with its service and revision.
    waiting: Vec<(AssignmentId, (ServiceId, u64))>,
    /// Node resource usage, computed on first use.
    loads: Option<Loads<'a>>,
    /// Number of stored replacements that have not started yet.
    in_flight: usize,
    /// Services that may be rebalanced.
    candidates: Vec<rebalance::Candidate<'a>>,
    pending: BTreeMap<ServiceId, Unplaced>,
    /// Services that are blocked by something else in the cluster.
    held: BTreeSet<ServiceId>,
    /// Services that the next pass must continue.
    unfinished: BTreeSet<ServiceId>,
    /// When to replan each service.
    due: BTreeMap<ServiceId, Millis>,
    /// When to reconsider node roles.
    nodes_due: Option<Millis>,
    /// No role changes before this time.
    roles_rest_until: Millis,
    /// Autoscaler state of each service.
    trends: BTreeMap<ServiceId, scale::Trend>,
    /// Services with tasks that must leave a node but fit nowhere else, and since when.
    nowhere: BTreeMap<ServiceId, Millis>,
    /// First start time of update tasks that have had an attempt end since.
    first_up: BTreeMap<AssignmentId, Millis>,
    /// Number of assignments examined, as a measure of the pass's cost.
    looks: u64,
}

/// Maximum number of assignments created in one pass. The next pass creates the rest. Keeps a log
/// entry within a few megabytes.
const NEW_MAX: usize = 20_000;

impl<'a> World<'a> {
    fn seen(&self, assignment: &Assignment) -> Option<&'a Seen> {
        self.seen.get(&assignment.id)
    }

    /// Returns true if the task's process may still be running or may yet start.
    fn is_alive(&self, assignment: &Assignment) -> bool {
        let Some(node) = &assignment.node else {
            return false;
        };
        let reach = self.reaches.of(node);
        let seen = self.seen(assignment);
        self.state.node(node).is_some() && self.is_alive_on(assignment, reach, seen)
    }

    /// Like `is_alive`, for a node that is known to exist.
    fn is_alive_on(&self, of: &Assignment, reach: Reach, seen: Option<&Seen>) -> bool {
        if reach == Reach::Down && self.fenced_until(of).is_none() && !self.is_sticky(of) {
            return false;
        }
        if self.is_untaken(of, reach, seen) {
            return false;
        }
        // Until its node learns that the task was stopped, it may start another attempt.
        let may_begin = || of.is_live() || (self.reaches.is_unheard(of) && self.is_fenced(of));
        match seen {
            // No node has accepted it. Once it is stopped, none will, but a node that has not
            // reported yet may already have it.
            None => may_begin() || reach != Reach::Up,
            Some(seen) if seen.is_gone => false,
            // Its node may restart it without the leader.
            Some(seen) => !seen.state().is_terminal() || (may_begin() && !seen.is_exhausted),
        }
    }
}

impl World<'_> {
    /// Returns until when a fenced task may still be running on its node, if that node is down.
    fn fenced_until(&self, assignment: &Assignment) -> Option<Millis> {
        let since = self.reaches.down_since(assignment.node.as_ref()?)?;
        let until = since.plus(FENCE_LEASE_MS + FENCE_MARGIN_MS);
        (until > self.now && self.is_fenced(assignment)).then_some(until)
    }

    /// Returns true if the task's node is down.
    fn is_lost(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref();
        node.is_some_and(|id| self.reaches.of(id) == Reach::Down)
    }

    /// Returns true if the task is reported as running and its node is not down.
    fn runs(&self, assignment: &Assignment) -> bool {
        !self.is_lost(assignment) && self.seen(assignment).is_some_and(Seen::is_running)
    }

    /// Returns until when the service waits for the task's node to return (`RESCHEDULE_LABEL`). It
    /// does not wait for a drained node or one where the task never ran.
    fn awaited_until(&self, assignment: &Assignment) -> Option<Millis> {
        let id = assignment.node.as_ref()?;
        let (node, since) = (self.state.node(id)?, self.reaches.down_since(id)?);
        let service = self.state.service(&assignment.service)?;
        let patience = service.spec.labels.get(RESCHEDULE_LABEL);
        // Invalid durations were rejected on submission.
        let patience = patience.and_then(|text| units::parse_duration(text).ok());
        let until = since.plus_nanos(patience.unwrap_or(0));
        let is_awaited = until > self.now
            && assignment.is_live()
            && node.spec.availability != Availability::Drain
            && sticky::is_home(*self, assignment);
        is_awaited.then_some(until)
    }

    fn is_fenced(&self, assignment: &Assignment) -> bool {
        let revision = self
            .state
            .revision(&assignment.service, assignment.revision);
        revision.is_some_and(|of| is_fenced(&of.service_labels))
    }

    /// Returns true if the assignment never reached its node, which only the leader cannot reach,
    /// so it may be replaced. Excludes global and sticky tasks, whose successor would wait for the
    /// same node, and fenced tasks, for which a late delivery would be unsafe.
    fn is_untaken(&self, of: &Assignment, reach: Reach, seen: Option<&Seen>) -> bool {
        let is_global = of.slot == 0;
        reach == Reach::Unknown
            && seen.is_none()
            && !is_global
            && self.reaches.is_untaken(of)
            && !self.is_sticky(of)
            && !self.is_fenced(of)
    }

    /// Returns true if the task's service is sticky. Its successor must wait until it has stopped
    /// on the same node.
    fn is_sticky(&self, assignment: &Assignment) -> bool {
        let service = self.state.service(&assignment.service);
        service.is_some_and(|of| is_sticky(&of.spec.labels))
    }

    /// Returns true if the task must leave a drained node.
    fn is_displaced(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref().and_then(|id| self.state.node(id));
        node.is_some_and(|node| node.spec.availability == Availability::Drain)
            && !self.seen(assignment).is_some_and(|seen| seen.is_exhausted)
    }

    /// Returns true if no attempt has run or ended yet and the node is not down.
    fn is_starting(&self, assignment: &Assignment) -> bool {
        let attempts = self.seen(assignment).map_or(&[][..], |of| &of.attempts);
        let mut attempts = attempts.iter();
        let has_started = attempts.any(|attempt| attempt.has_run() || attempt.ended.is_some());
        !has_started && !self.is_lost(assignment)
    }
}

impl<'a> Draft<'a> {
    fn new(world: World<'a>, scope: BTreeSet<&'a ServiceId>, random: &'a mut Random) -> Self {
        Self {
            world,
            scope,
            plan: Plan::default(),
            random,
            allocator: Allocator::new(world.state),
            unaddressed: BTreeMap::new(),
            released: BTreeSet::new(),
            new: Vec::new(),
            ended: BTreeSet::new(),
            renewed: BTreeMap::new(),
            failing: BTreeSet::new(),
            waiting: Vec::new(),
            loads: None,
            in_flight: 0,
            candidates: Vec::new(),
            pending: BTreeMap::new(),
            held: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            due: BTreeMap::new(),
            nodes_due: None,
            roles_rest_until: Millis(0),
            trends: BTreeMap::new(),
            nowhere: BTreeMap::new(),
            first_up: BTreeMap::new(),
            looks: 0,
        }
    }

    fn run(&mut self, rows: &mut nodes::Rows) {
        nodes::plan(self, rows);
        autopilot::plan(self);
        addresses::name_services(self);
        cron::plan(self);
        services::plan(self);
        scale::plan(self);
        rebalance::plan(self);
        schedule::plan(self);
        let new = std::mem::take(&mut self.new);
        let put = new.into_iter().map(Box::new).map(Change::PutAssignment);
        self.plan.changes.extend(put);
        reap::plan(self);
    }

    /// Schedules a pass at `when` for everything that depends on nodes.
    fn wake_nodes(&mut self, when: Millis) {
        self.nodes_due = self.nodes_due.into_iter().chain([when]).min();
    }

    fn end(&mut self, assignment: &Assignment, desired: TaskState) {
        if assignment.desired >= desired {
            return;
        }
        let is_counted = assignment.is_live() && self.world.is_alive(assignment);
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
    fn is_put(&self, service: &ServiceId) -> bool {
        let mut changes = self.plan.changes.iter();
        changes.any(|change| match change {
            Change::PutService(of) => of.id == *service,
            Change::SetUpdateStatus { service: of, .. } => of == service,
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

    fn begin(&mut self, service: &Service, slot: u64, desired: TaskState) -> &mut Assignment {
        let assignment = self.draw(service, slot, desired);
        self.add(assignment)
    }

    /// Returns why a task of the current revision would not fit on `node`, even after all tasks in
    /// `slot` have stopped.
    fn misfit(&mut self, service: &Service, node: &NodeId, slot: &[&Assignment]) -> Option<String> {
        self.measure();
        let loads = self.loads.as_mut()?;
        let number = loads.service(&service.id);
        let requirement =
            Requirement::of(self.world.state.revision(&service.id, service.revision)?);
        let missed = loads.place_instead(node, number, &requirement, slot).err();
        // The replaced tasks would no longer count toward this limit.
        let missed = missed.filter(|missed| *missed != Miss::ReplicasMax)?;
        Some(explain(&Misses::from([(missed, 1)]), &requirement))
    }

    /// Like [`Draft::begin`], but on a given node.
    ///
    /// # Errors
    /// Returns why the task does not fit there even once `leaving` have stopped.
    fn begin_on(
        &mut self,
        service: &Service,
        node: &NodeId,
        desired: TaskState,
        leaving: &[&Assignment],
    ) -> Result<&mut Assignment, String> {
        self.measure();
        let mut assignment = self.draw(service, 0, desired);
        let Some(mut loads) = self.loads.take() else {
            return Err("no suitable node".to_owned());
        };
        let number = loads.service(&service.id);
        let requirement = loads.requirement(number, &assignment);
        let made = match loads.place_instead(node, number, &requirement, leaving) {
            Ok(place) => self.addresses_of(&assignment).map(|addresses| {
                assignment.addresses = addresses;
                loads.without(leaving, |loads| loads.bind(place, &mut assignment));
            }),
            Err(missed) => Err(explain(&Misses::from([(missed, 1)]), &requirement)),
        };
        self.loads = Some(loads);
        made.map(|()| self.add(assignment))
    }

    fn draw(&mut self, service: &Service, slot: u64, desired: TaskState) -> Assignment {
        Assignment {
            id: self.random.id().into(),
            service: service.id.clone(),
            revision: service.revision,
            slot,
            desired,
            ..Assignment::default()
        }
    }

    fn add(&mut self, assignment: Assignment) -> &mut Assignment {
        let renewed = self.renewed.entry(assignment.service.clone());
        renewed.or_default().insert(assignment.slot);
        self.new.push(assignment);
        let last = self.new.len() - 1;
        &mut self.new[last]
    }

    /// Computes the node loads unless this pass has already done so.
    fn measure(&mut self) {
        if self.loads.is_some() {
            return;
        }
        let world = self.world;
        let mut loads = Loads::measure(world);
        self.looks += world.state.assignments().count() as u64;
        for id in &self.ended {
            let of_tables = world.state.assignment(id);
            if let Some(assignment) = of_tables.filter(|of| of.is_live() && world.is_alive(of)) {
                loads.end(assignment);
            }
        }
        self.loads = Some(loads);
    }
}

#[cfg(test)]
mod tests;
