//! Per-node accounting for the scheduler: reservations, ports, generic resources, task counts and
//! recent failures.
//!
//! Invariant: a task holds its resources until its process is observed to be gone. As in Docker,
//! task counts include only tasks that should be running.

use super::filter::{Miss, Requirement};
use super::*;
use crate::limits::{NodeRoom, SwarmRoom};
use std::rc::Rc;

/// Window in which failures count against a node, in milliseconds. Five minutes, as in swarmkit.
const FAILURES_MS: u64 = 300_000;

/// Number of failures at which a node is ranked last for a revision, as in swarmkit.
pub(super) const FAILURES_MAX: u32 = 5;

/// The unallocated part of a generic resource.
#[derive(Debug)]
enum Stock {
    Count(i64),
    Names(BTreeSet<String>),
}

/// The resource usage of one node.
#[derive(Debug)]
pub(super) struct Load<'a> {
    pub(super) node: &'a Node,
    reach: Reach,
    /// It has had repeated outages recently.
    pub(super) is_unsteady: bool,
    /// It is unsteady and most nodes are not, so it gets tasks only if no other fits.
    pub(super) is_last: bool,
    pub(super) nano_cpus_free: i64,
    pub(super) memory_bytes_free: i64,
    generic: BTreeMap<&'a str, Stock>,
    host_ports: BTreeSet<(u32, String)>,
    room: NodeRoom,
    /// Tasks that may have a process, and the weight of their specs.
    held: u64,
    spec_bytes: u64,
    /// Number of tasks that should be running.
    pub(super) tasks: u64,
    by_service: BTreeMap<usize, u64>,
    /// Recent failures by service and revision.
    failures: BTreeMap<(usize, u64), u32>,
}

impl<'a> Load<'a> {
    fn of(world: World<'a>, node: &'a Node) -> Self {
        let resources = &node.description.resources;
        let mut generic: BTreeMap<&str, Stock> = BTreeMap::new();
        for resource in &resources.generic_resources {
            // The first entry of a kind determines whether it is counted or named.
            if let Some(counted) = &resource.discrete_resource_spec {
                let stock = Stock::Count(counted.value);
                generic.entry(&counted.kind).or_insert(stock);
            }
            if let Some(named) = &resource.named_resource_spec {
                let stock = generic.entry(&named.kind);
                let stock = stock.or_insert_with(|| Stock::Names(BTreeSet::new()));
                if let Stock::Names(names) = stock {
                    names.insert(named.value.clone());
                }
            }
        }
        Self {
            node,
            reach: world.reaches.of(&node.id),
            is_unsteady: world.reaches.held_until(&node.id, world.now).is_some(),
            is_last: false,
            nano_cpus_free: resources.nano_cpus,
            memory_bytes_free: resources.memory_bytes,
            generic,
            host_ports: BTreeSet::new(),
            room: NodeRoom::of(&node.description),
            held: 0,
            spec_bytes: 0,
            tasks: 0,
            by_service: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.reach == Reach::Up && self.node.takes_tasks()
    }
    pub(super) fn of_service(&self, service: usize) -> u64 {
        self.by_service.get(&service).copied().unwrap_or(0)
    }
    fn holds_any(&self, ports: &[(u32, String)]) -> bool {
        ports.iter().any(|port| self.host_ports.contains(port))
    }
    fn generic_free(&self, kind: &str) -> i64 {
        match self.generic.get(kind) {
            Some(Stock::Count(count)) => *count,
            Some(Stock::Names(names)) => names.len() as i64,
            None => 0,
        }
    }

    /// Returns the first scheduler filter that the node fails.
    fn miss(&self, asks: &Requirement, service: usize) -> Option<Miss> {
        if !self.is_ready() {
            Some(Miss::NotReady)
        } else if !self.has_room_for(asks) {
            Some(Miss::Resources)
        } else if !asks.eligibility.are_constraints_met_by(self.node) {
            Some(Miss::Constraints)
        } else if !asks.eligibility.has_variant_for(self.node) {
            Some(Miss::Platform)
        } else if !asks.has_devices(self.node) {
            Some(Miss::Device)
        } else if self.holds_any(&asks.host_ports) {
            Some(Miss::HostPort)
        } else if asks.replicas_max != 0 && self.of_service(service) >= asks.replicas_max {
            Some(Miss::ReplicasMax)
        } else if !self
            .room
            .holds(self.held + 1, self.spec_bytes + asks.spec_bytes)
        {
            Some(Miss::NodeFull)
        } else {
            None
        }
    }

    /// Returns true if the reservations fit. A resource that is not requested fits even if the node
    /// is overcommitted.
    fn has_room_for(&self, asks: &Requirement) -> bool {
        let fits = |asked: i64, free: i64| asked <= 0 || asked <= free;
        fits(asks.nano_cpus, self.nano_cpus_free)
            && fits(asks.memory_bytes, self.memory_bytes_free)
            && asks
                .generic
                .iter()
                .all(|(kind, asked)| fits(*asked, self.generic_free(kind)))
    }

    /// Returns the ranking penalty: the number of recent failures, or 0 below [`FAILURES_MAX`].
    pub(super) fn aversion(&self, service: usize, revision: u64) -> u32 {
        let failures = self.failures.get(&(service, revision)).copied();
        failures.filter(|count| *count >= FAILURES_MAX).unwrap_or(0)
    }

    /// Selects a task's generic resources: a count, or the first free names of each kind.
    fn choose(&self, requirement: &Requirement) -> Vec<GenericResource> {
        let mut chosen = Vec::new();
        for (kind, asked) in &requirement.generic {
            match self.generic.get(kind.as_str()) {
                Some(Stock::Names(names)) => {
                    let some = names.iter().take(usize::try_from(*asked).unwrap_or(0));
                    chosen.extend(some.map(|value| GenericResource {
                        named_resource_spec: Some(NamedResource {
                            kind: kind.clone(),
                            value: value.clone(),
                        }),
                        ..GenericResource::default()
                    }));
                }
                Some(Stock::Count(_)) if *asked > 0 => chosen.push(GenericResource {
                    discrete_resource_spec: Some(DiscreteResource {
                        kind: kind.clone(),
                        value: *asked,
                    }),
                    ..GenericResource::default()
                }),
                _ => {}
            }
        }
        chosen
    }

    fn hold(&mut self, requirement: &Requirement, claimed: &[GenericResource]) {
        self.held += 1;
        self.spec_bytes += requirement.spec_bytes;
        // Nodes can report arbitrary capacities, so the arithmetic saturates.
        take(&mut self.nano_cpus_free, requirement.nano_cpus);
        take(&mut self.memory_bytes_free, requirement.memory_bytes);
        let ports = requirement.host_ports.iter().cloned();
        self.host_ports.extend(ports);
        for claim in claimed {
            if let Some(counted) = &claim.discrete_resource_spec
                && let Some(Stock::Count(count)) = self.generic.get_mut(counted.kind.as_str())
            {
                take(count, counted.value);
            }
            if let Some(named) = &claim.named_resource_spec
                && let Some(Stock::Names(names)) = self.generic.get_mut(named.kind.as_str())
            {
                names.remove(&named.value);
            }
        }
    }

    fn release(&mut self, requirement: &Requirement, claimed: &[GenericResource]) {
        self.held = self.held.saturating_sub(1);
        self.spec_bytes = self.spec_bytes.saturating_sub(requirement.spec_bytes);
        give_back(&mut self.nano_cpus_free, requirement.nano_cpus);
        give_back(&mut self.memory_bytes_free, requirement.memory_bytes);
        for port in &requirement.host_ports {
            self.host_ports.remove(port);
        }
        for claim in claimed {
            if let Some(counted) = &claim.discrete_resource_spec
                && let Some(Stock::Count(count)) = self.generic.get_mut(counted.kind.as_str())
            {
                give_back(count, counted.value);
            }
            if let Some(named) = &claim.named_resource_spec
                && let Some(Stock::Names(names)) = self.generic.get_mut(named.kind.as_str())
            {
                names.insert(named.value.clone());
            }
        }
    }

    fn count(&mut self, service: usize) {
        self.tasks += 1;
        *self.by_service.entry(service).or_default() += 1;
    }

    fn discount(&mut self, service: usize) {
        self.tasks = self.tasks.saturating_sub(1);
        if let Some(count) = self.by_service.get_mut(&service) {
            *count = count.saturating_sub(1);
        }
    }
}

fn take(free: &mut i64, asked: i64) {
    *free = free.saturating_sub(asked);
}

fn give_back(free: &mut i64, asked: i64) {
    *free = free.saturating_add(asked);
}

/// The load of every node: the cluster state plus the draft's changes.
#[derive(Debug)]
pub(super) struct Loads<'a> {
    state: &'a State,
    pub(super) nodes: Vec<Load<'a>>,
    places: BTreeMap<&'a NodeId, usize>,
    services: BTreeMap<ServiceId, usize>,
    requirements: BTreeMap<(usize, u64), Rc<Requirement>>,
    /// Remaining budget for the specs of scheduled tasks, in bytes.
    placed_bytes_free: u64,
}

impl<'a> Loads<'a> {
    /// Computes the current load of every node.
    pub(super) fn measure(world: World<'a>) -> Self {
        let state = world.state;
        let mut nodes: Vec<Load<'a>> = state.nodes().map(|node| Load::of(world, node)).collect();
        // Where outages are the norm, avoiding them would overload the few other nodes.
        let ready = || nodes.iter().filter(|load| load.is_ready());
        let are_few = 2 * ready().filter(|load| load.is_unsteady).count() <= ready().count();
        for load in &mut nodes {
            load.is_last = load.is_unsteady && are_few;
        }
        let mut loads = Self {
            state,
            nodes,
            places: state.nodes().map(|node| &node.id).zip(0..).collect(),
            services: BTreeMap::new(),
            requirements: BTreeMap::new(),
            placed_bytes_free: SwarmRoom::of(state.nodes_managing()).placed_bytes,
        };
        // Merge the two sorted maps. With 100,000 assignments, a lookup for each is several times
        // slower.
        let mut all_seen = world.seen.iter().peekable();
        for assignment in state.assignments() {
            while all_seen.next_if(|(id, _)| **id < assignment.id).is_some() {}
            let seen = all_seen.next_if(|(id, _)| **id == assignment.id);
            let service = loads.service(&assignment.service);
            loads.add(world, service, assignment, seen.map(|(_, seen)| seen));
        }
        loads
    }

    fn add(
        &mut self,
        world: World<'a>,
        service: usize,
        assignment: &Assignment,
        seen: Option<&Seen>,
    ) {
        let Some(place) = self.place_of(assignment) else {
            return;
        };
        let failures = seen.map_or(0, |seen| failures(seen, world.now));
        if failures > 0 {
            let key = (service, assignment.revision);
            let known = self.nodes[place].failures.entry(key).or_default();
            *known = known.saturating_add(failures);
        }
        if world.is_alive_on(assignment, self.nodes[place].reach, seen) {
            let requirement = self.requirement(service, assignment);
            self.nodes[place].hold(&requirement, &assignment.generic_resources);
            if assignment.is_live() {
                self.placed_bytes_free = self
                    .placed_bytes_free
                    .saturating_sub(requirement.spec_bytes);
                self.nodes[place].count(service);
            }
        }
    }

    /// Returns the service's index in these tables, allocating one if needed.
    pub(super) fn service(&mut self, id: &ServiceId) -> usize {
        if let Some(known) = self.services.get(id) {
            return *known;
        }
        let next = self.services.len();
        self.services.insert(id.clone(), next);
        next
    }

    pub(super) fn place(&self, node: &NodeId) -> Option<usize> {
        self.places.get(node).copied()
    }
    fn place_of(&self, assignment: &Assignment) -> Option<usize> {
        self.place(assignment.node.as_ref()?)
    }

    /// Returns the cached requirements of an assignment's revision.
    pub(super) fn requirement(&mut self, service: usize, of: &Assignment) -> Rc<Requirement> {
        let state = self.state;
        let known = self.requirements.entry((service, of.revision));
        let requirement = known.or_insert_with(|| {
            let revision = state.revision(&of.service, of.revision);
            Rc::new(revision.map_or_else(Requirement::default, |of| Requirement::of(of)))
        });
        requirement.clone()
    }

    /// Returns why a task of `service` does not fit on the node at index `place`.
    pub(super) fn miss(&self, place: usize, service: usize, asks: &Requirement) -> Option<Miss> {
        let is_full = asks.spec_bytes > self.placed_bytes_free;
        let missed = self.nodes[place].miss(asks, service);
        missed.or(is_full.then_some(Miss::ManagersFull))
    }

    /// Returns the index of `node` if a task would fit there once `leaving` have stopped.
    ///
    /// # Errors
    /// Returns the filter that the node fails.
    pub(super) fn place_instead(
        &mut self,
        node: &NodeId,
        service: usize,
        asks: &Requirement,
        leaving: &[&Assignment],
    ) -> Result<usize, Miss> {
        let place = self.place(node).ok_or(Miss::NotReady)?;
        let missed = self.without(leaving, |loads| loads.miss(place, service, asks));
        missed.map_or(Ok(place), Err)
    }

    /// Assigns the task to a node and reserves its resources, including generic ones.
    pub(super) fn bind(&mut self, place: usize, assignment: &mut Assignment) {
        let service = self.service(&assignment.service);
        let requirement = self.requirement(service, assignment);
        self.placed_bytes_free = self
            .placed_bytes_free
            .saturating_sub(requirement.spec_bytes);
        let load = &mut self.nodes[place];
        assignment.node = Some(load.node.id.clone());
        assignment.generic_resources = load.choose(&requirement);
        load.hold(&requirement, &assignment.generic_resources);
        load.count(service);
    }

    /// Removes the task from the task counts. Its resources stay reserved.
    pub(super) fn end(&mut self, assignment: &Assignment) {
        if let Some(place) = self.place_of(assignment) {
            let service = self.service(&assignment.service);
            self.nodes[place].discount(service);
        }
    }

    /// Calls `look` with the resources of `leaving` temporarily released.
    pub(super) fn without<T>(
        &mut self,
        leaving: &[&Assignment],
        look: impl FnOnce(&mut Self) -> T,
    ) -> T {
        for assignment in leaving {
            if let Some(place) = self.place_of(assignment) {
                let service = self.service(&assignment.service);
                let requirement = self.requirement(service, assignment);
                self.nodes[place].release(&requirement, &assignment.generic_resources);
            }
        }
        let found = look(self);
        for assignment in leaving {
            if let Some(place) = self.place_of(assignment) {
                let service = self.service(&assignment.service);
                let requirement = self.requirement(service, assignment);
                self.nodes[place].hold(&requirement, &assignment.generic_resources);
            }
        }
        found
    }
}

/// Returns true if the task has failed repeatedly and its node is still restarting it.
pub(super) fn keeps_failing(seen: &Seen, now: Millis) -> bool {
    !seen.is_exhausted && failures(seen, now) >= FAILURES_MAX
}

/// Returns the number of a task's recent failures. A node keeps only the latest attempts. If even
/// the oldest of them started and failed recently, the discarded attempts count too.
pub(super) fn failures(seen: &Seen, now: Millis) -> u32 {
    let is_late = |attempt: &Attempt| {
        let ended = attempt.ended.filter(|at| *at != Millis(0));
        let is_late = ended.is_some_and(|at| now.since(at) < FAILURES_MS);
        attempt.has_failed() && is_late
    };
    // A long-running attempt implies nothing about the attempts before it.
    let is_brief = |attempt: &Attempt| {
        let began = attempt.running_since;
        began.is_none_or(|at| at != Millis(0) && now.since(at) < FAILURES_MS)
    };
    let kept = seen.attempts.iter().filter(|of| is_late(of)).count() as u32;
    let oldest = seen.attempts.first();
    let oldest = oldest.filter(|of| is_late(of) && is_brief(of));
    let before = oldest.map_or(0, |oldest| oldest.number.saturating_sub(1));
    kept.saturating_add(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_before_a_node_restart_are_not_recent() {
        let mut attempt = Attempt {
            number: 9,
            ended: Some(Millis(40_000)),
            ..Attempt::default()
        };
        attempt.status.state = TaskState::Failed;
        let mut seen = Seen {
            attempts: vec![attempt],
            ..Seen::default()
        };
        // The clock counts from boot, so timestamps of the previous boot can look recent.
        let now = Millis(50_000);
        assert_eq!(failures(&seen, now), 9);
        seen.forget_clock();
        assert_eq!(failures(&seen, now), 0);
    }

    #[test]
    fn a_failure_after_a_long_run_counts_once() {
        let mut attempt = Attempt {
            number: 9,
            running_since: Some(Millis(1_000)),
            ended: Some(Millis(900_000)),
            ..Attempt::default()
        };
        attempt.status.state = TaskState::Failed;
        // With a short task history, the node keeps only this attempt.
        let mut seen = Seen {
            attempts: vec![attempt],
            ..Seen::default()
        };
        let now = Millis(901_000);
        assert_eq!(failures(&seen, now), 1);
        seen.attempts[0].running_since = Some(Millis(890_000));
        assert_eq!(failures(&seen, now), 9, "it fails again and again");
        seen.attempts[0].number = u32::MAX;
        seen.attempts.push(seen.attempts[0].clone());
        assert_eq!(failures(&seen, now), u32::MAX, "whatever its node says");
    }
}
