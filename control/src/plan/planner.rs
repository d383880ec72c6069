//! Incremental planning: each pass examines only the services that an event has affected.
//!
//! Invariant: a service that a pass skips would have produced no changes. A fresh planner plans
//! everything, so a new leader needs no special path. A service is settled only after a pass
//! produced no changes for it, so changes that were never committed are planned again.

use super::*;

/// Conservative estimate of the assignments examined per millisecond. After a pass, the planner
/// waits for the pass's estimated duration before it reacts to status reports, so planning uses at
/// most half a core.
const LOOKS_PER_MS: u64 = 100;
/// Cost of a blocked service, in assignments. Each pass builds its requirements and tries every
/// node.
const LOOKS_PER_HELD_SERVICE: u64 = 20;

/// A service that needs no pass for now.
#[derive(Debug)]
struct Settled {
    /// When to replan it if no event occurs first.
    due: Option<Millis>,
    /// It is blocked by something else in the cluster, so any event may unblock it.
    is_held: bool,
    /// A change to any node affects it.
    is_wide: bool,
}

/// State carried between passes. The engine keeps one while this node is leader, and notifies it of
/// every change before applying it and of every task status change.
#[derive(Debug, Default)]
pub struct Planner {
    settled: BTreeMap<ServiceId, Settled>,
    /// Services whose observed state has changed.
    noisy: BTreeSet<ServiceId>,
    /// An event has occurred since blocked services were last planned.
    is_stirred: bool,
    /// `noisy` and blocked services are not replanned before this time.
    pub(super) rests_until: Millis,
    /// The mark of [`Reaches`] at the last pass.
    reaches_mark: u64,
    /// When to reconsider node roles.
    nodes_due: Option<Millis>,
    /// No role changes before this time.
    roles_rest_until: Millis,
    pending: BTreeMap<ServiceId, Unplaced>,
    trends: BTreeMap<ServiceId, scale::Trend>,
    nowhere: BTreeMap<ServiceId, Millis>,
    first_up: BTreeMap<AssignmentId, Millis>,
    rows: nodes::Rows,
    /// Nodes that may have more tasks than they can hold.
    unchecked: BTreeSet<NodeId>,
}

impl Planner {
    /// Marks what is affected by a change that is about to be applied to `state`.
    pub fn note(&mut self, state: &State, change: &Change) {
        self.rows.note_change(state, change);
        match change {
            Change::PutCluster(_) => self.settled.clear(),
            Change::PutNode(node) => self.stir_node(state, &node.id),
            Change::RemoveNode(node) => self.stir_node(state, node),
            change => {
                if let Some(service) = service_of(state, change) {
                    self.settled.remove(service);
                }
            }
        }
        self.is_stirred = true;
    }

    /// Records that an assignment's observed state has changed.
    pub fn saw(&mut self, state: &State, assignment: &AssignmentId) {
        if let Some(assignment) = state.assignment(assignment)
            && !self.noisy.contains(&assignment.service)
        {
            self.noisy.insert(assignment.service.clone());
        }
        self.is_stirred = true;
    }

    /// Records that a node's description has changed.
    pub fn described(&mut self, node: &NodeId) {
        self.rows.note(node);
    }

    fn stir_node(&mut self, state: &State, node: &NodeId) {
        for assignment in state.assignments_on(node) {
            self.settled.remove(&assignment.service);
        }
        self.settled.retain(|_, of| !of.is_wide && !of.is_held);
        self.is_stirred = true;
    }

    /// Runs one pass over the services that are not settled.
    pub fn plan(&mut self, world: World<'_>, random: &mut Random) -> Plan {
        self.look(world);
        while let Some(node) = self.unchecked.first() {
            let changes = shed::plan(world, node);
            if !changes.is_empty() {
                return Plan {
                    changes,
                    ..Plan::default()
                };
            }
            self.unchecked.pop_first();
        }
        let scope: BTreeSet<&ServiceId> = world
            .state
            .services()
            .map(|service| &service.id)
            .chain(world.state.services_assigned())
            .filter(|id| !self.settled.contains_key(*id))
            .collect();
        let mut draft = Draft::new(world, scope, random);
        draft.roles_rest_until = self.roles_rest_until;
        draft.trends = std::mem::take(&mut self.trends);
        draft.nowhere = std::mem::take(&mut self.nowhere);
        draft.first_up = std::mem::take(&mut self.first_up);
        draft.run(&mut self.rows);
        self.settle(draft)
    }

    /// Marks services as unsettled if they are due or affected by a change in liveness or task
    /// status.
    fn look(&mut self, world: World<'_>) {
        if world.reaches.mark() != self.reaches_mark {
            let changed: Vec<NodeId> = world
                .reaches
                .changed_since(self.reaches_mark)
                .cloned()
                .collect();
            self.reaches_mark = world.reaches.mark();
            for node in changed {
                self.stir_node(world.state, &node);
                self.unchecked.insert(node);
            }
        }
        if self.nodes_due.is_some_and(|due| due <= world.now) {
            self.nodes_due = None;
            self.settled.retain(|_, of| !of.is_wide && !of.is_held);
        }
        let is_due = |of: &Settled| of.due.is_some_and(|due| due <= world.now);
        self.settled.retain(|_, of| !is_due(of));
        if self.is_stirred && self.rests_until <= world.now {
            self.is_stirred = false;
            for service in std::mem::take(&mut self.noisy) {
                self.settled.remove(&service);
            }
            self.settled.retain(|_, of| !of.is_held);
        }
    }

    fn settle(&mut self, draft: Draft<'_>) -> Plan {
        let world = draft.world;
        let state = world.state;
        // A cheap pass must not shorten the wait after an expensive one.
        let looks = draft.looks + LOOKS_PER_HELD_SERVICE * draft.pending.len() as u64;
        let rests_until = world.now.plus(looks / LOOKS_PER_MS);
        self.rests_until = self.rests_until.max(rests_until);
        self.roles_rest_until = draft.roles_rest_until;
        self.trends = draft.trends;
        self.nowhere = draft.nowhere;
        self.nowhere.retain(|id, _| state.service(id).is_some());
        self.first_up = draft.first_up;
        let is_live = |id: &AssignmentId| state.assignment(id).is_some_and(Assignment::is_live);
        self.first_up.retain(|id, _| is_live(id));
        let later = self.nodes_due.into_iter().chain(draft.nodes_due);
        self.nodes_due = later.min();
        let mut plan = draft.plan;
        let busy: BTreeSet<&ServiceId> = plan
            .changes
            .iter()
            .filter_map(|change| service_of(state, change))
            .collect();
        // A removed service that never had a task does not come into scope again, so drop its entry
        // here.
        let explained = self.pending.len();
        let is_known = |id: &ServiceId| state.service(id).is_some() || draft.scope.contains(id);
        self.pending.retain(|id, _| is_known(id));
        let mut is_explained_anew = self.pending.len() != explained;
        for id in draft.scope {
            let why = draft.pending.get(id);
            if self.pending.get(id) != why {
                is_explained_anew = true;
                self.pending.remove(id);
                let why = why.map(|why| (id.clone(), why.clone()));
                self.pending.extend(why);
            }
            if busy.contains(id) || draft.unfinished.contains(id) {
                continue;
            }
            let settled = Settled {
                due: draft.due.get(id).copied(),
                is_held: why.is_some() || draft.held.contains(id),
                is_wide: state.service(id).is_some_and(|service| {
                    service.spec.mode.is_global() || rebalance::is_wanted(state, service)
                }),
            };
            self.settled.insert(id.clone(), settled);
        }
        if is_explained_anew {
            plan.pending = Some(self.pending.clone());
        }
        let rest = Some(self.rests_until).filter(|_| self.is_stirred);
        let due = self.settled.values().filter_map(|of| of.due);
        plan.wake_at = due.chain(self.nodes_due).chain(rest).min();
        plan
    }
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
            state.assignment(assignment).map(|of| &of.service)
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
