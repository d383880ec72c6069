//! The leader's pipeline: what is wanted against what is seen becomes changes.
//!
//! ```text
//! nodes ─► autopilot ─► addresses ─► timetable ─► services (slots, failover, rollout, moves)
//!       ─► scale ─► rebalance ─► schedule ─► reap
//! ```
//! Each stage is a function of the world and of what the stages before it
//! drafted.
//!
//! **Invariant:** level, not edge: planning a world to which the plan has been
//! applied yields no changes. It does not know how changes are agreed upon.

mod addresses;
mod autopilot;
mod depend;
mod difference;
mod failover;
mod jobs;
mod load;
mod moves;
mod nodes;
mod planner;
mod rank;
mod reach;
mod reap;
mod rebalance;
mod require;
mod rollout;
mod scale;
mod schedule;
mod services;
mod shed;
mod sticky;
mod timetable;

pub use difference::UpToDate;
pub use planner::Planner;
pub use reach::{Reach, Reaches};

use crate::allocate::{Allocator, Exhausted};
use crate::model::*;
use crate::random::Random;
use crate::state::{Change, State};
use crate::units;
use load::Loads;
use require::{Miss, Misses, Requirement, explain};
use std::collections::{BTreeMap, BTreeSet};

/// What planning looks at.
#[derive(Clone, Copy)]
pub struct World<'a> {
    pub state: &'a State,
    /// With times on this node's clock, whoever saw it.
    pub seen: &'a BTreeMap<AssignmentId, Seen>,
    /// What tasks use, of services that scale by themselves.
    pub usage: &'a BTreeMap<AssignmentId, TaskLoad>,
    /// Which nodes are there.
    pub reaches: &'a Reaches,
    /// What nodes say of themselves that the tables may not say yet.
    pub described: &'a BTreeMap<NodeId, NodeDescription>,
    /// This node.
    pub leader: &'a NodeId,
    pub now: Millis,
    pub wall: WallTime,
}

/// What planning comes to.
#[derive(Debug, Default)]
pub struct Plan {
    pub changes: Vec<Change>,
    /// What has no node, by service; `None`: as before.
    pub pending: Option<BTreeMap<ServiceId, Unplaced>>,
    /// When to plan again, if nothing happens before.
    pub wake_at: Option<Millis>,
}

/// What the stages have come to so far.
struct Draft<'a> {
    world: World<'a>,
    /// The services that are looked at.
    scope: BTreeSet<&'a ServiceId>,
    plan: Plan,
    random: &'a mut Random,
    allocator: Allocator<'a>,
    /// Services that lack a virtual address, and why.
    unaddressed: BTreeMap<ServiceId, String>,
    /// Where what is over gave up its addresses.
    released: BTreeSet<Exhausted>,
    /// Not in the tables yet.
    new: Vec<Assignment>,
    /// In the tables, and shut down or removed by this plan.
    ended: BTreeSet<AssignmentId>,
    /// Slots that get a new assignment.
    renewed: BTreeMap<ServiceId, BTreeSet<u64>>,
    /// In the tables, and failing too often where they are.
    failing: BTreeSet<AssignmentId>,
    /// In the tables and without a node, by what it is made from.
    waiting: Vec<(AssignmentId, (ServiceId, u64))>,
    /// What is taken of the nodes; measured when somebody asks.
    loads: Option<Loads<'a>>,
    /// Replacements in the tables that have not come up yet.
    in_flight: usize,
    /// Services that may be rebalanced.
    candidates: Vec<rebalance::Candidate<'a>>,
    pending: BTreeMap<ServiceId, Unplaced>,
    /// Services that something else in the cluster holds up.
    held: BTreeSet<ServiceId>,
    /// Services that the next pass goes on with.
    unfinished: BTreeSet<ServiceId>,
    /// When services are to be looked at again.
    due: BTreeMap<ServiceId, Millis>,
    /// When a node may get another role.
    nodes_due: Option<Millis>,
    /// No node gets another role before.
    roles_rest_until: Millis,
    /// Which way services go that scale by themselves.
    trends: BTreeMap<ServiceId, scale::Trend>,
    /// Services with tasks that are to leave a node and find no other, since
    /// when.
    nowhere: BTreeMap<ServiceId, Millis>,
    /// When tasks of an update came up first that have ended since.
    first_up: BTreeMap<AssignmentId, Millis>,
    /// Assignments that were looked at.
    looks: u64,
}

/// Assignments made in one pass at most; the next pass goes on. Keeps one
/// entry of the log within a few megabytes.
const NEW_MAX: usize = 20_000;

impl<'a> World<'a> {
    fn seen(&self, assignment: &Assignment) -> Option<&'a Seen> {
        self.seen.get(&assignment.id)
    }

    /// Its process may still be there, or come to be.
    fn is_alive(&self, assignment: &Assignment) -> bool {
        let Some(node) = &assignment.node else {
            return false;
        };
        let reach = self.reaches.of(node);
        let seen = self.seen(assignment);
        self.state.node(node).is_some() && self.is_alive_on(assignment, reach, seen)
    }

    /// The same of a node that is in the tables.
    fn is_alive_on(&self, of: &Assignment, reach: Reach, seen: Option<&Seen>) -> bool {
        if reach == Reach::Down && self.fenced_until(of).is_none() && !self.is_sticky(of) {
            return false;
        }
        if self.is_untaken(of, reach, seen) {
            return false;
        }
        // Until its node has heard that it is over, it may begin another attempt.
        let may_begin = || of.is_live() || (self.reaches.is_unheard(of) && self.is_fenced(of));
        match seen {
            // Nobody has taken it up yet; once it is over nobody will, unless
            // its node has not said yet what it has.
            None => may_begin() || reach != Reach::Up,
            Some(seen) if seen.is_gone => false,
            // Its node tries again by itself.
            Some(seen) => !seen.state().is_terminal() || (may_begin() && !seen.is_exhausted),
        }
    }
}

impl World<'_> {
    /// Its node is down, and may run it until then for all that is known.
    fn fenced_until(&self, assignment: &Assignment) -> Option<Millis> {
        let since = self.reaches.down_since(assignment.node.as_ref()?)?;
        let until = since.plus(FENCE_LEASE_MS + FENCE_MARGIN_MS);
        (until > self.now && self.is_fenced(assignment)).then_some(until)
    }

    /// Its node is down: if it is still meant to run there, it is waited for.
    fn is_lost(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref();
        node.is_some_and(|id| self.reaches.of(id) == Reach::Down)
    }

    /// It runs, as far as is seen.
    fn runs(&self, assignment: &Assignment) -> bool {
        !self.is_lost(assignment) && self.seen(assignment).is_some_and(Seen::is_running)
    }

    /// Its node is down, and its service waits for that one until then. Not for a
    /// node that was drained, nor where the task never ran.
    fn awaited_until(&self, assignment: &Assignment) -> Option<Millis> {
        let id = assignment.node.as_ref()?;
        let (node, since) = (self.state.node(id)?, self.reaches.down_since(id)?);
        let service = self.state.service(&assignment.service)?;
        let patience = service.spec.labels.get(RESCHEDULE_LABEL);
        // What does not read was refused when it came.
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

    /// It never got to its node, which only the leader does not reach: another
    /// may have its place. Not so where that is no gain, for its successor would
    /// wait for the same node, nor where word that comes late would do harm.
    fn is_untaken(&self, of: &Assignment, reach: Reach, seen: Option<&Seen>) -> bool {
        let is_global = of.slot == 0;
        reach == Reach::Unknown
            && seen.is_none()
            && !is_global
            && self.reaches.is_untaken(of)
            && !self.is_sticky(of)
            && !self.is_fenced(of)
    }

    /// Its successor waits for its node: it is to find it gone there.
    fn is_sticky(&self, assignment: &Assignment) -> bool {
        let service = self.state.service(&assignment.service);
        service.is_some_and(|of| is_sticky(&of.spec.labels))
    }

    /// Its node gives up its tasks.
    fn is_displaced(&self, assignment: &Assignment) -> bool {
        let node = assignment.node.as_ref().and_then(|id| self.state.node(id));
        node.is_some_and(|node| node.spec.availability == Availability::Drain)
            && !self.seen(assignment).is_some_and(|seen| seen.is_exhausted)
    }

    /// No attempt of it has come up or ended yet, and one may soon.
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
        timetable::plan(self);
        services::plan(self);
        scale::plan(self);
        rebalance::plan(self);
        schedule::plan(self);
        let new = std::mem::take(&mut self.new);
        let put = new.into_iter().map(Box::new).map(Change::PutAssignment);
        self.plan.changes.extend(put);
        reap::plan(self);
    }

    /// Looks at what nodes matter to again at `when`.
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

    /// This plan changes the service already: what else there is to change is
    /// for the next.
    fn is_put(&self, service: &ServiceId) -> bool {
        let mut changes = self.plan.changes.iter();
        changes.any(|change| match change {
            Change::PutService(of) => of.id == *service,
            Change::SetUpdateStatus { service: of, .. } => of == service,
            _ => false,
        })
    }

    /// Looks at a service again at `when`.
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

    /// Why no task of the service as it is now would fit on a node, even in the
    /// place of all that its slot has there.
    fn misfit(&mut self, service: &Service, node: &NodeId, slot: &[&Assignment]) -> Option<String> {
        self.measure();
        let loads = self.loads.as_mut()?;
        let number = loads.service(&service.id);
        let requirement =
            Requirement::of(self.world.state.revision(&service.id, service.revision)?);
        let missed = loads.place_instead(node, number, &requirement, slot).err();
        // Those that it replaces count no more then.
        let missed = missed.filter(|missed| *missed != Miss::ReplicasMax)?;
        Some(explain(&Misses::from([(missed, 1)]), &requirement))
    }

    /// As [`Draft::begin`], on a node.
    ///
    /// # Errors
    /// Why it does not fit there even once `leaving` are gone.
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

    /// Measures what is taken of the nodes, unless that is done.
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
