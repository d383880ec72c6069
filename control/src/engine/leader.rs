//! The leader's part of the engine: sends assignments and cluster info to nodes and processes
//! their reports.
//!
//! Invariant: a task status is accepted only from the node that owns the assignment. All state here
//! is rebuilt for each leadership, so nothing from an earlier one is trusted.

use super::*;
use crate::catalog::listing;
use crate::clock_skew::Skew;
use crate::dispatcher::assignments::{AffectedNodes, assignments};
use crate::dispatcher::delivery::{Dispatcher, PendingUpdates};
use crate::dispatcher::shared_info::SharedInfo;
use crate::gossip::Record;
use crate::outages::OutageEnd;
use crate::plan::{LivenessTracker, NodeLiveness as Planned, Planner};
use crate::wire::{Assign, ClusterInfo, Report, ReportAck};
use crate::worker::reporter::is_superseded;
use skep_units::Version;
use std::sync::Arc;

/// The leader's in-memory state, which is not replicated.
#[derive(Debug, Default)]
pub(super) struct LeaderState {
    pub(super) term: u64,
    pub(super) dispatcher: Dispatcher,
    /// Node liveness, in the form that the planner uses.
    pub(super) liveness: LivenessTracker,
    pub(super) planner: Planner,
    pub(super) stacks: crate::stack::Supervisor,
    /// Resource usage of the tasks of autoscaled services.
    pub(super) usage: BTreeMap<AssignmentId, TaskLoad>,
    /// The description that each node has reported.
    pub(super) descriptions: BTreeMap<NodeId, NodeDescription>,
    pub(super) storage: BTreeMap<NodeId, Arc<NodeStorage>>,
    /// The role in each node's certificate. Contains only nodes that have reported.
    pub(super) cert_roles: BTreeMap<NodeId, NodeRole>,
    /// Each node's state as it was last logged.
    pub(super) logged_states: BTreeMap<NodeId, NodeState>,
    /// How each node returned from an outage, kept until it is logged.
    pub(super) recoveries: BTreeMap<NodeId, OutageEnd>,
    skews: BTreeMap<NodeId, Skew>,
    /// Each node's recent report count, for rate limiting.
    report_limiters: BTreeMap<NodeId, ReportLimiter>,
    /// Nodes whose entry in `liveness` may be out of date.
    pub(super) dirty_liveness: DirtyNodes,
    /// Nodes whose address may differ from the one in the cluster state.
    pub(super) dirty_addresses: DirtyNodes,
    /// Until this time, planning waits for nodes that have not reported yet.
    plan_after: Millis,
    /// Managers that have announced that they are leaving.
    pub(super) leaving: BTreeSet<NodeId>,
    shared_info: SharedInfo,
    /// Each node's own role and addresses, as last sent.
    node_info: BTreeMap<NodeId, (NodeRole, Vec<Address>)>,
    /// The directory in `shared_info` lacks changes of services or networks.
    is_directory_stale: bool,
    /// Such changes alone do not trigger a rebuild of the directory before this time.
    directory_throttled_until: Millis,
    /// The log index of the last change to the catalogue's listing. `None` if it is not in use.
    pub(super) listing_stamp: Option<u64>,
}

/// Number of services and networks per 1 ms of pause after a directory rebuild. Rebuilding the
/// directory and the routes takes time per service, so the pause batches a burst of changes.
const ENTRIES_PER_PAUSE_MS: usize = 4;
/// A swarm with at most this many directory entries never pauses.
const UNBATCHED_ENTRIES: usize = 16;
/// Maximum pause after a directory rebuild, in ms.
const DIRECTORY_PAUSE_MS_MAX: u64 = 1_000;

/// How long a new leader waits for every node to report before it plans, in milliseconds. Covers a
/// handshake and a round trip on a slow network.
const PLAN_GRACE_MS: u64 = 1_000;
/// Maximum size of a node description, which is written to the Raft log. Plugins, labels and
/// certificates take about 3,000 bytes.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Maximum length of an attempt's status message and of its error. The runtime's longest errors
/// have a few hundred bytes.
const MESSAGE_BYTES_MAX: usize = 2 << 10;
/// Maximum size of the attempts kept per assignment, newest first. They stay in the leader's
/// memory, and a report can be 16 MB.
const OBSERVED_BYTES_MAX: usize = 256 << 10;

/// Maximum reports accepted per node and second. Further ones are not acknowledged, so the node
/// resends them. A correct node waits for each acknowledgement and sends about 200 reports while it
/// starts 50 containers.
const REPORTS_PER_SECOND_MAX: u32 = 500;
const SECOND_MS: u64 = 1_000;

/// Counts one node's reports in the current second.
#[derive(Debug, Default)]
struct ReportLimiter {
    window_start: Millis,
    reports: u32,
    /// The sequence number of the latest report.
    last_number: u64,
    /// The rate limit warning was already logged.
    is_warned: bool,
}

impl ReportLimiter {
    /// Counts a report. Returns false if it is out of order or over the rate limit.
    fn admit(&mut self, now: Millis, node: &NodeId, number: u64) -> bool {
        if is_superseded(number, self.last_number) {
            return false;
        }
        self.last_number = number;
        if now.since(self.window_start) >= SECOND_MS {
            self.window_start = now;
            self.reports = 0;
        }
        self.reports = self.reports.saturating_add(1);
        let is_allowed = self.reports <= REPORTS_PER_SECOND_MAX;
        if !is_allowed && !self.is_warned {
            self.is_warned = true;
            log::warn!(
                "node {node} reports more than {REPORTS_PER_SECOND_MAX} times a second: the excess is dropped"
            );
        }
        is_allowed
    }
}

impl LeaderState {
    /// Updates the grants of the `regranted` nodes, and the rest of the cluster info if `rebuilds` is
    /// set. Returns true if anything has changed.
    fn update_shared_info(
        &mut self,
        now: Millis,
        state: &State,
        regranted: &DirtyNodes,
        rebuilds: bool,
    ) -> bool {
        let has_changed = self.shared_info.update(state, regranted, rebuilds);
        if rebuilds {
            let batched = self
                .shared_info
                .entry_count()
                .saturating_sub(UNBATCHED_ENTRIES);
            let pause_ms = (batched / ENTRIES_PER_PAUSE_MS) as u64;
            self.directory_throttled_until = now.plus(pause_ms.min(DIRECTORY_PAUSE_MS_MAX));
            self.is_directory_stale = false;
        }
        if has_changed {
            self.dispatcher.queue_all(state.version(), false);
        }
        has_changed
    }

    /// Returns the message that brings the cluster info of `node` up to date.
    fn info_message(&self, node: &Node) -> Message {
        // 0.5.0 would skip the changes.
        let description = self.descriptions.get(&node.id);
        let version = description.and_then(|it| Version::parse(&it.engine.engine_version));
        match self.dispatcher.acked_info(&node.id) {
            Some(since) if version != Some(Version::FLOOR) => {
                let changes = self.shared_info.changes(self.term, node, since);
                Message::InfoChanges(Box::new(changes))
            }
            _ => Message::ClusterInfo {
                info: Box::new(self.shared_info.whole(self.term, node)),
                records: self.shared_info.records().clone(),
            },
        }
    }

    /// Returns when the postponed changes of services go into the directory.
    pub(super) fn directory_due(&self) -> Option<Millis> {
        self.is_directory_stale
            .then_some(self.directory_throttled_until)
    }

    /// Marks the liveness and address of `nodes` as possibly changed.
    pub(super) fn mark_dirty(&mut self, nodes: &DirtyNodes) {
        self.dirty_liveness.merge(nodes);
        self.dirty_addresses.merge(nodes);
    }

    /// Updates the planner's view of node liveness. `undelivered` returns the assignments that a
    /// lost node never received.
    pub(super) fn update_liveness(
        &mut self,
        now: Millis,
        state: &State,
        reach: &Liveness,
        own: &NodeId,
        undelivered: impl Fn(&NodeId) -> BTreeSet<AssignmentId>,
    ) {
        let dirty = std::mem::take(&mut self.dirty_liveness);
        if dirty.all {
            self.liveness.retain(|node| state.node(node).is_some());
        }
        for id in dirty.iter_among(state.nodes().map(|node| &node.id)) {
            if state.node(id).is_none() {
                self.liveness.forget(id);
                continue;
            }
            let has_reported = id == own || self.cert_roles.contains_key(id);
            let undelivered = if reach.is_cut_off(id) {
                undelivered(id)
            } else {
                BTreeSet::new()
            };
            let reach = match reach.state(id) {
                NodeState::Ready if has_reported => Planned::Up,
                NodeState::Ready | NodeState::Unknown => Planned::Unknown,
                NodeState::Down | NodeState::Disconnected => Planned::Down,
            };
            self.liveness.note(now, id, reach);
            self.liveness.note_untaken(id, undelivered);
        }
    }

    /// Records that a node has applied its assignments as of log index `generation`, which confirms
    /// the assignments that ended before it.
    fn record_generation(&mut self, state: &State, node: &NodeId, generation: u64) {
        let before = self.liveness.note_generation(node, generation);
        if generation > before {
            let is_newly_ended = |it: &&Assignment| !it.is_live() && it.meta.version.index > before;
            for ended in state.assignments_on(node).filter(is_newly_ended) {
                self.planner.saw(state, &ended.id);
            }
        }
    }

    /// Drops all state for a node that was removed from the cluster.
    fn remove_node(&mut self, node: &NodeId) {
        self.node_info.remove(node);
        self.dispatcher.remove(node);
        self.descriptions.remove(node);
        self.storage.remove(node);
        self.cert_roles.remove(node);
        self.report_limiters.remove(node);
        self.skews.remove(node);
        self.logged_states.remove(node);
        self.recoveries.remove(node);
    }

    fn accept_description(&mut self, node: &NodeId, description: &NodeDescription) {
        if encoded_len(description) > DESCRIPTION_BYTES_MAX {
            return log::warn!(
                "node {node} sent a description larger than {DESCRIPTION_BYTES_MAX} bytes: ignored"
            );
        }
        self.set_description(node, description);
    }

    /// Records a node's description and notifies the planner if it changed.
    pub(super) fn set_description(&mut self, node: &NodeId, description: &NodeDescription) {
        // The leader's own has passed no decoder, and would differ from the stored one for ever.
        let mut description = description.clone();
        description.hostname = skep_model::clean_name(&description.hostname);
        if self.descriptions.get(node) != Some(&description) {
            self.descriptions.insert(node.clone(), description);
            self.planner.described(node);
        }
    }
}

impl Engine {
    /// Returns true if this leader may plan: it has a lease, the directory is current, and every
    /// node has reported, is down, or has had time to report.
    pub(super) fn may_plan(&self, now: Millis) -> bool {
        // A burst of changes is planned in batches too, when the directory is rebuilt.
        let leader = self
            .leader_state()
            .filter(|leader| !leader.is_directory_stale);
        let Some(leader) = leader.filter(|_| self.has_lease()) else {
            return false;
        };
        let is_known = |node: &Node| match self.liveness.state(&node.id) {
            NodeState::Down | NodeState::Disconnected => true,
            NodeState::Unknown => false,
            NodeState::Ready => {
                self.node.as_ref() == Some(&node.id) || leader.cert_roles.contains_key(&node.id)
            }
        };
        leader.plan_after <= now || self.state.nodes().all(is_known)
    }
    pub(super) fn plan_due(&self, now: Millis) -> Option<Millis> {
        let after = self.leader_state()?.plan_after;
        (after > now && !self.may_plan(now)).then_some(after)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.manager
            .as_ref()
            .is_some_and(|it| it.leader_state.is_some())
    }
    /// Returns whether this node is the leader and a quorum has responded recently.
    pub(super) fn has_lease(&self) -> bool {
        self.is_leader() && self.manager.as_ref().is_some_and(|it| it.raft.has_lease())
    }
    pub(super) fn leader_state(&self) -> Option<&LeaderState> {
        self.manager.as_ref()?.leader_state.as_ref()
    }
    pub(super) fn leader_state_mut(&mut self) -> Option<&mut LeaderState> {
        self.manager.as_mut()?.leader_state.as_mut()
    }

    /// Initializes the leader state after this node has won `term`.
    pub(super) fn become_leader(&mut self, at: Moment, term: u64) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        let Some(own) = &self.node else {
            return;
        };
        log::info!("this node leads the swarm, in term {term}");
        let mut leader = LeaderState {
            term,
            plan_after: at.now.plus(PLAN_GRACE_MS),
            dirty_liveness: DirtyNodes::all(),
            dirty_addresses: DirtyNodes::all(),
            usage: self.worker.loads().collect(),
            ..LeaderState::default()
        };
        for node in self.state.nodes().filter(|node| node.id != *own) {
            leader.dispatcher.add(&node.id, self.state.version());
        }
        let is_alone = self.state.nodes().all(|node| node.id == *own);
        manager.leader_state = Some(leader);
        manager.replan();
        let own = own.clone();
        if !is_alone {
            self.liveness.start_grace(at.now);
            self.wait_for_late_nodes(at.now);
        }
        // Drop the task states of other nodes, which were reported to an earlier leader.
        let worker = &self.worker;
        self.observed.retain(|id, _| worker.seen(id).is_some());
        for (id, result) in crate::plan::recorded_results(&self.state) {
            self.observed.entry(id).or_insert(result);
        }
        self.follow_leader(term, &own);
        self.schedule_updates(at, &AffectedNodes::everything());
    }

    /// Drops the leader state after this node has lost leadership.
    pub(super) fn step_down(&mut self, now: Millis, effects: &mut Effects) {
        if let Some(manager) = &mut self.manager {
            if let Some(leader) = manager.leader_state.take() {
                log::info!(
                    "this node is no longer the leader, after term {}",
                    leader.term
                );
                manager.park_proposal(leader.term, now);
            }
            self.liveness.clear_silent();
            manager.clear_plans();
            for (ticket, error) in manager.abort_pending() {
                effects.answers.push((ticket, Err(error)));
            }
        }
        self.reporter.set_leader(None);
    }

    /// Schedules updates for the nodes that a change of the cluster state affects.
    pub(super) fn schedule_updates(&mut self, at: Moment, affected: &AffectedNodes) {
        let Some(own) = self.node.clone() else {
            return;
        };
        let Some(manager) = &mut self.manager else {
            return;
        };
        let Some(leader) = &mut manager.leader_state else {
            return;
        };
        let version = self.state.version();
        for node in affected.nodes.iter().filter(|node| **node != own) {
            if self.state.node(node).is_some() {
                leader.dispatcher.queue_assignments(node, version);
            }
        }
        if affected.all {
            leader.dispatcher.queue_all(version, true);
        }
        if affected.listing {
            let stamp = listing::is_in_use(&self.state).then_some(version);
            if std::mem::replace(&mut leader.listing_stamp, stamp) != stamp {
                self.is_record_stale = true;
                self.stale_routes.nodes.insert(own.clone());
            }
        }
        leader.is_directory_stale |= affected.directory;
        // A node must know a service and its networks before it gets a task. And one version of the
        // cluster info must not be sent with two directories.
        let is_urgent =
            affected.all || !affected.nodes.is_empty() || !affected.node_records.is_empty();
        let is_due = is_urgent || leader.directory_throttled_until <= at.now;
        let rebuilds = affected.cluster_info || (leader.is_directory_stale && is_due);
        if rebuilds || is_urgent {
            self.update_cluster_info(at.now, &own, affected, rebuilds);
        }
        if affected.all || affected.nodes.contains(&own) {
            self.worker.assign(at, assignments(&self.state, &own));
            self.stale_routes.nodes.insert(own);
        }
    }

    /// Updates the shared cluster info if `rebuilds` is set, and the grants, roles and addresses of the
    /// `affected` nodes.
    fn update_cluster_info(
        &mut self,
        now: Millis,
        own: &NodeId,
        affected: &AffectedNodes,
        rebuilds: bool,
    ) {
        let dirty = &affected.node_records;
        let state = &self.state;
        let Some(manager) = &mut self.manager else {
            return;
        };
        let is_alone = manager.is_alone();
        let Some(leader) = &mut manager.leader_state else {
            return;
        };
        leader.mark_dirty(dirty);
        let version = state.version();
        let info = dirty.iter_among(leader.node_info.keys());
        let removed = info.filter(|id| state.node(id).is_none());
        let removed: Vec<NodeId> = removed.cloned().collect();
        let ids = dirty.iter_among(state.nodes().map(|node| &node.id));
        let mut has_others = false;
        for id in ids.chain(&removed) {
            let info = state.node(id).map(|node| {
                let addresses = node.addresses.clone();
                (node.certified_role(), addresses)
            });
            if info.as_ref() == leader.node_info.get(id) {
                continue;
            }
            let Some(info) = info else {
                // Messages no longer reach a removed node. It learns of its removal when it next
                // connects.
                leader.remove_node(id);
                self.liveness.remove(id);
                continue;
            };
            leader.node_info.insert(id.clone(), info);
            has_others = true;
            if id != own {
                leader.dispatcher.add(id, version);
            }
        }
        leader
            .leaving
            .retain(|id| state.node(id).is_some_and(|it| it.raft_id.is_some()));
        let mut regranted = dirty.clone();
        regranted.nodes.extend(affected.nodes.iter().cloned());
        let has_changed = leader.update_shared_info(now, state, &regranted, rebuilds);
        if has_others {
            // The changed nodes acknowledge this version. The others need no update.
            leader.shared_info.advance(state);
        }
        if let Some(node) = state.node(own)
            && (rebuilds || has_changed || dirty.nodes.contains(own))
        {
            let own_info = leader.shared_info.whole(leader.term, node);
            let records = leader.shared_info.records().clone();
            self.set_node_records(records);
            // A single node restarts from the cluster state. Persist cluster info when there are
            // other nodes, so that the node log shows this if the cluster state is damaged.
            let has_peers = |info: &ClusterInfo| info.managers.len() > 1;
            let had_peers = self.cluster_info.as_deref().is_some_and(has_peers);
            let should_persist = !is_alone || had_peers || has_peers(&own_info);
            self.apply_cluster_info(now, own_info, should_persist);
        }
        self.announce_to_nodes(now, dirty);
    }

    /// Sends pending updates to the nodes.
    pub(super) fn send_updates(&mut self, now: Millis, effects: &mut Effects) {
        let Some(leader) = self.leader_state_mut() else {
            return;
        };
        for pending in leader.dispatcher.take_pending(now) {
            self.send_update(&pending, effects);
        }
    }

    fn send_update(&self, pending: &PendingUpdates, effects: &mut Effects) {
        let Some(leader) = self.leader_state() else {
            return;
        };
        let Some(node) = self.state.node(&pending.node) else {
            return;
        };
        // Send cluster info before the assignments, so that the node knows the networks before the
        // tasks that use them.
        if pending.info {
            self.send(&node.id, leader.info_message(node), effects);
        }
        if pending.assignment {
            let assign = Assign {
                term: leader.term,
                set: assignments(&self.state, &node.id),
            };
            self.send(&node.id, Message::Assign(Box::new(assign)), effects);
        }
    }

    /// Processes a node's report of its description and task states.
    pub(super) fn handle_report(
        &mut self,
        at: Moment,
        from: &Peer,
        report: Report,
        storage: Option<Arc<NodeStorage>>,
    ) {
        let now = at.now;
        let id = &from.node;
        let Some(manager) = &mut self.manager else {
            return;
        };
        let Some(leader) = &mut manager.leader_state else {
            return;
        };
        let admit = |limiter: &mut ReportLimiter| limiter.admit(now, id, report.number);
        if self.state.node(id).is_none()
            || !admit(leader.report_limiters.entry(id.clone()).or_default())
        {
            return;
        }
        leader
            .dispatcher
            .on_ack(id, report.generation, report.bulletin);
        self.liveness.set_silent(now, id, false);
        let wants_full = !report.is_whole && !leader.cert_roles.contains_key(id);
        if !wants_full {
            if let Some(description) = &report.description {
                leader.accept_description(id, description);
                let storage = storage.map(|it| super::storage::rebase(it, report.now, now));
                leader.set_storage(id, storage);
            }
            if leader.cert_roles.insert(id.clone(), from.role).is_none() {
                leader.dirty_liveness.nodes.insert(id.clone());
            }
            leader.record_generation(&self.state, id, report.generation);
            let mut reported: BTreeSet<AssignmentId> = BTreeSet::new();
            for (assignment, observed) in report.seen {
                let it = self.state.assignment(&assignment);
                if it.is_none_or(|it| it.node.as_ref() != Some(id)) {
                    continue;
                }
                reported.insert(assignment.clone());
                leader.planner.saw(&self.state, &assignment);
                if let Some(observed) = observed {
                    let mut observed =
                        rebase_timestamps(truncate_observed(observed), report.now, now);
                    let skew = leader.skews.entry(id.clone()).or_default();
                    // After a restart of its agent, a node's monotonic times are too late.
                    let clocks = (!report.is_whole).then_some((now, at.wall));
                    skew.correct(&mut observed, self.observed.get(&assignment), clocks);
                    self.observed.insert(assignment, observed);
                } else {
                    self.observed.remove(&assignment);
                }
            }
            let own = |load: &(AssignmentId, TaskLoad)| reported.contains(&load.0);
            leader.usage.extend(report.loads.into_iter().filter(own));
            if report.is_whole {
                for it in self.state.assignments_on(id) {
                    if !reported.contains(&it.id) {
                        leader.planner.saw(&self.state, &it.id);
                        self.observed.remove(&it.id);
                    }
                }
            }
            manager.replan();
        }
        self.acknowledge(from, report.number, wants_full);
    }

    /// Acknowledges a report, which renews the leases of the node's fenced tasks.
    fn acknowledge(&mut self, from: &Peer, number: u64, wants_full: bool) {
        let id = &from.node;
        // Never acknowledge without a lease or to a down node. Its fenced tasks would keep running
        // after they were replaced.
        let leased = self.manager.as_ref().filter(|it| it.raft.has_lease());
        let Some(manager) = leased.filter(|_| !self.liveness.is_down(id)) else {
            return;
        };
        let reported = ReportAck {
            term: manager
                .leader_state
                .as_ref()
                .map_or(0, |leader| leader.term),
            number,
            wants_whole: wants_full,
        };
        let to = Contact {
            node: id.clone(),
            addr: from.addr,
        };
        let message = Message::Reported(reported);
        self.replies.push((to, message));
    }

    /// Handles a node's announcement that it is leaving.
    pub(super) fn handle_leaving(&mut self, now: Millis, node: &NodeId) {
        let is_manager = self.state.node(node).is_some_and(|it| it.raft_id.is_some());
        if is_manager && let Some(manager) = &mut self.manager {
            if let Some(leader) = &mut manager.leader_state {
                leader.leaving.insert(node.clone());
            }
            // It still counts toward the quorum until it is removed from Raft.
            return manager.replan();
        }
        match &mut self.gossip {
            // The message may arrive late, after the node has joined again.
            Some(gossip) => gossip.farewell(now, node),
            None if self.liveness.mark_gone(node) => self.on_liveness_changed(),
            None => {}
        }
    }
}

/// Returns the assignments of `node` that it has neither reported to this leader nor listed in its
/// gossip record, which other nodes relay.
pub(super) fn undelivered_assignments(
    state: &State,
    observed: &BTreeMap<AssignmentId, Observed>,
    record: Option<&Record>,
    node: &NodeId,
) -> BTreeSet<AssignmentId> {
    let Some(record) = record else {
        return BTreeSet::new();
    };
    let received = record.tasks();
    let assigned = state.assignments_on(node).map(|it| &it.id);
    let undelivered = assigned.filter(|id| !observed.contains_key(*id) && !received.contains(*id));
    undelivered.cloned().collect()
}

/// Returns the encoded size in bytes.
fn encoded_len(value: &impl serde::Serialize) -> usize {
    crate::codec::encode(value).len()
}

/// Truncates a reported state to the size limits, which a correct node never exceeds.
fn truncate_observed(mut observed: Observed) -> Observed {
    let surplus = observed.attempts.len().saturating_sub(ATTEMPTS_MAX);
    observed.attempts.drain(..surplus);
    let mut budget = OBSERVED_BYTES_MAX;
    let mut fits = 0;
    for attempt in observed.attempts.iter_mut().rev() {
        for text in [&mut attempt.status.message, &mut attempt.status.err] {
            text.truncate(text.floor_char_boundary(MESSAGE_BYTES_MAX));
            text.shrink_to_fit();
        }
        let Some(left) = budget.checked_sub(encoded_len(attempt)) else {
            break;
        };
        budget = left;
        fits += 1;
    }
    let surplus = observed.attempts.len() - fits;
    observed.attempts.drain(..surplus);
    observed
}

/// Converts the monotonic timestamps in `observed` from the sender's clock to this node's.
fn rebase_timestamps(mut observed: Observed, theirs: Millis, ours: Millis) -> Observed {
    let rebase = |at: Millis| match at {
        Millis(0) => at,
        at => Millis(ours.0.saturating_sub(theirs.since(at))),
    };
    for attempt in &mut observed.attempts {
        attempt.running_since = attempt.running_since.map(rebase);
        attempt.ended = attempt.ended.map(rebase);
    }
    observed
}
