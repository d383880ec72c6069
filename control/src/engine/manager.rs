//! The manager's part of the engine: turns requests and plans into Raft proposals, one at a time,
//! and applies committed entries.

use super::leader::Lead;
use super::unresolved::Unresolved;
use super::*;
use crate::events::Sightings;
use crate::plan::World;
use crate::refusal::{LOCKED, NO_LEADER, NOT_THE_LEADER};
use crate::request::{self, Context, Managers};
use crate::state::Change;
use crate::view::NOT_A_MANAGER;

/// Maximum number of queued requests. Further ones are rejected, because no client would wait that
/// long.
const REQUESTS_MAX: usize = 1024;

/// How long a request waits for a leader, in milliseconds. An election takes 1.5 s.
const HOLD_MS: u64 = 3_000;

/// A plan with this many changes is likely to be followed by another. Requests run in between, so
/// that a service that keeps the planner busy can be removed.
const LARGE_PLAN: usize = 1_000;

/// Maximum number of ticks to sleep through: the longest election timeout.
const TICKS_ASLEEP_MAX: usize = *crate::consensus::ELECTION_TICKS.end();

/// The response to send when a proposal commits.
pub(super) type Reply = Option<(Ticket, Answer)>;

/// A queued request.
pub(super) struct Asked {
    ticket: Ticket,
    request: Request,
    since: Millis,
}

/// The state that a node has only while it is a manager.
pub(super) struct Manager {
    pub(super) quorum: Quorum,
    /// Number of the last ready whose records are queued. `written` is the last one in the write in
    /// flight.
    pub(super) queued: u64,
    written: u64,
    /// The first proposal of a new or forced new cluster.
    pub(super) first: Option<(Ticket, Vec<Change>, Answer)>,
    pub(super) requests: VecDeque<Asked>,
    /// The single proposal in flight.
    pub(super) proposal: Option<(u64, Reply)>,
    pub(super) unresolved: Vec<Unresolved>,
    /// Responses that wait for a quorum to confirm leadership, by read number. They then move to
    /// `confirmed` until their index is applied.
    pub(super) reads: BTreeMap<u64, (Ticket, Answer)>,
    pub(super) confirmed: Vec<(u64, Ticket, Answer)>,
    pub(super) is_plan_stale: bool,
    /// The last proposal was a large plan, so a waiting request goes next.
    pub(super) is_requests_turn: bool,
    plan_due: Option<Millis>,
    pending: BTreeMap<ServiceId, Unplaced>,
    /// The time of the next tick. `None` while this is the only Raft member.
    pub(super) tick_due: Option<Millis>,
    /// The Raft membership may differ from the desired one.
    pub(super) is_membership_stale: bool,
    /// Set while this node is the leader and has applied the entries of earlier terms.
    pub(super) lead: Option<Lead>,
    pub(super) sightings: Sightings,
}

impl Manager {
    pub(super) fn new(quorum: Quorum, first: Option<(Ticket, Vec<Change>, Answer)>) -> Self {
        Self {
            quorum,
            queued: 0,
            written: 0,
            first,
            requests: VecDeque::new(),
            proposal: None,
            unresolved: Vec::new(),
            reads: BTreeMap::new(),
            confirmed: Vec::new(),
            is_plan_stale: true,
            is_requests_turn: false,
            plan_due: None,
            pending: BTreeMap::new(),
            tick_due: None,
            is_membership_stale: true,
            lead: None,
            sightings: Sightings::new(),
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
    pub(super) fn due(&self, is_stopping: bool) -> Option<Millis> {
        let held = self.requests.front().filter(|_| self.lead.is_none());
        let held = held.map(|asked| asked.since.plus(HOLD_MS));
        let asleep = || self.ticks_asleep(is_stopping) * crate::consensus::TICK_MS;
        let tick = self.tick_due.map(|due| due.plus(asleep()));
        let unresolved = self.unresolved.iter().map(|of| of.until).min();
        let all = [self.plan_due, tick, held, unresolved];
        all.into_iter().flatten().min()
    }
    /// Returns how many ticks may be slept through. None are while the agent is stopping.
    pub(super) fn ticks_asleep(&self, is_stopping: bool) -> u64 {
        match is_stopping {
            true => 0,
            false => self.quorum.quiet_ticks().min(TICKS_ASLEEP_MAX) as u64,
        }
    }
    pub(super) fn pending(&self) -> &BTreeMap<ServiceId, Unplaced> {
        &self.pending
    }
    pub(super) fn is_alone(&self) -> bool {
        self.quorum.is_alone()
    }
    /// Schedules a plan for `when` at the latest.
    pub(super) fn plan_at(&mut self, when: Millis) {
        self.plan_due = self.plan_due.into_iter().chain([when]).min();
    }
    /// Clears the planning state after the loss of leadership.
    pub(super) fn forget_plans(&mut self) {
        self.plan_due = None;
        self.pending.clear();
    }
    /// Records that the queued records are now in the write in flight.
    pub(super) fn writing(&mut self) {
        self.written = self.queued;
    }
    /// Reports to Raft that the write in flight is durable.
    pub(super) fn stored(&mut self) {
        self.quorum.stored(self.written);
        self.is_membership_stale = true;
    }
    pub(super) fn compact(&mut self, state: &State) -> Vec<Record> {
        self.quorum.compact(state.to_snapshot())
    }
    pub(super) fn can_propose(&self) -> bool {
        self.proposal.is_none() && self.lead.is_some() && !self.quorum.is_handing_over()
    }
    /// Returns the term if this node is the leader and has applied all earlier committed entries.
    pub(super) fn term_to_lead(&self) -> Option<u64> {
        let is_fit = self.quorum.is_leader() && self.quorum.has_caught_up();
        is_fit.then(|| self.quorum.term())
    }

    /// Abandons the pending proposal and reads, and returns an error for each.
    pub(super) fn give_up(&mut self) -> Vec<(Ticket, Refusal)> {
        let proposed = self.proposal.take().and_then(|(_, reply)| reply);
        let proposed = proposed.map(|(ticket, _)| (ticket, Refusal::unavailable(UNCLEAR)));
        let reads = std::mem::take(&mut self.reads).into_values();
        let confirmed = std::mem::take(&mut self.confirmed).into_iter();
        let reads = reads.map(|(ticket, _)| ticket);
        let reads = reads.chain(confirmed.map(|(_, ticket, _)| ticket));
        let reads = reads.map(|ticket| (ticket, Refusal::unavailable(NO_LEADER)));
        proposed.into_iter().chain(reads).collect()
    }

    /// Removes and returns the tickets of all pending requests.
    pub(super) fn tickets(&mut self) -> Vec<Ticket> {
        let given_up = self.give_up().into_iter().map(|(ticket, _)| ticket);
        let given_up = given_up.chain(self.unresolved.drain(..).map(|of| of.ticket));
        let first = self.first.take().map(|(ticket, ..)| ticket);
        let waiting = self.requests.drain(..).map(|asked| asked.ticket);
        given_up.chain(first).chain(waiting).collect()
    }
}

/// The error for a change whose outcome is unknown.
pub(super) const UNCLEAR: &str = "the swarm lost its leader before the change was agreed upon: it may or may not have been made. Look whether it was (inspect the object, or list them) before you ask for it again";

/// Checks that every log entry decodes. Runs before this member acknowledges anything.
pub(super) fn check(quorum: &Quorum, reads: u16) -> Result<(), String> {
    let mut log = quorum.log();
    match log.find(|(_, data)| log_version::read(data, reads).is_err()) {
        Some((index, _)) => Err(format!("entry {index} does not read (a newer version's?)")),
        None => Ok(()),
    }
}

impl Engine {
    pub(super) fn request(
        &mut self,
        at: Moment,
        ticket: Ticket,
        request: Request,
        effects: &mut Effects,
    ) {
        let refuse = |refusal| (ticket, Err(refusal));
        if let Request::SwarmLeave { force } = request {
            return self.ask_to_leave(at, ticket, force, effects);
        }
        if let Some(refusal) = self.outcast_refusal() {
            effects.answers.push(refuse(refusal));
            return;
        }
        let Some(manager) = &mut self.manager else {
            let refusal = match request {
                Request::SwarmInit(init) => self.found(ticket, &init).err(),
                _ => Some(self.not_a_manager()),
            };
            effects.answers.extend(refusal.map(refuse));
            return;
        };
        if manager.requests.len() >= REQUESTS_MAX {
            let message = format!("{REQUESTS_MAX} requests are already pending: try again later");
            effects.answers.push(refuse(Refusal::unavailable(message)));
            return;
        }
        if let Request::SwarmInit(init) = &request
            && init.force_new_cluster
            && !manager.is_alone()
        {
            return match request::forced_spec(&self.state, init, &mut self.random) {
                Ok(changes) => self.force_new_cluster(ticket, changes, effects),
                Err(refusal) => effects.answers.push(refuse(refusal)),
            };
        }
        manager.requests.push_back(Asked {
            ticket,
            request,
            since: at.now,
        });
    }

    /// Rejects queued requests once another leader is known or they have waited `HOLD_MS`. Returns
    /// true if any were rejected.
    pub(super) fn turn_away(&mut self, now: Millis, effects: &mut Effects) -> bool {
        let Some(manager) = &mut self.manager else {
            return false;
        };
        let own = manager.quorum.raft_id();
        let is_led = manager.quorum.leader().is_some_and(|leader| leader != own);
        let is_over = |asked: &mut Asked| is_led || asked.since.plus(HOLD_MS) <= now;
        let mut away = Vec::new();
        while let Some(asked) = manager.requests.pop_front_if(is_over) {
            away.push(asked.ticket);
        }
        let has_any = !away.is_empty();
        for ticket in away {
            let refusal = self.not_a_manager();
            effects.answers.push((ticket, Err(refusal)));
        }
        has_any
    }

    /// Handles `swarm leave`: starts leaving if that is allowed.
    fn ask_to_leave(&mut self, at: Moment, ticket: Ticket, force: bool, effects: &mut Effects) {
        let verdict = match &self.manager {
            _ if self.node.is_none() => {
                let message = "This node is not part of a swarm";
                Err(Refusal::unavailable(message))
            }
            // `node ls` already shows it as a worker, and the quorum does not rely on its vote.
            Some(_) if self.is_demoted() => Ok(()),
            Some(_) => request::check_leave(force, self.managers()),
            None if self.is_locked() && !force => Err(request::leave_locked()),
            None => Ok(()),
        };
        match verdict {
            Ok(()) => self.begin_to_leave(at, ticket, effects),
            Err(refusal) => effects.answers.push((ticket, Err(refusal))),
        }
    }

    /// Returns true if this node's spec has the worker role, even if it is still a Raft member.
    fn is_demoted(&self) -> bool {
        let row = self.node.as_ref().and_then(|own| self.state.node(own));
        row.is_some_and(|row| row.spec.role == NodeRole::Worker)
    }

    /// Counts all and reachable Raft members, as known to this node.
    pub(super) fn managers(&self) -> Managers {
        let nodes = self.state.nodes_managing();
        let all: Vec<&Node> = nodes.filter(|node| node.raft_id.is_some()).collect();
        let reachable = all.iter().filter(|node| self.reach.is_up(&node.id));
        Managers {
            reachable: reachable.count(),
            all: all.len(),
        }
    }

    /// Returns the reason why this node cannot serve a manager request.
    pub(super) fn not_a_manager(&self) -> Refusal {
        if self.node.is_none() {
            return Refusal::unavailable(NOT_A_MANAGER);
        }
        if self.is_locked() {
            return Refusal::unavailable(LOCKED);
        }
        if let (Some(trouble), None) = (self.view().trouble(), self.leader()) {
            return Refusal::unavailable(trouble);
        }
        match self.view().leader() {
            Some(leader) => Refusal::not_leader(format!(
                "{NOT_THE_LEADER}: node {} at {} does",
                leader.node, leader.addr
            )),
            None => Refusal::unavailable(NO_LEADER),
        }
    }

    pub(super) fn plan(&mut self, at: Moment, effects: &mut Effects) {
        let (Some(manager), Some(own)) = (&mut self.manager, &self.node) else {
            return;
        };
        let Some(lead) = &mut manager.lead else {
            return;
        };
        if self.about != NodeDescription::default() {
            lead.describe(own, &self.about);
        }
        let untaken = |node: &NodeId| {
            let record = self.gossip.as_ref().and_then(|of| of.record(node));
            leader::untaken(&self.state, &self.seen, record, node)
        };
        lead.look_at(at.now, &self.state, &self.reach, own, untaken);
        lead.usage
            .retain(|id, _| self.state.assignment(id).is_some());
        let world = World {
            state: &self.state,
            seen: &self.seen,
            usage: &lead.usage,
            reaches: &lead.reaches,
            described: &lead.described,
            leader: own,
            now: at.now,
            wall: at.wall,
        };
        let plan = lead.planner.plan(world, &mut self.random);
        manager.is_plan_stale = false;
        if let Some(pending) = plan.pending {
            manager.pending = pending;
        }
        manager.plan_due = plan.wake_at;
        manager.is_requests_turn = plan.changes.len() >= LARGE_PLAN;
        if !plan.changes.is_empty() {
            self.propose(at, plan.changes, None, effects);
        }
    }

    /// Processes the next queued request. Returns false if there is none.
    pub(super) fn judge(&mut self, at: Moment, effects: &mut Effects) -> bool {
        let (Some(node), Some(manager)) = (&self.node, &mut self.manager) else {
            return false;
        };
        let Some(Asked {
            ticket, request, ..
        }) = manager.requests.pop_front()
        else {
            return false;
        };
        let (gossip, condition) = (&self.gossip, &self.condition);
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
        let reaches = manager.lead.as_ref().map(|lead| &lead.reaches);
        let has_lapsed = |node: &NodeId| {
            let since = reaches.and_then(|reaches| reaches.down_since(node));
            since.is_some_and(|since| since.plus(FENCE_LEASE_MS + FENCE_MARGIN_MS) <= at.now)
        };
        let mut context = Context {
            state: &self.state,
            node,
            reach: &self.reach,
            data_paths: &data_paths,
            listeners: &listeners,
            has_lapsed: &has_lapsed,
            wall: at.wall,
            random: &mut self.random,
        };
        match request::judge(&mut context, request) {
            Err(refusal) => effects.answers.push((ticket, Err(refusal))),
            // There is nothing to commit, so a quorum read must confirm leadership instead.
            Ok(accepted) if accepted.changes.is_empty() => {
                self.confirm(ticket, accepted.answer, effects);
            }
            Ok(accepted) => {
                let reply = Some((ticket, accepted.answer));
                self.propose(at, accepted.changes, reply, effects);
            }
        }
        true
    }

    /// Responds once a quorum has confirmed that this node is the leader.
    fn confirm(&mut self, ticket: Ticket, answer: Answer, effects: &mut Effects) {
        let Some(manager) = &mut self.manager else {
            return;
        };
        match manager.quorum.read() {
            Ok(read) => {
                manager.reads.insert(read, (ticket, answer));
            }
            Err(_) => {
                let refusal = self.not_a_manager();
                effects.answers.push((ticket, Err(refusal)));
            }
        }
    }
}
