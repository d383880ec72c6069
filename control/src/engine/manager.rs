//! The manager's part of the engine: turns requests and plans into Raft proposals, one at a time,
//! and applies committed entries.

use super::leader::LeaderState;
use super::unresolved::UnresolvedProposal;
use super::*;
use crate::plan::PlanInput;
use crate::request::{self, Context, LeaderTime, ManagerCounts};
use crate::stack;
use crate::state::Change;
use crate::view::NOT_A_MANAGER;
use crate::view::events::NodeEventTracker;
use skep_model::error::{LOCKED, NOT_THE_LEADER};

/// Maximum number of queued requests. Further ones are rejected, because no client would wait that
/// long.
const REQUESTS_MAX: usize = 1024;

/// How long a request waits for a leader, in milliseconds. An election takes 1.5 s.
const REQUEST_WAIT_MS: u64 = 3_000;

/// How long a read waits for the changes queued before it, in milliseconds. It usually sees their
/// plans too, but must not wait for a slow disk.
const READ_WAIT_MS: u64 = 1_000;

/// A plan with this many changes is likely to be followed by another. Requests run in between, so
/// that a service that keeps the planner busy can be removed.
const LARGE_PLAN: usize = 1_000;

/// Maximum number of ticks to sleep through: the longest election timeout.
const SKIPPED_TICKS_MAX: usize = *crate::consensus::ELECTION_TICKS.end();

/// The response to send when a proposal commits.
pub(super) type Reply = Option<(Ticket, RequestReply)>;

/// A queued request.
pub(super) struct QueuedRequest {
    /// Empty if no client ordered it.
    caller: String,
    ticket: Ticket,
    request: Request,
    queued_at: Millis,
}

/// The state that a node has only while it is a manager.
pub(super) struct Manager {
    pub(super) raft: Quorum,
    /// Number of the last ready whose records are queued. `writing_ready` is the last one in the
    /// write in flight.
    pub(super) queued_ready: u64,
    writing_ready: u64,
    /// The first proposal of a new or forced new cluster.
    pub(super) initial_proposal: Option<(Ticket, Vec<Change>, RequestReply)>,
    pub(super) requests: VecDeque<QueuedRequest>,
    /// The single proposal in flight.
    pub(super) proposal: Option<(u64, Reply)>,
    pub(super) unresolved: Vec<UnresolvedProposal>,
    /// Responses that wait for a quorum to confirm leadership, by read number.
    pub(super) reads: BTreeMap<u64, (Ticket, Result<RequestReply, ApiError>)>,
    pub(super) is_plan_stale: bool,
    /// The last proposal was a large plan, so a waiting request goes next.
    pub(super) prefers_requests: bool,
    plan_due: Option<Millis>,
    pub(super) unplaced: BTreeMap<ServiceId, Unplaced>,
    /// The time of the next tick. `None` while this is the only Raft member.
    pub(super) tick_due: Option<Millis>,
    /// The Raft membership may differ from the desired one.
    pub(super) is_membership_stale: bool,
    /// Set while this node is the leader and has applied the entries of earlier terms.
    pub(super) leader_state: Option<LeaderState>,
    pub(super) node_events: NodeEventTracker,
}

impl Manager {
    pub(super) fn new(
        raft: Quorum,
        initial_proposal: Option<(Ticket, Vec<Change>, RequestReply)>,
    ) -> Self {
        Self {
            raft,
            queued_ready: 0,
            writing_ready: 0,
            initial_proposal,
            requests: VecDeque::new(),
            proposal: None,
            unresolved: Vec::new(),
            reads: BTreeMap::new(),
            is_plan_stale: true,
            prefers_requests: false,
            plan_due: None,
            unplaced: BTreeMap::new(),
            tick_due: None,
            is_membership_stale: true,
            leader_state: None,
            node_events: NodeEventTracker::new(),
        }
    }

    pub(super) fn replan(&mut self) {
        self.is_plan_stale = true;
        self.is_membership_stale = true;
    }
    pub(super) fn wake(&mut self, now: Millis) {
        if self.plan_due.is_some_and(|due| due <= now) {
            // The next plan sets a new deadline. It may have to wait for a write first.
            self.plan_due = None;
            self.is_plan_stale = true;
        }
    }
    pub(super) fn next_deadline(&self, is_stopping: bool) -> Option<Millis> {
        let request_deadline = self
            .requests
            .front()
            .filter(|_| self.leader_state.is_none());
        let request_deadline =
            request_deadline.map(|queued| queued.queued_at.plus(REQUEST_WAIT_MS));
        let skipped_ms = || self.skippable_ticks(is_stopping) * crate::consensus::TICK_MS;
        let tick = self.tick_due.map(|due| due.plus(skipped_ms()));
        let unresolved = self.unresolved.iter().map(|it| it.deadline).min();
        let read = self.first_read().map(|(_, due)| due);
        let all = [self.plan_due, tick, request_deadline, unresolved, read];
        all.into_iter().flatten().min()
    }
    /// Returns the position of a leader's first queued read, and when it stops waiting.
    fn first_read(&self) -> Option<(usize, Millis)> {
        self.leader_state.as_ref()?;
        let mut queue = self.requests.iter().enumerate();
        let (position, read) = queue.find(|(_, it)| matches!(it.request, Request::Barrier))?;
        Some((position, read.queued_at.plus(READ_WAIT_MS)))
    }
    /// Returns how many ticks may be slept through. None are while the agent is stopping.
    pub(super) fn skippable_ticks(&self, is_stopping: bool) -> u64 {
        if is_stopping {
            0
        } else {
            self.raft.quiet_ticks().min(SKIPPED_TICKS_MAX) as u64
        }
    }
    pub(super) fn unplaced(&self) -> &BTreeMap<ServiceId, Unplaced> {
        &self.unplaced
    }
    pub(super) fn is_alone(&self) -> bool {
        self.raft.is_alone()
    }
    /// Schedules a plan for `when` at the latest.
    pub(super) fn schedule_plan(&mut self, when: Millis) {
        self.plan_due = self.plan_due.into_iter().chain([when]).min();
    }
    /// Clears the planning state after the loss of leadership.
    pub(super) fn clear_plans(&mut self) {
        self.plan_due = None;
        self.unplaced.clear();
    }
    /// Records that the queued records are now in the write in flight.
    pub(super) fn on_write_started(&mut self) {
        self.writing_ready = self.queued_ready;
    }
    /// Reports to Raft that the write in flight is durable.
    pub(super) fn on_stored(&mut self) {
        self.raft.stored(self.writing_ready);
        self.is_membership_stale = true;
    }
    pub(super) fn compact(&mut self, state: &State) -> Vec<Record> {
        self.raft.compact(state.to_snapshot())
    }
    pub(super) fn can_propose(&self) -> bool {
        self.proposal.is_none() && self.leader_state.is_some() && !self.raft.is_handing_over()
    }
    /// Returns the term if this node is the leader and has applied all earlier committed entries.
    pub(super) fn leader_term(&self) -> Option<u64> {
        let is_ready = self.raft.is_leader() && self.raft.has_caught_up();
        is_ready.then(|| self.raft.term())
    }

    pub(super) fn leader_time(&self, now: Millis) -> LeaderTime {
        let term = self.raft.term();
        LeaderTime { term, now }
    }

    /// Abandons the pending proposal and reads, and returns an error for each.
    pub(super) fn abort_pending(&mut self) -> Vec<(Ticket, ApiError)> {
        let proposed = self.proposal.take().and_then(|(_, reply)| reply);
        let proposed = proposed.map(|(ticket, _)| (ticket, ApiError::unavailable(OUTCOME_UNKNOWN)));
        let reads = std::mem::take(&mut self.reads).into_values();
        let reads = reads.map(|(ticket, _)| ticket);
        let reads = reads.map(|ticket| (ticket, ApiError::no_leader()));
        proposed.into_iter().chain(reads).collect()
    }

    /// Removes and returns the tickets of all pending requests.
    pub(super) fn drain_tickets(&mut self) -> Vec<Ticket> {
        let aborted = self.abort_pending().into_iter().map(|(ticket, _)| ticket);
        let aborted = aborted.chain(self.unresolved.drain(..).map(|it| it.ticket));
        let initial_proposal = self.initial_proposal.take().map(|(ticket, ..)| ticket);
        let waiting = self.requests.drain(..).map(|queued| queued.ticket);
        aborted.chain(initial_proposal).chain(waiting).collect()
    }
}

/// The error for a change whose outcome is unknown.
pub(super) const OUTCOME_UNKNOWN: &str = "the swarm lost its leader before the change was committed: it may or may not have been made. Inspect or list the objects to check before you retry";

/// Checks that every log entry decodes. Runs before this member acknowledges anything.
pub(super) fn validate_log(raft: &Quorum, max_version: u16) -> Result<(), String> {
    let mut log = raft.log();
    match log.find(|(_, data)| super::log_version::decode_entry(data, max_version).is_err()) {
        Some((index, _)) => Err(format!(
            "failed to decode entry {index} (possibly from a newer version)"
        )),
        None => Ok(()),
    }
}

impl Engine {
    pub(super) fn handle_request(
        &mut self,
        at: Moment,
        ticket: Ticket,
        request: Request,
        caller: String,
        effects: &mut Effects,
    ) {
        let reject = |error| (ticket, Err(error));
        if let Request::SwarmLeave { force } = request {
            return self.handle_leave_request(at, ticket, force, effects);
        }
        if let Some(error) = self.eviction_error() {
            effects.answers.push(reject(error));
            return;
        }
        if matches!(request, Request::LeadAlone) {
            match self.view().takeover() {
                Ok(takeover) if takeover.ends_quorum => {
                    return self.force_new_cluster(ticket, Vec::new(), effects);
                }
                Ok(_) => {}
                Err(error) => return effects.answers.push(reject(error)),
            }
        }
        let Some(manager) = &mut self.manager else {
            let error = match request {
                Request::SwarmInit(init) => self.init_cluster(ticket, &init).err(),
                Request::Restore(restore) => self.restore_cluster(at, ticket, *restore).err(),
                _ => Some(self.not_leader_error()),
            };
            effects.answers.extend(error.map(reject));
            return;
        };
        if manager.requests.len() >= REQUESTS_MAX {
            let message = format!("{REQUESTS_MAX} requests are already pending: try again later");
            effects.answers.push(reject(ApiError::unavailable(message)));
            return;
        }
        if let Request::SwarmInit(init) = &request
            && init.force_new_cluster
            && !manager.is_alone()
        {
            return match request::force_new_changes(&self.state, init, &mut self.random) {
                Ok(changes) => self.force_new_cluster(ticket, changes, effects),
                Err(error) => effects.answers.push(reject(error)),
            };
        }
        manager.requests.push_back(QueuedRequest {
            ticket,
            request,
            caller,
            queued_at: at.now,
        });
    }

    /// Rejects queued requests once another leader is known or they have waited `REQUEST_WAIT_MS`.
    /// Returns true if any were rejected.
    pub(super) fn reject_queued(&mut self, now: Millis, effects: &mut Effects) -> bool {
        let Some(manager) = &mut self.manager else {
            return false;
        };
        let own = manager.raft.raft_id();
        let has_other_leader = manager.raft.leader().is_some_and(|leader| leader != own);
        let is_expired = |queued: &mut QueuedRequest| {
            has_other_leader || queued.queued_at.plus(REQUEST_WAIT_MS) <= now
        };
        let mut rejected = Vec::new();
        while let Some(queued) = manager.requests.pop_front_if(is_expired) {
            rejected.push(queued.ticket);
        }
        let has_any = !rejected.is_empty();
        for ticket in rejected {
            let error = self.not_leader_error();
            effects.answers.push((ticket, Err(error)));
        }
        has_any
    }

    /// Handles `swarm leave`: starts leaving if that is allowed.
    fn handle_leave_request(
        &mut self,
        at: Moment,
        ticket: Ticket,
        force: bool,
        effects: &mut Effects,
    ) {
        let allowed = match &self.manager {
            _ if self.node.is_none() => {
                let message = "This node is not part of a swarm";
                Err(ApiError::unavailable(message))
            }
            // `node ls` already shows it as a worker, and the quorum does not rely on its vote.
            Some(_) if self.is_demoted() => Ok(()),
            Some(_) => request::check_leave(force, self.manager_counts()),
            None if self.is_locked() && !force => Err(request::locked_leave_error()),
            None => Ok(()),
        };
        match allowed {
            Ok(()) => self.start_leave(at, ticket, effects),
            Err(error) => effects.answers.push((ticket, Err(error))),
        }
    }

    /// Returns true if this node's spec has the worker role, even if it is still a Raft member.
    fn is_demoted(&self) -> bool {
        let node = self.node.as_ref().and_then(|own| self.state.node(own));
        node.is_some_and(|node| node.spec.role == NodeRole::Worker)
    }

    /// Counts all and reachable Raft members, as known to this node.
    pub(super) fn manager_counts(&self) -> ManagerCounts {
        let nodes = self.state.nodes_managing();
        let all: Vec<&Node> = nodes.filter(|node| node.raft_id.is_some()).collect();
        let reachable = all.iter().filter(|node| self.liveness.is_up(&node.id));
        ManagerCounts {
            reachable: reachable.count(),
            total: all.len(),
        }
    }

    /// Returns the reason why this node cannot serve a manager request.
    pub(super) fn not_leader_error(&self) -> ApiError {
        if self.node.is_none() {
            return ApiError::unavailable(NOT_A_MANAGER);
        }
        if self.is_locked() {
            return ApiError::unavailable(LOCKED);
        }
        if let Some(problem) = self.view().trouble()
            && self.leader().is_none()
        {
            return ApiError::unavailable(problem);
        }
        match self.view().leader() {
            Some(leader) => ApiError::not_leader(format!(
                "{NOT_THE_LEADER}: node {} at {} does",
                leader.node, leader.addr
            )),
            None => ApiError::no_leader(),
        }
    }

    pub(super) fn plan(&mut self, at: Moment, effects: &mut Effects) {
        // These changes go alone, so that no task is placed by the rules that they end.
        let mut changes = self.plan_worker_access();
        if changes.is_empty() {
            changes = self.plan_conversion();
        }
        if !changes.is_empty() {
            if let Some(manager) = &mut self.manager {
                manager.is_plan_stale = false;
            }
            return self.propose(at, changes, None, effects);
        }
        let Some(manager) = &mut self.manager else {
            return;
        };
        let Some(own) = &self.node else {
            return;
        };
        let Some(leader_state) = &mut manager.leader_state else {
            return;
        };
        if self.description != NodeDescription::default() {
            leader_state.set_description(own, &self.description);
        }
        leader_state.set_storage(own, Some(self.storage.clone()));
        let undelivered = |node: &NodeId| {
            let record = self.gossip.as_ref().and_then(|it| it.record(node));
            super::leader::undelivered_assignments(&self.state, &self.observed, record, node)
        };
        leader_state.update_liveness(at.now, &self.state, &self.liveness, own, undelivered);
        leader_state
            .usage
            .retain(|id, _| self.state.assignment(id).is_some());
        let world = PlanInput {
            state: &self.state,
            seen: &self.observed,
            usage: &leader_state.usage,
            reaches: &leader_state.liveness,
            described: &leader_state.descriptions,
            leader: own,
            now: at.now,
            wall: at.wall,
        };
        let mut plan = leader_state.planner.plan(world, &mut self.random);
        let (ledgers, ledgers_due) = request::age_tokens(&self.state, manager.leader_time(at.now));
        plan.changes.extend(ledgers);
        manager.is_plan_stale = false;
        if let Some(pending) = plan.pending {
            manager.unplaced = pending;
        }
        manager.plan_due = plan.wake_at.into_iter().chain(ledgers_due).min();
        manager.prefers_requests = plan.changes.len() >= LARGE_PLAN;
        self.supervise_stacks(at, &mut plan.changes);
        if !plan.changes.is_empty() {
            self.propose(at, plan.changes, None, effects);
        }
    }

    /// Processes the next queued request. Returns false if there is none.
    pub(super) fn process_next_request(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let Some(node) = &self.node else {
            return false;
        };
        let Some(manager) = &mut self.manager else {
            return false;
        };
        let Some(queued) = manager.requests.pop_front() else {
            return false;
        };
        let ticket = queued.ticket;
        let request = queued.request;
        let gossip = &self.gossip;
        let condition = &self.condition;
        let data_paths = || {
            let records = gossip.iter().flat_map(|gossip| gossip.records());
            let others = records.filter_map(|(_, record)| record.body().condition.data_path);
            let own = condition.data_path.into_iter();
            own.chain(others).collect::<Vec<_>>()
        };
        let listeners = || {
            let records = gossip.iter().flat_map(|gossip| gossip.records());
            let others = records.map(|(id, record)| (id.clone(), record.listeners()));
            let own = (node.clone(), condition.listeners.clone());
            // Add this node last, to override its gossip record, which may be older.
            others.chain([own]).collect::<BTreeMap<_, _>>()
        };
        let liveness = manager
            .leader_state
            .as_ref()
            .map(|leader_state| &leader_state.liveness);
        let has_lapsed = |node: &NodeId| {
            let since = liveness.and_then(|liveness| liveness.down_since(node));
            let tasks = self.state.assignments_on(node);
            let revisions =
                tasks.filter_map(|task| self.state.revision(&task.service, task.revision));
            let delay_ms = revisions.map(|revision| revision.fence_delay_ms()).max();
            since.is_some_and(|since| since.plus(delay_ms.unwrap_or(FENCE_DELAY_MS_MIN)) <= at.now)
        };
        let no_storage = BTreeMap::new();
        let leader = manager.leader_state.as_ref();
        let storage = leader.map_or(&no_storage, |leader| &leader.storage);
        let has_volume = |name: &str| {
            storage
                .values()
                .any(|storage| storage.backing(name).is_some())
        };
        let mut context = Context {
            state: &self.state,
            is_rollback: false,
            node,
            liveness: &self.liveness,
            storage,
            has_volume: &has_volume,
            data_paths: &data_paths,
            listeners: &listeners,
            observed: &self.observed,
            is_lease_expired: &has_lapsed,
            time: manager.leader_time(at.now),
            wall: at.wall,
            random: &mut self.random,
        };
        let evidence = stack::Evidence {
            state: &self.state,
            observed: &self.observed,
            unplaced: &manager.unplaced,
            liveness: &self.liveness,
            now: at.now,
        };
        let is_disk_low = |id: &NodeId| {
            let record = gossip.as_ref().and_then(|gossip| gossip.record(id));
            let faults = if id == node {
                Some(self.machine_faults)
            } else {
                record.map(|record| record.machine_faults())
            };
            faults.is_some_and(|faults| faults.is_disk_low || faults.is_disk_full)
        };
        let outcome = match (request, &manager.leader_state) {
            (Request::Stack(request), Some(leader)) => {
                leader.evaluate_stack(context, evidence, *request, &is_disk_low)
            }
            (Request::Stack(request), None) => stack::evaluate(&mut context, evidence, *request),
            (Request::Volume(request), Some(leader)) => leader.evaluate_volume(context, &request),
            (Request::AcceptData { service }, Some(leader)) => {
                leader.accept_data(&context, &service)
            }
            (Request::RestorePoints(request), Some(leader)) => {
                leader.evaluate_restore(context, evidence, &request)
            }
            (Request::DataRestore(order), _) => {
                stack::evaluate_restore(&mut context, evidence, *order)
            }
            (Request::Reboot(node, step), _) => {
                let boot_id = |id: &NodeId| gossip.as_ref().map_or(0, |it| it.boot_id(id));
                request::reboot::evaluate(&context, manager.raft.voters(), &boot_id, &node, step)
            }
            (request, _) => stack::evaluate_single(&mut context, evidence, request),
        };

        self.conclude(&queued.caller, at, ticket, outcome, effects);
        true
    }

    /// Answers a refused request, or commits an accepted one.
    fn conclude(
        &mut self,
        caller: &str,
        at: Moment,
        ticket: Ticket,
        outcome: Result<request::Accepted, ApiError>,
        effects: &mut Effects,
    ) {
        match outcome.map(|it| request::with_route_warnings(&self.state, it)) {
            // A deposed leader lacks its successor's changes, so its refusal could be wrong.
            Err(error) => self.confirm_by_read(ticket, Err(error), effects),
            // There is nothing to commit, so a quorum read must confirm leadership instead.
            Ok(accepted) if accepted.changes.is_empty() => {
                self.confirm_by_read(ticket, Ok(accepted.reply), effects);
            }
            Ok(accepted) => {
                let reply = Some((ticket, accepted.reply));
                self.propose_for(caller, at, accepted.changes, reply, effects);
            }
        }
    }

    /// Lets a read that has waited `READ_WAIT_MS` pass the pending changes, none of which has been
    /// acknowledged. Returns false if there is none.
    pub(super) fn expedite_read(&mut self, now: Millis, effects: &mut Effects) -> bool {
        let overdue = self.manager.as_mut().and_then(|manager| {
            let (position, _) = manager.first_read().filter(|(_, due)| *due <= now)?;
            manager.requests.remove(position)
        });
        let Some(read) = overdue else {
            return false;
        };
        self.confirm_by_read(read.ticket, Ok(RequestReply::Done), effects);
        true
    }

    /// Responds once a quorum has confirmed that this node is the leader.
    fn confirm_by_read(
        &mut self,
        ticket: Ticket,
        response: Result<RequestReply, ApiError>,
        effects: &mut Effects,
    ) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        match manager.raft.read() {
            Ok(read) => {
                manager.reads.insert(read, (ticket, response));
            }
            Err(_) => {
                let error = self.not_leader_error();
                effects.answers.push((ticket, Err(error)));
            }
        }
    }
}
