//! Per-node accounting for the scheduler: reservations, ports, generic resources, task counts and
//! recent failures.
//!
//! Invariant: a task holds its resources until its process is observed to be gone. As in Docker,
//! task counts include only tasks that should be running.

use super::filter::{FilterFailure, Requirement};
use crate::limits::{NodeLimits, SwarmLimits};
use crate::plan::*;
use std::rc::Rc;

/// Window in which failures count against a node, in milliseconds. Five minutes, as in swarmkit.
const FAILURE_WINDOW_MS: u64 = 300_000;

/// Number of failures at which a node is ranked last for a revision, as in swarmkit.
pub(crate) const FAILURES_MAX: u32 = 5;

/// The unallocated part of a generic resource.
#[derive(Debug)]
enum Available {
    Count(i64),
    Names(BTreeSet<String>),
}

/// The resource usage of one node.
#[derive(Debug)]
pub(crate) struct NodeLoad<'a> {
    pub(crate) node: &'a Node,
    liveness: NodeLiveness,
    has_disk_error: bool,
    /// It has had repeated outages recently.
    pub(super) is_flapping: bool,
    /// It is flapping and most nodes are not, so it gets tasks only if no other fits.
    pub(super) is_last_resort: bool,
    pub(super) nano_cpus_free: i64,
    pub(super) memory_bytes_free: i64,
    generic: BTreeMap<&'a str, Available>,
    host_ports: BTreeSet<(u32, String)>,
    limits: NodeLimits,
    /// Tasks that may have a process, and the estimated size of their specs.
    alive_tasks: u64,
    spec_bytes: u64,
    /// Number of tasks that should be running.
    pub(super) tasks: u64,
    by_service: BTreeMap<usize, u64>,
    /// Recent failures by service and revision.
    failures: BTreeMap<(usize, u64), u32>,
}

impl<'a> NodeLoad<'a> {
    fn new(input: PlanInput<'a>, node: &'a Node) -> Self {
        let resources = &node.description.resources;
        let mut generic: BTreeMap<&str, Available> = BTreeMap::new();
        for resource in &resources.generic_resources {
            // The first entry of a kind determines whether it is counted or named.
            if let Some(discrete) = &resource.discrete_resource_spec {
                let available = Available::Count(discrete.value);
                generic.entry(&discrete.kind).or_insert(available);
            }
            if let Some(named) = &resource.named_resource_spec {
                let available = generic.entry(&named.kind);
                let available = available.or_insert_with(|| Available::Names(BTreeSet::new()));
                if let Available::Names(names) = available {
                    names.insert(named.value.clone());
                }
            }
        }
        Self {
            node,
            liveness: input.reaches.of(&node.id),
            is_flapping: input.reaches.held_until(&node.id, input.now).is_some(),
            has_disk_error: input.reaches.has_disk_error(&node.id),
            is_last_resort: false,
            nano_cpus_free: resources.nano_cpus,
            memory_bytes_free: resources.memory_bytes,
            generic,
            host_ports: BTreeSet::new(),
            limits: NodeLimits::for_node(&node.description),
            alive_tasks: 0,
            spec_bytes: 0,
            tasks: 0,
            by_service: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.liveness == NodeLiveness::Up && self.node.takes_tasks()
    }
    pub(crate) fn service_tasks(&self, service: usize) -> u64 {
        self.by_service.get(&service).copied().unwrap_or(0)
    }
    fn uses_any_port(&self, ports: &[(u32, String)]) -> bool {
        ports.iter().any(|port| self.host_ports.contains(port))
    }
    fn generic_free(&self, kind: &str) -> i64 {
        match self.generic.get(kind) {
            Some(Available::Count(count)) => *count,
            Some(Available::Names(names)) => names.len() as i64,
            None => 0,
        }
    }

    /// Returns the first scheduler filter that the node fails.
    fn failed_filter(&self, requirement: &Requirement, service: usize) -> Option<FilterFailure> {
        if !self.is_ready() {
            Some(FilterFailure::NotReady)
        } else if self.has_disk_error {
            Some(FilterFailure::Disk)
        } else if !self.has_resources_for(requirement) {
            Some(FilterFailure::Resources)
        } else if !requirement.eligibility.are_constraints_met_by(self.node) {
            Some(FilterFailure::Constraints)
        } else if !requirement.allows_role(self.node) {
            Some(FilterFailure::Socket)
        } else if !requirement.eligibility.supports_platform(self.node) {
            Some(FilterFailure::Platform)
        } else if !requirement.has_devices(self.node) {
            Some(FilterFailure::Device)
        } else if !requirement.is_understood_by(self.node) {
            Some(FilterFailure::Version)
        } else if self.uses_any_port(&requirement.host_ports) {
            Some(FilterFailure::HostPort)
        } else if requirement.replicas_max != 0
            && self.service_tasks(service) >= requirement.replicas_max
        {
            Some(FilterFailure::ReplicasMax)
        } else if !self.limits.fits(
            self.alive_tasks + 1,
            self.spec_bytes + requirement.spec_bytes,
        ) {
            Some(FilterFailure::NodeFull)
        } else {
            None
        }
    }

    /// Returns true if the reservations fit. A resource that is not requested fits even if the node
    /// is overcommitted.
    fn has_resources_for(&self, requirement: &Requirement) -> bool {
        let fits = |requested: i64, free: i64| requested <= 0 || requested <= free;
        fits(requirement.nano_cpus, self.nano_cpus_free)
            && fits(requirement.memory_bytes, self.memory_bytes_free)
            && requirement
                .generic
                .iter()
                .all(|(kind, requested)| fits(*requested, self.generic_free(kind)))
    }

    /// Returns the ranking penalty: the number of recent failures, or 0 below [`FAILURES_MAX`].
    pub(crate) fn failure_penalty(&self, service: usize, revision: u64) -> u32 {
        let failures = self.failures.get(&(service, revision)).copied();
        failures.filter(|count| *count >= FAILURES_MAX).unwrap_or(0)
    }

    /// Selects a task's generic resources: a count, or the first free names of each kind.
    fn choose_generic(&self, requirement: &Requirement) -> Vec<GenericResource> {
        let mut chosen = Vec::new();
        for (kind, requested) in &requirement.generic {
            match self.generic.get(kind.as_str()) {
                Some(Available::Names(names)) => {
                    let selected = names.iter().take(usize::try_from(*requested).unwrap_or(0));
                    chosen.extend(selected.map(|value| GenericResource {
                        named_resource_spec: Some(NamedResource {
                            kind: kind.clone(),
                            value: value.clone(),
                        }),
                        ..GenericResource::default()
                    }));
                }
                Some(Available::Count(_)) if *requested > 0 => chosen.push(GenericResource {
                    discrete_resource_spec: Some(DiscreteResource {
                        kind: kind.clone(),
                        value: *requested,
                    }),
                    ..GenericResource::default()
                }),
                _ => {}
            }
        }
        chosen
    }

    fn reserve(&mut self, requirement: &Requirement, claimed: &[GenericResource]) {
        self.alive_tasks += 1;
        self.spec_bytes += requirement.spec_bytes;
        // Nodes can report arbitrary capacities, so the arithmetic saturates.
        reserve_amount(&mut self.nano_cpus_free, requirement.nano_cpus);
        reserve_amount(&mut self.memory_bytes_free, requirement.memory_bytes);
        let ports = requirement.host_ports.iter().cloned();
        self.host_ports.extend(ports);
        for claim in claimed {
            if let Some(discrete) = &claim.discrete_resource_spec
                && let Some(Available::Count(count)) = self.generic.get_mut(discrete.kind.as_str())
            {
                reserve_amount(count, discrete.value);
            }
            if let Some(named) = &claim.named_resource_spec
                && let Some(Available::Names(names)) = self.generic.get_mut(named.kind.as_str())
            {
                names.remove(&named.value);
            }
        }
    }

    fn release(&mut self, requirement: &Requirement, claimed: &[GenericResource]) {
        self.alive_tasks = self.alive_tasks.saturating_sub(1);
        self.spec_bytes = self.spec_bytes.saturating_sub(requirement.spec_bytes);
        release_amount(&mut self.nano_cpus_free, requirement.nano_cpus);
        release_amount(&mut self.memory_bytes_free, requirement.memory_bytes);
        for port in &requirement.host_ports {
            self.host_ports.remove(port);
        }
        for claim in claimed {
            if let Some(discrete) = &claim.discrete_resource_spec
                && let Some(Available::Count(count)) = self.generic.get_mut(discrete.kind.as_str())
            {
                release_amount(count, discrete.value);
            }
            if let Some(named) = &claim.named_resource_spec
                && let Some(Available::Names(names)) = self.generic.get_mut(named.kind.as_str())
            {
                names.insert(named.value.clone());
            }
        }
    }

    fn add_task(&mut self, service: usize) {
        self.tasks += 1;
        *self.by_service.entry(service).or_default() += 1;
    }

    fn remove_task(&mut self, service: usize) {
        self.tasks = self.tasks.saturating_sub(1);
        if let Some(count) = self.by_service.get_mut(&service) {
            *count = count.saturating_sub(1);
        }
    }
}

fn reserve_amount(free: &mut i64, requested: i64) {
    *free = free.saturating_sub(requested);
}

fn release_amount(free: &mut i64, requested: i64) {
    *free = free.saturating_add(requested);
}

/// The load of every node: the cluster state plus the draft's changes.
#[derive(Debug)]
pub(crate) struct NodeLoads<'a> {
    state: &'a State,
    pub(crate) nodes: Vec<NodeLoad<'a>>,
    node_indexes: BTreeMap<&'a NodeId, usize>,
    services: BTreeMap<ServiceId, usize>,
    requirements: BTreeMap<(usize, u64), Rc<Requirement>>,
    /// Remaining budget for the specs of scheduled tasks, in bytes.
    placed_bytes_free: u64,
    /// Live tasks that the draft stops.
    ended: BTreeSet<AssignmentId>,
}

impl<'a> NodeLoads<'a> {
    /// Computes the current load of every node.
    pub(crate) fn compute(input: PlanInput<'a>) -> Self {
        let state = input.state;
        let mut nodes: Vec<NodeLoad<'a>> = state
            .nodes()
            .map(|node| NodeLoad::new(input, node))
            .collect();
        // Where outages are the norm, avoiding them would overload the few other nodes.
        let ready = || nodes.iter().filter(|load| load.is_ready());
        let is_minority = 2 * ready().filter(|load| load.is_flapping).count() <= ready().count();
        for load in &mut nodes {
            load.is_last_resort = load.is_flapping && is_minority;
        }
        let mut loads = Self {
            state,
            nodes,
            node_indexes: state.nodes().map(|node| &node.id).zip(0..).collect(),
            services: BTreeMap::new(),
            requirements: BTreeMap::new(),
            ended: BTreeSet::new(),
            placed_bytes_free: SwarmLimits::for_managers(state.nodes_managing()).placed_bytes,
        };
        // Merge the two sorted maps. With 100,000 assignments, a lookup for each is several times
        // slower.
        let mut observations = input.seen.iter().peekable();
        for assignment in state.assignments() {
            while observations
                .next_if(|(id, _)| **id < assignment.id)
                .is_some()
            {}
            let observed = observations.next_if(|(id, _)| **id == assignment.id);
            let service = loads.service_index(&assignment.service);
            loads.add(
                input,
                service,
                assignment,
                observed.map(|(_, observed)| observed),
            );
        }
        loads
    }

    fn add(
        &mut self,
        input: PlanInput<'a>,
        service: usize,
        assignment: &Assignment,
        observed: Option<&Observed>,
    ) {
        let Some(index) = self.node_index_of(assignment) else {
            return;
        };
        let failures = observed.map_or(0, |observed| failures(observed, input.now));
        if failures > 0 {
            let key = (service, assignment.revision);
            let entry = self.nodes[index].failures.entry(key).or_default();
            *entry = entry.saturating_add(failures);
        }
        if input.is_alive_on(assignment, self.nodes[index].liveness, observed) {
            let requirement = self.requirement(service, assignment);
            self.nodes[index].reserve(&requirement, &assignment.generic_resources);
            if assignment.is_live() {
                self.placed_bytes_free = self
                    .placed_bytes_free
                    .saturating_sub(requirement.spec_bytes);
                self.nodes[index].add_task(service);
            }
        }
    }

    /// Returns the service's index in these tables, allocating one if needed.
    pub(crate) fn service_index(&mut self, id: &ServiceId) -> usize {
        if let Some(entry) = self.services.get(id) {
            return *entry;
        }
        let next = self.services.len();
        self.services.insert(id.clone(), next);
        next
    }

    pub(crate) fn node_index(&self, node: &NodeId) -> Option<usize> {
        self.node_indexes.get(node).copied()
    }
    pub(super) fn node_index_of(&self, assignment: &Assignment) -> Option<usize> {
        self.node_index(assignment.node.as_ref()?)
    }

    /// Returns the cached requirements of an assignment's revision.
    pub(crate) fn requirement(&mut self, service: usize, it: &Assignment) -> Rc<Requirement> {
        let state = self.state;
        let entry = self.requirements.entry((service, it.revision));
        let requirement = entry.or_insert_with(|| {
            let revision = state.revision(&it.service, it.revision);
            Rc::new(revision.map_or_else(Requirement::default, |revision| {
                let mut requirement = Requirement::from_revision(revision);
                requirement.workers = socket_users::allowed_workers(state, revision);
                requirement
            }))
        });
        requirement.clone()
    }

    /// Returns why a task of `service` does not fit on the node at index `index`.
    pub(crate) fn failed_filter(
        &self,
        index: usize,
        service: usize,
        requirement: &Requirement,
    ) -> Option<FilterFailure> {
        let is_full = requirement.spec_bytes > self.placed_bytes_free;
        let failure = self.nodes[index].failed_filter(requirement, service);
        failure.or(is_full.then_some(FilterFailure::ManagersFull))
    }

    /// Returns the index of `node` if a task would fit there once `leaving` have stopped.
    ///
    /// # Errors
    /// Returns the filter that the node fails.
    pub(crate) fn fit_replacing(
        &mut self,
        node: &NodeId,
        service: usize,
        requirement: &Requirement,
        leaving: &[&Assignment],
    ) -> Result<usize, FilterFailure> {
        let index = self.node_index(node).ok_or(FilterFailure::NotReady)?;
        let failure = self.with_released(leaving, |loads| {
            loads.failed_filter(index, service, requirement)
        });
        failure.map_or(Ok(index), Err)
    }

    /// Assigns the task to a node and reserves its resources, including generic ones.
    pub(crate) fn bind(&mut self, index: usize, assignment: &mut Assignment) {
        let service = self.service_index(&assignment.service);
        let requirement = self.requirement(service, assignment);
        self.placed_bytes_free = self
            .placed_bytes_free
            .saturating_sub(requirement.spec_bytes);
        let load = &mut self.nodes[index];
        assignment.node = Some(load.node.id.clone());
        assignment.generic_resources = load.choose_generic(&requirement);
        load.reserve(&requirement, &assignment.generic_resources);
        load.add_task(service);
    }

    /// Removes the task from the task counts. Its resources stay reserved.
    pub(crate) fn end(&mut self, assignment: &Assignment) {
        self.ended.insert(assignment.id.clone());
        if let Some(index) = self.node_index_of(assignment) {
            let service = self.service_index(&assignment.service);
            self.nodes[index].remove_task(service);
        }
    }

    /// Calls `f` as if `leaving`, which must be alive, had stopped.
    pub(crate) fn with_released<T>(
        &mut self,
        leaving: &[&Assignment],
        f: impl FnOnce(&mut Self) -> T,
    ) -> T {
        for assignment in leaving {
            if let Some(index) = self.node_index_of(assignment) {
                let service = self.service_index(&assignment.service);
                let requirement = self.requirement(service, assignment);
                self.nodes[index].release(&requirement, &assignment.generic_resources);
                if assignment.is_live() && !self.ended.contains(&assignment.id) {
                    self.nodes[index].remove_task(service);
                }
            }
        }
        let result = f(self);
        for assignment in leaving {
            if let Some(index) = self.node_index_of(assignment) {
                let service = self.service_index(&assignment.service);
                let requirement = self.requirement(service, assignment);
                self.nodes[index].reserve(&requirement, &assignment.generic_resources);
                if assignment.is_live() && !self.ended.contains(&assignment.id) {
                    self.nodes[index].add_task(service);
                }
            }
        }
        result
    }
}

/// Returns true if the task has failed repeatedly and its node is still restarting it.
pub(crate) fn keeps_failing(observed: &Observed, now: Millis) -> bool {
    !observed.is_exhausted && failures(observed, now) >= FAILURES_MAX
}

/// Returns the number of a task's recent failures. A node keeps only the latest attempts. If even
/// the oldest of them started and failed recently, the discarded attempts count too.
pub(crate) fn failures(observed: &Observed, now: Millis) -> u32 {
    let is_recent = |attempt: &Attempt| {
        let ended = attempt.ended.filter(|at| *at != Millis(0));
        let is_recent = ended.is_some_and(|at| now.since(at) < FAILURE_WINDOW_MS);
        attempt.has_failed() && is_recent
    };
    // A long-running attempt implies nothing about the attempts before it.
    let is_brief = |attempt: &Attempt| {
        let started = attempt.running_since;
        started.is_none_or(|at| at != Millis(0) && now.since(at) < FAILURE_WINDOW_MS)
    };
    let kept = observed.attempts.iter().filter(|it| is_recent(it)).count() as u32;
    let oldest = observed.attempts.first();
    let oldest = oldest.filter(|it| is_recent(it) && is_brief(it));
    let discarded = oldest.map_or(0, |oldest| oldest.number.saturating_sub(1));
    let least = if is_refused(observed, now) {
        FAILURES_MAX
    } else {
        0
    };
    kept.saturating_add(discarded).max(least)
}

/// Returns true if the task has never started, because its node lacks something. One such failure
/// weighs as much as [`FAILURES_MAX`] others.
pub(crate) fn is_refused(observed: &Observed, now: Millis) -> bool {
    let is_refusal = |attempt: &Attempt| {
        let ended = attempt.ended.filter(|at| *at != Millis(0));
        ended.is_some_and(|at| now.since(at) < FAILURE_WINDOW_MS) && attempt.status.blames_node()
    };
    let has_all_attempts = observed.attempts.first().is_some_and(|it| it.number == 1);
    has_all_attempts && !observed.has_started() && observed.attempts.iter().any(is_refusal)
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
        let mut observed = Observed {
            attempts: vec![attempt],
            ..Observed::default()
        };
        // The clock counts from boot, so timestamps of the previous boot can look recent.
        let now = Millis(50_000);
        assert_eq!(failures(&observed, now), 9);
        observed.forget_clock();
        assert_eq!(failures(&observed, now), 0);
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
        let mut observed = Observed {
            attempts: vec![attempt],
            ..Observed::default()
        };
        let now = Millis(901_000);
        assert_eq!(failures(&observed, now), 1);
        observed.attempts[0].running_since = Some(Millis(890_000));
        assert_eq!(failures(&observed, now), 9, "discarded attempts count too");
        observed.attempts[0].number = u32::MAX;
        observed.attempts.push(observed.attempts[0].clone());
        assert_eq!(failures(&observed, now), u32::MAX, "the count saturates");
    }
}
