//! Incremental planning: each pass examines only the services that an event has affected.
//!
//! Invariant: a service that a pass skips would have produced no changes. A fresh planner plans
//! everything, so a new leader needs no special path. A service is settled only after a pass
//! produced no changes for it, so changes that were never committed are planned again.

use super::*;
use crate::state::records;

/// Conservative estimate of the assignments examined per millisecond. After a pass, the planner
/// waits for the pass's estimated duration before it reacts to status reports, so planning uses at
/// most half a core.
const COST_PER_MS: u64 = 100;
/// Cost of a blocked service, in assignments. Each pass builds its requirements and tries every
/// node.
const COST_PER_BLOCKED_SERVICE: u64 = 20;

/// A service that needs no pass for now.
#[derive(Debug)]
struct Settled {
    /// When to replan it if no event occurs first.
    due: Option<Millis>,
    /// It is blocked by something else in the cluster, so any event may unblock it.
    is_blocked: bool,
    /// A change to any node affects it.
    depends_on_all_nodes: bool,
}

/// State carried between passes. The engine keeps one while this node is leader, and notifies it of
/// every change before applying it and of every task status change.
#[derive(Debug, Default)]
pub struct Planner {
    settled: BTreeMap<ServiceId, Settled>,
    /// Services whose observed state has changed.
    status_changed: BTreeSet<ServiceId>,
    /// An event has occurred since blocked services were last planned.
    has_events: bool,
    /// `status_changed` and blocked services are not replanned before this time.
    pub(super) throttled_until: Millis,
    /// The change counter of [`LivenessTracker`] at the last pass.
    liveness_version: u64,
    /// When to reconsider node roles.
    nodes_due: Option<Millis>,
    /// No role changes before this time.
    role_cooldown_until: Millis,
    pending: BTreeMap<ServiceId, Unplaced>,
    scaler_states: BTreeMap<ServiceId, super::orchestrator::autoscale::ScalerState>,
    drain_stuck_since: BTreeMap<ServiceId, Millis>,
    first_started: BTreeMap<AssignmentId, Millis>,
    stale_nodes: super::nodes::StaleNodes,
    /// Nodes that may have more tasks than they can hold.
    unchecked: BTreeSet<NodeId>,
    /// A service, a node or one of its volumes may have been removed.
    are_volumes_stale: bool,
    volume_timers: super::replication::Timers,
}

impl Planner {
    /// Marks what is affected by a change that is about to be applied to `state`.
    pub fn note(&mut self, state: &State, change: &Change) {
        self.stale_nodes.on_change(state, change);
        self.are_volumes_stale |= matches!(change, Change::RemoveService(_));

        let record = state.record_change(change);
        // A removed service's mounts last only as long as their data, and until its successor has them.
        self.are_volumes_stale |= record.as_ref().is_some_and(|record| {
            [&records::DATASET, &records::HOST_PATH].contains(&record.kind)
                || *record.kind == records::REPLICATED_VOLUME
                    && matches!(change, Change::RemoveFile(_))
        });
        if record.is_some_and(|record| record.kind.affects_plans) || has_mismatch(change) {
            self.settled.clear();
        }
        match change {
            Change::PutCluster(_) => self.settled.clear(),
            Change::PutNode(node) => self.invalidate_node(state, &node.id),
            Change::RemoveNode(node) => self.invalidate_node(state, node),
            change => {
                if let Some(service) = service_of(state, change) {
                    self.settled.remove(service);
                }
            }
        }
        self.has_events = true;
    }

    /// Records that an assignment's observed state has changed.
    pub fn saw(&mut self, state: &State, assignment: &AssignmentId) {
        if let Some(assignment) = state.assignment(assignment)
            && !self.status_changed.contains(&assignment.service)
        {
            self.status_changed.insert(assignment.service.clone());
        }
        self.has_events = true;
    }

    /// Records that a node's description has changed.
    pub fn described(&mut self, node: &NodeId) {
        self.stale_nodes.mark_stale(node);
    }

    fn invalidate_node(&mut self, state: &State, node: &NodeId) {
        for assignment in state.assignments_on(node) {
            self.settled.remove(&assignment.service);
        }
        self.settled
            .retain(|_, entry| !entry.depends_on_all_nodes && !entry.is_blocked);
        self.has_events = true;
    }

    /// Runs one pass over the services that are not settled.
    pub fn plan(&mut self, input: PlanInput<'_>, random: &mut Random) -> Plan {
        self.are_volumes_stale |= input.reaches.mark() != self.liveness_version;
        self.invalidate(input);
        while let Some(node) = self.unchecked.first() {
            let changes = super::orchestrator::shed::plan(input, node);
            if !changes.is_empty() {
                return Plan {
                    changes,
                    ..Plan::default()
                };
            }
            self.unchecked.pop_first();
        }
        let mut changes = super::isolation::review(input);
        if changes.is_empty() {
            changes = super::replication::review(input, random, &mut self.volume_timers);
        }
        if !changes.is_empty() {
            return Plan {
                changes,
                ..Plan::default()
            };
        }
        let scope: BTreeSet<&ServiceId> = input
            .state
            .services()
            .map(|service| &service.id)
            .chain(input.state.services_assigned())
            .filter(|id| !self.settled.contains_key(*id))
            .collect();
        let mut pass = PlanPass::new(input, scope, random);
        pass.role_cooldown_until = self.role_cooldown_until;
        pass.scaler_states = std::mem::take(&mut self.scaler_states);
        pass.drain_stuck_since = std::mem::take(&mut self.drain_stuck_since);
        pass.first_started = std::mem::take(&mut self.first_started);
        if std::mem::take(&mut self.are_volumes_stale) {
            super::volume_records::review_copies(&mut pass);
            super::service_data::review(&mut pass);
            super::known_data::review(&mut pass);
            super::volume_records::review_set_aside(&mut pass);
        }
        pass.run(&mut self.stale_nodes);
        self.settle(pass)
    }

    /// Marks services as unsettled if they are due or affected by a change in liveness or task
    /// status.
    fn invalidate(&mut self, input: PlanInput<'_>) {
        if input.reaches.mark() != self.liveness_version {
            let changed: Vec<NodeId> = input
                .reaches
                .changed_since(self.liveness_version)
                .cloned()
                .collect();
            self.liveness_version = input.reaches.mark();
            for node in changed {
                self.invalidate_node(input.state, &node);
                self.unchecked.insert(node);
            }
        }
        if self.nodes_due.is_some_and(|due| due <= input.now) {
            self.nodes_due = None;
            self.settled
                .retain(|_, entry| !entry.depends_on_all_nodes && !entry.is_blocked);
        }
        let is_due = |entry: &Settled| entry.due.is_some_and(|due| due <= input.now);
        self.settled.retain(|_, entry| !is_due(entry));
        if self.has_events && self.throttled_until <= input.now {
            self.has_events = false;
            for service in std::mem::take(&mut self.status_changed) {
                self.settled.remove(&service);
            }
            self.settled.retain(|_, entry| !entry.is_blocked);
        }
    }

    fn settle(&mut self, pass: PlanPass<'_>) -> Plan {
        let input = pass.input;
        let state = input.state;
        // A cheap pass must not shorten the wait after an expensive one.
        let cost = pass.cost + COST_PER_BLOCKED_SERVICE * pass.pending.len() as u64;
        let throttled_until = input.now.plus(cost / COST_PER_MS);
        self.throttled_until = self.throttled_until.max(throttled_until);
        self.role_cooldown_until = pass.role_cooldown_until;
        self.scaler_states = pass.scaler_states;
        self.drain_stuck_since = pass.drain_stuck_since;
        self.drain_stuck_since
            .retain(|id, _| state.service(id).is_some());
        self.first_started = pass.first_started;
        let is_live = |id: &AssignmentId| state.assignment(id).is_some_and(Assignment::is_live);
        self.first_started.retain(|id, _| is_live(id));
        let later = self.nodes_due.into_iter().chain(pass.nodes_due);
        self.nodes_due = later.min();
        let mut plan = pass.plan;
        let changed: BTreeSet<&ServiceId> = plan
            .changes
            .iter()
            .filter_map(|change| service_of(state, change))
            .collect();
        // A removed service that never had a task does not come into scope again, so drop its entry
        // here.
        let pending_before = self.pending.len();
        let is_known = |id: &ServiceId| state.service(id).is_some() || pass.scope.contains(id);
        self.pending.retain(|id, _| is_known(id));
        let mut is_pending_changed = self.pending.len() != pending_before;
        for id in pass.scope {
            let reasons = pass.pending.get(id);
            if self.pending.get(id) != reasons {
                is_pending_changed = true;
                self.pending.remove(id);
                let reasons = reasons.map(|reasons| (id.clone(), reasons.clone()));
                self.pending.extend(reasons);
            }
            if changed.contains(id) || pass.unfinished.contains(id) {
                continue;
            }
            let settled = Settled {
                due: pass.due.get(id).copied(),
                is_blocked: reasons.is_some() || pass.blocked.contains(id),
                depends_on_all_nodes: state.service(id).is_some_and(|service| {
                    service.spec.mode.is_global()
                        || super::orchestrator::rebalance::is_enabled(state, service)
                }),
            };
            self.settled.insert(id.clone(), settled);
        }
        if is_pending_changed {
            plan.pending = Some(self.pending.clone());
        }
        let throttle = self.has_events.then_some(self.throttled_until);
        let due = self.settled.values().filter_map(|entry| entry.due);
        plan.wake_at = due
            .chain(self.nodes_due)
            .chain(self.volume_timers.due)
            .chain(throttle)
            .min();
        plan
    }
}

/// Returns true if a change records that a node has the wrong data, whose tasks must then stop.
fn has_mismatch(change: &Change) -> bool {
    let record = State::changed_record::<volumes::Dataset>(change);
    record.is_some_and(|(_, record)| {
        record
            .identities
            .values()
            .any(|copy| copy.mismatch.is_some())
    })
}

/// Returns the service that a change belongs to.
fn service_of<'a>(state: &'a State, change: &'a Change) -> Option<&'a ServiceId> {
    match change {
        Change::PutService(service) => Some(&service.id),
        Change::RemoveService(service) | Change::SetUpdateStatus { service, .. } => Some(service),
        Change::PutRevision(revision) => Some(&revision.service),
        Change::PutAssignment(assignment) => Some(&assignment.service),
        Change::Bind { assignment, .. }
        | Change::SetDesired { assignment, .. }
        | Change::RemoveAssignment(assignment)
        | Change::ReleaseAddresses(assignment) => {
            state.assignment(assignment).map(|task| &task.service)
        }
        Change::PutCluster(_)
        | Change::PutNode(_)
        | Change::RemoveNode(_)
        | Change::PutNetwork(_)
        | Change::RemoveNetwork(_)
        | Change::SetUnlockKey(_)
        | Change::PutAttachment(_)
        | Change::RemoveAttachment(..)
        | Change::PutFile(_)
        | Change::RemoveFile(_) => None,
        #[cfg(any(test, feature = "next"))]
        Change::Next(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::records::tests::Note;

    #[test]
    fn only_a_record_that_affects_plans_unsettles_services() {
        let state = State::default();
        let mut planner = Planner::default();
        let settled = Settled {
            due: None,
            is_blocked: false,
            depends_on_all_nodes: false,
        };
        planner.settled.insert("s1".into(), settled);
        let upgrade = state.put_record("", &Upgrade::default());
        planner.note(&state, &upgrade.unwrap().unwrap());
        assert_eq!(planner.settled.len(), 1);
        let note = state.put_record(
            "a",
            &Note {
                text: String::new(),
            },
        );
        planner.note(&state, &note.unwrap().unwrap());
        assert_eq!(planner.settled.len(), 0);
    }
}
